//! Exports logs to users' directories. Each pair of directory and user has its own worker, so that
//! a hung file system blocks no other export. A worker runs in *rounds* of a few seconds, each of
//! which copies the new log data.
//!
//! A pending export is recorded next to the logs until it completes, so that a restarted agent
//! resumes it.

use super::LogMaintenanceResult;
use super::export_worker::{ExportRoundResult, ExportWorker, PendingExport};
use super::exported_offsets::ExportedOffsets;
use super::monitor::TaskAttempt;
use crate::limits::{FINISHED_ATTEMPT_EXPORTS_MAX, LOG_EXPORT_STALL_TIMEOUT_MS};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use yard_agent_base::logs::{AttemptLogs, Retention, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_agent_base::task_files::open_for_appending;
use yard_agent_shim::log_export::{ExportTarget, LogExport};

/// The delay before a worker's next round after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// All log exports of the node.
pub(super) struct LogExporter {
    paths: Paths,
    agent_executable: PathBuf,
    exported_offsets: ExportedOffsets,
    workers: BTreeMap<ExportTarget, WorkerSlot>,
    /// The pending exports of attempts that have finished.
    exports_of_finished_attempts: BTreeMap<TaskAttempt, LogExport>,
    /// Whether attempts were left out of `exports_of_finished_attempts` because it was full.
    has_overflowed: bool,
    /// Attempts whose logs already have a warning about their export.
    warned_attempts: BTreeSet<TaskAttempt>,
    /// The current problem of each stalled or failing export.
    problems: BTreeMap<TaskAttempt, String>,
}

/// A worker and its schedule.
struct WorkerSlot {
    /// `None` while the worker runs a round.
    worker: Option<ExportWorker>,
    round_started_at: Instant,
    /// The earliest start of the next round.
    next_round_at: Instant,
}

impl LogExporter {
    pub(super) fn new(
        paths: &Paths,
        agent_executable: PathBuf,
        exported_offsets: ExportedOffsets,
    ) -> LogExporter {
        LogExporter {
            paths: paths.clone(),
            agent_executable,
            exported_offsets,
            workers: BTreeMap::new(),
            exports_of_finished_attempts: BTreeMap::new(),
            has_overflowed: false,
            warned_attempts: BTreeSet::new(),
            problems: BTreeMap::new(),
        }
    }

    /// Attempts whose export is stalled or failing, with the reason.
    pub(super) fn problems(&self) -> &BTreeMap<TaskAttempt, String> {
        &self.problems
    }

    /// Resumes exports that were interrupted by a restart of the agent, or that did not fit into
    /// `exports_of_finished_attempts`.
    pub(super) fn resume(&mut self, pending_exports: Vec<(TaskAttempt, LogExport)>) {
        for (attempt, export) in pending_exports {
            self.add_export_of_finished_attempt(attempt, export);
        }
    }

    fn add_export_of_finished_attempt(&mut self, attempt: TaskAttempt, export: LogExport) {
        if self.exports_of_finished_attempts.len() < FINISHED_ATTEMPT_EXPORTS_MAX {
            self.exports_of_finished_attempts.insert(attempt, export);
        } else {
            self.has_overflowed = true;
        }
    }

    /// Returns `true` once after an overflow, when there is capacity again. The caller must then
    /// scan the disk for the exports that were left out.
    pub(super) fn take_rescan_request(&mut self) -> bool {
        let should_rescan = self.has_overflowed
            && self.exports_of_finished_attempts.len() < FINISHED_ATTEMPT_EXPORTS_MAX / 2;
        self.has_overflowed &= !should_rescan;
        should_rescan
    }

    /// Starts a round of each idle worker that has work. `scanned_exports` are those that the
    /// periodic scan of the logs has found. Returns the new problems to warn about.
    pub(super) fn start_rounds(
        &mut self,
        scanned_exports: Vec<PendingExport>,
        tokio_tasks: &mut JoinSet<LogMaintenanceResult>,
    ) -> Vec<(TaskAttempt, String)> {
        let now = Instant::now();
        let mut exports_by_target: BTreeMap<ExportTarget, Vec<PendingExport>> = BTreeMap::new();
        let mut add_export = |pending: PendingExport| {
            exports_by_target.entry(pending.export.target.clone()).or_default().push(pending);
        };
        for pending in scanned_exports {
            if pending.is_finished {
                self.add_export_of_finished_attempt(pending.attempt, pending.export);
            } else {
                add_export(pending);
            }
        }
        for (attempt, export) in &self.exports_of_finished_attempts {
            add_export(PendingExport {
                attempt: *attempt,
                export: export.clone(),
                is_finished: true,
            });
        }
        let exporting_attempts: BTreeSet<TaskAttempt> =
            exports_by_target.values().flatten().map(|pending| pending.attempt).collect();
        let problems = self.stall_problems(&exports_by_target);
        // Dropping a worker without work stops its process.
        self.workers
            .retain(|target, slot| slot.worker.is_none() || exports_by_target.contains_key(target));
        for (target, exports) in exports_by_target {
            let slot = self.workers.entry(target).or_insert_with_key(|target| WorkerSlot {
                worker: Some(ExportWorker::new(
                    target,
                    self.agent_executable.clone(),
                    &self.paths,
                    &self.exported_offsets,
                )),
                round_started_at: now,
                next_round_at: now,
            });
            if slot.next_round_at > now {
                continue;
            }
            if let Some(worker) = slot.worker.take() {
                slot.round_started_at = now;
                tokio_tasks.spawn(async move {
                    LogMaintenanceResult::Exported(Box::new(worker.run_round(exports).await))
                });
            }
        }
        self.problems.extend(problems.iter().cloned());
        self.problems.retain(|attempt, _| exporting_attempts.contains(attempt));
        self.take_new_warnings(problems)
    }

    /// A problem for each attempt whose worker is stalled, including attempts that were added after
    /// the worker's round began.
    fn stall_problems(
        &self,
        exports_by_target: &BTreeMap<ExportTarget, Vec<PendingExport>>,
    ) -> Vec<(TaskAttempt, String)> {
        let is_stalled = |slot: &WorkerSlot| {
            slot.worker.is_none()
                && slot.round_started_at.elapsed().as_millis() > LOG_EXPORT_STALL_TIMEOUT_MS.into()
        };
        let stalled_workers = self.workers.iter().filter(|(_, slot)| is_stalled(slot));
        let problems = stalled_workers.flat_map(|(target, _)| {
            let reason = format!("{}: the file system does not respond", target.dir);
            let exports = exports_by_target.get(target).into_iter().flatten();
            exports.map(move |pending| (pending.attempt, reason.clone()))
        });
        problems.collect()
    }

    /// Takes back a worker after its round. Returns the new problems to warn about.
    pub(super) fn on_round_finished(
        &mut self,
        round: ExportRoundResult,
    ) -> Vec<(TaskAttempt, String)> {
        let ExportRoundResult { worker, error_free_attempts, completed_attempts, failures } = round;
        for attempt in error_free_attempts {
            self.problems.remove(&attempt);
        }
        for attempt in completed_attempts {
            self.exports_of_finished_attempts.remove(&attempt);
            self.warned_attempts.remove(&attempt);
        }
        self.problems.extend(failures.iter().cloned());
        if let Some(slot) = self.workers.get_mut(worker.target()) {
            if !failures.is_empty() {
                slot.next_round_at = Instant::now() + RETRY_DELAY;
            }
            slot.worker = Some(worker);
        }
        self.take_new_warnings(failures)
    }

    /// Forgets all workers that are running a round. Call this after a Tokio task was interrupted,
    /// since it may have owned any of them. The next call of `start_rounds` re-creates them.
    pub(super) fn forget_busy_workers(&mut self) {
        self.workers.retain(|_, slot| slot.worker.is_some());
    }

    /// Returns the problems whose attempts have had no warning yet, and marks those attempts as
    /// warned.
    fn take_new_warnings(
        &mut self,
        problems: Vec<(TaskAttempt, String)>,
    ) -> Vec<(TaskAttempt, String)> {
        // Limit the size of the set. Some attempts may then get a second warning.
        if self.warned_attempts.len() > 2 * FINISHED_ATTEMPT_EXPORTS_MAX {
            self.warned_attempts.clear();
        }
        problems.into_iter().filter(|(attempt, _)| self.warned_attempts.insert(*attempt)).collect()
    }
}

/// The pending exports of jobs that have no assignment on this node any more.
pub(super) fn find_pending(paths: &Paths) -> Vec<(TaskAttempt, LogExport)> {
    let attempts = Retention::new(paths).finished_attempts().unwrap_or_default();
    let pending_exports = attempts.into_iter().filter_map(|(job, task, attempt)| {
        let attempt = TaskAttempt { job, task, number: attempt };
        Some((attempt, attempt.pending_export(paths)?))
    });
    // One extra entry makes `resume` set the overflow flag.
    pending_exports.take(FINISHED_ATTEMPT_EXPORTS_MAX + 1).collect()
}

/// Writes a warning about each failing export into the log of the attempt's prepare steps, which
/// `yard logs --prepare` shows.
pub(super) fn write_warnings(paths: &Paths, problems: Vec<(TaskAttempt, String)>) {
    for (attempt, reason) in problems {
        let TaskAttempt { job, task, .. } = attempt;
        tracing::warn!(%job, task, why = reason, "cannot write logs to the job's logs.dir");
        let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.number);
        let file = open_for_appending(&logs.path(WriterId::Prepare, StreamKind::Stderr));
        let text = format!(
            "logs.dir: cannot write logs to {reason}; they stay on the node, and are copied \
             when the directory is writable\n"
        );
        // If this fails, the agent's log still has the warning.
        let _ = file.and_then(|mut file| file.write_all(text.as_bytes()));
    }
}
