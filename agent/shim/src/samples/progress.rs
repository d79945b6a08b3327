//! Tracks the progress of running tasks, from their logs, metrics and checkpoints.
//! [`yard_watchdog::rhythm`] interprets these observations.
//!
//! Each `TaskTracker` is saved in its shim's directory, so that a restarted agent continues with
//! it. Without that file, the progress is derived from the end of the logs.

mod logs;
mod metrics;

use super::{AssignmentInfo, LOG_TARGET, RunningAssignment, UsageSampler, read_assignment_info};
use crate::limits::PROGRESS_TRACKER_BYTES_MAX;
use crate::shim::{checkpoint_accepted_at, read_checkpoint};
use metrics::MetricSteps;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::SystemTime;
use yard_agent_base::logs::AttemptLogs;
use yard_agent_base::metric_spool::SpoolFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::LAST_SAVE_FILE;
use yard_agent_sys::{boot_clock_ms, wall_ms};
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_runtime::files;
use yard_watchdog::probe::{ProbeAnswer, ProgressSpan};
use yard_watchdog::rhythm::{LogId, ReportKind, ReportedSteps, Tracker};

/// The file that stores a `TaskTracker`, in the shim's directory.
const TRACKER_FILE: &str = "rhythm";
/// The longest expected gap between two observations by the same agent process. A longer gap means
/// that the node was suspended, so the excess is added to `suspended_ms`.
const OBSERVATION_GAP_MS_MAX: u64 = 10_000;
/// How long a probe may keep the ranks busy, for example with writing dumps.
const PROBE_AFTEREFFECT_MS: u64 = 6_000;

/// The identity and the processes of a running task that is to be probed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    /// The job.
    pub job: JobId,
    /// The running task.
    pub task: TaskIndex,
    /// The task's attempt.
    pub attempt: AttemptNumber,
    /// The position of this node in the gang.
    pub node_rank: u32,
    /// The first rank on this node.
    pub first_rank: u32,
    /// The number of ranks on this node.
    pub rank_count: u32,
    /// All processes of the assignment.
    pub pids: Vec<i32>,
}

/// The trackers of a node's running tasks.
#[derive(Debug, Default)]
pub(super) struct ProgressTrackers {
    by_assignment: Mutex<BTreeMap<AssignmentId, TaskTracker>>,
    metric_steps: Mutex<MetricSteps>,
    /// For each probed assignment, the boot clock time until which the probe may cause resource
    /// usage.
    probed_until_ms: Mutex<BTreeMap<AssignmentId, u64>>,
}

/// The progress of one task. Times are by the boot clock, minus `suspended_ms`.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct TaskTracker {
    #[n(0)]
    chain_position: u32,
    /// Derives the task's rhythm of progress from the observations.
    #[n(1)]
    tracker: Tracker,
    /// How far each log has been read.
    #[n(2)]
    log_offsets: BTreeMap<LogId, u64>,
    /// The number of the last checkpoint report that was seen.
    #[n(3)]
    checkpoint_number: Option<u64>,
    /// The total time for which the node was suspended while this task ran.
    #[n(4)]
    suspended_ms: u64,
    /// The time of the last observation; `None` before the first.
    #[n(5)]
    observed_at_ms: Option<u64>,
    /// When the last save in `checkpoint.path` that was seen had settled.
    #[n(6)]
    saved_at: Option<SystemTime>,
}

impl UsageSampler {
    /// Records the training steps in a file of the metrics spool as progress. `recording` is the
    /// file's content. A file may be passed repeatedly.
    pub fn record_metrics(&self, file: &SpoolFile, recording: &[u8]) {
        self.state.progress.metric_steps.lock().record(file, recording, boot_clock_ms());
    }

