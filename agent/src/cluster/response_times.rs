//! Extends the timeouts for coordinators that have recently been slow. With fixed timeouts, all
//! agents would reconnect to an overloaded coordinator, and so overload it further.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use yard_common::id::MemberId;

/// The limit up to which a timeout is extended. The limit leaves time to reconnect within the
/// default fence time.
pub(crate) const EXTENDED_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// A timeout is at least this many times as long as the slowest recent response.
const TIMEOUT_PER_RESPONSE_TIME: u32 = 4;
/// Each response reduces the slowest recent response time to this percentage.
const DECAY_PERCENT: u32 = 75;

/// The slowest recent response time of each coordinator.
#[derive(Debug, Default)]
pub(crate) struct ResponseTimes(Mutex<BTreeMap<MemberId, Duration>>);

impl ResponseTimes {
    pub(crate) fn record(&self, member: MemberId, response_time: Duration) {
        let mut response_times = self.0.lock();
        let slowest = response_times.entry(member).or_default();
        *slowest = response_time.min(EXTENDED_TIMEOUT_MAX).max(*slowest * DECAY_PERCENT / 100);
    }

    /// The timeout for a coordinator: `normal_timeout`, or more if the coordinator is slow.
    pub(crate) fn timeout(&self, member: MemberId, normal_timeout: Duration) -> Duration {
        let slowest = self.0.lock().get(&member).copied().unwrap_or_default();
        (TIMEOUT_PER_RESPONSE_TIME * slowest).min(EXTENDED_TIMEOUT_MAX).max(normal_timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_extends_the_timeout_of_its_coordinator_for_a_while() {
        let normal_timeout = Duration::from_secs(1);
        let times = ResponseTimes::default();
        let timeout_after = |response_ms| {
            times.record(MemberId(1), Duration::from_millis(response_ms));
            times.timeout(MemberId(1), normal_timeout).as_millis()
        };
        let timeouts_ms = [5, 500, 5, 5, 5, 3_600_000].map(timeout_after);
        assert_eq!(timeouts_ms, [1_000, 2_000, 1_500, 1_125, 1_000, 30_000]);
        assert_eq!(times.timeout(MemberId(2), normal_timeout), normal_timeout);
    }
}
