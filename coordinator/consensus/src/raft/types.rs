//! openraft's type configuration, and the conversions between its types and ours.
//!
//! openraft numbers entries from 0. We number them from 1, so that index 0 means "before the first
//! entry".

use super::runtime::Runtime;
use crate::storage::{Entry, MembershipConfig, Payload, Peer, Position, Vote};
use bytes::Bytes;
use openraft::impls::leader_id_adv::LeaderId as OpenraftLeaderId;
use openraft::type_config::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, LogId, Membership, RaftTypeConfig};
use std::collections::BTreeSet;
use std::fmt;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Rejection, Reply};

/// The payload of an entry: encoded commands with their envelopes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EncodedCommands(pub(crate) Bytes);

/// The reply or rejection for each command of an entry, in order.
pub(crate) type CommandReplies = Vec<Result<Reply, Rejection>>;

openraft::declare_raft_types!(
    /// openraft's type configuration.
    pub(crate) Config:
        D = EncodedCommands,
        R = CommandReplies,
        Node = Peer,
        AsyncRuntime = Runtime,
);

/// openraft's log entry for [`Config`].
pub(crate) type RaftEntry = <Config as RaftTypeConfig>::Entry;

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Commands({} bytes)", self.0.len())
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "commands of {} bytes", self.0.len())
    }
}

pub(super) fn index_from_raft(index: u64) -> LogIndex {
    LogIndex(index + 1)
}

/// Converts our index, counted from 1, to openraft's, counted from 0.
///
/// # Panics
/// For index 0, which is before the first entry.
pub(super) fn index_to_raft(index: LogIndex) -> u64 {
    index.0.checked_sub(1).expect("entries are numbered from 1")
}

/// The index of the entry that defined this membership, or 0 if there is none.
pub(super) fn membership_entry_index(membership: &StoredMembershipOf<Config>) -> LogIndex {
    membership.log_id().as_ref().map_or(LogIndex(0), |log_id| index_from_raft(log_id.index))
}

pub(super) fn leader_from_raft(leader: &OpenraftLeaderId<u64, u64>) -> LeaderId {
    LeaderId { term: leader.term, member: MemberId(leader.node_id) }
}

pub(super) fn leader_to_raft(leader: LeaderId) -> OpenraftLeaderId<u64, u64> {
    OpenraftLeaderId::new(leader.term, leader.member.0)
}

pub(super) fn position_from_raft(log_id: &LogIdOf<Config>) -> Position {
    Position { leader: leader_from_raft(&log_id.leader_id), index: index_from_raft(log_id.index) }
}

pub(super) fn position_to_raft(position: Position) -> LogIdOf<Config> {
    LogId { leader_id: leader_to_raft(position.leader), index: index_to_raft(position.index) }
}

pub(super) fn vote_from_raft(vote: &VoteOf<Config>) -> Vote {
    Vote { leader: leader_from_raft(&vote.leader_id), is_committed: vote.committed }
}

pub(super) fn vote_to_raft(vote: Vote) -> VoteOf<Config> {
    openraft::Vote { leader_id: leader_to_raft(vote.leader), committed: vote.is_committed }
}

/// Converts openraft's membership to ours.
pub(super) fn membership_from_raft(membership: &Membership<u64, Peer>) -> MembershipConfig {
    let to_member_ids =
        |ids: &BTreeSet<u64>| ids.iter().copied().map(MemberId).collect::<BTreeSet<_>>();
    let mut voter_sets = membership.get_joint_config().iter().map(to_member_ids);
    let voters = voter_sets.next().unwrap_or_default();
    let new_voters = voter_sets.next();
    assert!(voter_sets.next().is_none(), "a joint configuration has at most two voter sets");
    let peers = membership.nodes().map(|(id, peer)| (MemberId(*id), peer.clone())).collect();
    MembershipConfig { voters, new_voters, peers }
}

/// Converts our membership to openraft's.
///
/// # Panics
/// If a voter has no address. No member writes such an entry.
pub(super) fn membership_to_raft(membership: &MembershipConfig) -> Membership<u64, Peer> {
    let to_raft_ids =
        |ids: &BTreeSet<MemberId>| ids.iter().map(|id| id.0).collect::<BTreeSet<u64>>();
    let mut voter_sets = Vec::new();
    if !membership.voters.is_empty() {
        voter_sets.push(to_raft_ids(&membership.voters));
        voter_sets.extend(membership.new_voters.as_ref().map(to_raft_ids));
    }
    let peers: std::collections::BTreeMap<u64, Peer> =
        membership.peers.iter().map(|(id, peer)| (id.0, peer.clone())).collect();
    Membership::new(voter_sets, peers).expect("every voter has an address")
}

/// Whether [`membership_to_raft`] accepts this membership. A membership from the network must pass
/// this check before it is converted.
pub(super) fn is_valid_membership(membership: &MembershipConfig) -> bool {
    let all_have_addresses =
        |ids: &BTreeSet<MemberId>| ids.iter().all(|id| membership.peers.contains_key(id));
    let are_new_voters_valid =
        membership.new_voters.as_ref().is_none_or(|ids| !ids.is_empty() && all_have_addresses(ids));
    all_have_addresses(&membership.voters)
        && are_new_voters_valid
        && (!membership.voters.is_empty() || membership.new_voters.is_none())
}

/// Converts a membership together with the position of the entry that defined it.
pub(super) fn stored_membership_to_raft(
    membership: &MembershipConfig,
    position: Option<Position>,
) -> StoredMembershipOf<Config> {
    openraft::StoredMembership::new(position.map(position_to_raft), membership_to_raft(membership))
}

pub(super) fn entry_from_raft(entry: RaftEntry) -> Entry {
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(commands) => Payload::Commands(commands.0),
        EntryPayload::Membership(membership) => {
            Payload::Membership(membership_from_raft(&membership))
        }
    };
    Entry { position: position_from_raft(&entry.log_id), payload }
}

pub(super) fn entry_to_raft(entry: Entry) -> RaftEntry {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Commands(bytes) => EntryPayload::Normal(EncodedCommands(bytes)),
        Payload::Membership(membership) => {
            EntryPayload::Membership(membership_to_raft(&membership))
        }
    };
    openraft::Entry { log_id: position_to_raft(entry.position), payload }
}
