//! Commands with which owners and operators change jobs.

use super::Context;
use super::validation::at_most_bytes;
use crate::command::{Actor, Adjust, Envelope, JobCommand, Object, Rejection, Reply, Stamp};
use crate::detail;
use crate::feature;
use crate::limits::REASON_BYTES_MAX;
use crate::mutant;
use crate::state::{Cancel, Phase, State};
use yard_common::ExitCause;
use yard_common::id::{JobId, LeaderId, MemberId, TaskIndex, TaskRange};

impl State {
    pub(super) fn run_job(
        &mut self,
        context: &mut Context,
        command: &JobCommand,
    ) -> Result<Reply, Rejection> {
        match command {
            JobCommand::Submit(submit) => {
                let request_id = context
                    .request
                    .ok_or_else(|| Rejection::invalid("request", detail::missing_request_id()))?;
                let owner = context.user()?;
                self.submit(context, owner, request_id, submit)
            }
            JobCommand::Replace { job, revision, new: replacement } => {
                self.replace(context, *job, *revision, replacement)
            }
            JobCommand::Adjust { job, change } => self.adjust(context, *job, change),
            JobCommand::Cancel { job, tasks, reason } => {
                self.end_tasks(context, *job, *tasks, reason, ExitCause::Cancelled)
            }
            JobCommand::Requeue { job, tasks } => {
                self.end_tasks(context, *job, *tasks, "", ExitCause::Requeued)
            }
            JobCommand::Hold { job, reason } => self.hold(context, *job, reason),
            JobCommand::Release(job) => self.release(context, *job),
            JobCommand::Suspend { job, reason } => self.suspend(context, *job, reason),
            JobCommand::Resume(job) => self.resume(context, *job),
            JobCommand::Interact { job, task, .. } => self.interact(*job, *task),
            JobCommand::AdvanceSearch { job, revision, draws } => {
                self.advance_search(context, *job, *revision, draws)
            }
            JobCommand::Remove(job) => self.remove(context, *job),
        }
    }

    /// Fails unless the job exists and is unfinished.
    fn check_unfinished(&self, id: JobId) -> Result<(), Rejection> {
        let job = self.jobs.get(id).ok_or(Rejection::NotFound(Object::Job(id)))?;
        if job.state.is_terminal() {
            return Err(Rejection::WrongState(Object::Job(id), detail::job_finished(job.state)));
        }
        Ok(())
    }

    /// Changes a job's priority, time limit or `array.max_running`.
    fn adjust(
        &mut self,
        context: &mut Context,
        id: JobId,
        change: &Adjust,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        let job = &self.jobs[id];
        let queue = job.queue;
        let pending_key = job.place(id);
        if let Some(priority) = change.priority {
            self.check_priority(queue, priority)?;
        }
        // The outer `None` keeps the time limit. The inner `None`, requested as 0, removes it.
        let new_limit_ms = change.time_limit_ms.map(|limit_ms| (limit_ms > 0).then_some(limit_ms));
        if let Some(limit_ms) = new_limit_ms {
            self.check_time_limit(queue, limit_ms)?;
        }
        if change.running_max.is_some() && job.plan.array.is_none() {
            return Err(Rejection::invalid("array.max_running", detail::not_an_array()));
        }
        self.pending.remove(&pending_key);
        let job = &mut self.jobs[id];
        job.revision += 1;
        let compiled = job.plan.make_mut();
        compiled.priority = change.priority.unwrap_or(compiled.priority);
        if let (Some(array), Some(running_max)) = (&mut compiled.array, change.running_max) {
            array.running_max = (running_max > 0).then_some(running_max);
        }
        if let Some(limit_ms) = new_limit_ms {
            self.move_time_limit(context, id, limit_ms);
        }
        if change.running_max.is_some() {
            self.reclaim_for_throttle(context, id);
        }
        context.changed(Object::Job(id));
        context.touch(id);
        Ok(Reply::Done)
    }

    /// Changes a job's time limit, and moves the deadlines of its running attempts accordingly.
    fn move_time_limit(&mut self, context: &mut Context, id: JobId, limit_ms: Option<u64>) {
        let old_limit_ms = self.jobs[id].plan.time_limit_ms;
        self.jobs[id].plan.make_mut().time_limit_ms = limit_ms;
        let tasks = self.jobs[id].tasks.iter();
        let mut running_allocations: Vec<_> = tasks
            .filter_map(|(_, status)| match status.phase {
                Phase::Running(allocation) => Some(allocation),
                Phase::Blocked
                | Phase::Queued
                | Phase::Backoff(_)
                | Phase::Preparing(_)
                | Phase::Stopping(_)
                | Phase::Succeeded
                | Phase::Failed
                | Phase::Cancelled => None,
            })
            .collect();
        running_allocations.dedup();
        for allocation in running_allocations {
            self.shift_time_limit(allocation, old_limit_ms, limit_ms);
            if self.feature_level >= feature::NODE_FAULTS {
                // The nodes also enforce the limit, so they need the new one.
                self.push_desired(context, allocation);
            }
        }
    }

