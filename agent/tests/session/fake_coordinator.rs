//! A fake coordinator: the test controls its behavior, and receives its events.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{LogIndex, MemberId, NodeId, RequestId, TokenId};
use yard_convert::wire::Payload;
use yard_core::agent::Report;
use yard_core::lease::{Ack, Membership, MembershipId, Renewal};
use yard_proto::convert;
use yard_proto::convert::error::Refused;
use yard_proto::internal::agent_message::What as FromAgent;
use yard_proto::internal::agent_service_server::AgentService;
use yard_proto::internal::coordinator_message::What as ToAgent;
use yard_proto::internal::member_data::What as DataRequest;
use yard_proto::internal::{
    AgentCertificate, AgentData, AgentMessage, CoordinatorMessage, CopyLogsRequest,
    CopyLogsResponse, FetchTreeRequest, Goodbye, Hello, JoinRequest, JoinResponse, LogCopy,
    MemberAddress, MemberData, Members, PinImageRequest, PinImageResponse, Pong, PutOutputRequest,
    PutOutputResponse, RegistryLoginRequest, RegistryLoginResponse, RelayPiece,
    RenewAgentCertificateRequest, RenewRequest, RenewResponse, SecretsRequest, SecretsResponse,
    TreePiece, Welcome, renew_response,
};
use yard_proto::internal::{PutMetricsRequest, PutMetricsResponse};
use yard_proto::v1;
use yard_proto::v1::node_service_server::NodeService;
use yard_runtime::identity::{Authority, Principal, Secret, key_sha256};
use yard_runtime::tls::Caller;

/// A message that a coordinator received. A leading `u64` is that coordinator's id.
#[derive(Debug)]
pub(crate) enum Event {
    Join(RequestId, [u8; 32]),
    Renewed(u64, Renewal),
    /// With the serial number of the certificate that the agent showed.
    Hello(u64, Box<Hello>, Vec<u8>),
    Reports(u64, u64, Vec<Report>),
    Closed,
    Data(Box<AgentData>),
    Certificate,
    /// Log replicas that a coordinator received.
    Copies(Vec<LogCopy>),
}

/// The state that all fake coordinators share.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) authority: Authority,
    /// The coordinators' ids and addresses.
    pub(crate) members: Vec<(u64, String)>,
    /// Tokens that are not used yet.
    pub(crate) tokens: BTreeMap<TokenId, [u8; 32]>,
    /// Node ids, by the join request that created them.
    pub(crate) nodes: BTreeMap<RequestId, u32>,
    /// The maintenance requests of agents: the duration, and whether the agent is back.
    pub(crate) maintenance: Vec<(u64, bool)>,
    /// How many successful join requests lose their reply.
    pub(crate) join_replies_to_drop: u32,
    /// The lifetime of issued certificates.
    pub(crate) certificate_lifetime_ms: u64,
    /// How far the clock that signs certificates is ahead.
    pub(crate) clock_ahead_ms: u64,
    /// How many coordinators a join reply names. The leader announces the rest.
    pub(crate) members_in_join_reply: usize,
}

/// The behavior of one coordinator, which the test sets.
#[derive(Debug, Default)]
pub(crate) struct Behavior {
    /// Renewals are never answered.
    pub(crate) ignores_renewals: bool,
    /// Pings are not answered.
    pub(crate) ignores_pings: bool,
    /// The reply to a return from maintenance is delayed until the agent leaves again.
    pub(crate) delays_maintenance_reply: bool,
    /// The leader to redirect agents to; `None` if this coordinator leads.
    pub(crate) leader: Option<u64>,
    /// The sequence number of the node's last report that the cluster has received.
    pub(crate) reported_sequence: u64,
    /// The cluster incarnation that it reports; 0 for none.
    pub(crate) incarnation: u32,
    /// The sender of the current control stream.
    pub(crate) out: Option<mpsc::Sender<Result<CoordinatorMessage, Status>>>,
    /// The request for the next data stream.
    pub(crate) want: Option<DataRequest>,
    /// Messages to send after that request, regardless of the agent's responses.
    pub(crate) follow_ups: Vec<DataRequest>,
}

/// The gRPC services of one fake coordinator.
#[derive(Clone, Debug)]
pub(crate) struct FakeCoordinator {
    pub(crate) id: u64,
    pub(crate) shared: Arc<Mutex<SharedState>>,
    pub(crate) behavior: Arc<Mutex<Behavior>>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
}

pub(crate) fn coordinator_message(what: ToAgent) -> CoordinatorMessage {
    CoordinatorMessage { what: Some(what) }
}

