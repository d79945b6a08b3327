//! Records what became of a checkpoint when an attempt resumed from it (docs/adr/checkpoints.md).
//! This applies to the tasks for which [`State::verifies_resumes`] is true.
//!
//! **Invariant.** A finished save that does not load never makes a task start from the beginning.

use super::{CurrentAttempt, Evidence, ManagedCheckpoint, ResumeCheck, TaskCheckpoints};
use crate::feature;
use crate::state::State;
use minicbor::{Decode, Encode};
use yard_common::id::{AttemptNumber, JobId};

/// A checkpoint is skipped once this many attempts that resumed from it have failed early. A single
/// failure may have any cause.
const LOAD_FAILURES_MAX: u8 = 2;

/// Why attempts do not resume from a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SkipReason {
    /// It is a snapshot whose evidence is [`Evidence::Partial`].
    #[n(0)]
    Partial,
    /// Attempts that resumed from it have repeatedly failed before their first save.
    #[n(1)]
    FailsToLoad,
}

/// A checkpoint that an attempt did not load. It is kept for as long as the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StartOver {
    /// The attempt that started over.
    #[n(0)]
    pub attempt: AttemptNumber,
    /// The checkpoint's [`ManagedCheckpoint::number`].
    #[n(1)]
    pub number: u64,
}

impl State {
    /// Whether the cluster checks that a job's attempts load their managed checkpoints. It does for
    /// unmodified programs, which cannot tell it.
    pub(crate) fn verifies_resumes(&self, job: JobId) -> bool {
        self.feature_level >= feature::replay::SNAPSHOTS
            && self.jobs.get(job).is_some_and(|job| job.compiled.resumes_unmodified_program())
    }
}

impl ManagedCheckpoint {
    /// Why attempts do not resume from this checkpoint, although it may be readable.
    #[must_use]
    pub fn skip_reason(&self) -> Option<SkipReason> {
        if self.is_partial() {
            return Some(SkipReason::Partial);
        }
        (self.load_failure_count >= Some(LOAD_FAILURES_MAX)).then_some(SkipReason::FailsToLoad)
    }

    /// Whether a skipped checkpoint is still better than starting from the beginning. If a finished
    /// save fails to load, the job is at fault, and must fail rather than discard its training.
    pub(super) fn is_last_resort(&self, state: &State) -> bool {
        let Some(facts) = self.snapshot_facts() else { return self.is_resumable() };
        match facts.evidence {
            Evidence::Partial => false,
            Evidence::Unconfirmed => {
                facts.save_count > 1 || state.feature_level >= feature::VERIFIED_RESULTS
            }
            Evidence::Repeated | Evidence::Declared => true,
        }
    }

    /// Identifies the save. A save that is copied again gives several checkpoints.
    pub(super) fn save_id(&self) -> (AttemptNumber, Option<u64>) {
        (self.attempt, self.step())
    }

    /// Whether two checkpoints are copies of one save. A snapshot has a new number each time.
    pub(super) fn is_same_save(&self, other: &ManagedCheckpoint, state: &State) -> bool {
        if state.feature_level < feature::VERIFIED_RESULTS {
            return self.save_id() == other.save_id();
        }
        let [path, other_path] = [self, other].map(|it| it.report.as_ref().map(|it| &it.path));
        (self.attempt, self.progress(), path) == (other.attempt, other.progress(), other_path)
    }

    /// How far the training had advanced.
    fn progress(&self) -> Option<u64> {
        self.snapshot_facts().map(|facts| facts.save_count).or(self.step())
    }
}

impl CurrentAttempt {
    /// Whether the attempt has reported a checkpoint, or has a whole snapshot.
    pub(super) fn has_saved(&self) -> bool {
        match &self.snapshot_rounds {
            Some(rounds) => rounds.saved_at_ms.is_some(),
            None => self.latest_report.is_some(),
        }
    }
}

impl TaskCheckpoints {
    /// Records a start-over if the newest snapshot shows one.
    pub(super) fn check_snapshot_for_start_over(&mut self) {
        let newest_facts = self.checkpoints.first().and_then(ManagedCheckpoint::snapshot_facts);
        if newest_facts.and_then(|facts| facts.resume_check) == Some(ResumeCheck::StartedOver) {
            self.record_start_over();
        }
    }

    /// Records a start-over if the attempt's first report has a lower step than it resumed from. An
    /// equal step is no evidence, since many programs repeat the epoch that they have loaded.
    pub(crate) fn check_report_for_start_over(&mut self, step: u64) {
        let starting_attempt = self.attempt.as_ref().filter(|attempt| !attempt.has_saved());
        let resumed = starting_attempt.and_then(|attempt| self.checkpoint(attempt.resume_number?));
        if resumed.and_then(ManagedCheckpoint::step) > Some(step) {
            self.record_start_over();
        }
    }

    /// Records that the current attempt has failed soon after its start. Returns whether it counts
    /// as a failure to load its checkpoint, and the task has an alternative to that checkpoint.
    pub(crate) fn record_early_failure(&mut self, state: &State) -> bool {
        let starting_attempt = self.attempt.as_ref().filter(|attempt| !attempt.has_saved());
        let resumed = starting_attempt.and_then(|attempt| self.checkpoint(attempt.resume_number?));
        let Some(resumed) = resumed.filter(|resumed| resumed.skip_reason().is_none()) else {
            return false;
        };
        let resumed = resumed.clone();
        let mut untried =
            self.checkpoints.iter().filter(|other| !other.is_same_save(&resumed, state));
        let has_other = untried.any(|other| {
            other.is_resumable() && other.skip_reason().is_none() && other.is_available(state)
        });
        let may_start_over = !self.checkpoints.iter().any(|other| other.is_last_resort(state));
        let has_fallen_back = self
            .checkpoints
            .iter()
            .any(|other| other.skip_reason() == Some(SkipReason::FailsToLoad));
        let failure_count = if has_fallen_back && !has_other && !may_start_over {
            // No checkpoint loads, so `yard retry` with a corrected job must get the newest.
            LOAD_FAILURES_MAX
        } else {
            resumed.load_failure_count.unwrap_or(0) + 1
        };
        for copy in self.checkpoints.iter_mut().filter(|copy| copy.is_same_save(&resumed, state)) {
            copy.load_failure_count = Some(failure_count);
        }
        has_other || may_start_over
    }

    /// Keeps the restored checkpoint, unless a more advanced one is kept already.
    fn record_start_over(&mut self) {
        let Some(attempt) = &self.attempt else { return };
        let Some(number) = attempt.resume_number else { return };
        let progress_of = |number| self.checkpoint(number)?.progress();
        if progress_of(number) > self.start_over.and_then(|kept| progress_of(kept.number)) {
            self.start_over = Some(StartOver { attempt: attempt.number, number });
        }
    }
}
