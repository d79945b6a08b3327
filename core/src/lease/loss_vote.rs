//! The coordinators' vote on whether an unreachable node is lost. A coordinator votes for the loss
//! with a [`Promise`] never to renew the node's current lease again.

use crate::lease::membership::{Membership, MembershipId};
use crate::lease::message::{LiftPromises, MarkLost, Promise};
use std::collections::BTreeMap;
use yard_common::id::{LeaseId, MemberId, NodeId};

/// The time without a heartbeat after which a node is suspect, in milliseconds. The leader may then
/// prepare for its loss, but only without side effects, since the node may be healthy.
pub const SUSPECT_AFTER_MS: u64 = 1_000;

/// The vote on one lease under one membership. The leader keeps a vote open even for a healthy
/// node, and repeatedly asks the coordinators for promises while the node is suspect. The leader
/// drops the vote when the node is lost, or when the lease or the membership changes. A new leader
/// starts a new vote, and the coordinators repeat their promises.
#[derive(Clone, Debug)]
pub struct LossVote {
    node: NodeId,
    lease: LeaseId,
    membership: Membership,
    ballots: BTreeMap<MemberId, Ballot>,
}

/// A coordinator's latest answer in a vote. A promise for this lease is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ballot {
    Promised,
    NotPromised { heartbeat_age_ms: u64 },
}

/// The result of a vote so far, with the command that the leader may commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum VoteOutcome {
    /// No command is justified yet: keep polling.
    Undecided,
    /// The node is lost.
    Lost(MarkLost),
    /// Some coordinators have promised, but the node is alive. The node gets a new lease, which it
    /// can renew with all coordinators, because their promises cover only the old lease.
    LiftPromises(LiftPromises),
}

impl LossVote {
    /// Starts a vote. `membership` is the latest one that the leader has applied.
    #[must_use]
    pub fn new(node: NodeId, lease: LeaseId, membership: Membership) -> LossVote {
        LossVote { node, lease, membership, ballots: BTreeMap::new() }
    }

    /// Whether this vote is about this lease under this membership. If not, the vote is obsolete.
    #[must_use]
    pub fn is_about(&self, node: NodeId, lease: LeaseId, membership: MembershipId) -> bool {
        (self.node, self.lease, self.membership.id) == (node, lease, membership)
    }

    /// Records a promise if it is valid, and returns whether it is. A valid promise comes from a
    /// voter, and is for this node, lease and membership.
    pub fn on_promise(&mut self, promise: &Promise) -> bool {
        let is_valid = promise.node == self.node
            && promise.lease == self.lease
            && promise.membership == self.membership.id
            && self.membership.is_voter(promise.member);
        if is_valid {
            self.ballots.insert(promise.member, Ballot::Promised);
        }
        is_valid
    }

    /// Records that a coordinator has not promised, and received the node's last heartbeat
    /// `heartbeat_age_ms` ago.
    pub fn on_not_promised(&mut self, member: MemberId, heartbeat_age_ms: u64) {
        if self.membership.is_voter(member) && self.ballots.get(&member) != Some(&Ballot::Promised)
        {
            self.ballots.insert(member, Ballot::NotPromised { heartbeat_age_ms });
        }
    }

    /// Whether a majority has promised. The lease has then expired, by the node's clock as well as
    /// by the coordinators'.
    #[must_use]
    pub fn has_majority_promised(&self) -> bool {
        self.membership.is_majority(|member| self.ballots.get(&member) == Some(&Ballot::Promised))
    }

    /// The outcome of the ballots so far.
    pub fn outcome(&self) -> VoteOutcome {
        let node = self.node;
        let lease = self.lease;
        if self.has_majority_promised() {
            return VoteOutcome::Lost(MarkLost { node, lease, membership: self.membership.id });
        }
        let has_promise = self.ballots.values().any(|ballot| *ballot == Ballot::Promised);
        let is_alive = self.ballots.values().any(|ballot| match ballot {
            Ballot::Promised => false,
            Ballot::NotPromised { heartbeat_age_ms } => *heartbeat_age_ms <= SUSPECT_AFTER_MS,
        });
        if has_promise && is_alive {
            VoteOutcome::LiftPromises(LiftPromises { node, lease })
        } else {
            VoteOutcome::Undecided
        }
    }
}

