//! The decision of `auto_resume` below the feature level `RESUME_RULES`, for replaying old logs.

use super::{DiagnosedFailure, ResumeDecision, ResumeRecord};
use crate::limits::{RESUMES_MAX, RESUMES_WITHOUT_PROGRESS_MAX};
use crate::watchdog::{Diagnosis, ErrorKind};
use yard_common::id::AttemptNumber;

impl ResumeRecord {
    /// Decides whether to restart after a failure, and remembers that failure. `checkpoint_step` is
    /// the step of the last checkpoint that the failed attempt saved.
    pub(crate) fn record_failure_by_legacy_rules(
        &mut self,
        attempt: AttemptNumber,
        diagnosis: Diagnosis,
        checkpoint_step: Option<u64>,
    ) -> ResumeDecision {
        // A program that does not number its checkpoints reports each as step 0.
        let has_new_checkpoint =
            checkpoint_step > self.checkpoint_step || checkpoint_step == Some(0);
        // If the checkpoint's step is higher than the step of the failure, the program evidently
        // counts its steps per epoch, but numbers its checkpoints across epochs. Two failures at
        // the same step number may then be in different epochs.
        let is_step_ambiguous = has_new_checkpoint && checkpoint_step > diagnosis.step;
        // A program may keep checkpoints that the cluster does not know of, so a failure at a later
        // step than all before it counts as progress too.
        let has_progressed = has_new_checkpoint || diagnosis.step > self.highest_failed_step;
        let is_at_limit = self.resume_count >= RESUMES_MAX
            || !has_progressed && self.resumes_without_progress >= RESUMES_WITHOUT_PROGRESS_MAX;
        let decision = if diagnosis.kind == ErrorKind::Program {
            ResumeDecision::NotTransient
        } else if self.is_repeated(&diagnosis) && !is_step_ambiguous {
            ResumeDecision::Repeated
        } else if is_at_limit {
            ResumeDecision::NoProgress
        } else {
            ResumeDecision::Resume
        };
        if has_progressed {
            self.resumes_without_progress = 0;
        }
        if decision == ResumeDecision::Resume {
            self.resume_count = self.resume_count.saturating_add(1);
            self.resumes_without_progress += u32::from(!has_progressed);
        }
        self.undiagnosed = None;
        self.checkpoint_step = checkpoint_step.or(self.checkpoint_step);
        self.highest_failed_step = self.highest_failed_step.max(diagnosis.step);
        self.last_failure = Some(DiagnosedFailure { attempt, diagnosis, decision });
        decision
    }
}
