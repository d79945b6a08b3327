//! What the ranks of one node have said, and what all nodes make of it.

use minicbor::bytes::ByteVec;
use std::collections::VecDeque;

/// What is to be done for ranks, which are counted on their node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Give this node's part of the next round to all nodes.
    Share(Vec<u8>),
    /// The oldest fence is over: what all nodes have told. None: some rank never comes to it.
    Pass(Option<Vec<u8>>),
    /// A rank has ended while others of its node wait for it, or will.
    Left(u32),
    /// Every rank of the gang has ended.
    Over,
}

/// The state of one node. All nodes exchange parts, a round for each fence and one at the end.
#[derive(Debug)]
pub(crate) struct Ranks {
    ranks: Vec<Rank>,
    /// What they tell at fences that are not over, the oldest first.
    fences: VecDeque<Vec<u8>>,
    /// This node's part of the round is with the others; whether it was of a fence.
    shared: Option<bool>,
}

#[derive(Clone, Debug, Default)]
struct Rank {
    /// Programs of it that have begun with MPI, one after the other.
    programs: u32,
    /// One of them has not done with it.
    is_in: bool,
    has_ended: bool,
    /// It was told of that others wait for it in vain.
    is_missed: bool,
}

/// What a node tells the others in a round; none: all of its ranks have ended.
type Part = Option<ByteVec>;

impl Ranks {
    /// For a node with so many.
    pub(crate) fn new(count: u32) -> Ranks {
        let ranks = vec![Rank::default(); count as usize];
        Ranks { ranks, fences: VecDeque::new(), shared: None }
    }

    /// One has begun with MPI.
    pub(crate) fn came(&mut self, rank: u32) -> Vec<Act> {
        if let Some(rank) = self.ranks.get_mut(rank as usize) {
            (rank.programs, rank.is_in) = (rank.programs + 1, true);
        }
        self.missed().into_iter().collect()
    }

    /// One has done with MPI. It may begin again.
    pub(crate) fn left(&mut self, rank: u32) {
        if let Some(rank) = self.ranks.get_mut(rank as usize) {
            rank.is_in = false;
        }
    }

    /// Whether every rank has begun.
    pub(crate) fn have_come(&self) -> bool {
        self.ranks.iter().all(|rank| rank.programs > 0)
    }

    /// All of them wait for those of other nodes, and tell them this.
    pub(crate) fn fence(&mut self, bytes: Vec<u8>) -> Vec<Act> {
        self.fences.push_back(bytes);
        self.next_part().into_iter().collect()
    }

    /// How many fences are not over, and what was told at them, in bytes.
    pub(crate) fn open_fences(&self) -> (usize, usize) {
        (self.fences.len(), self.fences.iter().map(Vec::len).sum())
    }

    /// One has ended.
    pub(crate) fn ended(&mut self, number: u32) -> Vec<Act> {
        let Some(rank) = self.ranks.get_mut(number as usize) else { return Vec::new() };
        rank.has_ended = true;
        let left = std::mem::take(&mut rank.is_in).then(|| {
            rank.is_missed = true;
            Act::Left(number)
        });
        let missed = left.or_else(|| self.missed());
        missed.into_iter().chain(self.next_part()).collect()
    }

    /// The parts of all nodes for the round in which this one has shared its own.
    pub(crate) fn shared(&mut self, parts: &[Vec<u8>]) -> Vec<Act> {
        // Of a node whose part cannot be read, nobody will meet the others.
        let parts = parts.iter().map(|part| minicbor::decode::<Part>(part).unwrap_or_default());
        let parts: Vec<Part> = parts.collect();
        let mut acts = Vec::new();
        if self.shared.take() == Some(true) {
            let bytes: Option<Vec<ByteVec>> = parts.into_iter().collect();
            acts.push(Act::Pass(
                bytes.map(|bytes| bytes.iter().flat_map(|it| it.to_vec()).collect()),
            ));
        } else if parts.iter().all(Option::is_none) {
            return vec![Act::Over];
        }
        acts.extend(self.next_part());
        acts
    }

