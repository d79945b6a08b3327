//! Handles Raft requests from other members.

use super::transport::RpcKind;
use super::types::{
    Config, entry_to_raft, is_valid_membership, position_from_raft, position_to_raft,
    vote_from_raft, vote_to_raft,
};
use super::wire::{
    AppendReply, AppendRpc, LeadershipTransferReply, LeadershipTransferRpc, SnapshotReply,
    SnapshotRpc, VoteReply, VoteRpc, encode_message,
};
use super::{RaftNode, state_machine};
use crate::disk_space::DiskSpace;
use crate::env::run_blocking;
use crate::limits::MEMBER_MESSAGE_BYTES_MAX;
use crate::storage::{
    Payload, Position, SnapshotMeta, SnapshotStore, SnapshotWriter, StorageError, Vote,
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
pub enum InboundRpcError {
    /// The request exceeds the size limit.
    #[error("the message has {0} bytes; the limit is {MEMBER_MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The request is malformed, or a newer version sent it.
    #[error("unknown message format: {0}")]
    UnknownFormat(String),
    /// The disk has no space for the request's data.
    #[error("the disk of this coordinator is full")]
    DiskFull,
    /// This member has stopped, or a disk operation failed.
    #[error("this coordinator cannot answer: {0}")]
    Unavailable(String),
}

/// Receives the leader's snapshots, chunk by chunk.
#[derive(Clone)]
pub(super) struct SnapshotReceiver {
    disk_space: DiskSpace,
    snapshots: SnapshotStore,
    /// Locked while a chunk is being written, because all incoming snapshots use the same file.
    partial_snapshot: Arc<Mutex<Option<PartialSnapshot>>>,
}

/// A snapshot of which only some chunks have arrived.
struct PartialSnapshot {
    leader_vote: Vote,
    meta: SnapshotMeta,
    next_chunk_index: u64,
    writer: SnapshotWriter,
}

fn unknown_format_error(error: impl Display) -> InboundRpcError {
    InboundRpcError::UnknownFormat(error.to_string())
}

fn unavailable_error(error: impl Display) -> InboundRpcError {
    InboundRpcError::Unavailable(error.to_string())
}

/// Decodes a request, unless it exceeds the size limit.
fn decode_request<'b, T: Decode<'b, ()>>(body: &'b [u8]) -> Result<T, InboundRpcError> {
    if body.len() > MEMBER_MESSAGE_BYTES_MAX {
        return Err(InboundRpcError::TooLong(body.len()));
    }
    minicbor::decode(body).map_err(unknown_format_error)
}

/// Rejects positions with index 0: log entries are numbered from 1, so such a position cannot be
/// converted to an openraft log id.
fn check_positions<'p>(
    positions: impl IntoIterator<Item = &'p Position>,
) -> Result<(), InboundRpcError> {
    let are_valid = positions.into_iter().all(|position| position.index.0 > 0);
    if are_valid { Ok(()) } else { Err(unknown_format_error("a position before the first entry")) }
}

/// Handles a Raft request, and returns the encoded reply.
pub(super) async fn handle_rpc(
    raft: &RaftNode,
    snapshot_receiver: &SnapshotReceiver,
    kind: RpcKind,
    body: &[u8],
) -> Result<Bytes, InboundRpcError> {
    match kind {
        RpcKind::Append => {
            let rpc: AppendRpc = decode_request(body)?;
            // Only entries need free space: heartbeats and votes are accepted on a full disk.
            if !rpc.entries.is_empty()
                && !snapshot_receiver.disk_space.log_has_space_for(body.len() as u64)
            {
                return Err(InboundRpcError::DiskFull);
            }
            handle_append(raft, rpc).await
        }
        RpcKind::Vote | RpcKind::PreVote => {
            let is_pre_vote = kind == RpcKind::PreVote;
            handle_vote(raft, decode_request(body)?, is_pre_vote).await
        }
        RpcKind::Snapshot => snapshot_receiver.handle_chunk(raft, decode_request(body)?).await,
        RpcKind::LeadershipTransfer => {
            handle_leadership_transfer(raft, decode_request(body)?).await
        }
        RpcKind::ConsistencyCheck => Err(unknown_format_error("not a Raft message")),
    }
}

async fn handle_append(raft: &RaftNode, rpc: AppendRpc) -> Result<Bytes, InboundRpcError> {
    check_positions(rpc.previous_position.iter().chain(&rpc.commit_position))?;
    check_positions(rpc.entries.iter().map(|entry| &entry.position))?;
    for entry in &rpc.entries {
        if let Payload::Membership(members) = &entry.payload
            && !is_valid_membership(members)
        {
            return Err(unknown_format_error("coordinators without an address"));
        }
    }
    let request = AppendEntriesRequest::<Config> {
        vote: vote_to_raft(rpc.vote),
        prev_log_id: rpc.previous_position.map(position_to_raft),
        entries: rpc.entries.into_iter().map(entry_to_raft).collect(),
        leader_commit: rpc.commit_position.map(position_to_raft),
    };
    let reply = match raft.append_entries(request).await.map_err(unavailable_error)? {
        AppendEntriesResponse::Success => AppendReply::Success,
        AppendEntriesResponse::PartialSuccess(last_log_id) => {
            AppendReply::PartialSuccess(last_log_id.as_ref().map(position_from_raft))
        }
        AppendEntriesResponse::Conflict => AppendReply::Conflict,
        AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(vote_from_raft(&vote)),
    };
    Ok(encode_message(&reply))
}

