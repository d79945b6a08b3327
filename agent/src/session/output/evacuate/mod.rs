//! Evacuation: copies all outputs and logs to the coordinators before the machine is deleted
//! (docs/adr/storage.md).
//!
//! - `attempt`: finds the attempts on this node, and the copies that each of them needs
//! - `batch`: uploads the data of batch workers
//! - `checkpoint`: uploads the parts of managed checkpoints
//! - `outputs`: copies an attempt's outputs when it finishes, on any node
//! - `early_copy`: on a spot VM, copies the rest of finished attempts without waiting for an
//!   evacuation
//! - `on_demand`: the evacuation for `yard node rm`
//! - `log_archive`: the logs of an attempt as an archive
//! - `packers`: the processes that read outputs as the job's user
//! - `upload`: stores one archive on two coordinators
//! - `tree_upload`: sends one coordinator the segments of an archive that it lacks
//! - `bucket_upload`: uploads the data of a large archive to the cluster's bucket
//! - `unsaved`: summarizes for the leader all data that the evacuation has not saved
//! - `local_data`: finds data on the node's own disks that evacuation cannot copy at all
//! - `metrics`: finds metrics that no coordinator has stored
//! - `uncopied_data`: outside of an evacuation, the data that a node would lose if it powered
//!   itself off
//!
//! **Invariants.** An answer to the leader belongs to one request, and is dropped when the request
//! changes. Data that cannot be listed, read or stored counts as unsaved. An answer does not rely
//! on the node's own records of earlier copies: the coordinators report which copies they have.

mod archive_stream;
mod attempt;
mod batch;
mod bucket_upload;
mod checkpoint;
mod copy_schedule;
mod early_copy;
mod local_data;
mod log_archive;
mod metrics;
mod on_demand;
mod outputs;
mod packers;
mod tree_upload;
mod uncopied_data;
mod unsaved;
mod upload;

pub(crate) use batch::{BatchUpload, BatchUploader};
pub(crate) use checkpoint::{UploadFailure, upload_checkpoint_part};
pub(crate) use on_demand::evacuate_on_demand;
pub(crate) use outputs::{CopyOutcome, copy_outputs};
pub(crate) use packers::Packers;
pub(crate) use uncopied_data::describe_uncopied_data;

use super::monitor::TaskAttempt;
use crate::session::SessionState;
use copy_schedule::CopySchedule;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use unsaved::{EvacuationProblem, UNKNOWN_SIZE, summarize};
use upload::Uploader;
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_core::provision::EvacuationResult;
use yard_proto::internal::{Evacuate, NeededCheckpoint};
use yard_proto::v1;
use yard_runtime::backoff::Backoff;

/// The number of attempts that are copied concurrently.
const CONCURRENT_ATTEMPTS_MAX: usize = 4;
/// The shortest and the longest delay between two rounds of copies.
const ROUND_DELAY_MS_MIN: u64 = 1_000;
const ROUND_DELAY_MS_MAX: u64 = 10_000;
/// The number of rounds that must fail before a possibly temporary problem is reported to the
/// leader, and before unsent metrics may count as lost.
const FAILED_ROUNDS_BEFORE_REPORT: u32 = 3;
/// How long finished assignments may take to unmount their volumes and collect their files.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a round waits for log exports that have reported no error.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How often to check for released assignments and finished log exports.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check for finished attempts that need an early copy, which is a copy before the
/// node is drained.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The leader's request, and the answer that the control stream reports.
#[derive(Debug, Default)]
pub(crate) struct EvacuationState {
    request: watch::Sender<Evacuate>,
    pub(in crate::session) answer_to_leader: watch::Sender<Option<EvacuationResult>>,
    /// Whether the node may power itself off when it cannot reach the coordinators. Such a node
    /// copies its logs while it is idle.
    may_power_off: bool,
    chunk_permits: bucket_upload::ChunkPermits,
    on_demand: on_demand::OnDemandEvacuation,
}

impl EvacuationState {
    pub(crate) fn new(may_power_off: bool) -> EvacuationState {
        EvacuationState { may_power_off, ..EvacuationState::default() }
    }