/// Whether a node is suspect: a majority has had no heartbeat for longer than [`SUSPECT_AFTER_MS`].
///
/// `heartbeat_ages_ms` has the time since the node's last heartbeat for each coordinator that
/// reported one, by that coordinator's clock. Suspicion is only a hint for users and for
/// preparations; it never suffices to mark a node `Lost`.
#[must_use]
pub fn is_suspect(membership: &Membership, heartbeat_ages_ms: &BTreeMap<MemberId, u64>) -> bool {
    membership.is_majority(|member| {
        heartbeat_ages_ms.get(&member).is_some_and(|&age_ms| age_ms > SUSPECT_AFTER_MS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::LogIndex;

    const NODE: NodeId = NodeId(5);
    const LEASE: LeaseId = LeaseId(2);

    fn three_voters() -> Membership {
        Membership::new(MembershipId(LogIndex(9)), (1..=3).map(MemberId))
    }

    fn promise(member: u64) -> Promise {
        let membership = MembershipId(LogIndex(9));
        Promise { member: MemberId(member), node: NODE, lease: LEASE, membership }
    }

    #[test]
    fn a_majority_of_promises_is_a_loss() {
        let mut vote = LossVote::new(NODE, LEASE, three_voters());
        assert!(vote.on_promise(&promise(1)));
        assert!(vote.on_promise(&promise(1)), "a repeated promise counts once");
        assert_eq!(vote.outcome(), VoteOutcome::Undecided);
        assert!(vote.on_promise(&promise(3)));
        let mark_lost =
            MarkLost { node: NODE, lease: LEASE, membership: MembershipId(LogIndex(9)) };
        assert_eq!(vote.outcome(), VoteOutcome::Lost(mark_lost));
    }

    #[test]
    fn promises_for_another_node_lease_or_membership_or_by_a_non_voter_do_not_count() {
        let mut vote = LossVote::new(NODE, LEASE, three_voters());
        let valid_promise = promise(1);
        for invalid_promise in [
            Promise { node: NodeId(6), ..valid_promise },
            Promise { lease: LeaseId(1), ..valid_promise },
            Promise { lease: LeaseId(3), ..valid_promise },
            Promise { membership: MembershipId(LogIndex(8)), ..valid_promise },
            Promise { member: MemberId(4), ..valid_promise },
        ] {
            assert!(!vote.on_promise(&invalid_promise), "{invalid_promise:?}");
        }
        assert!(!vote.has_majority_promised());
    }

    #[test]
    fn a_reachable_node_gets_a_new_lease_after_a_promise() {
        let mut vote = LossVote::new(NODE, LEASE, three_voters());
        vote.on_not_promised(MemberId(2), 400);
        assert_eq!(vote.outcome(), VoteOutcome::Undecided, "no coordinator has promised");
        vote.on_promise(&promise(1));
        assert_eq!(
            vote.outcome(),
            VoteOutcome::LiftPromises(LiftPromises { node: NODE, lease: LEASE })
        );
        vote.on_not_promised(MemberId(2), 2_900);
        assert_eq!(
            vote.outcome(),
            VoteOutcome::Undecided,
            "coordinator 2 has no recent heartbeat, but has not promised yet"
        );
        vote.on_promise(&promise(2));
        vote.on_not_promised(MemberId(2), 0);
        assert!(matches!(vote.outcome(), VoteOutcome::Lost(_)), "a promise is never taken back");
    }

    #[test]
    fn suspicion_needs_a_majority() {
        let heartbeat_ages = |ages_ms: [u64; 3]| -> BTreeMap<MemberId, u64> {
            (1..).map(MemberId).zip(ages_ms).collect()
        };
        assert!(!is_suspect(&three_voters(), &heartbeat_ages([9_000, 1_000, 0])));
        assert!(is_suspect(&three_voters(), &heartbeat_ages([9_000, 1_001, 0])));
        assert!(!is_suspect(&three_voters(), &BTreeMap::new()));
    }
}
