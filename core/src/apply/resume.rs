//! Restarts the tasks of jobs with `auto_resume` (docs/adr/hangs.md).
//!
//! Apply cannot read logs. So a task whose ranks failed waits in backoff until the leader has
//! diagnosed the error, and only then is restarted or left to its retry policy. If a user has
//! suspended the job or put it on hold, the task is blocked instead. Its wait then has no time
//! limit until the job is released.

use super::Context;
use crate::command::Object;
use crate::feature;
use crate::limits::{DIAGNOSIS_TIMEOUT_MS, PROGRESS_RUNTIME_MS_MIN, RESUME_RECORDS_SOFT_MAX};
use crate::resume::{ResumeDecision, ResumeRecord, UndiagnosedAttempt, needs_diagnosis};
use crate::retry::{self, RetryCounts, RetryVerdict};
use crate::state::{State, TaskPhase, Timer};
use crate::watchdog::{Diagnosis, Hang, Pace};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskId, TaskIndex, TaskRange};
use yard_common::state::{NodeState, TaskState};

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
    /// instead if a rule of `retry.on` matches the cause, except after an uncertain hang.
    pub(super) fn may_auto_resume(&self, ended: &EndedAttempt<'_>) -> bool {
        let EndedAttempt { task, cause, .. } = *ended;
        let job = &self.jobs[task.job];
        let has_rule = || job.compiled.retry.rules.iter().any(|rule| rule.pattern.matches(cause));
        job.compiled.auto_resumes()
            && (cause == ExitCause::Stalled || needs_diagnosis(cause))
            && (self.was_restarted_on_suspicion(ended) || !has_rule())
            && job.can_store_resume_record(task.index)
    }

    /// Whether the watchdog has stopped an attempt that the job's own settings would let continue.
    fn was_restarted_on_suspicion(&self, ended: &EndedAttempt<'_>) -> bool {
        ended.cause == ExitCause::Stalled
            && ended.hang.is_some_and(|hang| hang.uncertain_marker.is_some())
            && self.jobs[ended.task.job].compiled.stall_timeout_ms.is_none()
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
        let mut failed = UndiagnosedAttempt { attempt, allocation, checkpoint_step, saves: None };
        if self.feature_level >= feature::replay::RESUME_RULES {
            failed.saves = self.saves_of(task, attempt, allocation);
            self.extend_failure_streak(task, allocation, runtime_ms);
        }
        if cause != ExitCause::Stalled {
            self.update_resume_record(task, |record| record.undiagnosed = Some(failed));
            return Some(RetryVerdict::Retry { delay_ms: DIAGNOSIS_TIMEOUT_MS, counts });
        }
        let diagnosis = Diagnosis::of_hang(hang);
        let restart = RetryVerdict::Retry { delay_ms: 0, counts };
        if self.was_restarted_on_suspicion(ended) {
            self.update_resume_record(task, |record| {
                record.record_uncertain_hang(attempt, diagnosis, failed.saves);
            });
            return Some(restart);
        }
        (self.decide_resume(task, failed, diagnosis) == ResumeDecision::Resume).then_some(restart)
    }

    fn decide_resume(
        &mut self,
        task: TaskId,
        failed: UndiagnosedAttempt,
        diagnosis: Diagnosis,
    ) -> ResumeDecision {
        let has_rules = self.feature_level >= feature::replay::RESUME_RULES;
        let UndiagnosedAttempt { attempt, checkpoint_step, saves, .. } = failed;
        self.update_resume_record(task, |record| {
            if has_rules {
                record.record_failure(attempt, diagnosis, saves)
            } else {
                record.record_failure_by_legacy_rules(attempt, diagnosis, checkpoint_step)
            }
        })
    }

    /// Adds the nodes of a gang that has just failed to its task's streak.
    fn extend_failure_streak(&mut self, task: TaskId, id: AllocationId, runtime_ms: u64) {
        let Some(allocation) = self.allocations.get(id) else { return };
        if self.jobs[task.job].compiled.shape.is_single_node() {
            return;
        }
        let mut nodes: Vec<_> = allocation.assignments.iter().map(|it| it.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let pool = nodes.iter().find_map(|node| self.nodes.get(*node)).map(|node| node.pool);
        let free_nodes = self.nodes.iter().filter(|(id, node)| {
            let is_usable = node.state == NodeState::Up && !node.is_cordoned;
            let is_spare = || allocation.spares().iter().any(|spare| spare.node == *id);
            is_usable && Some(node.pool) == pool && (node.allocations.is_empty() || is_spare())
        });
        let free_node_count = free_nodes.take(nodes.len()).count() as u32;
        self.update_resume_record(task, |record| {
            record.streak.get_or_insert_default().add(nodes, runtime_ms, free_node_count);
        });
    }

    /// Stores the pace of a running task. In an array, only tasks that have failed get a record.
    pub(super) fn on_pace(&mut self, task: TaskId, pace: Pace) {
        let job = &self.jobs[task.job];
        if job.compiled.auto_resumes()
            && (job.compiled.array.is_none() || job.resume_record(task.index).is_some())
        {
            self.update_resume_record(task, |record| record.record_pace(pace));
        }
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
            return self
                .record_culprit(context, task.job, diagnosis, /* is_confirmed */ false);
        };
        let decision = self.decide_resume(task, undiagnosed, diagnosis.clone());
        // An error that repeats at the same training step is the program's fault, so no node is
        // blamed for it.
        if decision != ResumeDecision::Repeated {
            let is_confirmed = self.is_culprit_confirmed(task, attempt);
            self.record_culprit(context, task.job, diagnosis, is_confirmed);
        }
        self.end_wait_for_diagnosis(context, task, decision);
        self.leave_suspect_nodes(context.now_ms, task, diagnosis);
        context.emit_changed(Object::Job(task.job));
    }

    /// Counts a hang against its culprit's node, if the attempt had to be stopped. A hang that ends
    /// in an error is counted when that error is diagnosed.
    pub(super) fn blame_hang(
        &mut self,
        context: &mut Context,
        task: TaskId,
        attempt: AttemptNumber,
        cause: ExitCause,
        hang: &Hang,
    ) {
        let record = self.jobs[task.job].resume_record(task.index);
        let last_failure = record.and_then(|record| record.last_failure.as_ref());
        let is_program_at_fault =
            last_failure.is_some_and(|failure| failure.decision == ResumeDecision::Repeated);
        let was_stopped =
            matches!(cause, ExitCause::Stalled | ExitCause::TimedOut | ExitCause::Cancelled);
        if was_stopped && !is_program_at_fault {
            let diagnosis = Diagnosis::of_hang(Some(hang));
            let is_confirmed = self.is_culprit_confirmed(task, attempt);
            self.record_culprit(context, task.job, &diagnosis, is_confirmed);
            self.leave_suspect_nodes(context.now_ms, task, &diagnosis);
        }
    }

    /// Whether the failure of `attempt` has confirmed the suspicion of its culprit's node.
    fn is_culprit_confirmed(&self, task: TaskId, attempt: AttemptNumber) -> bool {
        let record = self.jobs[task.job].resume_record(task.index);
        let streak =
            record.filter(|it| it.has_diagnosed(attempt)).and_then(|it| it.streak.as_ref());
        streak.is_some_and(|streak| streak.is_culprit_confirmed)
    }

    /// Removes the nodes that the next attempt should avoid from the task's repair, so that the
    /// scheduler searches for replacements. If none is free, the gang may get the same nodes again.
    fn leave_suspect_nodes(&mut self, now_ms: u64, task: TaskId, diagnosis: &Diagnosis) {
        let Some(mut repair) = self.repairs.get(&task).cloned() else { return };
        let incident_count =
            |node| self.nodes.get(node).map_or(0, |node| node.recent_incidents(now_ms).count());
        let has_spare = !repair.spares.is_empty();
        let record = self.jobs[task.job].resume_record(task.index);
        let streak = record.and_then(|record| record.streak.as_ref());
        let mut leaving_nodes = streak.map(|it| it.leaving_nodes.clone()).unwrap_or_default();
        if self.feature_level < feature::replay::RESUME_RULES {
            let culprit = diagnosis.culprit.as_ref().map(|culprit| culprit.node);
            let incidents_to_replace = if has_spare { 1 } else { 2 };
            leaving_nodes.extend(culprit.filter(|it| incident_count(*it) >= incidents_to_replace));
        } else if leaving_nodes.is_empty() {
            let culprit = diagnosis.suspected_node();
            leaving_nodes.extend(culprit.filter(|node| has_spare || incident_count(*node) > 1));
        }
        if leaving_nodes.is_empty() {
            return;
        }
        for (_, node) in &mut repair.assignments {
            node.take_if(|node| leaving_nodes.contains(node));
        }
        self.repairs.insert(task, repair);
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
            || state == TaskState::Blocked && self.feature_level >= feature::replay::HELD_DIAGNOSES;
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
