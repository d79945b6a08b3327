//! Calls to the other members, over connections that are kept.
//!
//! **Invariants.** The other end has proved to be the member that is meant before a byte is sent.
//! Every question has a deadline. Questions of different kinds have connections of their own: a
//! heartbeat never waits behind a piece of a snapshot.

mod connections;
mod stream_pool;

use self::connections::{Connections, Purpose, Streams};
use crate::address_changes::AddressChanges;
use crate::env::Env;
use crate::limits::MEMBER_FRAME_BYTES_MAX;
use crate::member::attempts::Page;
use crate::raft::{Lane, Letter, Question, Transport, TransportError};
use crate::timeouts::Timeouts;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AllocationId, Incarnation, LogIndex, MemberId, NodeId};
use yard_convert::wire::{Forward, Forwarded, Payload, PayloadError, Sweep, Swept};
use yard_proto::INCARNATION;
use yard_proto::convert::error::Refused;
use yard_proto::internal::member_service_client::MemberServiceClient;
use yard_proto::internal::{
    AboutRequest, AboutResponse, CallAgentRequest, DataCall, ForwardRequest, HoldTreeRequest,
    HoldTreeResponse, InventoryPage, InventoryRequest, MemberMove, PutPackRequest, RaftMessage,
    ReadIndexRequest, ReadLogCopyRequest, ReadLogCopyResponse, ReadOutputRequest,
    ReadOutputResponse, RecallRequest, RepairRequest, RepairResponse, SealingKeyRequest,
    SealingKeyResponse, SweepRequest, forward_response, read_index_response,
};
use yard_proto::internal::{
    FetchHistoryRequest, FetchHistoryResponse, ForwardReadRequest, ForwardReadResponse,
    HistoryCursor, HistoryPage,
};
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, ConnectError, Expect, channel_over};

/// How long a member may take to write the files of a job to its disk.
const PUT: Duration = Duration::from_secs(5 * 60);

/// How long the leader may take for a forwarded read. An explanation queries agents.
const FORWARDED_READ: Duration = Duration::from_secs(15);

/// How long a piece of a stored file may take in the background. The coordinator may have to read
/// a large file first, to verify it.
const PULL: Duration = Duration::from_secs(60);
/// How long a coordinator may take to pull all that it lacks. Pings detect one that has died.
const REPAIR: Duration = Duration::from_secs(24 * 3_600);

/// An answer that only a leader gives.
#[derive(Debug)]
pub(crate) enum Asked<T> {
    /// It.
    Answer(T),
    /// Whoever was asked does not lead.
    NotLeader,
}

/// Why a member gave no answer.
#[derive(Debug, Error)]
pub(crate) enum PeerError {
    /// Its address.
    #[error("the coordinator's address is invalid")]
    Address(#[from] ConnectError),
    /// The question or the answer is not within its bounds.
    #[error("a message is invalid")]
    Payload(#[from] PayloadError),
    /// It, or the way to it.
    #[error("the call failed: {}", .0.message())]
    Call(Box<Status>),
    /// It is of another incarnation of the cluster.
    #[error("the coordinator belongs to cluster incarnation {0}")]
    OtherIncarnation(Incarnation),
    /// It has as much to do as it takes. Nothing was done.
    #[error("the coordinator is busy")]
    Busy {
        /// When to ask again.
        retry_after_ms: u64,
    },
    /// It took too long.
    #[error("the coordinator did not answer in time")]
    Late,
    /// It answered nothing that this version knows.
    #[error("the coordinator's response has an unknown format")]
    Unknown,
}

impl PeerError {
    /// Whether the coordinator's version does not have the call.
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, PeerError::Call(status) if status.code() == Code::Unimplemented)
    }
}

/// Connections to the other members.
pub(crate) struct Peers {
    tls: Arc<ClientTls>,
    env: Arc<dyn Env>,
    connections: Connections,
    incarnation: Incarnation,
    timeouts: Timeouts,
    shut_out: ShutOut,
    moves: AddressChanges,
    /// When each follower last forwarded a write or a read, on the boot clock.
    forwarded_ms: Mutex<BTreeMap<MemberId, u64>>,
}

impl Peers {
    /// Connections of a member of this incarnation of the cluster.
    pub(crate) fn new(
        tls: Arc<ClientTls>,
        env: Arc<dyn Env>,
        incarnation: Incarnation,
        timeouts: Timeouts,
    ) -> Peers {
        let connections = Connections::new(timeouts.silent());
        Peers {
            tls,
            env,
            connections,
            incarnation,
            timeouts,
            shut_out: ShutOut::default(),
            moves: AddressChanges::none(),
            forwarded_ms: Mutex::default(),
        }
    }

