//! Arbiters: how a node without a lease distinguishes an outage of the coordinators from a network
//! partition that isolates the node.
//!
//! A node that cannot renew its lease polls its arbiters. An arbiter *vouches* for the node if the
//! arbiter has no lease either, unless it has *promised* the leader never to vouch for that lease.
//!
//! ```text
//!   node without a lease              its arbiters                       leader
//!        |                                 |<-- ArbiterTerms: arbiter list --|
//!        |------ VouchQuery(lease) ------->|                                 |
//!        |<----- vouches, if it has -------|                                 |
//!        |       no lease either           |<-- ArbiterTerms: promises ------|  lease expired
//!   at least half vouch: its fence         |  persists each promise, and     |
//!   time restarts from the query           |  never vouches for that lease   |
//!        |                                 |------- ArbiterTermsAck -------->|  most promised:
//!        |                                 |                                 |  commits MarkLost
//! ```
//!
//! A poll is a vote among the node and its arbiters, in which the node votes for itself. The node
//! needs more than half of the votes to win, so at least half of its arbiters must vouch
//! ([`wins_poll`]). It is marked `Lost` only after more than half of its arbiters have promised not
//! to vouch ([`is_outvoted`](super::ArbiterSets::is_outvoted)). So the node wins no poll that
//! begins after its loss is committed. The ranks of a lost node are therefore killed within a fence
//! time of that commit, whichever links and nodes have failed. No clocks are compared.

use super::arbiter_set::{ArbiterSetId, choose_arbiters, wins_poll};
use crate::limits::{ARBITER_PROMISES_MAX, LABEL_BYTES_MAX, POLL_PARTICIPANTS_MAX};
use crate::mutant;
use crate::state::State;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use yard_common::id::{Incarnation, LeaseId, NodeId};

/// A lease of a node. A promise for it also covers all earlier leases of that node.
pub type NodeLease = (NodeId, LeaseId);

/// The arbiter and fencing settings that the leader sends to a node; unrelated to Raft's terms. The
/// node persists them before it persists any message that it receives later.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArbiterTerms {
    /// The *arbiter set*, the replicated list of nodes from which this node's arbiters were chosen.
    #[n(0)]
    pub arbiter_set: ArbiterSetId,
    /// The arbiters that the node polls.
    #[n(1)]
    pub arbiters: Vec<ArbiterAddress>,
    /// How long the node's `fenced` ranks keep running after a renewal or a won poll.
    #[n(2)]
    pub fence_ms: u64,
    /// The fence time after a renewal in a cluster with a single voting coordinator.
    #[n(3)]
    pub single_voter_fence_ms: u64,
    /// The leases of other nodes for which this node promises never to vouch again, oldest first.
    #[n(4)]
    pub promises: Vec<NodeLease>,
}

/// The address of an arbiter.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArbiterAddress {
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

/// A node's acknowledgment that it has persisted its [`ArbiterTerms`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArbiterTermsAck {
    /// The arbiter set that the node uses for its polls from now on.
    #[n(0)]
    pub arbiter_set: ArbiterSetId,
    /// The requested promises that the node has persisted.
    #[n(1)]
    pub promises: Vec<NodeLease>,
}

/// The request to vouch that a node without a lease sends to its arbiters. The sender is identified
/// by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VouchQuery {
    /// The cluster incarnation that the sender knows.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The lease that the sender fails to renew.
    #[n(1)]
    pub lease: LeaseId,
}

impl State {
    /// The terms for a node, or `None` if the node is unknown. `promises` are those that the
    /// failure detector requests from the node.
    #[must_use]
    pub fn arbiter_terms(&self, node_id: NodeId, promises: Vec<NodeLease>) -> Option<ArbiterTerms> {
        let pool = self.nodes.get(node_id)?.pool;
        let address_of = |arbiter: NodeId| {
            let inventory = self.nodes.get(arbiter).map(|node| &node.inventory);
            let host = inventory.map(|inventory| inventory.address.clone()).unwrap_or_default();
            let port = inventory.and_then(|inventory| inventory.peer_port()).unwrap_or(0);
            ArbiterAddress { node: arbiter, host, port }
        };
        let fence_ms = self.fence_ms(pool, /* has_single_voter */ false);
        let single_voter_fence_ms = self.fence_ms(pool, /* has_single_voter */ true);
        let arbiter_sets = &self.arbiter_sets;
        let arbiters = choose_arbiters(&arbiter_sets.current, node_id);
        Some(ArbiterTerms {
            arbiter_set: self.arbiter_set_id(),
            arbiters: arbiters.into_iter().map(address_of).collect(),
            fence_ms,
            single_voter_fence_ms,
            promises,
        })
    }
}

