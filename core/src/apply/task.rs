//! Task transitions, and their effects: on the job's state and completion, on the index of pending
//! jobs, and on the arrays with a per-index dependency on that job.

use super::Context;
use crate::event::Event;
use crate::state::{Job, State, TaskPhase, TaskStatus, Timer};
use yard_common::ExitCause;
use yard_common::id::{JobId, NodeId, TaskRange};
use yard_common::state::TaskState;

/// The status of the per-index dependencies (`after.each`) of a range of tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexDependencyStatus {
    /// All dependencies succeeded.
    Satisfied,
    /// Some dependencies have not finished.
    Unfinished,
    /// A dependency failed or was cancelled.
    Failed,
}

impl State {
    /// Sets the status of a range of tasks, which must currently all have the same status. Emits an
    /// event if their state changes.
    pub(super) fn set_task_status(
        &mut self,
        context: &mut Context,
        id: JobId,
        tasks: TaskRange,
        new_status: TaskStatus,
    ) {
        let job = &mut self.jobs[id];
        let old_state = job.tasks.get(tasks.first).map(|status| status.phase.state());
        job.tasks.set(tasks, new_status);
        let new_state = new_status.phase.state();
        job.update_trials_and_workers(tasks, new_state);
        if old_state != Some(new_state) {
            context.events.push(Event::TaskStateChanged {
                job: id,
                tasks,
                state: new_state,
                cause: new_status.cause,
            });
        }
        if !matches!(new_state, TaskState::Queued | TaskState::Backoff) {
            self.end_repairs(id, tasks);
        }
        self.update_resume_records_for_state(id, tasks, new_state);
        if new_state.is_terminal() {
            context.finished_tasks.push((id, tasks));
            self.drop_holds(id, tasks);
            self.prune_checkpoints(id, tasks);
        }
        context.mark_job_for_update(id);
    }

