//! The data that a node would lose if it powered off while no coordinator is reachable
//! (docs/adr/autoscaling.md).
//!
//! Such a node can neither evacuate nor ask which copies exist. So it prepares while it still has a
//! lease: when idle, it copies outputs and logs, and writes a **receipt** file for each
//! attempt that was copied in full.
//!
//! **Invariant:** a receipt holds a hash of the copied files' versions, so it covers no later
//! change. A lost or damaged receipt only keeps the node powered on.

use super::copy_schedule::CopySchedule;
use super::upload::Uploader;
use super::{TaskAttempt, attempt, list_attempts, local_data, run_blocking};
use crate::session::SessionState;
use std::collections::BTreeSet;
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::Instant;
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_base::own_files;
use yard_agent_base::own_files::{RECEIPTS, VOLUME_CACHES};
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::result_paths;
use yard_proto::internal::Evacuate;
use yard_runtime::digest::Hash;
use yard_runtime::ownership::own_entries;

/// Describes data that exists only on this node, if there is any.
pub(crate) async fn describe_uncopied_data(session: &SessionState) -> Option<String> {
    if session.file_server.may_store_volume_data(&session.paths) {
        return Some("the volumes that it serves".into());
    }
    if let Some(part) = session.checkpoints.part_blocking_deletion() {
        return Some(format!("a checkpoint of job {}", part.id.task.job));
    }
    // Until the leader has sent the checkpoint work, a restarted agent does not know which of its
    // archives are durable.
    if session.checkpoints.work.borrow().is_none()
        && attempt::list_names(&session.paths.checkpoint_archives())
            .is_ok_and(|names| !names.is_empty())
    {
        return Some("copies of checkpoints".into());
    }
    let paths = session.paths.clone();
    let description = run_blocking(move || describe_uncopied_files(&paths)).await;
    description.unwrap_or_else(|error| Some(format!("files that cannot be listed: {error}")))
}

fn describe_uncopied_files(paths: &Paths) -> io::Result<Option<String>> {
    let has_pending_volume_uploads =
        || own_entries(&paths.volume_caches(), VOLUME_CACHES).next().is_some();
    if has_assignments(paths)? || has_pending_volume_uploads() {
        return Ok(Some("files that a job is still saving".into()));
    }
    for attempt_id in attempt::list_attempts(paths)? {
        if attempt_id.pending_export(paths).is_some()
            || uncopied_bytes(paths, attempt_id)?.is_some()
        {
            return Ok(Some(format!("outputs or logs of job {}", attempt_id.job)));
        }
        // The cluster does not store unmanaged checkpoints, or outputs at absolute paths.
        let unstored_paths = result_paths::read(&attempt_id.directory(paths))?;
        if let Some(path) = unstored_paths.iter().find(|path| local_data::has_local_files(path)) {
            return Ok(Some(format!("the files of job {} in {}", attempt_id.job, path.display())));
        }
    }
    Ok(None)
}

/// Copies the outputs and logs of attempts, while the node is idle and has a lease.
/// Stops once `evacuation_requests` has a new request.
pub(super) async fn copy_while_idle(
    session: &SessionState,
    schedule: &mut CopySchedule,
    evacuation_requests: &watch::Receiver<Evacuate>,
) {
    let may_copy = || {
        lease_id_if_unexpired(&session.lease.borrow()).is_some()
            && evacuation_requests.has_changed().is_ok_and(|has_changed| !has_changed)
            && has_assignments(&session.paths).is_ok_and(|is_busy| !is_busy)
    };
    if !may_copy() {
        return;
    }
    let Ok(attempts) = list_attempts(&session.paths).await else { return };
    if schedule.retain(&attempts) {
        let paths = session.paths.clone();
        let attempts = attempts.clone();
        let _ = run_blocking(move || remove_receipts_except(&paths, &attempts)).await;
    }
    let uploader = Uploader::new(session);
    for attempt_id in attempts {
        // The logs can change until they are exported.
        if !schedule.is_due(attempt_id, Instant::now())
            || attempt_id.pending_export(&session.paths).is_some()
        {
            continue;
        }
        if !may_copy() {
            return;
        }
        let paths = session.paths.clone();
        let uncopied_size = run_blocking(move || uncopied_bytes(&paths, attempt_id)).await;
        if uncopied_size.is_ok_and(|bytes| bytes.is_some())
            && let Some(problem) =
                attempt::copy_attempt(session, &uploader, attempt_id).await.first()
        {
            tracing::warn!(
                job = %attempt_id.job,
                why = problem.reason,
                "cannot copy a job's results"
            );
            schedule.record_failure(attempt_id, Instant::now());
        } else {
            schedule.record_success(attempt_id);
        }
    }
}

