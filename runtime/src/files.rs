//! Durable, atomic writes of small files; private files and directories; directory locks.
//!
//! A file is written under a temporary name, flushed and renamed, and then its directory is
//! flushed. So a reader gets the old content or the new content, never a mix, and a successful
//! write survives a crash. A failed flush is never retried, since the kernel may have dropped the
//! data (ARCHITECTURE.md, invariant 9). If the disk is full and the directory has a preallocated
//! spare file, that file serves as the temporary file: see [`crate::reserved_space`].

use crate::reserved_space;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use yard_common::decode;
use zeroize::Zeroizing;

/// The mode of files that hold a key.
pub const PRIVATE_MODE: u32 = 0o600;
/// The name of the file that [`DirectoryLock`] locks in its directory.
pub const LOCK_FILE: &str = "lock";
/// The mode of world-readable files.
pub const PUBLIC_MODE: u32 = 0o644;
/// The most bytes that are read from a lock file, which holds a pid.
const PID_TEXT_BYTES_MAX: usize = 32;

/// A failed file operation, by the step that failed.
// The variants cannot be renamed: their names are part of the released SDK.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file could not be opened.
    #[error("cannot open {}", .0.display())]
    Open(PathBuf, #[source] io::Error),
    /// The file could not be read.
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    /// The file exceeds the size limit. The number is that limit in bytes.
    #[error("{} is larger than {} bytes", .0.display(), .1)]
    TooLarge(PathBuf, usize),
    /// The file is not UTF-8.
    #[error("{} is not UTF-8", .0.display())]
    NotText(PathBuf),
    /// The group or other users have access to the file or directory. The number is its mode.
    #[error("{} has mode {:03o}: others can access it; run chmod go= on it", .0.display(), .1)]
    NotPrivate(PathBuf, u32),
    /// The directory belongs to another user. The numbers are the owner's uid and the uid of this
    /// process.
    #[error("{} belongs to uid {}, but this process runs as uid {}", .0.display(), .1, .2)]
    NotOurs(PathBuf, u32, u32),
    /// The path has no file name, for example `/` or `..`. A missing directory does not cause this
    /// error.
    #[error("{} is not a file path", .0.display())]
    NoFolder(PathBuf),
    /// The new content could not be written.
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The new content could not be flushed. This is never retried.
    #[error("cannot flush {}", .0.display())]
    Flush(PathBuf, #[source] io::Error),
    /// The new file could not be given its final name.
    #[error("cannot rename {} into place", .0.display())]
    Rename(PathBuf, #[source] io::Error),
    /// The directory could not be created.
    #[error("cannot create the directory {}", .0.display())]
    MakeFolder(PathBuf, #[source] io::Error),
    /// Another process holds the lock on the directory. The string is that process's pid, or empty
    /// if the pid is unknown.
    #[error("{} is in use by another process{}", .0.display(), pid_suffix(.1))]
    Locked(PathBuf, String),
}

impl FileError {
    /// Whether the operation failed because the disk is full or a quota is exceeded.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            FileError::Open(_, error)
            | FileError::Read(_, error)
            | FileError::Write(_, error)
            | FileError::Flush(_, error)
            | FileError::Rename(_, error)
            | FileError::MakeFolder(_, error) => reserved_space::is_disk_full(error),
            FileError::TooLarge(..)
            | FileError::NotText(_)
            | FileError::NotPrivate(..)
            | FileError::NotOurs(..)
            | FileError::NoFolder(_)
            | FileError::Locked(..) => false,
        }
    }
}

fn pid_suffix(pid: &str) -> String {
    if pid.is_empty() { String::new() } else { format!(" (pid {pid})") }
}

/// Replaces the content of a file atomically and durably: once this returns, a crash does not undo
/// the write, and the file is never partially written.
///
/// # Errors
/// If a step fails. The file then holds either the old content or the new one.
pub fn write_durably(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    let name = path.file_name().ok_or_else(|| FileError::NoFolder(path.to_path_buf()))?;
    let mut temporary_name = std::ffi::OsString::from(".");
    temporary_name.push(name);
    temporary_name.push(format!(".{:016x}", rand::random::<u64>()));
    let temporary_path = directory.join(temporary_name);
    let result = write_new_file(&temporary_path, content, mode)
        .and_then(|()| {
            let rename_error = |error| FileError::Rename(path.to_path_buf(), error);
            std::fs::rename(&temporary_path, path).map_err(rename_error)
        })
        .and_then(|()| flush_directory(directory));
    if result.is_err() {
        // Best effort: a leftover file has a random name and is harmless.
        let _ = std::fs::remove_file(&temporary_path);
    }
    match result {
        Err(error) if error.is_disk_full() => {
            reserved_space::replace_using_spare(path, content, mode).map_err(|_| error)
        }
        result => result,
    }
}

fn write_new_file(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let mut file =
        options.open(path).map_err(|error| FileError::Open(path.to_path_buf(), error))?;
    // The umask may have cleared some of the requested bits.
    let permissions = std::fs::Permissions::from_mode(mode);
    let write_error = |error| FileError::Write(path.to_path_buf(), error);
    file.set_permissions(permissions).map_err(write_error)?;
    file.write_all(content).map_err(write_error)?;
    file.sync_all().map_err(|error| FileError::Flush(path.to_path_buf(), error))
}

/// Flushes a directory, so that creations, renames and removals in it survive a crash.
///
/// # Errors
/// If the directory cannot be opened or flushed.
pub fn flush_directory(directory: &Path) -> Result<(), FileError> {
    let file =
        File::open(directory).map_err(|error| FileError::Open(directory.to_path_buf(), error))?;
    file.sync_all().map_err(|error| FileError::Flush(directory.to_path_buf(), error))
}

/// Reads a file of at most `bytes_max` bytes.
///
/// # Errors
/// If the file cannot be read, or is too large.
pub fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, FileError> {
    let file = File::open(path).map_err(|error| FileError::Open(path.to_path_buf(), error))?;
    read_from_file(path, &file, bytes_max)
}

/// Reads a text file of at most `bytes_max` bytes.
///
/// # Errors
/// If the file cannot be read, is too large, or is not UTF-8.
pub fn read_text(path: &Path, bytes_max: usize) -> Result<String, FileError> {
    let bytes = read(path, bytes_max)?;
    String::from_utf8(bytes).map_err(|_| FileError::NotText(path.to_path_buf()))
}

/// Reads a text file that only its owner may access, such as a key. The user may have saved it
/// with an editor, so a byte-order mark is removed.
///
/// # Errors
/// As [`read_text`], and if others may read or write the file.
pub fn read_private(path: &Path, bytes_max: usize) -> Result<String, FileError> {
    let open_error = |error| FileError::Open(path.to_path_buf(), error);
    let file = File::open(path).map_err(open_error)?;
    // Check the open file rather than the path, so that the file cannot be swapped after the check.
    let mode = file.metadata().map_err(open_error)?.mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(FileError::NotPrivate(path.to_path_buf(), mode));
    }
    let bytes = Zeroizing::new(read_from_file(path, &file, bytes_max)?);
    decode::to_text(&bytes).map(String::from).map_err(|_| FileError::NotText(path.to_path_buf()))
}

