//! A fake agent of a node with GPUs. It speaks the real protocol but runs no processes: it reports
//! when ranks would have started and exited, and records which attempt uses each GPU.

use super::client::now_ms;
use super::initial_cluster::{MEMBERS, PORT, address, host};
use super::net::{self, Wires};
use super::world::World;
use crate::chance::Chance;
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
    AssignmentId, Chain, Desired, DesiredAssignment, DesiredPhase, Exit, Fence, Report, ReportKind,
};
use yard_core::command::Inventory;
use yard_core::lease::{LeaseTimes, Refusal, Renewal};
use yard_integration::model::Gpu;
use yard_integration::objects::GpuStep;
use yard_proto::internal::agent_message::What as AgentMessageKind;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_proto::internal::coordinator_message::What as CoordinatorMessageKind;
use yard_proto::internal::renew_response::Answer;
use yard_proto::internal::{self, AgentMessage, CoordinatorMessage};
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, Expect, channel_over};

/// The number of GPUs on each node.
pub(crate) const GPUS: u32 = 2;
const PING: Duration = Duration::from_millis(1_000);
const RENEW: Duration = Duration::from_millis(500);
/// How long the agent waits for a connection or a message before it tries another coordinator.
const SILENT: Duration = Duration::from_secs(3);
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
        boot: BootId::from_u128(u128::from(node) + 1),
        amounts: Amounts { cpu_milli: 16_000, memory_bytes: 64 << 30, disk_bytes: 100 << 30 },
        devices: (0..GPUS).map(gpu_device).collect(),
        labels: Vec::new(),
        address: format!("n{node}.lan"),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: None,
    }
}

/// The state of an assignment on this node.
enum Work {
    /// The ranks are running, and exit successfully at `exit_at`.
    Runs { chain: Chain, gpus: Vec<Gpu>, until: Instant },
    /// The ranks have exited, or never started.
    Over,
}

/// The fake agent of one node.
pub(crate) struct Agent {
    node: u32,
    chance: Chance,
    world: World,
    calls: Calls,
    /// The id of the node's lease, which the control stream and the renewal loop share.
    lease: Arc<AtomicU64>,
    fence: Fence,
    works: BTreeMap<AssignmentId, Work>,
    /// The UUIDs of each assignment's GPUs, by allocation id and group, as the leader sent them.
    devices: BTreeMap<(u64, u32), Vec<String>>,
    /// The reports that no leader has acknowledged yet.
    reports: Vec<Report>,
    sequence: u64,
}

/// Opens connections to coordinators.
#[derive(Clone)]
struct Calls {
    tls: Arc<ClientTls>,
    wires: Wires,
}

impl Calls {
    fn client(&self, member: u64) -> AgentServiceClient<Channel> {
        let connections = self.wires.clone();
        let dial = move |host, port| net::dial(host, port, connections.clone());
        let expect = Expect::Any(PrincipalKind::Member);
        AgentServiceClient::new(channel_over(&address(member), &self.tls, expect, dial).unwrap())
    }
}

/// An open control stream.
struct Stream {
    to: mpsc::Sender<AgentMessage>,
    from: tonic::Streaming<CoordinatorMessage>,
    /// The number of report batches that were sent on this stream.
    batches: u64,
    /// The sequence number of the last report that was sent on this stream.
    sent: u64,
}

impl Agent {
    pub(crate) fn new(node: u32, seed: u64, identity: &Identity, shared: World) -> Agent {
        let connections = Wires::new(shared.trace.clone());
        Agent {
            node,
            chance: Chance::new(seed, &format!("agent {node}")),
            calls: Calls { tls: ClientTls::new(identity).unwrap(), wires: connections },
            world: shared,
            lease: Arc::new(AtomicU64::new(1)),
            fence: Fence::NONE,
            works: BTreeMap::new(),
            devices: BTreeMap::new(),
            reports: Vec::new(),
            sequence: 0,
        }
    }

    /// Runs until the simulation ends.
    pub(crate) async fn run(mut self) -> turmoil::Result {
        let renewals = renew(self.node, self.calls.clone(), Arc::clone(&self.lease));
        tokio::select! {
            () = renewals => unreachable!("the loop never ends"),
            () = self.serve() => unreachable!("the loop never ends"),
        }
    }

    /// Keeps a control stream open. Whenever it ends, connects to the leader that the coordinator
    /// named, or else to the next coordinator.
    async fn serve(&mut self) {
        let mut member = u64::from(self.node) % MEMBERS + 1;
        loop {
            let leader_address = match timeout(SILENT, self.connect(member)).await {
                Ok(Ok(stream)) => self.talk(stream).await,
                Ok(Err(_)) | Err(_) => None,
            };
            let leader_id =
                (1..=MEMBERS).find(|id| leader_address == Some(format!("{}:{PORT}", host(*id))));
            member = leader_id.unwrap_or(member % MEMBERS + 1);
            sleep(Duration::from_millis(self.chance.within(20, 150))).await;
            self.end_what_is_due();
        }
    }

