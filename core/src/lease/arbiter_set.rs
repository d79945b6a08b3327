//! The arbiter set: the nodes that are arbiters for each other. A node without a lease *polls* its
//! arbiters, and its ranks keep running while enough of them vouch. The set is replicated, since a
//! node and the leader must count votes among the same arbiters.
//!
//! **Invariant:** a node that may run jobs uses either the current arbiter set or the previous one.
//! The leader starts the next set only when all such nodes have persisted the current one
//! (`crate::lease::FailureDetector`). It marks a node `Lost` only if the node is *outvoted* in both
//! sets: so many of its arbiters refuse to vouch that it cannot win a poll. A node that was lost,
//! or drained and empty, receives the current set before its next assignment.

use crate::command::capability;
use crate::feature;
use crate::limits::POLL_PARTICIPANTS_MAX;
use crate::provision::MachinePhase;
use crate::state::{Node, State};
use crate::table::Shared;
use minicbor::{Decode, Encode};
use yard_common::id::{Incarnation, NodeId};
use yard_common::state::NodeState;

/// Identifies an arbiter set. The id only increases, even across restores of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ArbiterSetId {
    /// The incarnation of the cluster.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The sequence number of the set within that incarnation.
    #[n(1)]
    pub number: u64,
}

/// The current arbiter set and the previous one, each sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ArbiterSets {
    /// The sequence number of the current set; 0 before the first.
    #[n(0)]
    pub number: u64,
    /// The nodes in the current set.
    #[n(1)]
    pub current: Shared<Vec<NodeId>>,
    /// The nodes in the previous set.
    #[n(2)]
    pub previous: Shared<Vec<NodeId>>,
    /// The nodes in either set whose VMs are deleted, sorted; `None` instead of an empty list. They
    /// can never vouch again, so they count as refusing to vouch.
    #[n(3)]
    pub deleted_nodes: Option<Vec<NodeId>>,
}

impl ArbiterSets {
    /// The lists of arbiters that a node may be polling: one for each set that includes the node.
    pub fn arbiter_lists_of(&self, node: NodeId) -> impl Iterator<Item = Vec<NodeId>> {
        let sets = [&self.current, &self.previous].into_iter();
        sets.map(move |set| choose_arbiters(set, node)).filter(|arbiters| !arbiters.is_empty())
    }

    /// The sets after `next_set` has become the current one.
    pub(crate) fn followed_by(&self, next_set: Vec<NodeId>) -> ArbiterSets {
        let current = next_set.into();
        let previous = self.current.clone();
        let sets = ArbiterSets { number: self.number + 1, current, previous, deleted_nodes: None };
        let deleted = self.deleted_nodes.iter().flatten().copied();
        let deleted: Vec<NodeId> = deleted.filter(|node| sets.includes(*node)).collect();
        ArbiterSets { deleted_nodes: (!deleted.is_empty()).then_some(deleted), ..sets }
    }

    /// Records that the provider has confirmed the deletion of a node's VM.
    pub(crate) fn record_deletion(&mut self, node: NodeId) {
        if self.includes(node) {
            let deleted = self.deleted_nodes.get_or_insert_default();
            deleted.insert(deleted.partition_point(|other| *other < node), node);
        }
    }

    /// Whether a node is in either set, so that other nodes may rely on it as an arbiter.
    #[must_use]
    pub fn includes(&self, node: NodeId) -> bool {
        self.current.binary_search(&node).is_ok() || self.previous.binary_search(&node).is_ok()
    }

    /// Whether a node cannot win a poll, whichever set it uses, if the arbiters that satisfy
    /// `refuses_to_vouch` vote against it.
    #[must_use]
    pub fn is_outvoted(&self, node: NodeId, refuses_to_vouch: impl Fn(NodeId) -> bool) -> bool {
        let deleted = self.deleted_nodes.as_deref().unwrap_or_default();
        self.arbiter_lists_of(node).all(|arbiters| {
            let exists = |arbiter: &&NodeId| deleted.binary_search(arbiter).is_err();
            let possible_vouchers =
                arbiters.iter().filter(exists).filter(|arbiter| !refuses_to_vouch(**arbiter));
            !wins_poll(possible_vouchers.count(), arbiters.len())
        })
    }
}

/// The arbiters of a node, excluding itself. In a small fleet they are all other nodes. In a large
/// one they are evenly spaced in the sorted set. So a small group of nodes that joined together,
/// such as one rack, is never the majority of a node's arbiters. Empty if the node is not in the
/// set.
#[must_use]
pub fn choose_arbiters(set: &[NodeId], node: NodeId) -> Vec<NodeId> {
    let Ok(position) = set.binary_search(&node) else { return Vec::new() };
    let participant_count = set.len().min(POLL_PARTICIPANTS_MAX);
    let offsets = (1..participant_count).map(|nth| nth * set.len() / participant_count);
    offsets.map(|offset| set[(position + offset) % set.len()]).collect()
}

/// Whether a node wins a poll in which `vouch_count` of its arbiters vouch. The node votes for
/// itself, and needs more than half of all votes. At least one arbiter must vouch, since a node
/// alone cannot distinguish a coordinator outage from a partition.
#[must_use]
pub fn wins_poll(vouch_count: usize, arbiter_count: usize) -> bool {
    vouch_count > 0 && 2 * (vouch_count + 1) > arbiter_count + 1
}

