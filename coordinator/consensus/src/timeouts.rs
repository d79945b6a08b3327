//! The timeouts that scale with the round-trip time between members.
//!
//! Their minimums suit a typical fast network: short enough that users barely notice a failover,
//! and long enough for a busy coordinator. Slower links increase the timeouts.

use std::time::Duration;

/// The heartbeat interval on a fast network.
const HEARTBEAT_INTERVAL_MS_MIN: u64 = 50;

/// The timeouts between members, derived from their round-trip time.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    round_trip_ms: u64,
}

impl Timeouts {
    /// `round_trip_ms` is the highest round-trip time to another member in normal operation.
    pub fn new(round_trip_ms: u64) -> Timeouts {
        Timeouts { round_trip_ms }
    }

    /// The duration of `round_trip_count` round trips, but at least `minimum_ms`.
    fn round_trips_with_minimum(self, minimum_ms: u64, round_trip_count: u64) -> Duration {
        Duration::from_millis(minimum_ms.max(round_trip_count * self.round_trip_ms))
    }

    /// The heartbeat interval.
    pub fn heartbeat_interval_ms(self) -> u64 {
        (self.round_trip_ms * 5 / 4).max(HEARTBEAT_INTERVAL_MS_MIN)
    }

    /// The timeout for a request that is cheap to handle. Opening a connection and making the
    /// request take three round trips; the fourth is a margin.
    pub fn quick_request(self) -> Duration {
        self.round_trips_with_minimum(400, 4)
    }

    /// How long a connection may leave all requests unanswered before the next request opens a new
    /// one.
    pub fn unresponsive_connection(self) -> Duration {
        self.round_trips_with_minimum(1_000, 8)
    }

    /// How long to try to reach a leader and get its reply; also used for other slow requests
    /// between members. It is longer than a failover takes. When it expires, the request fails, so
    /// that the client can try another member, which may reach the leader.
    pub fn leader_request(self) -> Duration {
        self.round_trips_with_minimum(2_000, 25)
    }

    /// How long another member may take to become the leader after a transfer was requested.
    pub fn leadership_transfer(self) -> Duration {
        self.round_trips_with_minimum(1_000, 6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_links_increase_every_timeout() {
        let timeouts_ms = |round_trip_ms| {
            let timeouts = Timeouts::new(round_trip_ms);
            let durations = [
                timeouts.quick_request(),
                timeouts.unresponsive_connection(),
                timeouts.leadership_transfer(),
                timeouts.leader_request(),
            ];
            durations.map(|duration| duration.as_millis())
        };
        assert_eq!(timeouts_ms(40), [400, 1_000, 1_000, 2_000]);
        assert_eq!(timeouts_ms(300), [1_200, 2_400, 1_800, 7_500]);
        for round_trip_ms in 40..=300 {
            let timeouts = Timeouts::new(round_trip_ms);
            let to_ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap();
            assert!(to_ms(timeouts.quick_request()) > 3 * round_trip_ms);
            assert!(timeouts.unresponsive_connection() >= 2 * timeouts.quick_request());
            // Followers trust a leader for eight heartbeat intervals after its last message. A
            // candidate waits at most eight more, and then needs a pre-vote and a vote.
            let failover_ms = 16 * timeouts.heartbeat_interval_ms() + 2 * round_trip_ms;
            assert!(
                to_ms(timeouts.leader_request()) > failover_ms,
                "{round_trip_ms}: {failover_ms}"
            );
        }
    }
}
