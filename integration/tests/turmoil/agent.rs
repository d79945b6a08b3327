//! A fake agent of a node with GPUs. It speaks the real protocol but runs no processes: it reports
//! when ranks would have started and exited, and records which attempt uses each GPU.

use super::client::now_ms;
use super::initial_cluster::{
    COORDINATOR_PORT, MEMBER_COUNT, coordinator_address, coordinator_host,
};
use super::net::{self, Connections};
use super::shared_state::SharedState;
use crate::seeded_rng::SeededRng;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, LeaseId, NodeId, Sequence};
use yard_common::{Amounts, Bytes, ExitCause};
use yard_convert::wire::Payload;
use yard_core::agent::{
    AssignmentId, Chain, DesiredAssignment, DesiredPhase, DesiredSet, Exit, Fence, Report,
    ReportKind,
};
use yard_core::command::Inventory;
use yard_core::lease::{LeaseTimes, Renewal, RenewalRefusal};
use yard_integration::model::Gpu;
use yard_integration::objects::GpuEvent;
use yard_proto::internal::agent_message::Payload as AgentMessageKind;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::coordinator_message::Payload as CoordinatorMessageKind;
use yard_proto::internal::renew_response::Answer;
use yard_proto::internal::{self, AgentMessage, CoordinatorMessage};
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel_over};

/// The number of GPUs on each node.
pub(crate) const GPU_COUNT: u32 = 2;
const PING_INTERVAL: Duration = Duration::from_millis(1_000);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// How long the agent waits for a connection or a message before it tries another coordinator.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// After this many failed renewals in a row, the agent reconnects to that coordinator.
const RENEW_FAILURES_MAX: u32 = 3;

/// The inventory of a fake node.
pub(crate) fn inventory(node: u32) -> Inventory {
    let gpu_device = |index| GpuDevice {
        uuid: format!("gpu-{node}-{index}"),
        model: "h100".into(),
        memory: Bytes(80 << 30),
        mig: None,
        healthy: true,
    };
    Inventory {
        boot_id: BootId::from_u128(u128::from(node) + 1),
        amounts: Amounts { cpu_milli: 16_000, memory_bytes: 64 << 30, disk_bytes: 100 << 30 },
        devices: (0..GPU_COUNT).map(gpu_device).collect(),
        labels: Vec::new(),
        address: format!("n{node}.lan"),
        version: env!("CARGO_PKG_VERSION").into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    }
}

/// The state of an assignment on this node.
enum AssignmentState {
    /// The ranks are running, and exit successfully at `exit_at`.
    Running { chain: Chain, gpus: Vec<Gpu>, exit_at: Instant },
    /// The ranks have exited, or never started.
    Finished,
}

/// The fake agent of one node.
pub(crate) struct FakeAgent {
    node: u32,
    rng: SeededRng,
    shared: SharedState,
    connector: Connector,
    /// The id of the node's lease, which the control stream and the renewal loop share.
    lease_id: Arc<AtomicU64>,
    fence: Fence,
    assignments: BTreeMap<AssignmentId, AssignmentState>,
    /// The UUIDs of each assignment's GPUs, as the leader sent them. The key is the allocation id
    /// and the assignment's `group_index`, which together identify it.
    gpu_uuids: BTreeMap<(u64, u32), Vec<String>>,
    /// The reports that no leader has acknowledged yet.
    unacked_reports: Vec<Report>,
    last_report_sequence: u64,
}

/// Opens connections to coordinators.
#[derive(Clone)]
struct Connector {
    tls: Arc<ClientTls>,
    connections: Connections,
}

impl Connector {
    fn client(&self, member: u64) -> AgentServiceClient<Channel> {
        let connections = self.connections.clone();
        let dial = move |host, port| net::dial(host, port, connections.clone());
        let expected_server = ExpectedServer::Any(PrincipalKind::Member);
        AgentServiceClient::new(
            channel_over(&coordinator_address(member), &self.tls, expected_server, dial).unwrap(),
        )
    }
}

/// An open control stream.
struct ControlStream {
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: tonic::Streaming<CoordinatorMessage>,
    /// The number of report batches that were sent on this stream.
    batches_sent: u64,
    /// The sequence number of the last report that was sent on this stream.
    last_sent_sequence: u64,
}

