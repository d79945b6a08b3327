//! Stores the scheduler's promised holds, and drops those whose jobs no longer wait. In this file,
//! a *promise* is such a hold, and has nothing to do with leases.

use crate::apply::Context;
use crate::apply::recall::RecallScope;
use crate::sharing::Promise;
use crate::state::State;
use yard_common::id::JobId;
use yard_common::state::TaskState;

impl State {
    /// Replaces the stored promises. Each chain on a promised node ends after its current task,
    /// since the promised start time assumes that the chain's later tasks do not run there.
    pub(in crate::apply) fn store_promises(&mut self, context: &mut Context, promises: &[Promise]) {
        self.set_promises(promises.to_vec());
        let assignments = promises.iter().flat_map(|promise| &promise.assignments);
        let nodes = assignments.filter_map(|assignment| self.nodes.get(assignment.node));
        let allocations = nodes.flat_map(|node| node.allocations.iter().map(|(id, ())| *id));
        let chains = allocations.filter(|id| self.allocations[*id].has_waiting_tasks());
        for id in chains.collect::<Vec<_>>() {
            self.recall_tasks(context, id, RecallScope::BehindCurrent);
        }
    }

    /// Drops the promises of the jobs that no longer wait for resources.
    pub(in crate::apply) fn review_promises(&mut self) {
        self.drop_promises(|state, job| !state.may_keep_promise(job));
    }

    pub(in crate::apply) fn drop_promises(&mut self, should_drop: impl Fn(&State, JobId) -> bool) {
        let promises = self.sharing.promises();
        if promises.iter().any(|promise| should_drop(self, promise.job)) {
            let kept = promises.iter().filter(|promise| !should_drop(self, promise.job));
            self.set_promises(kept.cloned().collect());
        }
    }

    /// A job may keep its promise while it has a task that is queued or in backoff, and its queue
    /// is allowed to start tasks.
    pub(crate) fn may_keep_promise(&self, id: JobId) -> bool {
        self.jobs.get(id).is_some_and(|job| {
            let counts = job.tasks.counts();
            counts.in_state(TaskState::Queued) + counts.in_state(TaskState::Backoff) > 0
                && self.queues[job.queue].settings.starts_tasks
        })
    }

    fn set_promises(&mut self, promises: Vec<Promise>) {
        self.sharing.promises = (!promises.is_empty()).then(|| promises.into());
    }
}
