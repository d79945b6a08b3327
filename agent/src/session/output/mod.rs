//! Background work on logs: enforces their size limits, records timestamps, flushes them, sends
//! replicas to the coordinators, exports logs to users' directories, and removes old logs. Before a
//! machine is deleted, all logs and outputs are copied to the coordinators.
//!
//! Ranks do not wait for this work. Any of it may be delayed, and no I/O error in it stops the
//! agent.

mod evacuate;
mod export;
mod export_worker;
mod exported_offsets;
mod flush;
mod lost_logs;
mod monitor;
mod replicate;

pub(crate) use evacuate::{BatchUpload, BatchUploader};
pub(crate) use evacuate::{
    CopyOutcome, EvacuationState, Packers, UploadFailure, copy_outputs, describe_uncopied_data,
    evacuate_on_demand, upload_checkpoint_part,
};
pub(crate) use lost_logs::LostLogs;

use super::SessionState;
use crate::fatal::FatalError;
use crate::limits::{REPORTED_DELAYED_EXPORTS_MAX, UNREPLICATED_ATTEMPTS_MAX};
use export::LogExporter;
use export_worker::ExportRoundResult;
use exported_offsets::ExportedOffsets;
use monitor::{LogMonitor, LogScan, TaskAttempt};
use replicate::LogReplicator;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};
use yard_agent_base::logs::Retention;
use yard_agent_shim::log_export::LogExport;
use yard_agent_sys::wall_ms;
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// How often log sizes are checked, which is the resolution of log timestamps.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often replicas are sent.
const REPLICATION_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stopping agent may take to replicate the logs of the last attempts.
const FINAL_REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// How often old logs are removed.
const RETENTION_INTERVAL: Duration = Duration::from_secs(600);

/// Maintains the logs until `stop` is cancelled.
///
/// # Errors
/// If the driver has exited.
pub(crate) async fn run(
    session: Arc<SessionState>,
    stop: CancellationToken,
) -> Result<(), FatalError> {
    let mut tokio_tasks = JoinSet::new();
    let stop_deadline = async {
        stop.cancelled().await;
        sleep(FINAL_REPLICATION_TIMEOUT).await;
    };
    let result = tokio::select! {
        () = stop_deadline => Ok(()),
        result = maintain_logs(&session, &mut tokio_tasks, &stop) => result,
        never = evacuate::run(&session) => match never {},
    };
    tokio_tasks.abort_all();
    while tokio_tasks.join_next().await.is_some() {}
    result
}

/// The result of a Tokio task that runs concurrently with the scans.
enum LogMaintenanceResult {
    /// A round of replication has finished, and returns the replicator for the next round.
    Replicated(LogReplicator),
    /// A round of one export has finished.
    Exported(Box<ExportRoundResult>),
    /// Old logs were removed. Holds the pending exports of the logs that remain.
    OldLogsRemoved(Vec<(TaskAttempt, LogExport)>),
    WarningsWritten,
}

async fn maintain_logs(
    session: &Arc<SessionState>,
    tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
    stop: &CancellationToken,
) -> Result<(), FatalError> {
    let exported_offsets = ExportedOffsets::default();
    let mut monitor = LogMonitor::new(&session.paths, exported_offsets.clone());
    let mut exporter =
        LogExporter::new(&session.paths, session.agent_executable.clone(), exported_offsets);
    // `None` while a round of replication runs.
    let mut replicator = Some(LogReplicator::new(session));
    // Attempts that finished since the last round of replication.
    let mut finished_attempts: BTreeSet<TaskAttempt> = BTreeSet::new();
    let mut running_attempts: Vec<TaskAttempt> = Vec::new();
    let mut scan_ticks = delaying_interval(SCAN_INTERVAL);
    let mut replication_ticks = delaying_interval(REPLICATION_INTERVAL);
    let mut removal_ticks = delaying_interval(RETENTION_INTERVAL);
    let mut is_removal_running = false;
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = scan_ticks.tick() => {
                let log_scan;
                (monitor, log_scan) = scan_logs(session, monitor).await?;
                running_attempts = log_scan.running_attempts;
                let capacity = UNREPLICATED_ATTEMPTS_MAX.saturating_sub(finished_attempts.len());
                finished_attempts.extend(log_scan.finished_attempts.into_iter().take(capacity));
                let problems = exporter.start_rounds(log_scan.pending_exports, tokio_tasks);
                warn_users(session, problems, tokio_tasks);
                publish_export_problems(session, &exporter);
                if !is_removal_running && exporter.take_rescan_request() {
                    // Start the removal of old logs now, since it also finds pending exports.
                    removal_ticks.reset_immediately();
                }
            }
            _ = replication_ticks.tick(), if replicator.is_some() => {
                if let Some(replicator) = replicator.take() {
                    let backlog_len = replicator.backlog_len() + finished_attempts.len();
                    // Also send the logs whose replicas the coordinators have lost.
                    finished_attempts.extend(session.lost_logs.take_for_round(backlog_len));
                    let running_attempts = running_attempts.clone();
                    let finished_attempts = std::mem::take(&mut finished_attempts);
                    let round = replicator.run_round(running_attempts, finished_attempts);
                    tokio_tasks.spawn(async move { LogMaintenanceResult::Replicated(round.await) });
                }
            }
            _ = removal_ticks.tick(), if !is_removal_running => {
                is_removal_running = true;
                spawn_old_log_removal(session, tokio_tasks);
            }
            Some(result) = tokio_tasks.join_next(), if !tokio_tasks.is_empty() => match result {
                Ok(LogMaintenanceResult::Replicated(idle)) => replicator = Some(idle),
                Ok(LogMaintenanceResult::Exported(round)) => {
                    let problems = exporter.on_round_finished(*round);
                    warn_users(session, problems, tokio_tasks);
                    publish_export_problems(session, &exporter);
                }
                Ok(LogMaintenanceResult::OldLogsRemoved(pending_exports)) => {
                    is_removal_running = false;
                    exporter.resume(pending_exports);
                }
                Ok(LogMaintenanceResult::WarningsWritten) => {}
                Err(error) => {
                    tracing::error!(%error, "a log maintenance task was interrupted");
                    replicator.get_or_insert_with(|| LogReplicator::new(session));
                    exporter.forget_busy_workers();
                    is_removal_running = false;
                }
            },
        }
    }
    // Replicate one last time: a drained node may be removed before its agent starts again.
    let (_monitor, last_scan) = scan_logs(session, monitor).await?;
    finished_attempts.extend(last_scan.finished_attempts);
    let replicator = idle_replicator(session, tokio_tasks, replicator).await;
    replicator.run_round(Vec::new(), finished_attempts).await;
    Ok(())
}

