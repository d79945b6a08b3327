//! Read leases (`fcntl(2)`): a process that opens a leased file for writing waits until the holder
//! releases the lease, or for `fs.lease-break-time`. The holder receives `SIGIO`, and must handle
//! that signal before it takes a lease.

use crate::FsIdentityGuard;
use nix::libc;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// Takes or releases a lease on a file that is open only for reading.
///
/// # Errors
/// If a process has the file open for writing, or its file system has no leases.
pub fn set_read_lease(file: &File, is_leased: bool) -> io::Result<()> {
    // The owner needs no capability.
    let metadata = file.metadata()?;
    let _identity_guard = FsIdentityGuard::switch_to((metadata.uid(), metadata.gid()));
    let kind = if is_leased { libc::F_RDLCK } else { libc::F_UNLCK };
    // SAFETY: the call takes no pointers.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Whether a file has a lease for which no writer waits.
#[must_use]
pub fn has_unbroken_read_lease(file: &File) -> bool {
    // SAFETY: the call takes no pointers.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLEASE) == libc::F_RDLCK }
}
