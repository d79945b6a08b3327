//! Calls to the other coordinators, over persistent connections.
//!
//! **Invariants.** The peer has proved that it is the intended coordinator before any request is
//! sent. Every call has a deadline. Each kind of traffic has its own connection, so a heartbeat
//! never waits behind a snapshot chunk.
//!
//! The names of released RPCs cannot change, so some differ from the methods that call them. For
//! example, `about` fetches a status, `recall` reads the attempt journal, and `hold_tree` queries
//! missing code. `member.proto` describes each RPC.

mod connections;
mod stream_pool;

use self::connections::{Connections, Purpose, Streams};
use crate::address_changes::AddressChanges;
use crate::attempts::AttemptPage;
use crate::env::Env;
use crate::limits::MEMBER_FRAME_BYTES_MAX;
use crate::raft::{Lane, OutboundRpc, RpcKind, Transport, TransportError};
use crate::timeouts::Timeouts;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AllocationId, Incarnation, LogIndex, MemberId, NodeId};
use yard_convert::wire::{
    ForwardedCommand, ForwardedCommandReply, LeaseSweep, LeaseSweepReply, Payload, PayloadError,
};
use yard_proto::INCARNATION_HEADER;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{
    AttemptJournalRequest, CallAgentRequest, DataCall, ForwardRequest, InventoryPage,
    InventoryRequest, LeaseSweepRequest, MemberAddressChange, MemberStatusRequest,
    MemberStatusResponse, MissingCodeRequest, MissingCodeResponse, PutBundleRequest, RaftMessage,
    ReadIndexRequest, ReadLogReplicaRequest, ReadLogReplicaResponse, ReadOutputRequest,
    ReadOutputResponse, RepairRequest, RepairResponse, SealingKeyRequest, SealingKeyResponse,
    forward_response, read_index_response,
};
use yard_proto::internal::{CopyTreeRequest, CopyTreeResponse};
use yard_proto::internal::{
    FetchHistoryRequest, FetchHistoryResponse, ForwardReadRequest, ForwardReadResponse,
    HistoryCursor, HistoryPage,
};
use yard_runtime::identity::{Principal, PrincipalKind};
use yard_runtime::tls::{ClientTls, ConnectError, ExpectedServer, channel_over};

/// How long a coordinator may take to write a code bundle to its disk.
const PUT_BUNDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long the leader may take for a forwarded read. Such a read can be slow: to explain a job,
/// the leader has to query agents.
const FORWARDED_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Replaces `FORWARDED_READ_TIMEOUT` for a read of a gang's straggler (its slowest rank), for which
/// the leader must first sample the stacks of the ranks.
const FORWARDED_STRAGGLER_READ_TIMEOUT: Duration = Duration::from_secs(26);

/// How long a background transfer, such as a chunk of a stored file, may take. The coordinator may
/// have to read a large file first, to verify it.
const BACKGROUND_TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a coordinator may take to pull all the stored items that it lacks, such as code and
/// output copies. The timeout can be this long because HTTP/2 pings detect a dead coordinator
/// sooner.
const PULL_MISSING_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// The reply to a call that only the leader can serve.
#[derive(Debug)]
pub(crate) enum LeaderReply<T> {
    /// The leader's answer.
    Answer(T),
    /// The called coordinator is not the leader.
    NotLeader,
}

