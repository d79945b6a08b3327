//! An assignment's scratch directory, whose parent is shared by the job's assignments on the node.
//! Root owns the scratch directory until the step `CreateNamespaces` has mounted its `tmp`, so that
//! the job cannot replace a path in it that root creates or mounts.

use super::{FinishedAssignment, Step};
use crate::launch::{PRIVATE_TMPDIR, Sandbox};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::account::Account;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::task_files::create_directories;
use yard_agent_data::outputs::{COLLECTION_PLAN_FILE, RETAINED_SCRATCH_DIRECTORY};

/// How many times to try creating a directory whose parent is removed concurrently.
const CREATE_TRIES_MAX: u32 = 100;

pub(super) struct CreateScratch;

impl Step for CreateScratch {
    fn name(&self) -> &'static str {
        "scratch"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let path = sandbox.scratch_dir.clone();
        create_scratch_directory(&path)?;
        super::code::create_parent_directories(sandbox)?;
        sandbox.set_variable("TMPDIR", tmp_directory(&path).display());
        sandbox.set_variable("YARD_JOB_TEMP", path.display());
        // The same paths under their Azure Batch AI names, for jobs that were written for that
        // service.
        sandbox.set_variable("AZ_BATCHAI_JOB_TEMP", path.display());
        if let Some(parent) = path.parent() {
            sandbox.set_variable("AZ_BATCHAI_JOB_TEMP_DIR", parent.display());
        }
        Ok(())
    }

    fn undo(&self, finished_assignment: &FinishedAssignment<'_>) {
        let scratch_dir = finished_assignment
            .paths
            .scratch(finished_assignment.input.assignment.job, finished_assignment.input.id);
        let shim_dir = finished_assignment.paths.shim_dir(finished_assignment.input.id);
        // If outputs have not been collected yet, keep them by moving the scratch directory into
        // the shim's directory, which is removed last. Otherwise, or if the move fails, delete it.
        let awaits_collection = shim_dir.join(COLLECTION_PLAN_FILE).exists();
        if !awaits_collection
            || fs::rename(&scratch_dir, shim_dir.join(RETAINED_SCRATCH_DIRECTORY)).is_err()
        {
            (finished_assignment.remove_directory)(&scratch_dir);
        }
        // Removing the parent fails if other tasks of the job still have scratch directories in it.
        let _ = scratch_dir.parent().map(fs::remove_dir);
    }
}

/// The assignment's temporary directory.
pub(super) fn tmp_directory(scratch_dir: &Path) -> PathBuf {
    scratch_dir.join("tmp")
}

/// Creates the directory that the job sees at [`PRIVATE_TMPDIR`]. Root must still own the scratch
/// directory.
pub(super) fn create_private_tmpdir(sandbox: &Sandbox) -> Result<(), PrepareError> {
    let path = sandbox.scratch_dir.join(PRIVATE_TMPDIR.trim_start_matches('/'));
    create_sticky_directory(&path)?;
    sandbox.account.chown(&path)
}

/// Transfers ownership to the job's user. From then on, root must not trust the contents.
pub(super) fn chown_to_job_user(scratch_dir: &Path, account: &Account) -> Result<(), PrepareError> {
    account.chown(&tmp_directory(scratch_dir))?;
    account.chown(scratch_dir)
}

/// Creates the scratch directory and its `tmp`. Fails if the directory exists, since its contents
/// are not trusted.
fn create_scratch_directory(path: &Path) -> Result<(), PrepareError> {
    create_new_directory(path)?;
    create_sticky_directory(&tmp_directory(path))
}

/// Some programs expect the mode of /tmp. The scratch directory keeps other users out.
fn create_sticky_directory(path: &Path) -> Result<(), PrepareError> {
    let result = fs::create_dir(path)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o1777)));
    result.map_err(|source| PrepareError::FileAccess { path: path.into(), source })
}

/// Creates a directory that must not exist yet. Retries if the parent disappears: the agent removes
/// an empty parent when another task of the job finishes.
fn create_new_directory(path: &Path) -> Result<(), PrepareError> {
    let path_error = |source| PrepareError::FileAccess { path: path.into(), source };
    let mut last_result = Ok(());
    for _ in 0..CREATE_TRIES_MAX {
        let parent_result =
            path.parent().map_or(Ok(()), |parent| create_directories(parent, 0o711));
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                last_result = parent_result.and(Err(path_error(error)));
            }
            result => return result.map_err(path_error),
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
    fn the_directories_belong_to_their_creator_until_they_are_chowned() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("812/57-0");
        let account = Account::nobody();
        let owner_uids =
            || [&path, &tmp_directory(&path)].map(|path| path.metadata().unwrap().uid());
        let mode_of = |path: &Path| path.metadata().unwrap().mode() & 0o7777;
        create_scratch_directory(&path).unwrap();
        assert_eq!(owner_uids(), [nix::unistd::geteuid().as_raw(); 2]);
        chown_to_job_user(&path, &account).unwrap();
        assert_eq!(owner_uids(), [account.uid; 2]);
        assert_eq!((mode_of(&path), mode_of(&tmp_directory(&path))), (0o700, 0o1777));
    }

    /// A symlink that the job has put in the directory must not redirect the change of mode or
    /// owner.
    #[test]
    fn an_existing_directory_is_rejected_and_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("57-0");
        let link_target = directory.path().join("other");
        fs::create_dir_all(&path).unwrap();
        fs::DirBuilder::new().mode(0o700).create(&link_target).unwrap();
        symlink(&link_target, path.join("tmp")).unwrap();
        assert!(matches!(create_scratch_directory(&path), Err(PrepareError::FileAccess { .. })));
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
                let create_result = create_scratch_directory(&path);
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
