//! The heartbeat interval grows with the fleet, so that the coordinators' load does not.
//!
//! Each coordinator proposes an interval. A node takes the shortest one that it was offered, as far
//! as its lease allows, and announces it in every renewal. Leases and fences do not depend on it.

/// The interval in small clusters, and of agents that announce none.
pub const INTERVAL_MS_MIN: u64 = 500;
/// The longest interval. A leader believes a node's report of its lease for only a little longer.
pub const INTERVAL_MS_MAX: u64 = 4_000;
/// Up to this size, a fleet has the shortest interval.
const SMALL_FLEET: usize = 1_000;
/// A hung connection is noticed three intervals after its last response, and then replaced.
const INTERVALS_PER_LEASE_MIN: u64 = 4;

/// The interval that coordinators propose: in a large fleet, about a millisecond per node.
#[must_use]
pub fn proposed_ms(nodes: usize) -> u64 {
    match nodes {
        ..=SMALL_FLEET => INTERVAL_MS_MIN,
        _ => (nodes as u64).next_multiple_of(INTERVAL_MS_MIN).min(INTERVAL_MS_MAX),
    }
}

/// The shortest lease that allows a large fleet its proposed interval; none in a small fleet.
#[must_use]
pub fn recommended_lease_ms(nodes: usize) -> Option<u64> {
    (nodes > SMALL_FLEET).then(|| INTERVALS_PER_LEASE_MIN * proposed_ms(nodes))
}

/// The nearest interval at which a lease survives a hung connection.
#[must_use]
pub fn within_lease_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    interval_ms.min(lease_ms / INTERVALS_PER_LEASE_MIN).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX)
}

/// The silence that does not count against a node, so that it is suspect after two intervals.
#[must_use]
pub fn allowance_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    2 * (within_lease_ms(interval_ms, lease_ms) - INTERVAL_MS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_the_fleet_as_far_as_the_lease_allows() {
        assert_eq!(
            [0, 1_000, 1_001, 10_000, 20_000].map(proposed_ms),
            [500, 500, 1_500, 4_000, 4_000]
        );
        let intervals =
            [1_000, 3_000, 12_000, 60_000].map(|lease| within_lease_ms(u64::MAX, lease));
        assert_eq!(intervals, [500, 750, 3_000, 4_000]);
    }
}
