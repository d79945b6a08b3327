//! Continues the preemptions that earlier rounds have decided. A preempting task starts once its
//! victims have stopped. If they are slow to stop, the task may preempt other victims.

use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::ledger::HoldId;
use crate::limits::PROMPT_STOP_MS_MAX;
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::preemption::{quota_usage_of, uncharged_usage_of};
use crate::round::Round;
use crate::timeline::{expected_release_at_ms, is_overdue, overdue_at_ms};
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::AssignmentChoice;
use yard_core::fit::Demand;
use yard_core::mutant;
use yard_core::sharing::Preemption;

impl<'a> Round<'a> {
    /// Starts the preempting tasks whose victims have stopped, and holds the resources of those
    /// that still wait.
    pub(crate) fn resume_preemptions(&mut self) {
        let view = self.view;
        for allocation_id in &self.cache.victim_index.stopping_attempts {
            self.preemptions.add_stopping_usage(view, *allocation_id);
        }
        if view.sharing.preemptions.is_empty() {
            return;
        }
        // Add the holds of all preemptions first, so that no task takes resources that were freed
        // for a later one. Each hold is then removed just before its own task is placed.
        let held_preemptions: Vec<_> = self
            .needed_preemptions()
            .into_iter()
            .map(|preemption| (preemption, self.hold_freed_part(preemption)))
            .collect();
        let promise_hold_ids = self.protect_firm_promises();
        for (preemption, hold_id) in self.start_tasks_that_fit(held_preemptions) {
            self.ledger.remove_hold(hold_id);
            self.continue_waiting(preemption);
        }
        for hold_id in promise_hold_ids {
            self.ledger.remove_hold(hold_id);
        }
    }

    /// Starts the preempting tasks that fit, and returns the others with their holds. A task that
    /// starts on other nodes releases its hold, so the remaining tasks are then tried again.
    fn start_tasks_that_fit(
        &mut self,
        mut waiting_preemptions: Vec<(&'a Preemption, HoldId)>,
    ) -> Vec<(&'a Preemption, HoldId)> {
        loop {
            let tried_count = waiting_preemptions.len();
            for (preemption, hold_id) in std::mem::take(&mut waiting_preemptions) {
                self.ledger.remove_hold(hold_id);
                if !self.try_start(preemption) {
                    waiting_preemptions.push((preemption, self.hold_freed_part(preemption)));
                }
            }
            if waiting_preemptions.len() == tried_count {
                return waiting_preemptions;
            }
        }
    }

    /// The stored preemptions, at most one for each task that may start. An array can have surplus
    /// preemptions after its `max_running` was lowered. A hold for a surplus preemption would block
    /// other preempting tasks. The round would then drop that hold, and jobs of lower priority
    /// would take the resources.
    fn needed_preemptions(&self) -> Vec<&'a Preemption> {
        let mut remaining_counts = BTreeMap::new();
        let mut preemptions = Vec::new();
        for (_, preemption) in self.view.sharing.preemptions.iter() {
            let remaining_count = remaining_counts
                .entry(preemption.job)
                .or_insert_with(|| self.backlog(preemption.job).startable_count());
            if *remaining_count > 0 {
                *remaining_count -= 1;
                preemptions.push(preemption);
            }
        }
        preemptions
    }

    /// Holds a preemption's GPUs, and its CPU, memory and disk less the amounts that its victims
    /// still occupy. Holding the occupied amounts too would count them twice, and so keep another
    /// preempting task from starting on the same node.
    fn hold_freed_part(&mut self, preemption: &Preemption) -> HoldId {
        let mut assignments = self.held_assignments(preemption.job, &preemption.assignments);
        let victims = preemption.victims.iter().filter_map(|id| self.view.allocations.get(*id));
        for occupied in victims.flat_map(|victim| &victim.assignments) {
            if let Some(held) = assignments.iter_mut().find(|held| held.node == occupied.node) {
                held.amounts = held.amounts.saturating_sub(&occupied.amounts);
            }
        }
        self.ledger.add_hold(Hold::new(preemption.job, HoldKind::Preemption, assignments))
    }

