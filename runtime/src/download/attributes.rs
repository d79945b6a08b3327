//! Gives downloaded files and directories their modes and modification times.
//!
//! The umask is not read, since that would change it for other threads. A new file or directory
//! shows which permissions the umask allows, and a mode is limited to those.

use super::DownloadOptions;
use super::scan::RemoteFile;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// The mode and the modification time of a remote file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileAttributes {
    /// The permission bits, if they are known.
    pub mode: Option<u32>,
    /// The modification time, or 0 if it is unknown.
    pub modified_wall_ms: u64,
}

/// The mode of a downloaded file, before the umask. Its owner can always read it.
pub(super) fn file_mode(file: &RemoteFile, options: DownloadOptions) -> u32 {
    let default_mode = if file.is_executable { 0o777 } else { 0o666 };
    if options.is_job_input {
        default_mode & 0o755
    } else {
        file.attributes.mode.unwrap_or(default_mode) & 0o777 | 0o400
    }
}

/// Sets the mode and the time of a complete file.
pub(super) fn finish_file(
    local_file: &File,
    file: &RemoteFile,
    options: DownloadOptions,
) -> io::Result<()> {
    let current_mode = local_file.metadata()?.permissions().mode() & 0o777;
    // A file may be executed by those who may read it.
    let allowed_mode = current_mode | (current_mode & 0o444) >> 2;
    let mode = file_mode(file, options) & if options.is_job_input { 0o777 } else { allowed_mode };
    if mode != current_mode {
        unless_unsupported(local_file.set_permissions(Permissions::from_mode(mode)))?;
    }
    set_time(local_file, file.attributes)
}

/// Sets the mode and the time of a complete directory. Its owner keeps all permissions, in order to
/// repeat the download or to delete it.
pub(super) fn finish_directory(
    path: &Path,
    attributes: FileAttributes,
    options: DownloadOptions,
) -> io::Result<()> {
    let directory = File::open(path)?;
    if let Some(remote_mode) = attributes.mode.filter(|_| !options.is_job_input) {
        let current_mode = directory.metadata()?.permissions().mode() & 0o7777;
        let mode = current_mode & (remote_mode | 0o7700);
        if mode != current_mode {
            unless_unsupported(directory.set_permissions(Permissions::from_mode(mode)))?;
        }
    }
    set_time(&directory, attributes)
}

pub(super) fn set_time(file: &File, attributes: FileAttributes) -> io::Result<()> {
    match UNIX_EPOCH.checked_add(Duration::from_millis(attributes.modified_wall_ms)) {
        Some(time) if time > UNIX_EPOCH => unless_unsupported(file.set_modified(time)),
        Some(_) | None => Ok(()),
    }
}

/// Ignores the refusal of a file system whose modes or times are fixed, such as a mounted bucket.
fn unless_unsupported(result: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, Unsupported};
    match result {
        Err(error) if matches!(error.kind(), PermissionDenied | Unsupported) => Ok(()),
        result => result,
    }
}
