//! The job's own directory on the node. It is root's until everything is mounted that root mounts
//! there: nobody else can put anything in the place of what is in it.

use super::{Finished, Step};
use crate::launch::Sandbox;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::account::Account;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::task_files::make_dir;
use yard_agent_data::outputs::{PARKED_SCRATCH, PLAN};

/// How often a directory is made whose parent goes meanwhile.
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

    fn undo(&self, left: &Finished<'_>) {
        let scratch = left.paths.scratch(left.orders.assignment.job, left.orders.id);
        let home = left.paths.shim(left.orders.id);
        // Files that were not collected yet wait in the shim's directory, which is removed last.
        if !home.join(PLAN).exists() || fs::rename(&scratch, home.join(PARKED_SCRATCH)).is_err() {
            (left.remove)(&scratch);
        }
        // Unless other tasks of the job have theirs there.
        let _ = scratch.parent().map(fs::remove_dir);
    }
}

/// Where temporary files go.
pub(super) fn tmp(scratch: &Path) -> PathBuf {
    scratch.join("tmp")
}

/// From now on it is the user's, who may do with it what they like.
pub(super) fn give(scratch: &Path, account: &Account) -> Result<(), PrepareError> {
    account.give(&tmp(scratch))?;
    account.give(scratch)
}

/// Makes it anew. What is there already is not ours to go on with.
fn make(path: &Path) -> Result<(), PrepareError> {
    make_new(path)?;
    let tmp = tmp(path);
    make_new(&tmp)?;
    // Some programs want it as everybody's is. Nobody else comes through the directory above.
    let opened = fs::set_permissions(&tmp, fs::Permissions::from_mode(0o1777));
    opened.map_err(|source| PrepareError::Scratch { path: tmp, source })
}

/// Makes a directory that is not there yet. The agent removes the one above it whenever it is
/// empty, and so perhaps at this moment: another task of the same job has just ended.
fn make_new(path: &Path) -> Result<(), PrepareError> {
    let failed = |source| PrepareError::Scratch { path: path.into(), source };
    let mut last = Ok(());
    for _ in 0..NEW_TRIES {
        let above = path.parent().map_or(Ok(()), |parent| make_dir(parent, 0o711));
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                last = above.and(Err(failed(error)));
            }
            made => return made.map_err(failed),
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    #[test]
    fn it_is_made_anew_and_given_away_last() {
        let place = tempfile::tempdir().unwrap();
        let (path, account) = (place.path().join("812/57-0"), Account::nobody());
        let owners = || [&path, &tmp(&path)].map(|path| path.metadata().unwrap().uid());
        let mode = |path: &Path| path.metadata().unwrap().mode() & 0o7777;
        make(&path).unwrap();
        assert_eq!(owners(), [nix::unistd::geteuid().as_raw(); 2]);
        give(&path, &account).unwrap();
        assert_eq!(owners(), [account.uid; 2]);
        assert_eq!((mode(&path), mode(&tmp(&path))), (0o700, 0o1777));
    }

    /// What somebody has put there is neither opened to all nor given away.
    #[test]
    fn one_that_is_there_is_left_alone() {
        let place = tempfile::tempdir().unwrap();
        let (path, other) = (place.path().join("57-0"), place.path().join("other"));
        fs::create_dir_all(&path).unwrap();
        fs::DirBuilder::new().mode(0o700).create(&other).unwrap();
        symlink(&other, path.join("tmp")).unwrap();
        assert!(matches!(make(&path), Err(PrepareError::Scratch { .. })));
        assert_eq!(other.metadata().unwrap().mode() & 0o7777, 0o700);
    }

    #[test]
    fn a_directory_of_the_job_that_goes_meanwhile_is_made_again() {
        let place = tempfile::tempdir().unwrap();
        let (job, ends) = (place.path().join("812"), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !ends.load(Ordering::Relaxed) {
                    let _ = fs::remove_dir(&job);
                    // Without a pause the kernel lets both take turns, and no try would succeed.
                    std::thread::sleep(Duration::from_micros(20));
                }
            });
            for number in 0..300 {
                let path = job.join(format!("{number}-0"));
                let made = make(&path);
                let removed = fs::remove_dir_all(&path);
                if made.is_err() || removed.is_err() {
                    ends.store(true, Ordering::Relaxed);
                    panic!("{number}: {made:?}, {removed:?}");
                }
            }
            ends.store(true, Ordering::Relaxed);
        });
    }
}
