//! Paces the polling of killed processes. Most exit immediately, but one that is blocked in the
//! kernel, such as on a hung file system, may take arbitrarily long. Such a process is polled at
//! growing intervals, and reported as stuck.

use yard_common::limits::{KILL_POLL_INTERVAL_MS_MAX, STUCK_AFTER_KILL_MS};

/// The initial interval between polls.
const POLL_INTERVAL_MS_MIN: u64 = 2;
/// How often stuck processes are reported again.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// The timer of one kill.
#[derive(Debug, Default)]
pub(super) struct KillTimer {
    /// When the shim first found that killed processes had not exited.
    started_at_ms: Option<u64>,
    /// When those processes were last reported as stuck.
    reported_at_ms: Option<u64>,
}

impl KillTimer {
    /// Resets the timer once the kill is over.
    pub(super) fn reset(&mut self) {
        *self = KillTimer::default();
    }

    /// Records a poll that found killed processes still alive; the first call starts the timer.
    /// Returns whether to report them as stuck now. If so, the report counts as sent.
    pub(super) fn record_poll_and_check_stuck(&mut self, now_ms: u64) -> bool {
        let started_at_ms = *self.started_at_ms.get_or_insert(now_ms);
        let due_at_ms =
            self.reported_at_ms.map_or(started_at_ms + STUCK_AFTER_KILL_MS, |reported_at_ms| {
                reported_at_ms + REPORT_INTERVAL_MS
            });
        let is_due = now_ms >= due_at_ms;
        if is_due {
            self.reported_at_ms = Some(now_ms);
        }
        is_due
    }

    /// Forgets the last report, so that the next poll reports stuck processes to a restarted agent.
    pub(super) fn reset_stuck_report(&mut self) {
        self.reported_at_ms = None;
    }

    /// How long to wait until the next poll: a sixteenth of the time since the timer started,
    /// clamped to the minimum and maximum interval.
    pub(super) fn poll_interval_ms(&self, now_ms: u64) -> u64 {
        let age_ms =
            self.started_at_ms.map_or(0, |started_at_ms| now_ms.saturating_sub(started_at_ms));
        (age_ms / 16).clamp(POLL_INTERVAL_MS_MIN, KILL_POLL_INTERVAL_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_backs_off_and_stuck_processes_are_reported_periodically() {
        let mut kill_timer = KillTimer::default();
        let mut report_times_s = Vec::new();
        let mut now_ms = 7;
        let mut poll_count = 0;
        while now_ms < 200_000 {
            if kill_timer.record_poll_and_check_stuck(now_ms) {
                report_times_s.push(now_ms / 1_000);
            }
            now_ms += kill_timer.poll_interval_ms(now_ms);
            poll_count += 1;
        }
        assert_eq!(report_times_s, [5, 65, 125, 185]);
        assert!(poll_count < 1_000, "{poll_count}");
        kill_timer.reset_stuck_report();
        assert!(
            kill_timer.record_poll_and_check_stuck(now_ms)
                && !kill_timer.record_poll_and_check_stuck(now_ms + 1)
        );
        kill_timer.reset();
        assert_eq!(kill_timer.poll_interval_ms(now_ms), POLL_INTERVAL_MS_MIN);
        kill_timer.reset_stuck_report();
        assert!(!kill_timer.record_poll_and_check_stuck(now_ms), "the new kill is not stuck yet");
    }
}