/// Why a call to another coordinator failed.
#[derive(Debug, Error)]
pub(crate) enum PeerError {
    /// The coordinator's address is invalid.
    #[error("the coordinator's address is invalid")]
    Address(#[from] ConnectError),
    /// The request or the response is malformed or too large.
    #[error("a message is invalid")]
    Payload(#[from] PayloadError),
    /// The coordinator returned an error, or the connection failed.
    #[error("the call failed: {}", .0.message())]
    Call(Box<Status>),
    /// The coordinator belongs to another cluster incarnation.
    #[error("the coordinator belongs to cluster incarnation {0}")]
    OtherIncarnation(Incarnation),
    /// The coordinator is overloaded, and did not process the request.
    #[error("the coordinator is busy")]
    Busy {
        /// The delay before a retry.
        retry_after_ms: u64,
    },
    /// The call timed out.
    #[error("the coordinator did not answer in time")]
    Timeout,
    /// This version cannot interpret the response.
    #[error("the coordinator's response has an unknown format")]
    UnknownResponse,
}

/// Connections to the other coordinators.
pub(crate) struct Peers {
    tls: Arc<ClientTls>,
    env: Arc<dyn Env>,
    /// The runtime that drives all connections. It also drives a connection that was opened to
    /// serve an agent's call, even if that call runs on the agent runtime (see `crate::overload`).
    runtime: Handle,
    connections: Connections,
    incarnation: Incarnation,
    timeouts: Timeouts,
    removal_signal: RemovalSignal,
    address_changes: AddressChanges,
    /// When each follower last forwarded a write or a read, on the monotonic clock.
    last_forwarded_at_ms: Mutex<BTreeMap<MemberId, u64>>,
}

impl Peers {
    /// Creates the connection pool of a coordinator in this cluster incarnation.
    pub(crate) fn new(
        tls: Arc<ClientTls>,
        env: Arc<dyn Env>,
        incarnation: Incarnation,
        timeouts: Timeouts,
    ) -> Peers {
        let connections = Connections::new(timeouts.unresponsive_connection());
        Peers {
            tls,
            env,
            runtime: Handle::current(),
            connections,
            incarnation,
            timeouts,
            removal_signal: RemovalSignal::default(),
            address_changes: AddressChanges::empty(),
            last_forwarded_at_ms: Mutex::default(),
        }
    }

    /// Records that a follower has just forwarded a client's request to this leader.
    pub(crate) fn record_forwarded_request(&self, follower: MemberId) {
        let mut last_forwarded_at_ms = self.last_forwarded_at_ms.lock();
        last_forwarded_at_ms.insert(follower, self.env.monotonic_ms());
    }

    /// The coordinators' address changes that the Raft log does not contain yet.
    pub(crate) fn address_changes(&self) -> &AddressChanges {
        &self.address_changes
    }

    /// Waits until another coordinator reports that this one was removed, and returns the reporter.
    pub(crate) async fn wait_for_removal(&self) -> MemberId {
        self.removal_signal.wait().await
    }

    /// Uses new connections from now on, because this coordinator's certificate was replaced.
    pub(crate) fn reconnect(&self) {
        self.connections.clear();
    }

    fn client(
        &self,
        to: MemberId,
        address: &str,
        purpose: Purpose,
    ) -> Result<MemberServiceClient<Channel>, ConnectError> {
        let (client, _streams) = self.connection(to, address, purpose)?;
        Ok(client)
    }

    fn connection(
        &self,
        to: MemberId,
        address: &str,
        purpose: Purpose,
    ) -> Result<(MemberServiceClient<Channel>, Arc<Streams>), ConnectError> {
        let address = &match purpose {
            Purpose::AddressProbes => address.to_string(),
            Purpose::RaftControl
            | Purpose::RaftLog
            | Purpose::Snapshot
            | Purpose::ShortCalls
            | Purpose::BulkTransfers => self.address_changes.effective_address(to, address),
        };
        let (channel, streams) = self.connections.get_or_open((to, purpose), address, || {
            let _runtime_guard = self.runtime.enter();
            let env = Arc::clone(&self.env);
            let dial = move |host, port| env.dial(host, port);
            channel_over(address, &self.tls, ExpectedServer::Only(Principal::Member(to)), dial)
        })?;
        let client = MemberServiceClient::new(channel)
            .max_decoding_message_size(MEMBER_FRAME_BYTES_MAX)
            .max_encoding_message_size(MEMBER_FRAME_BYTES_MAX);
        Ok((client, streams))
    }

    /// Wraps a message in a request that carries this coordinator's cluster incarnation.
    fn request_with_incarnation<T>(&self, message: T) -> Request<T> {
        with_incarnation(self.incarnation, message)
    }

    /// Awaits a call on the `ShortCalls` connection, and records whether it timed out. A connection
    /// whose calls keep timing out is replaced.
    async fn await_tracked_call<T>(
        &self,
        to: MemberId,
        call_timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, PeerError> {
        let pending_call = self.connections.begin_call((to, Purpose::ShortCalls));
        let result = self.await_call(to, call_timeout, call).await;
        match &result {
            // Dropping the call without `finish_in_time` records a timeout.
            Err(PeerError::Timeout) => drop(pending_call),
            Ok(_) | Err(_) => pending_call.finish_in_time(),
        }
        result
    }

    /// Awaits a call. Fails if the reply is from another incarnation, and raises the removal signal
    /// if the reply reports that this coordinator was removed.
    async fn await_call<T>(
        &self,
        to: MemberId,
        call_timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, PeerError> {
        let result = timeout(call_timeout, call).await.map_err(|_| PeerError::Timeout)?;
        let metadata = match &result {
            Ok(response) => response.metadata(),
            Err(status) => status.metadata(),
        };
        if let Some(peer_incarnation) = other_incarnation(self.incarnation, metadata) {
            return Err(PeerError::OtherIncarnation(peer_incarnation));
        }
        result.map(Response::into_inner).map_err(|status| {
            self.removal_signal.raise_if_removed(to, &status);
            PeerError::Call(Box::new(status))
        })
    }

    /// Requests a read index from the leader.
    pub(crate) async fn fetch_read_index(
        &self,
        to: MemberId,
        address: &str,
    ) -> Result<LeaderReply<LogIndex>, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let call = client.read_index(self.request_with_incarnation(ReadIndexRequest {}));
        let response = self.await_tracked_call(to, self.timeouts.leader_request(), call).await?;
        match response.answer.ok_or(PeerError::UnknownResponse)? {
            read_index_response::Answer::Index(index) => Ok(LeaderReply::Answer(LogIndex(index))),
            read_index_response::Answer::NotLeader(_) => Ok(LeaderReply::NotLeader),
        }
    }

    /// Sends a command to the leader. The command may arrive twice, so it needs a request id.
    pub(crate) async fn forward_command(
        &self,
        to: MemberId,
        address: &str,
        command: &ForwardedCommand,
    ) -> Result<LeaderReply<ForwardedCommandReply>, PeerError> {
        let (mut client, streams) = self.connection(to, address, Purpose::ShortCalls)?;
        let request = ForwardRequest { payload: command.to_payload()? };
        let call = async {
            let streamed_call = streams.forwards.call(&request, |requests| {
                client.forward_stream(self.request_with_incarnation(requests)).boxed()
            });
            // `None` means that the request cannot use a stream, so fall back to the unary RPC.
            match streamed_call.await {
                Some(response) => response,
                None => client.forward(self.request_with_incarnation(request)).boxed().await,
            }
        };
        let response = self.await_tracked_call(to, self.timeouts.leader_request(), call).await?;
        match response.answer.ok_or(PeerError::UnknownResponse)? {
            forward_response::Answer::Payload(bytes) => {
                Ok(LeaderReply::Answer(ForwardedCommandReply::from_payload(&bytes)?))
            }
            forward_response::Answer::NotLeader(_) => Ok(LeaderReply::NotLeader),
            forward_response::Answer::Busy(busy) => {
                Err(PeerError::Busy { retry_after_ms: busy.retry_after_ms })
            }
        }
    }

    /// Sends the leader's request for the heartbeat ages of nodes, and for lease promises.
    pub(crate) async fn send_lease_sweep(
        &self,
        to: MemberId,
        address: &str,
        sweep: &LeaseSweep,
    ) -> Result<LeaseSweepReply, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let request =
            self.request_with_incarnation(LeaseSweepRequest { payload: sweep.to_payload()? });
        let response = self
            .await_tracked_call(to, self.timeouts.leader_request(), client.sweep(request))
            .await?;
        Ok(LeaseSweepReply::from_payload(&response.payload)?)
    }

    /// Fetches a coordinator's status, such as its applied index.
    pub(crate) async fn fetch_status(
        &self,
        to: MemberId,
        address: &str,
    ) -> Result<MemberStatusResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let call = client.about(self.request_with_incarnation(MemberStatusRequest::default()));
        self.await_call(to, self.timeouts.quick_request(), call).await
    }

    /// Checks whether a coordinator is at exactly this address, and sends it the known address
    /// changes.
    pub(crate) async fn probe_address(
        &self,
        to: MemberId,
        address: &str,
        address_changes: Vec<MemberAddressChange>,
    ) -> Result<(), PeerError> {
        let mut client = self.client(to, address, Purpose::AddressProbes)?;
        let call =
            client.about(self.request_with_incarnation(MemberStatusRequest { address_changes }));
        self.await_call(to, self.timeouts.leader_request(), call).await.map(drop)
    }

    /// The incarnation of whichever coordinator of this cluster is at `address`, if it is later
    /// than this coordinator's. A restored coordinator has a new id, so all other calls refuse its
    /// certificate.
    pub(crate) async fn later_incarnation_at(&self, address: &str) -> Option<Incarnation> {
        let env = Arc::clone(&self.env);
        let dial = move |host, port| env.dial(host, port);
        let any_coordinator = ExpectedServer::Any(PrincipalKind::Member);
        let channel = channel_over(address, &self.tls, any_coordinator, dial).ok()?;
        let mut client = MemberServiceClient::new(channel);
        let call = client.about(self.request_with_incarnation(MemberStatusRequest::default()));
        // A coordinator of another incarnation always refuses the call.
        let refusal = timeout(self.timeouts.leader_request(), call).await.ok()?.err()?;
        other_incarnation(self.incarnation, refusal.metadata())
            .filter(|incarnation| *incarnation > self.incarnation)
    }

    /// Reads a chunk of a log replica from a coordinator.
    pub(crate) async fn read_log_replica(
        &self,
        to: MemberId,
        address: &str,
        request: ReadLogReplicaRequest,
    ) -> Result<ReadLogReplicaResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let call = client.read_log_copy(self.request_with_incarnation(request));
        self.await_call(to, self.timeouts.leader_request(), call).await
    }

