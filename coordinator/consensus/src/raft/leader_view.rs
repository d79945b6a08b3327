//! The leader's view of replication, and the leader's operations on other members.

use super::types::{index_from_raft, membership_from_raft};
use super::{Config, Consensus, MembershipError};
use crate::limits::MEMBER_LAG_ENTRIES_MAX;
use crate::storage::Peer;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Instant, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::id::{LogIndex, MemberId};
use yard_core::voters::MembershipView;

/// A member that has not responded for this many heartbeat intervals counts as unresponsive.
const MISSED_HEARTBEATS_MAX: u64 = 10;

/// The replication status of all members, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderView {
    /// The leader's term.
    pub term: u64,
    /// The index of the last entry in the leader's log.
    pub last_index: LogIndex,
    /// The highest index that each member is known to have replicated.
    pub match_indexes: BTreeMap<MemberId, LogIndex>,
    /// Which members vote, and which respond.
    pub membership: MembershipView,
}

impl Consensus {
    /// The leader's view. `None` unless this member is the leader.
    pub(crate) fn leader_view(&self) -> Option<LeaderView> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let last_raft_index = metrics.last_log_index.unwrap_or(0);
        let match_index_of = |id: &u64| {
            if *id == self.own_id.0 {
                last_raft_index
            } else {
                replication.get(id).and_then(Option::as_ref).map_or(0, |log_id| log_id.index)
            }
        };
        let member_ids: Vec<u64> = replication.keys().copied().chain([self.own_id.0]).collect();
        let match_indexes: BTreeMap<MemberId, LogIndex> = member_ids
            .iter()
            .map(|id| (MemberId(*id), index_from_raft(match_index_of(id))))
            .collect();
        let is_caught_up = |id: &&u64| {
            match_index_of(id).saturating_add(MEMBER_LAG_ENTRIES_MAX) >= last_raft_index
        };
        let caught_up_members =
            member_ids.iter().filter(is_caught_up).copied().map(MemberId).collect();
        let members = membership_from_raft(metrics.membership_config.membership());
        let is_changing_voters = members.new_voters.is_some()
            || metrics.membership_config != metrics.committed_membership_config;
        // During a membership change, the old voters still vote, even those that the change
        // removes.
        let old_voters = members.voters.clone();
        let voters = members.new_voters.unwrap_or(members.voters);
        let is_learner = |id: &MemberId| !voters.contains(id) && !old_voters.contains(id);
        let learners = members.peers.into_keys().filter(is_learner).collect();
        let membership = MembershipView {
            leader: self.own_id,
            voters,
            is_changing_voters,
            learners,
            responsive_members: self.responsive_members(&metrics),
            caught_up_members,
        };
        Some(LeaderView {
            term: metrics.current_term,
            last_index: index_from_raft(last_raft_index),
            match_indexes,
            membership,
        })
    }

    /// The members that have responded recently, including this one.
    fn responsive_members(&self, metrics: &RaftMetrics<Config>) -> BTreeSet<MemberId> {
        let timeout_ms = MISSED_HEARTBEATS_MAX * self.raft.config().heartbeat_interval;
        let timeout = Duration::from_millis(timeout_ms);
        let responsive_peers = metrics.heartbeat.iter().flatten().filter_map(|(id, acked_at)| {
            let is_recent = acked_at.as_ref().is_some_and(|instant| instant.elapsed() < timeout);
            is_recent.then_some(MemberId(*id))
        });
        responsive_peers.chain([self.own_id]).collect()
    }

    /// Asks another member to become the leader. `Ok` means only that the transfer has started.
    ///
    /// Once it has started, openraft accepts no writes and sends no heartbeats until there is a new
    /// leader. A member that lags far behind cannot win the election, so a transfer to such a
    /// member is refused.
    pub(crate) async fn transfer_leadership(
        &self,
        successor: MemberId,
    ) -> Result<(), MembershipError> {
        if let Some(view) = self.leader_view()
            && !view.membership.caught_up_members.contains(&successor)
        {
            let match_index = view.match_indexes.get(&successor).map_or(0, |index| index.0);
            let lag_entries = view.last_index.0.saturating_sub(match_index);
            return Err(MembershipError::Refused(format!(
                "coordinator {successor} is {lag_entries} log entries behind; try again when `yard \
                 cluster status` shows it 0 behind"
            )));
        }
        self.raft.trigger().transfer_leader(successor.0).await.map_err(|_| MembershipError::Stopped)
    }

    /// The other voters that could take over, the most up-to-date one first. They must be
    /// responsive and have nearly all of the log.
    pub(crate) fn successor_candidates(&self) -> Vec<MemberId> {
        let Some(LeaderView { match_indexes, membership, .. }) = self.leader_view() else {
            return Vec::new();
        };
        let is_eligible = |id: &MemberId| {
            let can_lead = membership.responsive_members.contains(id)
                && membership.caught_up_members.contains(id);
            *id != self.own_id && membership.voters.contains(id) && can_lead
        };
        let mut candidates: Vec<_> =
            match_indexes.into_iter().filter(|(id, _)| is_eligible(id)).collect();
        candidates.sort_by_key(|(_, index)| std::cmp::Reverse(*index));
        candidates.into_iter().map(|(id, _)| id).collect()
    }

    /// Commits new addresses for these members.
    pub(crate) async fn update_addresses(
        &self,
        peers: BTreeMap<MemberId, Peer>,
    ) -> Result<(), MembershipError> {
        let peers = peers.into_iter().map(|(id, peer)| (id.0, peer)).collect();
        let change = ChangeMembers::SetNodes(peers);
        let retains_removed_voters = false;
        self.map_membership_error(
            self.raft.change_membership(change, retains_removed_voters).await.map(|_| ()),
        )
    }

    /// Removes a learner from the cluster.
    pub(crate) async fn remove_learner(&self, id: MemberId) -> Result<(), MembershipError> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
        let retains_removed_voters = false;
        self.map_membership_error(
            self.raft.change_membership(change, retains_removed_voters).await.map(|_| ()),
        )
    }
}