impl FakeCoordinator {
    fn emit(&self, event: Event) {
        // The test may be over.
        let _ = self.events.send(event);
    }

    fn members(&self, count: usize, index: u64) -> Members {
        let shared = self.shared.lock().unwrap();
        let to_address = |(id, address): &(u64, String)| MemberAddress {
            member_id: *id,
            address: address.clone(),
        };
        Members { members: shared.members.iter().take(count).map(to_address).collect(), index }
    }

    fn issue(&self, csr: &[u8], node: u32) -> Result<AgentCertificate, Status> {
        let shared = self.shared.lock().unwrap();
        let now_ms = crate::session::cluster::wall_ms() + shared.clock_ahead_ms;
        let principal = Principal::Node(NodeId(node));
        let issued =
            shared.authority.issue(csr, principal, &[], now_ms, shared.certificate_lifetime_ms);
        let issued = issued.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let trust = shared.authority.trust().certificates();
        Ok(AgentCertificate {
            chain_der: vec![issued.certificate.into()],
            trust_der: trust.iter().map(|der| Bytes::copy_from_slice(der)).collect(),
            expires_wall_ms: issued.peer.not_after_wall_ms,
        })
    }

    /// Delays the reply to a maintenance request. A return waits for the next request, and that
    /// request waits until the agent has received the earlier reply.
    async fn answer_late(&self, request: (u64, bool)) {
        let moment = std::time::Duration::from_millis(20);
        match request.0 {
            0 => {
                while self.shared.lock().unwrap().maintenance.last() == Some(&request) {
                    tokio::time::sleep(moment).await;
                }
            }
            _ => tokio::time::sleep(10 * moment).await,
        }
    }

    /// Redeems a join token, and returns the id of the new or existing node.
    fn redeem(&self, request: &JoinRequest) -> Result<u32, Status> {
        let refused = || {
            let code = ErrorCode::BadToken;
            Status::from(Refused::new(
                tonic::Code::PermissionDenied,
                code,
                "the token is not valid",
            ))
        };
        let id = convert::request_id(&request.request_id).map_err(|_| refused())?;
        let token = convert::token_id(&request.token_id).map_err(|_| refused())?;
        let secret =
            request.token_secret.as_ref().and_then(|secret| Secret::from_text(&secret.text));
        let secret = secret.ok_or_else(refused)?;
        let mut shared = self.shared.lock().unwrap();
        if let Some(node) = shared.nodes.get(&id) {
            return Ok(*node);
        }
        if shared.tokens.get(&token) != Some(&secret.sha256()) {
            return Err(refused());
        }
        shared.tokens.remove(&token);
        let node = shared.nodes.len() as u32 + 7;
        shared.nodes.insert(id, node);
        Ok(node)
    }
}

fn node_of<T>(request: &Request<T>) -> Result<(u32, Vec<u8>), Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    let peer = caller.and_then(|caller| caller.peer);
    match peer.as_ref().map(|peer| peer.principal) {
        Some(Principal::Node(node)) => Ok((node.0, peer.unwrap().serial.clone())),
        _ => Err(Status::unauthenticated("no node")),
    }
}

