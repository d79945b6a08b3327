//! Task transitions, and their effects on a job's queue position, state and completion, and on
//! arrays that depend on it per index.

use super::Context;
use crate::event::Event;
use crate::state::{Job, Phase, State, TaskStatus, Timer};
use yard_common::ExitCause;
use yard_common::id::{JobId, NodeId, TaskRange};
use yard_common::state::TaskState;

/// The status of the per-index dependencies (`after.each`) of a range of tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexDependencies {
    /// All dependencies succeeded.
    Satisfied,
    /// Some dependencies have not finished.
    Open,
    /// A dependency failed or was cancelled.
    Impossible,
}

impl State {
    /// Sets the status of a range of tasks that currently share one, and notifies watchers.
    pub(super) fn set_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        run: TaskRange,
        new: TaskStatus,
    ) {
        let job = &mut self.jobs[id];
        let old = job.tasks.get(run.first).map(|status| status.phase.state());
        job.tasks.set(run, new);
        let state = new.phase.state();
        job.update_progress(run, state);
        if old != Some(state) {
            context.events.push(Event::Tasks { job: id, tasks: run, state, cause: new.cause });
        }
        if !matches!(state, TaskState::Queued | TaskState::Backoff) {
            self.end_repairs(id, run);
        }
        if state.is_terminal() {
            context.ended.push((id, run));
            self.drop_promises(id, run);
            self.forget_checkpoints(id, run);
        }
        context.touch(id);
    }

    /// Moves the tasks in `range` whose phase satisfies `should_move` to `phase`. Returns their
    /// number.
    pub(super) fn move_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
        should_move: impl Fn(Phase) -> bool,
        phase: Phase,
        cause: Option<ExitCause>,
    ) -> u32 {
        let mut from = range.first;
        let mut moved = 0;
        while let Some((run, status)) = self.jobs[id].tasks.next_run(from, range.end()) {
            from = run.end();
            if should_move(status.phase) {
                let cause = cause.or(status.cause);
                self.set_tasks(context, id, run, TaskStatus { phase, cause, ..status });
                moved += run.len;
            }
        }
        moved
    }

    /// Blocks a job's tasks that are queued or in back-off. Returns their number.
    pub(super) fn block_tasks(&mut self, context: &mut Context, id: JobId) -> u32 {
        let range = self.jobs[id].tasks.range();
        let waiting = |phase| matches!(phase, Phase::Queued | Phase::Backoff(_));
        self.move_tasks(context, id, range, waiting, Phase::Blocked, None)
    }

    /// Queues the blocked tasks of a range, unless they still have a reason to wait. Fails those
    /// whose per-index dependency has failed. Returns the number of tasks moved.
    pub(super) fn unblock_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
    ) -> u32 {
        let job = &self.jobs[id];
        if job.search.is_some() {
            return self.queue_trials(context, id, range);
        }
        let may_start = !job.waits.any();
        if job.plan.after.each.is_empty() {
            let blocked = |phase| phase == Phase::Blocked;
            return if may_start {
                self.move_tasks(context, id, range, blocked, Phase::Queued, None)
            } else {
                0
            };
        }
        let mut moved = 0;
        for (part, status) in self.split_by_dependencies(job, range) {
            let blocked = |phase| phase == Phase::Blocked;
            moved += match status {
                IndexDependencies::Satisfied if may_start => {
                    self.move_tasks(context, id, part, blocked, Phase::Queued, None)
                }
                IndexDependencies::Impossible => {
                    let cause = Some(ExitCause::DependencyFailed);
                    self.move_tasks(context, id, part, blocked, Phase::Failed, cause)
                }
                IndexDependencies::Satisfied | IndexDependencies::Open => 0,
            };
        }
        moved
    }

    /// Splits a range by the status of its per-index dependencies.
    fn split_by_dependencies(
        &self,
        job: &Job,
        range: TaskRange,
    ) -> Vec<(TaskRange, IndexDependencies)> {
        let mut parts = vec![(range, IndexDependencies::Satisfied)];
        for other in &job.plan.after.each {
            let Some(other) = self.jobs.get(*other) else { continue };
            let mut next = Vec::with_capacity(parts.len());
            for (part, so_far) in parts {
                for (run, status) in other.tasks.within(part) {
                    let combined = match status.phase.state() {
                        TaskState::Succeeded => so_far,
                        TaskState::Failed | TaskState::Cancelled => IndexDependencies::Impossible,
                        TaskState::Blocked
                        | TaskState::Queued
                        | TaskState::Backoff
                        | TaskState::Preparing
                        | TaskState::Running
                        | TaskState::Stopping => match so_far {
                            IndexDependencies::Impossible => IndexDependencies::Impossible,
                            IndexDependencies::Satisfied | IndexDependencies::Open => {
                                IndexDependencies::Open
                            }
                        },
                    };
                    next.push((run, combined));
                }
            }
            parts = next;
        }
        parts
    }

    /// Propagates all task transitions of this command to their jobs and dependents.
    pub(super) fn settle_jobs(&mut self, context: &mut Context) {
        loop {
            if let Some((id, range)) = context.ended.pop() {
                for waiter in self.waiters_of(id) {
                    let depends_per_index =
                        self.jobs.get(waiter).is_some_and(|job| job.plan.after.each.contains(&id));
                    if depends_per_index {
                        self.unblock_tasks(context, waiter, range);
                    }
                }
            } else if let Some(id) = context.touched.pop() {
                self.settle_job(context, id);
            } else {
                return;
            }
        }
    }

    /// The jobs that wait for a job.
    pub(super) fn waiters_of(&self, id: JobId) -> Vec<JobId> {
        let range = (id, JobId(0))..=(id, JobId(u64::MAX));
        self.dependents.range(range).map(|((_, waiter), ())| *waiter).collect()
    }

    /// Updates a job's queue position and state from its tasks.
    fn settle_job(&mut self, context: &mut Context, id: JobId) {
        if self.jobs.get(id).is_some_and(|job| job.plan.reports_progress()) {
            self.settle_search(context, id);
            self.settle_batch(context, id);
        }
        let Some(job) = self.jobs.get(id) else { return };
        let place = job.place(id);
        let queued = job.tasks.counts().of(TaskState::Queued) > 0;
        if !queued {
            self.pending.remove(&place);
        } else if !self.pending.contains(&place) {
            self.pending.insert(place, ());
        }
        let old = job.state;
        let new = job.derived_state();
        if old != new {
            assert!(old.may_become(new), "job {id}: {old} may not become {new}");
            self.jobs[id].state = new;
            context.events.push(Event::Job { job: id, state: new });
            if new.is_terminal() {
                self.end_job(context, id);
                return;
            }
        }
        self.end_array_that_failed(context, id);
    }

    /// Cancels the unstarted tasks of an array with too many failures. Running tasks continue.
    fn end_array_that_failed(&mut self, context: &mut Context, id: JobId) {
        if self.jobs[id].has_failed_too_often() {
            self.cancel_waiting(context, id);
        }
    }

    /// Releases a finished job's quota and dependencies, and wakes the jobs that wait for it.
    fn end_job(&mut self, context: &mut Context, id: JobId) {
        let now_ms = context.now_ms;
        let stamp = self.clock;
        let job = &mut self.jobs[id];
        job.ended = Some(stamp);
        job.failures = None;
        let until_ms = std::mem::take(&mut job.waits).until_ms;
        let payers = State::payers(job);
        let held = job.holding();
        let waited_for = job.plan.after.clone();
        if until_ms > 0 {
            self.timers.unset(until_ms, Timer::NotBefore(id));
        }
        self.holdings.take_off(&payers, &held);
        self.ended.insert((now_ms, id), ());
        self.update_evictable(id);
        for other in waited_for.all() {
            self.dependents.remove(&(other, id));
            self.update_evictable(other);
        }
        for waiter in self.waiters_of(id) {
            self.timers.set(now_ms, Timer::Dependency(waiter));
        }
    }

    /// Drops the promises that include a node which is being removed.
    pub(super) fn drop_promises_of_node(&mut self, node: NodeId) {
        let promises = self.reservations.iter();
        let on_node = promises.filter(|(_, promise)| promise.nodes.contains(&node));
        let keys: Vec<_> = on_node.map(|(key, _)| *key).collect();
        for key in keys {
            self.reservations.remove(&key);
        }
    }

    /// Drops the promises to tasks that no longer wait.
    pub(super) fn drop_promises(&mut self, id: JobId, tasks: TaskRange) {
        if self.reservations.is_empty() {
            return;
        }
        let range = (id, tasks.first)..(id, tasks.end());
        let keys: Vec<_> = self.reservations.range(range).map(|(key, _)| *key).collect();
        for key in keys {
            self.reservations.remove(&key);
        }
    }
}
