//! Restarts the tasks of jobs with `auto_resume` (docs/adr/0098).
//!
//! Apply cannot read logs. So a task whose ranks failed waits in backoff until the leader has
//! diagnosed the error, and only then is restarted or left to its retry policy. If a user has
//! suspended the job or put it on hold, the task is blocked instead. Its wait then has no time
//! limit until the job is released.

use super::Context;
use crate::command::Object;
use crate::feature;
use crate::limits::{
    DIAGNOSIS_TIMEOUT_MS, PROGRESS_RUNTIME_MS_MIN, RESUME_RECORDS_MAX, RESUME_RECORDS_SOFT_MAX,
};
use crate::resume::{ResumeDecision, ResumeRecord, UndiagnosedAttempt, needs_diagnosis};
use crate::retry::{self, RetryCounts, RetryVerdict};
use crate::state::{State, TaskPhase, Timer};
use crate::watchdog::{Diagnosis, Hang};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskId, TaskIndex, TaskRange};
use yard_common::state::TaskState;

/// An attempt that has just ended.
pub(super) struct EndedAttempt<'a> {
    pub(super) task: TaskId,
    pub(super) attempt: AttemptNumber,
    pub(super) allocation: AllocationId,
    pub(super) cause: ExitCause,
    /// The attempt's hang, if it had one when it ended.
    pub(super) hang: Option<&'a Hang>,
}

impl State {
    /// Whether `auto_resume` decides about this task's next attempt. The retry policy decides
    /// instead if a rule of `retry.on` matches the cause.
    pub(super) fn may_auto_resume(&self, task: TaskId, cause: ExitCause) -> bool {
        let job = &self.jobs[task.job];
        let can_store_record = || {
            job.resume_record(task.index).is_some()
                || job.resumes.as_ref().is_none_or(|records| records.len() < RESUME_RECORDS_MAX)
        };
        job.compiled.auto_resumes()
            && (cause == ExitCause::Stalled || needs_diagnosis(cause))
            && !job.compiled.retry.rules.iter().any(|rule| rule.pattern.matches(cause))
            && can_store_record()
    }

    /// The verdict of `auto_resume`; `None` if the retry policy is to decide. A hang is decided
    /// immediately. After an error, the verdict is a backoff that the diagnosis will cut short.
    pub(super) fn auto_resume_verdict(
        &mut self,
        ended: &EndedAttempt<'_>,
        runtime_ms: u64,
        counts: RetryCounts,
    ) -> Option<RetryVerdict> {
        let EndedAttempt { task, attempt, allocation, cause, hang } = *ended;
        // A program that does not number its checkpoints reports each as step 0. Such a checkpoint
        // counts as progress only if the attempt ran for long enough.
        let checkpoint_step = self
            .checkpoint_step_of(task, attempt)
            .filter(|step| *step > 0 || runtime_ms >= PROGRESS_RUNTIME_MS_MIN);
        if cause == ExitCause::Stalled {
            let diagnosis = Diagnosis::of_hang(hang);
            let decision = self.update_resume_record(task, |record| {
                record.record_failure(attempt, diagnosis, checkpoint_step)
            });
            let verdict = RetryVerdict::Retry { delay_ms: 0, counts };
            return (decision == ResumeDecision::Resume).then_some(verdict);
        }
        self.update_resume_record(task, |record| {
            record.undiagnosed = Some(UndiagnosedAttempt { attempt, allocation, checkpoint_step });
        });
        Some(RetryVerdict::Retry { delay_ms: DIAGNOSIS_TIMEOUT_MS, counts })
    }

    /// The step of the last checkpoint, if this attempt saved it.
    pub(super) fn checkpoint_step_of(&self, task: TaskId, attempt: AttemptNumber) -> Option<u64> {
        if let Some(record) = self.checkpoints.tasks.get(&task) {
            return record.newest_safe().filter(|newest| newest.attempt == attempt)?.step();
        }
        let checkpoint = self.jobs[task.job].checkpoint_of(task.index)?;
        (checkpoint.attempt == attempt).then_some(checkpoint.step)
    }

    /// Handles the diagnosis of a failed attempt: records an incident on the culprit's node and, if
    /// the task waits for this diagnosis, decides whether it restarts. Also called for jobs without
    /// `auto_resume`.
    pub(super) fn on_diagnosis(
        &mut self,
        context: &mut Context,
        task: TaskId,
        attempt: AttemptNumber,
        diagnosis: &Diagnosis,
    ) {
        let record = self.jobs[task.job].resume_record(task.index);
        if record.is_some_and(|record| record.has_diagnosed(attempt)) {
            return;
        }
        let undiagnosed = record.and_then(|record| record.undiagnosed);
        let Some(undiagnosed) = undiagnosed.filter(|awaited| awaited.attempt == attempt) else {
            return self.record_culprit(context, task.job, diagnosis);
        };
        let decision = self.update_resume_record(task, |record| {
            record.record_failure(attempt, diagnosis.clone(), undiagnosed.checkpoint_step)
        });
        // An error that repeats at the same training step is the program's fault, so no node is
        // blamed for it.
        if decision != ResumeDecision::Repeated {
            self.record_culprit(context, task.job, diagnosis);
        }
        self.end_wait_for_diagnosis(context, task, decision);
        if let Some(culprit) = &diagnosis.culprit {
            self.replace_culprit_node(context.now_ms, task, culprit.node);
        }
        context.emit_changed(Object::Job(task.job));
    }

