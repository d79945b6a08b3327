//! Atomic creation of a directory. Its contents are written to a staging directory next to the
//! target, which is then renamed. The target is therefore either complete or absent.

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_runtime::files::{self, FileError, FolderLock};

/// Why a directory cannot be created.
#[derive(Debug, Error)]
pub enum AtomicDirError {
    /// The target directory is not empty.
    #[error("{} is not empty; it may already belong to a coordinator", .0.display())]
    Exists(PathBuf),
    /// The target is a symlink or a mount point, so a rename cannot replace it.
    #[error("cannot replace {path} with a new directory: it is {1}", path = .0.display())]
    Fixed(PathBuf, &'static str),
    /// The path has no final component (such as `/` or `..`), so it has no sibling to stage in.
    #[error("{} is not a valid directory path", .0.display())]
    NoFolder(PathBuf),
    /// Another process is creating the directory right now.
    #[error("another process is creating {}", .0.display())]
    Busy(PathBuf, #[source] FileError),
    /// A file system operation failed.
    #[error("cannot {step} {}", path.display())]
    Io {
        /// The path that the operation was applied to.
        path: PathBuf,
        /// The operation, as a verb for the message.
        step: &'static str,
        /// The file system's error.
        #[source]
        source: io::Error,
    },
    /// Creating, locking or flushing a directory failed.
    #[error("cannot access a file in the data directory")]
    File(#[from] FileError),
}

/// Removes a trailing `/` or `/.`, which would make the kernel follow a symlink at the path's end.
pub fn plain(path: &Path) -> PathBuf {
    path.components().collect()
}

/// A directory to create, and the staging directory in which its contents are written first.
pub struct AtomicDir {
    folder: PathBuf,
    parent: PathBuf,
    beside: PathBuf,
}

impl AtomicDir {
    /// Computes the paths for `target`. The staging directory is its sibling `.<name>.<suffix>`.
    pub fn of(target: &Path, suffix: &str) -> Result<AtomicDir, AtomicDirError> {
        let target = plain(target);
        let name = target.file_name().ok_or_else(|| AtomicDirError::NoFolder(target.clone()))?;
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new(".")).to_path_buf();
        let mut staging_name = OsString::from(".");
        staging_name.push(name);
        staging_name.push(".");
        staging_name.push(suffix);
        let staging_dir = parent.join(staging_name);
        Ok(AtomicDir { folder: target.clone(), parent, beside: staging_dir })
    }

    /// The directory in which the caller writes the contents.
    pub fn beside(&self) -> &Path {
        &self.beside
    }

    /// Fails if the target is not empty, or if [`AtomicDir::commit`] could not replace it.
    pub fn check(&self) -> Result<(), AtomicDirError> {
        match statx(CWD, &self.folder, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE) {
            Ok(metadata) => {
                let mode = u32::from(metadata.stx_mode);
                if rustix::fs::FileType::from_raw_mode(mode).is_symlink() {
                    return Err(AtomicDirError::Fixed(self.folder.clone(), "a symlink"));
                }
                if metadata.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                    return Err(AtomicDirError::Fixed(self.folder.clone(), "a mount point"));
                }
            }
            Err(rustix::io::Errno::NOENT) => return Ok(()),
            Err(error) => return Err(failed(&self.folder, "inspect")(error.into())),
        }
        match std::fs::read_dir(&self.folder) {
            Ok(mut entries) => match entries.next() {
                None => Ok(()),
                Some(_) => Err(AtomicDirError::Exists(self.folder.clone())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(failed(&self.folder, "read")(error)),
        }
    }

    /// Removes the staging directory, if it exists.
    pub fn clear(&self) -> Result<(), AtomicDirError> {
        match std::fs::remove_dir_all(&self.beside) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(failed(&self.beside, "remove")(error)),
        }
    }

    /// Creates the staging directory with access for its owner only, and locks it. An existing one
    /// keeps its contents. Then checks the target, which the previous holder of the lock may have
    /// created.
    pub fn begin(&self) -> Result<FolderLock, AtomicDirError> {
        files::private_folder(&self.beside)?;
        let lock = FolderLock::take(&self.beside).map_err(|error| match error {
            FileError::Locked(..) => AtomicDirError::Busy(self.folder.clone(), error),
            error => AtomicDirError::File(error),
        })?;
        self.check()?;
        Ok(lock)
    }

    /// Like [`AtomicDir::begin`], but deletes the files that an earlier try left in the staging
    /// directory.
    pub fn begin_anew(&self) -> Result<FolderLock, AtomicDirError> {
        let lock = self.begin()?;
        let entries = std::fs::read_dir(&self.beside).map_err(failed(&self.beside, "read"))?;
        for entry in entries {
            let entry = entry.map_err(failed(&self.beside, "read"))?;
            let path = entry.path();
            let file_type = entry.file_type().map_err(failed(&path, "inspect"))?;
            if file_type.is_dir() {
                std::fs::remove_dir_all(&path).map_err(failed(&path, "remove"))?;
            } else if entry.file_name() != files::LOCK_FILE {
                std::fs::remove_file(&path).map_err(failed(&path, "remove"))?;
            }
        }
        Ok(lock)
    }

    /// Durably renames the staging directory to the target, replacing an empty target directory.
    pub fn put(self) -> Result<(), AtomicDirError> {
        let rename_result = std::fs::rename(&self.beside, &self.folder);
        rename_result.map_err(failed(&self.folder, "rename the new directory to"))?;
        Ok(files::flush_folder(&self.parent)?)
    }
}

/// Returns a function that wraps the I/O error of `step` on `path`, for `map_err`.
fn failed(path: &Path, step: &'static str) -> impl FnOnce(io::Error) -> AtomicDirError {
    let path = path.to_path_buf();
    move |source| AtomicDirError::Io { path, step, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_be_replaced_passes() {
        let root = tempfile::tempdir().unwrap();
        let check_path =
            |name: &str| AtomicDir::of(&root.path().join(name), "new").unwrap().check();
        assert!(check_path("absent").is_ok());
        std::fs::create_dir(root.path().join("empty")).unwrap();
        assert!(check_path("empty").is_ok());
        std::os::unix::fs::symlink(root.path().join("empty"), root.path().join("link")).unwrap();
        for link in ["link", "link/", "link/."] {
            assert!(
                matches!(check_path(link), Err(AtomicDirError::Fixed(_, "a symlink"))),
                "{link}"
            );
        }
        std::os::unix::fs::symlink("nowhere", root.path().join("dangling")).unwrap();
        assert!(matches!(check_path("dangling"), Err(AtomicDirError::Fixed(_, "a symlink"))));
        std::fs::create_dir_all(root.path().join("full/of")).unwrap();
        assert!(matches!(check_path("full"), Err(AtomicDirError::Exists(_))));
        std::fs::write(root.path().join("file"), "").unwrap();
        assert!(matches!(check_path("file"), Err(AtomicDirError::Io { step: "read", .. })));
        let mount_point_result = AtomicDir::of(Path::new("/proc"), "new").unwrap().check();
        assert!(matches!(mount_point_result, Err(AtomicDirError::Fixed(_, "a mount point"))));
    }

    #[test]
    fn one_process_at_a_time_makes_a_folder() {
        let root = tempfile::tempdir().unwrap();
        let atomic_dir = || AtomicDir::of(&root.path().join("member"), "new").unwrap();
        let lock = atomic_dir().begin_anew().unwrap();
        std::fs::write(atomic_dir().beside().join("half"), "").unwrap();
        let second_result = atomic_dir().begin_anew();
        assert!(matches!(second_result, Err(AtomicDirError::Busy(..))), "{second_result:?}");
        assert!(atomic_dir().beside().join("half").exists(), "the lock holder's file stays");
        drop(lock);
        // Files that a crashed process left behind are deleted.
        std::fs::create_dir(atomic_dir().beside().join("folder")).unwrap();
        let lock = atomic_dir().begin_anew().unwrap();
        assert_eq!(
            std::fs::read_dir(atomic_dir().beside()).unwrap().count(),
            1,
            "only the lock file remains"
        );
        std::fs::write(atomic_dir().beside().join("whole"), "").unwrap();
        atomic_dir().put().unwrap();
        drop(lock);
        assert!(matches!(atomic_dir().begin_anew(), Err(AtomicDirError::Exists(_))));
    }
}
