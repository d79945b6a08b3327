//! A *streak*: consecutive failures of a gang that have nodes in common.
//!
//! Many failures name no culprit, and some name a victim. So a gang that keeps failing leaves the
//! common nodes in turn. Leaving a node is no accusation: the node gets no incident for it.

use crate::incidents::DAY_MS;
use crate::watchdog::{Diagnosis, ErrorKind};
use minicbor::{Decode, Encode};
use yard_common::id::NodeId;

/// A gang that makes progress leaves a common node with each failure from this one on.
const FAILURES_TO_LEAVE: u32 = 3;
/// Like [`FAILURES_TO_LEAVE`], without progress. The gang then leaves as many nodes as it can.
const FAILURES_WITHOUT_PROGRESS_TO_LEAVE: u32 = 2;
/// An attempt that has run for this long begins a new streak.
const STREAK_RUNTIME_MS_MAX: u64 = DAY_MS;

/// The latest streak of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FailureStreak {
    /// The nodes on which all of the failed attempts ran.
    #[n(0)]
    common_nodes: Vec<NodeId>,
    #[n(1)]
    failure_count: u32,
    /// How many other nodes were idle or spares at the last failure.
    #[n(2)]
    free_node_count: u32,
    /// The nodes that the next attempt avoids if it can, the most suspect first.
    #[n(3)]
    pub leaving_nodes: Vec<NodeId>,
    /// Whether one node ran the culprit of the last two failures, which were at different steps. A
    /// bug of the program would recur at one step, or on any node.
    #[n(4)]
    pub is_culprit_confirmed: bool,
}

impl FailureStreak {
    /// Adds an attempt that has failed on `nodes`, which must be sorted.
    pub(crate) fn add(&mut self, nodes: Vec<NodeId>, runtime_ms: u64, free_node_count: u32) {
        self.common_nodes.retain(|node| nodes.binary_search(node).is_ok());
        if self.common_nodes.is_empty() || runtime_ms >= STREAK_RUNTIME_MS_MAX {
            self.common_nodes = nodes;
            self.failure_count = 0;
        }
        self.failure_count = self.failure_count.saturating_add(1);
        self.free_node_count = free_node_count;
    }

    /// Whether the gang has stayed on its nodes so far, although others are free.
    pub(super) fn may_try_others(&self) -> bool {
        self.leaving_nodes.is_empty() && self.failure_count > 1 && self.free_node_count > 0
    }

    /// Chooses the nodes to leave after `failure`, which follows the failure `previous`.
    pub(super) fn judge(
        &mut self,
        failure: &Diagnosis,
        previous: Option<&Diagnosis>,
        has_progressed: bool,
    ) {
        let culprit = failure.suspected_node();
        let same_culprit =
            previous.filter(|previous| culprit.is_some() && previous.suspected_node() == culprit);
        self.is_culprit_confirmed = same_culprit.is_some_and(|previous| {
            let steps = previous.step.zip(failure.step);
            steps.map_or(has_progressed, |(previous, step)| previous.abs_diff(step) > 1)
        });
        let leaving_count = match (failure.kind, has_progressed) {
            (ErrorKind::Program, _) if self.failure_count < FAILURES_TO_LEAVE => 0,
            (_, true) => (self.failure_count >= FAILURES_TO_LEAVE).into(),
            (_, false) if self.failure_count < FAILURES_WITHOUT_PROGRESS_TO_LEAVE => 0,
            (_, false) => self.free_node_count.max(1) as usize,
        };
        self.leaving_nodes = match same_culprit {
            Some(_) => culprit.into_iter().collect(),
            None => {
                // Begin with another node each time, in case one of them cannot be replaced.
                let nodes = self.common_nodes.iter().copied().cycle();
                let count = leaving_count.min(self.common_nodes.len());
                let first = self.failure_count as usize % self.common_nodes.len().max(1);
                nodes.skip(first).take(count).collect()
            }
        };
    }
}
