//! Checkpoints that tasks have reported, and the times of a stop that waits for one.

use super::Job;
use crate::command::Stamp;
use minicbor::{Decode, Encode};
use yard_common::id::{AttemptNumber, NodeId, TaskIndex};

/// The last checkpoint of a task, from which its next attempt resumes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Checkpoint {
    /// The location of the checkpoint. Only the job interprets it.
    #[n(0)]
    pub uri: Box<str>,
    /// The job's progress, in its own steps.
    #[n(1)]
    pub step: u64,
    /// The attempt that reported it.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// When it was committed.
    #[n(3)]
    pub at: Stamp,
    /// The node that reported it; `None` below feature level 10.
    #[n(4)]
    pub node: Option<NodeId>,
    /// The checkpoint to fall back to, and its step; `None` below feature level 10.
    #[n(5)]
    pub previous: Option<(Box<str>, u64)>,
}

/// The timing of a stop that waits for a checkpoint or has a deadline. All times are in
/// `cluster_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopTimes {
    /// Present while the stop signal is held back.
    #[n(0)]
    pub wait: Option<CheckpointWait>,
    /// The latest time at which the attempt is killed; `None` for the end of its grace period.
    #[n(1)]
    pub kill_by_ms: Option<u64>,
    /// When these times were last sent to the nodes, which count from then by their own clocks.
    #[n(2)]
    pub told_ms: u64,
}

/// How long a stop waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointWait {
    /// The end of the wait, unless the job reports progress.
    #[n(0)]
    pub until_ms: u64,
    /// The latest end of the wait, even if the job reports progress.
    #[n(1)]
    pub until_max_ms: u64,
}

impl Checkpoint {
    /// The checkpoint to fall back to once a new one, at `uri` and `step`, replaces this one. It
    /// must have an earlier step: a job that went back to before a checkpoint could not use it.
    #[must_use]
    pub fn fallback_for(&self, uri: &str, step: u64) -> Option<(Box<str>, u64)> {
        let known = [Some((self.uri.clone(), self.step)), self.previous.clone()];
        known
            .into_iter()
            .flatten()
            .find(|(known_uri, known_step)| **known_uri != *uri && *known_step < step)
    }
}

impl StopTimes {
    /// The longest time for which nodes delay the stop signal, unless the leader ends the wait
    /// earlier.
    #[must_use]
    pub fn wait_ms(&self) -> Option<u64> {
        self.wait.map(|wait| wait.until_max_ms.saturating_sub(self.told_ms))
    }

    /// The job's grace period, shortened so that it ends by `kill_by_ms`.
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
