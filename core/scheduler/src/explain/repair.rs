//! The part of an explanation that concerns a repair: its surviving and missing nodes.

use super::DryRun;
use crate::repair::RepairShortage;
use yard_common::ExitCause;
use yard_common::id::NodeId;

/// The state of a repair: a gang between an attempt that lost nodes and its next attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairStatus {
    /// Why the last attempt ended.
    pub cause: ExitCause,
    /// How many nodes the gang needs to start now. A job may have several `roles`, each with its
    /// own group of nodes, and a node counts once for each role that it runs.
    pub needed_node_count: u32,
    /// The surviving nodes. A node is listed once for each of the job's roles that it runs.
    pub surviving_nodes: Vec<NodeId>,
    /// The number of surviving nodes that are not free yet, because the last attempt's processes
    /// have not exited.
    pub unreaped_node_count: u32,
    /// `(shrink_at_ms, nodes_min)`: from the cluster time `shrink_at_ms` on, the gang may start
    /// with as few as `nodes_min` nodes. `None` if the gang cannot shrink, or if that time has
    /// passed.
    pub shrink_time_and_min_nodes: Option<(u64, u32)>,
    /// The cluster time at which the repair expires and the task returns to its queue.
    pub expires_at_ms: u64,
}

impl DryRun<'_> {
    /// Describes the task's repair.
    pub(super) fn repair_status(&self, shortage: &RepairShortage) -> Option<RepairStatus> {
        let state = &self.view;
        let repair = state.repairs.get(&self.task)?;
        let needed_node_count = shortage.needed_counts.iter().sum();
        let nodes_min = self.job().compiled.running_nodes_min();
        let may_shrink_later =
            self.now_ms < repair.may_shrink_at_ms && nodes_min < needed_node_count;
        Some(RepairStatus {
            cause: repair.cause,
            needed_node_count,
            surviving_nodes: shortage.usable_survivors.iter().map(|(node, _)| *node).collect(),
            unreaped_node_count: shortage.unreaped_node_count,
            shrink_time_and_min_nodes: may_shrink_later
                .then_some((repair.may_shrink_at_ms, nodes_min)),
            expires_at_ms: repair.expires_at_ms(),
        })
    }
}
