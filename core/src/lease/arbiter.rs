//! Arbiters: how a node without a lease distinguishes a cluster without a leader from a network
//! partition that isolates the node.
//!
//! ```text
//!   node without a lease              its arbiters                       leader
//!        |                                 |<------ Terms: arbiter list -----|
//!        |------ Question(lease) --------->|                                 |
//!        |<----- vouches: it has no -------|                                 |
//!        |       lease either              |<------ Terms: promise (n, l) ---|  lease is over
//!   more than half: its ranks get          |  persists that, and never       |
//!   a fence time from the question         |  vouches for that lease again   |
//!        |                                 |------- Receipt ---------------->|  half: commits Lost
//! ```
//!
//! The majority that wins a poll ([`may_go_on`]) and the half that promises
//! ([`outvote`](super::Rolls::outvote)) exclude each other: no poll that begins after a loss is
//! committed can be won. So the ranks of a lost node are killed within a fence time of that commit,
//! whichever links and nodes have failed. No clocks are compared.

use super::roll::{RollId, arbiters, may_go_on};
use crate::limits::{ARBITER_PROMISES_MAX, ARBITERS_MAX, LABEL_BYTES_MAX};
use crate::mutant;
use crate::state::State;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use yard_common::id::{Incarnation, LeaseId, NodeId};

/// A lease of a node. A promise for it also covers all earlier leases of that node.
pub type NodeLease = (NodeId, LeaseId);

/// The arbiter and fencing settings that the leader sends to a node. The node persists them before
/// anything that it receives later.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Terms {
    /// The roll from which the node's arbiters were chosen.
    #[n(0)]
    pub roll: RollId,
    /// The arbiters that the node polls.
    #[n(1)]
    pub arbiters: Vec<Contact>,
    /// How long the node's `fenced` ranks keep running after a renewal or a won poll.
    #[n(2)]
    pub fence_ms: u64,
    /// The fence time after a renewal in a cluster with a single coordinator.
    #[n(3)]
    pub fence_alone_ms: u64,
    /// Leases of other nodes for which this node must never vouch again, oldest first.
    #[n(4)]
    pub given_up: Vec<NodeLease>,
}

/// The address of an arbiter.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Contact {
    /// The arbiter.
    #[n(0)]
    pub node: NodeId,
    /// Its host name or address. Empty if the node was removed; it then counts as not vouching.
    #[n(1)]
    pub host: String,
    /// The port of its agent.
    #[n(2)]
    pub port: u16,
}

/// A node's acknowledgment that it has persisted its [`Terms`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Receipt {
    /// The roll that the node uses for its polls from now on.
    #[n(0)]
    pub roll: RollId,
    /// The requested promises that the node has persisted.
    #[n(1)]
    pub given_up: Vec<NodeLease>,
}

/// The request that a node without a lease sends to its arbiters. The sender is identified by its
/// certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Question {
    /// The cluster incarnation that the sender knows.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The lease that the sender fails to renew.
    #[n(1)]
    pub lease: LeaseId,
}

impl State {
    /// The terms for a node, or `None` if it is unknown. `given_up` has the promises that the
    /// failure detector requests from the node.
    #[must_use]
    pub fn terms(&self, id: NodeId, given_up: Vec<NodeLease>) -> Option<Terms> {
        let pool = self.nodes.get(id)?.pool;
        let contact = |node: NodeId| {
            let facts = self.nodes.get(node).map(|node| &node.facts);
            let host = facts.map(|facts| facts.address.clone()).unwrap_or_default();
            Contact { node, host, port: facts.and_then(|facts| facts.peer_port()).unwrap_or(0) }
        };
        Some(Terms {
            roll: self.roll_id(),
            arbiters: arbiters(&self.rolls.present, id).into_iter().map(contact).collect(),
            fence_ms: self.fence_ms(pool, false),
            fence_alone_ms: self.fence_ms(pool, true),
            given_up,
        })
    }
}

