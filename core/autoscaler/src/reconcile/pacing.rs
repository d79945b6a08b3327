//! Back-off, rate limits and concurrency limits.

use crate::limits::{CALLS_MAX, POLL_BURST, POLL_INTERVAL_MS, REPEAT_MS_MAX, RETRY_MS_MAX};

/// The delay after the first failure of a call.
const RETRY_FIRST_MS: u64 = 250;
/// The pause of all calls of a kind after the first of them is throttled.
const THROTTLE_FIRST_MS: u64 = 1_000;
/// The delay before an observation is first sent again.
const REPEAT_FIRST_MS: u64 = 2_000;

/// `initial_ms` after a number of doublings, capped at `max_ms`.
fn doubled_ms(initial_ms: u64, doublings: u32, max_ms: u64) -> u64 {
    // The cap keeps the shift from overflowing.
    (initial_ms << doublings.min(16)).min(max_ms)
}

/// The delay before retrying a call that has failed `failures` times in a row.
pub(super) fn retry_ms(failures: u32) -> u64 {
    doubled_ms(RETRY_FIRST_MS, failures.saturating_sub(1), RETRY_MS_MAX)
}

/// The concurrency limit for the calls of one kind. Throttling pauses them all. They resume one at
/// a time, and each success allows one more concurrent call, as in TCP's slow start.
#[derive(Clone, Debug)]
pub(super) struct Lane {
    running: u32,
    window: u32,
    paused_until_ms: u64,
    pauses: u32,
}

impl Default for Lane {
    fn default() -> Self {
        Lane { running: 0, window: CALLS_MAX, paused_until_ms: 0, pauses: 0 }
    }
}

impl Lane {
    /// When a call that is due at `due_at_ms` can start. `None` if another call must finish first.
    pub(super) fn start_ms(&self, due_at_ms: u64) -> Option<u64> {
        (self.running < self.window).then(|| due_at_ms.max(self.paused_until_ms))
    }

    pub(super) fn start(&mut self) {
        self.running += 1;
    }

    pub(super) fn finish(&mut self, is_throttled: bool, now_ms: u64) {
        self.running -= 1;
        // A call that finishes during a pause started before it, so its result does not change the
        // limit.
        if now_ms < self.paused_until_ms {
            return;
        }
        if is_throttled {
            let pause_ms = doubled_ms(THROTTLE_FIRST_MS, self.pauses, RETRY_MS_MAX);
            self.paused_until_ms = now_ms + pause_ms;
            self.window = 1;
            self.pauses = self.pauses.saturating_add(1);
        } else {
            self.window = (self.window + 1).min(CALLS_MAX);
            self.pauses = 0;
        }
    }
}

/// A token bucket for the `get` calls of one VM, stored as the time at which it is full again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollBudget {
    full_ms: u64,
}

impl PollBudget {
    /// When the next token is available.
    pub(super) fn available_ms(self) -> u64 {
        self.full_ms.saturating_sub((POLL_BURST - 1) * POLL_INTERVAL_MS)
    }

    pub(super) fn take(&mut self, now_ms: u64) {
        self.full_ms = self.full_ms.max(now_ms) + POLL_INTERVAL_MS;
    }
}

/// The send schedule of an observation: immediately, and then at growing intervals.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Repeat {
    due_ms: u64,
    sent: u32,
}

impl Repeat {
    pub(super) fn due_ms(self) -> u64 {
        self.due_ms
    }

    /// If a send is due, schedules the one after it and returns `true`.
    pub(super) fn fire(&mut self, now_ms: u64) -> bool {
        let is_due = self.due_ms <= now_ms;
        if is_due {
            self.due_ms = now_ms + doubled_ms(REPEAT_FIRST_MS, self.sent, REPEAT_MS_MAX);
            self.sent = self.sent.saturating_add(1);
        }
        is_due
    }
}
