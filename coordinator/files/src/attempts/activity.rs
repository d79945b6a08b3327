//! The checkpoints, hangs and first failure of an attempt, from which its goodput is computed.
//!
//! **Invariant:** recording an event again has no effect, since a restart replays the log.

use super::{AllocationRecord, HistoryTables};
use crate::limits::{ATTEMPT_CHECKPOINTS_MAX, ATTEMPT_HANGS_MAX};
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_core::agent::ReportKind;
use yard_core::command::Stamp;
use yard_core::event::Event;

/// How many of the oldest checkpoints are kept when there are too many.
const FIRST_CHECKPOINTS_KEPT: usize = 2;

/// What happened while an attempt ran. It is not recorded for a chain of several tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AttemptActivity {
    /// The reported checkpoints, in ascending order of their steps. If there are too many, the
    /// first few and the latest ones are kept.
    #[n(0)]
    pub checkpoints: Vec<ReportedCheckpoint>,
    /// The highest step of a *published* checkpoint: one from which a later attempt can resume. A
    /// reported checkpoint may be published only later: a managed one must first become safe.
    #[n(1)]
    pub published_step: Option<u64>,
    /// The periods in which the attempt was reported as hung or stalled, oldest first.
    #[n(2)]
    pub hangs: Vec<HangPeriod>,
    /// The cluster time at which `hangs` last changed.
    #[n(3)]
    hangs_changed_at_ms: u64,
    /// When the first rank exited unsuccessfully, or the first node was lost.
    #[n(4)]
    pub failed_wall_ms: Option<u64>,
}

/// A checkpoint that an attempt has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ReportedCheckpoint {
    /// Its step.
    #[n(0)]
    pub step: u64,
    /// When it was first reported.
    #[n(1)]
    pub wall_ms: u64,
    /// Whether it answered the checkpoint request of a planned stop.
    #[n(2)]
    pub is_for_planned_stop: bool,
}

/// A period without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HangPeriod {
    /// When the attempt last made progress.
    #[n(0)]
    pub since_wall_ms: u64,
    /// When the attempt was reported to have recovered; `None` if it has not.
    #[n(1)]
    pub until_wall_ms: Option<u64>,
}

impl AttemptActivity {
    /// Adds what another coordinator has recorded about the same attempt.
    pub(super) fn merge(&mut self, other: AttemptActivity) {
        self.add_checkpoints(other.checkpoints);
        self.published_step = self.published_step.max(other.published_step);
        self.failed_wall_ms = self.failed_wall_ms.into_iter().chain(other.failed_wall_ms).min();
        if (other.hangs_changed_at_ms, other.hangs.len())
            > (self.hangs_changed_at_ms, self.hangs.len())
        {
            self.hangs = other.hangs;
            self.hangs_changed_at_ms = other.hangs_changed_at_ms;
        }
    }

    fn add_checkpoints(&mut self, checkpoints: impl IntoIterator<Item = ReportedCheckpoint>) {
        self.checkpoints.extend(checkpoints);
        self.checkpoints.sort_unstable();
        self.checkpoints.dedup_by_key(|checkpoint| checkpoint.step);
        let excess_count = self.checkpoints.len().saturating_sub(ATTEMPT_CHECKPOINTS_MAX);
        if excess_count > 0 {
            self.checkpoints.drain(FIRST_CHECKPOINTS_KEPT..FIRST_CHECKPOINTS_KEPT + excess_count);
        }
    }

    /// Records that a hang has begun, changed or finished. `since_ms` is the cluster time of the
    /// attempt's last progress, or `None` if the attempt has recovered. Beyond `ATTEMPT_HANGS_MAX`
    /// hangs, the shortest one is dropped.
    fn record_hang_change(&mut self, since_ms: Option<u64>, changed_at: Stamp) {
        if changed_at.cluster_ms < self.hangs_changed_at_ms {
            return;
        }
        self.hangs_changed_at_ms = changed_at.cluster_ms;
        let current_hang = self.hangs.last_mut().filter(|hang| hang.until_wall_ms.is_none());
        let since_wall_ms = since_ms.map(|since_ms| {
            changed_at.wall_ms.saturating_sub(changed_at.cluster_ms.saturating_sub(since_ms))
        });
        match (current_hang, since_wall_ms) {
            (Some(hang), None) => hang.until_wall_ms = Some(changed_at.wall_ms),
            (Some(hang), Some(since_wall_ms)) => {
                hang.since_wall_ms = hang.since_wall_ms.min(since_wall_ms);
            }
            (None, Some(since_wall_ms)) => {
                self.hangs.push(HangPeriod { since_wall_ms, until_wall_ms: None });
            }
            (None, None) => {}
        }
        if self.hangs.len() > ATTEMPT_HANGS_MAX {
            let duration_ms = |index: &usize| {
                let hang = self.hangs[*index];
                hang.until_wall_ms.unwrap_or(u64::MAX).saturating_sub(hang.since_wall_ms)
            };
            let shortest_index = (0..self.hangs.len()).min_by_key(duration_ms).unwrap_or(0);
            self.hangs.remove(shortest_index);
        }
    }
}

