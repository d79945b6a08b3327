//! The part of the Python package `yardwork` that every job can import without installing it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The name and the content of each of the package's files. This reduced package has an
/// `__init__.py` of its own, whose source is `_preinstalled.py`.
const FILES: [(&str, &str); 4] = [
    ("runtime.py", include_str!("../../../python/src/yardwork/runtime.py")),
    ("lightning.py", include_str!("../../../python/src/yardwork/lightning.py")),
    ("huggingface.py", include_str!("../../../python/src/yardwork/huggingface.py")),
    ("__init__.py", include_str!("../../../python/src/yardwork/_preinstalled.py")),
];

/// The directory to add to `PYTHONPATH`. `bin_dir` is the directory of the `yard` executable that
/// jobs use.
#[must_use]
pub fn python_path_entry(bin_dir: &Path) -> PathBuf {
    bin_dir.join("yard-python")
}

/// Writes the package below [`python_path_entry`]. Each file is replaced atomically, since running
/// jobs may be importing it.
///
/// # Errors
/// If a file cannot be written.
pub fn install(bin_dir: &Path) -> io::Result<()> {
    let package_dir = python_path_entry(bin_dir).join("yardwork");
    fs::create_dir_all(&package_dir)?;
    // The package's directory and its parent must be readable by all users, whatever the umask.
    for directory in package_dir.ancestors().take(2) {
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    let temporary = package_dir.join(".new");
    for (name, text) in FILES {
        fs::write(&temporary, text)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
        fs::rename(&temporary, package_dir.join(name))?;
    }
    Ok(())
}
