//! Failures of a job's attempts, and on which nodes.
//!
//! Their next ones go to other machines, as long as any are free. A job remembers a few machines
//! and not each task, so that a million tasks that fail take no more room than one.
//!
//! Whether it is the machine or the job shows once the job does well elsewhere. If it fails on
//! several machines at a time, it is the job.

use crate::limits::{FAILED_NODES_MAX, FAILURES_IN_A_ROW, NODE_FAILURE_WINDOW_MS};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, NodeId, TaskIndex, TaskRange};

/// The nodes on which attempts of a job failed, the latest last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Failures(#[n(0)] Vec<Failure>);

/// What failed on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Failure {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The task that failed there last.
    #[n(1)]
    pub task: TaskIndex,
    /// Its attempt.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// How it ended.
    #[n(3)]
    pub cause: ExitCause,
    /// When, in `cluster_ms`.
    #[n(4)]
    pub at_ms: u64,
    /// Tasks that failed there without a success between them.
    #[n(5)]
    pub in_a_row: u32,
    /// Whether tasks of the job have succeeded elsewhere since the first of these.
    #[n(6)]
    pub elsewhere: bool,
    /// Whether that was held against the machine.
    #[n(7)]
    pub counted: bool,
}

impl Failure {
    /// Whether it is so fresh that it says something of the machine as it is.
    fn is_fresh(&self, now_ms: u64) -> bool {
        self.at_ms.saturating_add(NODE_FAILURE_WINDOW_MS) > now_ms
    }
}

impl Failures {
    /// The nodes, the latest last.
    #[must_use]
    pub fn all(&self) -> &[Failure] {
        &self.0
    }

    /// The one node on which tasks of the job fail one after the other. If there are several, there
    /// is none: then it is the job.
    fn odd_one(&self, now_ms: u64) -> Option<&Failure> {
        let fails =
            |known: &&Failure| known.in_a_row >= FAILURES_IN_A_ROW && known.is_fresh(now_ms);
        let mut failing = self.0.iter().filter(fails);
        failing.next().filter(|_| failing.next().is_none())
    }

    /// The node that the job has to stay away from: its tasks fail there alone. `runs`: whether
    /// some of its tasks run, which do better by now or will show that it is the job.
    #[must_use]
    pub fn bad_node(&self, now_ms: u64, runs: bool) -> Option<NodeId> {
        self.odd_one(now_ms).filter(|known| known.elsewhere || runs).map(|known| known.node)
    }

    /// Tasks failed on a node: `failure` is of the last of them. Of many nodes, the one of the
    /// oldest failure is forgotten.
    pub(crate) fn note(&mut self, failure: Failure) {
        let known = self.0.iter().position(|known| known.node == failure.node);
        let before = known.map(|at| self.0.remove(at));
        if self.0.len() >= FAILED_NODES_MAX {
            self.0.remove(0);
        }
        self.0.push(Failure {
            in_a_row: before.map_or(0, |known| known.in_a_row).saturating_add(failure.in_a_row),
            elsewhere: before.is_some_and(|known| known.elsewhere),
            counted: before.is_some_and(|known| known.counted),
            ..failure
        });
    }

    /// An attempt failed for one node. Forgets, and returns, what failed of it on others.
    pub(crate) fn acquit(
        &mut self,
        task: TaskIndex,
        attempt: AttemptNumber,
        culprit: NodeId,
    ) -> Vec<Failure> {
        let followed = |known: &mut Failure| {
            (known.task, known.attempt) == (task, attempt) && known.node != culprit
        };
        self.0.extract_if(.., followed).collect()
    }

    /// Tasks succeeded on a node. It is one like any other again, unless another task failed there
    /// that `waits` for its next attempt. Returns the failures on other nodes that this explains:
    /// of the same task, or of several in a row on one node alone.
    pub(crate) fn settle(
        &mut self,
        now_ms: u64,
        node: NodeId,
        tasks: TaskRange,
        waits: impl Fn(TaskIndex) -> bool,
    ) -> Vec<Failure> {
        self.0
            .retain(|known| known.node != node || !tasks.contains(known.task) && waits(known.task));
        let odd_one = self.odd_one(now_ms).map(|known| known.node);
        let mut explained = Vec::new();
        for known in &mut self.0 {
            if known.node == node {
                known.in_a_row = 0;
                continue;
            }
            known.elsewhere = true;
            let is_same = tasks.contains(known.task) && known.is_fresh(now_ms);
            if !known.counted && (is_same || odd_one == Some(known.node)) {
                known.counted = true;
                explained.push(*known);
            }
        }
        explained
    }
}