    /// Places a preempting task if it fits now, preferably on the nodes that were freed for it.
    fn try_start(&mut self, preemption: &Preemption) -> bool {
        let view = self.view;
        if mutant!("preempting_task_not_placed") {
            return false;
        }
        let job = &view.jobs[preemption.job];
        let shape = self.next_task_shape(preemption.job);
        let mut request = PlacementRequest::for_shape(view, job, &shape, self.now_ms)
            .with_required_paths(view, job);
        let assignments = self.held_assignments(preemption.job, &preemption.assignments);
        request.preferred_nodes =
            assignments.iter().map(|held| (held.node, held.group_index)).collect();
        let mut options = self.pool_options(&request);
        let Some(gang) = self.choose_gang(&request, &mut options) else { return false };
        self.add_placement(preemption.job, &request, &options.allowed[gang.option_index], gang);
        true
    }

    /// Holds the resources of a preempting task that does not fit yet, or takes other victims.
    fn continue_waiting(&mut self, preemption: &Preemption) {
        let view = self.view;
        let job_id = preemption.job;
        let job = &view.jobs[job_id];
        let shape = self.next_task_shape(job_id);
        let request = PlacementRequest::for_shape(view, job, &shape, self.now_ms)
            .with_required_paths(view, job);
        let options = self.pool_options(&request);
        let assignments = self.held_assignments(job_id, &preemption.assignments);
        if self.try_replace_victims(preemption, &request, &options.allowed) {
            return;
        }
        let has_all_held_nodes = |option: &&PoolOption<'_>| {
            assignments.iter().all(|held| {
                self.is_candidate(held.node, &request, option, usize::from(held.group_index))
            })
        };
        let usage = match options.allowed.iter().find(has_all_held_nodes) {
            Some(option) => quota_usage_of(option, &assignments),
            None => uncharged_usage_of(&assignments),
        };
        self.count_preemption_hold(job_id, &request, &usage);
        self.ledger.add_hold(Hold::new(job_id, HoldKind::Preemption, assignments));
    }

    /// Preempts new victims in two cases: an attempt that the task waits for is overdue, or the
    /// cheapest victims now are other attempts, which would stop much sooner. Returns whether it
    /// preempted any.
    fn try_replace_victims(
        &mut self,
        preemption: &Preemption,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        let view = self.view;
        let now_ms = self.now_ms;
        let attempts = preemption.stopping_attempts().filter_map(|id| view.allocations.get(id));
        let releases_ms: Vec<u64> = attempts
            .map(|allocation| expected_release_at_ms(&view.jobs[allocation.job], allocation))
            .collect();
        let overdue_times_ms = releases_ms.iter().filter_map(|at_ms| overdue_at_ms(*at_ms));
        for at_ms in overdue_times_ms.filter(|at_ms| *at_ms > now_ms) {
            self.preemptions.wake_at(at_ms);
        }
        // An overdue attempt may never stop, so any other victims are better.
        let freed_at_ms = if releases_ms.iter().any(|at_ms| is_overdue(*at_ms, now_ms)) {
            u64::MAX
        } else {
            releases_ms.into_iter().max().unwrap_or(0)
        };
        let worthwhile_before_ms = freed_at_ms.saturating_sub(PROMPT_STOP_MS_MAX);
        if worthwhile_before_ms <= now_ms {
            return false;
        }
        match self.find_victims(preemption.job, request, options, now_ms) {
            Some((option, victim_set))
                if !victim_set.victims.is_empty()
                    && victim_set.freed_at_ms < worthwhile_before_ms =>
            {
                // The preemption that is replaced is identified by its first victim.
                let replaces = preemption.victims.first().copied();
                self.start_preemption(preemption.job, request, option, victim_set, replaces);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Converts the stored `choices` of a job's task into the assignments of a hold. Omits the
    /// nodes that no longer accept tasks.
    pub(crate) fn held_assignments(
        &self,
        job_id: JobId,
        choices: &[AssignmentChoice],
    ) -> Vec<HeldAssignment> {
        let shape = &self.view.jobs[job_id].compiled.shape;
        let to_held = |&AssignmentChoice { node: node_id, group_index, gpus }| {
            let node = &self.view.nodes[node_id];
            let group = &shape.groups[usize::from(group_index)];
            let demand = Demand::for_group(shape, group, &self.view.pools[node.pool]);
            HeldAssignment { node: node_id, group_index, amounts: demand.amounts_on(node), gpus }
        };
        let usable = choices.iter().filter(|choice| self.ledger.accepts_allocation(choice.node));
        usable.map(to_held).collect()
    }
}