impl FakeAgent {
    pub(crate) fn new(node: u32, seed: u64, identity: &Identity, shared: SharedState) -> FakeAgent {
        let connections = Connections::new(shared.trace.clone());
        FakeAgent {
            node,
            rng: SeededRng::new(seed, &format!("agent {node}")),
            connector: Connector { tls: ClientTls::new(identity).unwrap(), connections },
            shared,
            lease_id: Arc::new(AtomicU64::new(1)),
            fence: Fence::NONE,
            assignments: BTreeMap::new(),
            gpu_uuids: BTreeMap::new(),
            unacked_reports: Vec::new(),
            last_report_sequence: 0,
        }
    }

    /// Runs until the simulation ends.
    pub(crate) async fn run(mut self) -> turmoil::Result {
        let renewal_loop =
            renew_lease_forever(self.node, self.connector.clone(), Arc::clone(&self.lease_id));
        tokio::select! {
            () = renewal_loop => unreachable!("the loop never ends"),
            () = self.run_control_streams() => unreachable!("the loop never ends"),
        }
    }

    /// Keeps a control stream open. Whenever it ends, connects to the leader that the coordinator
    /// named, or else to the next coordinator.
    async fn run_control_streams(&mut self) {
        let mut member = u64::from(self.node) % MEMBER_COUNT + 1;
        loop {
            let leader_address = match timeout(RECEIVE_TIMEOUT, self.connect(member)).await {
                Ok(Ok(stream)) => self.serve_stream(stream).await,
                Ok(Err(_)) | Err(_) => None,
            };
            let leader_id = (1..=MEMBER_COUNT).find(|id| {
                leader_address == Some(format!("{}:{COORDINATOR_PORT}", coordinator_host(*id)))
            });
            member = leader_id.unwrap_or(member % MEMBER_COUNT + 1);
            sleep(Duration::from_millis(self.rng.in_range(20, 150))).await;
            self.finish_due_assignments();
        }
    }

    async fn connect(&self, member: u64) -> Result<ControlStream, tonic::Status> {
        let (outgoing, outgoing_rx) = mpsc::channel(64);
        let hello = internal::Hello {
            inventory: inventory(self.node).to_payload().unwrap(),
            fence: self.fence.to_payload().unwrap(),
            held_lease_id: Some(self.lease_id.load(Ordering::Relaxed)),
            sent_batch_count: 0,
            agent_version: env!("CARGO_PKG_VERSION").into(),
            setup: None,
            relay_member_id: None,
            reads_packed_gang: true,
            full_inventory: None,
            unabridged_inventory: None,
            previous_stream_error: String::new(),
        };
        let hello = AgentMessage { payload: Some(AgentMessageKind::Hello(hello)) };
        outgoing.try_send(hello).expect("the channel is empty");
        let mut client = self.connector.client(member);
        let incoming = client.control(ReceiverStream::new(outgoing_rx)).await?.into_inner();
        Ok(ControlStream { outgoing, incoming, batches_sent: 0, last_sent_sequence: 0 })
    }

    /// Serves one control stream until it ends. Returns the leader's address, if the coordinator
    /// named one.
    async fn serve_stream(&mut self, mut stream: ControlStream) -> Option<String> {
        let mut ping_interval = interval(PING_INTERVAL);
        let mut last_message_at = Instant::now();
        let mut has_received_welcome = false;
        loop {
            self.finish_due_assignments();
            if has_received_welcome {
                self.send_new_reports(&mut stream)?;
            }
            let wake_at = self.next_exit_at().unwrap_or(Instant::now() + PING_INTERVAL);
            tokio::select! {
                biased;
                message = stream.incoming.message() => {
                    last_message_at = Instant::now();
                    match message.ok()??.payload? {
                        CoordinatorMessageKind::Welcome(_) => has_received_welcome = true,
                        CoordinatorMessageKind::Desired(desired) => self.apply_desired_set(desired),
                        CoordinatorMessageKind::ReportAck(ack) => {
                            self.unacked_reports.retain(|report| report.sequence.0 > ack.sequence);
                        }
                        CoordinatorMessageKind::Goodbye(goodbye) => {
                            return goodbye.leader.map(|leader| leader.address);
                        }
                        CoordinatorMessageKind::DataCall(_)
                        | CoordinatorMessageKind::FileServer(_)
                        | CoordinatorMessageKind::PreloadImages(_)
                        | CoordinatorMessageKind::ArbiterTerms(_)
                        | CoordinatorMessageKind::Evacuate(_)
                        | CoordinatorMessageKind::Members(_)
                        | CoordinatorMessageKind::Pong(_)
                        | CoordinatorMessageKind::CheckpointWork(_)
                        | CoordinatorMessageKind::SpareAssignments(_)
                        | CoordinatorMessageKind::Setup(_) => (),
                    }
                }
                _ = ping_interval.tick() => {
                    if last_message_at.elapsed() > RECEIVE_TIMEOUT {
                        return None;
                    }
                    let held_lease_id = Some(self.lease_id.load(Ordering::Relaxed));
                    let fence = self.fence.to_payload().unwrap();
                    let sent_batch_count = stream.batches_sent;
                    let ping = internal::Ping { held_lease_id, sent_batch_count, fence };
                    stream.send(AgentMessageKind::Ping(ping))?;
                }
                () = sleep_until(wake_at) => (),
            }
        }
    }

