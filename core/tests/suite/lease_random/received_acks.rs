//! Computes, independently of the lease holder, how long `fenced` ranks may outlive a partition,
//! given the acks that the node has received.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::MemberId;
use yard_core::lease::{Membership, MembershipId, RenewalAck};

/// The fence time if the cluster has a single voting coordinator.
const SINGLE_VOTER_FENCE_MS: u64 = 3_600_000;
/// The fence time if the cluster has several voting coordinators.
const MULTI_VOTER_FENCE_MS: u64 = 60_000;

/// The acks that the node has received, grouped by the membership in which they were sent.
#[derive(Default)]
pub(crate) struct ReceivedAcks {
    /// The members that acknowledged the current lease, per membership.
    acked_by: BTreeMap<MembershipId, BTreeSet<MemberId>>,
    /// The latest membership in which a majority acknowledged this lease or an earlier one.
    latest_membership: Option<Membership>,
}

impl ReceivedAcks {
    /// Records an accepted ack. Returns whether it shows that the cluster has grown from one
    /// coordinator to several.
    pub(crate) fn record_and_detect_growth(&mut self, ack: &RenewalAck) -> bool {
        let acked_by = self.acked_by.entry(ack.membership.id).or_default();
        acked_by.insert(ack.member);
        let has_majority = ack.membership.is_majority(|member| acked_by.contains(&member));
        let previous_membership = self.latest_membership.as_ref();
        let is_newer = previous_membership.is_none_or(|previous| previous.id < ack.membership.id);
        if !has_majority || !is_newer {
            return false;
        }
        let has_grown = previous_membership.is_some_and(Membership::has_single_voter)
            && !ack.membership.has_single_voter();
        self.latest_membership = Some(ack.membership.clone());
        has_grown
    }

    /// Records that the node has switched to a new lease.
    pub(crate) fn switch_lease(&mut self) {
        self.acked_by.clear();
    }

    /// The time by which the ranks must be killed, if the node is partitioned at `now_ms`.
    pub(crate) fn permitted_kill_deadline_ms(&self, now_ms: u64) -> u64 {
        let has_several_voters = self
            .latest_membership
            .as_ref()
            .is_some_and(|membership| !membership.has_single_voter());
        now_ms + if has_several_voters { MULTI_VOTER_FENCE_MS } else { SINGLE_VOTER_FENCE_MS }
    }
}
