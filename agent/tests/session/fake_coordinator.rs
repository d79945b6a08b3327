//! A fake coordinator: the test controls its behavior, and receives its events.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{LogIndex, MemberId, NodeId, RequestId, TokenId};
use yard_convert::wire::Payload;
use yard_core::agent::Report;
use yard_core::checkpoints::CheckpointEvent;
use yard_core::lease::{Membership, MembershipId, Renewal, RenewalAck};
use yard_proto::convert;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal;
use yard_proto::internal::agent_message::Payload as FromAgent;
use yard_proto::internal::agent_service_server::AgentService;
use yard_proto::internal::coordinator_data_message::Payload as DataRequest;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{
    AgentCertificate, AgentDataMessage, AgentMessage, ContentPiece, CoordinatorDataMessage,
    CoordinatorMessage, CopyLogsRequest, CopyLogsResponse, FetchTreeRequest, Goodbye, Hello,
    JoinRequest, JoinResponse, LogReplicaChunk, MemberAddress, Members, PinImageRequest,
    PinImageResponse, Pong, PutOutputRequest, PutOutputResponse, RegistryLoginRequest,
    RegistryLoginResponse, RenewAgentCertificateRequest, RenewRequest, RenewResponse,
    SecretsRequest, SecretsResponse, TunnelChunk, Welcome, renew_response,
};
use yard_proto::internal::{PutMetricsRequest, PutMetricsResponse};
use yard_proto::v1;
use yard_proto::v1::node_service_server::NodeService;
use yard_runtime::identity::{Authority, Principal, TokenSecret, csr_key_sha256};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{ConnectionInfo, Tunnel};

/// The id of the first node that joins.
pub(crate) const FIRST_NODE_ID: u32 = 7;
/// The lease duration that the coordinators announce.
pub(crate) const LEASE_MS: u64 = 3_000;

/// Something that a coordinator has observed of an agent, usually a message from that agent.
#[derive(Debug)]
pub(crate) enum Event {
    Join {
        request_id: RequestId,
        key_sha256: [u8; 32],
    },
    LeaseRenewal {
        coordinator_id: u64,
        renewal: Renewal,
    },
    Hello {
        coordinator_id: u64,
        hello: Box<Hello>,
        /// The serial number of the certificate that the agent presented.
        certificate_serial: Vec<u8>,
    },
    Reports {
        coordinator_id: u64,
        batch_number: u64,
        batch: Vec<Report>,
    },
    ControlStreamClosed,
    RelayOpened,
    DataResponse(Box<AgentDataMessage>),
    CertificateRenewed,
    LogReplicas(Vec<LogReplicaChunk>),
    Checkpoint(CheckpointEvent),
}

/// An agent's request that opens or ends a maintenance window, during which its ranks keep running
/// without lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MaintenanceCall {
    /// The duration of the window; 0 in the request of an agent that has restarted.
    pub(crate) window_ms: u64,
    /// Whether the restarted agent's ranks still rely on the window, so that it must stay open.
    pub(crate) keeps_window: bool,
}

/// The state that all fake coordinators share.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) authority: Authority,
    /// The coordinators' ids and addresses.
    pub(crate) coordinators: Vec<(u64, String)>,
    /// The SHA-256 of the secret of each unused join token.
    pub(crate) unused_tokens: BTreeMap<TokenId, [u8; 32]>,
    /// Node ids, by the join request that created them.
    pub(crate) node_ids: BTreeMap<RequestId, u32>,
    /// The maintenance requests of agents, in order of arrival.
    pub(crate) maintenance_calls: Vec<MaintenanceCall>,
    /// How many more successful join requests lose their reply.
    pub(crate) join_replies_to_drop: u32,
    /// The lifetime of issued certificates.
    pub(crate) certificate_lifetime_ms: u64,
    /// How far the clock that signs certificates is ahead of the real time.
    pub(crate) clock_ahead_ms: u64,
    /// The most coordinators that a join reply lists. The leader's `Welcome` lists all of them.
    pub(crate) join_reply_coordinators_max: usize,
}