    /// Sends the reports that were not yet sent on this stream. Returns `None` if sending failed.
    fn send_new_reports(&mut self, stream: &mut ControlStream) -> Option<()> {
        let unsent_reports = self
            .unacked_reports
            .iter()
            .filter(|report| report.sequence.0 > stream.last_sent_sequence);
        let unsent_reports: Vec<Report> = unsent_reports.cloned().collect();
        let Some(newest_report) = unsent_reports.last() else { return Some(()) };
        stream.last_sent_sequence = newest_report.sequence.0;
        stream.batches_sent += 1;
        let batch_number = stream.batches_sent;
        let payload = unsent_reports.to_payload().unwrap();
        stream.send(AgentMessageKind::Reports(internal::ReportBatch { batch_number, payload }))
    }

    fn queue_report(&mut self, assignment: AssignmentId, kind: ReportKind) {
        self.last_report_sequence += 1;
        self.unacked_reports.push(Report {
            sequence: Sequence(self.last_report_sequence),
            assignment,
            kind,
        });
    }

    /// Applies a desired set, if its fence is newer than the current one.
    fn apply_desired_set(&mut self, message: internal::DesiredSetUpdate) {
        for detail in message.details {
            self.gpu_uuids.insert((detail.allocation_id, detail.group_index), detail.gpu_uuids);
        }
        let desired = DesiredSet::from_payload(&message.payload).unwrap();
        if desired.fence <= self.fence {
            return;
        }
        self.fence = desired.fence;
        self.lease_id.fetch_max(desired.lease.0, Ordering::Relaxed);
        for assignment in &desired.assignments {
            self.apply_assignment(assignment);
        }
        // Release the assignments that are no longer in the desired set.
        let is_desired =
            |id: &AssignmentId| desired.assignments.iter().any(|assignment| assignment.id == *id);
        let released_ids: Vec<_> =
            self.assignments.keys().filter(|id| !is_desired(id)).copied().collect();
        for id in released_ids {
            if let Some(AssignmentState::Running { gpus, .. }) = self.assignments.remove(&id) {
                self.record_gpu_events(&gpus, GpuEvent::Freed(id.allocation.0));
            }
        }
    }

    fn apply_assignment(&mut self, assignment: &DesiredAssignment) {
        let id = assignment.id;
        let chain = assignment.chain.clone();
        match (self.assignments.get(&id), assignment.phase) {
            (None, DesiredPhase::Run) => {
                let gpus = self.gpus_of(id);
                self.record_gpu_events(&gpus, GpuEvent::Allocated(id.allocation.0));
                self.queue_report(id, ReportKind::Started(chain.clone()));
                let exit_at = Instant::now() + Duration::from_millis(self.rng.in_range(20, 600));
                self.assignments.insert(id, AssignmentState::Running { chain, gpus, exit_at });
            }
            (None, DesiredPhase::Stop { .. }) => {
                // `Recalled` reports that the tasks were withdrawn before they started.
                self.queue_report(id, ReportKind::Recalled(chain));
                self.queue_report(id, ReportKind::Reaped);
                self.assignments.insert(id, AssignmentState::Finished);
            }
            (Some(AssignmentState::Running { .. }), DesiredPhase::Stop { cause, .. }) => {
                self.finish_assignment(id, cause)
            }
            (None, DesiredPhase::Prepare | DesiredPhase::Start) => {
                panic!("no job of this test has several nodes: {assignment:?}")
            }
            (Some(_), _) => (),
        }
    }

