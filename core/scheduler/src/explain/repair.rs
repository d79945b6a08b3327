//! The part of an explanation that concerns a repair: its surviving and missing nodes.

use super::DryRun;
use crate::repair::Shortage;
use yard_common::ExitCause;
use yard_common::id::NodeId;

/// A gang between an attempt that lost nodes and its next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairNumbers {
    /// Why the last attempt ended.
    pub cause: ExitCause,
    /// The nodes that the gang needs to start now. A node with shares of two groups counts twice.
    pub needed: u32,
    /// The surviving nodes, counted in the same way.
    pub left: Vec<NodeId>,
    /// How many surviving nodes have no room until the last attempt's processes have exited.
    pub reaping: u32,
    /// When the gang may start with fewer nodes, in `cluster_ms`, and its minimum size then.
    pub smaller: Option<(u64, u32)>,
    /// When the repair expires and the task returns to its queue, in `cluster_ms`.
    pub until_ms: u64,
}

impl DryRun<'_> {
    /// Describes the task's repair.
    pub(super) fn repair_numbers(&self, shortage: &Shortage) -> Option<RepairNumbers> {
        let repair = self.view.repairs.get(&self.task)?;
        let needed = shortage.needed.iter().sum();
        let nodes_min = self.job().plan.running_nodes_min();
        let may_shrink = self.now_ms < repair.smaller_ms && nodes_min < needed;
        Some(RepairNumbers {
            cause: repair.cause,
            needed,
            left: shortage.surviving.iter().map(|(node, _)| *node).collect(),
            reaping: shortage.reaping,
            smaller: may_shrink.then_some((repair.smaller_ms, nodes_min)),
            until_ms: repair.until_ms(),
        })
    }
}