    /// Sets the request. An identical request, as after a reconnect, does not interrupt the copies.
    pub(in crate::session) fn set_request(&self, request: Evacuate) {
        replace_if_changed(&self.request, request);
    }
}

/// Serves evacuation requests until the future is dropped.
pub(super) async fn run(session: &SessionState) -> Infallible {
    let mut requests = session.evacuation.request.subscribe();
    let mut early_copies = CopySchedule::default();
    let mut idle_copies = CopySchedule::default();
    let mut attempts_with_lost_metrics = BTreeSet::new();
    loop {
        let request = requests.borrow_and_update().clone();
        replace_if_changed(&session.evacuation.answer_to_leader, None);
        if let Some(evacuation_number) = request.evacuation_number {
            let checkpoints = &request.checkpoints;
            let evacuation =
                evacuate(session, evacuation_number, checkpoints, &mut attempts_with_lost_metrics);
            tokio::select! {
                _ = requests.changed() => {}
                never = evacuation => match never {},
            }
        } else if request.copy_after_each_attempt || session.evacuation.may_power_off {
            if request.copy_after_each_attempt {
                early_copy::copy_finished_attempts(session, &mut early_copies, &requests).await;
            }
            if session.evacuation.may_power_off {
                uncopied_data::copy_while_idle(session, &mut idle_copies, &requests).await;
            }
            let _ = timeout(SCAN_INTERVAL, requests.changed()).await;
        } else {
            let _ = requests.changed().await;
        }
    }
}