/// The behavior of one coordinator, which the test sets, and the coordinator's control stream.
#[derive(Debug, Default)]
pub(crate) struct Behavior {
    /// Lease renewals are never answered.
    pub(crate) ignores_renewals: bool,
    /// How long the answer to a lease renewal takes.
    pub(crate) renewal_delay: std::time::Duration,
    /// Pings are not answered.
    pub(crate) ignores_pings: bool,
    /// Whether replies to maintenance requests are delayed; see `delay_maintenance_reply`.
    pub(crate) delays_maintenance_reply: bool,
    /// Control streams fail as unavailable.
    pub(crate) refuses_control_streams: bool,
    /// The coordinator relays connections until this token is cancelled. It ignores the requested
    /// destination, and always relays to itself.
    pub(crate) relay_stop: CancellationToken,
    /// The leader to redirect agents to; `None` if this coordinator leads.
    pub(crate) leader_id: Option<u64>,
    /// The sequence number of the node's last report that the cluster has received.
    pub(crate) last_report_sequence: u64,
    /// The cluster incarnation that this coordinator reports; `None` for the first.
    pub(crate) incarnation: Option<u32>,
    /// The sender of the current control stream.
    pub(crate) control_tx: Option<mpsc::Sender<Result<CoordinatorMessage, Status>>>,
    /// The request for the next data stream.
    pub(crate) next_data_request: Option<DataRequest>,
    /// Messages to send after that request, regardless of the agent's responses.
    pub(crate) follow_up_requests: Vec<DataRequest>,
}

/// The gRPC services of one fake coordinator.
#[derive(Clone, Debug)]
pub(crate) struct FakeCoordinator {
    pub(crate) id: u64,
    pub(crate) shared: Arc<Mutex<SharedState>>,
    pub(crate) behavior: Arc<Mutex<Behavior>>,
    pub(crate) event_tx: mpsc::UnboundedSender<Event>,
}

pub(crate) fn coordinator_message(message: ToAgent) -> CoordinatorMessage {
    CoordinatorMessage { payload: Some(message) }
}

impl FakeCoordinator {
    fn emit(&self, event: Event) {
        // The receiver is gone if the test has finished.
        let _ = self.event_tx.send(event);
    }

    /// The first `count` coordinators, as the membership at `log_index`.
    fn members(&self, count: usize, log_index: u64) -> Members {
        let shared = self.shared.lock().unwrap();
        let to_address = |(id, address): &(u64, String)| MemberAddress {
            member_id: *id,
            address: address.clone(),
        };
        Members {
            members: shared.coordinators.iter().take(count).map(to_address).collect(),
            log_index,
        }
    }

    fn issue_certificate(&self, csr: &[u8], node_id: u32) -> Result<AgentCertificate, Status> {
        let shared = self.shared.lock().unwrap();
        let now_wall_ms = crate::session::cluster::now_wall_ms() + shared.clock_ahead_ms;
        let principal = Principal::Node(NodeId(node_id));
        let issue_result = shared.authority.issue(
            csr,
            principal,
            &[],
            now_wall_ms,
            shared.certificate_lifetime_ms,
        );
        let issued_certificate =
            issue_result.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let trust = shared.authority.trust().certificates();
        Ok(AgentCertificate {
            chain_der: vec![issued_certificate.certificate.into()],
            trust_der: trust.iter().map(|der| Bytes::copy_from_slice(der)).collect(),
            expires_wall_ms: issued_certificate.info.not_after_wall_ms,
        })
    }

    /// Delays the reply to a maintenance request, to provoke a race. The reply to the request of a
    /// restarted agent is held until the agent requests its next window. The reply to that next
    /// request is then delayed a little, so that the agent receives the earlier reply first.
    async fn delay_maintenance_reply(&self, call: MaintenanceCall) {
        let poll_interval = std::time::Duration::from_millis(20);
        let is_from_restarted_agent = call.window_ms == 0;
        if is_from_restarted_agent {
            while self.shared.lock().unwrap().maintenance_calls.last() == Some(&call) {
                tokio::time::sleep(poll_interval).await;
            }
        } else {
            tokio::time::sleep(10 * poll_interval).await;
        }
    }

    async fn answer_renewal(&self, node_id: u32, request: &RenewRequest) -> RenewResponse {
        let renewal = Renewal::from_payload(&request.renewal).unwrap();
        assert_eq!(renewal.node, NodeId(node_id));
        self.emit(Event::LeaseRenewal { coordinator_id: self.id, renewal });
        if self.behavior.lock().unwrap().ignores_renewals {
            return std::future::pending().await;
        }
        let delay = self.behavior.lock().unwrap().renewal_delay;
        tokio::time::sleep(delay).await;
        let coordinators = self.shared.lock().unwrap().coordinators.clone();
        let voters = coordinators.iter().map(|(id, _)| MemberId(*id));
        let ack = RenewalAck {
            member: MemberId(self.id),
            node: renewal.node,
            lease: renewal.lease,
            sent_at_ms: renewal.sent_at_ms,
            membership: Membership::new(MembershipId(LogIndex(1)), voters),
        };
        let answer = renew_response::Answer::Ack(ack.to_payload().unwrap());
        RenewResponse { answer: Some(answer), ..RenewResponse::default() }
    }