/// Returns the replicator once it is idle, or a new one if a Tokio task has failed. `replicator` is
/// `None` while it runs a round.
async fn idle_replicator(
    session: &Arc<SessionState>,
    tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
    mut replicator: Option<LogReplicator>,
) -> LogReplicator {
    if replicator.is_none() {
        replicator = wait_for_replication_round(tokio_tasks).await;
    }
    replicator.unwrap_or_else(|| LogReplicator::new(session))
}

/// Checks the logs of the current assignments, and of those released since the last scan.
async fn scan_logs(
    session: &SessionState,
    mut monitor: LogMonitor,
) -> Result<(LogMonitor, LogScan), FatalError> {
    let (_fence, statuses) =
        session.driver.statuses().await.map_err(|_| FatalError::DriverStopped)?;
    let released_assignments =
        session.driver.take_released().await.map_err(|_| FatalError::DriverStopped)?;
    let run_scan = move || {
        let log_scan = monitor.scan(&statuses, released_assignments, wall_ms());
        (monitor, log_scan)
    };
    spawn_blocking(run_scan).await.map_err(|_| FatalError::DriverStopped)
}

/// Waits for the round of replication that is in progress, and returns its replicator. `None` if
/// any Tokio task fails first, or no round is in progress.
async fn wait_for_replication_round(
    tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
) -> Option<LogReplicator> {
    loop {
        if let LogMaintenanceResult::Replicated(replicator) = tokio_tasks.join_next().await?.ok()? {
            return Some(replicator);
        }
    }
}

/// Spawns a Tokio task that removes old logs, and finds the pending exports of the logs that
/// remain.
fn spawn_old_log_removal(
    session: &Arc<SessionState>,
    tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
) {
    let paths = session.paths.clone();
    tokio_tasks.spawn(async move {
        // A failed removal is retried at the next interval.
        let pending_exports = spawn_blocking(move || {
            remove_old_logs(&Retention::new(&paths));
            export::find_pending(&paths)
        });
        LogMaintenanceResult::OldLogsRemoved(pending_exports.await.unwrap_or_default())
    });
}

/// Writes warnings about failing exports into the logs of their attempts.
fn warn_users(
    session: &Arc<SessionState>,
    problems: Vec<(TaskAttempt, String)>,
    tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
) {
    if !problems.is_empty() {
        let paths = session.paths.clone();
        tokio_tasks.spawn(async move {
            // Ignore a failure: the warning is only informational.
            let _ = spawn_blocking(move || export::write_warnings(&paths, problems)).await;
            LogMaintenanceResult::WarningsWritten
        });
    }
}

/// Publishes the delayed and failing exports, which are shown with the node and with the job.
fn publish_export_problems(session: &SessionState, exporter: &LogExporter) {
    // In the API, `LateOutput` is a delayed log export.
    let to_proto = |(attempt, reason): (&TaskAttempt, &String)| v1::LateOutput {
        job_id: attempt.job.0,
        task_index: attempt.task,
        attempt: attempt.number.0,
        text: reason.clone(),
        node: session.node_name.clone(),
    };
    let problems: Vec<_> =
        exporter.problems().iter().map(to_proto).take(REPORTED_DELAYED_EXPORTS_MAX).collect();
    session.log_export_problems.send_if_modified(|published| {
        let has_changed = *published != problems;
        *published = problems;
        has_changed
    });
}

fn remove_old_logs(retention: &Retention) {
    for freed in
        [retention.remove_expired(SystemTime::now()), retention.remove_oldest_if_low_on_space()]
    {
        match freed {
            Ok(freed) if freed.attempt_count > 0 => {
                let attempt_count = freed.attempt_count;
                let bytes = freed.bytes;
                tracing::info!(
                    attempts = attempt_count,
                    bytes,
                    "removed old logs of finished jobs"
                );
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot remove old logs"),
        }
    }
}

/// An interval that delays its later ticks after a missed one, instead of catching up.
fn delaying_interval(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
