//! Tests whether a file system can punch holes in files.

use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The name of the probe file.
const PROBE_FILE: &str = ".holes";
/// The size of a file system block, and of the hole that is punched in the probe file.
const BLOCK_BYTES: usize = 4_096;

/// Whether the file system of a directory can punch holes in files. Tests this on a temporary file.
///
/// # Errors
/// If the probe file cannot be created, written or removed.
pub fn supports_holes(directory: &Path) -> io::Result<bool> {
    let path = directory.join(PROBE_FILE);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
    let mut file = options.open(&path)?;
    let write_result = file.write_all(&[1; 2 * BLOCK_BYTES]);
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let punch_result = fallocate(&file, flags, 0, BLOCK_BYTES as i64);
    fs::remove_file(&path)?;
    write_result?;
    Ok(punch_result.is_ok())
}
