//! The directories in which undeclared files are found: the working directory, and those above it
//! that are deleted with the assignment.
//!
//! For a job with uploaded code, *working directory* here means the code directory, even if the
//! ranks start elsewhere.

use super::new_files::Baseline;
use super::plan::{BaseDirectory, PathInBase};
use std::ffi::{OsStr, OsString};
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::NESTED_CODE_DIR;
use yard_common::spec::task_paths::parent_entry_prefix;

/// Directories of the operating system, which are skipped in the root of an image.
const SYSTEM_DIRECTORIES: [&str; 10] =
    ["bin", "etc", "home", "lib", "lib64", "opt", "root", "run", "usr", "var"];

/// A directory that is scanned for undeclared files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScannedDirectory {
    pub(super) location: PathInBase,
    /// How far the directory is above the working directory; 0 for that directory itself.
    levels_up: usize,
    /// The name of the subdirectory that leads to the working directory; `None` if `levels_up`
    /// is 0.
    child_name: Option<OsString>,
}

/// The working directory, followed by the directories above it that a job may write results to, the
/// nearest first.
pub(super) fn scanned_directories(workdir: &PathInBase) -> Vec<ScannedDirectory> {
    let path = Path::new(&workdir.path);
    let may_hold_results = |parent: &Path| match workdir.base {
        // Uploaded code is unpacked several levels deep, at `NESTED_CODE_DIR`, so that its parents
        // can hold results such as `../results`. The scratch directory itself cannot: it is
        // `YARD_JOB_TEMP`, whose files are temporary.
        BaseDirectory::Scratch => path == Path::new(NESTED_CODE_DIR) && parent != Path::new(""),
        BaseDirectory::WritableLayer => !is_system_directory(parent.as_os_str()),
    };
    let mut directories =
        vec![ScannedDirectory { location: workdir.clone(), levels_up: 0, child_name: None }];
    for (index, child) in path.ancestors().enumerate() {
        if let Some(parent) = child.parent().filter(|parent| may_hold_results(parent)) {
            directories.push(ScannedDirectory {
                location: PathInBase { base: workdir.base, path: parent.to_string_lossy().into() },
                levels_up: index + 1,
                child_name: child.file_name().map(OsString::from),
            });
        }
    }
    directories
}

impl ScannedDirectory {
    pub(super) fn is_above_workdir(&self) -> bool {
        self.levels_up > 0
    }

    /// Calls `on_new_file` with the path of each new file below this directory, which is open as
    /// `directory`, until it returns `Break`.
    pub(super) fn for_each_new_file(
        &self,
        directory: OwnedFd,
        baseline: &Baseline,
        on_new_file: &mut dyn FnMut(&Path) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        // The baseline looks up each path among the uploaded files. A file above the code
        // directory must not match any of them, so it gets the prefix `./`, which no uploaded path
        // has.
        let prefix = Path::new(if self.is_above_workdir() { "." } else { "" });
        baseline.for_each_new_file(directory, prefix, &|name| self.skips(name), on_new_file)
    }

    /// The path at which a file of this directory is stored in the output for undeclared files.
    /// Files from above the working directory get a prefix: `../results` becomes `_up1_results`.
    pub(super) fn stored_path(&self, path: &Path) -> PathBuf {
        if !self.is_above_workdir() {
            return path.into();
        }
        let mut stored_path = OsString::from(parent_entry_prefix(self.levels_up));
        stored_path.push(path.strip_prefix(".").unwrap_or(path));
        stored_path.into()
    }

    /// Whether the top-level entry with this name is left out.
    fn skips(&self, name: &OsStr) -> bool {
        let is_in_image = self.location.base == BaseDirectory::WritableLayer;
        // In an image, a directory above the working directory may be a home directory, with
        // credentials in files such as `.netrc`.
        let is_hidden_above_workdir = self.is_above_workdir() && name.as_bytes().starts_with(b".");
        self.child_name.as_deref() == Some(name)
            || is_in_image && is_hidden_above_workdir
            || is_in_image && self.location.path.is_empty() && is_system_directory(name)
    }
}

fn is_system_directory(path: &OsStr) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|name| path == *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scanned(base: BaseDirectory, path: &str) -> Vec<ScannedDirectory> {
        scanned_directories(&PathInBase { base, path: path.into() })
    }

    #[test]
    fn parents_are_scanned_unless_they_hold_temporary_or_system_files() {
        for (base, path, expected_levels) in [
            (BaseDirectory::Scratch, NESTED_CODE_DIR, &[0, 1, 2, 3, 4][..]),
            // A shim of an earlier version unpacks the code here.
            (BaseDirectory::Scratch, "code", &[0]),
            (BaseDirectory::Scratch, "", &[0]),
            (BaseDirectory::WritableLayer, "", &[0]),
            (BaseDirectory::WritableLayer, "app", &[0, 1]),
            (BaseDirectory::WritableLayer, "usr/src/app", &[0, 1, 3]),
        ] {
            let directories = scanned(base, path);
            let levels: Vec<_> = directories.iter().map(|directory| directory.levels_up).collect();
            assert_eq!(levels, expected_levels, "{path}");
        }
    }

    #[test]
    fn hidden_files_above_the_working_directory_of_an_image_are_not_results() {
        let shim_dir = tempfile::tempdir().unwrap();
        let home_dir = tempfile::tempdir().unwrap();
        std::fs::write(shim_dir.path().join(crate::outputs::COLLECTION_PLAN_FILE), "").unwrap();
        for name in [".netrc", "model.bin"] {
            std::fs::write(home_dir.path().join(name), "x").unwrap();
        }
        let baseline = Baseline::open(shim_dir.path()).unwrap();
        let directory = std::fs::File::open(home_dir.path()).unwrap().into();
        let home = &scanned(BaseDirectory::WritableLayer, "home/ann/work")[1];
        let mut stored_paths = Vec::new();
        let _ = home.for_each_new_file(directory, &baseline, &mut |path| {
            stored_paths.push(home.stored_path(path));
            ControlFlow::Continue(())
        });
        assert_eq!(stored_paths, [PathBuf::from("_up1_model.bin")]);
    }

    #[test]
    fn the_scan_of_an_images_root_skips_system_hidden_and_already_scanned_directories() {
        let root = &scanned(BaseDirectory::WritableLayer, "app/src")[2];
        let skipped = ["app", "usr", ".config", "results"].map(|name| root.skips(name.as_ref()));
        assert_eq!(skipped, [true, true, true, false]);
        assert_eq!(root.stored_path(Path::new("./results/a")), Path::new("_up2_results/a"));
    }
}
