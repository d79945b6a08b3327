//! What a repair has, and what it waits for.

use super::DryRun;
use crate::repair::Shortage;
use yard_common::ExitCause;
use yard_common::id::NodeId;

/// A gang between an attempt that lost nodes and its next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairNumbers {
    /// Why the last attempt ended.
    pub cause: ExitCause,
    /// Nodes that it needs to start now; one that has shares of two groups counts twice.
    pub needed: u32,
    /// The nodes that it has left, as they are counted there.
    pub left: Vec<NodeId>,
    /// How many of them have no room until processes of the last attempt are gone.
    pub reaping: u32,
    /// From when on it does with fewer nodes, in `cluster_ms`, and with how few.
    pub smaller: Option<(u64, u32)>,
    /// When it becomes a task like any other of its queue, in `cluster_ms`.
    pub until_ms: u64,
}

impl DryRun<'_> {
    /// The numbers of the repair of the task.
    pub(super) fn repair_numbers(&self, shortage: &Shortage) -> Option<RepairNumbers> {
        let repair = self.view.repairs.get(&self.task)?;
        let (needed, least) = (shortage.needed.iter().sum(), self.job().plan.running_nodes_min());
        let may_shrink = self.now_ms < repair.smaller_ms && least < needed;
        Some(RepairNumbers {
            cause: repair.cause,
            needed,
            left: shortage.surviving.iter().map(|(node, _)| *node).collect(),
            reaping: shortage.reaping,
            smaller: may_shrink.then_some((repair.smaller_ms, least)),
            until_ms: repair.until_ms(),
        })
    }
}
