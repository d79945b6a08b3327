//! Counts the *excusable* faults: those that `auto_resume` need not charge to a task's retry
//! budgets.
//!
//! - A hang or an error counts as *transient*. The exception is an error whose diagnosis blames the
//!   program, and arrives before the task has stopped waiting for it. Even that is transient if a
//!   checkpoint was saved since the last such error.
//! - An uncertain hang is always excusable.
//! - Each sign of progress excuses one transient fault. Such a sign is an attempt that saved a
//!   checkpoint, or a new training step at which an attempt hung or failed. Without progress, at
//!   most [`RESUMES_WITHOUT_PROGRESS_MAX`] transient faults in a row are excusable.
//! - An infrastructure fault is excusable once a later attempt has saved a checkpoint.

use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::AttemptNumber;
use yard_common::state::TaskState;
use yard_core::limits::RESUMES_WITHOUT_PROGRESS_MAX;
use yard_core::watchdog::{Conclusion, ErrorKind, WatchdogCommand};

/// The history of one task of a job with `auto_resume`.
#[derive(Debug, Default)]
pub(super) struct ResumeHistory {
    /// The number of hangs, and of errors that no diagnosis has blamed on the program.
    transient_fault_count: u32,
    /// The failed attempt for whose diagnosis the task may still be waiting.
    undiagnosed_attempt: Option<AttemptNumber>,
    /// The steps at which attempts hung or failed. Each may be a sign of progress.
    failed_steps: BTreeSet<u64>,
    /// The number of attempts that saved a checkpoint.
    saving_attempt_count: u32,
    /// Whether an attempt has saved a checkpoint since the last error of the program.
    has_new_checkpoint: bool,
    /// The attempts that were reported to have an uncertain hang.
    uncertain_attempts: BTreeSet<AttemptNumber>,
    /// The number of those that were stopped for it.
    uncertain_hang_count: u32,
    /// The number of infrastructure faults before the last attempt that saved a checkpoint.
    pub(super) excusable_infra_count: u32,
}

impl ResumeHistory {
    /// Records that an attempt saved a checkpoint. That excuses the `infra_fault_count`
    /// infrastructure faults of the earlier attempts.
    pub(super) fn record_checkpointed_attempt(&mut self, infra_fault_count: u32) {
        self.saving_attempt_count += 1;
        self.has_new_checkpoint = true;
        self.excusable_infra_count = infra_fault_count;
    }

    pub(super) fn record_user_fault(&mut self, attempt: AttemptNumber, cause: ExitCause) {
        let is_error = matches!(cause, ExitCause::Exited(_) | ExitCause::Signaled(_));
        if cause == ExitCause::Stalled && self.uncertain_attempts.contains(&attempt) {
            self.uncertain_hang_count += 1;
        } else {
            self.transient_fault_count += u32::from(is_error || cause == ExitCause::Stalled);
        }
        self.undiagnosed_attempt = is_error.then_some(attempt);
    }

    pub(super) fn record_conclusion(&mut self, command: &WatchdogCommand) {
        match &command.conclusion {
            Conclusion::Hung(hang) => {
                self.failed_steps.extend(hang.step);
                self.uncertain_attempts.extend(hang.uncertain_marker.map(|_| command.attempt));
            }
            Conclusion::Diagnosed(diagnosis) => {
                self.failed_steps.extend(diagnosis.step);
                let awaited = self.undiagnosed_attempt.take_if(|number| *number == command.attempt);
                if awaited.is_some()
                    && diagnosis.kind == ErrorKind::Program
                    && !std::mem::take(&mut self.has_new_checkpoint)
                {
                    self.transient_fault_count -= 1;
                }
            }
            Conclusion::Recovered | Conclusion::Restart | Conclusion::Paced(_) => {}
        }
    }

    /// Records the task's new state. A task waits for a diagnosis only while it is blocked or in
    /// backoff.
    pub(super) fn record_task_state(&mut self, state: TaskState) {
        if !matches!(state, TaskState::Backoff | TaskState::Blocked) {
            self.undiagnosed_attempt = None;
        }
    }

    /// The maximum number of excusable user faults. A fault that awaits its diagnosis is always
    /// excusable.
    pub(super) fn excusable_user_count(&self) -> u32 {
        let progress_count = self.saving_attempt_count + self.failed_steps.len() as u32;
        let resumes_max = progress_count + (progress_count + 1) * RESUMES_WITHOUT_PROGRESS_MAX;
        let undiagnosed_count = u32::from(self.undiagnosed_attempt.is_some());
        self.transient_fault_count.min(resumes_max + undiagnosed_count) + self.uncertain_hang_count
    }
}
