//! The shim's PMIx state machine: tracks one node's ranks, and exchanges fence data with other
//! nodes.
//!
//! In PMIx, a *fence* is a barrier at which ranks exchange data. The nodes run one all-gather
//! *round* for each fence, and a last one after all ranks have exited. Each node contributes a
//! [`Part`] to a round. A rank's *session* lasts from `MPI_Init` to `MPI_Finalize`.

use minicbor::bytes::ByteVec;
use std::collections::VecDeque;

/// An action for the shim to perform. Ranks are local ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send this node's part of the next round to all nodes.
    Share(Vec<u8>),
    /// Complete the oldest fence with the data of all nodes; `None` if some rank never reaches it.
    CompleteFence(Option<Vec<u8>>),
    /// A rank has exited without finalizing MPI, or without starting a session that other ranks of
    /// its node have started. They may wait for it forever.
    Missing(u32),
    /// Every rank of the gang has exited.
    AllExited,
}

/// The state of one node's ranks and fences.
#[derive(Debug)]
pub(crate) struct Ranks {
    ranks: Vec<Rank>,
    /// This node's data for the fences that it has not sent yet, oldest first.
    fences: VecDeque<Vec<u8>>,
    /// The kind of part that this node has sent for the current round; `None` until it has sent
    /// one.
    shared: Option<PartKind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartKind {
    FenceData,
    AllRanksExited,
}

#[derive(Clone, Debug, Default)]
struct Rank {
    /// How many times the rank has initialized MPI. A script may run several MPI programs in turn.
    sessions: u32,
    /// The rank has initialized MPI, and not finalized it.
    is_in_session: bool,
    has_exited: bool,
    /// The rank was already reported with `PmixAction::RankMissing`.
    is_reported: bool,
}

/// A node's contribution to a round: its fence data, or `None` if all its ranks have exited.
type Part = Option<ByteVec>;

impl Ranks {
    /// Creates the state for a node with `rank_count` ranks.
    pub(crate) fn new(rank_count: u32) -> Ranks {
        let ranks = vec![Rank::default(); rank_count as usize];
        Ranks { ranks, fences: VecDeque::new(), shared: None }
    }

    /// Handles a rank's initialization of MPI.
    pub(crate) fn on_init(&mut self, rank: u32) -> Vec<Action> {
        if let Some(rank_state) = self.ranks.get_mut(rank as usize) {
            rank_state.sessions += 1;
            rank_state.is_in_session = true;
        }
        self.report_missing().into_iter().collect()
    }

    /// Handles a rank's finalization of MPI. The rank may initialize it again.
    pub(crate) fn on_finalize(&mut self, rank: u32) {
        if let Some(rank_state) = self.ranks.get_mut(rank as usize) {
            rank_state.is_in_session = false;
        }
    }

    /// Whether every rank has initialized MPI.
    pub(crate) fn all_initialized(&self) -> bool {
        self.ranks.iter().all(|rank| rank.sessions > 0)
    }

    /// Handles a fence that all ranks of this node have entered with this data.
    pub(crate) fn fence(&mut self, data: Vec<u8>) -> Vec<Action> {
        self.fences.push_back(data);
        self.next_part().into_iter().collect()
    }

    /// The number of queued fences, and the total bytes of their data.
    pub(crate) fn open_fences(&self) -> (usize, usize) {
        (self.fences.len(), self.fences.iter().map(Vec::len).sum())
    }