fn read_from_file(path: &Path, file: &File, bytes_max: usize) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    // Read one byte more than the limit, to detect a file that is too large.
    let mut limited_reader = file.take(bytes_max as u64 + 1);
    let read_error = |error| FileError::Read(path.to_path_buf(), error);
    limited_reader.read_to_end(&mut bytes).map_err(read_error)?;
    if bytes.len() > bytes_max {
        return Err(FileError::TooLarge(path.to_path_buf(), bytes_max));
    }
    Ok(bytes)
}

/// Creates a directory with mode 0700, and its parents. An existing directory must belong to this
/// user and be inaccessible to others.
///
/// # Errors
/// If the directory cannot be created, belongs to another user, or is accessible to others.
pub fn ensure_private_directory(path: &Path) -> Result<(), FileError> {
    let create_error = |error| FileError::MakeFolder(path.to_path_buf(), error);
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(create_error)?;
    let metadata = std::fs::metadata(path).map_err(create_error)?;
    let process_uid = rustix::process::geteuid().as_raw();
    if metadata.uid() != process_uid {
        return Err(FileError::NotOurs(path.to_path_buf(), metadata.uid(), process_uid));
    }
    let mode = metadata.mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(FileError::NotPrivate(path.to_path_buf(), mode));
    }
    Ok(())
}