    async fn connect(&self, member: u64) -> Result<Stream, tonic::Status> {
        let (outgoing, outgoing_rx) = mpsc::channel(64);
        let hello = internal::Hello {
            inventory: inventory(self.node).to_payload().unwrap(),
            fence: self.fence.to_payload().unwrap(),
            held_lease_id: Some(self.lease.load(Ordering::Relaxed)),
            sent: 0,
            agent_version: "0.1.0".into(),
            setup: None,
            through_member_id: None,
            reads_packed_gang: false,
        };
        let hello = AgentMessage { what: Some(AgentMessageKind::Hello(hello)) };
        outgoing.try_send(hello).expect("the channel is empty");
        let mut client = self.calls.client(member);
        let incoming = client.control(ReceiverStream::new(outgoing_rx)).await?.into_inner();
        Ok(Stream { to: outgoing, from: incoming, batches: 0, sent: 0 })
    }

    /// Serves one control stream until it ends. Returns the leader's address, if the coordinator
    /// named one.
    async fn talk(&mut self, mut stream: Stream) -> Option<String> {
        let mut pings = interval(PING);
        let mut last_message_at = Instant::now();
        let mut is_welcomed = false;
        loop {
            self.end_what_is_due();
            if is_welcomed {
                self.tell(&mut stream)?;
            }
            let wake_at = self.next_end().unwrap_or(Instant::now() + PING);
            tokio::select! {
                biased;
                message = stream.from.message() => {
                    last_message_at = Instant::now();
                    match message.ok()??.what? {
                        CoordinatorMessageKind::Welcome(_) => is_welcomed = true,
                        CoordinatorMessageKind::Desired(desired) => self.obey(desired),
                        CoordinatorMessageKind::Reported(ack) => {
                            self.reports.retain(|report| report.sequence.0 > ack.sequence);
                        }
                        CoordinatorMessageKind::Goodbye(goodbye) => {
                            return goodbye.leader.map(|leader| leader.address);
                        }
                        CoordinatorMessageKind::DataCall(_)
                        | CoordinatorMessageKind::FileServer(_)
                        | CoordinatorMessageKind::Preload(_)
                        | CoordinatorMessageKind::Terms(_)
                        | CoordinatorMessageKind::Evacuate(_)
                        | CoordinatorMessageKind::Members(_)
                        | CoordinatorMessageKind::Pong(_)
                        | CoordinatorMessageKind::Setup(_) => (),
                    }
                }
                _ = pings.tick() => {
                    if last_message_at.elapsed() > SILENT {
                        return None;
                    }
                    let held_lease_id = Some(self.lease.load(Ordering::Relaxed));
                    let fence = self.fence.to_payload().unwrap();
                    let ping = internal::Ping { held_lease_id, sent: stream.batches, fence };
                    stream.say(AgentMessageKind::Ping(ping))?;
                }
                () = sleep_until(wake_at) => (),
            }
        }
    }

    /// Sends the reports that were not yet sent on this stream. Returns `None` if sending failed.
    fn tell(&mut self, stream: &mut Stream) -> Option<()> {
        let unsent = self.reports.iter().filter(|report| report.sequence.0 > stream.sent);
        let unsent: Vec<Report> = unsent.cloned().collect();
        let Some(newest) = unsent.last() else { return Some(()) };
        stream.sent = newest.sequence.0;
        stream.batches += 1;
        let batch_number = stream.batches;
        let payload = unsent.to_payload().unwrap();
        stream.say(AgentMessageKind::Reports(internal::Reports { nth: batch_number, payload }))
    }

    fn report(&mut self, assignment: AssignmentId, kind: ReportKind) {
        self.sequence += 1;
        self.reports.push(Report { sequence: Sequence(self.sequence), assignment, what: kind });
    }

    /// Applies a desired set, unless its fence is not newer than the current one.
    fn obey(&mut self, message: internal::Desired) {
        for detail in message.details {
            self.devices.insert((detail.allocation_id, detail.group), detail.gpu_uuids);
        }
        let desired = Desired::from_payload(&message.payload).unwrap();
        if desired.fence <= self.fence {
            return;
        }
        self.fence = desired.fence;
        self.lease.fetch_max(desired.lease.0, Ordering::Relaxed);
        for assignment in &desired.assignments {
            self.take(assignment);
        }
        // Release the assignments that are no longer in the desired set.
        let is_desired =
            |id: &AssignmentId| desired.assignments.iter().any(|assignment| assignment.id == *id);
        let released: Vec<_> = self.works.keys().filter(|id| !is_desired(id)).copied().collect();
        for id in released {
            if let Some(Work::Runs { gpus, .. }) = self.works.remove(&id) {
                self.see(&gpus, GpuStep::Freed(id.allocation.0));
            }
        }
    }

