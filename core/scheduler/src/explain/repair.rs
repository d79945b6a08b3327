//! The part of an explanation that concerns a repair: its surviving and missing nodes.

use super::DryRun;
use crate::repair::Shortage;
use yard_common::ExitCause;
use yard_common::id::NodeId;

/// The state of a repair: a gang between an attempt that lost nodes and its next attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairNumbers {
    /// Why the last attempt ended.
    pub cause: ExitCause,
    /// How many nodes the gang needs to start now. A node with assignments of two groups counts
    /// twice.
    pub needed: u32,
    /// The surviving nodes. A node with assignments of two groups is listed twice.
    pub left: Vec<NodeId>,
    /// How many surviving nodes are free only once the last attempt's processes have exited.
    pub reaping: u32,
    /// From when the gang may start with fewer nodes, in `cluster_ms`, and its minimum node count
    /// then. `None` if it cannot shrink further, or may already.
    pub smaller: Option<(u64, u32)>,
    /// When the repair expires and the task returns to its queue, in `cluster_ms`.
    pub until_ms: u64,
}

impl DryRun<'_> {
    /// Describes the task's repair.
    pub(super) fn repair_numbers(&self, shortage: &Shortage) -> Option<RepairNumbers> {
        let repair = self.view.repairs.get(&self.task)?;
        let nodes_needed = shortage.needed.iter().sum();
        let nodes_min = self.job().plan.running_nodes_min();
        let may_shrink_later = self.now_ms < repair.smaller_ms && nodes_min < nodes_needed;
        Some(RepairNumbers {
            cause: repair.cause,
            needed: nodes_needed,
            left: shortage.surviving.iter().map(|(node, _)| *node).collect(),
            reaping: shortage.reaping,
            smaller: may_shrink_later.then_some((repair.smaller_ms, nodes_min)),
            until_ms: repair.until_ms(),
        })
    }
}
