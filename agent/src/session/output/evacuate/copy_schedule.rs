//! When each finished attempt is due for a copy that a node makes before it is drained.

use super::TaskAttempt;
use std::collections::BTreeMap;
use tokio::time::Instant;
use yard_runtime::backoff::Backoff;

/// The shortest and the longest delay before a failed copy is retried. The first retries come soon,
/// since a coordinator that has just started refuses uploads until it has checked the bucket.
const RETRY_DELAY_MS_MIN: u64 = 5_000;
const RETRY_DELAY_MS_MAX: u64 = 5 * 60_000;

/// An entry for each attempt that was already checked; `None` means that no retry is needed.
#[derive(Default)]
pub(super) struct CopySchedule(BTreeMap<TaskAttempt, Option<Retry>>);

/// The next try of a copy that has failed.
struct Retry {
    due_at: Instant,
    backoff: Backoff,
}

impl CopySchedule {
    /// Forgets all but the sorted `attempts`. Returns whether any other was known.
    pub(super) fn retain(&mut self, attempts: &[TaskAttempt]) -> bool {
        let previous_count = self.0.len();
        self.0.retain(|attempt, _| attempts.binary_search(attempt).is_ok());
        self.0.len() < previous_count
    }

    pub(super) fn is_due(&self, attempt: TaskAttempt, now: Instant) -> bool {
        let is_due = |retry: &Option<Retry>| retry.as_ref().is_some_and(|next| next.due_at <= now);
        self.0.get(&attempt).is_none_or(is_due)
    }

    /// Records that an attempt was copied, or needs no copy.
    pub(super) fn record_success(&mut self, attempt: TaskAttempt) {
        self.0.insert(attempt, None);
    }

    pub(super) fn record_failure(&mut self, attempt: TaskAttempt, now: Instant) {
        let mut backoff = match self.0.remove(&attempt).flatten() {
            Some(previous) => previous.backoff,
            None => Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX),
        };
        let due_at = now + backoff.next_delay(rand::random());
        self.0.insert(attempt, Some(Retry { due_at, backoff }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use yard_common::id::{AttemptNumber, JobId};

    #[test]
    fn a_failed_copy_is_retried_within_seconds_and_then_less_often() {
        let attempt = TaskAttempt { job: JobId(8), task: 0, number: AttemptNumber(1) };
        let now = Instant::now();
        let after = |seconds| now + Duration::from_secs(seconds);
        let mut schedule = CopySchedule::default();
        assert!(schedule.is_due(attempt, now));
        schedule.record_failure(attempt, now);
        assert!(!schedule.is_due(attempt, after(2)) && schedule.is_due(attempt, after(5)));
        (0..10).for_each(|_| schedule.record_failure(attempt, now));
        assert!(!schedule.is_due(attempt, after(100)) && schedule.is_due(attempt, after(300)));
        schedule.record_success(attempt);
        assert!(!schedule.is_due(attempt, after(3_600)));
        assert!(!schedule.retain(&[attempt]));
        assert!(schedule.retain(&[]) && schedule.is_due(attempt, now));
    }
}