impl Terms {
    /// Checks the size limits.
    ///
    /// # Errors
    /// A message that describes the first exceeded limit.
    pub fn check(&self) -> Result<(), String> {
        let is_long = |contact: &Contact| contact.host.len() > LABEL_BYTES_MAX;
        if self.arbiters.len() >= ARBITERS_MAX || self.arbiters.iter().any(is_long) {
            return Err(format!("more than {ARBITERS_MAX} arbiters, or too long an address"));
        }
        check_promises(&self.given_up)
    }

    /// Merges these newly received terms with the `stored` ones. Promises accumulate, and an older
    /// roll never replaces a newer one, since a message from a deposed leader may arrive late.
    #[must_use]
    pub fn after(&self, stored: Option<&Terms>) -> Terms {
        let Some(stored) = stored else { return self.clone() };
        let newer = if self.roll >= stored.roll { self } else { stored };
        // Node and lease ids of another incarnation have no meaning in this one.
        let is_same_incarnation = |terms: &&Terms| terms.roll.incarnation == newer.roll.incarnation;
        let promises = [stored, self]
            .into_iter()
            .filter(is_same_incarnation)
            .flat_map(|terms| &terms.given_up);
        let mut given_up: Vec<NodeLease> = Vec::new();
        for &(node, lease) in promises {
            if !covers(&given_up, (node, lease)) {
                given_up.retain(|(other, _)| *other != node);
                given_up.push((node, lease));
            }
        }
        given_up.drain(..given_up.len().saturating_sub(ARBITER_PROMISES_MAX));
        Terms { given_up, ..newer.clone() }
    }

    /// The receipt for these terms. Send it only once `stored`, the result of
    /// [`after`](Self::after), is on disk.
    #[must_use]
    pub fn receipt(&self, stored: &Terms) -> Receipt {
        let is_stored = |lease: &&NodeLease| covers(&stored.given_up, **lease);
        Receipt {
            roll: stored.roll,
            given_up: self.given_up.iter().filter(is_stored).copied().collect(),
        }
    }

    /// Whether a node with these terms vouches for `asker`. A node that holds its own lease does
    /// not: the coordinators are then available, and `asker` is partitioned from them.
    #[must_use]
    pub fn vouches(&self, asker: NodeId, question: Question, holds_lease: bool) -> bool {
        let is_given_up =
            covers(&self.given_up, (asker, question.lease)) && !mutant!("arbiter_forgets");
        !holds_lease && question.incarnation == self.roll.incarnation && !is_given_up
    }
}

impl Receipt {
    /// Checks the size limit.
    ///
    /// # Errors
    /// A message that describes the exceeded limit.
    pub fn check(&self) -> Result<(), String> {
        check_promises(&self.given_up)
    }
}

fn check_promises(given_up: &[NodeLease]) -> Result<(), String> {
    match given_up.len() {
        0..=ARBITER_PROMISES_MAX => Ok(()),
        len => Err(format!("{len} promises, at most {ARBITER_PROMISES_MAX} are allowed")),
    }
}

/// Whether `promises` include one for this lease, or for a later lease of the same node.
#[must_use]
pub fn covers(promises: &[NodeLease], (node, lease): NodeLease) -> bool {
    promises.iter().any(|&(other, up_to)| other == node && up_to >= lease)
}

/// One round of questions to all arbiters of a node.
#[derive(Clone, Debug)]
pub struct Poll {
    /// The question that each arbiter receives.
    pub question: Question,
    /// When the poll was sent, by the node's boot clock. A won poll counts from this time, since an
    /// arbiter may have promised right after it answered.
    pub sent_ms: u64,
    arbiter_count: usize,
    /// The arbiters that have not vouched yet.
    not_vouched: BTreeSet<NodeId>,
}

