//! The heartbeat interval grows with the fleet (the number of nodes), so that the coordinators'
//! load stays constant.
//!
//! Each coordinator proposes an interval. A node takes the shortest proposal, shortens it further
//! if its lease requires that, and announces the result in every lease renewal. The safety of
//! leases and fences does not depend on the interval.

/// The shortest interval. Small fleets use it, and it is assumed for agents that announce no
/// interval.
pub const INTERVAL_MS_MIN: u64 = 500;
/// The longest interval. With it, the default lease is 40 s. Kubernetes also renews a node's
/// 40 s lease every 10 s.
pub const INTERVAL_MS_MAX: u64 = 10_000;
/// A fleet of up to this many nodes uses the shortest interval.
pub const SMALL_FLEET_NODES_MAX: usize = 1_000;
/// A lease must last at least this many intervals: a connection is recognized as hung three
/// intervals after its last response, and replacing it takes one more interval.
const INTERVALS_PER_LEASE_MIN: u64 = 4;

/// The interval that coordinators propose: in a large fleet, about a millisecond per node.
#[must_use]
pub fn proposed_interval_ms(node_count: usize) -> u64 {
    match node_count {
        ..=SMALL_FLEET_NODES_MAX => INTERVAL_MS_MIN,
        _ => (node_count as u64).next_multiple_of(INTERVAL_MS_MIN).min(INTERVAL_MS_MAX),
    }
}

/// The shortest lease that lets a large fleet use its proposed interval; `None` for a small fleet.
#[must_use]
pub fn recommended_lease_ms(node_count: usize) -> Option<u64> {
    (node_count > SMALL_FLEET_NODES_MAX)
        .then(|| INTERVALS_PER_LEASE_MIN * proposed_interval_ms(node_count))
}

/// Shortens an interval so that the lease survives a hung connection, and then clamps it to the
/// allowed range.
#[must_use]
pub fn clamp_interval_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    interval_ms.min(lease_ms / INTERVALS_PER_LEASE_MIN).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX)
}

/// How much longer the failure detector waits for a node's heartbeat than it would with the
/// shortest interval. With this addition, it marks a node `Suspect` after two of that node's own
/// intervals without a heartbeat.
#[must_use]
pub fn extra_detection_delay_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    2 * (clamp_interval_ms(interval_ms, lease_ms) - INTERVAL_MS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_the_fleet_as_far_as_the_lease_allows() {
        assert_eq!(
            [0, 1_000, 1_001, 4_000, 10_000, 20_000].map(proposed_interval_ms),
            [500, 500, 1_500, 4_000, 10_000, 10_000]
        );
        let intervals_ms =
            [1_000, 3_000, 12_000, 60_000].map(|lease_ms| clamp_interval_ms(u64::MAX, lease_ms));
        assert_eq!(intervals_ms, [500, 750, 3_000, 10_000]);
    }
}
