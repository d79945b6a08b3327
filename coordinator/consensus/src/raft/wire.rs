//! The wire format of Raft messages: CBOR with numbered fields, as in the log.
//!
//! As in openraft, a member's [`Vote`] is a term together with the candidate or leader that it
//! supports in that term. Messages carry it where the Raft paper has only the term.

use crate::storage::{Entry, Position, SnapshotMeta, Vote};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use yard_common::id::MemberId;

/// Raft's `AppendEntries` request. Without entries, it is a heartbeat.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct AppendRpc {
    /// The leader's vote.
    #[n(0)]
    pub(super) vote: Vote,
    /// The entry that precedes `entries`.
    #[n(1)]
    pub(super) previous_position: Option<Position>,
    #[n(2)]
    pub(super) entries: Vec<Entry>,
    /// The last entry that the leader has committed.
    #[n(3)]
    pub(super) commit_position: Option<Position>,
}

/// The reply to an [`AppendRpc`].
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum AppendReply {
    /// All entries were appended.
    #[n(0)]
    Success,
    /// Only the entries up to this position were appended.
    #[n(1)]
    PartialSuccess(#[n(0)] Option<Position>),
    /// The follower does not have the preceding entry.
    #[n(2)]
    Conflict,
    /// The follower has this vote, which is higher than the leader's.
    #[n(3)]
    HigherVote(#[n(0)] Vote),
}

/// A request for a vote or a pre-vote.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct VoteRpc {
    #[n(0)]
    pub(super) vote: Vote,
    /// The last entry of the candidate's log.
    #[n(1)]
    pub(super) last_position: Option<Position>,
    /// Whether the leader has asked the candidate to take over.
    #[n(2)]
    pub(super) is_leadership_transfer: bool,
}

/// The reply to a [`VoteRpc`].
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct VoteReply {
    /// The voter's current vote.
    #[n(0)]
    pub(super) vote: Vote,
    #[n(1)]
    pub(super) is_granted: bool,
    /// The last entry of the voter's log.
    #[n(2)]
    pub(super) last_position: Option<Position>,
}

/// One chunk of a snapshot. Chunks are sent in order.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct SnapshotRpc {
    #[n(0)]
    pub(super) vote: Vote,
    #[n(1)]
    pub(super) meta: SnapshotMeta,
    /// Counts from 0.
    #[n(2)]
    pub(super) chunk_index: u64,
    #[n(3)]
    pub(super) is_last_chunk: bool,
    #[cbor(n(4), with = "minicbor::bytes")]
    pub(super) bytes: Vec<u8>,
}

/// The reply to a [`SnapshotRpc`].
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum SnapshotReply {
    /// The chunk was stored; send the next one.
    #[n(0)]
    SendNext,
    /// Another chunk was expected; restart from the first one.
    #[n(1)]
    Restart,
    /// The whole snapshot has arrived. The value is the receiver's vote: if that is higher than the
    /// sender's, the snapshot was refused.
    #[n(2)]
    Done(#[n(0)] Vote),
}

/// Announces a leadership transfer. The successor starts an election, and the other members may
/// vote for it even though they still have a leader.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct LeadershipTransferRpc {
    /// The vote of the leader that steps down.
    #[n(0)]
    pub(super) leader_vote: Vote,
    #[n(1)]
    pub(super) successor: MemberId,
    /// The entry that the successor must have flushed.
    #[n(2)]
    pub(super) last_position: Option<Position>,
}

/// The reply to a [`LeadershipTransferRpc`].
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum LeadershipTransferReply {
    #[n(0)]
    Accepted,
    /// The receiver's vote is not that of the leader that steps down.
    #[n(1)]
    VoteChanged {
        #[n(0)]
        expected: Vote,
        #[n(1)]
        actual: Vote,
    },
    /// The successor has not flushed enough of the log.
    #[n(2)]
    NotFlushed {
        #[n(0)]
        expected: Option<Position>,
        #[n(1)]
        actual: Option<Position>,
    },
}

/// Encodes a request or a reply.
pub(super) fn encode_message<T: Encode<()>>(message: &T) -> Bytes {
    minicbor::to_vec(message).expect("writing to memory does not fail").into()
}
