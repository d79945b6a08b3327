//! Atomic creation of a directory. Its contents are written to a staging directory next to the
//! target, which is then renamed. The target is therefore either complete or absent.

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;
use yard_runtime::files::{self, DirectoryLock, FileError};

/// Why a directory cannot be created.
#[derive(Debug, Error)]
pub enum AtomicDirError {
    /// The target directory is not empty.
    #[error(
        "{} is not empty; it may already belong to a coordinator; if it does not, move its files \
         away, or configure a new directory below it",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The target is a symlink or a mount point, so a rename cannot replace it.
    #[error("cannot replace {path} with a new directory: it is {1}", path = .0.display())]
    NotReplaceable(PathBuf, &'static str),
    /// The path has no final component (such as `/` or `..`), so it has no sibling to stage in.
    #[error("{} is not a valid directory path", .0.display())]
    InvalidPath(PathBuf),
    /// Another process is creating the directory right now.
    #[error("another process is creating {}", .0.display())]
    Busy(PathBuf, #[source] FileError),
    /// A file system operation failed.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The path that the operation was applied to.
        path: PathBuf,
        /// The operation, as a verb for the message.
        operation: &'static str,
        /// The file system's error.
        #[source]
        source: io::Error,
    },
    /// Creating, locking or flushing a directory failed.
    #[error("cannot access a file in the data directory")]
    File(#[from] FileError),
}

/// Removes a trailing `/` or `/.`, which would make the kernel follow a symlink at the path's end.
pub fn without_trailing_slash(path: &Path) -> PathBuf {
    path.components().collect()
}

/// A directory to create, and the staging directory in which its contents are written first.
pub struct AtomicDir {
    target: PathBuf,
    parent: PathBuf,
    staging_dir: PathBuf,
}

impl AtomicDir {
    /// Computes the paths for `target`. The staging directory is its sibling `.<name>.<suffix>`.
    pub fn new(target: &Path, suffix: &str) -> Result<AtomicDir, AtomicDirError> {
        let target = without_trailing_slash(target);
        let name = target.file_name().ok_or_else(|| AtomicDirError::InvalidPath(target.clone()))?;
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new(".")).to_path_buf();
        let mut staging_name = OsString::from(".");
        staging_name.push(name);
        staging_name.push(".");
        staging_name.push(suffix);
        let staging_dir = parent.join(staging_name);
        Ok(AtomicDir { target: target.clone(), parent, staging_dir })
    }

    /// The directory in which the caller writes the contents.
    pub fn staging_dir(&self) -> &Path {
        &self.staging_dir
    }

    /// Fails if the target is not empty, or if [`AtomicDir::commit`] could not replace it.
    pub fn check_target(&self) -> Result<(), AtomicDirError> {
        match statx(CWD, &self.target, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE) {
            Ok(metadata) => {
                let mode = u32::from(metadata.stx_mode);
                if rustix::fs::FileType::from_raw_mode(mode).is_symlink() {
                    return Err(AtomicDirError::NotReplaceable(self.target.clone(), "a symlink"));
                }
                if metadata.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                    return Err(AtomicDirError::NotReplaceable(
                        self.target.clone(),
                        "a mount point",
                    ));
                }
            }
            Err(rustix::io::Errno::NOENT) => return Ok(()),
            Err(error) => return Err(io_error_mapper(&self.target, "inspect")(error.into())),
        }
        match std::fs::read_dir(&self.target) {
            Ok(mut entries) => match entries.next() {
                None => Ok(()),
                Some(_) => Err(AtomicDirError::NotEmpty(self.target.clone())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error_mapper(&self.target, "read")(error)),
        }
    }

    /// Removes the staging directory, if it exists.
    pub fn remove_staging_dir(&self) -> Result<(), AtomicDirError> {
        match std::fs::remove_dir_all(&self.staging_dir) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error_mapper(&self.staging_dir, "remove")(error)),
        }
    }

    /// Creates the staging directory with access for its owner only, and locks it. An existing
    /// staging directory keeps its contents. Then checks the target again, since the previous
    /// holder of the lock may have created the target.
    pub fn lock_staging_dir(&self) -> Result<DirectoryLock, AtomicDirError> {
        files::ensure_private_directory(&self.staging_dir)?;
        let lock = DirectoryLock::try_acquire(&self.staging_dir).map_err(|error| match error {
            FileError::Locked(..) => AtomicDirError::Busy(self.target.clone(), error),
            error => AtomicDirError::File(error),
        })?;
        self.check_target()?;
        Ok(lock)
    }

    /// Like [`AtomicDir::lock_staging_dir`], but deletes the files that an earlier try left in the
    /// staging directory.
    pub fn lock_empty_staging_dir(&self) -> Result<DirectoryLock, AtomicDirError> {
        let lock = self.lock_staging_dir()?;
        let entries = std::fs::read_dir(&self.staging_dir)
            .map_err(io_error_mapper(&self.staging_dir, "read"))?;
        for entry in entries {
            let entry = entry.map_err(io_error_mapper(&self.staging_dir, "read"))?;
            let path = entry.path();
            let file_type = entry.file_type().map_err(io_error_mapper(&path, "inspect"))?;
            if file_type.is_dir() {
                std::fs::remove_dir_all(&path).map_err(io_error_mapper(&path, "remove"))?;
            } else if entry.file_name() != files::LOCK_FILE {
                std::fs::remove_file(&path).map_err(io_error_mapper(&path, "remove"))?;
            }
        }
        Ok(lock)
    }

    /// Durably renames the staging directory to the target, replacing an empty target directory.
    pub fn commit(self) -> Result<(), AtomicDirError> {
        let rename_result = std::fs::rename(&self.staging_dir, &self.target);
        rename_result.map_err(io_error_mapper(&self.target, "rename the new directory to"))?;
        Ok(files::flush_directory(&self.parent)?)
    }
}

