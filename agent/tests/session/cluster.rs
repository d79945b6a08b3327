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
use yard_proto::internal::coordinator_message::What as ToAgent;
use yard_proto::internal::member_data::What as DataRequest;
use yard_proto::internal::{AgentData, DataCall, Hello, Reported};
use yard_proto::v1::node_service_server::NodeServiceServer;
use yard_runtime::identity::{Authority, KeyRequest, Principal, Token, TokenKind};
use yard_runtime::tls::{Admit, Incoming, ServerTls};

/// The timeout of every wait. It only detects hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// A certificate lifetime that outlasts every test.
pub(crate) const LONG_MS: u64 = 30 * 24 * 3_600_000;

pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// The fake coordinators, and the events that they record.
pub(crate) struct Cluster {
    pub(crate) shared: Arc<Mutex<SharedState>>,
    pub(crate) behaviors: BTreeMap<u64, Arc<Mutex<Behavior>>>,
    pub(crate) events: mpsc::UnboundedReceiver<Event>,
    _servers: JoinSet<()>,
}

impl Cluster {
    /// Starts coordinators with the ids 1 to `count`.
    pub(crate) async fn start(count: u64) -> Cluster {
        let authority = Authority::create(ClusterId::from_u128(rand::random()), wall_ms()).unwrap();
        let trust = authority.trust().clone();
        let shared = SharedState {
            authority,
            members: Vec::new(),
            tokens: BTreeMap::new(),
            nodes: BTreeMap::new(),
            maintenance: Vec::new(),
            join_replies_to_drop: 0,
            certificate_lifetime_ms: LONG_MS,
            clock_ahead_ms: 0,
            members_in_join_reply: usize::MAX,
        };
        let shared = Arc::new(Mutex::new(shared));
        let (events_tx, events) = mpsc::unbounded_channel();
        let mut behaviors = BTreeMap::new();
        let mut servers = JoinSet::new();
        for id in 1..=count {
            let key = KeyRequest::new().unwrap();
            let principal = Principal::Member(MemberId(id));
            let names = ["localhost".to_string()];
            let issued = shared.lock().unwrap().authority.issue(
                key.der(),
                principal,
                &names,
                wall_ms(),
                LONG_MS,
            );
            let identity = key.complete(&issued.unwrap().certificate, trust.clone()).unwrap();
            let tls = ServerTls::new(&identity, Admit::Anyone).unwrap();
            let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
            let incoming = Incoming::bind(any_port, tls).await.unwrap();
            let address = incoming.local_addr().unwrap().to_string();
            shared.lock().unwrap().members.push((id, address));
            let behavior = Arc::new(Mutex::new(Behavior::default()));
            behaviors.insert(id, behavior.clone());
            let member =
                FakeCoordinator { id, shared: shared.clone(), behavior, events: events_tx.clone() };
            let server = Server::builder()
                .add_service(AgentServiceServer::new(member.clone()))
                .add_service(NodeServiceServer::new(member))
                .serve_with_incoming(incoming);
            servers.spawn(async move { server.await.unwrap() });
        }
        Cluster { shared, behaviors, events, _servers: servers }
    }

    /// A single-use join token.
    pub(crate) fn token(&self) -> Token {
        let mut shared = self.shared.lock().unwrap();
        let token = Token::mint(TokenKind::Join, shared.authority.trust().fingerprint());
        shared.tokens.insert(token.id, token.secret.sha256());
        token
    }

    pub(crate) fn address(&self, id: u64) -> String {
        let shared = self.shared.lock().unwrap();
        shared.members.iter().find(|(member, _)| *member == id).unwrap().1.clone()
    }

    /// The next event for which `pick` returns a value. Skips other events.
    pub(crate) async fn next<T>(&mut self, mut pick: impl FnMut(Event) -> Option<T>) -> T {
        let picked = async {
            loop {
                if let Some(picked) = pick(self.events.recv().await.unwrap()) {
                    return picked;
                }
            }
        };
        timeout(TIMEOUT, picked).await.expect("it happens in time")
    }

    /// The next `Hello` of an agent, with the id of the coordinator that received it.
    pub(crate) async fn hello(&mut self) -> (u64, Hello) {
        self.next(|event| match event {
            Event::Hello(member, hello, _) => Some((member, *hello)),
            _ => None,
        })
        .await
    }

    /// Sends a message on a coordinator's current control stream.
    pub(crate) async fn send(&self, member: u64, what: ToAgent) {
        let out = self.behaviors[&member].lock().unwrap().out.clone().unwrap();
        out.send(Ok(coordinator_message(what))).await.unwrap();
    }

    /// Breaks a coordinator's current control stream without a `Goodbye`.
    pub(crate) async fn drop_stream(&self, member: u64) {
        let out = self.behaviors[&member].lock().unwrap().out.take().unwrap();
        out.send(Err(tonic::Status::unavailable("cut"))).await.unwrap();
    }

    /// Receives batches of reports until `is_last` matches one, and acknowledges them if requested.
    /// Returns each report with its batch number.
    pub(crate) async fn reports(
        &mut self,
        acknowledge: bool,
        mut is_last: impl FnMut(&Report) -> bool,
    ) -> Vec<(u64, Report)> {
        let mut reports: Vec<(u64, Report)> = Vec::new();
        loop {
            let (member, nth, batch) = self
                .next(|event| match event {
                    Event::Reports(member, nth, batch) => Some((member, nth, batch)),
                    _ => None,
                })
                .await;
            let done = batch.iter().any(&mut is_last);
            let Sequence(sequence) = batch.last().unwrap().sequence;
            reports.extend(batch.into_iter().map(|report| (nth, report)));
            if acknowledge {
                self.send(member, ToAgent::Reported(Reported { sequence })).await;
            }
            if done {
                return reports;
            }
        }
    }

    /// Makes a data call through a coordinator, and returns the agent's messages, the ticket first.
    pub(crate) async fn request_data(&mut self, member: u64, want: DataRequest) -> Vec<AgentData> {
        self.start_data_call(member, want).await;
        self.data_responses().await
    }

    /// Starts a data call. [`Cluster::data_responses`] collects the responses.
    pub(crate) async fn start_data_call(&mut self, member: u64, want: DataRequest) {
        self.start_data_call_as(1, member, want).await;
    }

    /// Starts a data call on behalf of a specific user.
    pub(crate) async fn start_data_call_as(&mut self, user: u32, member: u64, want: DataRequest) {
        self.behaviors[&member].lock().unwrap().want = Some(want);
        let ticket = b"ticket".as_slice().into();
        let address = self.address(member);
        let call =
            DataCall { ticket, address, member_id: member, user_id: Some(user), is_small: false };
        self.send(member, ToAgent::DataCall(call)).await;
    }

    /// The agent's next data messages, up to the end of the call.
    pub(crate) async fn data_responses(&mut self) -> Vec<AgentData> {
        let mut responses = Vec::new();
        loop {
            use yard_proto::internal::agent_data::What;
            let data = self.next(|event| match event {
                Event::Data(data) => Some(*data),
                _ => None,
            });
            let data = data.await;
            let is_last = matches!(data.what, Some(What::End(_) | What::Error(_)));
            responses.push(data);
            if is_last {
                return responses;
            }
        }
    }
}
