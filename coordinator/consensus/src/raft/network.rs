//! Sends Raft requests to other members.

use super::acks::Acks;
use super::piggyback::piggyback_commit_index;
use super::runtime::REQUEST_TIMEOUT_MIN;
use super::transport::{Lane, OutboundRpc, RpcKind, Transport, TransportError};
use super::types::{
    Config, entry_from_raft, position_from_raft, position_to_raft, vote_from_raft, vote_to_raft,
};
use super::wire::{
    AppendReply, AppendRpc, LeadershipTransferReply, LeadershipTransferRpc, SnapshotReply,
    SnapshotRpc, VoteReply, VoteRpc, encode_message,
};
use crate::env::{Env, run_blocking};
use crate::storage::{Peer, Snapshot, StorageError};
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{BoxStream, Stream, StreamExt};
use minicbor::{Decode, Encode};
use openraft::OptionalSend;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use yard_common::id::MemberId;

/// How long a follower may take to flush entries. openraft's own timeout is the heartbeat interval,
/// which is so short that a follower on a slow disk would receive every entry many times.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each snapshot chunk except the last.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

type AppendResults<'a> = BoxStream<'a, Result<StreamAppendResult<Config>, RPCError<Config>>>;

/// Creates the links to other members.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) env: Arc<dyn Env>,
    pub(super) own_id: MemberId,
    pub(super) acks: Acks,
}

/// Sends requests to one member.
pub(super) struct Link {
    network: Network,
    target: MemberId,
    peer: Peer,
    /// The lane (a class of traffic with its own connection) for appends and snapshots. All other
    /// requests use `Lane::Control`.
    lane: Lane,
}

impl Network {
    fn link(&self, target: u64, peer: &Peer, lane: Lane) -> Link {
        Link { network: self.clone(), target: MemberId(target), peer: peer.clone(), lane }
    }
}

