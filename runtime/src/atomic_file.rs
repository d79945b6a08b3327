//! Atomic file creation. The file has no name until it is complete, so a crash leaves no partial
//! file behind. On a file system without unnamed files (`O_TMPFILE`), a crash may leave a hidden
//! temporary file.

use crate::files::{FileError, flush_directory};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, openat};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A new file that gets its final name from [`AtomicFile::commit`], after it has been written.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    directory: PathBuf,
    /// The temporary name, if the file system does not support unnamed files.
    temporary_path: Option<TemporaryPath>,
}

impl AtomicFile {
    /// Creates an empty file in `directory`.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn create(directory: &Path, mode: u32) -> Result<AtomicFile, FileError> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC;
        #[cfg(target_os = "linux")]
        let flags = flags | OFlags::TMPFILE;
        match openat(CWD, directory, flags, Mode::from_raw_mode(mode as _)) {
            Ok(file) => Ok(AtomicFile {
                file: file.into(),
                directory: directory.to_path_buf(),
                temporary_path: None,
            }),
            // These errors mean that unnamed files are not supported. Without `O_TMPFILE`, as on
            // macOS, the call tries to open the directory itself for writing, and gets `EISDIR`.
            Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL) => {
                AtomicFile::create_named(directory, mode)
            }
            Err(error) => Err(FileError::Open(directory.to_path_buf(), error.into())),
        }
    }

    /// Creates a file with a hidden temporary name.
    fn create_named(directory: &Path, mode: u32) -> Result<AtomicFile, FileError> {
        let path = directory.join(format!(".new.{:016x}", rand::random::<u64>()));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode);
        let file = options.open(&path).map_err(|error| FileError::Open(path.clone(), error))?;
        Ok(AtomicFile {
            file,
            directory: directory.to_path_buf(),
            temporary_path: Some(TemporaryPath(path)),
        })
    }

    /// The file, which is open for writing and reading.
    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Whether the file has a temporary name, and so would be left behind if the process is killed.
    #[must_use]
    pub fn has_temporary_name(&self) -> bool {
        self.temporary_path.is_some()
    }

    /// Flushes the file, and links it as `path`, which must be in the directory that the file was
    /// created in. Never replaces an existing file.
    ///
    /// # Errors
    /// If flushing or linking fails, or `path` exists. A failure to link is a
    /// [`FileError::Rename`], like any failure to give a file its final name.
    pub fn commit(self, path: &Path) -> Result<(), FileError> {
        let AtomicFile { file, directory, temporary_path } = self;
        file.sync_all().map_err(|error| FileError::Flush(path.to_path_buf(), error))?;
        let link_result = match &temporary_path {
            Some(TemporaryPath(temporary_path)) => std::fs::hard_link(temporary_path, path),
            None => {
                let fd_path = format!("/proc/self/fd/{}", file.as_raw_fd());
                linkat(CWD, fd_path, CWD, path, AtFlags::SYMLINK_FOLLOW).map_err(io::Error::from)
            }
        };
        link_result.map_err(|error| FileError::Rename(path.to_path_buf(), error))?;
        drop(temporary_path);
        flush_directory(&directory)
    }
}

/// A temporary path that is unlinked on drop, whether or not the file got its final name.
#[derive(Debug)]
struct TemporaryPath(PathBuf);

impl Drop for TemporaryPath {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::PRIVATE_MODE;
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    type Constructor = fn(&Path, u32) -> Result<AtomicFile, FileError>;

    fn entry_count(directory: &Path) -> usize {
        std::fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn a_file_appears_only_when_it_is_complete() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path();
        let constructors: [Constructor; 2] = [AtomicFile::create, AtomicFile::create_named];
        for (index, create_file) in constructors.into_iter().enumerate() {
            let path = directory.join(format!("file-{index}"));
            let mut new_file = create_file(directory, PRIVATE_MODE).unwrap();
            new_file.file().write_all(b"whole").unwrap();
            assert!(!path.exists());
            new_file.commit(&path).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), b"whole");
            assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
            // An existing file is not replaced, and a dropped `AtomicFile` leaves nothing behind.
            let second_commit_result = create_file(directory, PRIVATE_MODE).unwrap().commit(&path);
            assert!(
                matches!(second_commit_result, Err(FileError::Rename(..))),
                "{second_commit_result:?}"
            );
            drop(create_file(directory, PRIVATE_MODE).unwrap());
            assert_eq!(entry_count(directory), index + 1);
        }
        assert!(matches!(
            AtomicFile::create(&directory.join("absent"), PRIVATE_MODE),
            Err(FileError::Open(..))
        ));
    }

    #[test]
    fn an_unnamed_file_is_not_visible_in_its_directory() {
        let root = tempfile::tempdir().unwrap();
        let mut new_file = AtomicFile::create(root.path(), PRIVATE_MODE).unwrap();
        new_file.file().write_all(b"keys").unwrap();
        assert_eq!(entry_count(root.path()), usize::from(new_file.has_temporary_name()));
    }
}
