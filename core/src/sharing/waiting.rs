//! How long a job has waited, which decides its position in the queue and its aging. Only time in
//! which the job could have started counts.
//!
//! A job is *blocked* while it could not start even on an idle cluster: it is held or suspended, or
//! waits for a dependency, its earliest start or a long backoff. Waiting for resources or for a
//! quota does not count as blocked.

use crate::state::Job;
use minicbor::{Decode, Encode};
use yard_common::id::JobId;

/// The waiting time of a job that has been blocked, or has had to queue again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WaitClock {
    /// The cluster time from which the job counts as waiting: its submission or its return to the
    /// back of the queue, moved later by the time that it has since spent blocked.
    #[n(0)]
    pub since_ms: u64,
    /// When the job was blocked, if it is blocked now.
    #[n(1)]
    pub blocked_at_ms: Option<u64>,
    /// The total run time of the attempts that failed through the user's fault, since the job last
    /// went to the back of the queue. Once this reaches the job's time limit, the job goes to the
    /// back of the queue. Not counted for a job without a time limit.
    #[n(2)]
    pub failed_run_ms: u64,
}

/// The order of jobs with equal priority and usage: the longest wait first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// See [`Job::waiting_since_ms`].
    pub waiting_since_ms: u64,
    /// The job. Ids increase in order of submission.
    pub job: JobId,
}

impl Job {
    /// The cluster time from which the job counts as waiting.
    #[must_use]
    pub fn waiting_since_ms(&self) -> u64 {
        self.wait_clock.as_ref().map_or(self.submitted_at.cluster_ms, |clock| clock.since_ms)
    }

    /// The job's position among the jobs with its priority.
    #[must_use]
    pub fn queue_position(&self, id: JobId) -> QueuePosition {
        QueuePosition { waiting_since_ms: self.waiting_since_ms(), job: id }
    }

    pub(crate) fn wait_clock_mut(&mut self) -> &mut WaitClock {
        let since_ms = self.submitted_at.cluster_ms;
        self.wait_clock.get_or_insert_with(|| {
            Box::new(WaitClock { since_ms, blocked_at_ms: None, failed_run_ms: 0 })
        })
    }
}
