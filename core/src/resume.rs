//! `auto_resume`: whether a task restarts after a hang or an error that is probably transient
//! (docs/adr/0098).
//!
//! A task restarts at most `RESUMES_MAX` times in all, and at most `RESUMES_WITHOUT_PROGRESS_MAX`
//! times in a row without making progress. These restarts use none of its retries. If `auto_resume`
//! declines, the job's `retry` policy decides as usual.
//!
//! A *step* in this module is a training step.

use crate::limits::{RESUMES_MAX, RESUMES_WITHOUT_PROGRESS_MAX};
use crate::mutant;
use crate::state::Job;
use crate::watchdog::{Diagnosis, ErrorKind};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, TaskIndex};
use yard_common::spec::JobSpec;

/// The failures and restarts of one task, on which `auto_resume` bases its decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ResumeRecord {
    /// The failed attempt whose diagnosis the task waits for. Meanwhile, the task is blocked or in
    /// backoff.
    #[n(0)]
    pub undiagnosed: Option<UndiagnosedAttempt>,
    /// The last failure that was diagnosed.
    #[n(1)]
    pub last_failure: Option<DiagnosedFailure>,
    /// How many times the task was restarted.
    #[n(2)]
    pub resume_count: u32,
    /// How many of the latest restarts followed an attempt without progress.
    #[n(3)]
    pub resumes_without_progress: u32,
    /// The highest step at which an attempt has failed.
    #[n(4)]
    pub highest_failed_step: Option<u64>,
    /// The step of the last checkpoint that a failed attempt saved.
    #[n(5)]
    pub checkpoint_step: Option<u64>,
}

/// A failed attempt that the leader has yet to diagnose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UndiagnosedAttempt {
    /// The attempt's number.
    #[n(0)]
    pub attempt: AttemptNumber,
    /// The allocation on which the attempt ran.
    #[n(1)]
    pub allocation: AllocationId,
    /// The step of the attempt's last checkpoint; `None` if it saved none.
    #[n(2)]
    pub checkpoint_step: Option<u64>,
}

/// A failure, and what `auto_resume` did about it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiagnosedFailure {
    /// The attempt that failed.
    #[n(0)]
    pub attempt: AttemptNumber,
    /// Why it failed.
    #[n(1)]
    pub diagnosis: Diagnosis,
    /// The decision.
    #[n(2)]
    pub decision: ResumeDecision,
}

/// Whether a task restarts, or why it does not.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ResumeDecision {
    /// The task restarts.
    #[n(0)]
    Resume,
    /// The error is not a transient one.
    #[n(1)]
    NotTransient,
    /// The previous failure was the same error at the same step.
    #[n(2)]
    Repeated,
    /// The task was restarted `RESUMES_WITHOUT_PROGRESS_MAX` times in a row without progress, or
    /// `RESUMES_MAX` times in all.
    #[n(3)]
    NoProgress,
}

/// Whether an attempt with this cause may have had a transient error that only the ranks' logs can
/// reveal.
#[must_use]
pub fn needs_diagnosis(cause: ExitCause) -> bool {
    !cause.is_success() && matches!(cause, ExitCause::Exited(_) | ExitCause::Signaled(_))
}

/// Whether a job gets its queue's default for `auto_resume`. A job that sets `auto_resume` itself
/// does not. Nor does a job that has disabled infrastructure retries or hang detection, since its
/// owner evidently wants no restarts.
#[must_use]
pub fn follows_queue_default(spec: &JobSpec) -> bool {
    spec.auto_resume.is_none()
        && spec.retry.infra.get() > 0
        && spec.stall.warn.or(spec.stall.kill).is_some()
}

impl Job {
    /// The `auto_resume` record of a task; `None` if `auto_resume` has handled no failure of the
    /// task, or the record was dropped after the task finished.
    #[must_use]
    pub fn resume_record(&self, task: TaskIndex) -> Option<&ResumeRecord> {
        self.resumes.as_ref()?.get(&task)
    }

    /// Whether `auto_resume` restarts a task after its last attempt, or has yet to decide.
    #[must_use]
    pub fn is_being_resumed(&self, task: TaskIndex) -> bool {
        let Some(record) = self.resume_record(task) else { return false };
        let last_attempt = self.tasks.get(task).map(|status| status.attempt);
        record.undiagnosed.is_some()
            || record.last_failure.as_ref().is_some_and(|failure| {
                Some(failure.attempt) == last_attempt && failure.decision == ResumeDecision::Resume
            })
    }
}

impl ResumeRecord {
    /// Whether this attempt, or a later one, has been diagnosed.
    #[must_use]
    pub fn has_diagnosed(&self, attempt: AttemptNumber) -> bool {
        self.last_failure.as_ref().is_some_and(|failure| failure.attempt >= attempt)
    }

    /// Decides whether to restart after a failure, and remembers that failure. `checkpoint_step` is
    /// the step of the last checkpoint that the failed attempt saved.
    pub fn record_failure(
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
        let decision = if diagnosis.kind == ErrorKind::Program && !mutant!("program_error_resumed")
        {
            ResumeDecision::NotTransient
        } else if self.is_repeated(&diagnosis) && !is_step_ambiguous {
            ResumeDecision::Repeated
        } else if is_at_limit && !mutant!("resumed_without_progress") {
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

    /// Whether the last failure was the same error at the same step. Returns `false` if the job has
    /// no step numbers.
    fn is_repeated(&self, diagnosis: &Diagnosis) -> bool {
        self.last_failure.as_ref().is_some_and(|last_failure| {
            let last = &last_failure.diagnosis;
            diagnosis.step.is_some()
                && last.step == diagnosis.step
                && last.kind == diagnosis.kind
                && last.signature == diagnosis.signature
        })
    }
}