impl Node {
    /// Whether the node takes part in the arbiter protocol. It does once its agent has connected,
    /// except for the first agents, which a replayed log may have.
    #[must_use]
    pub fn supports_arbiters(&self) -> bool {
        self.inventory.has_capability(capability::FENCING)
    }

    /// Whether other nodes can poll this node.
    fn can_be_arbiter(&self) -> bool {
        self.state != NodeState::Lost
            && self.supports_arbiters()
            && self.inventory.peer_port().is_some()
    }
}

impl State {
    /// The id of the current arbiter set.
    #[must_use]
    pub fn arbiter_set_id(&self) -> ArbiterSetId {
        ArbiterSetId { incarnation: self.incarnation, number: self.arbiter_sets.number }
    }

    /// The nodes that a new arbiter set would include now.
    #[must_use]
    pub fn next_arbiter_set(&self) -> Vec<NodeId> {
        let candidates = self.nodes.iter().filter(|(_, node)| node.can_be_arbiter());
        candidates.filter(|(_, node)| !self.is_out_of_service(node)).map(|(id, _)| id).collect()
    }

    /// Whether a node is drained and empty, and so may be shut down at any moment. Such a node is
    /// left out of new arbiter sets, and the leader starts the next set without its acknowledgment.
    /// Always `false` below the feature level `PROVISIONING`.
    #[must_use]
    pub fn is_out_of_service(&self, node: &Node) -> bool {
        self.feature_level >= feature::replay::PROVISIONING
            && node.drain_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms())
            && node.is_idle()
    }

    /// Whether a node is expected to become unreachable. Losing such a node is no sign of a network
    /// failure, and does not count toward the eviction limit.
    #[must_use]
    pub fn is_expected_to_disconnect(&self, node: &Node) -> bool {
        self.is_out_of_service(node)
            || self.machine_of(node).is_some_and(|machine| {
                machine.phase >= MachinePhase::Deleting || node.is_reclaimed_by_cloud(self.now_ms())
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    /// An arbiter set whose node ids are 0, 3, 6 and so on.
    fn arbiter_set(len: u32) -> Vec<NodeId> {
        (0..len).map(|index| NodeId(3 * index)).collect()
    }

    #[test]
    fn all_nodes_have_equally_many_arbiters_and_are_chosen_equally_often() {
        for len in (1..70).chain([1_000]) {
            let set = arbiter_set(len);
            let expected = set.len().min(POLL_PARTICIPANTS_MAX) - 1;
            let mut times_chosen: BTreeMap<NodeId, usize> = BTreeMap::new();
            for node in &set {
                let node_arbiters: BTreeSet<NodeId> =
                    choose_arbiters(&set, *node).into_iter().collect();
                assert_eq!(node_arbiters.len(), expected, "{node} of {len}");
                assert!(!node_arbiters.contains(node));
                for arbiter in node_arbiters {
                    *times_chosen.entry(arbiter).or_default() += 1;
                }
            }
            assert!(
                times_chosen.values().all(|count| *count == expected),
                "{len}: {times_chosen:?}"
            );
        }
        assert_eq!(choose_arbiters(&arbiter_set(5), NodeId(1)), [], "the node is not in the set");
    }

    #[test]
    fn a_partitioned_minority_with_consecutive_ids_loses_its_polls_and_the_rest_win() {
        let set = arbiter_set(1_000);
        let is_partitioned = |node: &NodeId| (300..700).contains(&(node.0 / 3));
        for node in &set {
            let node_arbiters = choose_arbiters(&set, *node);
            let reachable_count = node_arbiters
                .iter()
                .filter(|other| is_partitioned(other) == is_partitioned(node))
                .count();
            assert_eq!(
                wins_poll(reachable_count, node_arbiters.len()),
                !is_partitioned(node),
                "{node}"
            );
        }
    }

    #[test]
    fn outvoting_a_node_takes_half_of_the_fleet_and_winning_a_poll_takes_a_majority() {
        // For fleets of 1 to 6 nodes: the fewest votes of other nodes that satisfy `is_enough`.
        let fewest_needed = |is_enough: fn(usize, usize) -> bool| -> Vec<Option<usize>> {
            (0..6)
                .map(|other_count| (0..=other_count).find(|count| is_enough(*count, other_count)))
                .collect()
        };
        assert_eq!(fewest_needed(wins_poll), [None, Some(1), Some(1), Some(2), Some(2), Some(3)]);
        let is_outvoted = |refusal_count: usize, other_count: usize| {
            let sets = ArbiterSets {
                current: arbiter_set(other_count as u32 + 1).into(),
                ..ArbiterSets::default()
            };
            // The first `refusal_count` arbiters refuse. Their ids are 3, 6 and so on.
            sets.is_outvoted(NodeId(0), |arbiter| arbiter.0 as usize <= 3 * refusal_count)
        };
        assert_eq!(fewest_needed(is_outvoted), [0, 1, 2, 2, 3, 3].map(Some));
    }
}