    /// Redeems a join token, and returns the id of the new or existing node.
    fn redeem_join_token(&self, request: &JoinRequest) -> Result<u32, Status> {
        let invalid_token_error = || {
            let code = ErrorCode::BadToken;
            Status::from(ErrorStatus::new(
                tonic::Code::PermissionDenied,
                code,
                "the token is not valid",
            ))
        };
        let request_id = convert::request_id_from_bytes(&request.request_id)
            .map_err(|_| invalid_token_error())?;
        let token_id =
            convert::token_id_from_bytes(&request.token_id).map_err(|_| invalid_token_error())?;
        let secret =
            request.token_secret.as_ref().and_then(|secret| TokenSecret::from_text(&secret.text));
        let secret = secret.ok_or_else(invalid_token_error)?;
        let mut shared = self.shared.lock().unwrap();
        if let Some(node_id) = shared.node_ids.get(&request_id) {
            return Ok(*node_id);
        }
        if shared.unused_tokens.get(&token_id) != Some(&secret.sha256()) {
            return Err(invalid_token_error());
        }
        shared.unused_tokens.remove(&token_id);
        let node_id = shared.node_ids.len() as u32 + FIRST_NODE_ID;
        shared.node_ids.insert(request_id, node_id);
        Ok(node_id)
    }
}

