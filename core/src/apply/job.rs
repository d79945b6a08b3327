//! Commands that change jobs, and the end of a job's wait for its dependencies or for a back-off.
//!
//! An operator's hold or suspension may be *locked*, so that the job's owner cannot change or undo
//! it. `check_unlocked` passes if there is no lock, or if the actor may override it: see
//! `sharing/operator_locks.rs`.

use super::Context;
use super::validation::check_max_bytes;
use crate::command::{Actor, Envelope, JobCommand, Object, Rejection, Reply, Stamp};
use crate::detail;
use crate::limits::REASON_BYTES_MAX;
use crate::mutant;
use crate::sharing::Lockable;
use crate::state::{CancelRecord, State, TaskPhase};
use yard_common::ExitCause;
use yard_common::id::{JobId, LeaderId, MemberId, TaskIndex, TaskRange};

impl State {
    pub(super) fn apply_job_command(
        &mut self,
        context: &mut Context,
        command: &JobCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            JobCommand::Submit(submit) => {
                let request_id = context
                    .request_id
                    .ok_or_else(|| Rejection::invalid("request", detail::missing_request_id()))?;
                let owner = context.require_user()?;
                self.submit_job(context, owner, request_id, submit)
            }
            JobCommand::Replace { job, revision, replacement } => {
                self.replace_job(context, *job, *revision, replacement)
            }
            JobCommand::Adjust { job, adjustment } => self.adjust_job(context, *job, adjustment),
            JobCommand::Cancel { job, tasks, reason } => {
                self.cancel_or_requeue_tasks(context, *job, *tasks, reason, ExitCause::Cancelled)
            }
            JobCommand::Requeue { job, tasks } => {
                let reason = "";
                self.cancel_or_requeue_tasks(context, *job, *tasks, reason, ExitCause::Requeued)
            }
            JobCommand::Hold { job, reason } => self.hold_job(context, *job, reason),
            JobCommand::Release(job) => self.release_job(context, *job),
            JobCommand::Suspend { job, reason } => self.suspend_job(context, *job, reason),
            JobCommand::Resume(job) => self.resume_job(context, *job),
            JobCommand::Interact { job, task, .. } => self.check_interaction(*job, *task),
            JobCommand::AdvanceSearch { job, revision, trial_parameters } => {
                self.assign_trial_parameters(context, *job, *revision, trial_parameters)
            }
            JobCommand::Remove(job) => self.remove_job(context, *job),
            JobCommand::Protect { job, revision, spec, policy } => {
                self.protect_job(context, (*job, *revision), spec, *policy)
            }
            JobCommand::Kill { job, tasks } => self.kill_attempts_of_tasks(context, *job, *tasks),
        }
    }

    /// Fails unless the job exists and is unfinished.
    pub(super) fn check_unfinished(&self, id: JobId) -> Result<(), Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        if job.state.is_terminal() {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_finished(job.state)));
        }
        Ok(())
    }

    /// Cancels or requeues tasks, depending on `cause`. Both stop running tasks; a cancel also
    /// finishes pending ones.
    fn cancel_or_requeue_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        tasks: Option<TaskRange>,
        reason: &str,
        cause: ExitCause,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        check_reason(reason)?;
        let job_tasks = self.jobs[id].tasks.range();
        let range = tasks.unwrap_or(job_tasks);
        if range.len == 0 || range.first < job_tasks.first || range.end() > job_tasks.end() {
            return Err(Rejection::invalid("tasks", detail::tasks_out_of_range(range, job_tasks)));
        }
        let affected_count = self.stop_tasks(context, id, range, cause);
        if cause == ExitCause::Cancelled && affected_count > 0 {
            let cancelled_by = context.actor;
            let reason = reason.into();
            self.jobs[id].record_cancellation(CancelRecord { tasks: range, cancelled_by, reason });
        } else if affected_count > 0 {
            self.end_turn_if_actor_is_owner(context, id);
        }
        context.emit_changed(Object::Job(id));
        Ok(Reply::AffectedTaskCount(affected_count))
    }

    /// Called after a command has stopped tasks that may run again, as a requeue or a suspension
    /// does. If the command came from the job's owner, ends the job's turn: the job moves to the
    /// back of its queue. Without this rule, owners could renew their time limits by restarting
    /// their own jobs.
    fn end_turn_if_actor_is_owner(&mut self, context: &Context, id: JobId) {
        if context.actor == Actor::User(self.jobs[id].owner) {
            self.move_to_back_if_all_tasks_ran(id);
        }
    }

    /// Applies `yard hold`, which is unrelated to the scheduler's holds. The job's pending tasks
    /// are blocked, and those that are placed but have not started are recalled (taken back from
    /// their nodes).
    pub(super) fn hold_job(
        &mut self,
        context: &mut Context,
        id: JobId,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        check_reason(reason)?;
        self.check_unlocked(context.actor, id, Lockable::Hold)?;
        self.lock(context.actor, id, Lockable::Hold);
        self.jobs[id].blockers.hold_reason = Some(reason.into());
        context.emit_changed(Object::Job(id));
        if mutant!("user_hold_ignored") {
            return Ok(Reply::AffectedTaskCount(0));
        }
        self.recall_job_tasks(context, id);
        Ok(Reply::AffectedTaskCount(self.block_tasks(context, id)))
    }

    /// Applies `yard release`, which reverses `yard hold`.
    fn release_job(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        if self.jobs[id].blockers.hold_reason.is_none() {
            return Err(Rejection::WrongState(Object::Job(id), detail::not_held()));
        }
        self.check_unlocked(context.actor, id, Lockable::Hold)?;
        self.unlock(id, Lockable::Hold);
        self.jobs[id].blockers.hold_reason = None;
        context.emit_changed(Object::Job(id));
        let range = self.jobs[id].tasks.range();
        Ok(Reply::AffectedTaskCount(self.unblock_tasks(context, id, range)))
    }

    /// Blocks a job's pending tasks and stops its running ones, until the job is resumed.
    fn suspend_job(
        &mut self,
        context: &mut Context,
        id: JobId,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        check_reason(reason)?;
        self.check_unlocked(context.actor, id, Lockable::Suspension)?;
        self.lock(context.actor, id, Lockable::Suspension);
        self.jobs[id].blockers.suspend_reason = Some(reason.into());
        let blocked_count = self.block_tasks(context, id);
        let range = self.jobs[id].tasks.range();
        let stopped_count = self.stop_tasks(context, id, range, ExitCause::Suspended);
        if stopped_count > 0 {
            self.end_turn_if_actor_is_owner(context, id);
        }
        context.emit_changed(Object::Job(id));
        Ok(Reply::AffectedTaskCount(blocked_count + stopped_count))
    }

    fn resume_job(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        if self.jobs[id].blockers.suspend_reason.is_none() {
            return Err(Rejection::WrongState(Object::Job(id), detail::not_suspended()));
        }
        self.check_unlocked(context.actor, id, Lockable::Suspension)?;
        self.unlock(id, Lockable::Suspension);
        self.jobs[id].blockers.suspend_reason = None;
        context.emit_changed(Object::Job(id));
        let range = self.jobs[id].tasks.range();
        Ok(Reply::AffectedTaskCount(self.unblock_tasks(context, id, range)))
    }

    /// Checks that a job is unfinished and has this task, before a user opens an exec session in
    /// the task, forwards a port to it or requests a checkpoint from it. The agent decides which
    /// attempt that applies to, and whether that attempt is running yet.
    fn check_interaction(&self, id: JobId, task: TaskIndex) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        let tasks = self.jobs[id].tasks.range();
        if !tasks.contains(task) {
            return Err(Rejection::invalid("task", detail::tasks_out_of_range(task, tasks)));
        }
        Ok(Reply::Job(id))
    }

    /// A copy of the state in which a job is neither on hold nor suspended, for dry runs.
    #[must_use]
    pub fn copy_with_job_released(&self, id: JobId) -> State {
        let mut copy = self.clone();
        let leader = LeaderId { term: 0, member: MemberId(0) };
        let stamp = Stamp { cluster_ms: self.now_ms(), ..Stamp::default() };
        let envelope = Envelope { actor: Actor::Leader, leader, stamp, request_id: None };
        let mut context = Context::new(self.applied_index, &envelope);
        copy.jobs[id].blockers.hold_reason = None;
        copy.jobs[id].blockers.suspend_reason = None;
        let range = copy.jobs[id].tasks.range();
        copy.unblock_tasks(&mut context, id, range);
        copy.propagate_task_changes(&mut context);
        copy
    }

    /// Re-evaluates a job's dependencies on whole jobs: its tasks are unblocked, keep waiting, or
    /// fail. Per-index dependencies, in which a task waits for the task with the same index in
    /// another array, are not handled here.
    pub(super) fn resolve_dependencies(&mut self, context: &mut Context, id: JobId) {
        if self.is_job_finished(id) {
            return;
        }
        self.update_awaited_namesake(id);
        let job = &self.jobs[id];
        let dependencies = job.compiled.dependencies.whole_jobs();
        // Whether each dependency is satisfied; `None` while its job is unfinished.
        let satisfied_flags: Vec<_> = dependencies
            .map(|(other_job, required_outcome)| {
                self.has_finished_with(other_job, required_outcome)
            })
            .collect();
        let range = job.tasks.range();
        if satisfied_flags.contains(&Some(false)) {
            let cause = Some(ExitCause::DependencyFailed);
            let is_pending = |phase: TaskPhase| phase.state().is_pending();
            self.move_tasks(context, id, range, is_pending, TaskPhase::Failed, cause);
            return;
        }
        let unfinished_count =
            satisfied_flags.iter().filter(|is_satisfied| is_satisfied.is_none()).count()
                + usize::from(job.blockers.awaited_namesake.is_some());
        let unfinished_count = u32::try_from(unfinished_count).unwrap_or(u32::MAX);
        if self.jobs[id].blockers.unfinished_dependency_count != unfinished_count {
            self.jobs[id].blockers.unfinished_dependency_count = unfinished_count;
        }
        if unfinished_count == 0 {
            self.unblock_tasks(context, id, range);
        }
    }

    /// Queues the consecutive tasks, starting at `first_task`, whose back-off has expired. A task
    /// that still waits for the diagnosis of its failure is first diagnosed as unknown.
    pub(super) fn end_backoff(&mut self, context: &mut Context, id: JobId, first_task: u32) {
        let Some(job) = self.jobs.get(id) else { return };
        let tasks_end = job.tasks.range().end();
        if first_task >= tasks_end {
            return;
        }
        let now_ms = context.now_ms;
        let is_due =
            |phase: TaskPhase| matches!(phase, TaskPhase::Backoff(at_ms) if at_ms <= now_ms);
        let statuses = job.tasks.within(TaskRange::between(first_task, tasks_end));
        let last_due_entry = statuses.take_while(|(_, status)| is_due(status.phase)).last();
        if let Some((last_due_range, _)) = last_due_entry {
            let due_tasks = TaskRange::between(first_task, last_due_range.end());
            self.on_diagnosis_timeout(context, id, due_tasks);
            self.move_tasks(context, id, due_tasks, is_due, TaskPhase::Queued, None);
        }
    }
}

fn check_reason(reason: &str) -> Result<(), Rejection> {
    check_max_bytes("reason", reason.as_bytes(), REASON_BYTES_MAX)
}
