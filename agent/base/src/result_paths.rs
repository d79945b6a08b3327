//! The paths at which an attempt saves results that the cluster does not store: its checkpoints,
//! and outputs at absolute paths. A node that has files there does not power off.
//!
//! The list is stored with the attempt's logs, and is removed with them.

use crate::limits::RESULT_PATHS_MAX;
use crate::task_files::open_stream;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Each path ends with a zero byte.
const FILE: &str = ".result-paths";

/// Adds a path to the list in an attempt's directory, unless a listed directory contains it.
pub fn add(attempt: &Path, path: &Path) -> io::Result<()> {
    let listed = read(attempt)?;
    let is_covered = listed.iter().any(|directory| path.starts_with(directory));
    if is_covered || !path.is_absolute() || listed.len() >= RESULT_PATHS_MAX {
        return Ok(());
    }
    open_stream(&attempt.join(FILE))?.write_all(&[path.as_os_str().as_bytes(), b"\0"].concat())
}

/// The list in an attempt's directory.
pub fn read(attempt: &Path) -> io::Result<Vec<PathBuf>> {
    let bytes = match std::fs::read(attempt.join(FILE)) {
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
        let attempt = tempfile::tempdir().unwrap();
        for path in ["/ckpt", "/ckpt/step-1", "s3://bucket/step-2", "/ckpt", "/ckpt-2"] {
            add(attempt.path(), Path::new(path)).unwrap();
        }
        assert_eq!(read(attempt.path()).unwrap(), ["/ckpt", "/ckpt-2"].map(PathBuf::from));
    }
}
