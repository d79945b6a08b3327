//! Installs `py-spy` and `uv` next to the program.
//!
//! **Invariant.** An existing one is replaced only if an installation has written it. An
//! administrator may have put one at the same path, as `pip install` does.

use super::plan::{Step, io_failure};
use super::prefix_with_root;
use std::fs;
use std::path::{Path, PathBuf};
use yard_cli::failure::Failure;
use yard_runtime::digest::sha256_hex;

/// Each program, and what nodes lack without it.
pub(super) const PROGRAMS: [(&str, &str); 2] =
    [("py-spy", "show no Python stacks"), ("uv", "cannot install Python packages")];

/// The steps that copy `source` next to `program`; none if a foreign file is there. A record
/// has the SHA-256 of each version that was installed, one on each line. `yard deploy --destroy`
/// reads it too.
pub(super) fn steps(root: &Path, program: &Path, source: PathBuf) -> Result<Vec<Step>, Failure> {
    let name = source.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let (path, record_path) =
        (program.with_file_name(&name), program.with_file_name(format!(".{name}.yard")));
    let mut record = fs::read_to_string(prefix_with_root(root, &record_path)).unwrap_or_default();
    let is_recorded = |checksum: &str| record.lines().any(|line| line == checksum);
    let installed = prefix_with_root(root, &path);
    if let Ok(metadata) = installed.symlink_metadata() {
        let has_record =
            || fs::read(&installed).is_ok_and(|bytes| is_recorded(&sha256_hex(&bytes)));
        if !(metadata.is_file() && has_record()) {
            return Ok(Vec::new());
        }
    }
    let bytes = fs::read(&source).map_err(|error| io_failure("read", &source, &error))?;
    let checksum = sha256_hex(&bytes);
    if !is_recorded(&checksum) {
        record += &format!("{checksum}\n");
    }
    // The record comes first, and keeps its earlier lines, in case the installation is interrupted.
    let write_record = Step::WriteFile { path: record_path, text: record, keep_existing: false };
    Ok(vec![write_record, Step::CopyProgram { source, path }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install::plan::InstallPlan;

    #[test]
    fn only_an_installed_py_spy_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let installed = root.join("bin/py-spy");
        let install = |contents: &str| {
            let source = root.join("py-spy");
            fs::write(&source, contents).unwrap();
            let steps = steps(root, Path::new("/bin/yard"), source).unwrap();
            InstallPlan { root: root.into(), steps }.apply().unwrap();
            fs::read_to_string(&installed).unwrap()
        };
        assert_eq!([install("first"), install("second")], ["first", "second"]);
        fs::write(&installed, "foreign").unwrap();
        // An identical source does not make the file Trainyard's.
        assert_eq!([install("foreign"), install("third")], ["foreign", "foreign"]);
    }
}
