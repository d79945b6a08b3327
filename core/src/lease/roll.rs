//! The roll: the set of nodes that are arbiters for each other. It is replicated, since a node and
//! the leader must count votes among the same arbiters.
//!
//! **Invariant:** a node that may run jobs uses either the current roll or the previous one. The
//! leader starts the next roll only when all such nodes have persisted the current one
//! (`yard_lease::FailureDetector`), and marks a node `Lost` only if both rolls allow it. A node
//! that was lost, or drained and empty, receives the current roll before its next assignment.

use crate::command::capability;
use crate::feature;
use crate::limits::ARBITERS_MAX;
use crate::provision::MachinePhase;
use crate::state::{Node, State};
use crate::table::Shared;
use minicbor::{Decode, Encode};
use yard_common::id::{Incarnation, NodeId};
use yard_common::state::NodeState;

/// Identifies a roll. It only increases, even across restores of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RollId {
    /// The incarnation of the cluster.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The number of the roll within that incarnation.
    #[n(1)]
    pub number: u64,
}

/// The current roll and the previous one, each sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Rolls {
    /// The number of the current roll; 0 before the first.
    #[n(0)]
    pub number: u64,
    /// The nodes on the current roll.
    #[n(1)]
    pub present: Shared<Vec<NodeId>>,
    /// The nodes on the previous roll.
    #[n(2)]
    pub before: Shared<Vec<NodeId>>,
    /// The nodes on either roll whose VMs are deleted, sorted; `None` instead of an empty list.
    /// They can never vouch again, so they count as having promised.
    #[n(3)]
    pub deleted: Option<Vec<NodeId>>,
}

impl Rolls {
    /// The arbiter sets that a node may be using: one for each roll that includes the node.
    pub fn arbiters_of(&self, node: NodeId) -> impl Iterator<Item = Vec<NodeId>> {
        let rolls = [&self.present, &self.before].into_iter();
        rolls.map(move |roll| arbiters(roll, node)).filter(|arbiters| !arbiters.is_empty())
    }

    /// The rolls after `next` has become the current one.
    pub(crate) fn followed_by(&self, next: Vec<NodeId>) -> Rolls {
        let present = next.into();
        let before = self.present.clone();
        let rolls = Rolls { number: self.number + 1, present, before, deleted: None };
        let deleted = self.deleted.iter().flatten().copied();
        let deleted: Vec<NodeId> = deleted.filter(|node| rolls.names(*node)).collect();
        Rolls { deleted: (!deleted.is_empty()).then_some(deleted), ..rolls }
    }

    /// Records that the provider has confirmed the deletion of a node's VM.
    pub(crate) fn note_deleted(&mut self, node: NodeId) {
        if self.names(node) {
            let deleted = self.deleted.get_or_insert_default();
            deleted.insert(deleted.partition_point(|other| *other < node), node);
        }
    }

    /// Whether a node is on either roll, so that other nodes may rely on it as an arbiter.
    #[must_use]
    pub fn names(&self, node: NodeId) -> bool {
        self.present.binary_search(&node).is_ok() || self.before.binary_search(&node).is_ok()
    }

    /// Whether the arbiters for which `is_against` holds keep a node from winning a poll, whichever
    /// roll the node uses.
    #[must_use]
    pub fn outvote(&self, node: NodeId, is_against: impl Fn(NodeId) -> bool) -> bool {
        let deleted = self.deleted.as_deref().unwrap_or_default();
        self.arbiters_of(node).all(|arbiters| {
            let exists = |arbiter: &&NodeId| deleted.binary_search(arbiter).is_err();
            let may_vouch = arbiters.iter().filter(exists).filter(|arbiter| !is_against(**arbiter));
            !may_go_on(may_vouch.count(), arbiters.len())
        })
    }
}

/// The arbiters of a node, excluding itself. In a small fleet they are all other nodes. In a large
/// one they are evenly spaced along the roll, so that nodes that joined together, such as those of
/// one rack, are never most of them. Empty if the node is not on the roll.
#[must_use]
pub fn arbiters(roll: &[NodeId], node: NodeId) -> Vec<NodeId> {
    let Ok(position) = roll.binary_search(&node) else { return Vec::new() };
    let count = roll.len().min(ARBITERS_MAX);
    (1..count).map(|nth| roll[(position + nth * roll.len() / count) % roll.len()]).collect()
}

