//! Decides when the lease renewals with a coordinator are relayed through another one.

use tokio::time::Instant;
use yard_runtime::backoff::Backoff;

/// The shortest and the longest delay before a failed relay is retried. The delay grows, since the
/// target may be dead, and all nodes would then load the other coordinators with relay requests.
const RELAY_RETRY_DELAY_MS_MIN: u64 = 1_000;
const RELAY_RETRY_DELAY_MS_MAX: u64 = 30_000;
/// If an unreachable coordinator is not needed for a majority, the node gives it time to restart
/// before trying a relay. The wait is random, between half of this value and all of it.
const RESTART_WAIT_MS_MAX: u64 = 20_000;

/// The choice between the direct route to one coordinator, the *target*, and a relay.
pub(super) struct RelayFallback {
    /// The address of the coordinator that is to relay the next renewals; `None` for the direct
    /// route.
    pub(super) relay_address: Option<String>,
    backoff: Backoff,
    /// `None` until a renewal fails.
    earliest_relay_times: Option<EarliestRelayTimes>,
}

/// When a relay may be tried, depending on whether the target is needed for a majority.
#[derive(Clone, Copy)]
struct EarliestRelayTimes {
    if_needed: Instant,
    if_not_needed: Instant,
}

impl RelayFallback {
    pub(super) fn new() -> RelayFallback {
        let backoff = Backoff::new(RELAY_RETRY_DELAY_MS_MIN, RELAY_RETRY_DELAY_MS_MAX);
        RelayFallback { relay_address: None, backoff, earliest_relay_times: None }
    }

    /// Handles an unanswered renewal. `reachable_addresses` are those of the other coordinators
    /// that respond directly, and `member_count` is the number of all coordinators. `random`
    /// provides the jitter and selects the relay.
    pub(super) fn on_failure(
        &mut self,
        reachable_addresses: &[&String],
        member_count: usize,
        now: Instant,
        random: u64,
    ) {
        if self.relay_address.take().is_some() {
            // The relay has failed too, so return to the direct route for a while.
            let retry_at = now + self.backoff.next_delay(random);
            self.earliest_relay_times =
                Some(EarliestRelayTimes { if_needed: retry_at, if_not_needed: retry_at });
            return;
        }
        let after_restart_wait =
            || now + Backoff::new(RESTART_WAIT_MS_MAX, RESTART_WAIT_MS_MAX).next_delay(random);
        let earliest = *self.earliest_relay_times.get_or_insert_with(|| EarliestRelayTimes {
            if_needed: now,
            if_not_needed: after_restart_wait(),
        });
        let is_needed_for_majority = 2 * reachable_addresses.len() <= member_count;
        let relay_at =
            if is_needed_for_majority { earliest.if_needed } else { earliest.if_not_needed };
        if now >= relay_at && !reachable_addresses.is_empty() {
            // Scale `random` to the range of indexes.
            let index = (u128::from(random) * reachable_addresses.len() as u128) >> 64;
            self.relay_address = Some(reachable_addresses[index as usize].clone());
        }
    }

    /// Returns to the direct route.
    pub(super) fn reset(&mut self) {
        *self = RelayFallback::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MEMBER_COUNT: usize = 3;
    /// The `random` argument that selects the shortest delay and the first relay.
    const RANDOM_MIN: u64 = 0;
    /// The `random` argument that selects the longest delay and the last relay.
    const RANDOM_MAX: u64 = u64::MAX;

    #[test]
    fn renewals_are_relayed_immediately_only_if_needed_for_a_majority() {
        let address_a = "a".to_string();
        let address_b = "b".to_string();
        let mut fallback = RelayFallback::new();
        let now = Instant::now();
        fallback.on_failure(&[&address_a], MEMBER_COUNT, now, RANDOM_MIN);
        assert_eq!(fallback.relay_address, Some(address_a.clone()));
        // If the relay fails too, both routes are tried in turn, with backoff.
        let mut relay_times_ms = Vec::new();
        for elapsed_ms in (500..60_000).step_by(500) {
            fallback.on_failure(
                &[&address_a],
                MEMBER_COUNT,
                now + Duration::from_millis(elapsed_ms),
                RANDOM_MAX,
            );
            if fallback.relay_address.is_some() {
                relay_times_ms.push(elapsed_ms);
            }
        }
        assert_eq!(relay_times_ms, [1_500, 4_000, 8_500, 17_000, 33_500]);
        // While a majority responds, a brief outage of one coordinator starts no relay.
        fallback.reset();
        let mut relay_after = |elapsed_ms| {
            fallback.on_failure(
                &[&address_a, &address_b],
                MEMBER_COUNT,
                now + Duration::from_millis(elapsed_ms),
                RANDOM_MAX,
            );
            fallback.relay_address.clone()
        };
        assert_eq!(
            (relay_after(0), relay_after(19_500), relay_after(20_000)),
            (None, None, Some(address_b.clone()))
        );
        let mut fallback_without_relays = RelayFallback::new();
        fallback_without_relays.on_failure(&[], MEMBER_COUNT, now, RANDOM_MIN);
        assert_eq!(fallback_without_relays.relay_address, None);
    }
}