    /// The assignments whose progress was overdue at their last observation.
    pub fn suspects(&self) -> Vec<AssignmentId> {
        let is_overdue = |task_tracker: &TaskTracker| {
            let progress = task_tracker
                .observed_at_ms
                .and_then(|now_ms| task_tracker.tracker.progress(now_ms));
            progress.is_some_and(|progress| progress.is_overdue())
        };
        let trackers = self.state.progress.by_assignment.lock();
        trackers
            .iter()
            .filter(|(_, task_tracker)| is_overdue(task_tracker))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Finds the processes of a running task; `None` if the assignment is unknown.
    pub fn probe_target(&self, paths: &Paths, running: RunningAssignment) -> Option<ProbeTarget> {
        let info = read_assignment_info(paths, running.id, self.fake_gpu_load)?;
        let (task, attempt) = *info.tasks.get(running.chain_position as usize)?;
        let AssignmentInfo { job, node_rank, first_rank, rank_count, .. } = info;
        Some(ProbeTarget {
            job,
            task,
            attempt,
            node_rank,
            first_rank,
            rank_count,
            pids: info.pids(),
        })
    }

    /// Observes a running task now. Returns a `ProbeAnswer` in which only the progress, the
    /// output ages and the training status are set.
    pub fn probe_progress(&self, paths: &Paths, running: RunningAssignment) -> ProbeAnswer {
        let Some(info) = read_assignment_info(paths, running.id, self.fake_gpu_load) else {
            return ProbeAnswer::default();
        };
        let mut trackers = self.state.progress.by_assignment.lock();
        let task_tracker = self.state.progress.observe_locked(&mut trackers, paths, &info, running);
        let now_ms = task_tracker.observed_at_ms.unwrap_or_default();
        ProbeAnswer {
            progress: task_tracker.tracker.progress(now_ms),
            novel_output_age_ms: task_tracker.tracker.novel_output_age_ms(now_ms),
            output_age_ms: task_tracker.tracker.output_age_ms(now_ms),
            training: task_tracker.tracker.training_status(now_ms),
            ..ProbeAnswer::default()
        }
    }

    /// Records that a probe is about to make the ranks of an assignment compute and write, so that
    /// stall detection does not count that usage as activity.
    pub fn discount_probe_activity(&self, id: AssignmentId) {
        let until_ms = boot_clock_ms() + PROBE_AFTEREFFECT_MS;
        self.state.progress.probed_until_ms.lock().insert(id, until_ms);
    }
}

impl ProgressTrackers {
    /// Reads the new logs, metrics and checkpoint reports of a running task.
    pub(super) fn observe(&self, paths: &Paths, info: &AssignmentInfo, running: RunningAssignment) {
        self.observe_locked(&mut self.by_assignment.lock(), paths, info, running);
    }

    /// Forgets the tasks that are no longer running.
    pub(super) fn retain(&self, running_assignments: &[RunningAssignment]) {
        let position_of = |id: &AssignmentId| {
            let running = running_assignments.iter().find(|running| running.id == *id);
            running.map(|running| running.chain_position)
        };
        self.by_assignment
            .lock()
            .retain(|id, task_tracker| position_of(id) == Some(task_tracker.chain_position));
        self.probed_until_ms.lock().retain(|id, _| position_of(id).is_some());
        self.metric_steps.lock().forget_unused(boot_clock_ms());
    }

    /// The progress of the running tasks, as of their last observations.
    pub(super) fn histories(&self) -> BTreeMap<AssignmentId, ProgressSpan> {
        let history_of = |(id, task_tracker): (&AssignmentId, &TaskTracker)| {
            Some((*id, task_tracker.tracker.history(task_tracker.observed_at_ms?)?))
        };
        self.by_assignment.lock().iter().filter_map(history_of).collect()
    }

    /// Whether a probe may have caused usage after this time of the boot clock.
    pub(super) fn was_probed_after(&self, id: AssignmentId, at_ms: u64) -> bool {
        self.probed_until_ms.lock().get(&id).is_some_and(|until_ms| *until_ms > at_ms)
    }

    fn observe_locked<'a>(
        &self,
        trackers: &'a mut BTreeMap<AssignmentId, TaskTracker>,
        paths: &Paths,
        info: &AssignmentInfo,
        running: RunningAssignment,
    ) -> &'a TaskTracker {
        let shim_dir = paths.shim_dir(running.id);
        let now_boot_ms = boot_clock_ms();
        let known_tracker = trackers
            .remove(&running.id)
            .filter(|task_tracker| task_tracker.chain_position == running.chain_position);
        let mut task_tracker = match known_tracker {
            Some(task_tracker) => task_tracker.with_suspension_recorded(now_boot_ms),
            None => TaskTracker::load(&shim_dir, running.chain_position, now_boot_ms),
        };
        if let Some(&(task, attempt)) = info.tasks.get(running.chain_position as usize) {
            let metric_key = (info.job, task, attempt, info.first_rank);
            let metric_steps = self.metric_steps.lock().take(metric_key, now_boot_ms);
            let logs = AttemptLogs::new(paths, info.job, task, attempt);
            if task_tracker.observe(&logs, metric_steps, &shim_dir, now_boot_ms) {
                task_tracker.save(&shim_dir);
            }
        }
        trackers.entry(running.id).or_insert(task_tracker)
    }
}

