//! The part of an explanation that lists the nodes which lack a required capability or path.

use super::{Constraint, NODES_MAX};
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::command::Incapacity;
use yard_core::fit::{self, Demand, Unfit};
use yard_core::state::{Job, Node, State};

/// Nodes that lack one capability for the same reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incapable {
    /// The capability's name.
    pub name: Box<str>,
    /// Why the nodes lack the capability.
    pub why: Incapacity,
    /// The nodes that lack it.
    pub nodes: Vec<NodeId>,
    /// Whether this applies to every node of the cluster.
    pub is_everywhere: bool,
}

/// The nodes that are large enough for an assignment of a job, but lack a required capability,
/// grouped by capability and reason.
pub(super) fn find(view: &State, job: &Job) -> Option<Constraint> {
    let shape = view.shapes.get(job.shape);
    let pools = &view.queues[job.queue].set.pools;
    // Most jobs require no capability, which avoids the scan of all nodes.
    let required_capabilities = shape.place.needs.as_ref()?;
    let is_big_enough = |node: &Node| {
        let demand = |group| Demand::of(shape, group, &view.pools[node.pool]);
        shape.groups.iter().any(|group| fit::ever(&demand(group), None, node).is_ok())
    };
    let present_nodes = || view.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed);
    let mut entries: Vec<Incapable> = Vec::new();
    for (id, node) in present_nodes() {
        let unfit = view.allows(shape, pools, node).err();
        let lacks_capability = matches!(unfit, Some(Unfit::Incapable | Unfit::Lacks));
        if !lacks_capability || !is_big_enough(node) {
            continue;
        }
        let mut missing = required_capabilities
            .iter()
            .filter_map(|name| Some((name, node.facts.incapacity(name)?)));
        let Some((name, reason)) = missing.next() else { continue };
        let is_list_full = entries.len() >= NODES_MAX;
        match entries.iter_mut().find(|entry| (&entry.name, &entry.why) == (name, &reason)) {
            Some(existing) => existing.nodes.push(id),
            None if is_list_full => {}
            None => {
                let mut inventories = present_nodes().map(|(_, node)| &node.facts);
                let is_everywhere = inventories
                    .all(|inventory| inventory.incapacity(name).as_ref() == Some(&reason));
                entries.push(Incapable {
                    name: name.clone(),
                    why: reason,
                    nodes: vec![id],
                    is_everywhere,
                });
            }
        }
    }
    (!entries.is_empty()).then_some(Constraint::Incapable(entries))
}

/// The nodes that lack paths which a job needs.
pub(super) fn lacking(view: &State, job: &Job) -> Option<Constraint> {
    let nodes = view.lacking(job).into_iter().take(NODES_MAX);
    let nodes: Vec<_> = nodes.map(|(id, absent_path)| (id, absent_path.clone())).collect();
    (!nodes.is_empty()).then_some(Constraint::Lacking(nodes))
}
