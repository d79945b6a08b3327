//! Arbiters: how a node without a lease tells "nobody leads" from "I am cut off".
//!
//! ```text
//!   node without a lease              its arbiters                       leader
//!        |                                 |<------ Terms: whom to ask ------|
//!        |------ Question(lease) --------->|                                 |
//!        |<----- vouches: it has no -------|                                 |
//!        |       lease either              |<------ Terms: give up (n, l) ---|  members promised
//!   more than half: its ranks get          |  writes it down, and never      |
//!   a fence's time from the question       |  vouches for that lease again   |
//!        |                                 |------- Receipt ---------------->|  half: commits Lost
//! ```
//!
//! The two counts exclude each other ([`may_go_on`], [`outvote`](super::Rolls::outvote)):
//! after a loss is committed, no poll that begins wins. So the ranks of a lost node end within a
//! fence's time of that, whatever is cut and whoever is away. No clocks are compared.

use super::roll::{RollId, arbiters, may_go_on};
use crate::limits::{ARBITER_PROMISES_MAX, ARBITERS_MAX, LABEL_BYTES_MAX};
use crate::mutant;
use crate::state::State;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use yard_common::id::{Incarnation, LeaseId, NodeId};

/// A lease of a node, with all before it.
pub type NodeLease = (NodeId, LeaseId);

/// What the leader tells a node. It is written down before anything that is told after it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Terms {
    /// The roll that its arbiters are of.
    #[n(0)]
    pub roll: RollId,
    /// Whom it asks.
    #[n(1)]
    pub arbiters: Vec<Contact>,
    /// How long its `fenced` ranks go on after a renewal, or a poll that it won.
    #[n(2)]
    pub fence_ms: u64,
    /// The same after a renewal with a single coordinator.
    #[n(3)]
    pub fence_alone_ms: u64,
    /// Leases of others for which it shall vouch no more; the oldest first.
    #[n(4)]
    pub given_up: Vec<NodeLease>,
}

/// Where an arbiter is asked.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Contact {
    /// Who.
    #[n(0)]
    pub node: NodeId,
    /// Host name or address; empty: it was removed, and counts as one that does not vouch.
    #[n(1)]
    pub host: String,
    /// The port of its agent.
    #[n(2)]
    pub port: u16,
}

/// A node's word that terms are on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Receipt {
    /// The roll by which it counts from now on.
    #[n(0)]
    pub roll: RollId,
    /// What it was asked to promise, and has.
    #[n(1)]
    pub given_up: Vec<NodeLease>,
}

/// What a node without a lease asks its arbiters. Who asks is known by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Question {
    /// The life of the cluster that it knows.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The lease that it renews in vain.
    #[n(1)]
    pub lease: LeaseId,
}

impl State {
    /// The terms of a node; `given_up`: what the failure detector wants promised of it.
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
    /// Whether they keep their bounds.
    ///
    /// # Errors
    /// The first one that is broken, for people.
    pub fn check(&self) -> Result<(), String> {
        let is_long = |contact: &Contact| contact.host.len() > LABEL_BYTES_MAX;
        if self.arbiters.len() >= ARBITERS_MAX || self.arbiters.iter().any(is_long) {
            return Err(format!("more than {ARBITERS_MAX} arbiters, or too long an address"));
        }
        check_promises(&self.given_up)
    }

    /// What a node keeps that has `kept`, and is told these. Promises add up, and an older roll
    /// never replaces a newer one: a deposed leader may speak late.
    #[must_use]
    pub fn after(&self, kept: Option<&Terms>) -> Terms {
        let Some(kept) = kept else { return self.clone() };
        let newer = if self.roll >= kept.roll { self } else { kept };
        // Numbers of nodes and leases of another life say nothing in this one.
        let of_this_life = |terms: &&Terms| terms.roll.incarnation == newer.roll.incarnation;
        let all = [kept, self].into_iter().filter(of_this_life).flat_map(|terms| &terms.given_up);
        let mut given_up: Vec<NodeLease> = Vec::new();
        for &(node, lease) in all {
            if !covers(&given_up, (node, lease)) {
                given_up.retain(|(other, _)| *other != node);
                given_up.push((node, lease));
            }
        }
        given_up.drain(..given_up.len().saturating_sub(ARBITER_PROMISES_MAX));
        Terms { given_up, ..newer.clone() }
    }

    /// What to answer to these once `kept`, which was made [`after`](Self::after) them, is on disk.
    #[must_use]
    pub fn receipt(&self, kept: &Terms) -> Receipt {
        let is_kept = |one: &&NodeLease| covers(&kept.given_up, **one);
        Receipt {
            roll: kept.roll,
            given_up: self.given_up.iter().filter(is_kept).copied().collect(),
        }
    }

    /// Whether a node that keeps these vouches for another one. One that holds its own lease does
    /// not: then coordinators are there, and whoever asks is cut off from them.
    #[must_use]
    pub fn vouches(&self, asker: NodeId, question: Question, holds_lease: bool) -> bool {
        let is_given_up =
            covers(&self.given_up, (asker, question.lease)) && !mutant!("arbiter_forgets");
        !holds_lease && question.incarnation == self.roll.incarnation && !is_given_up
    }
}

