//! Maps a file into memory, so that only the parts of it that are used are read.

use nix::libc;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::{io, ptr};

/// Maps a whole file, read-only, until this process exits.
///
/// If the file is modified, the bytes change; if it is truncated, this process gets `SIGBUS`. So
/// call this only in a short-lived process that has no more privileges than the users who can
/// modify the file.
pub fn map_file_permanently(file: &File) -> io::Result<&'static [u8]> {
    let size_bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let fd = file.as_raw_fd();
    // SAFETY: the kernel chooses an unused address.
    let address = unsafe {
        libc::mmap(ptr::null_mut(), size_bytes, libc::PROT_READ, libc::MAP_PRIVATE, fd, 0)
    };
    if address == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping has this size, and is never removed. The caller accepts the risk above.
    Ok(unsafe { std::slice::from_raw_parts(address.cast(), size_bytes) })
}
