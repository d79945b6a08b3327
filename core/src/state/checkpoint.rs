//! Checkpoints that tasks have reported, and the times of a stop that waits for one.

use super::Job;
use crate::command::Stamp;
use minicbor::{Decode, Encode};
use yard_common::id::{AttemptNumber, NodeId, TaskIndex};

/// The last checkpoint of a task: where its next attempt goes on.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Checkpoint {
    /// Where it is. Only the job reads it.
    #[n(0)]
    pub uri: Box<str>,
    /// How far the job had come, as it counts.
    #[n(1)]
    pub step: u64,
    /// The attempt that reported it.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// When it was committed.
    #[n(3)]
    pub at: Stamp,
    /// The node that reported it; none below feature level 10.
    #[n(4)]
    pub node: Option<NodeId>,
    /// The checkpoint to fall back to, and its step; none below feature level 10.
    #[n(5)]
    pub previous: Option<(Box<str>, u64)>,
}

/// The times of a stop that waits for a checkpoint, or has a bound. All are in `cluster_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopTimes {
    /// Present while the stop signal is held back.
    #[n(0)]
    pub wait: Option<CheckpointWait>,
    /// When all of the attempt is killed at the latest; none: after its grace.
    #[n(1)]
    pub kill_by_ms: Option<u64>,
    /// When its nodes were last told of these times. They count from then by their own clocks.
    #[n(2)]
    pub told_ms: u64,
}

/// How long a stop waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointWait {
    /// Until then, unless the job reports progress.
    #[n(0)]
    pub until_ms: u64,
    /// No longer than until then, whatever it reports.
    #[n(1)]
    pub until_max_ms: u64,
}

impl Checkpoint {
    /// The checkpoint to fall back to once a new one replaces this one. A job that went back behind
    /// this one could not use it.
    #[must_use]
    pub fn fallback_for(&self, uri: &str, step: u64) -> Option<(Box<str>, u64)> {
        let known = [Some((self.uri.clone(), self.step)), self.previous.clone()];
        known.into_iter().flatten().find(|(other, at)| **other != *uri && *at < step)
    }
}

impl StopTimes {
    /// How long nodes hold the signal back at most, if nobody tells them to go on.
    #[must_use]
    pub fn wait_ms(&self) -> Option<u64> {
        self.wait.map(|wait| wait.until_max_ms.saturating_sub(self.told_ms))
    }

    /// What the bound leaves of a job's grace.
    #[must_use]
    pub fn grace_ms(&self, wanted_ms: u64) -> u64 {
        let signal_ms = self.wait.map_or(self.told_ms, |wait| wait.until_max_ms);
        self.kill_by_ms.map_or(wanted_ms, |by_ms| wanted_ms.min(by_ms.saturating_sub(signal_ms)))
    }
}

impl Job {
    /// The last checkpoint of a task.
    #[must_use]
    pub fn checkpoint_of(&self, task: TaskIndex) -> Option<&Checkpoint> {
        self.checkpoints.as_ref()?.get(&task)
    }
}
