//! The scheduler's cache between rounds. It contains only indexes of the *view*, the state that a
//! round reads.

use crate::job_classes::JobClasses;
use crate::node_index::NodeIndex;
use crate::timeline::{Timelines, expected_release_at_ms};
use crate::topology::Topology;
use crate::victim_index::VictimIndex;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, NodeId};
use yard_core::state::State;

/// Indexes of the previous round's view. The cache may be dropped at any time, and used with any
/// view: only the differences from the previous view are indexed again.
#[derive(Clone, Debug, Default)]
pub struct Cache {
    /// The view that the indexes describe; `None` before the first round.
    indexed_view: Option<Box<State>>,
    pub(crate) node_index: NodeIndex,
    pub(crate) job_classes: JobClasses,
    pub(crate) timelines: Timelines,
    pub(crate) topology: Topology,
    /// The attempts that can be preempted. Empty unless some queue may preempt.
    pub(crate) victim_index: VictimIndex,
    /// Nodes that are at risk of a spot interruption, but still accept jobs.
    pub(crate) at_risk_nodes: BTreeSet<NodeId>,
    /// Nodes with a drain or a maintenance window. Their availability depends on the time, so each
    /// refresh indexes them again, even if they are unchanged in the view.
    time_dependent_nodes: Vec<NodeId>,
}

impl Cache {
    /// Updates the indexes to match `view`.
    pub(crate) fn refresh(&mut self, view: &State, now_ms: u64) {
        let mut changed_nodes = std::mem::take(&mut self.time_dependent_nodes);
        match self.indexed_view.take().filter(|old_view| has_same_settings(old_view, view)) {
            Some(old_view) => self.apply_changes_since(&old_view, view, &mut changed_nodes),
            None => {
                *self = Cache { job_classes: JobClasses::from_state(view), ..Cache::default() };
                if has_preempting_queue(view) {
                    view.allocations.iter().for_each(|(allocation_id, _)| {
                        self.victim_index.insert(view, allocation_id)
                    });
                }
                changed_nodes = view.nodes.iter().map(|(node_id, _)| node_id).collect();
            }
        }
        changed_nodes.sort_unstable();
        changed_nodes.dedup();
        for node_id in changed_nodes {
            let old_entry = self.node_index.get(node_id).copied();
            self.node_index.update(view, node_id, now_ms);
            let new_entry = self.node_index.get(node_id).copied();
            self.timelines.update(view, node_id, new_entry);
            self.topology.update(view, node_id, old_entry, new_entry);
            let node = view.nodes.get(node_id);
            if node.is_some_and(|node| node.is_at_risk() && node.drain_at_ms().is_none()) {
                self.at_risk_nodes.insert(node_id);
            } else {
                self.at_risk_nodes.remove(&node_id);
            }
            if node
                .is_some_and(|node| node.drain_at_ms().is_some() || node.maintenance_until_ms > 0)
            {
                self.time_dependent_nodes.push(node_id);
            }
        }
        self.indexed_view = Some(Box::new(view.clone()));
    }

    /// Compares `view` with `old_view`. Updates the indexes of the jobs and attempts that differ,
    /// and adds to `changed_nodes` the nodes that the caller must index again.
    fn apply_changes_since(
        &mut self,
        old_view: &State,
        view: &State,
        changed_nodes: &mut Vec<NodeId>,
    ) {
        view.nodes
            .records()
            .for_each_changed_id(old_view.nodes.records(), |node_id| changed_nodes.push(node_id));
        let mut changed_allocations: Vec<AllocationId> = Vec::new();
        view.allocations
            .for_each_changed_id(&old_view.allocations, |id| changed_allocations.push(id));
        view.jobs.for_each_changed_id(&old_view.jobs, |job_id| {
            let old_job = old_view.jobs.get(job_id);
            let new_job = view.jobs.get(job_id);
            self.job_classes.update(job_id, old_job, new_job);
            // The revision rises when the job's definition changes, not when its tasks progress. A
            // new definition can affect all of the job's attempts.
            if let Some((old_job, new_job)) = old_job.zip(new_job)
                && old_job.revision != new_job.revision
            {
                changed_allocations.extend(
                    new_job.tasks.iter().filter_map(|(_, status)| status.phase.allocation()),
                );
            }
        });
        let is_preemption_enabled = has_preempting_queue(view);
        for allocation_id in changed_allocations {
            let release_time_and_stop_flag = |state: &State| {
                let allocation = state.allocations.get(allocation_id)?;
                let release_at_ms = expected_release_at_ms(&state.jobs[allocation.job], allocation);
                let is_stopping = allocation.stop_cause.is_some();
                Some((release_at_ms, is_stopping))
            };
            if let Some(allocation) = view.allocations.get(allocation_id).filter(|_| {
                release_time_and_stop_flag(old_view) != release_time_and_stop_flag(view)
            }) {
                changed_nodes.extend(allocation.nodes());
            }
            if is_preemption_enabled {
                self.victim_index.remove(old_view, allocation_id);
                self.victim_index.insert(view, allocation_id);
            }
        }
    }
}

fn has_preempting_queue(view: &State) -> bool {
    view.queues.iter().any(|(_, queue)| queue.settings.policy().may_preempt)
}

/// Whether the settings that the indexes depend on are unchanged. If not, the cache is rebuilt.
fn has_same_settings(old_view: &State, new_view: &State) -> bool {
    let mut queue_pairs =
        old_view.queues.iter().filter_map(|(id, queue)| Some((queue, new_view.queues.get(id)?)));
    queue_pairs.all(|(old_queue, new_queue)| {
        old_queue.settings.preemptible == new_queue.settings.preemptible
            && old_queue.settings.rules().forced_preemption
                == new_queue.settings.rules().forced_preemption
    }) && has_preempting_queue(old_view) == has_preempting_queue(new_view)
        && old_view.sharing.settings.topology_labels == new_view.sharing.settings.topology_labels
        && old_view.sharing.reservations.iter().eq(new_view.sharing.reservations.iter())
}
