//! Whether a task's checkpoints show that its training has advanced since its last failure.
//!
//! A *crash handler* saves a checkpoint while the program fails. Such a save is no progress: a
//! program that fails at every step would otherwise be restarted once for each.

use super::ResumeRecord;
use crate::limits::PROGRESS_RUNTIME_MS_MIN;
use crate::state::State;
use crate::watchdog::Diagnosis;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, AttemptNumber, TaskId};

/// A save that is followed by a failure within this time may be a crash handler's.
const CRASH_HANDLER_MS_MAX: u64 = 5_000;

/// The newest checkpoints of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Saves {
    /// How far the newest checkpoint is: its step or, for a snapshot, how many saves the training
    /// has made. 0 if the program does not number its checkpoints.
    #[n(0)]
    pub position: u64,
    /// The position of an older checkpoint, if one is known.
    #[n(1)]
    earlier_position: Option<u64>,
    #[n(2)]
    is_snapshot: bool,
    /// How long the attempt ran after the newest save.
    #[n(3)]
    runtime_after_ms: u64,
}

/// Whether `step` is later than `earlier` by more than the one step that a failing program may
/// count without having made it.
pub(super) fn is_beyond(step: Option<u64>, earlier: Option<u64>) -> bool {
    step > earlier.map(|earlier| earlier.saturating_add(1))
}

impl Saves {
    /// Whether `position` is a training step.
    pub(super) fn has_step(self) -> bool {
        !self.is_snapshot && self.position > 0
    }

    /// Whether the task has a new checkpoint that no crash handler has saved.
    pub(super) fn show_training(self, record: &ResumeRecord, failure: &Diagnosis) -> bool {
        let is_new = |position| position > record.checkpoint_step;
        // Of two new saves, only the later one can be a crash handler's.
        if is_new(self.earlier_position) {
            return true;
        }
        let has_continued = self.runtime_after_ms >= CRASH_HANDLER_MS_MAX
            || self.has_step() && failure.step > Some(self.position);
        // A program may be slow to exit, or save again whatever it has loaded. So if its error
        // recurs, the steps must have moved too.
        let is_stuck = record.last_failure.as_ref().is_some_and(|last| {
            let has_moved = is_beyond(failure.step, last.diagnosis.step)
                || self.has_step()
                    && (self.show_advance(record)
                        || self.runtime_after_ms >= PROGRESS_RUNTIME_MS_MIN);
            last.diagnosis.signature == failure.signature && !has_moved
        });
        (is_new(Some(self.position)) || self.position == 0) && has_continued && !is_stuck
    }

    /// Whether the task has evidently got further, whoever saved its newest checkpoint.
    pub(super) fn show_advance(self, record: &ResumeRecord) -> bool {
        if self.is_snapshot {
            return Some(self.position) > record.checkpoint_step
                && self.runtime_after_ms >= PROGRESS_RUNTIME_MS_MIN;
        }
        self.position == 0 || is_beyond(Some(self.position), record.checkpoint_step)
    }
}

impl State {
    /// The checkpoints from which a task would resume. `attempt` runs on the allocation `id`, or
    /// has just ended there.
    pub(crate) fn saves_of(
        &self,
        task: TaskId,
        attempt: AttemptNumber,
        id: AllocationId,
    ) -> Option<Saves> {
        let job = &self.jobs[task.job];
        let allocation = self.allocations.get(id)?;
        // An attempt ends only after its checkpoints are copied, so use its first failure.
        let failures = job.failures_by_node.iter().flat_map(|failures| failures.records());
        let failed_at_ms = failures
            .filter(|failure| (failure.task, failure.attempt) == (task.index, attempt))
            .map(|failure| failure.failed_at_ms)
            .fold(self.now_ms(), u64::min);
        let runtime_since = |at_ms: Option<u64>| {
            failed_at_ms.saturating_sub(at_ms.or(allocation.task_started_at_ms).unwrap_or(u64::MAX))
        };
        let (saved_by, position, earlier_position) = match self.checkpoints.tasks.get(&task) {
            Some(record) => {
                let newest = record.newest_safe()?;
                if let Some(facts) = newest.snapshot_facts() {
                    let rounds = record.attempt.as_ref().and_then(|it| it.snapshot_rounds.as_ref());
                    return Some(Saves {
                        position: facts.save_count,
                        earlier_position: (facts.save_count > 1).then(|| facts.save_count - 1),
                        is_snapshot: true,
                        runtime_after_ms: runtime_since(rounds.and_then(|it| it.saved_at_ms)),
                    });
                }
                let step = newest.step()?;
                let steps = record.checkpoints.iter().filter_map(|checkpoint| checkpoint.step());
                (newest.attempt, step, steps.filter(|other| *other < step).max())
            }
            None => {
                let newest = job.checkpoint_of(task.index)?;
                let fallback_step = newest.fallback.as_ref().map(|(_, step)| *step);
                (newest.attempt, newest.step, fallback_step.filter(|step| *step < newest.step))
            }
        };
        // Without a number, only a save by an attempt that ran for long enough counts as new.
        let is_known =
            position > 0 || saved_by == attempt && runtime_since(None) >= PROGRESS_RUNTIME_MS_MIN;
        let runtime_after_ms = runtime_since(allocation.checkpoint_at_ms);
        is_known.then_some(Saves {
            position,
            earlier_position,
            is_snapshot: false,
            runtime_after_ms,
        })
    }
}