/// Copies all data and answers the request. While any data is unsaved, retries the copies and
/// updates the answer. `evacuation_number` identifies the request that the answer belongs to.
/// Unfinished tasks will resume from `checkpoints`, so any of these that is on the node's own disks
/// counts as unsaved.
async fn evacuate(
    session: &SessionState,
    evacuation_number: u32,
    checkpoints: &[NeededCheckpoint],
    attempts_with_lost_metrics: &mut BTreeSet<TaskAttempt>,
) -> Infallible {
    let started_at = Instant::now();
    let mut backoff = Backoff::new(ROUND_DELAY_MS_MIN, ROUND_DELAY_MS_MAX);
    let mut remaining_attempts = None;
    let mut round_count = 0u32;
    loop {
        round_count = round_count.saturating_add(1);
        let round_result = copy_remaining(session, &mut remaining_attempts).await;
        let mut problems = round_result.unwrap_or_else(|reason| {
            vec![EvacuationProblem::temporary(None, UNKNOWN_SIZE, reason)]
        });
        problems.extend(checkpoint::wait_for_uploads(session).await);
        problems.extend(local_data::find_problems(session, checkpoints).await);
        let paths = session.paths.clone();
        let unsent_metrics =
            run_blocking(move || metrics::find_unsent(&paths)).await.unwrap_or_default();
        // Unsent metrics count as lost once they are too old to delay the machine's deletion, but
        // only after a few rounds: the coordinators may have just become reachable.
        let is_lost = |written_at: &SystemTime| {
            round_count >= FAILED_ROUNDS_BEFORE_REPORT
                && metrics::are_overdue(*written_at, SystemTime::now())
        };
        if problems.is_empty() && unsent_metrics.values().all(is_lost) {
            // Report each loss of metrics in the attempt's log, unless it was reported earlier.
            let mut newly_reported_attempts: Vec<TaskAttempt> = Vec::new();
            for attempt in unsent_metrics.into_keys() {
                if metrics::report_loss_once(&session.paths, attempt, attempts_with_lost_metrics) {
                    newly_reported_attempts.push(attempt);
                }
            }
            // The message about the loss was appended to the logs, so copy them again.
            if !newly_reported_attempts.is_empty() {
                remaining_attempts = Some(newly_reported_attempts);
                continue;
            }
        } else {
            problems.extend(unsent_metrics.into_keys().map(metrics::unsent_metrics_problem));
        }
        let is_temporary = |problem: &EvacuationProblem| problem.is_temporary;
        if round_count >= FAILED_ROUNDS_BEFORE_REPORT || !problems.iter().any(is_temporary) {
            let answer =
                EvacuationResult { number: evacuation_number, unsaved_data: summarize(&problems) };
            if replace_if_changed(&session.evacuation.answer_to_leader, Some(answer.clone())) {
                let elapsed_ms = started_at.elapsed().as_millis();
                match answer.unsaved_data {
                    Some(unsaved_data) => {
                        tracing::warn!(
                            drain = evacuation_number,
                            why = &*unsaved_data.reason,
                            "cannot evacuate the node"
                        );
                    }
                    None => tracing::info!(
                        drain = evacuation_number,
                        elapsed_ms,
                        "evacuated all outputs and logs"
                    ),
                }
            }
        }
        if problems.is_empty() {
            return pending().await;
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Runs one round of copies, and leaves the attempts that are still unsaved in
/// `remaining_attempts`. If `remaining_attempts` is `None`, the round covers all attempts on the
/// node.
async fn copy_remaining(
    session: &SessionState,
    remaining_attempts: &mut Option<Vec<TaskAttempt>>,
) -> Result<Vec<EvacuationProblem>, String> {
    let attempts = match remaining_attempts.clone() {
        Some(attempts) => attempts,
        None => {
            wait_for_release(&session.paths).await?;
            list_attempts(&session.paths).await?
        }
    };
    let uploader = &Uploader::new(session);
    let deadline = Instant::now() + EXPORT_TIMEOUT;
    let copies =
        stream::iter(attempts).map(|attempt| async move {
            // Wait for the export first: the logs can change until it finishes.
            let export_result = wait_for_export(session, attempt, deadline).await;
            let mut problems = attempt::copy_attempt(session, uploader, attempt).await;
            problems.extend(export_result.err().map(|reason| {
                EvacuationProblem::temporary(Some(attempt.job), UNKNOWN_SIZE, reason)
            }));
            (attempt, problems)
        });
    let mut results: Vec<_> = copies.buffer_unordered(CONCURRENT_ATTEMPTS_MAX).collect().await;
    results.retain(|(_, problems)| !problems.is_empty());
    results.sort_by_key(|(attempt, _)| *attempt);
    *remaining_attempts = Some(results.iter().map(|(attempt, _)| *attempt).collect());
    Ok(results.into_iter().flat_map(|(_, problems)| problems).collect())
}

async fn list_attempts(paths: &Paths) -> Result<Vec<TaskAttempt>, String> {
    let paths = paths.clone();
    let list_result = run_blocking(move || attempt::list_attempts(&paths)).await;
    list_result.map_err(|error| format!("cannot list the logs and outputs on the node: {error}"))
}

/// Waits until all assignments are released. By then, their files have been collected, and their
/// volumes have been flushed and unmounted.
async fn wait_for_release(paths: &Paths) -> Result<(), String> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let shims_dir = paths.shim_dirs_root();
        let names = run_blocking(move || attempt::list_names(&shims_dir)).await;
        let names = names.map_err(|error| format!("cannot list the node's jobs: {error}"))?;
        match names.iter().find(|name| parse_assignment_tag(name).is_some()) {
            None => return Ok(()),
            Some(name) if Instant::now() > deadline => {
                return Err(format!("assignment {name} is still saving its files or volumes"));
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until an attempt's logs are in its `logs.dir`. Fails if the export reports a problem, or
/// at the deadline.
async fn wait_for_export(
    session: &SessionState,
    attempt: TaskAttempt,
    deadline: Instant,
) -> Result<(), String> {
    while attempt.pending_export(&session.paths).is_some() {
        // A `LateOutput` describes a log export that cannot be written at present.
        let is_for_job = |problem: &&v1::LateOutput| problem.job_id == attempt.job.0;
        let export_problem = session.log_export_problems.borrow().iter().find(is_for_job).cloned();
        if let Some(problem) = export_problem {
            return Err(format!("cannot write job {}'s logs.dir: {}", attempt.job, problem.text));
        }
        if Instant::now() > deadline {
            return Err(format!(
                "the logs of job {} are still being written to logs.dir",
                attempt.job
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    spawn_blocking(work).await?
}

/// Replaces the value of a channel, and notifies the receivers if it has changed. Returns whether
/// it has.
fn replace_if_changed<T: PartialEq>(channel: &watch::Sender<T>, new_value: T) -> bool {
    channel.send_if_modified(|current_value| {
        let has_changed = *current_value != new_value;
        *current_value = new_value;
        has_changed
    })
}
