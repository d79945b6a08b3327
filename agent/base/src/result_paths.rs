//! The paths at which an attempt saves results that the cluster does not store, such as checkpoints
//! in `checkpoint.dir` and outputs at absolute paths. The list exists so that an idle VM with files
//! at these paths does not power itself off.
//!
//! The list is stored with the attempt's logs, and is removed with them.

use crate::limits::RESULT_PATHS_MAX;
use crate::task_files::open_for_appending;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The file with the list, in which each path ends with a NUL byte.
const FILE_NAME: &str = ".result-paths";

/// Adds a path to the list in an attempt's directory. Does nothing if the path is not absolute, a
/// listed directory contains it, or the list is full.
pub fn add(attempt_dir: &Path, path: &Path) -> io::Result<()> {
    let listed_paths = read(attempt_dir)?;
    let is_covered = listed_paths.iter().any(|directory| path.starts_with(directory));
    if is_covered || !path.is_absolute() || listed_paths.len() >= RESULT_PATHS_MAX {
        return Ok(());
    }
    open_for_appending(&attempt_dir.join(FILE_NAME))?
        .write_all(&[path.as_os_str().as_bytes(), b"\0"].concat())
}

/// Reads the list in an attempt's directory.
pub fn read(attempt_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let bytes = match std::fs::read(attempt_dir.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    let paths = bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_absolute_path_is_listed_once() {
        let attempt_dir = tempfile::tempdir().unwrap();
        for path in ["/ckpt", "/ckpt/step-1", "s3://bucket/step-2", "/ckpt", "/ckpt-2"] {
            add(attempt_dir.path(), Path::new(path)).unwrap();
        }
        assert_eq!(read(attempt_dir.path()).unwrap(), ["/ckpt", "/ckpt-2"].map(PathBuf::from));
    }
}
