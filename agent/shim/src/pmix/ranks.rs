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
pub(crate) enum PmixAction {
    /// Send this node's part of the next round to all nodes.
    Contribute(Vec<u8>),
    /// Complete the oldest fence with the data of all nodes; `None` if some rank never reaches it.
    CompleteFence(Option<Vec<u8>>),
    /// A rank has exited without finalizing MPI, or without starting a session that other ranks of
    /// its node have started. The other ranks may wait for it forever.
    ExitedWithoutFinalize(u32),
    /// Every rank of the gang has exited.
    AllExited,
}

/// The state of one node's ranks and fences.
#[derive(Debug)]
pub(crate) struct RankTracker {
    ranks: Vec<RankState>,
    /// This node's data for the fences that it has not sent yet, oldest first.
    queued_fences: VecDeque<Vec<u8>>,
    /// The kind of part that this node has sent for the current round; `None` until it has sent
    /// one.
    sent_part_kind: Option<PartKind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartKind {
    FenceData,
    LocalRanksExited,
}

#[derive(Clone, Debug, Default)]
struct RankState {
    /// How many times the rank has initialized MPI. A script may run several MPI programs in turn.
    session_count: u32,
    /// The rank has initialized MPI, and not finalized it.
    is_in_session: bool,
    has_exited: bool,
    /// The rank was already reported with `PmixAction::ExitedWithoutFinalize`.
    is_exit_reported: bool,
}

/// A node's contribution to a round: its fence data, or `None` if all its ranks have exited.
type Part = Option<ByteVec>;

impl RankTracker {
    /// Creates the state for a node with `rank_count` ranks.
    pub(crate) fn new(rank_count: u32) -> RankTracker {
        let ranks = vec![RankState::default(); rank_count as usize];
        RankTracker { ranks, queued_fences: VecDeque::new(), sent_part_kind: None }
    }

    /// Handles a rank's initialization of MPI.
    pub(crate) fn on_init(&mut self, rank: u32) -> Vec<PmixAction> {
        if let Some(rank_state) = self.ranks.get_mut(rank as usize) {
            rank_state.session_count += 1;
            rank_state.is_in_session = true;
        }
        self.report_missing_rank().into_iter().collect()
    }

    /// Handles a rank's finalization of MPI. The rank may initialize it again.
    pub(crate) fn on_finalize(&mut self, rank: u32) {
        if let Some(rank_state) = self.ranks.get_mut(rank as usize) {
            rank_state.is_in_session = false;
        }
    }

    /// Whether every rank has initialized MPI.
    pub(crate) fn have_all_ranks_initialized(&self) -> bool {
        self.ranks.iter().all(|rank_state| rank_state.session_count > 0)
    }

    /// Handles a fence that all ranks of this node have entered with this data.
    pub(crate) fn on_fence(&mut self, data: Vec<u8>) -> Vec<PmixAction> {
        self.queued_fences.push_back(data);
        self.contribute_if_ready().into_iter().collect()
    }

    /// The number of queued fences, and the total bytes of their data.
    pub(crate) fn queued_fence_count_and_bytes(&self) -> (usize, usize) {
        (self.queued_fences.len(), self.queued_fences.iter().map(Vec::len).sum())
    }

    /// Handles a rank's exit.
    pub(crate) fn on_exit(&mut self, rank: u32) -> Vec<PmixAction> {
        let Some(rank_state) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        rank_state.has_exited = true;
        let unfinalized_exit_action = std::mem::take(&mut rank_state.is_in_session).then(|| {
            rank_state.is_exit_reported = true;
            PmixAction::ExitedWithoutFinalize(rank)
        });
        let exit_action = unfinalized_exit_action.or_else(|| self.report_missing_rank());
        exit_action.into_iter().chain(self.contribute_if_ready()).collect()
    }

    /// Completes the current round with the parts of all nodes.
    pub(crate) fn on_round_complete(&mut self, parts: &[Vec<u8>]) -> Vec<PmixAction> {
        // Treat an undecodable part as a node whose ranks have exited.
        let parts = parts.iter().map(|part| minicbor::decode::<Part>(part).unwrap_or_default());
        let parts: Vec<Part> = parts.collect();
        let mut actions = Vec::new();
        if self.sent_part_kind.take() == Some(PartKind::FenceData) {
            // The fence fails if the ranks of any node have exited instead of entering it.
            let data_by_node: Option<Vec<ByteVec>> = parts.into_iter().collect();
            let fence_data = data_by_node
                .map(|all_data| all_data.iter().flat_map(|data| data.to_vec()).collect());
            actions.push(PmixAction::CompleteFence(fence_data));
        } else if parts.iter().all(Option::is_none) {
            return vec![PmixAction::AllExited];
        }
        actions.extend(self.contribute_if_ready());
        actions
    }