impl ArbiterTerms {
    /// Checks the size limits.
    ///
    /// # Errors
    /// A message that describes the first exceeded limit.
    pub fn check_limits(&self) -> Result<(), String> {
        let has_long_host = |address: &ArbiterAddress| address.host.len() > LABEL_BYTES_MAX;
        // The node itself is a participant too, so its arbiters must be fewer than the limit.
        let arbiters_max = POLL_PARTICIPANTS_MAX - 1;
        if self.arbiters.len() > arbiters_max || self.arbiters.iter().any(has_long_host) {
            return Err(format!("more than {arbiters_max} arbiters, or too long an address"));
        }
        check_promise_count(&self.promises)
    }

    /// Merges these newly received terms with the `stored` ones. Promises accumulate, and an older
    /// arbiter set never replaces a newer one, since a message from a deposed leader may arrive
    /// late.
    #[must_use]
    pub fn merged_with(&self, stored: Option<&ArbiterTerms>) -> ArbiterTerms {
        let Some(stored) = stored else { return self.clone() };
        let newer_terms = if self.arbiter_set >= stored.arbiter_set { self } else { stored };
        // Node and lease ids of another incarnation have no meaning in this one.
        let is_same_incarnation = |terms: &&ArbiterTerms| {
            terms.arbiter_set.incarnation == newer_terms.arbiter_set.incarnation
        };
        let all_promises = [stored, self]
            .into_iter()
            .filter(is_same_incarnation)
            .flat_map(|terms| &terms.promises);
        let mut promises: Vec<NodeLease> = Vec::new();
        for &(node, lease) in all_promises {
            if !has_covering_promise(&promises, (node, lease)) {
                promises.retain(|(other_node, _)| *other_node != node);
                promises.push((node, lease));
            }
        }
        promises.drain(..promises.len().saturating_sub(ARBITER_PROMISES_MAX));
        ArbiterTerms { promises, ..newer_terms.clone() }
    }

    /// The acknowledgment of these received terms. `stored` is the result of
    /// [`merged_with`](Self::merged_with); send the acknowledgment only once that is on disk.
    #[must_use]
    pub fn acknowledgment(&self, stored: &ArbiterTerms) -> ArbiterTermsAck {
        let is_stored = |lease: &&NodeLease| has_covering_promise(&stored.promises, **lease);
        ArbiterTermsAck {
            arbiter_set: stored.arbiter_set,
            promises: self.promises.iter().filter(is_stored).copied().collect(),
        }
    }

    /// Whether a node with these terms vouches for `requester`. A node that holds its own lease
    /// does not: the coordinators are then available, and `requester` is partitioned from them.
    #[must_use]
    pub fn vouches_for(&self, requester: NodeId, query: VouchQuery, holds_lease: bool) -> bool {
        let has_promised = has_covering_promise(&self.promises, (requester, query.lease))
            && !mutant!("arbiter_promise_forgotten");
        !holds_lease && query.incarnation == self.arbiter_set.incarnation && !has_promised
    }
}

impl ArbiterTermsAck {
    /// Checks the size limit.
    ///
    /// # Errors
    /// A message that describes the exceeded limit.
    pub fn check_limits(&self) -> Result<(), String> {
        check_promise_count(&self.promises)
    }
}

fn check_promise_count(promises: &[NodeLease]) -> Result<(), String> {
    match promises.len() {
        0..=ARBITER_PROMISES_MAX => Ok(()),
        len => Err(format!("{len} promises, at most {ARBITER_PROMISES_MAX} are allowed")),
    }
}

/// Whether `promises` include one for this lease, or for a later lease of the same node.
#[must_use]
pub fn has_covering_promise(promises: &[NodeLease], (node, lease): NodeLease) -> bool {
    promises
        .iter()
        .any(|&(promised_node, promised_lease)| promised_node == node && promised_lease >= lease)
}

/// One round of queries to all arbiters of a node.
#[derive(Clone, Debug)]
pub struct ArbiterPoll {
    /// The query that each arbiter receives.
    pub query: VouchQuery,
    /// When the poll was sent, by the node's boot clock. If the poll is won, the fence time
    /// restarts from this time and not from the answers, since an arbiter may have promised right
    /// after it answered.
    pub sent_at_ms: u64,
    arbiter_count: usize,
    /// The arbiters that have not vouched yet.
    pending_arbiters: BTreeSet<NodeId>,
}

impl ArbiterPoll {
    /// Starts a poll that has no answers yet.
    #[must_use]
    pub fn new(terms: &ArbiterTerms, lease: LeaseId, now_ms: u64) -> ArbiterPoll {
        let query = VouchQuery { incarnation: terms.arbiter_set.incarnation, lease };
        let pending_arbiters: BTreeSet<NodeId> =
            terms.arbiters.iter().map(|address| address.node).collect();
        ArbiterPoll {
            query,
            sent_at_ms: now_ms,
            arbiter_count: pending_arbiters.len(),
            pending_arbiters,
        }
    }