    /// A follower has forwarded a client's request to this leader.
    pub(crate) fn note_forwarded(&self, follower: MemberId) {
        let mut forwarded_ms = self.forwarded_ms.lock().unwrap_or_else(PoisonError::into_inner);
        forwarded_ms.insert(follower, self.env.boot_ms());
    }

    /// Where members are that the log has not followed yet.
    pub(crate) fn moves(&self) -> &AddressChanges {
        &self.moves
    }

    /// Waits until another member says that this one was removed. Returns who does.
    pub(crate) async fn shut_out(&self) -> MemberId {
        self.shut_out.wait().await
    }

    /// Makes new connections from now on: the certificate of this member is another one.
    pub(crate) fn reconnect(&self) {
        self.connections.clear();
    }

    fn client(
        &self,
        to: MemberId,
        address: &str,
        line: Purpose,
    ) -> Result<MemberServiceClient<Channel>, ConnectError> {
        Ok(self.connection(to, address, line)?.0)
    }

    fn connection(
        &self,
        to: MemberId,
        address: &str,
        line: Purpose,
    ) -> Result<(MemberServiceClient<Channel>, Arc<Streams>), ConnectError> {
        let address = &match line {
            Purpose::Search => address.to_string(),
            Purpose::Control | Purpose::Log | Purpose::Snapshot | Purpose::Work | Purpose::Code => {
                self.moves.address(to, address)
            }
        };
        let (channel, streams) = self.connections.channel((to, line), address, || {
            let env = Arc::clone(&self.env);
            let dial = move |host, port| env.dial(host, port);
            channel_over(address, &self.tls, Expect::Only(Principal::Member(to)), dial)
        })?;
        let client = MemberServiceClient::new(channel)
            .max_decoding_message_size(MEMBER_FRAME_BYTES_MAX)
            .max_encoding_message_size(MEMBER_FRAME_BYTES_MAX);
        Ok((client, streams))
    }

    /// A question, with the incarnation of the cluster that it is asked in.
    fn request<T>(&self, message: T) -> Request<T> {
        with_incarnation(self.incarnation, message)
    }

    /// A question on the line for work; whether anything comes back is kept in mind.
    async fn work<T>(
        &self,
        to: MemberId,
        wait: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, PeerError> {
        let question = self.connections.ask((to, Purpose::Work));
        let answer = self.within(to, wait, call).await;
        match &answer {
            Err(PeerError::Late) => drop(question),
            Ok(_) | Err(_) => question.heard(),
        }
        answer
    }

    async fn within<T>(
        &self,
        to: MemberId,
        wait: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, PeerError> {
        let answer = timeout(wait, call).await.map_err(|_| PeerError::Late)?;
        let head = match &answer {
            Ok(response) => response.metadata(),
            Err(status) => status.metadata(),
        };
        if let Some(other) = other_incarnation(self.incarnation, head) {
            return Err(PeerError::OtherIncarnation(other));
        }
        answer.map(Response::into_inner).map_err(|status| {
            self.shut_out.look(to, &status);
            PeerError::Call(Box::new(status))
        })
    }

    /// A position of the log, from the leader.
    pub(crate) async fn read_index(
        &self,
        to: MemberId,
        address: &str,
    ) -> Result<Asked<LogIndex>, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let call = client.read_index(self.request(ReadIndexRequest {}));
        let response = self.work(to, self.timeouts.search(), call).await?;
        match response.answer.ok_or(PeerError::Unknown)? {
            read_index_response::Answer::Index(index) => Ok(Asked::Answer(LogIndex(index))),
            read_index_response::Answer::NotLeader(_) => Ok(Asked::NotLeader),
        }
    }

    /// Sends a command to the leader. It may arrive twice, so it needs a request id.
    pub(crate) async fn forward(
        &self,
        to: MemberId,
        address: &str,
        forward: &Forward,
    ) -> Result<Asked<Forwarded>, PeerError> {
        let (mut client, streams) = self.connection(to, address, Purpose::Work)?;
        let request = ForwardRequest { payload: forward.to_payload()? };
        let call = async {
            let streamed = streams
                .forwards
                .call(&request, |it| client.forward_stream(self.request(it)).boxed());
            match streamed.await {
                Some(response) => response,
                None => client.forward(self.request(request)).boxed().await,
            }
        };
        let response = self.work(to, self.timeouts.search(), call).await?;
        match response.answer.ok_or(PeerError::Unknown)? {
            forward_response::Answer::Payload(bytes) => {
                Ok(Asked::Answer(Forwarded::from_payload(&bytes)?))
            }
            forward_response::Answer::NotLeader(_) => Ok(Asked::NotLeader),
            forward_response::Answer::Busy(busy) => {
                Err(PeerError::Busy { retry_after_ms: busy.retry_after_ms })
            }
        }
    }

    /// The leader asks how silent nodes are.
    pub(crate) async fn sweep(
        &self,
        to: MemberId,
        address: &str,
        sweep: &Sweep,
    ) -> Result<Swept, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let request = self.request(SweepRequest { payload: sweep.to_payload()? });
        let response = self.work(to, self.timeouts.answer(), client.sweep(request)).await?;
        Ok(Swept::from_payload(&response.payload)?)
    }