    /// Queries which files of a job's code a coordinator lacks. The query also makes the
    /// coordinator keep the files that it already has for another hour.
    pub(crate) async fn query_missing_code(
        &self,
        to: MemberId,
        address: &str,
        request: MissingCodeRequest,
    ) -> Result<MissingCodeResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        // With a file list, the coordinator reads the files that it has, to verify them.
        let call_timeout = if request.manifest.is_empty() {
            self.timeouts.leader_request()
        } else {
            BACKGROUND_TRANSFER_TIMEOUT
        };
        self.await_call(to, call_timeout, client.hold_tree(self.request_with_incarnation(request)))
            .await
    }

    /// Uploads the missing files of a job's code to a coordinator.
    pub(crate) async fn put_bundle(
        &self,
        to: MemberId,
        address: &str,
        chunks: impl Stream<Item = PutBundleRequest> + Send + 'static,
    ) -> Result<(), PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.put_pack(self.request_with_incarnation(chunks));
        self.await_call(to, PUT_BUNDLE_TIMEOUT, call).await.map(drop)
    }

    /// Reads a chunk of an output copy from a coordinator, for a client that is waiting.
    pub(crate) async fn read_output(
        &self,
        to: MemberId,
        address: &str,
        request: ReadOutputRequest,
    ) -> Result<ReadOutputResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.read_output(self.request_with_incarnation(request));
        self.await_call(to, self.timeouts.leader_request(), call).await
    }

    /// Like [`Peers::read_output`], but with the longer timeout of a background transfer. Depending
    /// on the request, the same RPC also reads job code, or lists evacuated copies.
    pub(crate) async fn pull_output(
        &self,
        to: MemberId,
        address: &str,
        request: ReadOutputRequest,
    ) -> Result<ReadOutputResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.read_output(self.request_with_incarnation(request));
        self.await_call(to, BACKGROUND_TRANSFER_TIMEOUT, call).await
    }

    /// Reads the changes of a coordinator's history database that follow `cursor`.
    pub(crate) async fn read_history_changes(
        &self,
        to: MemberId,
        address: &str,
        cursor: HistoryCursor,
    ) -> Result<HistoryPage, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.read_history(self.request_with_incarnation(cursor));
        self.await_call(to, BACKGROUND_TRANSFER_TIMEOUT, call).await
    }

    /// Reads individual records of a coordinator's history database.
    pub(crate) async fn fetch_history_records(
        &self,
        to: MemberId,
        address: &str,
        request: FetchHistoryRequest,
    ) -> Result<FetchHistoryResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        self.await_call(
            to,
            BACKGROUND_TRANSFER_TIMEOUT,
            client.fetch_history(self.request_with_incarnation(request)),
        )
        .await
    }

    /// Forwards a user's read to the leader.
    pub(crate) async fn forward_read(
        &self,
        to: MemberId,
        address: &str,
        request: ForwardReadRequest,
    ) -> Result<ForwardReadResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call_timeout = match request.read {
            Some(yard_proto::internal::forward_read_request::Read::Straggler(_)) => {
                FORWARDED_STRAGGLER_READ_TIMEOUT
            }
            _ => FORWARDED_READ_TIMEOUT,
        };
        self.await_call(
            to,
            call_timeout,
            client.forward_read(self.request_with_incarnation(request)),
        )
        .await
    }

    /// Opens the stream on which a coordinator lists its stored items. The call returns before the
    /// coordinator has listed them.
    pub(crate) async fn open_inventory(
        &self,
        to: MemberId,
        address: &str,
        request: InventoryRequest,
        call_timeout: Duration,
    ) -> Result<Streaming<InventoryPage>, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.inventory(self.request_with_incarnation(request));
        self.await_call(to, call_timeout, call).await
    }

    /// Asks a coordinator to store a tree under another label.
    pub(crate) async fn copy_tree(
        &self,
        to: MemberId,
        address: &str,
        request: CopyTreeRequest,
    ) -> Result<Streaming<CopyTreeResponse>, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call = client.copy_tree(self.request_with_incarnation(request));
        self.await_call(to, self.timeouts.leader_request(), call).await
    }

    /// Asks a coordinator to pull the items that it lacks.
    pub(crate) async fn request_repair(
        &self,
        to: MemberId,
        address: &str,
        request: RepairRequest,
    ) -> Result<RepairResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::BulkTransfers)?;
        let call_timeout = if request.in_background {
            self.timeouts.leader_request()
        } else {
            PULL_MISSING_TIMEOUT
        };
        let call = client.repair(self.request_with_incarnation(request));
        self.await_call(to, call_timeout, call).await
    }

    /// Reads one page of a coordinator's attempt journal, starting at the allocation `from`.
    pub(crate) async fn read_attempt_journal(
        &self,
        to: MemberId,
        address: &str,
        from: AllocationId,
    ) -> Result<AttemptPage, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let call = client.recall(
            self.request_with_incarnation(AttemptJournalRequest { from_allocation_id: from.0 }),
        );
        let response = self.await_call(to, self.timeouts.leader_request(), call).await?;
        Ok(AttemptPage::from_payload(&response.payload)?)
    }

    /// Fetches a sealing key from a coordinator, or sends it one if the request contains the key.
    pub(crate) async fn fetch_or_send_sealing_key(
        &self,
        to: MemberId,
        address: &str,
        request: SealingKeyRequest,
    ) -> Result<SealingKeyResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let call = client.sealing_key(self.request_with_incarnation(request));
        self.await_call(to, self.timeouts.leader_request(), call).await
    }

    /// Asks the leader to relay `call` to a node's agent, which then opens a data stream to this
    /// coordinator. The reply says whether the leader has queued `call` on the node's control
    /// stream.
    pub(crate) async fn relay_data_call(
        &self,
        to: MemberId,
        address: &str,
        node: NodeId,
        call: DataCall,
    ) -> Result<LeaderReply<bool>, PeerError> {
        let mut client = self.client(to, address, Purpose::ShortCalls)?;
        let request =
            self.request_with_incarnation(CallAgentRequest { node_id: node.0, call: Some(call) });
        let response = self
            .await_tracked_call(to, self.timeouts.leader_request(), client.call_agent(request))
            .await?;
        Ok(match response.not_leader {
            Some(_) => LeaderReply::NotLeader,
            None => LeaderReply::Answer(response.delivered),
        })
    }
}

