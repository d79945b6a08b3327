//! Watches the last captured checkpoint of a job without `checkpoint.path`
//! (docs/adr/checkpoints.md).
//!
//! A `checkpoint.format` shows when one rank has finished a save. Another rank may write its file
//! after the capture, and the cluster then copies the checkpoint again. It also does so for outputs
//! that follow the save. The same checks tell the other nodes which checkpoints rank 0 has deleted.

use super::{CheckpointDirectory, NodeCheckpoints, report};
use crate::cluster::Cluster;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use yard_agent_shim::checkpoints::managed::{NewOutputs, Recheck, Request};
use yard_agent_shim::checkpoints::snapshot::output_quiet_ms;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::CheckpointEvent;
use yard_runtime::digest::Hash;

/// The shortest time between two checks, and how long late files must be unchanged.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest time between two checks.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The ratio of the time since the capture to the pause between two checks.
const AGE_TO_PAUSE_RATIO: u32 = 10;

/// How many further copies of one checkpoint a node requests for its own files. A log
/// among them would change forever.
const COPIES_MAX: u32 = 3;

/// A part that this node has captured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CapturedPart {
    /// The checkpoint's path, relative to the directory.
    pub(crate) path: String,
    pub(crate) step: u64,
    /// The times of the capture.
    pub(crate) started_at: SystemTime,
    pub(crate) finished_at: SystemTime,
    /// The fingerprint of the captured files.
    pub(crate) fingerprint: Hash,
    /// `None` if the archive is empty.
    pub(crate) archive_hash: Option<Hash>,
}

/// What the checks of one part have found.
struct Watch {
    part: CapturedPart,
    next_check_at: Instant,
    /// The fingerprint of the late files at the last check.
    late_fingerprint: Option<Hash>,
    has_requested_copy: bool,
    /// How many copies this node has requested of the part's step, for its own files and for
    /// outputs.
    copy_count: u32,
    output_copy_count: u32,
}

/// Runs until it is aborted. Returns immediately for any other job.
pub(crate) async fn watch(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    directory: &CheckpointDirectory,
    id: AssignmentId,
) {
    let allocation = id.allocation;
    let mut current: Option<Watch> = None;
    let mut reported_steps = Vec::new();
    while directory.may_have_late_files() {
        sleep(CHECK_INTERVAL_MIN).await;
        let Some(part) = directory.captured_part() else { continue };
        let previous = current.take();
        let watch = current.insert(Watch::of(part, previous));
        let age = watch.part.finished_at.elapsed().unwrap_or_default();
        if Instant::now() < watch.next_check_at {
            continue;
        }
        let Some((is_late, recheck)) = check(checkpoints, directory, id, &watch.part).await else {
            continue;
        };
        let late_fingerprint = is_late.then_some(recheck.fingerprint);
        let has_settled = late_fingerprint == watch.late_fingerprint;
        watch.late_fingerprint = late_fingerprint;
        let has_new_outputs =
            recheck.new_outputs.is_some_and(|it| are_due(it, directory, watch.output_copy_count));
        if has_settled {
            watch.next_check_at =
                Instant::now() + (age / AGE_TO_PAUSE_RATIO).min(CHECK_INTERVAL_MAX);
        }
        let has_late_files = is_late && has_settled && watch.copy_count < COPIES_MAX;
        if (has_late_files || has_new_outputs) && !watch.has_requested_copy {
            watch.has_requested_copy = true;
            watch.copy_count += u32::from(has_late_files);
            watch.output_copy_count += u32::from(has_new_outputs);
            report(cluster, CheckpointEvent::LateFiles { allocation, step: watch.part.step }).await;
        }
        let steps = recheck.kept_steps;
        if directory.leads_gang() && !steps.is_empty() && steps != reported_steps {
            reported_steps.clone_from(&steps);
            report(cluster, CheckpointEvent::StepsKept { allocation, steps }).await;
        }
    }
}

/// Requests another copy if the ranks have exited with files that the last one lacks. Outputs count
/// only if `has_failed`.
pub(crate) async fn check_after_exit(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    directory: &CheckpointDirectory,
    (id, has_failed): (AssignmentId, bool),
) {
    if let Some(part) = directory.captured_part().filter(|_| directory.may_have_late_files())
        && let Some((is_late, recheck)) = check(checkpoints, directory, id, &part).await
        && (is_late || has_failed && recheck.new_outputs.is_some())
    {
        let event = CheckpointEvent::LateFiles { allocation: id.allocation, step: part.step };
        report(cluster, event).await;
    }
}

/// Whether new outputs need a further copy now. A program that reports its checkpoints can write
/// all but its models before that.
fn are_due(outputs: NewOutputs, directory: &CheckpointDirectory, copy_count: u32) -> bool {
    let is_quiet = |time: SystemTime, copy_count| {
        time.elapsed().is_ok_and(|age| age >= Duration::from_millis(output_quiet_ms(copy_count)))
    };
    outputs.model_modified_at.is_some_and(|time| is_quiet(time, 0))
        || directory.has_format() && is_quiet(outputs.modified_at, copy_count)
}

impl Watch {
    /// Continues `previous` if it is the watch of this part, and otherwise starts a new one.
    fn of(part: CapturedPart, previous: Option<Watch>) -> Watch {
        let (copy_count, output_copy_count) = match previous {
            Some(previous) if previous.part == part => return previous,
            Some(previous) if previous.part.step == part.step => {
                (previous.copy_count, previous.output_copy_count)
            }
            Some(_) | None => (0, 0),
        };
        let next_check_at = Instant::now();
        Watch {
            part,
            next_check_at,
            late_fingerprint: None,
            has_requested_copy: false,
            copy_count,
            output_copy_count,
        }
    }
}

/// Lists the files again, and returns whether the cluster's copy lacks some of the checkpoint's
/// own. `None` if the listing fails; the next capture then reports the cause.
async fn check(
    checkpoints: &NodeCheckpoints,
    directory: &CheckpointDirectory,
    id: AssignmentId,
    part: &CapturedPart,
) -> Option<(bool, Recheck)> {
    let scope = directory.scope_of_save_directory(Some((&part.path, part.step)));
    let request = Request::Recheck(scope, part.started_at);
    let mut recheck: Recheck = directory.run(&request, /* archive */ None).await.ok()?;
    let work = checkpoints.work.borrow();
    let work = work.as_ref()?;
    // A capture that is in progress notices the changes itself.
    let is_capturing = work.captures.iter().any(|capture| capture.assignment == id);
    // The cluster ignores a repeated capture that arrives after those of all other nodes.
    let was_ignored = part
        .archive_hash
        .is_some_and(|hash| work.archives.iter().all(|stored| stored.location.hash.0 != hash));
    let has_changed = recheck.has_new_files && recheck.fingerprint != part.fingerprint;
    // The job may have begun to replace the checkpoint.
    recheck.new_outputs.take_if(|_| is_capturing || recheck.fingerprint != part.fingerprint);
    Some((directory.has_format() && !is_capturing && (has_changed || was_ignored), recheck))
}