    /// How a member is.
    pub(crate) async fn about(
        &self,
        to: MemberId,
        address: &str,
    ) -> Result<AboutResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let call = client.about(self.request(AboutRequest::default()));
        self.within(to, self.timeouts.answer(), call).await
    }

    /// Looks whether a member is at this very address, and tells it who has moved.
    pub(crate) async fn search(
        &self,
        to: MemberId,
        address: &str,
        moves: Vec<MemberMove>,
    ) -> Result<(), PeerError> {
        let mut client = self.client(to, address, Purpose::Search)?;
        let call = client.about(self.request(AboutRequest { moves }));
        self.within(to, self.timeouts.search(), call).await.map(drop)
    }

    /// A piece of what a member has copied of a rank's output.
    pub(crate) async fn log_copy(
        &self,
        to: MemberId,
        address: &str,
        request: ReadLogCopyRequest,
    ) -> Result<ReadLogCopyResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let call = client.read_log_copy(self.request(request));
        self.within(to, self.timeouts.search(), call).await
    }

    /// What a member lacks of the files of a job.
    pub(crate) async fn hold_tree(
        &self,
        to: MemberId,
        address: &str,
        request: HoldTreeRequest,
    ) -> Result<HoldTreeResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        // With a file list, the coordinator reads the files that it has, to verify them.
        let wait = if request.list.is_empty() { self.timeouts.search() } else { PULL };
        self.within(to, wait, client.hold_tree(self.request(request))).await
    }

    /// Brings a member what it lacks of them.
    pub(crate) async fn put_pack(
        &self,
        to: MemberId,
        address: &str,
        pieces: impl Stream<Item = PutPackRequest> + Send + 'static,
    ) -> Result<(), PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let call = client.put_pack(self.request(pieces));
        self.within(to, PUT, call).await.map(drop)
    }

    /// A piece of the copy that a member has of what a job left.
    pub(crate) async fn read_output(
        &self,
        to: MemberId,
        address: &str,
        request: ReadOutputRequest,
    ) -> Result<ReadOutputResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let call = client.read_output(self.request(request));
        self.within(to, self.timeouts.search(), call).await
    }

    /// Like [`Peers::read_output`], for a transfer that no client waits for.
    pub(crate) async fn pull_output(
        &self,
        to: MemberId,
        address: &str,
        request: ReadOutputRequest,
    ) -> Result<ReadOutputResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let call = client.read_output(self.request(request));
        self.within(to, PULL, call).await
    }

    /// Reads the changes of a coordinator's history database.
    pub(crate) async fn history(
        &self,
        to: MemberId,
        address: &str,
        after: HistoryCursor,
    ) -> Result<HistoryPage, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let call = client.read_history(self.request(after));
        self.within(to, PULL, call).await
    }

    /// Reads single records of a coordinator's history database.
    pub(crate) async fn fetch_history(
        &self,
        to: MemberId,
        address: &str,
        request: FetchHistoryRequest,
    ) -> Result<FetchHistoryResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        self.within(to, PULL, client.fetch_history(self.request(request))).await
    }

    /// Has the leader answer a user's read.
    pub(crate) async fn forward_read(
        &self,
        to: MemberId,
        address: &str,
        request: ForwardReadRequest,
    ) -> Result<ForwardReadResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        self.within(to, FORWARDED_READ, client.forward_read(self.request(request))).await
    }

    /// Opens the inventory of a coordinator. It answers before it has listed anything.
    pub(crate) async fn inventory(
        &self,
        to: MemberId,
        address: &str,
        request: InventoryRequest,
        wait: Duration,
    ) -> Result<Streaming<InventoryPage>, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let call = client.inventory(self.request(request));
        self.within(to, wait, call).await
    }

    /// Has a coordinator pull the items that it lacks.
    pub(crate) async fn repair(
        &self,
        to: MemberId,
        address: &str,
        request: RepairRequest,
    ) -> Result<RepairResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Code)?;
        let wait = if request.in_background { self.timeouts.search() } else { REPAIR };
        let call = client.repair(self.request(request));
        self.within(to, wait, call).await
    }

    /// What a member remembers of attempts, from an allocation on.
    pub(crate) async fn recall(
        &self,
        to: MemberId,
        address: &str,
        from: AllocationId,
    ) -> Result<Page, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let call = client.recall(self.request(RecallRequest { from_allocation_id: from.0 }));
        let response = self.within(to, self.timeouts.search(), call).await?;
        Ok(Page::from_payload(&response.payload)?)
    }

    /// A key that seals secrets, asked of a member or handed to it.
    pub(crate) async fn sealing_key(
        &self,
        to: MemberId,
        address: &str,
        request: SealingKeyRequest,
    ) -> Result<SealingKeyResponse, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let call = client.sealing_key(self.request(request));
        self.within(to, self.timeouts.search(), call).await
    }

    /// The leader shall tell an agent to dial back. Whether its stream is open.
    pub(crate) async fn call_agent(
        &self,
        to: MemberId,
        address: &str,
        node: NodeId,
        call: DataCall,
    ) -> Result<Asked<bool>, PeerError> {
        let mut client = self.client(to, address, Purpose::Work)?;
        let request = self.request(CallAgentRequest { node_id: node.0, call: Some(call) });
        let response = self.work(to, self.timeouts.search(), client.call_agent(request)).await?;
        Ok(match response.not_leader {
            Some(_) => Asked::NotLeader,
            None => Asked::Answer(response.told),
        })
    }
}