    /// Records that an arbiter has vouched. Returns whether the poll is won.
    pub fn on_vouch(&mut self, arbiter: NodeId) -> bool {
        self.pending_arbiters.remove(&arbiter);
        wins_poll(self.arbiter_count - self.pending_arbiters.len(), self.arbiter_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTER: NodeId = NodeId(7);

    /// Terms with four arbiters. `promises` are pairs of a node and a lease.
    fn terms(incarnation: u32, set_number: u64, promises: &[(u32, u64)]) -> ArbiterTerms {
        let address_of = |node| ArbiterAddress { node: NodeId(node), host: "a".into(), port: 1 };
        ArbiterTerms {
            arbiter_set: ArbiterSetId { incarnation: Incarnation(incarnation), number: set_number },
            arbiters: (1..=4).map(address_of).collect(),
            fence_ms: 60_000 + set_number,
            single_voter_fence_ms: 60_000,
            promises: promises
                .iter()
                .map(|&(node, lease)| (NodeId(node), LeaseId(lease)))
                .collect(),
        }
    }

    fn query(incarnation: u32, lease: u64) -> VouchQuery {
        VouchQuery { incarnation: Incarnation(incarnation), lease: LeaseId(lease) }
    }

    #[test]
    fn an_arbiter_vouches_only_without_a_lease_and_without_a_covering_promise() {
        const HOLDS_LEASE: bool = true;
        const HAS_NO_LEASE: bool = false;
        let stored = terms(1, 1, &[(7, 4)]);
        assert!(stored.vouches_for(REQUESTER, query(1, 5), HAS_NO_LEASE));
        assert!(stored.vouches_for(NodeId(8), query(1, 1), HAS_NO_LEASE));
        assert!(
            !stored.vouches_for(REQUESTER, query(1, 5), HOLDS_LEASE),
            "the coordinators are available"
        );
        assert!(!stored.vouches_for(REQUESTER, query(1, 4), HAS_NO_LEASE));
        assert!(
            !stored.vouches_for(REQUESTER, query(1, 3), HAS_NO_LEASE),
            "a promise covers earlier leases"
        );
        assert!(!stored.vouches_for(REQUESTER, query(2, 5), HAS_NO_LEASE), "a backup was restored");
    }

    #[test]
    fn promises_accumulate_and_a_deposed_leader_cannot_restore_an_older_arbiter_set() {
        let stored = terms(1, 5, &[(7, 4), (8, 2)]);
        let outdated = terms(1, 4, &[(7, 3), (8, 3), (9, 1)]);
        let merged = outdated.merged_with(Some(&stored));
        assert_eq!(merged, terms(1, 5, &[(7, 4), (8, 3), (9, 1)]));
        assert_eq!(
            outdated.acknowledgment(&merged),
            ArbiterTermsAck { arbiter_set: stored.arbiter_set, promises: outdated.promises }
        );
        assert_eq!(
            terms(1, 5, &[]).merged_with(Some(&merged)),
            merged,
            "the stored terms are unchanged"
        );
    }

    #[test]
    fn a_new_incarnation_drops_and_refuses_promises_of_the_previous_one() {
        let old_terms = terms(1, 9, &[(7, 4)]);
        let new_terms = terms(2, 0, &[]);
        assert_eq!(new_terms.merged_with(Some(&old_terms)), new_terms);
        assert_eq!(old_terms.merged_with(Some(&new_terms)), new_terms);
        assert_eq!(old_terms.acknowledgment(&new_terms).promises, []);
    }

    #[test]
    fn the_oldest_promises_are_dropped_at_the_limit() {
        let promises_at_limit: Vec<(u32, u64)> =
            (0..ARBITER_PROMISES_MAX as u32).map(|node| (node, 1)).collect();
        let full_terms = terms(1, 1, &promises_at_limit);
        assert_eq!(full_terms.check_limits(), Ok(()));
        let merged = terms(1, 1, &[(999, 1)]).merged_with(Some(&full_terms));
        assert_eq!(merged, terms(1, 1, &[&promises_at_limit[1..], &[(999, 1)]].concat()));
        assert!(
            terms(1, 1, &[&promises_at_limit[..], &[(999, 1)]].concat()).check_limits().is_err()
        );
    }

    #[test]
    fn too_many_arbiters_are_refused_with_the_actual_limit() {
        let mut long_terms = terms(1, 1, &[]);
        let address = long_terms.arbiters[0].clone();
        long_terms.arbiters.resize(14, address.clone());
        assert_eq!(long_terms.check_limits(), Ok(()));
        long_terms.arbiters.push(address);
        let error = long_terms.check_limits().unwrap_err();
        assert!(error.starts_with("more than 14 arbiters"), "{error}");
    }

    #[test]
    fn a_poll_counts_each_arbiter_once_and_ignores_other_nodes() {
        let mut poll = ArbiterPoll::new(&terms(1, 1, &[]), LeaseId(1), 0);
        let non_arbiter = 9;
        let vouching_nodes = [1, 1, non_arbiter, 2];
        let is_won_after_each = vouching_nodes.map(|node| poll.on_vouch(NodeId(node)));
        assert_eq!(is_won_after_each, [false, false, false, true]);
    }
}