async fn handle_vote(
    raft: &RaftNode,
    rpc: VoteRpc,
    is_pre_vote: bool,
) -> Result<Bytes, InboundRpcError> {
    check_positions(&rpc.last_position)?;
    let last_log_id = rpc.last_position.map(position_to_raft);
    let mut request = VoteRequest::<Config>::new(vote_to_raft(rpc.vote), last_log_id);
    request.leadership_transfer = rpc.is_leadership_transfer;
    let response =
        if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let response = response.map_err(unavailable_error)?;
    let reply = VoteReply {
        vote: vote_from_raft(&response.vote),
        is_granted: response.vote_granted,
        last_position: response.last_log_id.as_ref().map(position_from_raft),
    };
    Ok(encode_message(&reply))
}

async fn handle_leadership_transfer(
    raft: &RaftNode,
    rpc: LeadershipTransferRpc,
) -> Result<Bytes, InboundRpcError> {
    check_positions(&rpc.last_position)?;
    let last_log_id = rpc.last_position.map(position_to_raft);
    let request = TransferLeaderRequest::<Config>::new(
        vote_to_raft(rpc.leader_vote),
        rpc.successor.0,
        last_log_id,
    );
    let to_position = |log_id: Option<_>| log_id.as_ref().map(position_from_raft);
    let reply = match raft.handle_transfer_leader(request).await.map_err(unavailable_error)? {
        Ok(()) => LeadershipTransferReply::Accepted,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            LeadershipTransferReply::VoteChanged {
                expected: vote_from_raft(&expected),
                actual: vote_from_raft(&actual),
            }
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            LeadershipTransferReply::NotFlushed {
                expected: to_position(expected),
                actual: to_position(actual),
            }
        }
    };
    Ok(encode_message(&reply))
}

impl SnapshotReceiver {
    pub(super) fn new(snapshots: SnapshotStore, disk_space: DiskSpace) -> SnapshotReceiver {
        SnapshotReceiver { disk_space, snapshots, partial_snapshot: Arc::new(Mutex::new(None)) }
    }

    /// Stores one chunk of a snapshot, and installs the snapshot after the last chunk.
    async fn handle_chunk(
        &self,
        raft: &RaftNode,
        rpc: SnapshotRpc,
    ) -> Result<Bytes, InboundRpcError> {
        check_positions(
            [&rpc.meta.last_included].into_iter().chain(&rpc.meta.membership_position),
        )?;
        if !is_valid_membership(&rpc.meta.membership) {
            return Err(unknown_format_error("coordinators without an address"));
        }
        let vote = rpc.vote;
        let is_last_chunk = rpc.is_last_chunk;
        let snapshots = self.snapshots.clone();
        let mut partial_guard = self.partial_snapshot.lock().await;
        let expects_this_chunk = |partial: &PartialSnapshot| {
            partial.leader_vote == vote
                && partial.meta == rpc.meta
                && partial.next_chunk_index == rpc.chunk_index
        };
        let partial = partial_guard.take().filter(expects_this_chunk);
        if partial.is_none() && rpc.chunk_index != 0 {
            return Ok(encode_message(&SnapshotReply::Restart));
        }
        // Only a new snapshot is refused: one that is partly received may itself be the reason for
        // the low space.
        if partial.is_none() && self.disk_space.is_low() {
            return Err(InboundRpcError::DiskFull);
        }
        let write_chunk = move || {
            let mut partial = match partial {
                Some(partial) => partial,
                None => {
                    let writer = snapshots.create(rpc.meta.clone())?;
                    PartialSnapshot {
                        leader_vote: vote,
                        meta: rpc.meta,
                        next_chunk_index: 0,
                        writer,
                    }
                }
            };
            partial.writer.write(&rpc.bytes)?;
            partial.next_chunk_index += 1;
            Ok::<_, StorageError>(partial)
        };
        let partial =
            run_blocking(&**self.snapshots.env(), write_chunk).await.map_err(unavailable_error)?;
        if !is_last_chunk {
            *partial_guard = Some(partial);
            return Ok(encode_message(&SnapshotReply::SendNext));
        }
        let finish_writing = move || partial.writer.finish();
        let snapshot = run_blocking(&**self.snapshots.env(), finish_writing)
            .await
            .map_err(unavailable_error)?;
        drop(partial_guard);
        let snapshot = state_machine::snapshot_to_raft(snapshot);
        let install_result = raft.install_full_snapshot(vote_to_raft(vote), snapshot).await;
        let own_vote = vote_from_raft(&install_result.map_err(unavailable_error)?.vote);
        Ok(encode_message(&SnapshotReply::Done(own_vote)))
    }
}
