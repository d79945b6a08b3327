//! The job's scratch directory on the node. Root owns it until all mounts in it are done, so that
//! the job cannot replace a mount target.

use super::{Finished, Step};
use crate::launch::Sandbox;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::account::Account;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::task_files::make_dir;
use yard_agent_data::outputs::{PARKED_SCRATCH, PLAN};

/// How many times to try creating a directory whose parent is removed concurrently.
const NEW_TRIES: u32 = 100;

pub(super) struct Scratch;

impl Step for Scratch {
    fn name(&self) -> &'static str {
        "scratch"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let path = sandbox.scratch.clone();
        make(&path)?;
        sandbox.set("TMPDIR", tmp(&path).display());
        sandbox.set("YARD_JOB_TEMP", path.display());
        sandbox.set("AZ_BATCHAI_JOB_TEMP", path.display());
        if let Some(parent) = path.parent() {
            sandbox.set("AZ_BATCHAI_JOB_TEMP_DIR", parent.display());
        }
        Ok(())
    }

    fn undo(&self, finished_assignment: &Finished<'_>) {
        let scratch = finished_assignment
            .paths
            .scratch(finished_assignment.orders.assignment.job, finished_assignment.orders.id);
        let shim_dir = finished_assignment.paths.shim(finished_assignment.orders.id);
        // If outputs have not been collected yet, move the scratch directory into the shim's
        // directory, which is removed last.
        let awaits_collection = shim_dir.join(PLAN).exists();
        if !awaits_collection || fs::rename(&scratch, shim_dir.join(PARKED_SCRATCH)).is_err() {
            (finished_assignment.remove)(&scratch);
        }
        // Removing the parent fails if other tasks of the job still have scratch directories in it.
        let _ = scratch.parent().map(fs::remove_dir);
    }
}

/// The job's temporary directory.
pub(super) fn tmp(scratch: &Path) -> PathBuf {
    scratch.join("tmp")
}

/// Transfers ownership to the job's user. From then on, root must not trust the contents.
pub(super) fn give(scratch: &Path, account: &Account) -> Result<(), PrepareError> {
    account.chown(&tmp(scratch))?;
    account.chown(scratch)
}

/// Creates the scratch directory and its `tmp`. Fails if the directory exists, since its contents
/// are not trusted.
fn make(path: &Path) -> Result<(), PrepareError> {
    make_new(path)?;
    let tmp_path = tmp(path);
    make_new(&tmp_path)?;
    // Some programs expect the mode of /tmp. The parent directory keeps other users out.
    let result = fs::set_permissions(&tmp_path, fs::Permissions::from_mode(0o1777));
    result.map_err(|source| PrepareError::Scratch { path: tmp_path, source })
}

/// Creates a directory that must not exist yet. The agent removes the parent whenever it is empty,
/// which races with this function if another task of the job has just finished.
fn make_new(path: &Path) -> Result<(), PrepareError> {
    let scratch_error = |source| PrepareError::Scratch { path: path.into(), source };
    let mut last_result = Ok(());
    for _ in 0..NEW_TRIES {
        let parent_result = path.parent().map_or(Ok(()), |parent| make_dir(parent, 0o711));
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                last_result = parent_result.and(Err(scratch_error(error)));
            }
            result => return result.map_err(scratch_error),
        }
    }
    last_result
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    #[test]
    fn ownership_changes_only_after_creation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("812/57-0");
        let account = Account::nobody();
        let owners = || [&path, &tmp(&path)].map(|path| path.metadata().unwrap().uid());
        let mode = |path: &Path| path.metadata().unwrap().mode() & 0o7777;
        make(&path).unwrap();
        assert_eq!(owners(), [nix::unistd::geteuid().as_raw(); 2]);
        give(&path, &account).unwrap();
        assert_eq!(owners(), [account.uid; 2]);
        assert_eq!((mode(&path), mode(&tmp(&path))), (0o700, 0o1777));
    }

    /// A planted symlink must not redirect the mode or ownership change.
    #[test]
    fn an_existing_directory_is_rejected_and_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("57-0");
        let link_target = directory.path().join("other");
        fs::create_dir_all(&path).unwrap();
        fs::DirBuilder::new().mode(0o700).create(&link_target).unwrap();
        symlink(&link_target, path.join("tmp")).unwrap();
        assert!(matches!(make(&path), Err(PrepareError::Scratch { .. })));
        assert_eq!(link_target.metadata().unwrap().mode() & 0o7777, 0o700);
    }

    #[test]
    fn creation_survives_concurrent_removal_of_the_parent() {
        let directory = tempfile::tempdir().unwrap();
        let job_directory = directory.path().join("812");
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let _ = fs::remove_dir(&job_directory);
                    // Without a pause the threads alternate in lockstep, and no try would succeed.
                    std::thread::sleep(Duration::from_micros(20));
                }
            });
            for number in 0..300 {
                let path = job_directory.join(format!("{number}-0"));
                let create_result = make(&path);
                let remove_result = fs::remove_dir_all(&path);
                if create_result.is_err() || remove_result.is_err() {
                    is_done.store(true, Ordering::Relaxed);
                    panic!("{number}: {create_result:?}, {remove_result:?}");
                }
            }
            is_done.store(true, Ordering::Relaxed);
        });
    }
}
