//! Back-off, rate limits and concurrency limits for a provider: for its calls to the cloud, and for
//! its *observations*, the reports about VMs that it sends to the coordinators.

use crate::limits::{
    CALL_RETRY_DELAY_MS_MAX, CONCURRENT_CALLS_MAX, OBSERVATION_RESEND_DELAY_MS_MAX, POLL_BURST_MAX,
    POLL_INTERVAL_MS,
};

/// The delay after the first failure of a call.
const FIRST_RETRY_DELAY_MS: u64 = 250;
/// How long all calls of a kind pause when the cloud first throttles one of them.
const FIRST_THROTTLE_PAUSE_MS: u64 = 1_000;
/// The delay before an observation is first sent again.
const FIRST_RESEND_DELAY_MS: u64 = 2_000;

/// `initial_ms` after a number of doublings, capped at `max_ms`.
fn exponential_backoff_ms(initial_ms: u64, doublings: u32, max_ms: u64) -> u64 {
    // Limiting the doublings keeps the shift from overflowing.
    (initial_ms << doublings.min(16)).min(max_ms)
}

/// The delay before retrying a call that has failed `failure_count` times in a row.
pub(super) fn retry_delay_ms(failure_count: u32) -> u64 {
    exponential_backoff_ms(
        FIRST_RETRY_DELAY_MS,
        failure_count.saturating_sub(1),
        CALL_RETRY_DELAY_MS_MAX,
    )
}

/// The concurrency limit for the calls of one kind. When the cloud throttles a call, all calls of
/// its kind pause. They resume one at a time, and each call that is not throttled allows one more
/// concurrent call, as in TCP's slow start.
#[derive(Clone, Debug)]
pub(super) struct CallLimiter {
    running_count: u32,
    concurrency_limit: u32,
    paused_until_ms: u64,
    consecutive_pauses: u32,
}

impl Default for CallLimiter {
    fn default() -> Self {
        CallLimiter {
            running_count: 0,
            concurrency_limit: CONCURRENT_CALLS_MAX,
            paused_until_ms: 0,
            consecutive_pauses: 0,
        }
    }
}

impl CallLimiter {
    /// When a call that is due at `due_at_ms` can start. `None` if another call must finish first.
    pub(super) fn earliest_start_at_ms(&self, due_at_ms: u64) -> Option<u64> {
        (self.running_count < self.concurrency_limit).then(|| due_at_ms.max(self.paused_until_ms))
    }

    pub(super) fn record_start(&mut self) {
        self.running_count += 1;
    }

    pub(super) fn record_finish(&mut self, is_throttled: bool, now_ms: u64) {
        self.running_count -= 1;
        // A call that finishes during a pause was started before the pause, so its result does not
        // change the limit.
        if now_ms < self.paused_until_ms {
            return;
        }
        if is_throttled {
            let pause_ms = exponential_backoff_ms(
                FIRST_THROTTLE_PAUSE_MS,
                self.consecutive_pauses,
                CALL_RETRY_DELAY_MS_MAX,
            );
            self.paused_until_ms = now_ms + pause_ms;
            self.concurrency_limit = 1;
            self.consecutive_pauses = self.consecutive_pauses.saturating_add(1);
        } else {
            self.concurrency_limit = (self.concurrency_limit + 1).min(CONCURRENT_CALLS_MAX);
            self.consecutive_pauses = 0;
        }
    }
}

/// A token bucket for the calls that poll one VM, stored as the time at which it is full again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollTokenBucket {
    full_at_ms: u64,
}

impl PollTokenBucket {
    /// When the next token is available.
    pub(super) fn next_token_at_ms(self) -> u64 {
        self.full_at_ms.saturating_sub((POLL_BURST_MAX - 1) * POLL_INTERVAL_MS)
    }

    pub(super) fn take_token(&mut self, now_ms: u64) {
        self.full_at_ms = self.full_at_ms.max(now_ms) + POLL_INTERVAL_MS;
    }
}

/// The send schedule of an observation: immediately, and then at growing intervals.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResendSchedule {
    due_at_ms: u64,
    send_count: u32,
}

impl ResendSchedule {
    pub(super) fn due_at_ms(self) -> u64 {
        self.due_at_ms
    }

    /// If a send is due, schedules the one after it and returns `true`.
    pub(super) fn advance_if_due(&mut self, now_ms: u64) -> bool {
        let is_due = self.due_at_ms <= now_ms;
        if is_due {
            self.due_at_ms = now_ms
                + exponential_backoff_ms(
                    FIRST_RESEND_DELAY_MS,
                    self.send_count,
                    OBSERVATION_RESEND_DELAY_MS_MAX,
                );
            self.send_count = self.send_count.saturating_add(1);
        }
        is_due
    }
}