impl Poll {
    /// Starts a poll that has no answers yet.
    #[must_use]
    pub fn new(terms: &Terms, lease: LeaseId, now_ms: u64) -> Poll {
        let question = Question { incarnation: terms.roll.incarnation, lease };
        let not_vouched: BTreeSet<NodeId> =
            terms.arbiters.iter().map(|contact| contact.node).collect();
        Poll { question, sent_ms: now_ms, arbiter_count: not_vouched.len(), not_vouched }
    }

    /// Records that an arbiter has vouched. Returns whether the poll is won.
    pub fn on_vouch(&mut self, arbiter: NodeId) -> bool {
        self.not_vouched.remove(&arbiter);
        may_go_on(self.arbiter_count - self.not_vouched.len(), self.arbiter_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: NodeId = NodeId(7);

    fn terms(incarnation: u32, number: u64, given_up: &[(u32, u64)]) -> Terms {
        let contact = |node| Contact { node: NodeId(node), host: "a".into(), port: 1 };
        Terms {
            roll: RollId { incarnation: Incarnation(incarnation), number },
            arbiters: (1..=4).map(contact).collect(),
            fence_ms: 60_000 + number,
            fence_alone_ms: 60_000,
            given_up: given_up
                .iter()
                .map(|&(node, lease)| (NodeId(node), LeaseId(lease)))
                .collect(),
        }
    }

    fn question(incarnation: u32, lease: u64) -> Question {
        Question { incarnation: Incarnation(incarnation), lease: LeaseId(lease) }
    }

    #[test]
    fn an_arbiter_vouches_only_without_a_lease_and_without_a_covering_promise() {
        let stored = terms(1, 1, &[(7, 4)]);
        assert!(stored.vouches(ASKER, question(1, 5), false));
        assert!(stored.vouches(NodeId(8), question(1, 1), false));
        assert!(!stored.vouches(ASKER, question(1, 5), true), "the coordinators are available");
        assert!(!stored.vouches(ASKER, question(1, 4), false));
        assert!(!stored.vouches(ASKER, question(1, 3), false), "it missed a lease");
        assert!(!stored.vouches(ASKER, question(2, 5), false), "a backup was restored");
    }

    #[test]
    fn promises_accumulate_and_a_deposed_leader_cannot_restore_an_older_roll() {
        let stored = terms(1, 5, &[(7, 4), (8, 2)]);
        let late = terms(1, 4, &[(7, 3), (8, 3), (9, 1)]);
        let after = late.after(Some(&stored));
        assert_eq!(after, terms(1, 5, &[(7, 4), (8, 3), (9, 1)]));
        assert_eq!(late.receipt(&after), Receipt { roll: stored.roll, given_up: late.given_up });
        assert_eq!(terms(1, 5, &[]).after(Some(&after)), after, "the stored terms are unchanged");
    }

    #[test]
    fn a_new_incarnation_drops_and_refuses_promises_of_the_previous_one() {
        let old = terms(1, 9, &[(7, 4)]);
        let new = terms(2, 0, &[]);
        assert_eq!(new.after(Some(&old)), new);
        assert_eq!(old.after(Some(&new)), new);
        assert_eq!(old.receipt(&new).given_up, []);
    }

    #[test]
    fn the_oldest_promises_are_dropped_at_the_limit() {
        let many: Vec<(u32, u64)> =
            (0..ARBITER_PROMISES_MAX as u32).map(|node| (node, 1)).collect();
        let full = terms(1, 1, &many);
        assert_eq!(full.check(), Ok(()));
        let after = terms(1, 1, &[(999, 1)]).after(Some(&full));
        assert_eq!(after, terms(1, 1, &[&many[1..], &[(999, 1)]].concat()));
        assert!(terms(1, 1, &[&many[..], &[(999, 1)]].concat()).check().is_err());
    }

    #[test]
    fn a_poll_counts_each_arbiter_once_and_ignores_other_nodes() {
        let mut poll = Poll::new(&terms(1, 1, &[]), LeaseId(1), 0);
        let won = [1, 1, 9, 2].map(|node| poll.on_vouch(NodeId(node)));
        assert_eq!(won, [false, false, false, true]);
    }
}
