//! Creates and opens files below `logs.dir`, as the job's user.
//!
//! **Invariant:** no symlink is followed below the directory that the job names, and only regular
//! files are written.

use super::is_safe_relative_path;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, mkdirat};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// An open `logs.dir`.
#[derive(Debug)]
pub(super) struct ExportDirectory {
    dir_fd: OwnedFd,
}

impl ExportDirectory {
    /// Opens a directory, and creates it if necessary.
    pub(super) fn open(path: &Path) -> io::Result<ExportDirectory> {
        std::fs::create_dir_all(path)?;
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(nix::libc::O_DIRECTORY);
        Ok(ExportDirectory { dir_fd: options.open(path)?.into() })
    }

    /// Opens a subdirectory, and creates the missing components of its path.
    pub(super) fn open_subdirectory(&self, path: &str) -> io::Result<OwnedFd> {
        if !is_safe_relative_path(path) {
            return Err(Errno::EINVAL.into());
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let mut dir_fd = self.dir_fd.try_clone()?;
        for component in path.split('/') {
            match mkdirat(&dir_fd, component, Mode::S_IRWXU | Mode::S_IRWXG | Mode::S_IRWXO) {
                // The open below rejects an existing entry that is not a directory.
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
            dir_fd = openat(&dir_fd, component, flags, Mode::empty())?;
        }
        Ok(dir_fd)
    }

    /// Opens a file for writing, and creates it if necessary. `path` must name a file in a
    /// subdirectory.
    pub(super) fn open_file(&self, path: &str) -> io::Result<File> {
        let (parent, name) = path.rsplit_once('/').ok_or(Errno::EINVAL)?;
        let parent = self.open_subdirectory(parent)?;
        if !is_safe_relative_path(name) {
            return Err(Errno::EINVAL.into());
        }
        // `O_NONBLOCK`: opening a named pipe must not wait for a reader.
        let flags = OFlag::O_WRONLY
            | OFlag::O_CREAT
            | OFlag::O_NOFOLLOW
            | OFlag::O_NONBLOCK
            | OFlag::O_NOCTTY
            | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(0o666);
        let file = File::from(openat(&parent, name, flags, mode)?);
        if file.metadata()?.is_file() { Ok(file) } else { Err(Errno::EINVAL.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt, symlink};

    #[test]
    fn directories_are_created_and_reopened_files_keep_their_content() {
        let directory = tempfile::tempdir().unwrap();
        let logs_dir = directory.path().join("new/logs");
        let export_directory = ExportDirectory::open(&logs_dir).unwrap();
        export_directory.open_file("8/attempt-1/0.out").unwrap().write_all_at(b"abc", 0).unwrap();
        let file =
            ExportDirectory::open(&logs_dir).unwrap().open_file("8/attempt-1/0.out").unwrap();
        assert_eq!(file.metadata().unwrap().len(), 3);
        file.write_all_at(b"de", 3).unwrap();
        assert_eq!(std::fs::read(logs_dir.join("8/attempt-1/0.out")).unwrap(), b"abcde");
    }

    #[test]
    fn symlinks_special_files_and_escaping_paths_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let logs_dir = directory.path().join("logs");
        let export_directory = ExportDirectory::open(&logs_dir).unwrap();
        let outside = directory.path().join("outside");
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("f"), "kept").unwrap();
        symlink(&outside, logs_dir.join("link")).unwrap();
        std::fs::create_dir(logs_dir.join("8")).unwrap();
        symlink(outside.join("f"), logs_dir.join("8/0.out")).unwrap();
        symlink(outside.join("new"), logs_dir.join("8/1.out")).unwrap();
        nix::unistd::mkfifo(&logs_dir.join("8/2.out"), Mode::S_IRWXU).unwrap();
        std::fs::create_dir(logs_dir.join("8/3.out")).unwrap();
        std::fs::write(logs_dir.join("9"), "a file").unwrap();
        for path in [
            "link/0.out",
            "8/0.out",
            "8/1.out",
            "8/2.out",
            "8/3.out",
            "9/0.out",
            "../outside/f",
            "8/../../outside/f",
            "0.out",
            "8/",
        ] {
            assert!(export_directory.open_file(path).is_err(), "{path}");
        }
        assert_eq!(std::fs::read(outside.join("f")).unwrap(), b"kept");
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 1);
    }
}
