//! The scheduler's cache between rounds: nothing but indexes of the view.

use crate::free_nodes::NodeSlots;
use crate::job_classes::JobClasses;
use crate::preemption::VictimIndex;
use crate::timeline::{Timelines, expected_end_ms};
use crate::topology::Topology;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, NodeId};
use yard_core::state::State;

/// Indexes of the previous round's view. The cache may be dropped at any time, and used with any
/// view: only the differences from the previous view are indexed again.
#[derive(Clone, Debug, Default)]
pub struct Cache {
    /// The view that the indexes describe; none before the first round.
    indexed: Option<Box<State>>,
    pub(crate) slots: NodeSlots,
    pub(crate) job_classes: JobClasses,
    pub(crate) timelines: Timelines,
    pub(crate) topology: Topology,
    /// Empty unless a queue preempts.
    pub(crate) victims: VictimIndex,
    /// Nodes that the cloud may reclaim soon, and that still accept jobs.
    pub(crate) at_risk: BTreeSet<NodeId>,
    /// Nodes whose availability depends on the time, and so can change without a change of their
    /// record.
    time_dependent_nodes: Vec<NodeId>,
}

impl Cache {
    /// Updates the indexes to match `view`.
    pub(crate) fn refresh(&mut self, view: &State, now_ms: u64) {
        let mut changed = std::mem::take(&mut self.time_dependent_nodes);
        match self.indexed.take().filter(|old| has_same_settings(old, view)) {
            Some(old) => self.update(&old, view, &mut changed),
            None => {
                *self = Cache { job_classes: JobClasses::of(view), ..Cache::default() };
                if preempts(view) {
                    view.allocations.iter().for_each(|(id, _)| self.victims.insert(view, id));
                }
                changed = view.nodes.iter().map(|(id, _)| id).collect();
            }
        }
        changed.sort_unstable();
        changed.dedup();
        for id in changed {
            let before = self.slots.get(id).copied();
            self.slots.update(view, id, now_ms);
            let after = self.slots.get(id).copied();
            self.timelines.update(view, id, after);
            self.topology.update(view, id, before, after);
            let node = view.nodes.get(id);
            if node.is_some_and(|node| node.is_at_risk() && node.drain_ms().is_none()) {
                self.at_risk.insert(id);
            } else {
                self.at_risk.remove(&id);
            }
            if node.is_some_and(|node| node.drain_ms().is_some() || node.maintenance_until_ms > 0) {
                self.time_dependent_nodes.push(id);
            }
        }
        self.indexed = Some(Box::new(view.clone()));
    }

    /// Updates the indexes of jobs and attempts, and collects the nodes to update.
    fn update(&mut self, old: &State, view: &State, nodes: &mut Vec<NodeId>) {
        view.nodes.records().changed_since(old.nodes.records(), |id| nodes.push(id));
        let mut attempts: Vec<AllocationId> = Vec::new();
        view.allocations.changed_since(&old.allocations, |id| attempts.push(id));
        view.jobs.changed_since(&old.jobs, |id| {
            let before = old.jobs.get(id);
            let after = view.jobs.get(id);
            self.job_classes.update(id, before, after);
            if let Some((before, after)) = before.zip(after)
                && before.revision != after.revision
            {
                attempts
                    .extend(after.tasks.iter().filter_map(|(_, status)| status.phase.allocation()));
            }
        });
        let preempts = preempts(view);
        for id in attempts {
            let end = |state: &State| {
                let allocation = state.allocations.get(id)?;
                Some((
                    expected_end_ms(&state.jobs[allocation.job], allocation),
                    allocation.cause.is_some(),
                ))
            };
            if let Some(allocation) = view.allocations.get(id).filter(|_| end(old) != end(view)) {
                nodes.extend(allocation.nodes());
            }
            if preempts {
                self.victims.remove(old, id);
                self.victims.insert(view, id);
            }
        }
    }
}

fn preempts(view: &State) -> bool {
    view.queues.iter().any(|(_, queue)| queue.set.policy().preempts)
}

/// Whether the settings that all indexes depend on are unchanged.
fn has_same_settings(old: &State, new: &State) -> bool {
    let mut queues = old.queues.iter().filter_map(|(id, queue)| Some((queue, new.queues.get(id)?)));
    queues.all(|(old, new)| old.set.preemptible == new.set.preemptible)
        && preempts(old) == preempts(new)
        && old.sharing.settings.topology == new.sharing.settings.topology
        && old.sharing.reservations.iter().eq(new.sharing.reservations.iter())
}
