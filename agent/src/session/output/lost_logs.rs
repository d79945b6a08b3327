//! The queue of finished attempts whose log replicas the coordinators have lost.

use super::monitor::TaskAttempt;
use crate::limits::{LOST_LOGS_MAX, LOST_LOGS_PER_ROUND_MAX};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};

/// Attempts whose logs must be replicated again. The queue is kept in memory only.
#[derive(Debug, Default)]
pub(crate) struct LostLogs(Mutex<BTreeSet<TaskAttempt>>);

impl LostLogs {
    /// Queues an attempt, unless the queue is full.
    pub(in crate::session) fn enqueue(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) {
        let mut queue = self.0.lock();
        if queue.len() < LOST_LOGS_MAX {
            queue.insert(TaskAttempt { job, task, number: attempt });
        }
    }

    /// Removes and returns the newest attempts, to add them to a round of replication. The round
    /// already contains `round_len` other finished attempts, and is filled up to
    /// `LOST_LOGS_PER_ROUND_MAX`.
    pub(super) fn take_for_round(&self, round_len: usize) -> Vec<TaskAttempt> {
        let mut queue = self.0.lock();
        (round_len..LOST_LOGS_PER_ROUND_MAX).map_while(|_| queue.pop_last()).collect()
    }
}
