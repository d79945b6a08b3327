//! Limits the restarts for *uncertain* hangs, which may be silent work such as an evaluation.
//!
//! **Invariant:** such a restart never ends a task. Instead, the restarts stop, so a task that
//! would finish without `auto_resume` also finishes with it. A job that sets `stall.kill` has
//! declared how long it may be silent, and is exempt.

use super::saves::{Saves, is_beyond};
use crate::feature;
use crate::limits::{
    RESUME_RECORDS_MAX, RESUMES_MAX, UNCERTAIN_RESTARTS_MAX, UNCERTAIN_RESTARTS_PER_STEP_MAX,
};
use crate::state::{Job, State};
use crate::watchdog::ErrorKind;
use minicbor::{Decode, Encode};
use yard_common::id::{TaskId, TaskIndex};

/// A resumed script may save this many times before it repeats a pause, such as its last and its
/// best model before an evaluation.
const REPEATED_SAVES_MAX: u64 = 2;

/// The restarts for uncertain hangs that the task's training has not left behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UncertainRestarts {
    /// The step of each hang, if it is known; at most [`UNCERTAIN_RESTARTS_MAX`].
    #[n(0)]
    steps: Vec<Option<u64>>,
    /// The highest [`Saves::position`] at these hangs.
    #[n(1)]
    position: u64,
}

impl UncertainRestarts {
    pub(super) fn add(&mut self, step: Option<u64>, saves: Option<Saves>) {
        self.steps.truncate(UNCERTAIN_RESTARTS_MAX - 1);
        self.steps.push(step);
        self.position = self.position.max(saves.map_or(0, |saves| saves.position));
    }

    /// Whether a task at `step` has got further than all these hangs.
    pub(super) fn are_left_behind(&self, step: Option<u64>, saves: Option<Saves>) -> bool {
        let has_new_checkpoint = saves.is_some_and(|saves| {
            let margin = if saves.has_step() { 0 } else { REPEATED_SAVES_MAX };
            saves.position > self.position.saturating_add(margin)
        });
        has_new_checkpoint || self.steps.iter().all(|earlier| is_beyond(step, *earlier))
    }

    /// The restarts that may have been at `step`. An unknown step matches every other.
    fn count_at(&self, step: Option<u64>) -> usize {
        let may_match = |earlier: &&Option<u64>| {
            earlier.zip(step).is_none_or(|(earlier, step)| earlier.abs_diff(step) <= 1)
        };
        self.steps.iter().filter(may_match).count()
    }
}

impl Job {
    /// Whether the task has an `auto_resume` record, or can get one.
    pub(crate) fn can_store_resume_record(&self, task: TaskIndex) -> bool {
        self.resume_record(task).is_some()
            || self.resumes.as_ref().is_none_or(|records| records.len() < RESUME_RECORDS_MAX)
    }
}

impl State {
    /// How often a running task was restarted for a hang at `step`, if an uncertain hang at that
    /// step may restart it again; otherwise `None`.
    #[must_use]
    pub fn uncertain_restart_count(&self, task: TaskId, step: Option<u64>) -> Option<usize> {
        let job = self.jobs.get(task.job)?;
        let record = job.resume_record(task.index);
        let last_failure = record.and_then(|record| record.last_failure.as_ref());
        let has_hung_here = last_failure.is_some_and(|failure| {
            failure.diagnosis.kind == ErrorKind::Hang && step <= failure.diagnosis.step
        });
        if job.compiled.stall_timeout_ms.is_some() {
            return Some(has_hung_here.into());
        }
        if self.feature_level < feature::replay::RESUME_RULES {
            // At these levels, a second restart would end the task.
            return (!has_hung_here).then_some(0);
        }
        if !job.can_store_resume_record(task.index)
            || record.is_some_and(|record| record.resume_count >= RESUMES_MAX)
        {
            return None;
        }
        let status = job.tasks.get(task.index)?;
        let saves = self.saves_of(task, status.attempt, status.phase.allocation()?);
        let restarts = record.and_then(|record| record.uncertain_restarts.as_ref());
        let Some(restarts) = restarts.filter(|it| !it.are_left_behind(step, saves)) else {
            return Some(0);
        };
        let count = restarts.count_at(step);
        (count < UNCERTAIN_RESTARTS_PER_STEP_MAX && restarts.steps.len() < UNCERTAIN_RESTARTS_MAX)
            .then_some(count)
    }
}
