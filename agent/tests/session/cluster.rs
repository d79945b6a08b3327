//! A cluster of fake coordinators that share their certificate authority.

use crate::session::fake_coordinator::{
    Behavior, Event, FakeCoordinator, SharedState, coordinator_message,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Server;
use yard_common::id::{ClusterId, MemberId, Sequence};
use yard_core::agent::Report;
use yard_proto::internal::agent_service_server::AgentServiceServer;
use yard_proto::internal::coordinator_data_message::Payload as DataRequest;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{AgentDataMessage, DataCall, Hello, ReportAck};
use yard_proto::v1::node_service_server::NodeServiceServer;
use yard_runtime::identity::{Authority, KeyWithCsr, Principal, Token, TokenKind};
use yard_runtime::tls::{ClientPolicy, Incoming, ServerTls};

/// The timeout of every wait. It only detects hangs.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A certificate lifetime that outlasts every test.
pub(crate) const LONG_CERTIFICATE_LIFETIME_MS: u64 = 30 * 24 * 3_600_000;

pub(crate) fn now_wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// The fake coordinators, and the events that they record.
pub(crate) struct FakeCluster {
    pub(crate) shared_state: Arc<Mutex<SharedState>>,
    /// Each coordinator's behavior, current control stream and pending data request, by its id.
    pub(crate) behaviors: BTreeMap<u64, Arc<Mutex<Behavior>>>,
    pub(crate) event_rx: mpsc::UnboundedReceiver<Event>,
    _servers: JoinSet<()>,
}

impl FakeCluster {
    /// Starts coordinators with the ids 1 to `coordinator_count`.
    pub(crate) async fn start(coordinator_count: u64) -> FakeCluster {
        let authority =
            Authority::create(ClusterId::from_u128(rand::random()), now_wall_ms()).unwrap();
        let trust = authority.trust().clone();
        let shared_state = SharedState {
            authority,
            coordinators: Vec::new(),
            unused_tokens: BTreeMap::new(),
            node_ids: BTreeMap::new(),
            maintenance_calls: Vec::new(),
            join_replies_to_drop: 0,
            certificate_lifetime_ms: LONG_CERTIFICATE_LIFETIME_MS,
            clock_ahead_ms: 0,
            join_reply_coordinators_max: usize::MAX,
        };
        let shared_state = Arc::new(Mutex::new(shared_state));
        let (event_tx, event_rx) = mpsc::unbounded_channel();
        let mut behaviors = BTreeMap::new();
        let mut servers = JoinSet::new();
        for id in 1..=coordinator_count {
            let key_with_csr = KeyWithCsr::new().unwrap();
            let principal = Principal::Member(MemberId(id));
            let dns_names = ["localhost".to_string()];
            let issue_result = shared_state.lock().unwrap().authority.issue(
                key_with_csr.der(),
                principal,
                &dns_names,
                now_wall_ms(),
                LONG_CERTIFICATE_LIFETIME_MS,
            );
            let identity = key_with_csr
                .into_identity(&issue_result.unwrap().certificate, trust.clone())
                .unwrap();
            let tls = ServerTls::new(&identity, ClientPolicy::AllowUnauthenticated).unwrap();
            let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
            let incoming = Incoming::bind(any_port, tls).await.unwrap();
            let address = incoming.local_addr().unwrap().to_string();
            shared_state.lock().unwrap().coordinators.push((id, address));
            let behavior = Arc::new(Mutex::new(Behavior::default()));
            behaviors.insert(id, behavior.clone());
            let coordinator = FakeCoordinator {
                id,
                shared: shared_state.clone(),
                behavior,
                event_tx: event_tx.clone(),
            };
            let server = Server::builder()
                .add_service(AgentServiceServer::new(coordinator.clone()))
                .add_service(NodeServiceServer::new(coordinator))
                .serve_with_incoming(incoming);
            servers.spawn(async move { server.await.unwrap() });
        }
        FakeCluster { shared_state, behaviors, event_rx, _servers: servers }
    }

    /// Creates a single-use join token.
    pub(crate) fn create_join_token(&self) -> Token {
        let mut shared = self.shared_state.lock().unwrap();
        let token = Token::mint(TokenKind::Join, shared.authority.trust().fingerprint());
        shared.unused_tokens.insert(token.id, token.secret.sha256());
        token
    }

    pub(crate) fn address(&self, coordinator_id: u64) -> String {
        let shared = self.shared_state.lock().unwrap();
        let (_, address) =
            shared.coordinators.iter().find(|(id, _)| *id == coordinator_id).unwrap();
        address.clone()
    }

    /// Waits for the next event for which `extract` returns a value, and discards earlier events.
    pub(crate) async fn wait_for_event<T>(
        &mut self,
        mut extract: impl FnMut(Event) -> Option<T>,
    ) -> T {
        let first_match = async {
            loop {
                if let Some(value) = extract(self.event_rx.recv().await.unwrap()) {
                    return value;
                }
            }
        };
        timeout(WAIT_TIMEOUT, first_match).await.expect("the event occurs in time")
    }

    /// Waits for the next `Hello` of an agent. Returns it with the id of the coordinator that
    /// received it.
    pub(crate) async fn wait_for_hello(&mut self) -> (u64, Hello) {
        self.wait_for_event(|event| match event {
            Event::Hello { coordinator_id, hello, .. } => Some((coordinator_id, *hello)),
            _ => None,
        })
        .await
    }

    /// Waits until an agent opens a control stream, and returns the id of that coordinator.
    pub(crate) async fn wait_for_connection(&mut self) -> u64 {
        let (coordinator_id, _) = self.wait_for_hello().await;
        coordinator_id
    }

    /// Sends a message on a coordinator's current control stream.
    pub(crate) async fn send_to_agent(&self, coordinator_id: u64, message: ToAgent) {
        let control_tx =
            self.behaviors[&coordinator_id].lock().unwrap().control_tx.clone().unwrap();
        control_tx.send(Ok(coordinator_message(message))).await.unwrap();
    }

    /// Breaks a coordinator's current control stream without a `Goodbye`.
    pub(crate) async fn break_control_stream(&self, coordinator_id: u64) {
        let control_tx = self.behaviors[&coordinator_id].lock().unwrap().control_tx.take().unwrap();
        control_tx.send(Err(tonic::Status::unavailable("cut"))).await.unwrap();
    }

    /// Receives and acknowledges batches of reports, until `is_last` matches a report.
    pub(crate) async fn acknowledge_reports_until(
        &mut self,
        is_last: impl FnMut(&Report) -> bool,
    ) -> Vec<Report> {
        let should_acknowledge = true;
        let numbered_reports = self.receive_reports_until(should_acknowledge, is_last).await;
        numbered_reports.into_iter().map(|(_, report)| report).collect()
    }

    /// Receives batches of reports until `is_last` matches a report. Returns each report with the
    /// number of its batch.
    pub(crate) async fn receive_reports_until(
        &mut self,
        should_acknowledge: bool,
        mut is_last: impl FnMut(&Report) -> bool,
    ) -> Vec<(u64, Report)> {
        let mut numbered_reports: Vec<(u64, Report)> = Vec::new();
        loop {
            let (coordinator_id, batch_number, batch) = self
                .wait_for_event(|event| match event {
                    Event::Reports { coordinator_id, batch_number, batch } => {
                        Some((coordinator_id, batch_number, batch))
                    }
                    _ => None,
                })
                .await;
            let is_last_batch = batch.iter().any(&mut is_last);
            let Sequence(sequence) = batch.last().unwrap().sequence;
            numbered_reports.extend(batch.into_iter().map(|report| (batch_number, report)));
            if should_acknowledge {
                self.send_to_agent(coordinator_id, ToAgent::ReportAck(ReportAck { sequence }))
                    .await;
            }
            if is_last_batch {
                return numbered_reports;
            }
        }
    }

    /// Makes a data call (a request for logs, files or an exec session) through a coordinator, and
    /// returns the agent's messages. The first one echoes the call's ticket, a token that
    /// identifies the call.
    pub(crate) async fn request_data(
        &mut self,
        coordinator_id: u64,
        request: DataRequest,
    ) -> Vec<AgentDataMessage> {
        self.start_data_call(coordinator_id, request).await;
        self.collect_data_responses().await
    }

    /// Starts a data call for user 1. Use [`FakeCluster::collect_data_responses`] to receive the
    /// responses.
    pub(crate) async fn start_data_call(&mut self, coordinator_id: u64, request: DataRequest) {
        let user_id = 1;
        self.start_data_call_as(user_id, coordinator_id, request).await;
    }

    /// Starts a data call on behalf of a specific user.
    pub(crate) async fn start_data_call_as(
        &mut self,
        user_id: u32,
        coordinator_id: u64,
        request: DataRequest,
    ) {
        self.behaviors[&coordinator_id].lock().unwrap().next_data_request = Some(request);
        let ticket = b"ticket".as_slice().into();
        let address = self.address(coordinator_id);
        let call = DataCall {
            ticket,
            address,
            member_id: coordinator_id,
            user_id: Some(user_id),
            has_small_response: false,
        };
        self.send_to_agent(coordinator_id, ToAgent::DataCall(call)).await;
    }

    /// Collects the agent's next data messages, up to the end of the call.
    pub(crate) async fn collect_data_responses(&mut self) -> Vec<AgentDataMessage> {
        let mut responses = Vec::new();
        loop {
            use yard_proto::internal::agent_data_message::Payload as DataResponse;
            let response = self
                .wait_for_event(|event| match event {
                    Event::DataResponse(response) => Some(*response),
                    _ => None,
                })
                .await;
            let is_last =
                matches!(response.payload, Some(DataResponse::End(_) | DataResponse::Error(_)));
            responses.push(response);
            if is_last {
                return responses;
            }
        }
    }
}