/// Returns a function that wraps the I/O error of `operation` on `path`, for `map_err`.
fn io_error_mapper(
    path: &Path,
    operation: &'static str,
) -> impl FnOnce(io::Error) -> AtomicDirError {
    let path = path.to_path_buf();
    move |source| AtomicDirError::Io { path, operation, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_must_be_absent_or_an_empty_directory() {
        let root = tempfile::tempdir().unwrap();
        let check_path =
            |name: &str| AtomicDir::new(&root.path().join(name), "new").unwrap().check_target();
        assert!(check_path("absent").is_ok());
        std::fs::create_dir(root.path().join("empty")).unwrap();
        assert!(check_path("empty").is_ok());
        std::os::unix::fs::symlink(root.path().join("empty"), root.path().join("link")).unwrap();
        for link in ["link", "link/", "link/."] {
            assert!(
                matches!(check_path(link), Err(AtomicDirError::NotReplaceable(_, "a symlink"))),
                "{link}"
            );
        }
        std::os::unix::fs::symlink("nowhere", root.path().join("dangling")).unwrap();
        assert!(matches!(
            check_path("dangling"),
            Err(AtomicDirError::NotReplaceable(_, "a symlink"))
        ));
        std::fs::create_dir_all(root.path().join("full/of")).unwrap();
        assert!(matches!(check_path("full"), Err(AtomicDirError::NotEmpty(_))));
        std::fs::write(root.path().join("file"), "").unwrap();
        assert!(matches!(check_path("file"), Err(AtomicDirError::Io { operation: "read", .. })));
        let mount_point_result = AtomicDir::new(Path::new("/proc"), "new").unwrap().check_target();
        assert!(matches!(
            mount_point_result,
            Err(AtomicDirError::NotReplaceable(_, "a mount point"))
        ));
    }

    #[test]
    fn only_one_process_at_a_time_creates_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let new_atomic_dir = || AtomicDir::new(&root.path().join("member"), "new").unwrap();
        let lock = new_atomic_dir().lock_empty_staging_dir().unwrap();
        std::fs::write(new_atomic_dir().staging_dir().join("partial"), "").unwrap();
        let second_result = new_atomic_dir().lock_empty_staging_dir();
        assert!(matches!(second_result, Err(AtomicDirError::Busy(..))), "{second_result:?}");
        assert!(
            new_atomic_dir().staging_dir().join("partial").exists(),
            "the lock holder's file stays"
        );
        drop(lock);
        // Files that a crashed process left behind are deleted.
        std::fs::create_dir(new_atomic_dir().staging_dir().join("folder")).unwrap();
        let lock = new_atomic_dir().lock_empty_staging_dir().unwrap();
        assert_eq!(
            std::fs::read_dir(new_atomic_dir().staging_dir()).unwrap().count(),
            1,
            "only the lock file remains"
        );
        std::fs::write(new_atomic_dir().staging_dir().join("complete"), "").unwrap();
        new_atomic_dir().commit().unwrap();
        drop(lock);
        assert!(matches!(
            new_atomic_dir().lock_empty_staging_dir(),
            Err(AtomicDirError::NotEmpty(_))
        ));
    }
}