/// The id of the calling node, and the serial number of its certificate.
fn authenticate_node<T>(request: &Request<T>) -> Result<(u32, Vec<u8>), Status> {
    let connection = request.extensions().get::<ConnectionInfo>().cloned();
    let peer = connection.and_then(|connection| connection.authenticated_peer);
    match peer.as_ref().map(|peer| peer.principal) {
        Some(Principal::Node(NodeId(node_id))) => Ok((node_id, peer.unwrap().serial.clone())),
        _ => Err(Status::unauthenticated("no node")),
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

// Calls that no test needs fail as unimplemented.
#[tonic::async_trait]
impl AgentService for FakeCoordinator {
    type RelayStream = ResponseStream<TunnelChunk>;

    async fn relay(
        &self,
        request: Request<Streaming<TunnelChunk>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        let relay_stop = self.behavior.lock().unwrap().relay_stop.clone();
        if relay_stop.is_cancelled() {
            return Err(Status::unavailable("the relay has stopped"));
        }
        let coordinators = self.shared.lock().unwrap().coordinators.clone();
        let (_, own_address) = coordinators.into_iter().find(|(id, _)| *id == self.id).unwrap();
        let mut destination = TcpStream::connect(own_address).await?;
        let (outbound_tx, outbound_rx) = mpsc::channel(64);
        let inbound = request.into_inner().map(|chunk| chunk.map(|chunk| chunk.data));
        let mut tunnel = Tunnel::new(inbound, outbound_tx);
        tokio::spawn(async move {
            relay_stop.run_until_cancelled(copy_bidirectional(&mut tunnel, &mut destination)).await
        });
        self.emit(Event::RelayOpened);
        let chunks = ReceiverStream::new(outbound_rx).map(|data| Ok(TunnelChunk { data }));
        Ok(Response::new(Box::pin(chunks)))
    }

    type ReachStream = ResponseStream<TunnelChunk>;

    async fn reach(
        &self,
        _: Request<Streaming<TunnelChunk>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type ReadInputStream = ResponseStream<yard_proto::v1::ReadFileResponse>;

    async fn describe_input(
        &self,
        _: Request<yard_proto::internal::InputLocation>,
    ) -> Result<Response<yard_proto::internal::InputSources>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn list_input(
        &self,
        _: Request<yard_proto::internal::ListInputRequest>,
    ) -> Result<Response<yard_proto::v1::ListFilesResponse>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type ReadBatchCopyStream = ResponseStream<yard_proto::v1::ReadFileResponse>;

    async fn read_batch_copy(
        &self,
        _: Request<internal::ReadBatchCopyRequest>,
    ) -> Result<Response<Self::ReadBatchCopyStream>, Status> {
        Err(Status::unimplemented("the fake coordinator has no batch scoring jobs"))
    }

    async fn locate_input_chunk(
        &self,
        _: Request<internal::ReadInputRequest>,
    ) -> Result<Response<internal::InputChunk>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn locate_tree(
        &self,
        _: Request<internal::InputLocation>,
    ) -> Result<Response<internal::LocateTreeResponse>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type ReadTreeStream = ResponseStream<internal::TreePiece>;

    async fn read_tree(
        &self,
        _: Request<internal::ReadTreeRequest>,
    ) -> Result<Response<Self::ReadTreeStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn find_tree_peer(
        &self,
        _: Request<internal::FindTreePeerRequest>,
    ) -> Result<Response<internal::FindTreePeerResponse>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn read_input(
        &self,
        _: Request<yard_proto::internal::ReadInputRequest>,
    ) -> Result<Response<Self::ReadInputStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type ListInputTreeStream = ResponseStream<yard_proto::v1::ListTreeResponse>;

    async fn list_input_tree(
        &self,
        _: Request<yard_proto::internal::InputLocation>,
    ) -> Result<Response<Self::ListInputTreeStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type ReadInputFilesStream = ResponseStream<yard_proto::v1::ReadFilesResponse>;

    async fn read_input_files(
        &self,
        _: Request<yard_proto::internal::ReadInputFilesRequest>,
    ) -> Result<Response<Self::ReadInputFilesStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type FetchTreeStream = ResponseStream<ContentPiece>;

    async fn fetch_tree(
        &self,
        _: Request<FetchTreeRequest>,
    ) -> Result<Response<Self::FetchTreeStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    type PutTreeStream = ResponseStream<PutOutputResponse>;

    async fn put_tree(
        &self,
        _: Request<Streaming<PutOutputRequest>>,
    ) -> Result<Response<Self::PutTreeStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn put_output(
        &self,
        _: Request<Streaming<PutOutputRequest>>,
    ) -> Result<Response<PutOutputResponse>, Status> {
        Err(Status::unimplemented("no test needs this call"))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let request_id = convert::request_id_from_bytes(&request.request_id).unwrap();
        self.emit(Event::Join {
            request_id,
            key_sha256: csr_key_sha256(&request.csr_der).unwrap(),
        });
        let node_id = self.redeem_join_token(&request)?;
        {
            let mut shared = self.shared.lock().unwrap();
            if shared.join_replies_to_drop > 0 {
                shared.join_replies_to_drop -= 1;
                return Err(Status::unavailable("the answer got lost"));
            }
        }
        let coordinator_count = self.shared.lock().unwrap().join_reply_coordinators_max;
        let cluster_id = self.shared.lock().unwrap().authority.trust().cluster();
        let membership_log_index = 1;
        Ok(Response::new(JoinResponse {
            certificate: Some(self.issue_certificate(&request.csr_der, node_id)?),
            node_id,
            lease_id: 1,
            generation: 1,
            cluster_id: convert::cluster_id_to_bytes(cluster_id),
            incarnation: 1,
            members: Some(self.members(coordinator_count, membership_log_index)),
            lease_ms: LEASE_MS,
            is_managed: false,
        }))
    }

    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        Err(Status::unimplemented("agents renew on the stream"))
    }

    type RenewStreamStream = ResponseStream<RenewResponse>;

    async fn renew_stream(
        &self,
        request: Request<Streaming<RenewRequest>>,
    ) -> Result<Response<Self::RenewStreamStream>, Status> {
        let (node_id, _) = authenticate_node(&request)?;
        let coordinator = self.clone();
        let responses = request.into_inner().then(move |request| {
            let coordinator = coordinator.clone();
            async move { Ok(coordinator.answer_renewal(node_id, &request?).await) }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    type ControlStream = ResponseStream<CoordinatorMessage>;

    async fn control(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let (_, certificate_serial) = authenticate_node(&request)?;
        if self.behavior.lock().unwrap().refuses_control_streams {
            return Err(Status::unavailable("no control stream is accepted"));
        }
        let mut inbound = request.into_inner();
        let (control_tx, control_rx) = mpsc::channel(64);
        let leader_id = self.behavior.lock().unwrap().leader_id;
        if let Some(leader_id) = leader_id {
            let coordinators = self.shared.lock().unwrap().coordinators.clone();
            let (member_id, address) =
                coordinators.into_iter().find(|(id, _)| *id == leader_id).unwrap();
            let leader = Some(MemberAddress { member_id, address });
            let goodbye =
                Goodbye { leader, reason: "another one leads".into(), is_node_removed: false };
            control_tx.send(Ok(coordinator_message(ToAgent::Goodbye(goodbye)))).await.unwrap();
            return Ok(Response::new(Box::pin(ReceiverStream::new(control_rx))));
        }
        let (last_report_sequence, incarnation) = {
            let behavior = self.behavior.lock().unwrap();
            (behavior.last_report_sequence, behavior.incarnation.unwrap_or(1))
        };
        let membership_log_index = 2;
        let welcome = Welcome {
            feature_level: yard_core::feature::FEATURE_LEVEL_MIN.0,
            term: 1,
            member_id: self.id,
            members: Some(self.members(usize::MAX, membership_log_index)),
            lease_ms: LEASE_MS,
            last_report_sequence,
            incarnation,
            wall_ms: yard_agent_sys::wall_ms(),
        };
        self.behavior.lock().unwrap().control_tx = Some(control_tx.clone());
        let coordinator = self.clone();
        tokio::spawn(async move {
            let mut welcome = Some(welcome);
            while let Some(Ok(message)) = inbound.next().await {
                match message.payload.unwrap() {
                    FromAgent::Hello(hello) => {
                        // Send the welcome first: the test may send messages as soon as it sees the
                        // event.
                        if let Some(welcome) = welcome.take() {
                            let message = coordinator_message(ToAgent::Welcome(welcome));
                            let _ = control_tx.send(Ok(message)).await;
                        }
                        coordinator.emit(Event::Hello {
                            coordinator_id: coordinator.id,
                            hello: Box::new(hello),
                            certificate_serial: certificate_serial.clone(),
                        });
                    }
                    FromAgent::Reports(reports) => {
                        let batch = Vec::<Report>::from_payload(&reports.payload).unwrap();
                        coordinator.emit(Event::Reports {
                            coordinator_id: coordinator.id,
                            batch_number: reports.batch_number,
                            batch,
                        });
                    }
                    // The tests ignore the node's details, its cache contents and its
                    // acknowledgments of arbiter terms.
                    FromAgent::NodeDetails(_)
                    | FromAgent::CacheContents(_)
                    | FromAgent::ArbiterTermsAck(_) => {}
                    FromAgent::Ping(_) if coordinator.behavior.lock().unwrap().ignores_pings => {}
                    FromAgent::Ping(_) => {
                        let message = coordinator_message(ToAgent::Pong(Pong::default()));
                        let _ = control_tx.send(Ok(message)).await;
                    }
                }
            }
            coordinator.emit(Event::ControlStreamClosed);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(control_rx))))
    }

    type DataStream = ResponseStream<CoordinatorDataMessage>;

    async fn data(
        &self,
        request: Request<Streaming<AgentDataMessage>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        authenticate_node(&request)?;
        let mut inbound = request.into_inner();
        let (request_tx, request_rx) = mpsc::channel(1);
        let (first_request, follow_up_requests) = {
            let mut behavior = self.behavior.lock().unwrap();
            (behavior.next_data_request.take(), std::mem::take(&mut behavior.follow_up_requests))
        };
        let coordinator = self.clone();
        tokio::spawn(async move {
            let send_requests = async {
                for data_request in
                    [first_request].into_iter().chain(follow_up_requests.into_iter().map(Some))
                {
                    let _ =
                        request_tx.send(Ok(CoordinatorDataMessage { payload: data_request })).await;
                }
            };
            let forward_responses = async {
                while let Some(Ok(data)) = inbound.next().await {
                    coordinator.emit(Event::DataResponse(Box::new(data)));
                }
            };
            tokio::join!(send_requests, forward_responses);
            drop(request_tx);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(request_rx))))
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewAgentCertificateRequest>,
    ) -> Result<Response<AgentCertificate>, Status> {
        let (node_id, _) = authenticate_node(&request)?;
        // The renewed certificate is long-lived, so that the agent renews only once.
        self.shared.lock().unwrap().certificate_lifetime_ms =
            crate::session::cluster::LONG_CERTIFICATE_LIFETIME_MS;
        let certificate = self.issue_certificate(&request.into_inner().csr_der, node_id)?;
        self.emit(Event::CertificateRenewed);
        Ok(Response::new(certificate))
    }

    async fn secrets(
        &self,
        request: Request<SecretsRequest>,
    ) -> Result<Response<SecretsResponse>, Status> {
        authenticate_node(&request)?;
        Ok(Response::new(SecretsResponse::default()))
    }

    type ReadCheckpointPartStream = Self::FetchTreeStream;

    async fn report_checkpoint_event(
        &self,
        request: Request<internal::ReportCheckpointEventRequest>,
    ) -> Result<Response<internal::ReportCheckpointEventResponse>, Status> {
        let event = CheckpointEvent::from_payload(&request.get_ref().event).unwrap();
        self.emit(Event::Checkpoint(event));
        Ok(Response::new(internal::ReportCheckpointEventResponse::default()))
    }

    async fn get_resume_plan(
        &self,
        _: Request<internal::GetResumePlanRequest>,
    ) -> Result<Response<internal::GetResumePlanResponse>, Status> {
        Err(Status::unimplemented("the fake coordinator has no checkpoints"))
    }

    async fn report_surviving_parts(
        &self,
        _: Request<internal::ReportSurvivingPartsRequest>,
    ) -> Result<Response<internal::ReportSurvivingPartsResponse>, Status> {
        Err(Status::unimplemented("the fake coordinator has no checkpoints"))
    }

    async fn offer_interrupted_part(
        &self,
        _: Request<internal::OfferInterruptedPartRequest>,
    ) -> Result<Response<internal::OfferInterruptedPartResponse>, Status> {
        Err(Status::unimplemented("the fake coordinator has no checkpoints"))
    }

    async fn read_checkpoint_part(
        &self,
        _: Request<internal::ReadCheckpointPartRequest>,
    ) -> Result<Response<Self::ReadCheckpointPartStream>, Status> {
        Err(Status::unimplemented("the fake coordinator has no checkpoints"))
    }

    async fn presign_checkpoint_chunk(
        &self,
        _: Request<internal::ReadCheckpointPartRequest>,
    ) -> Result<Response<internal::PresignCheckpointChunkResponse>, Status> {
        Err(Status::unimplemented("the fake coordinator has no bucket"))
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

    async fn pin_packages(
        &self,
        _: Request<yard_proto::internal::PinPackagesRequest>,
    ) -> Result<Response<yard_proto::internal::PinPackagesResponse>, Status> {
        Err(Status::unimplemented("no test has packages"))
    }

    type FetchPackagesStream = Self::FetchTreeStream;

    async fn fetch_packages(
        &self,
        _: Request<yard_proto::internal::FetchPackagesRequest>,
    ) -> Result<Response<Self::FetchPackagesStream>, Status> {
        Err(Status::unimplemented("no test has packages"))
    }

    type FetchUvStream = Self::FetchTreeStream;

    async fn fetch_uv(
        &self,
        request: Request<yard_proto::internal::FetchProgramRequest>,
    ) -> Result<Response<Self::FetchUvStream>, Status> {
        self.fetch_py_spy(request).await
    }

    type FetchPySpyStream = Self::FetchTreeStream;

    async fn fetch_py_spy(
        &self,
        _: Request<yard_proto::internal::FetchProgramRequest>,
    ) -> Result<Response<Self::FetchPySpyStream>, Status> {
        Err(Status::unimplemented("no test needs this call"))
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
        authenticate_node(&request)?;
        self.emit(Event::LogReplicas(request.into_inner().chunks));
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
                authenticate_node(&request)?;
                let request = request.into_inner();
                assert_eq!(request.node, crate::session::node::NODE_NAME);
                // `back` announces that the agent is running again, and leaves the window open.
                let v1::MaintenanceRequest { for_ms: window_ms, back: keeps_window, .. } = request;
                let call = MaintenanceCall { window_ms, keeps_window };
                self.shared.lock().unwrap().maintenance_calls.push(call);
                if self.behavior.lock().unwrap().delays_maintenance_reply {
                    self.delay_maintenance_reply(call).await;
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
    kill_attempts: KillAttemptsRequest -> Changed;
    drain: DrainRequest -> Changed;
    undrain: UndrainRequest -> Changed;
    confirm_dead: ConfirmDeadRequest -> Changed;
    set_notice: SetNoticeRequest -> Changed;
    check: CheckNodeRequest -> Changed;
    forget: ForgetNodeHistoryRequest -> Changed;
    remove: RemoveNodeRequest -> Changed;
    create_join_token: CreateJoinTokenRequest -> CreateJoinTokenResponse;
}
