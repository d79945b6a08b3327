//! Reports a task that must copy its data to its node, although it fits on another node that has
//! more of that data cached. An idle node does not count as a better choice, because the scheduler
//! keeps idle nodes free for gangs. Only single-node tasks are checked: for a gang, the choice
//! depends on its other nodes.

use super::waiting::PlacementDomain;
use super::{Linter, ViolationKind};
use crate::limits::LOCALITY_CANDIDATES_MAX;
use crate::placement_request::FIRST_GROUP;
use yard_common::gpu::GpuQuantity;
use yard_common::id::NodeId;
use yard_core::command::Placement;
use yard_core::fit;
use yard_core::locality::LocalityKey;
use yard_core::state::{FailuresByNode, Job};

impl Linter<'_> {
    /// Checks one placement. Must run before the placement's resources are subtracted.
    pub(super) fn check_locality(&mut self, job: &Job, placement: &Placement) {
        let task_shape = self.task_shape(job);
        let ([group], [assignment]) = (&task_shape.groups[..], &placement.assignments[..]) else {
            return;
        };
        let state = self.view;
        let locality = &self.inputs.locality;
        let Some(chosen_node) = state.nodes.get(assignment.node) else { return };
        if locality.is_empty() || group.nodes_max > 1 || task_shape.is_exclusive {
            return;
        }
        // Each cache entry that the job can use, with its size in bytes; 0 if no node has it.
        let mut entry_sizes: Vec<(LocalityKey, u64)> = Vec::new();
        for key in job.compiled.locality_keys() {
            let lowest_node_id = NodeId(0);
            let nodes_with_entry: Vec<_> = locality.nodes_with(key, lowest_node_id).collect();
            if nodes_with_entry.len() > LOCALITY_CANDIDATES_MAX {
                // The scheduler examines only a sample of these nodes, so it may miss a better one.
                return;
            }
            entry_sizes
                .push((key, nodes_with_entry.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0)));
        }
        let saved_bytes_on = |node_id: NodeId| -> u64 {
            let entries_on_node =
                entry_sizes.iter().filter(|(key, _)| locality.is_cached_on(*key, node_id));
            entries_on_node.map(|(_, bytes)| bytes).sum()
        };
        let demand = self.demand(task_shape, FIRST_GROUP, chosen_node.pool);
        let gpu_model = fit::granted_gpu_model(chosen_node, &assignment.gpus);
        let topology_domain = task_shape
            .selector
            .required_topology_level
            .as_ref()
            .and_then(|level| fit::label_value(chosen_node, level));
        let domain =
            PlacementDomain { pool: chosen_node.pool, zone: None, gpu_model, topology_domain };
        let avoided_nodes: Vec<NodeId> = job
            .failures_by_node
            .iter()
            .flat_map(FailuresByNode::records)
            .map(|failure| failure.node)
            .collect();
        let nodes_lacking_paths = state.nodes_lacking_paths(job);
        let wastes_gpus = |node_id: NodeId| {
            let is_cpu_task_on_cpu_node = group.gpus.count == GpuQuantity::None
                && chosen_node.grantable_devices().count() == 0;
            is_cpu_task_on_cpu_node && state.nodes[node_id].grantable_devices().count() > 0
        };
        let is_in_use =
            |node_id: NodeId| !self.node_usage(node_id, &state.nodes[node_id]).free.is_idle;
        let is_avoided = |node_id: &NodeId| {
            let has_incidents = state.nodes[*node_id].incidents.is_some();
            avoided_nodes.contains(node_id)
                || has_incidents && crate::select::prefers_reliable_nodes(job)
        };
        let is_better = |node_id: &NodeId| {
            saved_bytes_on(*node_id) > saved_bytes_on(assignment.node)
                && is_in_use(*node_id)
                && !wastes_gpus(*node_id)
                && !is_avoided(node_id)
                && !nodes_lacking_paths.iter().any(|(lacking_id, _)| lacking_id == node_id)
                && self.could_fit_eventually(job, &demand, &domain, &state.nodes[*node_id])
                && self.fits_now(job, &demand, &domain, *node_id)
        };
        let better_node = state.nodes.iter().map(|(node_id, _)| node_id).find(is_better);
        if let Some(better_node) = better_node {
            self.report(placement.job, ViolationKind::AvoidableCopy(better_node));
        }
    }
}