/// Whether a node wins a poll in which `vouching` of its `arbiters` vouch: together with the node
/// itself, they must be more than half. At least one must vouch, since a node alone cannot
/// distinguish a coordinator outage from a partition.
#[must_use]
pub fn may_go_on(vouching: usize, arbiters: usize) -> bool {
    vouching > 0 && 2 * (vouching + 1) > arbiters + 1
}

impl Node {
    /// Whether the node's agent supports the arbiter protocol.
    #[must_use]
    pub fn knows_arbiters(&self) -> bool {
        self.facts.can(capability::FENCING)
    }

    /// Whether other nodes can poll this node.
    fn is_arbiter(&self) -> bool {
        self.state != NodeState::Lost && self.knows_arbiters() && self.facts.peer_port().is_some()
    }
}

impl State {
    /// The id of the current roll.
    #[must_use]
    pub fn roll_id(&self) -> RollId {
        RollId { incarnation: self.incarnation, number: self.rolls.number }
    }

    /// The nodes that a new roll would include now.
    #[must_use]
    pub fn next_roll(&self) -> Vec<NodeId> {
        let nodes = self.nodes.iter().filter(|(_, node)| node.is_arbiter());
        nodes.filter(|(_, node)| !self.is_out_of_service(node)).map(|(id, _)| id).collect()
    }

    /// Whether a node is drained and empty, and so may be shut down at any moment. From feature
    /// level 11 on, it is no arbiter, and no roll waits for it.
    #[must_use]
    pub fn is_out_of_service(&self, node: &Node) -> bool {
        self.feature_level >= feature::PROVISIONING
            && node.drain_ms().is_some_and(|at_ms| at_ms <= self.now_ms())
            && node.is_idle()
    }

    /// Whether a node is expected to become unreachable. It is then no sign of a network failure,
    /// and does not count toward the eviction limit.
    #[must_use]
    pub fn is_leaving(&self, node: &Node) -> bool {
        self.is_out_of_service(node)
            || self.machine_of(node).is_some_and(|machine| {
                machine.phase >= MachinePhase::Deleting || node.is_taken(self.now_ms())
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn roll(len: u32) -> Vec<NodeId> {
        (0..len).map(|index| NodeId(3 * index)).collect()
    }

    #[test]
    fn each_node_has_as_many_arbiters_as_nodes_that_it_arbitrates_for() {
        for len in (1..70).chain([1_000]) {
            let roll = roll(len);
            let expected = roll.len().min(ARBITERS_MAX) - 1;
            let mut times_chosen: BTreeMap<NodeId, usize> = BTreeMap::new();
            for node in &roll {
                let chosen: BTreeSet<NodeId> = arbiters(&roll, *node).into_iter().collect();
                assert_eq!(chosen.len(), expected, "{node} of {len}");
                assert!(!chosen.contains(node));
                chosen
                    .into_iter()
                    .for_each(|arbiter| *times_chosen.entry(arbiter).or_default() += 1);
            }
            assert!(
                times_chosen.values().all(|count| *count == expected),
                "{len}: {times_chosen:?}"
            );
        }
        assert_eq!(arbiters(&roll(5), NodeId(1)), [], "it is not on the roll");
    }

    #[test]
    fn a_contiguous_two_fifths_of_a_fleet_lose_their_polls_and_the_rest_win() {
        let roll = roll(1_000);
        let is_partitioned = |node: &NodeId| (300..700).contains(&(node.0 / 3));
        for node in &roll {
            let chosen = arbiters(&roll, *node);
            let same_side =
                chosen.iter().filter(|other| is_partitioned(other) == is_partitioned(node)).count();
            assert_eq!(may_go_on(same_side, chosen.len()), !is_partitioned(node), "{node}");
        }
    }

    #[test]
    fn half_of_a_fleet_outvotes_a_node_and_more_than_half_wins_its_poll() {
        // For fleets of 1 to 6 nodes: the fewest other nodes that are enough.
        let fewest_needed = |enough: fn(usize, usize) -> bool| -> Vec<Option<usize>> {
            (0..6).map(|others| (0..=others).find(|count| enough(*count, others))).collect()
        };
        assert_eq!(fewest_needed(may_go_on), [None, Some(1), Some(1), Some(2), Some(2), Some(3)]);
        let is_outvoted = |against: usize, others: usize| {
            let rolls = Rolls { present: roll(others as u32 + 1).into(), ..Rolls::default() };
            rolls.outvote(NodeId(0), |arbiter| arbiter.0 as usize <= 3 * against)
        };
        assert_eq!(fewest_needed(is_outvoted), [0, 1, 2, 2, 3, 3].map(Some));
    }
}