    /// Cancels or requeues tasks, depending on `cause`. Both stop running tasks; a cancel also
    /// finishes pending ones.
    fn end_tasks(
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
            let actor = context.actor;
            let reason = reason.into();
            self.jobs[id].note_cancel(Cancel { tasks: range, by: actor, reason });
        }
        context.changed(Object::Job(id));
        Ok(Reply::Tasks(affected_count))
    }

    pub(super) fn hold(
        &mut self,
        context: &mut Context,
        id: JobId,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        check_reason(reason)?;
        self.jobs[id].waits.held = Some(reason.into());
        context.changed(Object::Job(id));
        if mutant!("hold_ignored") {
            return Ok(Reply::Tasks(0));
        }
        self.reclaim_job(context, id);
        Ok(Reply::Tasks(self.block_tasks(context, id)))
    }

    fn release(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        if self.jobs[id].waits.held.is_none() {
            return Err(Rejection::WrongState(Object::Job(id), detail::not_held()));
        }
        self.jobs[id].waits.held = None;
        context.changed(Object::Job(id));
        let range = self.jobs[id].tasks.range();
        Ok(Reply::Tasks(self.unblock_tasks(context, id, range)))
    }

    fn suspend(
        &mut self,
        context: &mut Context,
        id: JobId,
        reason: &str,
    ) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        check_reason(reason)?;
        self.jobs[id].waits.suspended = Some(reason.into());
        let blocked_count = self.block_tasks(context, id);
        let range = self.jobs[id].tasks.range();
        let stopped_count = self.stop_tasks(context, id, range, ExitCause::Suspended);
        context.changed(Object::Job(id));
        Ok(Reply::Tasks(blocked_count + stopped_count))
    }

    fn resume(&mut self, context: &mut Context, id: JobId) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        if self.jobs[id].waits.suspended.is_none() {
            return Err(Rejection::WrongState(Object::Job(id), detail::not_suspended()));
        }
        self.jobs[id].waits.suspended = None;
        context.changed(Object::Job(id));
        let range = self.jobs[id].tasks.range();
        Ok(Reply::Tasks(self.unblock_tasks(context, id, range)))
    }

    /// Admits an exec session next to a task's ranks. The agent decides which attempt the session
    /// joins, and whether that attempt is running yet.
    fn interact(&self, id: JobId, task: TaskIndex) -> Result<Reply, Rejection> {
        self.check_unfinished(id)?;
        let tasks = self.jobs[id].tasks.range();
        if !tasks.contains(task) {
            return Err(Rejection::invalid("task", detail::tasks_out_of_range(task, tasks)));
        }
        Ok(Reply::Job(id))
    }

    /// A copy of the state in which a job is neither held nor suspended, for dry runs.
    #[must_use]
    pub fn as_if_released(&self, id: JobId) -> State {
        let mut copy = self.clone();
        let leader = LeaderId { term: 0, member: MemberId(0) };
        let stamp = Stamp { cluster_ms: self.now_ms(), ..Stamp::default() };
        let envelope = Envelope { actor: Actor::Leader, leader, stamp, request: None };
        let mut context = Context::new(self.applied, &envelope);
        copy.jobs[id].waits.held = None;
        copy.jobs[id].waits.suspended = None;
        let range = copy.jobs[id].tasks.range();
        copy.unblock_tasks(&mut context, id, range);
        copy.settle_jobs(&mut context);
        copy
    }

    /// Re-evaluates the dependencies of a job on whole other jobs, as opposed to their single
    /// tasks. Its tasks are unblocked, keep waiting, or fail.
    pub(super) fn resolve_dependencies(&mut self, context: &mut Context, id: JobId) {
        let Some(job) = self.jobs.get(id).filter(|job| !job.state.is_terminal()) else { return };
        let dependencies = job.plan.after.whole();
        // Whether each dependency is satisfied; `None` while its job is unfinished.
        let outcomes: Vec<_> =
            dependencies.map(|(other_job, required)| self.satisfies(other_job, required)).collect();
        let range = job.tasks.range();
        if outcomes.contains(&Some(false)) {
            let cause = Some(ExitCause::DependencyFailed);
            let is_pending = |phase: Phase| phase.state().is_pending();
            self.move_tasks(context, id, range, is_pending, Phase::Failed, cause);
            return;
        }
        let unresolved_count = outcomes.iter().filter(|outcome| outcome.is_none()).count();
        let unresolved_count = u32::try_from(unresolved_count).unwrap_or(u32::MAX);
        if self.jobs[id].waits.jobs != unresolved_count {
            self.jobs[id].waits.jobs = unresolved_count;
        }
        if unresolved_count == 0 {
            self.unblock_tasks(context, id, range);
        }
    }

    /// Queues the consecutive tasks from `first_task` on whose back-off has expired.
    pub(super) fn end_backoff(&mut self, context: &mut Context, id: JobId, first_task: u32) {
        let Some(job) = self.jobs.get(id) else { return };
        let tasks_end = job.tasks.range().end();
        if first_task >= tasks_end {
            return;
        }
        let now_ms = context.now_ms;
        let is_due = |phase: Phase| matches!(phase, Phase::Backoff(at_ms) if at_ms <= now_ms);
        let statuses = job.tasks.within(TaskRange::between(first_task, tasks_end));
        let last_due = statuses.take_while(|(_, status)| is_due(status.phase)).last();
        if let Some((last_due_range, _)) = last_due {
            let due_tasks = TaskRange::between(first_task, last_due_range.end());
            self.move_tasks(context, id, due_tasks, |_| true, Phase::Queued, None);
        }
    }
}

fn check_reason(reason: &str) -> Result<(), Rejection> {
    at_most_bytes("reason", reason.as_bytes(), REASON_BYTES_MAX)
}