/// An exclusive lock on a directory, held until it is dropped or the process exits or is killed.
#[derive(Debug)]
pub struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Locks the directory without waiting.
    ///
    /// # Errors
    /// If another process holds the lock. The error includes its pid, if known.
    pub fn try_acquire(directory: &Path) -> Result<DirectoryLock, FileError> {
        let path = directory.join(LOCK_FILE);
        let open_error = |error| FileError::Open(path.clone(), error);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(PRIVATE_MODE);
        let file = options.open(&path).map_err(open_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let holder_pid_bytes =
                    read_from_file(&path, &file, PID_TEXT_BYTES_MAX).unwrap_or_default();
                let holder_pid = String::from_utf8_lossy(&holder_pid_bytes).trim().to_string();
                return Err(FileError::Locked(directory.to_path_buf(), holder_pid));
            }
            Err(TryLockError::Error(error)) => return Err(open_error(error)),
        }
        // The pid is only for the error message above, so a failed write is ignored: the lock
        // itself needs no disk space. Overwrite in place, since a truncated file would have to
        // allocate its space again.
        let pid = std::process::id().to_string();
        let _ = file.write_all_at(pid.as_bytes(), 0).and_then(|()| file.set_len(pid.len() as u64));
        Ok(DirectoryLock { file })
    }
}

impl Drop for DirectoryLock {
    /// Unlocks explicitly, since a child that was just forked may still share the descriptor.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode_of(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_write_replaces_the_file_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        write_durably(&path, b"first, and longer", PUBLIC_MODE).unwrap();
        write_durably(&path, b"second", PRIVATE_MODE).unwrap();
        assert_eq!(read_text(&path, 100).unwrap(), "second");
        assert_eq!(mode_of(&path), 0o600);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("existing-directory");
        std::fs::create_dir(&path).unwrap();
        let error = write_durably(&path, b"x", PUBLIC_MODE).unwrap_err();
        assert!(matches!(error, FileError::Rename(..)), "{error}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        let path_in_missing_directory = directory.path().join("no/such/file");
        assert!(matches!(
            write_durably(&path_in_missing_directory, b"x", PUBLIC_MODE),
            Err(FileError::Open(..))
        ));
    }

    #[test]
    fn a_file_that_is_too_large_or_not_utf8_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        write_durably(&path, &[b'x'; 10], PUBLIC_MODE).unwrap();
        assert_eq!(read(&path, 10).unwrap().len(), 10);
        assert!(matches!(read(&path, 9), Err(FileError::TooLarge(_, 9))));
        write_durably(&path, b"\xff", PUBLIC_MODE).unwrap();
        assert!(matches!(read_text(&path, 9), Err(FileError::NotText(_))));
    }

    #[test]
    fn a_key_that_others_can_read_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        write_durably(&path, b"\xef\xbb\xbfsecret", PRIVATE_MODE).unwrap();
        assert_eq!(read_private(&path, 100).unwrap(), "secret");
        write_durably(&path, b"secret", 0o640).unwrap();
        assert!(matches!(read_private(&path, 100), Err(FileError::NotPrivate(_, 0o640))));
    }

    #[test]
    fn a_private_directory_is_created_or_checked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a/b");
        ensure_private_directory(&path).unwrap();
        ensure_private_directory(&path).unwrap();
        assert_eq!(mode_of(&path), 0o700);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(ensure_private_directory(&path), Err(FileError::NotPrivate(_, 0o755))));
    }

    #[test]
    fn a_directory_lock_is_exclusive() {
        let directory = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::try_acquire(directory.path()).unwrap();
        let error = DirectoryLock::try_acquire(directory.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        drop(lock);
        DirectoryLock::try_acquire(directory.path()).unwrap();
    }
}
