//! The part of the Python package `yardwork` that every job can import without installing it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const FILES: [(&str, &str); 4] = [
    ("runtime.py", include_str!("../../../python/src/yardwork/runtime.py")),
    ("lightning.py", include_str!("../../../python/src/yardwork/lightning.py")),
    ("huggingface.py", include_str!("../../../python/src/yardwork/huggingface.py")),
    ("__init__.py", include_str!("../../../python/src/yardwork/_preinstalled.py")),
];

/// The entry for `PYTHONPATH`, below the directory that has the job's `yard`.
#[must_use]
pub fn search_path(programs: &Path) -> PathBuf {
    programs.join("yard-python")
}

/// Writes the package below [`search_path`]. Each file is replaced atomically, since running jobs
/// may be importing it.
///
/// # Errors
/// If a file cannot be written.
pub fn install(programs: &Path) -> io::Result<()> {
    let package = search_path(programs).join("yardwork");
    fs::create_dir_all(&package)?;
    for directory in package.ancestors().take(2) {
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    let temporary = package.join(".new");
    for (name, text) in FILES {
        fs::write(&temporary, text)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
        fs::rename(&temporary, package.join(name))?;
    }
    Ok(())
}
