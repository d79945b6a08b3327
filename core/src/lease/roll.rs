//! The roll: the nodes that are arbiters of each other. It is replicated, since a node and the
//! leader must count among the same ones.
//!
//! **Invariant:** a node that may run work counts by the present roll or by the one before. The
//! leader calls the next one only when all such nodes have written the present one down
//! (`yard_lease::FailureDetector`), and gives a node up only as both allow. A node
//! that was lost, or drained and empty, receives the present roll before its next work.

use crate::command::capability;
use crate::feature;
use crate::limits::ARBITERS_MAX;
use crate::provision::MachinePhase;
use crate::state::{Node, State};
use crate::table::Shared;
use minicbor::{Decode, Encode};
use yard_common::id::{Incarnation, NodeId};
use yard_common::state::NodeState;

/// Which roll; rises only, across restores of the cluster too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RollId {
    /// The life of the cluster.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The roll within that life.
    #[n(1)]
    pub number: u64,
}

/// The present roll and the one before, each sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Rolls {
    /// The number of the present one; 0: none was called yet.
    #[n(0)]
    pub number: u64,
    /// Who is on it.
    #[n(1)]
    pub present: Shared<Vec<NodeId>>,
    /// Who was on the one before.
    #[n(2)]
    pub before: Shared<Vec<NodeId>>,
    /// The nodes on either roll whose VMs are deleted, sorted; none: there are none. They can never
    /// vouch again, so they count as having promised.
    #[n(3)]
    pub deleted: Option<Vec<NodeId>>,
}

impl Rolls {
    /// The arbiters that a node may be counting on: those of each roll that names it.
    pub fn arbiters_of(&self, node: NodeId) -> impl Iterator<Item = Vec<NodeId>> {
        let rolls = [&self.present, &self.before].into_iter();
        rolls.map(move |roll| arbiters(roll, node)).filter(|arbiters| !arbiters.is_empty())
    }

    /// The rolls after the next one is called.
    pub(crate) fn followed_by(&self, next: Vec<NodeId>) -> Rolls {
        let (present, before) = (next.into(), self.present.clone());
        let rolls = Rolls { number: self.number + 1, present, before, deleted: None };
        let deleted = self.deleted.iter().flatten().copied();
        let deleted: Vec<NodeId> = deleted.filter(|node| rolls.names(*node)).collect();
        Rolls { deleted: (!deleted.is_empty()).then_some(deleted), ..rolls }
    }

    /// The provider has confirmed that the VM of a node is gone.
    pub(crate) fn note_deleted(&mut self, node: NodeId) {
        if self.names(node) {
            let deleted = self.deleted.get_or_insert_default();
            deleted.insert(deleted.partition_point(|other| *other < node), node);
        }
    }

    /// Whether a node is on either roll, so that others may count on it.
    #[must_use]
    pub fn names(&self, node: NodeId) -> bool {
        self.present.binary_search(&node).is_ok() || self.before.binary_search(&node).is_ok()
    }

    /// Whether the arbiters for which `is_against` holds keep a node from winning a poll, by
    /// whichever roll it counts.
    #[must_use]
    pub fn outvote(&self, node: NodeId, is_against: impl Fn(NodeId) -> bool) -> bool {
        let deleted = self.deleted.as_deref().unwrap_or_default();
        self.arbiters_of(node).all(|all| {
            let exists = |arbiter: &&NodeId| deleted.binary_search(arbiter).is_err();
            let others = all.iter().filter(exists).filter(|arbiter| !is_against(**arbiter));
            !may_go_on(others.count(), all.len())
        })
    }
}

/// The arbiters of a node, without itself: all others of a small fleet, and of a large one some at
/// equal distances, so that machines which joined together, as those of one rack do, never are
/// most of them. None if it is not on the roll.
#[must_use]
pub fn arbiters(roll: &[NodeId], node: NodeId) -> Vec<NodeId> {
    let Ok(own) = roll.binary_search(&node) else { return Vec::new() };
    let count = roll.len().min(ARBITERS_MAX);
    (1..count).map(|nth| roll[(own + nth * roll.len() / count) % roll.len()]).collect()
}

/// Whether a node may go on for which so many of its arbiters vouch: they and itself are more than
/// half. Never without any: a machine alone cannot tell an outage from a pulled cable.
#[must_use]
pub fn may_go_on(vouching: usize, arbiters: usize) -> bool {
    vouching > 0 && 2 * (vouching + 1) > arbiters + 1
}

impl Node {
    /// Whether its agent knows of arbiters.
    #[must_use]
    pub fn knows_arbiters(&self) -> bool {
        self.facts.can(capability::FENCING)
    }

    /// Whether others can ask it.
    fn is_arbiter(&self) -> bool {
        self.state != NodeState::Lost && self.knows_arbiters() && self.facts.peer_port().is_some()
    }
}

impl State {
    /// Which roll is the present one.
    #[must_use]
    pub fn roll_id(&self) -> RollId {
        RollId { incarnation: self.incarnation, number: self.rolls.number }
    }

    /// Who would be on a roll that is called now.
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
        (0..len).map(|at| NodeId(3 * at)).collect()
    }

    #[test]
    fn each_node_has_as_many_arbiters_as_it_is_one_of() {
        for len in (1..70).chain([1_000]) {
            let roll = roll(len);
            let expected = roll.len().min(ARBITERS_MAX) - 1;
            let mut asked: BTreeMap<NodeId, usize> = BTreeMap::new();
            for node in &roll {
                let found: BTreeSet<NodeId> = arbiters(&roll, *node).into_iter().collect();
                assert_eq!(found.len(), expected, "{node} of {len}");
                assert!(!found.contains(node));
                found.into_iter().for_each(|one| *asked.entry(one).or_default() += 1);
            }
            assert!(asked.values().all(|count| *count == expected), "{len}: {asked:?}");
        }
        assert_eq!(arbiters(&roll(5), NodeId(1)), [], "it is not on the roll");
    }

    #[test]
    fn two_fifths_of_a_fleet_in_a_row_never_go_on_and_the_rest_does() {
        let roll = roll(1_000);
        let is_within = |node: &NodeId| (300..700).contains(&(node.0 / 3));
        for node in &roll {
            let all = arbiters(&roll, *node);
            let beside = all.iter().filter(|one| is_within(one) == is_within(node)).count();
            assert_eq!(may_go_on(beside, all.len()), !is_within(node), "{node}");
        }
    }

    #[test]
    fn half_of_a_fleet_outvotes_a_node_and_more_than_half_carries_it() {
        // By the size of the fleet, from 1: the others that it takes.
        let least = |enough: fn(usize, usize) -> bool| -> Vec<Option<usize>> {
            (0..6).map(|others| (0..=others).find(|count| enough(*count, others))).collect()
        };
        assert_eq!(least(may_go_on), [None, Some(1), Some(1), Some(2), Some(2), Some(3)]);
        let is_outvoted = |against: usize, others: usize| {
            let rolls = Rolls { present: roll(others as u32 + 1).into(), ..Rolls::default() };
            rolls.outvote(NodeId(0), |arbiter| arbiter.0 as usize <= 3 * against)
        };
        assert_eq!(least(is_outvoted), [0, 1, 2, 2, 3, 3].map(Some));
    }
}
