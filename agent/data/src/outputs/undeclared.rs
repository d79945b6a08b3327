//! The directories in which undeclared files are found: the working directory, those above it, and
//! the plan's other directories. All of them are deleted with the assignment.
//!
//! For a job with uploaded code, *working directory* here means the code directory, even if the
//! ranks start elsewhere.

use super::new_files::Baseline;
use super::plan::{BaseDirectory, CollectionPlan, PathInBase};
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::NESTED_CODE_DIR;
use yard_agent_base::tree::TreeEntry;
use yard_common::spec::task_paths::parent_entry_prefix;

/// Directories of the operating system, which are skipped in the root of an image.
const SYSTEM_DIRECTORIES: [&str; 8] = ["bin", "etc", "lib", "lib64", "run", "sbin", "usr", "var"];

/// A directory that is scanned for undeclared files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScannedDirectory {
    pub(super) location: PathInBase,
    /// The prefix of the stored names of its entries; empty for the working directory.
    entry_prefix: String,
    /// The paths in its base that are left out: they hold no results, or have a scan of their own.
    skipped_paths: Vec<PathBuf>,
}

/// The directories that a job may write results to. The working directory is first.
pub(super) fn scanned_directories(plan: &CollectionPlan) -> Vec<ScannedDirectory> {
    let mut roots = plan.undeclared_files_root.as_ref().map_or(Vec::new(), workdir_and_parents);
    for other in &plan.other_directories {
        if roots.iter().all(|(location, _)| *location != other.location) {
            roots.push((other.location.clone(), other.entry_prefix.clone()));
        }
    }
    let to_scanned = |(location, entry_prefix): &(PathInBase, String)| {
        let paths = roots.iter().map(|(location, _)| location).chain(&plan.skipped_paths);
        let paths = paths.filter(|path| path.base == location.base);
        ScannedDirectory {
            location: location.clone(),
            entry_prefix: entry_prefix.clone(),
            skipped_paths: paths.map(|skipped| skipped.path.clone().into()).collect(),
        }
    };
    roots.iter().map(to_scanned).collect()
}

/// The working directory, and the directories above it that may hold results, the nearest first.
/// Each has the prefix of its entries.
fn workdir_and_parents(workdir: &PathInBase) -> Vec<(PathInBase, String)> {
    let path = Path::new(&workdir.path);
    let may_hold_results = |parent: &Path| match workdir.base {
        // Uploaded code is unpacked several levels deep, at `NESTED_CODE_DIR`, so that its parents
        // can hold results such as `../results`. The scratch directory itself cannot: it is
        // `YARD_JOB_TEMP`, whose files are temporary.
        BaseDirectory::Scratch => path == Path::new(NESTED_CODE_DIR) && parent != Path::new(""),
        BaseDirectory::WritableLayer => !is_system_directory(parent),
        BaseDirectory::Inputs | BaseDirectory::StepLayer(_) => false,
    };
    let parents = path.ancestors().enumerate().skip(1).filter(|(_, it)| may_hold_results(it));
    let parents = parents.map(|(levels_up, parent)| {
        let location = PathInBase { base: workdir.base, path: parent.to_string_lossy().into() };
        (location, parent_entry_prefix(levels_up))
    });
    [(workdir.clone(), String::new())].into_iter().chain(parents).collect()
}

impl ScannedDirectory {
    pub(super) fn is_workdir(&self) -> bool {
        self.entry_prefix.is_empty()
    }

    /// Calls `on_new_file` with the path of each new file below this directory, which is open as
    /// `directory`, until it returns `Break`.
    pub(super) fn for_each_new_file(
        &self,
        directory: OwnedFd,
        baseline: &Baseline,
        on_new_file: &mut dyn FnMut(&Path) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        // The baseline looks up each path among the uploaded files. A file outside the code
        // directory must not match any of them, so it gets the prefix `./`, which no uploaded path
        // has.
        let prefix = Path::new(if self.is_workdir() { "" } else { "." });
        // A new hard link or mode changes the ctime of an input, but does not make it a result.
        let is_skipped = |entry: TreeEntry<'_>, path: &Path| {
            self.skips(path.strip_prefix(".").unwrap_or(path))
                || self.location.base == BaseDirectory::Inputs && baseline.has_old_contents(entry)
        };
        baseline.for_each_new_file(directory, prefix, &is_skipped, on_new_file)
    }

    /// The path at which a file of this directory is stored in the output for undeclared files.
    /// Files from outside the working directory get a prefix: `../results` becomes `_up1_results`.
    pub(super) fn stored_path(&self, path: &Path) -> PathBuf {
        let mut stored_path = OsString::from(&self.entry_prefix);
        stored_path.push(path.strip_prefix(".").unwrap_or(path));
        stored_path.into()
    }

    /// Whether the entry at a relative path is left out.
    fn skips(&self, relative_path: &Path) -> bool {
        let directory = Path::new(&self.location.path);
        let path = directory.join(relative_path);
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return false };
        let is_in_image = matches!(
            self.location.base,
            BaseDirectory::WritableLayer | BaseDirectory::StepLayer(_)
        );
        let is_home = parent == Path::new("root") || parent.parent() == Some(Path::new("home"));
        let is_near_code = self.location.base == BaseDirectory::Scratch
            && Path::new(NESTED_CODE_DIR).starts_with(directory);
        // Hidden entries of a home directory or of `/tmp` are the state of programs, and include
        // credentials such as `.netrc`. In an image, any scanned directory may be a home directory.
        let hides_state =
            is_in_image && is_home || parent == directory && !self.is_workdir() && !is_near_code;
        self.skipped_paths.contains(&path)
            || is_in_image && is_system_directory(&path)
            || hides_state && name.as_bytes().starts_with(b".")
    }
}

fn is_system_directory(path: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|name| path == Path::new(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(base: BaseDirectory, path: &str) -> CollectionPlan {
        // The plan as a shim of 0.26.0 writes it.
        let workdir = PathInBase { base, path: path.into() };
        let fields = (None::<u8>, "/scratch", "/outputs", [0_u8; 0], workdir, "workdir");
        minicbor::decode(&minicbor::to_vec(fields).unwrap()).unwrap()
    }

    fn scanned(base: BaseDirectory, path: &str) -> Vec<ScannedDirectory> {
        scanned_directories(&plan(base, path))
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
            let levels_up = |it: &ScannedDirectory| it.entry_prefix.chars().nth(3)?.to_digit(10);
            let levels: Vec<_> = directories.iter().map(|it| levels_up(it).unwrap_or(0)).collect();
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
        for path in ["app", "usr", ".config", "root/.netrc", "home/ann/.local"] {
            assert!(root.skips(path.as_ref()), "{path}");
        }
        for path in ["results", "results/.hydra", "results/usr", "home/ann/runs", "opt"] {
            assert!(!root.skips(path.as_ref()), "{path}");
        }
        assert_eq!(root.stored_path(Path::new("./results/a")), Path::new("_up2_results/a"));
    }
}
