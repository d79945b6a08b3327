//! Checkpoints that tasks have reported, and the timing of a stop that waits for a checkpoint.

use super::Job;
use crate::command::Stamp;
use minicbor::{Decode, Encode};
use yard_common::id::{AttemptNumber, NodeId, TaskIndex};

/// The last checkpoint of a task, from which its next attempt resumes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Checkpoint {
    /// The location of the checkpoint. Only the job interprets this text.
    #[n(0)]
    pub uri: Box<str>,
    /// The step, such as a training step, at which the job saved the checkpoint.
    #[n(1)]
    pub step: u64,
    /// The attempt that reported the checkpoint.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// When the report was committed.
    #[n(3)]
    pub committed_at: Stamp,
    /// The node that reported the checkpoint; `None` below the feature level `RESULTS`.
    #[n(4)]
    pub node: Option<NodeId>,
    /// The location and step of the checkpoint to fall back to. Always `None` below the feature
    /// level `RESULTS`.
    #[n(5)]
    pub fallback: Option<(Box<str>, u64)>,
}

/// The timing of a stop that waits for a checkpoint or has a deadline. All instants are in cluster
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopTimes {
    /// The wait for a checkpoint, during which the stop signal is delayed; `None` if there is no
    /// such wait, or it is over.
    #[n(0)]
    pub checkpoint_wait: Option<CheckpointWait>,
    /// The latest time at which the attempt is killed; `None` if it gets its whole grace period.
    #[n(1)]
    pub kill_at_ms: Option<u64>,
    /// When the timing of this stop was last sent to the nodes. Nodes receive durations relative to
    /// this instant, and measure them with their own clocks.
    #[n(2)]
    pub sent_at_ms: u64,
}

/// How long a stop waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointWait {
    /// The end of the wait, unless the job reports that it is still writing its checkpoint.
    #[n(0)]
    pub expires_at_ms: u64,
    /// The latest end of the wait, even if the job is still writing its checkpoint.
    #[n(1)]
    pub latest_expiry_at_ms: u64,
}

impl Checkpoint {
    /// Chooses the fallback for a new checkpoint at `uri` and `step`: this checkpoint, or else this
    /// checkpoint's own fallback. The fallback must have a different location than the new
    /// checkpoint. It must also have an earlier step, because a job that went back to an earlier
    /// step was unable to use the later checkpoints.
    #[must_use]
    pub fn fallback_for(&self, uri: &str, step: u64) -> Option<(Box<str>, u64)> {
        let candidates = [Some((self.uri.clone(), self.step)), self.fallback.clone()];
        candidates.into_iter().flatten().find(|(candidate_uri, candidate_step)| {
            **candidate_uri != *uri && *candidate_step < step
        })
    }
}

impl StopTimes {
    /// The longest time for which nodes delay the stop signal, unless the leader ends the wait
    /// earlier.
    #[must_use]
    pub fn signal_delay_ms_max(&self) -> Option<u64> {
        self.checkpoint_wait.map(|wait| wait.latest_expiry_at_ms.saturating_sub(self.sent_at_ms))
    }

    /// When nodes send the stop signal at the latest.
    #[must_use]
    pub fn signal_at_ms_max(&self) -> u64 {
        self.checkpoint_wait.map_or(self.sent_at_ms, |wait| wait.latest_expiry_at_ms)
    }

    /// The job's grace period, shortened so that it ends by `kill_at_ms`.
    #[must_use]
    pub fn grace_ms(&self, job_grace_ms: u64) -> u64 {
        self.kill_at_ms.map_or(job_grace_ms, |kill_at_ms| {
            job_grace_ms.min(kill_at_ms.saturating_sub(self.signal_at_ms_max()))
        })
    }
}

impl Job {
    /// The last checkpoint of a task.
    #[must_use]
    pub fn checkpoint_of(&self, task: TaskIndex) -> Option<&Checkpoint> {
        self.checkpoints.as_ref()?.get(&task)
    }
}