    /// Moves the tasks in `range` whose phase satisfies `should_move` to `phase`. Returns the
    /// number of tasks moved.
    pub(super) fn move_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
        should_move: impl Fn(TaskPhase) -> bool,
        phase: TaskPhase,
        cause: Option<ExitCause>,
    ) -> u32 {
        let mut next_index = range.first;
        let mut moved_count = 0;
        while let Some((same_status_tasks, status)) =
            self.jobs[id].tasks.first_range_within(next_index, range.end())
        {
            next_index = same_status_tasks.end();
            if should_move(status.phase) {
                let cause = cause.or(status.cause);
                self.set_task_status(
                    context,
                    id,
                    same_status_tasks,
                    TaskStatus { phase, cause, ..status },
                );
                moved_count += same_status_tasks.len;
            }
        }
        moved_count
    }

    /// Blocks a job's tasks that are queued or in back-off. Returns the number of tasks blocked.
    pub(super) fn block_tasks(&mut self, context: &mut Context, id: JobId) -> u32 {
        let range = self.jobs[id].tasks.range();
        let is_waiting = |phase| matches!(phase, TaskPhase::Queued | TaskPhase::Backoff(_));
        self.move_tasks(context, id, range, is_waiting, TaskPhase::Blocked, None)
    }

    /// Queues the blocked tasks of a range, unless they still have a reason to wait. Fails those
    /// whose per-index dependency has failed. Returns the number of tasks moved.
    pub(super) fn unblock_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
    ) -> u32 {
        self.await_started_namesake(id);
        let job = &self.jobs[id];
        if job.search.is_some() {
            return self.queue_trials(context, id, range);
        }
        let may_start = !job.blockers.is_blocking();
        if job.compiled.dependencies.per_index.is_empty() {
            return if may_start { self.queue_blocked_tasks(context, id, range) } else { 0 };
        }
        let mut moved_count = 0;
        for (subrange, dependency_status) in self.split_by_dependencies(job, range) {
            let is_blocked = |phase| phase == TaskPhase::Blocked;
            moved_count += match dependency_status {
                IndexDependencyStatus::Satisfied if may_start => {
                    self.queue_blocked_tasks(context, id, subrange)
                }
                IndexDependencyStatus::Failed => {
                    let cause = Some(ExitCause::DependencyFailed);
                    self.move_tasks(context, id, subrange, is_blocked, TaskPhase::Failed, cause)
                }
                IndexDependencyStatus::Satisfied | IndexDependencyStatus::Unfinished => 0,
            };
        }
        moved_count
    }

    /// Queues the blocked tasks of a range. A task that waits for a diagnosis goes into backoff
    /// instead. Returns the number of tasks moved.
    pub(super) fn queue_blocked_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
    ) -> u32 {
        let undiagnosed_count = self.move_undiagnosed_tasks_to_backoff(context, id, range);
        let is_blocked = |phase| phase == TaskPhase::Blocked;
        undiagnosed_count + self.move_tasks(context, id, range, is_blocked, TaskPhase::Queued, None)
    }

    /// Splits a range by the status of its per-index dependencies.
    fn split_by_dependencies(
        &self,
        job: &Job,
        range: TaskRange,
    ) -> Vec<(TaskRange, IndexDependencyStatus)> {
        let mut subranges = vec![(range, IndexDependencyStatus::Satisfied)];
        for dependency_id in &job.compiled.dependencies.per_index {
            let Some(dependency) = self.jobs.get(*dependency_id) else { continue };
            let mut refined_subranges = Vec::with_capacity(subranges.len());
            for (subrange, status_so_far) in subranges {
                for (tasks, task_status) in dependency.tasks.within(subrange) {
                    let combined_status = match task_status.phase.state() {
                        TaskState::Succeeded => status_so_far,
                        TaskState::Failed | TaskState::Cancelled => IndexDependencyStatus::Failed,
                        TaskState::Blocked
                        | TaskState::Queued
                        | TaskState::Backoff
                        | TaskState::Preparing
                        | TaskState::Running
                        | TaskState::Stopping => match status_so_far {
                            IndexDependencyStatus::Failed => IndexDependencyStatus::Failed,
                            IndexDependencyStatus::Satisfied
                            | IndexDependencyStatus::Unfinished => {
                                IndexDependencyStatus::Unfinished
                            }
                        },
                    };
                    refined_subranges.push((tasks, combined_status));
                }
            }
            subranges = refined_subranges;
        }
        subranges
    }

    /// Propagates all task transitions of this command to their jobs and dependents.
    pub(super) fn propagate_task_changes(&mut self, context: &mut Context) {
        loop {
            if let Some((id, finished_tasks)) = context.finished_tasks.pop() {
                for dependent in self.dependents_of(id) {
                    let depends_per_index = self
                        .jobs
                        .get(dependent)
                        .is_some_and(|job| job.compiled.dependencies.per_index.contains(&id));
                    if depends_per_index {
                        self.unblock_tasks(context, dependent, finished_tasks);
                    }
                }
            } else if let Some(id) = context.jobs_to_update.pop() {
                self.update_job_from_tasks(context, id);
            } else {
                return;
            }
        }
    }

    /// The unfinished jobs that depend on a job.
    pub(super) fn dependents_of(&self, id: JobId) -> Vec<JobId> {
        let range = (id, JobId(0))..=(id, JobId(u64::MAX));
        self.dependents.range(range).map(|((_, dependent), ())| *dependent).collect()
    }

    /// Derives a job's state from its tasks. Lists the job as pending while it has a queued task.
    fn update_job_from_tasks(&mut self, context: &mut Context, id: JobId) {
        if self.jobs.get(id).is_some_and(|job| job.compiled.is_search_or_batch()) {
            self.promote_or_cancel_trials(context, id);
            self.update_batch_scoring(context, id);
        }
        if !self.jobs.contains(id) {
            return;
        }
        self.update_wait_clock(id);
        let job = &self.jobs[id];
        let pending_key = job.pending_key(id);
        let has_queued_tasks = job.tasks.counts().in_state(TaskState::Queued) > 0;
        if !has_queued_tasks {
            self.pending_jobs.remove(&pending_key);
        } else if !self.pending_jobs.contains(&pending_key) {
            self.pending_jobs.insert(pending_key, ());
        }
        let old_state = job.state;
        let new_state = job.derived_state();
        if old_state != new_state {
            assert!(
                old_state.may_become(new_state),
                "job {id}: {old_state} may not become {new_state}"
            );
            self.jobs[id].state = new_state;
            context.events.push(Event::JobStateChanged { job: id, state: new_state });
            if new_state.is_terminal() {
                self.finish_job(context, id);
                return;
            }
        }
        self.enforce_array_failure_limit(context, id);
    }

    /// Cancels the unstarted tasks of an array with too many failures. Running tasks continue.
    fn enforce_array_failure_limit(&mut self, context: &mut Context, id: JobId) {
        if self.jobs[id].has_reached_failure_limit() {
            self.cancel_unstarted_tasks(context, id);
        }
    }

    /// Records that a job has finished, releases its quota, and unregisters it as a dependent of
    /// other jobs. Sets timers so that the jobs that depend on it are checked again.
    fn finish_job(&mut self, context: &mut Context, id: JobId) {
        let now_ms = context.now_ms;
        let finished_at = self.clock;
        let job = &mut self.jobs[id];
        let dependencies: Vec<_> = job.awaited_jobs().collect();
        job.finished_at = Some(finished_at);
        job.failures_by_node = None;
        job.wait_clock = None;
        job.operator_locks = None;
        let earliest_start_at_ms = std::mem::take(&mut job.blockers).earliest_start_at_ms;
        let quota_subjects = State::quota_subjects(job);
        let quota_usage = job.quota_usage();
        if earliest_start_at_ms > 0 {
            self.timers.cancel(earliest_start_at_ms, Timer::NotBefore(id));
        }
        self.quota_table.subtract(&quota_subjects, &quota_usage);
        self.index_finished_job(id);
        for dependency in dependencies {
            self.dependents.remove(&(dependency, id));
            self.update_job_evictability(dependency);
        }
        for dependent in self.dependents_of(id) {
            self.timers.set(now_ms, Timer::Dependency(dependent));
        }
    }

    /// Drops the scheduler's holds that include a node which is being removed.
    pub(super) fn drop_holds_on_node(&mut self, node: NodeId) {
        let holds = self.scheduler_holds.iter();
        let holds_on_node = holds.filter(|(_, hold)| hold.nodes.contains(&node));
        let keys: Vec<_> = holds_on_node.map(|(key, _)| *key).collect();
        for key in keys {
            self.scheduler_holds.remove(&key);
        }
    }

    /// Drops the scheduler's holds for these tasks, which no longer wait for resources.
    pub(super) fn drop_holds(&mut self, id: JobId, tasks: TaskRange) {
        if self.scheduler_holds.is_empty() {
            return;
        }
        let range = (id, tasks.first)..(id, tasks.end());
        let keys: Vec<_> = self.scheduler_holds.range(range).map(|(key, _)| *key).collect();
        for key in keys {
            self.scheduler_holds.remove(&key);
        }
    }
}