/// Signals that this coordinator was removed from the cluster. It holds the id of the peer that
/// reported the removal, if any. Clones share the value.
#[derive(Clone, Default)]
struct RemovalSignal(watch::Sender<Option<MemberId>>);

impl RemovalSignal {
    /// Raises the signal if `status`, from a peer of the same incarnation, reports that this
    /// coordinator was removed.
    fn raise_if_removed(&self, reporter: MemberId, status: &Status) {
        let is_removed = status.code() == Code::Unauthenticated
            && ErrorStatus::from_status(status).reason == ErrorCode::NotAMember.to_string();
        if is_removed {
            self.0.send_replace(Some(reporter));
        }
    }

    async fn wait(&self) -> MemberId {
        let mut reporter_rx = self.0.subscribe();
        let reporter =
            reporter_rx.wait_for(Option::is_some).await.ok().and_then(|reporter| *reporter);
        match reporter {
            Some(reporter) => reporter,
            // The sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }
}

fn with_incarnation<T>(incarnation: Incarnation, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(INCARNATION_HEADER, incarnation.0.into());
    request
}

/// The incarnation in a response's metadata, if it differs from `own_incarnation`.
fn other_incarnation(own_incarnation: Incarnation, metadata: &MetadataMap) -> Option<Incarnation> {
    let peer_incarnation =
        metadata.get(INCARNATION_HEADER)?.to_str().ok()?.parse().ok().map(Incarnation)?;
    (peer_incarnation != own_incarnation).then_some(peer_incarnation)
}

/// How long a follower is assumed to have clients that wait for commits, after it has forwarded a
/// request.
const FORWARDING_WINDOW_MS: u64 = 100;

impl Transport for Peers {
    fn is_awaiting_commits(&self, follower: MemberId) -> bool {
        let last_forwarded_at_ms = self.last_forwarded_at_ms.lock();
        last_forwarded_at_ms
            .get(&follower)
            .is_some_and(|at_ms| self.env.monotonic_ms() < at_ms + FORWARDING_WINDOW_MS)
    }

    fn send_rpc(&self, rpc: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let OutboundRpc {
            recipient: to,
            recipient_address: endpoint,
            lane,
            kind,
            body,
            timeout: call_timeout,
        } = rpc;
        let purpose = match lane {
            Lane::Control => Purpose::RaftControl,
            Lane::Log => Purpose::RaftLog,
            Lane::Snapshot => Purpose::Snapshot,
        };
        let connection = self.connection(to, &endpoint.address, purpose);
        let connections = self.connections.clone();
        let incarnation = self.incarnation;
        let removal_signal = self.removal_signal.clone();
        let message = RaftMessage { payload: body };
        let exchange = async move {
            let unreachable_error =
                |error: ConnectError| TransportError::Unreachable(to, error.to_string());
            let (mut client, streams) = connection.map_err(unreachable_error)?;
            let call = async move {
                // Appends use a stream if possible, and otherwise the unary RPC below.
                if matches!(kind, RpcKind::Append) {
                    let streamed_call = streams.appends.call(&message, |requests| {
                        client.append_stream(with_incarnation(incarnation, requests)).boxed()
                    });
                    if let Some(response) = streamed_call.await {
                        return response;
                    }
                }
                let message = with_incarnation(incarnation, message);
                match kind {
                    RpcKind::Append => client.append(message).await,
                    RpcKind::Vote => client.vote(message).await,
                    RpcKind::PreVote => client.pre_vote(message).await,
                    RpcKind::Snapshot => client.snapshot(message).await,
                    RpcKind::LeadershipTransfer => client.transfer_leader(message).await,
                    RpcKind::ConsistencyCheck => client.compare(message).await,
                }
            };
            let pending_call = connections.begin_call((to, purpose));
            let result = timeout(call_timeout, call).await;
            let has_timed_out = result.is_err();
            if !has_timed_out {
                pending_call.finish_in_time();
            }
            let result = result.map_err(|_| TransportError::Timeout(to))?;
            let metadata = match &result {
                Ok(response) => response.metadata(),
                Err(status) => status.metadata(),
            };
            if let Some(peer_incarnation) = other_incarnation(incarnation, metadata) {
                return Err(TransportError::Failed(
                    to,
                    PeerError::OtherIncarnation(peer_incarnation).to_string(),
                ));
            }
            match result {
                Ok(response) => Ok(response.into_inner().payload),
                Err(status) if status.code() == Code::Unavailable => {
                    Err(TransportError::Unreachable(to, status.message().to_string()))
                }
                Err(status) => {
                    removal_signal.raise_if_removed(to, &status);
                    Err(TransportError::Failed(to, status.message().to_string()))
                }
            }
        };
        exchange.boxed()
    }
}