impl Receipt {
    /// Whether it keeps its bounds.
    ///
    /// # Errors
    /// The one that is broken, for people.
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

/// Whether promises include one for this lease.
#[must_use]
pub fn covers(promises: &[NodeLease], (node, lease): NodeLease) -> bool {
    promises.iter().any(|&(other, up_to)| other == node && up_to >= lease)
}

/// One round of questions to all arbiters of a node.
#[derive(Clone, Debug)]
pub struct Poll {
    /// What is asked.
    pub question: Question,
    /// When, by the node's boot clock. A poll that is won counts from here: an arbiter may have
    /// promised right after it answered.
    pub sent_ms: u64,
    arbiters: usize,
    /// Those that have not vouched.
    open: BTreeSet<NodeId>,
}

impl Poll {
    /// A poll that nobody has answered.
    #[must_use]
    pub fn new(terms: &Terms, lease: LeaseId, now_ms: u64) -> Poll {
        let question = Question { incarnation: terms.roll.incarnation, lease };
        let open: BTreeSet<NodeId> = terms.arbiters.iter().map(|contact| contact.node).collect();
        Poll { question, sent_ms: now_ms, arbiters: open.len(), open }
    }

    /// An arbiter vouches. Returns whether the poll is won.
    pub fn on_vouch(&mut self, arbiter: NodeId) -> bool {
        self.open.remove(&arbiter);
        may_go_on(self.arbiters - self.open.len(), self.arbiters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: NodeId = NodeId(7);

    fn terms(life: u32, number: u64, given_up: &[(u32, u64)]) -> Terms {
        let contact = |node| Contact { node: NodeId(node), host: "a".into(), port: 1 };
        Terms {
            roll: RollId { incarnation: Incarnation(life), number },
            arbiters: (1..=4).map(contact).collect(),
            fence_ms: 60_000 + number,
            fence_alone_ms: 60_000,
            given_up: given_up
                .iter()
                .map(|&(node, lease)| (NodeId(node), LeaseId(lease)))
                .collect(),
        }
    }

    fn question(life: u32, lease: u64) -> Question {
        Question { incarnation: Incarnation(life), lease: LeaseId(lease) }
    }

    #[test]
    fn an_arbiter_vouches_without_a_lease_for_what_it_has_not_given_up() {
        let kept = terms(1, 1, &[(7, 4)]);
        assert!(kept.vouches(ASKER, question(1, 5), false));
        assert!(kept.vouches(NodeId(8), question(1, 1), false));
        assert!(!kept.vouches(ASKER, question(1, 5), true), "coordinators are there");
        assert!(!kept.vouches(ASKER, question(1, 4), false));
        assert!(!kept.vouches(ASKER, question(1, 3), false), "it missed a lease");
        assert!(!kept.vouches(ASKER, question(2, 5), false), "a backup was restored");
    }

    #[test]
    fn promises_add_up_and_a_late_leader_takes_no_roll_back() {
        let kept = terms(1, 5, &[(7, 4), (8, 2)]);
        let late = terms(1, 4, &[(7, 3), (8, 3), (9, 1)]);
        let after = late.after(Some(&kept));
        assert_eq!(after, terms(1, 5, &[(7, 4), (8, 3), (9, 1)]));
        assert_eq!(late.receipt(&after), Receipt { roll: kept.roll, given_up: late.given_up });
        assert_eq!(terms(1, 5, &[]).after(Some(&after)), after, "nothing is to be written");
    }

    #[test]
    fn a_new_life_begins_without_promises_and_makes_none_to_the_one_before() {
        let (old, new) = (terms(1, 9, &[(7, 4)]), terms(2, 0, &[]));
        assert_eq!(new.after(Some(&old)), new);
        assert_eq!(old.after(Some(&new)), new);
        assert_eq!(old.receipt(&new).given_up, []);
    }

    #[test]
    fn the_oldest_promises_make_room() {
        let many: Vec<(u32, u64)> = (0..ARBITER_PROMISES_MAX as u32).map(|at| (at, 1)).collect();
        let full = terms(1, 1, &many);
        assert_eq!(full.check(), Ok(()));
        let after = terms(1, 1, &[(999, 1)]).after(Some(&full));
        assert_eq!(after, terms(1, 1, &[&many[1..], &[(999, 1)]].concat()));
        assert!(terms(1, 1, &[&many[..], &[(999, 1)]].concat()).check().is_err());
    }

    #[test]
    fn a_poll_counts_each_arbiter_once_and_nobody_else() {
        let mut poll = Poll::new(&terms(1, 1, &[]), LeaseId(1), 0);
        let won = [1, 1, 9, 2].map(|node| poll.on_vouch(NodeId(node)));
        assert_eq!(won, [false, false, false, true]);
    }
}
