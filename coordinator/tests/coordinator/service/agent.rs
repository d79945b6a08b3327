//! A fake agent, which implements the agent protocol but starts no processes.

use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use yard_common::Amounts;
use yard_common::ExitCause;
use yard_common::id::{BootId, LeaseId, NodeId, Sequence};
use yard_convert::ToProto;
use yard_convert::wire::Payload;
use yard_core::agent::{
    DesiredAssignment, DesiredPhase, DesiredSet, Exit, Fence, Report, ReportKind,
};
use yard_core::command::{Inventory, SetupId};
use yard_core::lease::Renewal;
use yard_proto::internal::agent_message::Payload as ToCoordinator;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::renew_response::Answer;
use yard_proto::internal::{self, AgentMessage, AssignmentDetailsMessage, CoordinatorMessage};
use yard_runtime::identity::{Identity, KeyWithCsr, Token};

const GIB: u64 = 1 << 30;
/// The arbitrary timestamp that [`FakeAgent::renew`] sends, and that an acknowledgment echoes.
pub(crate) const RENEWAL_SENT_AT_MS: u64 = 77;

/// The agent of a node that has joined the cluster.
pub(crate) struct FakeAgent {
    pub(crate) identity: Identity,
    pub(crate) node: NodeId,
    pub(crate) inventory: Inventory,
    lease_id: LeaseId,
    lease_duration_ms: u64,
    /// The sequence number of the agent's last report.
    pub(crate) last_report_sequence: u64,
    /// The fence of the last desired set that the agent accepted.
    pub(crate) fence: Fence,
    renewal_loops: JoinSet<()>,
}

/// The control stream of an agent.
pub(crate) struct ControlStream {
    outbound: mpsc::Sender<AgentMessage>,
    inbound: Streaming<CoordinatorMessage>,
    sent_batch_count: u64,
}

pub(crate) fn default_inventory(name: &str) -> Inventory {
    Inventory {
        boot_id: BootId::from_u128(1),
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 8 * GIB, disk_bytes: 100 * GIB },
        devices: Vec::new(),
        labels: Vec::new(),
        address: format!("{name}.lan"),
        version: env!("CARGO_PKG_VERSION").into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    }
}

/// Joins the cluster with a token, using a new key and request id.
pub(crate) async fn join(
    cluster: &TestCluster,
    token: &Token,
    name: &str,
) -> Result<FakeAgent, Status> {
    join_with_key(cluster, token, name, (KeyWithCsr::new().unwrap(), request_id())).await
}

/// Like [`join`], but with the given key and request id.
pub(crate) async fn join_with_key(
    cluster: &TestCluster,
    token: &Token,
    name: &str,
    (key, request_id): (KeyWithCsr, bytes::Bytes),
) -> Result<FakeAgent, Status> {
    let (channel, tls) = cluster.anonymous_channel();
    let request = internal::JoinRequest {
        request_id,
        token_id: token.id.to_u128().to_be_bytes().to_vec().into(),
        token_secret: Some(token.secret.reveal().to_string().into()),
        csr_der: key.der().to_vec().into(),
        name: name.into(),
        inventory: default_inventory(name).to_payload().unwrap(),
    };
    let response = AgentServiceClient::new(channel).join(request).await?.into_inner();
    let certificate = &response.certificate.unwrap().chain_der[0];
    let identity = key.into_identity(certificate, tls.pinned_trust().unwrap()).unwrap();
    Ok(FakeAgent {
        identity,
        node: NodeId(response.node_id),
        inventory: default_inventory(name),
        lease_id: LeaseId(response.lease_id),
        lease_duration_ms: response.lease_ms,
        last_report_sequence: 0,
        fence: Fence::NONE,
        renewal_loops: JoinSet::new(),
    })
}

impl FakeAgent {
    /// Joins the cluster with a new token, and starts renewing the node's lease.
    pub(crate) async fn join_and_keep_alive(cluster: &TestCluster, name: &str) -> FakeAgent {
        let token = cluster.admin().create_join_token().await;
        let mut agent = join(cluster, &token, name).await.unwrap();
        agent.start_renewing_lease(cluster);
        agent
    }