/// Records that the coordinators have this version of an attempt's files.
pub(super) fn save_receipt(
    paths: &Paths,
    attempt_id: TaskAttempt,
    version: &Hash,
) -> io::Result<()> {
    own_files::create_directory(&paths.evacuation_receipts(), 0o700)?;
    fs::write(paths.evacuation_receipts().join(receipt_name(attempt_id)), version)
}

/// The size of an attempt's outputs and logs; `None` if they are empty or have expired, or if a
/// receipt covers their current version.
fn uncopied_bytes(paths: &Paths, attempt_id: TaskAttempt) -> io::Result<Option<u64>> {
    let Some(contents) = attempt::summarize_contents(paths, attempt_id)? else { return Ok(None) };
    let receipt =
        fs::read(paths.evacuation_receipts().join(receipt_name(attempt_id))).unwrap_or_default();
    Ok((receipt != contents.version).then_some(contents.size_bytes))
}

fn receipt_name(attempt_id: TaskAttempt) -> String {
    format!("{}.{}.{}", attempt_id.job, attempt_id.task, attempt_id.number)
}

/// Removes all receipts except those of `attempts`.
fn remove_receipts_except(paths: &Paths, attempts: &[TaskAttempt]) -> io::Result<()> {
    let needed_names: BTreeSet<String> = attempts.iter().copied().map(receipt_name).collect();
    own_entries(&paths.evacuation_receipts(), RECEIPTS)
        .filter(|path| {
            !needed_names.contains(&*path.file_name().unwrap_or_default().to_string_lossy())
        })
        .try_for_each(fs::remove_file)
}

fn has_assignments(paths: &Paths) -> io::Result<bool> {
    Ok(attempt::list_names(&paths.shim_dirs_root())?
        .iter()
        .any(|name| parse_assignment_tag(name).is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AttemptNumber, JobId};

    const ATTEMPT: TaskAttempt = TaskAttempt { job: JobId(8), task: 0, number: AttemptNumber(1) };

    #[test]
    fn logs_are_uncopied_until_their_last_version_has_a_receipt() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::new(root.path());
        fs::create_dir_all(ATTEMPT.directory(&paths)).unwrap();
        let log = ATTEMPT.directory(&paths).join("0.out");
        fs::write(&log, "").unwrap();
        assert_eq!(describe_uncopied_files(&paths).unwrap(), None);
        fs::write(&log, "epoch 1\n").unwrap();
        assert_eq!(describe_uncopied_files(&paths).unwrap().unwrap(), "outputs or logs of job 8");
        let contents = attempt::summarize_contents(&paths, ATTEMPT).unwrap().unwrap();
        save_receipt(&paths, ATTEMPT, &contents.version).unwrap();
        remove_receipts_except(&paths, &[ATTEMPT]).unwrap();
        assert_eq!(describe_uncopied_files(&paths).unwrap(), None);
        fs::write(&log, "epoch 1\nepoch 2\n").unwrap();
        assert!(describe_uncopied_files(&paths).unwrap().is_some());
    }

    #[test]
    fn a_checkpoint_directory_is_uncopied_data_once_it_has_a_file() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::new(root.path().canonicalize().unwrap());
        let checkpoints = paths.root().join("ckpt");
        fs::create_dir_all(ATTEMPT.directory(&paths)).unwrap();
        result_paths::add(&ATTEMPT.directory(&paths), &checkpoints).unwrap();
        assert_eq!(describe_uncopied_files(&paths).unwrap(), None);
        fs::create_dir(&checkpoints).unwrap();
        assert_eq!(describe_uncopied_files(&paths).unwrap(), None);
        fs::write(checkpoints.join("step-5.pt"), "weights").unwrap();
        assert!(
            describe_uncopied_files(&paths)
                .unwrap()
                .unwrap()
                .starts_with("the files of job 8 in /")
        );
    }
}