impl AllocationRecord {
    /// Whether the allocation's chain has a single task. Each link of a chain is a range of tasks.
    pub(super) fn has_one_task(&self) -> bool {
        matches!(self.links[..], [link] if link.tasks.len == 1)
    }

    /// The activity of the running attempt. `None` for a chain, and once the attempt has finished.
    fn running_activity(&mut self) -> Option<&mut AttemptActivity> {
        let is_running = self.has_one_task() && self.attempt_ends.is_empty();
        is_running.then(|| &mut **self.activity.get_or_insert_default())
    }

    /// Records the checkpoint or the failure in a node's report, if it has one.
    pub(super) fn record_reported_activity(&mut self, report: &ReportKind, reported_at: Stamp) {
        if let ReportKind::Checkpoint(checkpoint) = report
            && let Some(activity) = self.running_activity()
        {
            activity.add_checkpoints([ReportedCheckpoint {
                step: checkpoint.step,
                wall_ms: reported_at.wall_ms,
                is_for_planned_stop: checkpoint.is_for_planned_stop,
            }]);
        } else if let ReportKind::Exited(exits) = report
            && exits.iter().any(|exit| !exit.cause.is_success())
        {
            self.record_failure_time(reported_at);
        }
    }

    fn record_failure_time(&mut self, failed_at: Stamp) {
        if let Some(activity) = self.running_activity() {
            activity.failed_wall_ms.get_or_insert(failed_at.wall_ms);
        }
    }
}

impl HistoryTables {
    /// Records an event that reports a published checkpoint (`CheckpointRecorded`), a change of a
    /// hang, or a lost node. Ignores other events.
    pub(super) fn record_activity_event(&mut self, event: &Event, stamp: Stamp) {
        if let Event::CheckpointRecorded { job, task, attempt, step } = *event
            && let Some(activity) = self.activity_to_change(job, task, attempt)
        {
            activity.published_step = activity.published_step.max(Some(step));
        } else if let Event::StallChanged { job, task, attempt, stalled_since_ms, .. } = *event
            && let Some(activity) = self.activity_to_change(job, task, attempt)
        {
            activity.record_hang_change(stalled_since_ms, stamp);
        } else if let Event::AssignmentsLost { allocation, .. } = event
            && let Some(record) = self.records.get_mut(allocation)
        {
            record.record_failure_time(stamp);
        }
    }

    /// The activity of an attempt that is still running. Marks the attempt's record as changed, so
    /// that it is written to the journal.
    fn activity_to_change(
        &mut self,
        job: JobId,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Option<&mut AttemptActivity> {
        let has_attempt = |id: &&AllocationId| {
            self.records.get(*id).is_some_and(|record| record.has_attempt(task, attempt))
        };
        let id = *self.allocations_by_job.get(&job)?.iter().rfind(has_attempt)?;
        self.changed_ids.insert(id);
        self.records.get_mut(&id)?.running_activity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(cluster_ms: u64) -> Stamp {
        Stamp { cluster_ms, wall_ms: 1_000_000 + cluster_ms }
    }

    /// Records a checkpoint and a hang in each of the `rounds`. Later hangs are longer.
    fn record_rounds(activity: &mut AttemptActivity, rounds: std::ops::Range<u64>) {
        for round in rounds {
            let at_ms = 1_000 * round;
            let wall_ms = stamp(at_ms).wall_ms;
            let checkpoint =
                ReportedCheckpoint { step: round, wall_ms, is_for_planned_stop: false };
            activity.add_checkpoints([checkpoint]);
            activity.record_hang_change(Some(at_ms), stamp(at_ms + 100));
            activity.record_hang_change(None, stamp(at_ms + 200 + round));
        }
    }

    #[test]
    fn activity_stays_within_its_limits_and_is_unchanged_by_replays_and_merges() {
        let mut complete = AttemptActivity::default();
        record_rounds(&mut complete, 0..100);
        let steps: Vec<u64> = complete.checkpoints.iter().map(|saved| saved.step).collect();
        assert_eq!(steps.len(), ATTEMPT_CHECKPOINTS_MAX);
        assert_eq!([steps[0], steps[1], steps[steps.len() - 1]], [0, 1, 99]);
        assert_eq!(complete.hangs.len(), ATTEMPT_HANGS_MAX);
        let longest_hang = HangPeriod { since_wall_ms: 1_099_000, until_wall_ms: Some(1_099_299) };
        assert_eq!(complete.hangs.last(), Some(&longest_hang));

        let mut replayed = complete.clone();
        record_rounds(&mut replayed, 40..100);
        assert_eq!(replayed, complete);

        let mut outdated = AttemptActivity::default();
        record_rounds(&mut outdated, 0..60);
        replayed.merge(outdated.clone());
        outdated.merge(complete.clone());
        assert_eq!([replayed, outdated], [complete.clone(), complete]);
    }
}
