//! The nodes on which a job's attempts have failed.
//!
//! Later attempts are placed on other nodes, as long as any are free. A job has one record for each
//! of a few nodes, and not one for each task, so that a million failed tasks take no more memory
//! than one.
//!
//! A node is blamed once the job succeeds elsewhere. If the job fails on several nodes at the same
//! time, the job is blamed.

use crate::limits::{FAILED_NODES_MAX, FAILURES_IN_A_ROW, NODE_FAILURE_WINDOW_MS};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, NodeId, TaskIndex, TaskRange};

/// The nodes on which attempts of a job failed, ordered by their last failure, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Failures(#[n(0)] Vec<Failure>);

/// The recent failures of a job on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Failure {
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
    pub at_ms: u64,
    /// The number of consecutive tasks that failed on the node.
    #[n(5)]
    pub in_a_row: u32,
    /// Whether tasks of the job have succeeded elsewhere since the first of these failures.
    #[n(6)]
    pub elsewhere: bool,
    /// Whether the failure has been blamed on the node, which happens at most once.
    #[n(7)]
    pub counted: bool,
}

impl Failure {
    /// Whether the failure is recent enough to be evidence of the node's current health.
    fn is_fresh(&self, now_ms: u64) -> bool {
        self.at_ms.saturating_add(NODE_FAILURE_WINDOW_MS) > now_ms
    }
}

impl Failures {
    /// One record per node, ordered by its last failure, oldest first.
    #[must_use]
    pub fn all(&self) -> &[Failure] {
        &self.0
    }

    /// The only node on which the job's tasks fail repeatedly. `None` if there are several, because
    /// then the job is at fault.
    fn sole_failing_node(&self, now_ms: u64) -> Option<&Failure> {
        let fails_repeatedly =
            |record: &&Failure| record.in_a_row >= FAILURES_IN_A_ROW && record.is_fresh(now_ms);
        let mut failing = self.0.iter().filter(fails_repeatedly);
        failing.next().filter(|_| failing.next().is_none())
    }

    /// The node that the job should avoid, because its tasks fail repeatedly on that node only.
    /// This requires that the job has succeeded elsewhere, or has running tasks: those will either
    /// succeed, or fail and so show that the job is at fault.
    #[must_use]
    pub fn bad_node(&self, now_ms: u64, has_running_tasks: bool) -> Option<NodeId> {
        self.sole_failing_node(now_ms)
            .filter(|record| record.elsewhere || has_running_tasks)
            .map(|record| record.node)
    }

    /// Records that tasks failed on a node; `failure` describes the last of them. If the list is
    /// full, the node with the oldest failure is dropped.
    pub(crate) fn note(&mut self, failure: Failure) {
        let position = self.0.iter().position(|record| record.node == failure.node);
        let previous = position.map(|index| self.0.remove(index));
        if self.0.len() >= FAILED_NODES_MAX {
            self.0.remove(0);
        }
        self.0.push(Failure {
            in_a_row: previous.map_or(0, |record| record.in_a_row).saturating_add(failure.in_a_row),
            elsewhere: previous.is_some_and(|record| record.elsewhere),
            counted: previous.is_some_and(|record| record.counted),
            ..failure
        });
    }

    /// Removes and returns an attempt's failures on all nodes except `culprit`, the node that
    /// caused them.
    pub(crate) fn acquit(
        &mut self,
        task: TaskIndex,
        attempt: AttemptNumber,
        culprit: NodeId,
    ) -> Vec<Failure> {
        let is_secondary = |record: &mut Failure| {
            (record.task, record.attempt) == (task, attempt) && record.node != culprit
        };
        self.0.extract_if(.., is_secondary).collect()
    }

    /// Records that tasks succeeded on a node. This removes the node's record, unless the record is
    /// about another task for which `awaits_retry` is true. Returns the failures on other nodes
    /// that can now be blamed on those nodes: failures of the same task, or repeated failures on a
    /// single node.
    pub(crate) fn settle(
        &mut self,
        now_ms: u64,
        node: NodeId,
        tasks: TaskRange,
        awaits_retry: impl Fn(TaskIndex) -> bool,
    ) -> Vec<Failure> {
        self.0.retain(|record| {
            record.node != node || !tasks.contains(record.task) && awaits_retry(record.task)
        });
        let sole_failing_node = self.sole_failing_node(now_ms).map(|record| record.node);
        let mut blamed = Vec::new();
        for record in &mut self.0 {
            if record.node == node {
                record.in_a_row = 0;
                continue;
            }
            record.elsewhere = true;
            let is_same_task = tasks.contains(record.task) && record.is_fresh(now_ms);
            if !record.counted && (is_same_task || sole_failing_node == Some(record.node)) {
                record.counted = true;
                blamed.push(*record);
            }
        }
        blamed
    }
}
