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

const _: () = assert!(INTERVAL_MS_MAX < crate::failure_detector::HELD_MS);

/// The interval that coordinators propose: in a large fleet, about a millisecond per node.
#[must_use]
pub fn proposed_ms(nodes: usize) -> u64 {
    match nodes {
        ..=SMALL_FLEET => INTERVAL_MS_MIN,
        _ => (nodes as u64).next_multiple_of(INTERVAL_MS_MIN).min(INTERVAL_MS_MAX),
    }
}

/// The nearest interval at which a lease survives a hung connection.
#[must_use]
pub fn within_lease_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    interval_ms.min(lease_ms / INTERVALS_PER_LEASE_MIN).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX)
}

/// The silence that does not count against a node, so that it is suspect after two intervals.
pub(crate) fn allowance_ms(interval_ms: u64, lease_ms: u64) -> u64 {
    2 * (within_lease_ms(interval_ms, lease_ms) - INTERVAL_MS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loss_vote::SUSPECT_MS;
    use crate::{Judgement, LeaseGrantor};
    use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};
    use yard_core::lease::{LeaseTimes, Membership, MembershipId, Renewal};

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

    #[test]
    fn a_longer_interval_delays_suspicion_but_not_the_end_of_the_lease() {
        let (node, lease, member) = (NodeId(1), LeaseId(1), MemberId(1));
        for (announced_ms, suspect_ms) in [(0, 1_000), (750, 1_500), (u64::MAX, 1_500)] {
            let membership = Membership::of(MembershipId(LogIndex(1)), [member]);
            let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
            grantor.lease_applied(node, lease);
            let renewal = Renewal { node, lease, sent_ms: 0, lease_ms: 3_000 };
            grantor.on_renewal(&renewal, 0).unwrap();
            grantor.on_interval(node, announced_ms);
            assert_eq!(grantor.silent_ms(node, suspect_ms), SUSPECT_MS);
            let end_ms = LeaseTimes::DEFAULT.promise_wait_ms();
            assert!(matches!(grantor.ask(node, lease, end_ms), Judgement::Heard { .. }));
            assert!(matches!(grantor.ask(node, lease, end_ms + 1), Judgement::Persist(_)));
        }
    }

    #[test]
    fn a_node_that_joins_has_a_lease_duration_for_its_first_heartbeat() {
        let (node, lease, member) = (NodeId(1), LeaseId(1), MemberId(1));
        let membership = Membership::of(MembershipId(LogIndex(1)), [member]);
        let mut grantor = LeaseGrantor::new(member, membership, LeaseTimes::DEFAULT, 0);
        grantor.lives(60_000);
        grantor.lease_applied(node, lease);
        assert!(matches!(
            grantor.ask(node, lease, 63_000),
            Judgement::Heard { silent_ms: 3_000, .. }
        ));
        assert!(matches!(grantor.ask(node, lease, 63_001), Judgement::Persist(_)));
    }
}