    /// Renews the node's lease in the background until the agent is dropped.
    pub(crate) fn start_renewing_lease(&mut self, cluster: &TestCluster) {
        let mut client = AgentServiceClient::new(cluster.channel(&self.identity));
        let renewal = Renewal {
            node: self.node,
            lease: self.lease_id,
            sent_at_ms: 1,
            lease_ms: self.lease_duration_ms,
        };
        let payload = renewal.to_payload().unwrap();
        self.renewal_loops.spawn(async move {
            loop {
                let request = internal::RenewRequest { renewal: payload.clone(), interval_ms: 0 };
                // Ignore errors: renewals fail while the coordinator restarts.
                let _ = client.renew(request).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
    }

    /// Sends one renewal for the given lease id, which need not be the node's current one.
    pub(crate) async fn renew(&self, cluster: &TestCluster, lease_id: u64) -> Answer {
        let lease = LeaseId(lease_id);
        let renewal = Renewal {
            node: self.node,
            lease,
            sent_at_ms: RENEWAL_SENT_AT_MS,
            lease_ms: self.lease_duration_ms,
        };
        let request =
            internal::RenewRequest { renewal: renewal.to_payload().unwrap(), interval_ms: 0 };
        self.client(cluster).renew(request).await.unwrap().into_inner().answer.unwrap()
    }

    pub(crate) fn client(&self, cluster: &TestCluster) -> AgentServiceClient<Channel> {
        AgentServiceClient::new(cluster.channel(&self.identity))
    }

    /// Opens a control stream, and sends `Hello`.
    pub(crate) async fn connect(&self, cluster: &TestCluster) -> ControlStream {
        self.connect_with_first_message(cluster, self.hello(SetupId::default())).await
    }

    /// The agent's `Hello` message. `known_setup` is the version of its pool's setup script that
    /// the agent already has.
    pub(crate) fn hello(&self, known_setup: SetupId) -> ToCoordinator {
        ToCoordinator::Hello(internal::Hello {
            inventory: self.inventory.to_payload().unwrap(),
            fence: self.fence.to_payload().unwrap(),
            held_lease_id: Some(self.lease_id.0),
            sent_batch_count: 0,
            agent_version: env!("CARGO_PKG_VERSION").into(),
            setup: Some(known_setup.to_proto()),
            relay_member_id: None,
            reads_packed_gang: true,
            full_inventory: None,
            unabridged_inventory: None,
            previous_stream_error: String::new(),
        })
    }

    /// Opens a control stream, and sends `first_message` on it.
    pub(crate) async fn connect_with_first_message(
        &self,
        cluster: &TestCluster,
        first_message: ToCoordinator,
    ) -> ControlStream {
        let (outbound, outbound_rx) = mpsc::channel(16);
        outbound.send(AgentMessage { payload: Some(first_message) }).await.unwrap();
        let stream = self.client(cluster).control(ReceiverStream::new(outbound_rx)).await.unwrap();
        ControlStream { outbound, inbound: stream.into_inner(), sent_batch_count: 0 }
    }

    /// The node's inventory in the coordinator's state.
    pub(crate) fn stored_inventory(&self, cluster: &TestCluster) -> Inventory {
        let (_, state) = cluster.handle.raft().state();
        Inventory::clone(&state.nodes[self.node].inventory)
    }

    fn next_report(&mut self, assignment: &DesiredAssignment, kind: ReportKind) -> Report {
        self.last_report_sequence += 1;
        Report { sequence: Sequence(self.last_report_sequence), assignment: assignment.id, kind }
    }

    /// Builds the reports of a single-node assignment that starts, exits with `cause`, and is
    /// reaped. This advances `last_report_sequence`.
    pub(crate) fn reports_of_complete_run(
        &mut self,
        assignment: &DesiredAssignment,
        cause: ExitCause,
    ) -> Vec<Report> {
        assert_eq!(assignment.phase, DesiredPhase::Run);
        // Each link of the assignment's chain is a range of tasks, and gets its own exit.
        let exit_of_link = |link| Exit { link, cause, actual_status: None, rank: Some(0) };
        let exits = assignment.chain.0.iter().copied().map(exit_of_link).collect();
        vec![
            self.next_report(assignment, ReportKind::Started(assignment.chain.clone())),
            self.next_report(assignment, ReportKind::Exited(exits)),
            self.next_report(assignment, ReportKind::Reaped),
        ]
    }
}

impl ControlStream {
    pub(crate) async fn send(&mut self, message: ToCoordinator) {
        self.outbound.send(AgentMessage { payload: Some(message) }).await.unwrap();
    }

    /// Makes the coordinator store the inventory of the `Hello`. The coordinator does that only
    /// once a second message arrives, which a real agent sends after the `Welcome`. This function
    /// simply repeats the `Hello`.
    pub(crate) async fn confirm_inventory(&mut self, agent: &FakeAgent) {
        self.send(agent.hello(SetupId::default())).await;
    }

    /// Pings until the coordinator's state has the agent's inventory.
    pub(crate) async fn wait_until_inventory_is_stored(
        &mut self,
        agent: &FakeAgent,
        cluster: &TestCluster,
    ) {
        let wait_until_stored = async {
            while agent.stored_inventory(cluster) != agent.inventory {
                self.ping(agent).await;
            }
        };
        timeout(TEST_TIMEOUT, wait_until_stored).await.expect("the inventory is stored");
    }

    /// Sends a ping, and waits for the pong, which shows that the coordinator has processed all
    /// earlier messages.
    pub(crate) async fn ping(&mut self, agent: &FakeAgent) {
        let fence = agent.fence.to_payload().unwrap();
        let held_lease_id = Some(agent.lease_id.0);
        self.send(ToCoordinator::Ping(internal::Ping {
            held_lease_id,
            sent_batch_count: self.sent_batch_count,
            fence,
        }))
        .await;
        loop {
            match self.receive().await {
                Some(ToAgent::Pong(_)) => return,
                Some(_) => {}
                None => panic!("the stream ended"),
            }
        }
    }

    /// Sends reports as the next batch.
    pub(crate) async fn send_reports(&mut self, reports: &Vec<Report>) {
        self.sent_batch_count += 1;
        self.send_report_batch(self.sent_batch_count, reports).await;
    }

    /// Sends reports with an explicit batch number.
    pub(crate) async fn send_report_batch(&mut self, batch_number: u64, reports: &Vec<Report>) {
        let payload = reports.to_payload().unwrap();
        self.send(ToCoordinator::Reports(internal::ReportBatch { batch_number, payload })).await;
    }

    /// Receives the next message, or `None` if the stream has closed.
    pub(crate) async fn receive(&mut self) -> Option<ToAgent> {
        let result = timeout(TEST_TIMEOUT, self.inbound.message()).await.unwrap();
        result.ok().flatten().map(|message| message.payload.unwrap())
    }

    pub(crate) async fn expect_welcome(&mut self) -> internal::Welcome {
        match self.receive().await {
            Some(ToAgent::Welcome(welcome)) => welcome,
            other => panic!("{other:?} instead of a welcome"),
        }
    }

    /// Waits for the next non-empty desired set. Returns it with the details (launch spec, job name
    /// and owner) of the assignments that are new on this stream.
    pub(crate) async fn wait_for_assignments(
        &mut self,
    ) -> (DesiredSet, Vec<AssignmentDetailsMessage>) {
        loop {
            match self.receive().await {
                Some(ToAgent::Desired(message)) => {
                    let desired = DesiredSet::from_payload(&message.payload).unwrap();
                    if !desired.assignments.is_empty() {
                        return (desired, message.details);
                    }
                }
                Some(ToAgent::Goodbye(goodbye)) => panic!("{goodbye:?}"),
                Some(_) => {}
                None => panic!("the stream ended"),
            }
        }
    }

    /// Waits until all reports up to this sequence number are acknowledged.
    pub(crate) async fn wait_for_ack(&mut self, sequence: u64) {
        loop {
            match self.receive().await {
                Some(ToAgent::ReportAck(ack)) if ack.sequence >= sequence => return,
                Some(ToAgent::Goodbye(goodbye)) => panic!("{goodbye:?}"),
                Some(_) => {}
                None => panic!("the stream ended"),
            }
        }
    }

    /// Closes the stream, and waits until the coordinator has closed its side. Returns the
    /// coordinator's messages that the test has not read yet.
    pub(crate) async fn close(self) -> Vec<ToAgent> {
        let ControlStream { outbound, mut inbound, .. } = self;
        drop(outbound);
        let mut messages = Vec::new();
        while let Ok(Some(message)) = timeout(TEST_TIMEOUT, inbound.message()).await.unwrap() {
            messages.extend(message.payload);
        }
        messages
    }

    /// Waits for `Goodbye`, and returns its reason.
    pub(crate) async fn wait_for_goodbye(&mut self) -> String {
        loop {
            match self.receive().await {
                Some(ToAgent::Goodbye(goodbye)) => {
                    assert!(self.receive().await.is_none(), "a goodbye is the last message");
                    return goodbye.reason;
                }
                Some(_) => {}
                None => panic!("the stream ended without a goodbye"),
            }
        }
    }
}