    /// Counts a hang against its culprit's node, if the attempt had to be stopped. A hang that ends
    /// in an error is counted when that error is diagnosed.
    pub(super) fn blame_hang(
        &mut self,
        context: &mut Context,
        task: TaskId,
        cause: ExitCause,
        hang: &Hang,
    ) {
        let record = self.jobs[task.job].resume_record(task.index);
        let last_failure = record.and_then(|record| record.last_failure.as_ref());
        let is_program_at_fault =
            last_failure.is_some_and(|failure| failure.decision == ResumeDecision::Repeated);
        let was_stopped =
            matches!(cause, ExitCause::Stalled | ExitCause::TimedOut | ExitCause::Cancelled);
        let Some(culprit) = hang.culprit.as_ref().filter(|_| was_stopped && !is_program_at_fault)
        else {
            return;
        };
        self.record_culprit(context, task.job, &Diagnosis::of_hang(Some(hang)));
        self.replace_culprit_node(context.now_ms, task, culprit.node);
    }

    /// Handles the end of the backoff of `tasks`. Those that still wait for a diagnosis are treated
    /// as if their error were diagnosed as unknown.
    pub(super) fn on_diagnosis_timeout(
        &mut self,
        context: &mut Context,
        job: JobId,
        tasks: TaskRange,
    ) {
        for (index, attempt) in self.undiagnosed_attempts(job, tasks) {
            self.on_diagnosis(context, TaskId { job, index }, attempt, &Diagnosis::UNKNOWN);
        }
    }

    /// Moves blocked tasks that still wait for a diagnosis into backoff, so that they do not start
    /// without one. Returns the number of tasks moved.
    pub(super) fn move_undiagnosed_tasks_to_backoff(
        &mut self,
        context: &mut Context,
        job: JobId,
        tasks: TaskRange,
    ) -> u32 {
        let until_ms = context.now_ms.saturating_add(DIAGNOSIS_TIMEOUT_MS);
        let backoff = TaskPhase::Backoff(until_ms);
        let is_blocked = |phase| phase == TaskPhase::Blocked;
        let new_cause = None;
        let mut moved_count = 0;
        for (index, _) in self.undiagnosed_attempts(job, tasks) {
            let task_range = TaskRange::one(index);
            if self.move_tasks(context, job, task_range, is_blocked, backoff, new_cause) > 0 {
                self.timers.set(until_ms, Timer::Backoff(job, index));
                moved_count += 1;
            }
        }
        moved_count
    }

    /// Those of `tasks` that wait for a diagnosis, each with its failed attempt.
    fn undiagnosed_attempts(
        &self,
        job: JobId,
        tasks: TaskRange,
    ) -> Vec<(TaskIndex, AttemptNumber)> {
        let Some(records) = &self.jobs[job].resumes else { return Vec::new() };
        records
            .range(tasks.first..tasks.end())
            .filter_map(|(index, record)| Some((*index, record.undiagnosed?.attempt)))
            .collect()
    }

    /// Applies the decision about a failure to the task that waited for its diagnosis.
    fn end_wait_for_diagnosis(
        &mut self,
        context: &mut Context,
        task: TaskId,
        decision: ResumeDecision,
    ) {
        let job = &self.jobs[task.job];
        let Some(status) = job.tasks.get(task.index).copied() else { return };
        let Some(cause) = status.cause else { return };
        let verdict = if decision == ResumeDecision::Resume {
            RetryVerdict::Retry { delay_ms: 0, counts: status.retry_counts }
        } else {
            retry::decide(self.feature_level, cause, &job.compiled.retry, status.retry_counts)
        };
        if let TaskPhase::Backoff(until_ms) = status.phase {
            self.timers.cancel(until_ms, Timer::Backoff(task.job, task.index));
        }
        let tasks = TaskRange::one(task.index);
        self.apply_verdict(context, task.job, tasks, status, cause, verdict);
        if decision == ResumeDecision::Resume {
            self.start_repair_now(context.now_ms, task);
        } else {
            // An ordinary retry goes through the queue.
            self.end_repairs(task.job, tasks);
        }
    }

    /// Updates the records of tasks that have entered `state`. A task stops waiting for a diagnosis
    /// unless it is blocked or in backoff. The record of a finished task is dropped if the job has
    /// more than `RESUME_RECORDS_SOFT_MAX` records.
    pub(super) fn update_resume_records_for_state(
        &mut self,
        job: JobId,
        tasks: TaskRange,
        state: TaskState,
    ) {
        let Some(records) = &mut self.jobs[job].resumes else { return };
        let may_await_diagnosis = state == TaskState::Backoff
            || state == TaskState::Blocked && self.feature_level >= feature::HELD_DIAGNOSES;
        if may_await_diagnosis {
            return;
        }
        let affected_tasks: Vec<TaskIndex> =
            records.range(tasks.first..tasks.end()).map(|(index, _)| *index).collect();
        for index in affected_tasks {
            let is_excess = state.is_terminal() && records.len() > RESUME_RECORDS_SOFT_MAX;
            if let Some(record) = records.remove(&index).filter(|_| !is_excess) {
                records.insert(index, ResumeRecord { undiagnosed: None, ..record });
            }
        }
    }

    fn update_resume_record<T>(
        &mut self,
        task: TaskId,
        update: impl FnOnce(&mut ResumeRecord) -> T,
    ) -> T {
        let records = self.jobs[task.job].resumes.get_or_insert_default();
        let mut record = records.remove(&task.index).unwrap_or_default();
        let result = update(&mut record);
        records.insert(task.index, record);
        result
    }
}
