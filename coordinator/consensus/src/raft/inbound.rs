//! Handles Raft requests from other members.

use super::transport::Question;
use super::types::{
    Config, entry_to_raft, members_are_sound, position_to_ours, position_to_raft, vote_to_ours,
    vote_to_raft,
};
use super::wire::{
    AppendReply, AppendRpc, SnapshotReply, SnapshotRpc, TransferReply, TransferRpc, VoteReply,
    VoteRpc, pack,
};
use super::{RaftNode, state_machine};
use crate::disk_space::DiskSpace;
use crate::env::run_blocking;
use crate::limits::MEMBER_MESSAGE_BYTES_MAX;
use crate::storage::{
    Payload, Position, SnapshotMeta, SnapshotWriter, Snapshots, StorageError, Vote,
};
use bytes::Bytes;
use minicbor::Decode;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest,
    VoteRequest,
};
use std::fmt::Display;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::Mutex;

/// Why another member's request could not be handled.
#[derive(Debug, Error)]
pub enum AnswerError {
    /// The request exceeds the size limit.
    #[error("the message has {0} bytes; the limit is {MEMBER_MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The request is malformed, or a newer version sent it.
    #[error("unknown message format: {0}")]
    Unknown(String),
    /// The disk has no space for the request's data.
    #[error("the disk of this coordinator is full")]
    Full,
    /// This member has stopped, or a disk operation failed.
    #[error("this coordinator cannot answer: {0}")]
    Stopped(String),
}

/// Receives the leader's snapshots, chunk by chunk.
#[derive(Clone)]
pub(super) struct Incoming {
    disk_space: DiskSpace,
    snapshots: Snapshots,
    /// Locked while a chunk is being written, because all transfers use the same file.
    receiving: Arc<Mutex<Option<Receiving>>>,
}

/// A snapshot of which only some chunks have arrived.
struct Receiving {
    vote: Vote,
    meta: SnapshotMeta,
    next: u64,
    writer: SnapshotWriter,
}

fn unknown(error: impl Display) -> AnswerError {
    AnswerError::Unknown(error.to_string())
}

fn stopped(error: impl Display) -> AnswerError {
    AnswerError::Stopped(error.to_string())
}

/// Decodes a request, unless it exceeds the size limit.
fn unpack<'b, T: Decode<'b, ()>>(body: &'b [u8]) -> Result<T, AnswerError> {
    if body.len() > MEMBER_MESSAGE_BYTES_MAX {
        return Err(AnswerError::TooLong(body.len()));
    }
    minicbor::decode(body).map_err(unknown)
}

/// Rejects positions with index 0, which cannot be converted for openraft.
fn check<'p>(positions: impl IntoIterator<Item = &'p Position>) -> Result<(), AnswerError> {
    let are_valid = positions.into_iter().all(|position| position.index.0 > 0);
    if are_valid { Ok(()) } else { Err(unknown("a position before the first entry")) }
}

/// Handles a Raft request, and returns the encoded reply.
pub(super) async fn answer(
    raft: &RaftNode,
    snapshot_receiver: &Incoming,
    kind: Question,
    body: &[u8],
) -> Result<Bytes, AnswerError> {
    match kind {
        Question::Append => {
            let rpc: AppendRpc = unpack(body)?;
            // Only entries need free space: heartbeats and votes are accepted on a full disk.
            if !rpc.entries.is_empty() && !snapshot_receiver.disk_space.fits(body.len() as u64) {
                return Err(AnswerError::Full);
            }
            append(raft, rpc).await
        }
        Question::Vote | Question::PreVote => {
            let is_pre_vote = kind == Question::PreVote;
            vote(raft, unpack(body)?, is_pre_vote).await
        }
        Question::Snapshot => snapshot_receiver.take(raft, unpack(body)?).await,
        Question::Transfer => transfer(raft, unpack(body)?).await,
        Question::Compare => Err(unknown("not a Raft message")),
    }
}

