//! The messages of the lease protocol, between lease holders (nodes), coordinators and the leader.
//!
//! A node's leases are numbered, and each new one has the next number. A *membership* is a Raft
//! configuration: the set of voting coordinators.

use super::membership::{Membership, MembershipId};
use minicbor::{Decode, Encode};
use yard_common::id::{LeaseId, MemberId, NodeId};

/// A lease holder's request to renew its lease. It is sent to every coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Renewal {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The lease to renew.
    #[n(1)]
    pub lease: LeaseId,
    /// When the renewal was sent, by the node's own boot clock. Coordinators only echo this time.
    #[n(2)]
    pub sent_at_ms: u64,
    /// How long the holder will rely on an acknowledgment. Every renewal carries this duration, so
    /// that both sides agree on it even while a pool's setting changes.
    #[n(3)]
    pub lease_ms: u64,
}

/// A coordinator's acknowledgment of a renewal: so far, it has made no [`Promise`] for the lease.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RenewalAck {
    /// The acknowledging coordinator.
    #[n(0)]
    pub member: MemberId,
    /// The node.
    #[n(1)]
    pub node: NodeId,
    /// The lease.
    #[n(2)]
    pub lease: LeaseId,
    /// When the renewal was sent, echoed from the [`Renewal`].
    #[n(3)]
    pub sent_at_ms: u64,
    /// The only membership under which the acknowledgment counts.
    #[n(4)]
    pub membership: Membership,
}

/// Why a coordinator did not acknowledge a renewal. A refusal extends no deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RenewalRefusal {
    /// The node is not in the state that this coordinator has applied.
    #[n(0)]
    UnknownNode,
    /// The node's committed lease is a different one. The holder must get it from the leader.
    #[n(1)]
    OtherLease {
        /// The committed lease, as this coordinator has applied it.
        #[n(0)]
        current: LeaseId,
    },
    /// The coordinator has promised not to renew the lease. If the node is still reachable, the
    /// leader lifts the promise by committing a new lease.
    #[n(2)]
    Promised,
    /// A membership change is in the log but not applied yet. Retry immediately.
    #[n(3)]
    MembershipChanging,
    /// The requested duration exceeds the longest lease that the coordinator's settings allow.
    #[n(4)]
    TooLong {
        /// The longest allowed lease duration.
        #[n(0)]
        lease_ms_max: u64,
    },
}

/// The record that a coordinator persists before it sends a [`Promise`]: it never again renews this
/// lease of the node, or an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PromiseRecord {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The highest lease that the promise covers.
    #[n(1)]
    pub lease: LeaseId,
}

/// A coordinator's promise to the leader never to renew a lease again. It is durable before it is
/// sent. Only `crate::lease::LeaseGrantor` may create a promise; other code only decodes promises
/// from messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Promise {
    /// The coordinator that promised.
    #[n(0)]
    pub member: MemberId,
    /// The node.
    #[n(1)]
    pub node: NodeId,
    /// The highest lease that the promise covers.
    #[n(2)]
    pub lease: LeaseId,
    /// The membership that was in force during the coordinator's whole wait for the lease to
    /// expire. The promise counts only under this membership.
    #[n(3)]
    pub membership: MembershipId,
}

/// The command that marks a node `Lost`, after a majority has promised not to renew its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MarkLost {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The lease that has expired.
    #[n(1)]
    pub lease: LeaseId,
    /// The membership whose majority promised.
    #[n(2)]
    pub membership: MembershipId,
}

/// The command that gives a live node its next lease, after some coordinators have promised not to
/// renew the current one. Their promises do not cover the next lease, which is how they are
/// *lifted*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LiftPromises {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The lease that is replaced.
    #[n(1)]
    pub lease: LeaseId,
}

impl MarkLost {
    /// The node's lease after this command. `None` if the command is outdated and must change
    /// nothing: another lease is current, or another membership is in force at the command's log
    /// position. Called by apply.
    #[must_use]
    pub fn next_lease(
        &self,
        current_lease: LeaseId,
        current_membership: MembershipId,
    ) -> Option<LeaseId> {
        (self.lease == current_lease && self.membership == current_membership)
            .then(|| successor(current_lease))
    }
}

impl LiftPromises {
    /// The node's lease after this command. `None` if the command is outdated, because another
    /// lease is current. Called by apply.
    #[must_use]
    pub fn next_lease(&self, current_lease: LeaseId) -> Option<LeaseId> {
        (self.lease == current_lease).then(|| successor(current_lease))
    }
}

fn successor(lease: LeaseId) -> LeaseId {
    LeaseId(lease.0.checked_add(1).expect("a node does not live through 2^64 leases"))
}

/// A coordinator's answer to the leader's request for a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LeaseVote {
    /// The coordinator has promised not to renew the lease.
    #[n(0)]
    Promised(#[n(0)] Promise),
    /// The coordinator cannot promise yet, usually because the lease may still be valid.
    #[n(1)]
    NotPromised {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The time since the node's last heartbeat, minus the allowances for a long heartbeat
        /// interval and for the coordinator's own overload.
        #[n(1)]
        heartbeat_age_ms: u64,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LogIndex;

    #[test]
    fn an_outdated_command_changes_nothing() {
        let old_membership = MembershipId(LogIndex(3));
        let new_membership = MembershipId(LogIndex(8));
        let mark_lost = MarkLost { node: NodeId(1), lease: LeaseId(4), membership: old_membership };
        assert_eq!(mark_lost.next_lease(LeaseId(4), old_membership), Some(LeaseId(5)));
        assert_eq!(mark_lost.next_lease(LeaseId(5), old_membership), None);
        assert_eq!(mark_lost.next_lease(LeaseId(4), new_membership), None);
        let lift = LiftPromises { node: NodeId(1), lease: LeaseId(4) };
        assert_eq!(lift.next_lease(LeaseId(4)), Some(LeaseId(5)));
        assert_eq!(lift.next_lease(LeaseId(5)), None);
    }

    #[test]
    fn a_promise_record_round_trips_through_cbor() {
        let record = PromiseRecord { node: NodeId(9), lease: LeaseId(u64::MAX) };
        let bytes = minicbor::to_vec(record).unwrap();
        assert_eq!(minicbor::decode::<PromiseRecord>(&bytes).unwrap(), record);
    }
}