impl TaskTracker {
    /// The tracker that an earlier agent process has saved, or else a new one.
    fn load(shim_dir: &Path, chain_position: u32, now_boot_ms: u64) -> TaskTracker {
        let bytes = files::read(&shim_dir.join(TRACKER_FILE), PROGRESS_TRACKER_BYTES_MAX).ok();
        let saved_tracker = bytes.and_then(|bytes| minicbor::decode::<TaskTracker>(&bytes).ok());
        if let Some(mut task_tracker) =
            saved_tracker.filter(|task_tracker| task_tracker.chain_position == chain_position)
        {
            task_tracker
                .tracker
                .record_unobserved_time(now_boot_ms.saturating_sub(task_tracker.suspended_ms));
            return task_tracker;
        }
        // The shim's last checkpoint may be that of an earlier task of the chain.
        let earlier_checkpoint = (chain_position > 0).then(|| read_checkpoint(shim_dir)).flatten();
        let checkpoint_number = earlier_checkpoint.map(|report| report.number);
        TaskTracker { chain_position, checkpoint_number, ..TaskTracker::default() }
    }

    /// If the gap since the last observation exceeds `OBSERVATION_GAP_MS_MAX`, adds the excess to
    /// `suspended_ms`.
    fn with_suspension_recorded(mut self, now_boot_ms: u64) -> TaskTracker {
        let now_ms = now_boot_ms.saturating_sub(self.suspended_ms);
        let gap_ms = now_ms.saturating_sub(self.observed_at_ms.unwrap_or(now_ms));
        self.suspended_ms += gap_ms.saturating_sub(OBSERVATION_GAP_MS_MAX);
        self
    }

    /// Passes the task's new logs, metric steps and checkpoint report to `tracker`. Returns whether
    /// there were any.
    fn observe(
        &mut self,
        attempt_logs: &AttemptLogs,
        metric_steps: Vec<(ReportKind, ReportedSteps)>,
        shim_dir: &Path,
        now_boot_ms: u64,
    ) -> bool {
        let now_ms = now_boot_ms.saturating_sub(self.suspended_ms);
        // New events happened after the last observation, even if a changed wall clock disagrees.
        let earliest_ms = self.observed_at_ms.replace(now_ms).unwrap_or(0);
        let time_ms_at_age = |age_ms: u64| now_ms.saturating_sub(age_ms).max(earliest_ms);
        let chunks = logs::read_new_chunks(attempt_logs, &mut self.log_offsets);
        let now_wall_ms = wall_ms();
        for chunk in &chunks {
            let at_ms = time_ms_at_age(now_wall_ms.saturating_sub(chunk.written_wall_ms));
            self.tracker.record_log(chunk.log, &chunk.bytes, chunk.follows_gap, at_ms);
        }
        for (kind, steps) in &metric_steps {
            let at_ms = time_ms_at_age(now_boot_ms.saturating_sub(steps.at_ms));
            self.tracker.record_steps(*kind, ReportedSteps { at_ms, ..*steps });
        }
        let checkpoint =
            read_checkpoint(shim_dir).filter(|report| Some(report.number) > self.checkpoint_number);
        if let Some(report) = &checkpoint {
            let count = self.checkpoint_number.map_or(1, |number| report.number - number);
            let accepted_at = checkpoint_accepted_at(shim_dir);
            let age = accepted_at.and_then(|time| time.elapsed().ok()).unwrap_or_default();
            let at_ms = time_ms_at_age(age.as_millis().try_into().unwrap_or(u64::MAX));
            let steps = ReportedSteps { step: report.step, count, at_ms };
            self.tracker.record_steps(ReportKind::Checkpoints, steps);
            self.checkpoint_number = Some(report.number);
        }
        let saved_at = shim_dir.join(LAST_SAVE_FILE).metadata().and_then(|file| file.modified());
        let saved_at = saved_at.ok().filter(|time| Some(*time) != self.saved_at);
        if let Some(time) = saved_at {
            let age_ms = time.elapsed().unwrap_or_default().as_millis().try_into();
            let at_ms = time_ms_at_age(age_ms.unwrap_or(u64::MAX));
            self.tracker
                .record_steps(ReportKind::Saves, ReportedSteps { step: 0, count: 1, at_ms });
            self.saved_at = saved_at;
        }
        !chunks.is_empty() || !metric_steps.is_empty() || checkpoint.is_some() || saved_at.is_some()
    }

    fn save(&self, shim_dir: &Path) {
        // Until the task makes progress, a restarted agent can rebuild the tracker from the logs.
        let any_time_ms = 0;
        if self.tracker.progress(any_time_ms).is_none() {
            return;
        }
        // The old file is removed first: on ext4, a rename over it would force a write to disk. An
        // incomplete file cannot be decoded, and is ignored.
        let path = shim_dir.join(TRACKER_FILE);
        let _ = fs::remove_file(&path);
        let bytes = minicbor::to_vec(self).expect("writing to memory does not fail");
        let mut options = fs::File::options();
        let result = options.write(true).create_new(true).mode(0o600).open(path);
        if let Err(error) = result.and_then(|mut file| file.write_all(&bytes)) {
            tracing::debug!(target: LOG_TARGET, %error, "cannot save a task's progress");
        }
    }
}

#[cfg(test)]
mod tests;