    /// A rank that has ended before it came as often as one that is there: they wait for it.
    fn missed(&mut self) -> Option<Act> {
        let there = self.ranks.iter().filter(|rank| rank.is_in);
        let programs = there.map(|rank| rank.programs).max()?;
        let is_missed = |rank: &Rank| rank.has_ended && !rank.is_missed && rank.programs < programs;
        let number = self.ranks.iter().position(is_missed)?;
        self.ranks[number].is_missed = true;
        Some(Act::Left(number as u32))
    }

    /// This node's part, if it has one.
    fn next_part(&mut self) -> Option<Act> {
        if self.shared.is_some() {
            return None;
        }
        let part: Part = self.fences.pop_front().map(ByteVec::from);
        if part.is_none() && !self.ranks.iter().all(|rank| rank.has_ended) {
            return None;
        }
        self.shared = Some(part.is_some());
        Some(Act::Share(minicbor::to_vec(part).expect("writing to memory does not fail")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets all nodes hand in what they have, and hear it. Says what follows for each.
    fn exchange(nodes: &mut [Ranks], parts: Vec<Vec<Act>>) -> Vec<Vec<Act>> {
        let part = |acts: &Vec<Act>| match acts.as_slice() {
            [.., Act::Share(part)] => part.clone(),
            other => panic!("no part: {other:?}"),
        };
        let parts: Vec<Vec<u8>> = parts.iter().map(part).collect();
        nodes.iter_mut().map(|node| node.shared(&parts)).collect()
    }

    #[test]
    fn what_is_told_at_a_fence_reaches_all_nodes_in_their_order() {
        let mut nodes = [Ranks::new(2), Ranks::new(1)];
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            assert_eq!(nodes[node].came(rank), []);
        }
        assert!(nodes.iter().all(Ranks::have_come));
        let parts = vec![nodes[0].fence(b"ab".to_vec()), nodes[1].fence(b"c".to_vec())];
        // The next one of a quick node waits for the others.
        assert_eq!(nodes[0].fence(Vec::new()), []);
        let heard = exchange(&mut nodes, parts);
        let told = Act::Pass(Some(b"abc".to_vec()));
        assert_eq!(heard[1], std::slice::from_ref(&told));
        let next = vec![heard[0].clone(), nodes[1].fence(Vec::new())];
        assert_eq!(heard[0][0], told);
        assert_eq!(exchange(&mut nodes, next), vec![vec![Act::Pass(Some(Vec::new()))]; 2]);
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            nodes[node].left(rank);
        }
        assert_eq!(nodes[0].ended(1), []);
        let over = vec![nodes[0].ended(0), nodes[1].ended(0)];
        assert_eq!(exchange(&mut nodes, over), [[Act::Over], [Act::Over]]);
    }

    #[test]
    fn nobody_waits_for_a_node_whose_ranks_have_ended() {
        let mut nodes = [Ranks::new(1), Ranks::new(1)];
        nodes[1].came(0);
        let parts = vec![nodes[0].ended(0), nodes[1].fence(Vec::new())];
        let heard = exchange(&mut nodes, parts);
        assert_eq!(heard[1], [Act::Pass(None)]);
        let parts = vec![heard[0].clone(), nodes[1].ended(0)];
        assert_eq!(parts[1][0], Act::Left(0), "it was in the middle of MPI");
        assert_eq!(exchange(&mut nodes, parts), [[Act::Over], [Act::Over]]);
    }

    #[test]
    fn a_rank_that_never_comes_is_missed_by_those_that_do() {
        let mut node = Ranks::new(3);
        assert_eq!(node.ended(1), []);
        assert_eq!(node.came(0), [Act::Left(1)]);
        assert_eq!(node.came(2), [], "it was told");
        // One runs a second program, the others do not.
        let mut node = Ranks::new(2);
        for rank in [0, 1] {
            node.came(rank);
            node.left(rank);
        }
        assert_eq!(node.ended(1), []);
        assert_eq!(node.came(0), [Act::Left(1)]);
    }
}
