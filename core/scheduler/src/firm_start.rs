//! Firm start times. A *promise* here is a promised hold. It is *firm* if only an operator or a
//! failure can delay its task.
//!
//! That requires three things:
//! - No job, present or future, can go ahead of the task.
//! - No owner of a running job can keep the held resources for longer than expected.
//! - The task never exchanges those resources for others that are free later, or whose release
//!   time is not firm.

use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::ledger::HoldId;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::precedence::uses_fair_share;
use crate::round::Round;
use crate::select::EarliestFit;
use crate::timeline::Moment;
use yard_common::ExitCause;
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::state::TaskState;
use yard_core::command::QueueConfig;
use yard_core::sharing::{Promise, PromiseTier};
use yard_core::{fit, mutant};

impl Round<'_> {
    /// Whether a new hold in `pool`, whose resources are free at `starts_at_ms`, is firm.
    pub(crate) fn is_start_firm(&self, pool: PoolId, hold: &Hold, starts_at_ms: u64) -> bool {
        // Until the held resources are free, only a stored promise keeps other jobs from claiming
        // them. So a hold without one is not firm.
        let Some(stored) = self.promises.of_next_task(hold.job) else { return false };
        let job = &self.view.jobs[hold.job];
        let may_use_pool = |job_id: JobId| {
            let other = &self.view.jobs[job_id];
            let queue_pools = &self.view.queues[other.queue].settings.pools;
            other.compiled.alternatives().any(|shape| fit::may_use_pool(shape, queue_pools, pool))
        };
        // The candidates for promises are the holds that this round has made so far.
        let mut jobs_ahead = self.promises.candidates.iter().map(|ahead| ahead.promise.job);
        // The ledger may still change. A placement of this round may be extended to a chain of
        // tasks, which releases its resources later than the ledger shows. A repair comes before
        // all queues, and may end up on other nodes than it holds now.
        let is_ledger_final = self.placements.is_empty() && self.view.repairs.is_empty();
        (stored.is_firm || is_ledger_final)
            && job.compiled.other_shapes.is_empty()
            && job.tasks.counts().in_state(TaskState::Queued) > 0
            && !jobs_ahead.any(may_use_pool)
            && (mutant!("estimate_always_firm") || self.cannot_be_overtaken(hold.job, starts_at_ms))
            && self.are_releases_firm(hold.nodes())
    }

    /// Whether no job can go ahead of a promised task, and no owner can extend the time limit of a
    /// running job beyond the task's start.
    fn cannot_be_overtaken(&self, job_id: JobId, starts_at_ms: u64) -> bool {
        let view = self.view;
        let job = &view.jobs[job_id];
        let queues = || view.queues.iter().map(|(_, queue)| &queue.settings);
        if !queues().all(|queue| queue.rules().restricts_owners) {
            return false;
        }
        if self.promises.tier_of(job_id) == PromiseTier::Reclaim {
            // The reclaim deadline is the latest time at which a preemption for this job would be
            // complete. A task that starts later may have to let other workspaces reclaim their
            // guarantees first.
            return starts_at_ms <= self.reclaim_deadline_ms(job_id);
        }
        let queue_priority = view.queues[job.queue].settings.priority;
        let has_guarantees = view.sharing.workspaces_with_guarantee().next().is_some();
        // With fair share, a promise precedes all jobs in queues of the same priority.
        let are_promises_first = uses_fair_share(view, queue_priority);
        let may_overtake = |queue: &QueueConfig| {
            // Jobs within their guarantee, and jobs that aging has promoted, precede the others.
            let has_higher_tiers = has_guarantees || queue.policy().effective_aging_ms().is_some();
            let allows_higher_priority = queue.job_priority_max > job.compiled.priority;
            has_guarantees && queue.enforces_guarantees()
                || queue.priority > queue_priority
                || queue.priority == queue_priority
                    && !are_promises_first
                    && (has_higher_tiers || allows_higher_priority)
        };
        !queues().any(may_overtake)
    }

    /// Whether the attempts on `nodes` are certain to exit by their current time limits, and no
    /// reservation takes the nodes afterwards.
    pub(crate) fn are_releases_firm(&self, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        nodes.all(|node_id| {
            let mut allocation_ids = self.view.nodes[node_id].allocations.iter();
            self.view.reservations_of(node_id).next().is_none()
                && allocation_ids.all(|(id, ())| {
                    let allocation = &self.view.allocations[*id];
                    // The next task of a chain, and a gang that grows, get a new time limit.
                    !allocation.has_waiting_tasks()
                        && allocation.stop_cause != Some(ExitCause::Resized)
                })
        })
    }

    /// If the job's next task must keep the resources of its firm promise instead of taking
    /// `best_fit`, returns those resources as a fit, with the pool option that contains them.
    ///
    /// Returns `None` if the job has no firm promise, if `best_fit` is as early and as firm, or if
    /// the promised resources will not be free in time after all.
    pub(crate) fn promised_fit_to_keep<'o, 'r>(
        &self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[&'o PoolOption<'r>],
        best_fit: Option<&EarliestFit>,
    ) -> Option<(&'o PoolOption<'r>, EarliestFit)> {
        let promise = self.promises.of_next_task(job_id).filter(|promise| promise.is_firm)?;
        let start_moment = Moment::at(promise.starts_at_ms?);
        let is_as_good = |fit: &EarliestFit| {
            let nodes = fit.assignments.iter().map(|assignment| assignment.node);
            fit.start_moment <= start_moment && self.are_releases_firm(nodes)
        };
        let assignments = self.held_assignments(job_id, &promise.assignments);
        let is_free_in_time = |held: &HeldAssignment| {
            let available = self.ledger.available_from(held.node, start_moment);
            let has_gpu = |index| available.gpu_parts.get(index) >= Some(&held.gpus.parts);
            request.allows_node(&self.view.nodes[held.node])
                && self.view.nodes[held.node].drain_at_ms().is_none()
                && held.amounts.fits_in(&available.amounts)
                && held.gpus.devices.positions().all(has_gpu)
        };
        if best_fit.is_some_and(is_as_good)
            || assignments.len() < promise.assignments.len()
            || !assignments.iter().all(is_free_in_time)
        {
            return None;
        }
        let is_in_option = |option: &PoolOption<'_>| {
            assignments.iter().all(|held| {
                self.is_candidate(held.node, request, option, usize::from(held.group_index))
            })
        };
        let option = options.iter().find(|option| is_in_option(option))?;
        Some((option, EarliestFit { start_moment, assignments }))
    }

    /// Holds the resources of the firm promises, so that no other task takes them before the round
    /// reaches the promised tasks. The caller must remove the returned holds.
    pub(crate) fn protect_firm_promises(&mut self) -> Vec<HoldId> {
        let mut hold_ids = Vec::new();
        for promise in self.view.sharing.promises() {
            if !promise.is_firm || self.has_unavailable_node(promise) {
                continue;
            }
            let assignments = self.held_assignments(promise.job, &promise.assignments);
            let hold = Hold::new(promise.job, HoldKind::Waiting, assignments);
            let starts_at_ms = promise.starts_at_ms.map(|at_ms| at_ms.max(self.now_ms));
            hold_ids.push(self.ledger.add_hold(Hold { starts_at_ms, ..hold }));
        }
        hold_ids
    }

    /// Whether a failure or a drain has made one of a promise's nodes unavailable. Such a promise
    /// is not protected, because its task may release the other nodes later in the round. Holding
    /// those nodes until then would only deny them to the tasks that precede it in the round, in
    /// favor of the tasks that follow it.
    fn has_unavailable_node(&self, promise: &Promise) -> bool {
        let starts_at_ms = promise.starts_at_ms.unwrap_or(0).max(self.now_ms);
        let time_limit_ms = self.view.jobs[promise.job].compiled.time_limit_ms;
        promise.assignments.iter().any(|assignment| {
            let node = &self.view.nodes[assignment.node];
            !self.ledger.accepts_allocation(assignment.node)
                || fit::check_accepts_work(node, starts_at_ms, time_limit_ms).is_err()
        })
    }
}
