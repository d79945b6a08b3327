//! The part of an explanation that lists the nodes which lack a required capability or path.

use super::{Constraint, LISTED_NODES_MAX};
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::command::MissingCapabilityReason;
use yard_core::fit::{self, Demand, Unfit};
use yard_core::state::{Job, Node, State};

/// Nodes that lack one capability for the same reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncapableNodes {
    /// The capability's name.
    pub capability: Box<str>,
    /// Why the nodes lack the capability.
    pub reason: MissingCapabilityReason,
    /// The nodes that lack it.
    pub nodes: Vec<NodeId>,
    /// Whether every node of the cluster lacks the capability for this reason.
    pub affects_all_nodes: bool,
}

/// The nodes that are large enough for an assignment of a job, but lack a required capability,
/// grouped by capability and reason.
pub(super) fn missing_capabilities(state: &State, job: &Job) -> Option<Constraint> {
    let task_shape = state.task_shapes.get(job.task_shape_id);
    let pools = &state.queues[job.queue].settings.pools;
    // Most jobs require no capability. Returning early for them avoids a scan of all nodes.
    let required_capabilities = task_shape.selector.required_capabilities.as_ref()?;
    let any_gpu_model = None;
    let is_large_enough = |node: &Node| {
        let demand = |group| Demand::for_group(task_shape, group, &state.pools[node.pool]);
        task_shape
            .groups
            .iter()
            .any(|group| fit::check_fits_when_empty(&demand(group), any_gpu_model, node).is_ok())
    };
    let non_removed_nodes =
        || state.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
    let mut entries: Vec<IncapableNodes> = Vec::new();
    for (id, node) in non_removed_nodes() {
        let failed_check = state.check_node_allowed(task_shape, pools, node).err();
        // Access to a volume is a capability too. If a node lacks only volume capabilities, the
        // check returns `MissingPathOrVolume`, since an unreachable volume is a temporary problem.
        let lacks_capability =
            matches!(failed_check, Some(Unfit::MissingCapability | Unfit::MissingPathOrVolume));
        if !lacks_capability || !is_large_enough(node) {
            continue;
        }
        let mut missing_with_reasons = required_capabilities
            .iter()
            .filter_map(|name| Some((name, node.inventory.missing_capability_reason(name)?)));
        let Some((name, reason)) = missing_with_reasons.next() else { continue };
        // The limit on listed nodes also serves as the limit on entries.
        let is_list_full = entries.len() >= LISTED_NODES_MAX;
        match entries.iter_mut().find(|entry| (&entry.capability, &entry.reason) == (name, &reason))
        {
            Some(entry) => entry.nodes.push(id),
            None if is_list_full => {}
            None => {
                let mut inventories = non_removed_nodes().map(|(_, node)| &node.inventory);
                let affects_all_nodes = inventories.all(|inventory| {
                    inventory.missing_capability_reason(name).as_ref() == Some(&reason)
                });
                entries.push(IncapableNodes {
                    capability: name.clone(),
                    reason,
                    nodes: vec![id],
                    affects_all_nodes,
                });
            }
        }
    }
    (!entries.is_empty()).then_some(Constraint::MissingCapabilities(entries))
}

/// The nodes that lack paths which a job needs.
pub(super) fn missing_paths(state: &State, job: &Job) -> Option<Constraint> {
    let nodes = state.nodes_lacking_paths(job).into_iter().take(LISTED_NODES_MAX);
    let nodes: Vec<_> = nodes.map(|(id, absent_path)| (id, absent_path.clone())).collect();
    (!nodes.is_empty()).then_some(Constraint::MissingPaths(nodes))
}