    fn take(&mut self, assignment: &DesiredAssignment) {
        let id = assignment.id;
        let chain = assignment.chain.clone();
        match (self.works.get(&id), assignment.phase) {
            (None, DesiredPhase::Run) => {
                let gpus = self.gpus_of(id);
                self.see(&gpus, GpuStep::Granted(id.allocation.0));
                self.report(id, ReportKind::Started(chain.clone()));
                let exit_at = Instant::now() + Duration::from_millis(self.chance.within(20, 600));
                self.works.insert(id, Work::Runs { chain, gpus, until: exit_at });
            }
            (None, DesiredPhase::Stop { .. }) => {
                self.report(id, ReportKind::Recalled(chain));
                self.report(id, ReportKind::Reaped);
                self.works.insert(id, Work::Over);
            }
            (Some(Work::Runs { .. }), DesiredPhase::Stop { cause, .. }) => self.end(id, cause),
            (None, DesiredPhase::Prepare | DesiredPhase::Start) => {
                panic!("no job of this test is a gang: {assignment:?}")
            }
            (Some(_), _) => (),
        }
    }

    fn gpus_of(&self, id: AssignmentId) -> Vec<Gpu> {
        let uuids = self.devices.get(&(id.allocation.0, u32::from(id.group)));
        let device_index = |uuid: &String| uuid.rsplit('-').next().unwrap().parse().unwrap();
        let to_gpu = |uuid| Gpu { node: self.node, device: device_index(uuid) };
        uuids.expect("details come with the desired set").iter().map(to_gpu).collect()
    }

    fn see(&self, gpus: &[Gpu], event: GpuStep) {
        gpus.iter().for_each(|gpu| self.world.see(*gpu, event, now_ms()));
    }

    fn next_end(&self) -> Option<Instant> {
        let exit_time = |state: &Work| match state {
            Work::Runs { until: exit_at, .. } => Some(*exit_at),
            Work::Over => None,
        };
        self.works.values().filter_map(exit_time).min()
    }

    fn end_what_is_due(&mut self) {
        let is_due = |state: &Work| match state {
            Work::Runs { until: exit_at, .. } => *exit_at <= Instant::now(),
            Work::Over => false,
        };
        let due_ids: Vec<_> =
            self.works.iter().filter(|(_, state)| is_due(state)).map(|(id, _)| *id).collect();
        for id in due_ids {
            self.end(id, ExitCause::Exited(0));
        }
    }

    /// Reports that a running assignment has exited and was cleaned up, and frees its GPUs.
    fn end(&mut self, id: AssignmentId, cause: ExitCause) {
        let Some(Work::Runs { chain, gpus, .. }) = self.works.insert(id, Work::Over) else {
            return;
        };
        let exit_of = |link| Exit { link, cause, status: None, rank: Some(0) };
        self.report(id, ReportKind::Exited(chain.0.into_iter().map(exit_of).collect()));
        self.see(&gpus, GpuStep::Freed(id.allocation.0));
        self.report(id, ReportKind::Reaped);
    }
}

impl Stream {
    /// Returns `None` if the stream is closed, or its queue is full.
    fn say(&self, kind: AgentMessageKind) -> Option<()> {
        self.to.try_send(AgentMessage { what: Some(kind) }).ok()
    }
}

/// Renews the lease at every coordinator, forever.
async fn renew(node: u32, connector: Calls, lease_id: Arc<AtomicU64>) {
    let mut ticks = interval(RENEW);
    let mut clients: Vec<_> = (1..=MEMBERS).map(|member| (connector.client(member), 0)).collect();
    loop {
        ticks.tick().await;
        let renewal = Renewal {
            node: NodeId(node),
            lease: LeaseId(lease_id.load(Ordering::Relaxed)),
            sent_ms: now_ms(),
            lease_ms: LeaseTimes::DEFAULT.lease_ms(),
        };
        let request =
            internal::RenewRequest { renewal: renewal.to_payload().unwrap(), interval_ms: 0 };
        let renewals = clients.iter_mut().zip(1..).map(|((client, failures), member)| {
            let request = request.clone();
            let connector = connector.clone();
            let lease_id = Arc::clone(&lease_id);
            async move {
                let call = timeout(RENEW - Duration::from_millis(100), client.renew(request));
                let Ok(Ok(response)) = call.await else {
                    *failures += 1;
                    // The connection may be broken.
                    if *failures >= RENEW_FAILURES_MAX {
                        *client = connector.client(member);
                        *failures = 0;
                    }
                    return;
                };
                *failures = 0;
                if let Some(Answer::Refusal(refusal)) = response.into_inner().answer
                    && let Refusal::OtherLease { current } =
                        Refusal::from_payload(&refusal).unwrap()
                {
                    lease_id.fetch_max(current.0, Ordering::Relaxed);
                }
            }
        });
        join_all(renewals).await;
    }
}