/// Whether another member said that this one was removed. Clones are the same.
#[derive(Clone, Default)]
struct ShutOut(watch::Sender<Option<MemberId>>);

impl ShutOut {
    /// Looks at a refusal of a member of the same incarnation.
    fn look(&self, by: MemberId, status: &Status) {
        let removed = status.code() == Code::Unauthenticated
            && Refused::read(status).reason == ErrorCode::NotAMember.to_string();
        if removed {
            self.0.send_replace(Some(by));
        }
    }

    async fn wait(&self) -> MemberId {
        let mut said = self.0.subscribe();
        let by = said.wait_for(Option::is_some).await.ok().and_then(|by| *by);
        match by {
            Some(by) => by,
            // The sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }
}

fn with_incarnation<T>(incarnation: Incarnation, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(INCARNATION, incarnation.0.into());
    request
}

/// The life of whoever answers, if it is another one than this.
fn other_incarnation(own: Incarnation, head: &MetadataMap) -> Option<Incarnation> {
    let told = head.get(INCARNATION)?.to_str().ok()?.parse().ok().map(Incarnation)?;
    (told != own).then_some(told)
}

/// A follower counts as having waiting clients for this long after it forwarded a request.
const FORWARDING_MS: u64 = 100;

impl Transport for Peers {
    fn awaits_commits(&self, follower: MemberId) -> bool {
        let forwarded_ms = self.forwarded_ms.lock().unwrap_or_else(PoisonError::into_inner);
        forwarded_ms.get(&follower).is_some_and(|at_ms| self.env.boot_ms() < at_ms + FORWARDING_MS)
    }

    fn ask(&self, letter: Letter) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let Letter { to, peer, lane, question, body, deadline } = letter;
        let line = match lane {
            Lane::Control => Purpose::Control,
            Lane::Log => Purpose::Log,
            Lane::Snapshot => Purpose::Snapshot,
        };
        let connection = self.connection(to, &peer.address, line);
        let connections = self.connections.clone();
        let end = (to, line);
        let incarnation = self.incarnation;
        let shut_out = self.shut_out.clone();
        let message = RaftMessage { payload: body };
        let ask = async move {
            let unreachable =
                |error: ConnectError| TransportError::Unreachable(to, error.to_string());
            let (mut client, streams) = connection.map_err(unreachable)?;
            let answer = async move {
                if matches!(question, Question::Append) {
                    let streamed = streams.appends.call(&message, |it| {
                        client.append_stream(with_incarnation(incarnation, it)).boxed()
                    });
                    if let Some(response) = streamed.await {
                        return response;
                    }
                }
                let message = with_incarnation(incarnation, message);
                match question {
                    Question::Append => client.append(message).await,
                    Question::Vote => client.vote(message).await,
                    Question::PreVote => client.pre_vote(message).await,
                    Question::Snapshot => client.snapshot(message).await,
                    Question::Transfer => client.transfer_leader(message).await,
                    Question::Compare => client.compare(message).await,
                }
            };
            let question = connections.ask(end);
            let answer = timeout(deadline, answer).await;
            if answer.is_ok() {
                question.heard();
            }
            let answer = answer.map_err(|_| TransportError::Timeout(to))?;
            let head = match &answer {
                Ok(response) => response.metadata(),
                Err(status) => status.metadata(),
            };
            if let Some(other) = other_incarnation(incarnation, head) {
                return Err(TransportError::Failed(
                    to,
                    PeerError::OtherIncarnation(other).to_string(),
                ));
            }
            match answer {
                Ok(response) => Ok(response.into_inner().payload),
                Err(status) if status.code() == Code::Unavailable => {
                    Err(TransportError::Unreachable(to, status.message().to_string()))
                }
                Err(status) => {
                    shut_out.look(to, &status);
                    Err(TransportError::Failed(to, status.message().to_string()))
                }
            }
        };
        ask.boxed()
    }
}