    /// Returns the action that reports a missing rank, once per rank. A rank is *missing* if it has
    /// exited without starting a session that another rank is still in. That other rank would wait
    /// for it forever.
    fn report_missing_rank(&mut self) -> Option<PmixAction> {
        let ranks_in_session = self.ranks.iter().filter(|rank_state| rank_state.is_in_session);
        let session_count_max =
            ranks_in_session.map(|rank_state| rank_state.session_count).max()?;
        let is_missing = |rank_state: &RankState| {
            rank_state.has_exited
                && !rank_state.is_exit_reported
                && rank_state.session_count < session_count_max
        };
        let local_rank = self.ranks.iter().position(is_missing)?;
        self.ranks[local_rank].is_exit_reported = true;
        Some(PmixAction::ExitedWithoutFinalize(local_rank as u32))
    }

    /// Returns the action that sends this node's part, once per round, when a fence is queued or
    /// all ranks have exited.
    fn contribute_if_ready(&mut self) -> Option<PmixAction> {
        if self.sent_part_kind.is_some() {
            return None;
        }
        let part: Part = self.queued_fences.pop_front().map(ByteVec::from);
        if part.is_none() && !self.ranks.iter().all(|rank| rank.has_exited) {
            return None;
        }
        self.sent_part_kind =
            Some(if part.is_some() { PartKind::FenceData } else { PartKind::LocalRanksExited });
        Some(PmixAction::Contribute(
            minicbor::to_vec(part).expect("writing to memory does not fail"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Completes a round, taking each node's part from its last action. Returns each node's
    /// resulting actions.
    fn complete_round(
        nodes: &mut [RankTracker],
        actions_by_node: Vec<Vec<PmixAction>>,
    ) -> Vec<Vec<PmixAction>> {
        let contributed_part = |actions: &Vec<PmixAction>| match actions.as_slice() {
            [.., PmixAction::Contribute(part)] => part.clone(),
            other => panic!("no part: {other:?}"),
        };
        let parts: Vec<Vec<u8>> = actions_by_node.iter().map(contributed_part).collect();
        nodes.iter_mut().map(|node| node.on_round_complete(&parts)).collect()
    }

    #[test]
    fn fence_data_reaches_all_nodes_in_node_order() {
        let mut nodes = [RankTracker::new(2), RankTracker::new(1)];
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            assert_eq!(nodes[node].on_init(rank), []);
        }
        assert!(nodes.iter().all(RankTracker::have_all_ranks_initialized));
        let first_fence_actions =
            vec![nodes[0].on_fence(b"ab".to_vec()), nodes[1].on_fence(b"c".to_vec())];
        // A fast node's next fence is queued until the round completes.
        assert_eq!(nodes[0].on_fence(Vec::new()), []);
        let results = complete_round(&mut nodes, first_fence_actions);
        let complete_fence = PmixAction::CompleteFence(Some(b"abc".to_vec()));
        assert_eq!(results[1], std::slice::from_ref(&complete_fence));
        let second_fence_actions = vec![results[0].clone(), nodes[1].on_fence(Vec::new())];
        assert_eq!(results[0][0], complete_fence);
        assert_eq!(
            complete_round(&mut nodes, second_fence_actions),
            vec![vec![PmixAction::CompleteFence(Some(Vec::new()))]; 2]
        );
        for (node, rank) in [(0, 0), (0, 1), (1, 0)] {
            nodes[node].on_finalize(rank);
        }
        assert_eq!(nodes[0].on_exit(1), []);
        let exit_actions = vec![nodes[0].on_exit(0), nodes[1].on_exit(0)];
        assert_eq!(
            complete_round(&mut nodes, exit_actions),
            [[PmixAction::AllExited], [PmixAction::AllExited]]
        );
    }

    #[test]
    fn a_fence_fails_if_the_ranks_of_a_node_have_exited() {
        let mut nodes = [RankTracker::new(1), RankTracker::new(1)];
        nodes[1].on_init(0);
        let actions = vec![nodes[0].on_exit(0), nodes[1].on_fence(Vec::new())];
        let results = complete_round(&mut nodes, actions);
        assert_eq!(results[1], [PmixAction::CompleteFence(None)]);
        let actions = vec![results[0].clone(), nodes[1].on_exit(0)];
        assert_eq!(
            actions[1][0],
            PmixAction::ExitedWithoutFinalize(0),
            "the rank did not finalize MPI"
        );
        assert_eq!(
            complete_round(&mut nodes, actions),
            [[PmixAction::AllExited], [PmixAction::AllExited]]
        );
    }

    #[test]
    fn a_rank_that_exits_without_initializing_is_reported_once() {
        let mut node = RankTracker::new(3);
        assert_eq!(node.on_exit(1), []);
        assert_eq!(node.on_init(0), [PmixAction::ExitedWithoutFinalize(1)]);
        assert_eq!(node.on_init(2), [], "already reported");
        // Rank 0 runs a second MPI program, and rank 1 does not.
        let mut node = RankTracker::new(2);
        for rank in [0, 1] {
            node.on_init(rank);
            node.on_finalize(rank);
        }
        assert_eq!(node.on_exit(1), []);
        assert_eq!(node.on_init(0), [PmixAction::ExitedWithoutFinalize(1)]);
    }
}