impl RaftNetworkFactory<Config> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, peer: &Peer) -> Link {
        self.link(target, peer, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, peer: &Peer) -> Link {
        self.link(target, peer, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, peer: &Peer) -> Link {
        self.link(target, peer, Lane::Snapshot)
    }
}

impl Link {
    /// Sends a request, and decodes its reply.
    async fn call<Rpc, Reply>(
        &self,
        kind: RpcKind,
        rpc: &Rpc,
        timeout: Duration,
    ) -> Result<Reply, RPCError<Config>>
    where
        Rpc: Encode<()>,
        Reply: for<'b> Decode<'b, ()>,
    {
        let lane = match kind {
            RpcKind::Vote
            | RpcKind::PreVote
            | RpcKind::LeadershipTransfer
            | RpcKind::ConsistencyCheck => Lane::Control,
            RpcKind::Append | RpcKind::Snapshot => self.lane,
        };
        let timeout = timeout.max(REQUEST_TIMEOUT_MIN);
        let target = self.target;
        let peer = self.peer.clone();
        let body = encode_message(rpc);
        let request =
            OutboundRpc { recipient: target, recipient_address: peer, lane, kind, body, timeout };
        let pending_reply = self.network.transport.send_rpc(request);
        let reply_bytes = match tokio::time::timeout(timeout, pending_reply).await {
            Ok(result) => result.map_err(|error| self.to_rpc_error(error, kind, timeout))?,
            Err(_) => return Err(self.timeout_error(kind, timeout)),
        };
        minicbor::decode(&reply_bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    fn timeout_error(&self, kind: RpcKind, timeout: Duration) -> RPCError<Config> {
        let action = match kind {
            RpcKind::Append => RPCTypes::AppendEntries,
            RpcKind::Vote | RpcKind::PreVote => RPCTypes::Vote,
            RpcKind::Snapshot => RPCTypes::InstallSnapshot,
            RpcKind::LeadershipTransfer | RpcKind::ConsistencyCheck => RPCTypes::TransferLeader,
        };
        let own_id = self.network.own_id.0;
        let target = self.target.0;
        RPCError::Timeout(Timeout { action, id: own_id, target, timeout })
    }

    fn to_rpc_error(
        &self,
        error: TransportError,
        kind: RpcKind,
        timeout: Duration,
    ) -> RPCError<Config> {
        match error {
            TransportError::Unreachable(..) => RPCError::Unreachable(Unreachable::new(&error)),
            TransportError::Timeout(_) => self.timeout_error(kind, timeout),
            TransportError::Failed(..) => RPCError::Network(NetworkError::new(&error)),
        }
    }

    async fn request_vote(
        &self,
        kind: RpcKind,
        request: VoteRequest<Config>,
        timeout: Duration,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        let last_position = request.last_log_id.as_ref().map(position_from_raft);
        let vote = vote_from_raft(&request.vote);
        let rpc =
            VoteRpc { vote, last_position, is_leadership_transfer: request.leadership_transfer };
        let reply: VoteReply = self.call(kind, &rpc, timeout).await?;
        let last_log_id = reply.last_position.map(position_to_raft);
        Ok(VoteResponse::new(vote_to_raft(reply.vote), last_log_id, reply.is_granted))
    }

    /// Sends a snapshot chunk by chunk.
    async fn send_snapshot(
        &self,
        vote: VoteOf<Config>,
        snapshot: Snapshot,
        last_chunk_timeout: Duration,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let chunk_count = snapshot.chunk_count().max(1);
        let mut chunk_index = 0;
        while chunk_index < chunk_count {
            let is_last_chunk = chunk_index + 1 == chunk_count;
            let snapshot_clone = snapshot.clone();
            let read_result =
                run_blocking(&*self.network.env, move || snapshot_clone.read_chunk(chunk_index))
                    .await;
            let bytes = read_result.map_err(|error: StorageError| {
                StreamingError::Network(NetworkError::new(&error))
            })?;
            let vote = vote_from_raft(&vote);
            let meta = snapshot.meta().clone();
            let rpc = SnapshotRpc { vote, meta, chunk_index, is_last_chunk, bytes };
            let timeout = if is_last_chunk { last_chunk_timeout } else { CHUNK_TIMEOUT };
            match self.call(RpcKind::Snapshot, &rpc, timeout).await? {
                SnapshotReply::SendNext => chunk_index += 1,
                SnapshotReply::Done(vote) => return Ok(SnapshotResponse::new(vote_to_raft(vote))),
                SnapshotReply::Restart => break,
            }
        }
        // The receiver no longer has the earlier chunks, for example because another snapshot has
        // interrupted this one. openraft retries after a delay.
        Err(StreamingError::Unreachable(Unreachable::from_string(
            "snapshot chunks arrived out of order",
        )))
    }
}

impl RaftNetworkV2<Config> for Link {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Config>, RPCError<Config>> {
        let rpc = AppendRpc {
            vote: vote_from_raft(&request.vote),
            previous_position: request.prev_log_id.as_ref().map(position_from_raft),
            entries: request.entries.into_iter().map(entry_from_raft).collect(),
            commit_position: request.leader_commit.as_ref().map(position_from_raft),
        };
        let timeout = match self.lane {
            Lane::Log => APPEND_TIMEOUT.max(option.hard_ttl()),
            Lane::Control | Lane::Snapshot => option.hard_ttl(),
        };
        let acks = &self.network.acks;
        // Read the acknowledgement before sending. Later entries may overtake a heartbeat and be
        // acknowledged first. Compared with that newer acknowledgement, the heartbeat's reply would
        // suggest that the follower had lost them.
        let previous_ack = acks.get(self.target);
        let last_sent_position = rpc.entries.last().map(|entry| entry.position);
        let reply = self.call(RpcKind::Append, &rpc, timeout).await?;
        if let AppendReply::Success = reply
            && let Some(last_sent_position) = last_sent_position
        {
            acks.record(self.target, rpc.vote, last_sent_position);
        }
        Ok(match reply {
            AppendReply::Success => AppendEntriesResponse::Success,
            AppendReply::PartialSuccess(last_accepted_position) => {
                AppendEntriesResponse::PartialSuccess(last_accepted_position.map(position_to_raft))
            }
            AppendReply::Conflict
                if previous_ack.is_some_and(|ack| ack.covers(rpc.vote, rpc.previous_position)) =>
            {
                tracing::error!(
                    member = %self.target,
                    "peer lost acknowledged entries: rolled back?"
                );
                let message =
                    format!("coordinator {} lacks log entries that it acknowledged", self.target);
                return Err(RPCError::Unreachable(Unreachable::from_string(message)));
            }
            AppendReply::Conflict => AppendEntriesResponse::Conflict,
            AppendReply::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote_to_raft(vote)),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<Config>>>
    where
        S: Stream<Item = AppendEntriesRequest<Config>> + OptionalSend + Unpin + 'static,
    {
        let transport = Arc::clone(&self.network.transport);
        let target = self.target;
        let lane = self.lane;
        // An append that only carries a new commit index is normally delayed, so that the next
        // append can carry that index instead.
        let must_send_immediately =
            move || !matches!(lane, Lane::Log) || transport.is_awaiting_commits(target);
        stream_append_sequential(
            self,
            piggyback_commit_index(appends, must_send_immediately).boxed(),
            option,
        )
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.request_vote(RpcKind::Vote, request, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.request_vote(RpcKind::PreVote, request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Config>,
        snapshot: SnapshotOf<Config, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let pending_send = self.send_snapshot(vote, snapshot.snapshot, option.hard_ttl());
        match select(pin!(pending_send), pin!(cancel)).await {
            Either::Left((result, _)) => result,
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RPCError<Config>> {
        let rpc = LeadershipTransferRpc {
            leader_vote: vote_from_raft(request.from_leader()),
            successor: MemberId(*request.to_node_id()),
            last_position: request.last_log_id().map(position_from_raft),
        };
        let reply = self.call(RpcKind::LeadershipTransfer, &rpc, option.hard_ttl()).await?;
        Ok(match reply {
            LeadershipTransferReply::Accepted => Ok(()),
            LeadershipTransferReply::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged {
                    expected: vote_to_raft(expected),
                    actual: vote_to_raft(actual),
                })
            }
            LeadershipTransferReply::NotFlushed { expected, actual } => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: expected.map(position_to_raft),
                    actual: actual.map(position_to_raft),
                })
            }
        })
    }
}