    /// Handles a rank's exit.
    pub(crate) fn on_exit(&mut self, rank: u32) -> Vec<Action> {
        let Some(rank_state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        rank_state.has_exited = true;
        let unfinalized_exit = std::mem::take(&mut rank_state.is_in_session).then(|| {
            rank_state.is_reported = true;
            Action::Missing(rank)
        });
        let missing_rank_action = unfinalized_exit.or_else(|| self.report_missing());
        missing_rank_action.into_iter().chain(self.next_part()).collect()
    }

    /// Completes the current round with the parts of all nodes.
    pub(crate) fn on_round_complete(&mut self, parts: &[Vec<u8>]) -> Vec<Action> {
        // Treat an undecodable part as a node whose ranks have exited.
        let parts = parts.iter().map(|part| minicbor::decode::<Part>(part).unwrap_or_default());
        let parts: Vec<Part> = parts.collect();
        let mut actions = Vec::new();
        if self.shared.take() == Some(PartKind::FenceData) {
            // The fence fails if the ranks of any node have exited instead of entering it.
            let data_by_node: Option<Vec<ByteVec>> = parts.into_iter().collect();
            let fence_data = data_by_node
                .map(|all_data| all_data.iter().flat_map(|data| data.to_vec()).collect());
            actions.push(Action::CompleteFence(fence_data));
        } else if parts.iter().all(Option::is_none) {
            return vec![Action::AllExited];
        }
        actions.extend(self.next_part());
        actions
    }

    /// Reports a rank that exited after fewer sessions than an active rank, which would wait for it
    /// forever.
    fn report_missing(&mut self) -> Option<Action> {
        let active_ranks = self.ranks.iter().filter(|rank| rank.is_in_session);
        let session_count_max = active_ranks.map(|rank| rank.sessions).max()?;
        let is_missing =
            |rank: &Rank| rank.has_exited && !rank.is_reported && rank.sessions < session_count_max;
        let local_rank = self.ranks.iter().position(is_missing)?;
        self.ranks[local_rank].is_reported = true;
        Some(Action::Missing(local_rank as u32))
    }

    /// Returns the action that sends this node's part, once per round, when a fence is queued or
    /// all ranks have exited.
    fn next_part(&mut self) -> Option<Action> {
        if self.shared.is_some() {
            return None;
        }
        let part: Part = self.fences.pop_front().map(ByteVec::from);
        if part.is_none() && !self.ranks.iter().all(|rank| rank.has_exited) {
            return None;
        }
        self.shared =
            Some(if part.is_some() { PartKind::FenceData } else { PartKind::AllRanksExited });
        Some(Action::Share(minicbor::to_vec(part).expect("writing to memory does not fail")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes a round with the part in each node's last action. Returns each node's resulting
    /// actions.
    fn exchange(nodes: &mut [Ranks], actions_by_node: Vec<Vec<Action>>) -> Vec<Vec<Action>> {
        let contributed_part = |actions: &Vec<Action>| match actions.as_slice() {
            [.., Action::Share(part)] => part.clone(),
            other => panic!("no part: {other:?}"),
        };
        let parts: Vec<Vec<u8>> = actions_by_node.iter().map(contributed_part).collect();
        nodes.iter_mut().map(|node| node.on_round_complete(&parts)).collect()
    }

    #[test]
    fn fence_data_reaches_all_nodes_in_node_order() {
        let mut nodes = [Ranks::new(2), Ranks::new(1)];
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            assert_eq!(nodes[node].on_init(rank), []);
        }
        assert!(nodes.iter().all(Ranks::all_initialized));
        let first_fence_actions =
            vec![nodes[0].fence(b"ab".to_vec()), nodes[1].fence(b"c".to_vec())];
        // A fast node's next fence is queued until the round completes.
        assert_eq!(nodes[0].fence(Vec::new()), []);
        let results = exchange(&mut nodes, first_fence_actions);
        let complete_fence = Action::CompleteFence(Some(b"abc".to_vec()));
        assert_eq!(results[1], std::slice::from_ref(&complete_fence));
        let second_fence_actions = vec![results[0].clone(), nodes[1].fence(Vec::new())];
        assert_eq!(results[0][0], complete_fence);
        assert_eq!(
            exchange(&mut nodes, second_fence_actions),
            vec![vec![Action::CompleteFence(Some(Vec::new()))]; 2]
        );
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            nodes[node].on_finalize(rank);
        }
        assert_eq!(nodes[0].on_exit(1), []);
        let exit_actions = vec![nodes[0].on_exit(0), nodes[1].on_exit(0)];
        assert_eq!(exchange(&mut nodes, exit_actions), [[Action::AllExited], [Action::AllExited]]);
    }

    #[test]
    fn a_fence_fails_if_the_ranks_of_a_node_have_exited() {
        let mut nodes = [Ranks::new(1), Ranks::new(1)];
        nodes[1].on_init(0);
        let actions = vec![nodes[0].on_exit(0), nodes[1].fence(Vec::new())];
        let results = exchange(&mut nodes, actions);
        assert_eq!(results[1], [Action::CompleteFence(None)]);
        let actions = vec![results[0].clone(), nodes[1].on_exit(0)];
        assert_eq!(actions[1][0], Action::Missing(0), "the rank did not finalize MPI");
        assert_eq!(exchange(&mut nodes, actions), [[Action::AllExited], [Action::AllExited]]);
    }

    #[test]
    fn a_rank_that_exits_without_initializing_is_reported_once() {
        let mut node = Ranks::new(3);
        assert_eq!(node.on_exit(1), []);
        assert_eq!(node.on_init(0), [Action::Missing(1)]);
        assert_eq!(node.on_init(2), [], "already reported");
        // Rank 0 runs a second MPI program, and rank 1 does not.
        let mut node = Ranks::new(2);
        for rank in [0, 1] {
            node.on_init(rank);
            node.on_finalize(rank);
        }
        assert_eq!(node.on_exit(1), []);
        assert_eq!(node.on_init(0), [Action::Missing(1)]);
    }
}