type Out<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for FakeCoordinator {
    type RelayStream = Out<RelayPiece>;

    async fn relay(
        &self,
        _: Request<Streaming<RelayPiece>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        Err(Status::unimplemented("a member of before"))
    }

    type ReachStream = Out<RelayPiece>;

    async fn reach(
        &self,
        _: Request<Streaming<RelayPiece>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        Err(Status::unimplemented("a member of before"))
    }

    type ReadInputStream = Out<yard_proto::v1::ReadFileResponse>;

    async fn describe_input(
        &self,
        _: Request<yard_proto::internal::InputPlace>,
    ) -> Result<Response<yard_proto::internal::InputSources>, Status> {
        Err(Status::unimplemented("an older coordinator"))
    }

    async fn list_input(
        &self,
        _: Request<yard_proto::internal::ListInputRequest>,
    ) -> Result<Response<yard_proto::v1::ListFilesResponse>, Status> {
        Err(Status::unimplemented("an older coordinator"))
    }

    async fn read_input(
        &self,
        _: Request<yard_proto::internal::ReadInputRequest>,
    ) -> Result<Response<Self::ReadInputStream>, Status> {
        Err(Status::unimplemented("an older coordinator"))
    }

    type FetchTreeStream = Out<TreePiece>;

    async fn fetch_tree(
        &self,
        _: Request<FetchTreeRequest>,
    ) -> Result<Response<Self::FetchTreeStream>, Status> {
        Err(Status::unimplemented("a member of before"))
    }

    async fn put_output(
        &self,
        _: Request<Streaming<PutOutputRequest>>,
    ) -> Result<Response<PutOutputResponse>, Status> {
        Err(Status::unimplemented("a member of before"))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let id = convert::request_id(&request.request_id).unwrap();
        self.emit(Event::Join(id, key_sha256(&request.csr_der).unwrap()));
        let node_id = self.redeem(&request)?;
        {
            let mut shared = self.shared.lock().unwrap();
            if shared.join_replies_to_drop > 0 {
                shared.join_replies_to_drop -= 1;
                return Err(Status::unavailable("the answer got lost"));
            }
        }
        let member_count = self.shared.lock().unwrap().members_in_join_reply;
        let cluster = self.shared.lock().unwrap().authority.trust().cluster();
        Ok(Response::new(JoinResponse {
            certificate: Some(self.issue(&request.csr_der, node_id)?),
            node_id,
            lease_id: 1,
            generation: 1,
            cluster_id: convert::cluster_id_bytes(cluster),
            incarnation: 1,
            members: Some(self.members(member_count, 1)),
            lease_ms: 3_000,
            is_managed: false,
        }))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        let (node, _) = node_of(&request)?;
        let renewal = Renewal::from_payload(&request.into_inner().renewal).unwrap();
        assert_eq!(renewal.node, NodeId(node));
        self.emit(Event::Renewed(self.id, renewal));
        if self.behavior.lock().unwrap().ignores_renewals {
            return std::future::pending().await;
        }
        let members = self.shared.lock().unwrap().members.clone();
        let voters = members.iter().map(|(id, _)| MemberId(*id));
        let ack = Ack {
            member: MemberId(self.id),
            node: renewal.node,
            lease: renewal.lease,
            sent_ms: renewal.sent_ms,
            membership: Membership::of(MembershipId(LogIndex(1)), voters),
        };
        let answer = renew_response::Answer::Ack(ack.to_payload().unwrap());
        Ok(Response::new(RenewResponse { answer: Some(answer), interval_ms: 0 }))
    }

    type RenewStreamStream = Out<RenewResponse>;

    /// Like a coordinator before 0.9.0. The end-to-end tests use the stream.
    async fn renew_stream(
        &self,
        _: Request<Streaming<RenewRequest>>,
    ) -> Result<Response<Self::RenewStreamStream>, Status> {
        Err(Status::unimplemented("unknown RPC method"))
    }

    type ControlStream = Out<CoordinatorMessage>;

    async fn control(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let (_, serial) = node_of(&request)?;
        let mut inbound = request.into_inner();
        let (out, queue) = mpsc::channel(64);
        let leader = self.behavior.lock().unwrap().leader;
        if let Some(leader) = leader {
            let members = self.shared.lock().unwrap().members.clone();
            let (member_id, address) = members.into_iter().find(|(id, _)| *id == leader).unwrap();
            let leader = Some(MemberAddress { member_id, address });
            let goodbye = Goodbye { leader, reason: "another one leads".into(), removed: false };
            out.send(Ok(coordinator_message(ToAgent::Goodbye(goodbye)))).await.unwrap();
            return Ok(Response::new(Box::pin(ReceiverStream::new(queue))));
        }
        let (reported_sequence, incarnation) = {
            let behavior = self.behavior.lock().unwrap();
            (behavior.reported_sequence, behavior.incarnation)
        };
        let welcome = Welcome {
            feature_level: 0,
            term: 1,
            member_id: self.id,
            members: Some(self.members(usize::MAX, 2)),
            lease_ms: 3_000,
            reported_sequence,
            incarnation,
            wall_ms: 0,
        };
        self.behavior.lock().unwrap().out = Some(out.clone());
        let member = self.clone();
        tokio::spawn(async move {
            let mut welcome = Some(welcome);
            while let Some(Ok(message)) = inbound.next().await {
                match message.what.unwrap() {
                    FromAgent::Hello(hello) => {
                        // Send the welcome first: the test may send messages as soon as it sees the
                        // event.
                        if let Some(welcome) = welcome.take() {
                            let _ =
                                out.send(Ok(coordinator_message(ToAgent::Welcome(welcome)))).await;
                        }
                        member.emit(Event::Hello(member.id, Box::new(hello), serial.clone()));
                    }
                    FromAgent::Reports(reports) => {
                        let batch = Vec::<Report>::from_payload(&reports.payload).unwrap();
                        member.emit(Event::Reports(member.id, reports.nth, batch));
                    }
                    FromAgent::Facts(_) | FromAgent::Kept(_) | FromAgent::Receipt(_) => {}
                    FromAgent::Ping(_) if member.behavior.lock().unwrap().ignores_pings => {}
                    FromAgent::Ping(_) => {
                        let _ =
                            out.send(Ok(coordinator_message(ToAgent::Pong(Pong::default())))).await;
                    }
                }
            }
            member.emit(Event::Closed);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    type DataStream = Out<MemberData>;

    async fn data(
        &self,
        request: Request<Streaming<AgentData>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        node_of(&request)?;
        let mut inbound = request.into_inner();
        let (out, queue) = mpsc::channel(1);
        let (want, follow_ups) = {
            let mut behavior = self.behavior.lock().unwrap();
            (behavior.want.take(), std::mem::take(&mut behavior.follow_ups))
        };
        let member = self.clone();
        tokio::spawn(async move {
            let send_requests = async {
                for what in [want].into_iter().chain(follow_ups.into_iter().map(Some)) {
                    let _ = out.send(Ok(MemberData { what })).await;
                }
            };
            let forward_responses = async {
                while let Some(Ok(data)) = inbound.next().await {
                    member.emit(Event::Data(Box::new(data)));
                }
            };
            tokio::join!(send_requests, forward_responses);
            drop(out);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewAgentCertificateRequest>,
    ) -> Result<Response<AgentCertificate>, Status> {
        let (node, _) = node_of(&request)?;
        self.shared.lock().unwrap().certificate_lifetime_ms = crate::session::cluster::LONG_MS;
        let issued = self.issue(&request.into_inner().csr_der, node)?;
        self.emit(Event::Certificate);
        Ok(Response::new(issued))
    }

    async fn secrets(
        &self,
        request: Request<SecretsRequest>,
    ) -> Result<Response<SecretsResponse>, Status> {
        node_of(&request)?;
        Ok(Response::new(SecretsResponse::default()))
    }

    async fn pin_image(
        &self,
        _: Request<PinImageRequest>,
    ) -> Result<Response<PinImageResponse>, Status> {
        Err(Status::unimplemented("no test has an image"))
    }

    async fn registry_login(
        &self,
        _: Request<RegistryLoginRequest>,
    ) -> Result<Response<RegistryLoginResponse>, Status> {
        Err(Status::unimplemented("no test has an image"))
    }

    async fn put_metrics(
        &self,
        _: Request<PutMetricsRequest>,
    ) -> Result<Response<PutMetricsResponse>, Status> {
        Ok(Response::new(PutMetricsResponse::default()))
    }

    async fn copy_logs(
        &self,
        request: Request<CopyLogsRequest>,
    ) -> Result<Response<CopyLogsResponse>, Status> {
        node_of(&request)?;
        self.emit(Event::Copies(request.into_inner().copies));
        Ok(Response::new(CopyLogsResponse::default()))
    }
}

/// Implements `NodeService`, with stubs for the listed calls, which no agent makes.
macro_rules! node_service {
    ($($name:ident: $request:ident -> $response:ident;)+) => {
        #[tonic::async_trait]
        impl NodeService for FakeCoordinator {
            async fn maintenance(
                &self,
                request: Request<v1::MaintenanceRequest>,
            ) -> Result<Response<v1::Changed>, Status> {
                node_of(&request)?;
                let request = request.into_inner();
                assert_eq!(request.node, crate::session::node::NAME);
                let entry = (request.for_ms, request.back);
                self.shared.lock().unwrap().maintenance.push(entry);
                if self.behavior.lock().unwrap().delays_maintenance_reply {
                    self.answer_late(entry).await;
                }
                Ok(Response::new(v1::Changed { applied_index: 3 }))
            }

            type SetupLogStream = tokio_stream::Empty<Result<v1::SetupLogResponse, Status>>;

            async fn setup_log(
                &self,
                _request: Request<v1::SetupLogRequest>,
            ) -> Result<Response<Self::SetupLogStream>, Status> {
                Err(Status::unimplemented("no agent asks for this"))
            }

            $(async fn $name(
                &self,
                _request: Request<v1::$request>,
            ) -> Result<Response<v1::$response>, Status> {
                Err(Status::unimplemented("no agent asks for this"))
            })+
        }
    };
}

node_service! {
    list: ListNodesRequest -> ListNodesResponse;
    get: GetNodeRequest -> GetNodeResponse;
    drain: DrainRequest -> Changed;
    undrain: UndrainRequest -> Changed;
    confirm_dead: ConfirmDeadRequest -> Changed;
    set_notice: SetNoticeRequest -> Changed;
    check: CheckNodeRequest -> Changed;
    remove: RemoveNodeRequest -> Changed;
    create_join_token: CreateJoinTokenRequest -> CreateJoinTokenResponse;
}