async fn append(raft: &RaftNode, rpc: AppendRpc) -> Result<Bytes, AnswerError> {
    check(rpc.previous.iter().chain(&rpc.commit))?;
    check(rpc.entries.iter().map(|entry| &entry.position))?;
    for entry in &rpc.entries {
        if let Payload::Members(members) = &entry.payload
            && !members_are_sound(members)
        {
            return Err(unknown("coordinators without an address"));
        }
    }
    let request = AppendEntriesRequest::<Config> {
        vote: vote_to_raft(rpc.vote),
        prev_log_id: rpc.previous.map(position_to_raft),
        entries: rpc.entries.into_iter().map(entry_to_raft).collect(),
        leader_commit: rpc.commit.map(position_to_raft),
    };
    let reply = match raft.append_entries(request).await.map_err(stopped)? {
        AppendEntriesResponse::Success => AppendReply::All,
        AppendEntriesResponse::PartialSuccess(last_log_id) => {
            AppendReply::UpTo(last_log_id.as_ref().map(position_to_ours))
        }
        AppendEntriesResponse::Conflict => AppendReply::Conflict,
        AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(vote_to_ours(&vote)),
    };
    Ok(pack(&reply))
}

async fn vote(raft: &RaftNode, rpc: VoteRpc, is_pre_vote: bool) -> Result<Bytes, AnswerError> {
    check(&rpc.last)?;
    let last_log_id = rpc.last.map(position_to_raft);
    let mut request = VoteRequest::<Config>::new(vote_to_raft(rpc.vote), last_log_id);
    request.leadership_transfer = rpc.transfer;
    let response =
        if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let response = response.map_err(stopped)?;
    let reply = VoteReply {
        vote: vote_to_ours(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(position_to_ours),
    };
    Ok(pack(&reply))
}

async fn transfer(raft: &RaftNode, rpc: TransferRpc) -> Result<Bytes, AnswerError> {
    check(&rpc.last)?;
    let last_log_id = rpc.last.map(position_to_raft);
    let request =
        TransferLeaderRequest::<Config>::new(vote_to_raft(rpc.from), rpc.to.0, last_log_id);
    let to_position = |log_id: Option<_>| log_id.as_ref().map(position_to_ours);
    let reply = match raft.handle_transfer_leader(request).await.map_err(stopped)? {
        Ok(()) => TransferReply::Yes,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => TransferReply::OtherVote {
            expected: vote_to_ours(&expected),
            actual: vote_to_ours(&actual),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferReply::NotFlushed {
            expected: to_position(expected),
            actual: to_position(actual),
        },
    };
    Ok(pack(&reply))
}

impl Incoming {
    pub(super) fn new(snapshots: Snapshots, disk_space: DiskSpace) -> Incoming {
        Incoming { disk_space, snapshots, receiving: Arc::new(Mutex::new(None)) }
    }

    /// Stores one chunk of a snapshot, and installs the snapshot after the last chunk.
    async fn take(&self, raft: &RaftNode, rpc: SnapshotRpc) -> Result<Bytes, AnswerError> {
        check([&rpc.meta.last].into_iter().chain(&rpc.meta.members_at))?;
        if !members_are_sound(&rpc.meta.members) {
            return Err(unknown("coordinators without an address"));
        }
        let vote = rpc.vote;
        let is_last_chunk = rpc.last;
        let snapshots = self.snapshots.clone();
        let mut slot = self.receiving.lock().await;
        let continues_transfer = |partial: &Receiving| {
            partial.vote == vote && partial.meta == rpc.meta && partial.next == rpc.chunk
        };
        let partial = slot.take().filter(continues_transfer);
        if partial.is_none() && rpc.chunk != 0 {
            return Ok(pack(&SnapshotReply::Again));
        }
        // Only new transfers are refused: one in progress may itself be the reason for the low
        // space.
        if partial.is_none() && self.disk_space.is_low() {
            return Err(AnswerError::Full);
        }
        let write_chunk = move || {
            let mut partial = match partial {
                Some(partial) => partial,
                None => {
                    let writer = snapshots.create(rpc.meta.clone())?;
                    Receiving { vote, meta: rpc.meta, next: 0, writer }
                }
            };
            partial.writer.write(&rpc.bytes)?;
            partial.next += 1;
            Ok::<_, StorageError>(partial)
        };
        let partial = run_blocking(&**self.snapshots.env(), write_chunk).await.map_err(stopped)?;
        if !is_last_chunk {
            *slot = Some(partial);
            return Ok(pack(&SnapshotReply::Next));
        }
        let finish = move || partial.writer.finish();
        let snapshot = run_blocking(&**self.snapshots.env(), finish).await.map_err(stopped)?;
        drop(slot);
        let snapshot = state_machine::to_raft(snapshot);
        let install_result = raft.install_full_snapshot(vote_to_raft(vote), snapshot).await;
        let own_vote = vote_to_ours(&install_result.map_err(stopped)?.vote);
        Ok(pack(&SnapshotReply::Done(own_vote)))
    }
}
