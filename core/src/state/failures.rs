//! The nodes on which a job's attempts have failed.
//!
//! The scheduler uses these records in two ways. It prefers nodes without a recorded failure, as
//! long as any are free. It also excludes the one node on which the job fails repeatedly
//! (`node_to_exclude`), unless the job has no alternative.
//!
//! Failures are recorded per node, not per task, and only for a limited number of nodes. So the
//! records stay small even if a million tasks fail.
//!
//! A node is blamed only once the job succeeds elsewhere. If the job fails repeatedly on several
//! nodes, the job is considered to be at fault, and `node_to_exclude` selects none of them.

use crate::limits::{
    AVOIDED_NODES_MAX, CONSECUTIVE_FAILURES_TO_AVOID_NODE, NODE_FAILURE_WINDOW_MS,
};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, NodeId, TaskIndex, TaskRange};

/// The nodes on which attempts of a job failed, ordered by their last failure, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct FailuresByNode(#[n(0)] Vec<FailureOnNode>);

/// The recent failures of a job on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FailureOnNode {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The task that last failed on the node.
    #[n(1)]
    pub task: TaskIndex,
    /// The attempt that failed.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// The cause of the failure.
    #[n(3)]
    pub cause: ExitCause,
    /// The time of the last failure, in cluster time.
    #[n(4)]
    pub failed_at_ms: u64,
    /// The number of consecutive tasks that failed on the node.
    #[n(5)]
    pub consecutive_failure_count: u32,
    /// Whether tasks of the job have succeeded elsewhere since the first of these failures.
    #[n(6)]
    pub has_succeeded_elsewhere: bool,
    /// Whether the failure has been blamed on the node, which happens at most once.
    #[n(7)]
    pub is_blamed_on_node: bool,
}

impl FailureOnNode {
    /// Whether the failure is recent enough to be evidence of the node's current health.
    fn is_recent(&self, now_ms: u64) -> bool {
        self.failed_at_ms.saturating_add(NODE_FAILURE_WINDOW_MS) > now_ms
    }
}

impl FailuresByNode {
    /// One record per node, ordered by its last failure, oldest first.
    #[must_use]
    pub fn records(&self) -> &[FailureOnNode] {
        &self.0
    }

    /// The only node on which the job's tasks fail repeatedly. `None` if there are several, because
    /// then the job is at fault.
    fn sole_failing_node(&self, now_ms: u64) -> Option<&FailureOnNode> {
        let fails_repeatedly = |record: &&FailureOnNode| {
            record.consecutive_failure_count >= CONSECUTIVE_FAILURES_TO_AVOID_NODE
                && record.is_recent(now_ms)
        };
        let mut failing_records = self.0.iter().filter(fails_repeatedly);
        failing_records.next().filter(|_| failing_records.next().is_none())
    }

    /// The node that the job should avoid, because its tasks fail repeatedly on that node only. The
    /// job must also have succeeded elsewhere, or have running tasks. Running tasks will settle the
    /// blame: they either succeed, or fail and so show that the job is at fault.
    #[must_use]
    pub fn node_to_exclude(&self, now_ms: u64, has_running_tasks: bool) -> Option<NodeId> {
        self.sole_failing_node(now_ms)
            .filter(|record| record.has_succeeded_elsewhere || has_running_tasks)
            .map(|record| record.node)
    }

    /// Records that tasks failed on a node. `failure` describes the last of them, and its
    /// `consecutive_failure_count` is added to the node's. If the list is full, the node with the
    /// oldest failure is dropped.
    pub(crate) fn record_failure(&mut self, failure: FailureOnNode) {
        let position = self.0.iter().position(|record| record.node == failure.node);
        let previous_record = position.map(|index| self.0.remove(index));
        if self.0.len() >= AVOIDED_NODES_MAX {
            self.0.remove(0);
        }
        self.0.push(FailureOnNode {
            consecutive_failure_count: previous_record
                .map_or(0, |record| record.consecutive_failure_count)
                .saturating_add(failure.consecutive_failure_count),
            has_succeeded_elsewhere: previous_record
                .is_some_and(|record| record.has_succeeded_elsewhere),
            is_blamed_on_node: previous_record.is_some_and(|record| record.is_blamed_on_node),
            ..failure
        });
    }

    /// Removes and returns an attempt's *secondary* failures: those on all nodes other than
    /// `culprit_node`, whose own failure caused them.
    pub(crate) fn remove_secondary_failures(
        &mut self,
        task: TaskIndex,
        attempt: AttemptNumber,
        culprit_node: NodeId,
    ) -> Vec<FailureOnNode> {
        let is_secondary = |record: &mut FailureOnNode| {
            (record.task, record.attempt) == (task, attempt) && record.node != culprit_node
        };
        self.0.extract_if(.., is_secondary).collect()
    }

    /// Records that `tasks` succeeded on a node, and removes the node's failure record. Exception:
    /// the record is kept if the failed task is not among `tasks`, and still awaits a retry.
    ///
    /// Returns the failures on other nodes that can now be blamed on those nodes: recent failures
    /// of one of `tasks`, or repeated failures on a single node.
    pub(crate) fn record_success(
        &mut self,
        now_ms: u64,
        node: NodeId,
        tasks: TaskRange,
        awaits_retry: impl Fn(TaskIndex) -> bool,
    ) -> Vec<FailureOnNode> {
        self.0.retain(|record| {
            record.node != node || !tasks.contains(record.task) && awaits_retry(record.task)
        });
        let sole_failing_node = self.sole_failing_node(now_ms).map(|record| record.node);
        let mut blamed_failures = Vec::new();
        for record in &mut self.0 {
            if record.node == node {
                record.consecutive_failure_count = 0;
                continue;
            }
            record.has_succeeded_elsewhere = true;
            let is_recent_failure_of_succeeded_task =
                tasks.contains(record.task) && record.is_recent(now_ms);
            if !record.is_blamed_on_node
                && (is_recent_failure_of_succeeded_task || sole_failing_node == Some(record.node))
            {
                record.is_blamed_on_node = true;
                blamed_failures.push(*record);
            }
        }
        blamed_failures
    }
}