    fn gpus_of(&self, id: AssignmentId) -> Vec<Gpu> {
        let uuids = self.gpu_uuids.get(&(id.allocation.0, u32::from(id.group_index)));
        let device_index = |uuid: &String| uuid.rsplit('-').next().unwrap().parse().unwrap();
        let to_gpu = |uuid| Gpu { node: self.node, device: device_index(uuid) };
        uuids.expect("details come with the desired set").iter().map(to_gpu).collect()
    }

    fn record_gpu_events(&self, gpus: &[Gpu], event: GpuEvent) {
        gpus.iter().for_each(|gpu| self.shared.record_gpu_observation(*gpu, event, now_ms()));
    }

    fn next_exit_at(&self) -> Option<Instant> {
        let exit_time = |state: &AssignmentState| match state {
            AssignmentState::Running { exit_at, .. } => Some(*exit_at),
            AssignmentState::Finished => None,
        };
        self.assignments.values().filter_map(exit_time).min()
    }

    fn finish_due_assignments(&mut self) {
        let is_due = |state: &AssignmentState| match state {
            AssignmentState::Running { exit_at, .. } => *exit_at <= Instant::now(),
            AssignmentState::Finished => false,
        };
        let due_ids: Vec<_> =
            self.assignments.iter().filter(|(_, state)| is_due(state)).map(|(id, _)| *id).collect();
        for id in due_ids {
            self.finish_assignment(id, ExitCause::Exited(0));
        }
    }

    /// Reports that a running assignment has exited and was cleaned up, and frees its GPUs.
    fn finish_assignment(&mut self, id: AssignmentId, cause: ExitCause) {
        let Some(AssignmentState::Running { chain, gpus, .. }) =
            self.assignments.insert(id, AssignmentState::Finished)
        else {
            return;
        };
        let exit_of = |link| Exit { link, cause, actual_status: None, rank: Some(0) };
        self.queue_report(id, ReportKind::Exited(chain.0.into_iter().map(exit_of).collect()));
        self.record_gpu_events(&gpus, GpuEvent::Freed(id.allocation.0));
        self.queue_report(id, ReportKind::Reaped);
    }
}

impl ControlStream {
    /// Returns `None` if the stream is closed, or its queue is full.
    fn send(&self, kind: AgentMessageKind) -> Option<()> {
        self.outgoing.try_send(AgentMessage { payload: Some(kind) }).ok()
    }
}

/// Renews the lease at every coordinator, forever.
async fn renew_lease_forever(node: u32, connector: Connector, lease_id: Arc<AtomicU64>) {
    let mut ticks = interval(RENEW_INTERVAL);
    // Each client is paired with its number of consecutive failures.
    let mut clients: Vec<_> =
        (1..=MEMBER_COUNT).map(|member| (connector.client(member), 0)).collect();
    loop {
        ticks.tick().await;
        let renewal = Renewal {
            node: NodeId(node),
            lease: LeaseId(lease_id.load(Ordering::Relaxed)),
            sent_at_ms: now_ms(),
            lease_ms: LeaseTimes::DEFAULT.lease_ms(),
        };
        let request =
            internal::RenewRequest { renewal: renewal.to_payload().unwrap(), interval_ms: 0 };
        let renewals = clients.iter_mut().zip(1..).map(|((client, failure_count), member)| {
            let request = request.clone();
            let connector = connector.clone();
            let lease_id = Arc::clone(&lease_id);
            async move {
                let call =
                    timeout(RENEW_INTERVAL - Duration::from_millis(100), client.renew(request));
                let Ok(Ok(response)) = call.await else {
                    *failure_count += 1;
                    // The connection may be broken.
                    if *failure_count >= RENEW_FAILURES_MAX {
                        *client = connector.client(member);
                        *failure_count = 0;
                    }
                    return;
                };
                *failure_count = 0;
                if let Some(Answer::Refusal(refusal)) = response.into_inner().answer
                    && let RenewalRefusal::OtherLease { current } =
                        RenewalRefusal::from_payload(&refusal).unwrap()
                {
                    lease_id.fetch_max(current.0, Ordering::Relaxed);
                }
            }
        });
        join_all(renewals).await;
    }
}
