//! One control stream, from the hello until it closes.
//!
//! **Invariants:** report batches are numbered from 1 and sent in order. Desired sets are applied
//! one at a time, and pings continue while one is written to disk. A message that cannot be decoded
//! closes the stream and changes nothing.

use super::data::{self, DataCalls};
use super::report_queue::ReportQueue;
use super::{Shared, detail, health};
use crate::accounts::default_login;
use crate::cluster::Cluster;
use crate::cluster::link::{self, LeaderRelay, Route};
use crate::driver::DriverError;
use crate::fatal::Fatal;
use crate::file_server::DesiredExports;
use crate::limits::{
    CLOCK_SKEW_MS, DETAILS_AHEAD_BYTES_MAX, IMAGES_PRELOADED_MAX, NODE_ASSIGNMENTS_MAX,
    STREAM_QUEUE_LEN_MAX,
};
use crate::setup::SetupRequest;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use yard_agent_base::lease_file::held_now;
use yard_agent_base::node_files::LeaseFile;
use yard_agent_shim::launch::Assignment;
use yard_agent_sys::wall_ms;
use yard_common::ErrorCode;
use yard_common::condition::ConditionKind;
use yard_common::format_rounded_duration;
use yard_common::id::{FeatureLevel, Incarnation, MemberId, Sequence};
use yard_convert::wire::{Payload, PayloadError};
use yard_convert::{ToProto, file_server_told, setup_told};
use yard_core::agent::{AssignmentId, Desired, Report};
use yard_core::command::{Inventory, PathCheck};
use yard_core::lease::Terms;
use yard_core::locality::Kept;
use yard_core::provision::Evacuation;
use yard_proto::convert::error::Refused;
use yard_proto::internal::agent_message::What as Out;
use yard_proto::internal::coordinator_message::What as In;
use yard_proto::internal::{
    self, AgentMessage, CoordinatorMessage, Goodbye, Hello, Ping, Reports, Welcome,
};
use yard_proto::v1;
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::Expect;

/// The minimum interval between two reports of the node's facts.
pub(crate) const FACTS_INTERVAL: Duration = Duration::from_secs(5);
/// After this many heartbeat intervals without a message, the leader counts as unreachable.
pub(crate) const TIMEOUT_INTERVALS: u32 = 3;

/// Why a stream ended.
#[derive(Debug, Error)]
pub(crate) enum StreamError {
    /// The address is malformed.
    #[error("invalid coordinator address: {0}")]
    Address(#[from] yard_runtime::tls::ConnectError),
    /// The call failed with a gRPC status.
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The coordinator closed the stream with a goodbye.
    #[error("{}", goodbye(.0))]
    Goodbye(Goodbye),
    /// The leader sent no message within the timeout.
    #[error("the leader does not respond")]
    TimedOut,
    /// The stream or one of the agent's channels was closed.
    #[error("the stream was closed")]
    Closed,
    /// The coordinator belongs to an earlier incarnation: a backup has since been restored.
    #[error(
        "the coordinator belongs to cluster incarnation {found}, but this node follows \
         incarnation {obeyed}: a backup has since been restored"
    )]
    OldIncarnation {
        /// The coordinator's incarnation.
        found: Incarnation,
        /// The incarnation that the node follows.
        obeyed: Incarnation,
    },
    /// A message is empty, or arrived out of order.
    #[error("protocol violation by the leader: {0}")]
    Protocol(&'static str),
    /// A message cannot be decoded.
    #[error("cannot decode a message from the leader: {0}")]
    Payload(#[from] PayloadError),
    /// The pool's setup exceeds a limit.
    #[error("the leader sent an invalid setup: {0}")]
    Setup(String),
    /// A file server export is not allowed.
    #[error("the leader sent an invalid file server export: {0}")]
    FileServer(String),
    /// Too many assignment details arrived ahead of their desired set.
    #[error(
        "the pending assignment details take {0} bytes; the limit is \
         {DETAILS_AHEAD_BYTES_MAX}"
    )]
    Details(usize),
    /// The driver rejected a desired set.
    #[error("cannot apply the assignments: {0}")]
    Refused(DriverError),
    /// The driver closed the report queue, because the stream did not keep up.
    #[error("the control stream is too slow to accept the node's reports")]
    Slow,
    /// The stream is relayed, but the direct route works again.
    #[error("the leader is directly reachable again")]
    Reached,
    /// The certificate was replaced, so the stream must be reopened.
    #[error("the certificate has changed")]
    Certificate,
    /// The agent must exit.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

fn goodbye(goodbye: &Goodbye) -> String {
    let reason = if goodbye.reason.is_empty() { "no reason given" } else { &goodbye.reason };
    format!("the coordinator closed the stream: {reason}")
}

impl From<DriverError> for StreamError {
    fn from(error: DriverError) -> StreamError {
        match error {
            DriverError::Ended | DriverError::Store(_) => StreamError::Fatal(Fatal::Driver),
            // No part of the set was applied, and the leader sends it again.
            error => StreamError::Refused(error),
        }
    }
}

/// A desired set that the driver is applying.
type PendingApply = Pin<Box<dyn Future<Output = Result<(), StreamError>> + Send>>;

/// An open stream.
struct Stream<'a> {
    shared: &'a Arc<Shared>,
    calls: &'a mut DataCalls,
    route: &'a Route,
    out: mpsc::Sender<AgentMessage>,
    /// Opened by the first welcome.
    reports: Option<ReportQueue>,
    /// A batch that waits for space in `out`.
    batch: Option<Vec<Report>>,
    /// The number of batches sent.
    sent: u64,
    /// The coordinator's cluster incarnation.
    incarnation: Incarnation,
    /// The cluster's feature level, which determines the format of reports.
    level: FeatureLevel,
    /// When the node's facts were last sent.
    facts_sent_at: Option<Instant>,
    /// Assignment details that arrived ahead of their desired set.
    pending_details: BTreeMap<AssignmentId, Assignment>,
    pending_details_bytes: usize,
}

/// Opens a stream to a coordinator and serves it until it ends. Sets `welcomed` to the time at
/// which the leader accepted it.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    calls: &mut DataCalls,
    route: &Route,
    welcomed: &mut Option<Instant>,
) -> StreamError {
    let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let mut stream = Stream {
        shared,
        calls,
        route,
        out,
        reports: None,
        batch: None,
        sent: 0,
        incarnation: Incarnation(0),
        level: FeatureLevel(0),
        facts_sent_at: None,
        pending_details: BTreeMap::new(),
        pending_details_bytes: 0,
    };
    // Subscribe before the hello, so that every later change is reported or closes the stream.
    let mut updates = Subscriptions::of(shared);
    let error = match stream.open(queue).await {
        Ok(mut inbound) => match stream.run(&mut inbound, &mut updates, welcomed).await {
            Ok(never) => match never {},
            Err(error) => error,
        },
        Err(error) => error,
    };
    shared.cluster.control.send_replace(None);
    error
}

/// The values that may change while a stream is open.
struct Subscriptions {
    inventory: watch::Receiver<Inventory>,
    certificate: watch::Receiver<u64>,
    facts: watch::Receiver<v1::NodeFacts>,
    kept: watch::Receiver<Vec<Kept>>,
    evacuation: watch::Receiver<Option<Evacuation>>,
}

impl Subscriptions {
    fn of(shared: &Shared) -> Subscriptions {
        let mut inventory = shared.inventory.clone();
        let mut certificate = shared.certificate.clone();
        inventory.mark_unchanged();
        certificate.mark_unchanged();
        // The facts and the cache contents are sent after the welcome.
        let mut facts = shared.facts.clone();
        facts.mark_changed();
        let mut kept = shared.cache.subscribe_contents();
        kept.mark_changed();
        let evacuation = shared.evacuation.answer.subscribe();
        Subscriptions { inventory, certificate, facts, kept, evacuation }
    }
}

impl Stream<'_> {
    async fn open(
        &mut self,
        queue: mpsc::Receiver<AgentMessage>,
    ) -> Result<Streaming<CoordinatorMessage>, StreamError> {
        let hello = self.hello()?;
        self.out.try_send(hello).map_err(|_| StreamError::Closed)?;
        open(&self.shared.cluster, self.route, queue).await?.map_err(|status| {
            if Refused::read(&status).reason == ErrorCode::Revoked.to_string() {
                self.stop_file_server();
            }
            StreamError::Status(Box::new(status))
        })
    }

    /// The stream's event loop.
    async fn run(
        &mut self,
        inbound: &mut Streaming<CoordinatorMessage>,
        updates: &mut Subscriptions,
        welcomed: &mut Option<Instant>,
    ) -> Result<std::convert::Infallible, StreamError> {
        let mut heartbeats = self.shared.cluster.connections.interval_ms.subscribe();
        let mut last_received = Instant::now();
        let mut longest_interval = Duration::ZERO;
        let mut applying: Option<PendingApply> = None;
        let out = self.out.clone();
        let route = self.route;
        let mut direct_again = pin!(link::reached(route, &self.shared.cluster.tls));
        loop {
            // A shrinking interval must not make the last pong look late.
            longest_interval = longest_interval.max(self.shared.cluster.connections.interval());
            tokio::select! {
                done = async { applying.as_mut().expect("the branch guard checks it").await },
                    if applying.is_some() =>
                {
                    applying = None;
                    done?;
                    // No messages were read while the set was applied.
                    last_received = Instant::now();
                }
                message = inbound.message(), if applying.is_none() => {
                    let message = message.map_err(Box::new).map_err(StreamError::Status)?;
                    let what = message.ok_or(StreamError::Closed)?.what;
                    let what = what.ok_or(StreamError::Protocol("empty message"))?;
                    applying = self.on_message(what, welcomed).await?;
                    // Set after handling: a slow local disk must not look like a dead leader.
                    last_received = Instant::now();
                }
                () = sleep_until(last_received + TIMEOUT_INTERVALS * longest_interval),
                    if applying.is_none() =>
                {
                    return Err(StreamError::TimedOut);
                }
                permit = out.reserve(), if self.batch.is_some() => {
                    let permit = permit.map_err(|_| StreamError::Closed)?;
                    if let Some(batch) = self.batch.take() {
                        self.sent += 1;
                        let level = self.level;
                        let reports = batch.into_iter().map(|report| report.at_level(level));
                        let payload = reports.collect::<Vec<Report>>().to_payload()?;
                        let reports = Reports { nth: self.sent, payload };
                        permit.send(agent_message(Out::Reports(reports)));
                    }
                }
                batch = next_batch(&mut self.reports), if self.batch.is_none() => {
                    self.batch = Some(batch?);
                }
                Ok(()) = heartbeats.changed() => self.ping()?,
                () = &mut direct_again, if applying.is_none() => return Err(StreamError::Reached),
                changed = either_changed(&mut updates.inventory, &mut updates.evacuation) => {
                    changed.map_err(|_| StreamError::Closed)?;
                    let hello = self.hello()?;
                    out.send(hello).await.map_err(|_| StreamError::Closed)?;
                }
                changed = updates.facts.changed(), if welcomed.is_some() && self.facts_due() => {
                    self.facts_sent_at = Some(Instant::now());
                    changed.map_err(|_| StreamError::Closed)?;
                    let facts = Some(updates.facts.borrow_and_update().clone());
                    // If the queue is full, drop these facts: later ones supersede them.
                    let _ = out.try_send(agent_message(Out::Facts(internal::Facts { facts })));
                }
                changed = updates.kept.changed(), if welcomed.is_some() => {
                    changed.map_err(|_| StreamError::Closed)?;
                    let payload = updates.kept.borrow_and_update().to_payload()?;
                    let kept = agent_message(Out::Kept(internal::KeptThings { payload }));
                    out.send(kept).await.map_err(|_| StreamError::Closed)?;
                }
                changed = updates.certificate.changed() => {
                    return Err(changed.map_or(StreamError::Closed, |()| StreamError::Certificate));
                }
            }
        }
    }

    /// Handles one message. For a desired set, returns the future that applies it.
    async fn on_message(
        &mut self,
        what: In,
        welcomed: &mut Option<Instant>,
    ) -> Result<Option<PendingApply>, StreamError> {
        match what {
            In::Welcome(welcome) => {
                self.welcome(welcome).await?;
                welcomed.get_or_insert_with(Instant::now);
            }
            In::Goodbye(goodbye) => {
                if goodbye.removed {
                    self.stop_file_server();
                }
                return Err(StreamError::Goodbye(goodbye));
            }
            In::Members(members) => self.learn(&members).await?,
            In::Pong(pong) => self.shared.cluster.learn_lease(pong.lease_ms),
            In::Desired(_)
            | In::Reported(_)
            | In::DataCall(_)
            | In::Setup(_)
            | In::Preload(_)
            | In::Evacuate(_)
            | In::FileServer(_)
            | In::Terms(_)
                if welcomed.is_none() =>
            {
                return Err(StreamError::Protocol("message received before the welcome"));
            }
            In::Desired(desired) => return self.desired(desired),
            In::Reported(reported) => {
                self.shared.driver.acknowledged(Sequence(reported.sequence)).await?;
            }
            In::DataCall(call) => self.calls.answer(call),
            In::Evacuate(request) => self.shared.evacuation.request(request),
            In::Setup(setup) => {
                self.level = self.level.max(FeatureLevel(setup.feature_level));
                self.on_setup(setup)?;
            }
            In::Preload(mut images) => {
                images.references.truncate(IMAGES_PRELOADED_MAX);
                self.shared.images.set_preloaded(images.references);
            }
            In::Terms(terms) => {
                let terms = Terms::from_payload(&terms.payload)?;
                let receipt =
                    self.shared.arbiter.accept_terms(&terms).await.map_err(Fatal::from)?;
                let receipt = internal::ArbiterReceipt { payload: receipt.to_payload()? };
                self.out
                    .send(agent_message(Out::Receipt(receipt)))
                    .await
                    .map_err(|_| StreamError::Closed)?;
            }
            In::FileServer(message) => {
                let (exports, clients) =
                    file_server_told(message).map_err(StreamError::FileServer)?;
                let wanted = Some(DesiredExports { exports, clients });
                self.shared.file_server.desired.send_if_modified(|current| {
                    let is_new = *current != wanted;
                    *current = wanted;
                    is_new
                });
            }
        }
        Ok(None)
    }

    async fn welcome(&mut self, welcome: Welcome) -> Result<(), StreamError> {
        // A coordinator that sends no incarnation belongs to the first.
        let found = Incarnation(welcome.incarnation.max(1));
        let obeyed = self.shared.fence.borrow().incarnation;
        if found < obeyed {
            return Err(StreamError::OldIncarnation { found, obeyed });
        }
        self.compare_clocks(welcome.wall_ms);
        let leader = MemberId(welcome.member_id);
        if let Some(through) = &self.route.through {
            tracing::info!(
                %leader,
                through,
                "relaying traffic to the leader through another coordinator"
            );
        }
        let leader_relay =
            self.route.through.clone().map(|through| LeaderRelay { leader, through });
        self.shared.leader_relay.send_if_modified(|current| {
            let is_new = *current != leader_relay;
            *current = leader_relay;
            is_new
        });
        self.incarnation = found;
        self.level = FeatureLevel(welcome.feature_level);
        self.shared.cluster.learn_lease(welcome.lease_ms);
        if let Some(members) = &welcome.members {
            self.learn(members).await?;
        }
        // Connect once per stream: the driver then resends all unacknowledged reports.
        if self.reports.is_none() {
            let acknowledged_sequence = Sequence(welcome.reported_sequence);
            self.reports =
                Some(ReportQueue::new(self.shared.driver.connected(acknowledged_sequence).await?));
        }
        Ok(())
    }

    /// Raises a finding if this node's clock is far from the coordinator's. No decision depends on
    /// either clock.
    fn compare_clocks(&self, coordinator_wall_ms: u64) {
        let off_ms = wall_ms().abs_diff(coordinator_wall_ms);
        let is_off = coordinator_wall_ms > 0 && off_ms > CLOCK_SKEW_MS;
        let offset = format_rounded_duration(off_ms);
        let why = format!("the clock differs from the coordinator's by {offset}");
        health::set_finding(&self.shared.findings, ConditionKind::ClockOff, is_off.then_some(why));
    }

    /// Publishes the pool's setup, path checks and default image. The message includes the setup
    /// script only if the agent does not have it.
    fn on_setup(&self, message: internal::PoolSetup) -> Result<(), StreamError> {
        // A coordinator of an earlier version sends no path checks.
        let path_checks = if message.looks.is_empty() {
            Vec::new()
        } else {
            Vec::<PathCheck>::from_payload(&message.looks)?
        };
        self.shared.path_checks.send_if_modified(|current| {
            let is_new = current.as_ref() != Some(&path_checks);
            *current = Some(path_checks);
            is_new
        });
        self.shared.images.set_default(message.default_image.clone());
        let pool = message.pool.clone();
        let (id, setup) = setup_told(message).map_err(StreamError::Setup)?;
        let before = self.shared.setup.borrow().desired.clone();
        let after = before.updated(self.incarnation, id, setup, pool);
        match after.map_err(StreamError::Protocol)? {
            Some(desired) => {
                self.shared.setup.send_replace(SetupRequest { desired, is_confirmed: true });
            }
            None => tracing::debug!(%id, "ignoring an outdated setup"),
        }
        Ok(())
    }

    /// Withdraws all exports, once the node no longer belongs to the cluster whose nodes it serves.
    fn stop_file_server(&self) {
        self.shared.file_server.desired.send_replace(Some(DesiredExports::default()));
    }

    async fn learn(&self, members: &internal::Members) -> Result<(), StreamError> {
        Ok(self.shared.cluster.rosters.learn(members).await.map_err(Fatal::from)?)
    }

    /// Decodes a desired set and its details. Neither is used until both are complete.
    fn desired(&mut self, message: internal::Desired) -> Result<Option<PendingApply>, StreamError> {
        let set = if message.payload.is_empty() {
            None
        } else {
            Some(Desired::from_payload(&message.payload)?)
        };
        for entry in message.details {
            self.buffer_detail(entry)?;
        }
        let Some(set) = set else { return Ok(None) };
        self.pending_details_bytes = 0;
        let details = std::mem::take(&mut self.pending_details).into_iter().collect();
        Ok(Some(Box::pin(apply_desired(self.shared.clone(), set, details))))
    }

    /// Buffers the details of one assignment until its set arrives. Invalid details are dropped,
    /// which fails only that assignment.
    fn buffer_detail(&mut self, message: internal::Detail) -> Result<(), StreamError> {
        self.pending_details_bytes += prost::Message::encoded_len(&message);
        if self.pending_details_bytes > DETAILS_AHEAD_BYTES_MAX
            || self.pending_details.len() >= NODE_ASSIGNMENTS_MAX
        {
            return Err(StreamError::Details(self.pending_details_bytes));
        }
        let inventory = self.shared.inventory.borrow();
        let allocation = message.allocation_id;
        let read =
            detail::id(&message).and_then(|id| Ok((id, detail::assignment(message, &inventory)?)));
        drop(inventory);
        match read {
            Ok((id, mut assignment)) => {
                if self.shared.accounts.is_some() && assignment.login.is_none() {
                    assignment.login = Some(default_login(&assignment.owner));
                }
                self.pending_details.insert(id, Assignment { level: self.level, ..assignment });
            }
            Err(error) => {
                tracing::error!(allocation, %error, "rejected invalid assignment details")
            }
        }
        Ok(())
    }

    /// Whether the minimum interval since the last facts has passed.
    fn facts_due(&self) -> bool {
        self.facts_sent_at.is_none_or(|sent_at| sent_at.elapsed() >= FACTS_INTERVAL)
    }

    fn hello(&self) -> Result<AgentMessage, StreamError> {
        let evacuation = self.shared.evacuation.answer.borrow().clone();
        let inventory = Inventory { evacuation, ..self.shared.inventory.borrow().clone() };
        Ok(agent_message(Out::Hello(Hello {
            reads_packed_gang: true,
            inventory: inventory.to_payload()?,
            fence: self.shared.fence.borrow().to_payload()?,
            held_lease_id: held_now(&self.shared.lease.borrow()).map(|lease| lease.0),
            sent: self.sent,
            agent_version: inventory.version,
            setup: Some(self.shared.setup.borrow().desired.id.to_proto()),
            through_member_id: self
                .route
                .through
                .as_deref()
                .and_then(|address| Some(self.shared.cluster.connections.member_at(address)?.0)),
        })))
    }

    /// Sends a heartbeat. If the queue is full, the queued messages serve as one.
    fn ping(&self) -> Result<(), StreamError> {
        let ping = Ping {
            held_lease_id: held_now(&self.shared.lease.borrow()).map(|lease| lease.0),
            sent: self.sent,
            fence: self.shared.fence.borrow().to_payload()?,
        };
        match self.out.try_send(agent_message(Out::Ping(ping))) {
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(StreamError::Closed),
        }
    }
}

/// Opens a control stream whose hello is in the queue.
pub(crate) async fn open(
    cluster: &Cluster,
    route: &Route,
    queue: mpsc::Receiver<AgentMessage>,
) -> Result<Result<Streaming<CoordinatorMessage>, tonic::Status>, StreamError> {
    let connections = &cluster.connections;
    let expect = Expect::Any(PrincipalKind::Member);
    let limit = TIMEOUT_INTERVALS * connections.interval();
    let (mut client, limit) = match &route.through {
        None => (connections.to(&route.address)?, limit),
        Some(through) => {
            let carrier = connections.to(through)?;
            (link::client_through(&route.address, carrier, None, &cluster.tls, expect)?, 2 * limit)
        }
    };
    let opened = timeout(limit, client.control(ReceiverStream::new(queue))).await;
    let opened = opened.map_err(|_| StreamError::TimedOut)?;
    cluster.control.send_replace(opened.is_ok().then_some(client));
    Ok(opened.map(tonic::Response::into_inner))
}

fn agent_message(what: Out) -> AgentMessage {
    AgentMessage { what: Some(what) }
}

/// Waits until one of two values changes.
async fn either_changed<A, B>(
    first: &mut watch::Receiver<A>,
    second: &mut watch::Receiver<B>,
) -> Result<(), watch::error::RecvError> {
    tokio::select! {
        changed = first.changed() => changed,
        changed = second.changed() => changed,
    }
}

/// The next batch of reports. Stays pending until the welcome. Cancel-safe.
async fn next_batch(reports: &mut Option<ReportQueue>) -> Result<Vec<Report>, StreamError> {
    let Some(reports) = reports else { return std::future::pending().await };
    reports.next().await.ok_or(StreamError::Slow)
}

/// Passes a desired set to the driver, and switches to its lease if that is new.
async fn apply_desired(
    shared: Arc<Shared>,
    set: Desired,
    details: Vec<(AssignmentId, Assignment)>,
) -> Result<(), StreamError> {
    let fence = set.fence;
    let lease = set.lease;
    let check = set.check;
    let obeyed = *shared.fence.borrow();
    let is_newer = fence > obeyed;
    let previous = shared.lease.borrow().id;
    let has_new_lease = is_newer && lease > previous;
    if has_new_lease {
        // Save the lease first, so that after a crash it is known for the set that was applied.
        let node_files = shared.node_files.clone();
        let file = LeaseFile { fence, lease, previous };
        let saved = tokio::task::spawn_blocking(move || node_files.save_lease(&file)).await;
        saved.expect("writing a file does not panic").map_err(Fatal::from)?;
    }
    let sharing_node =
        details.iter().filter(|(_, assignment)| data::needs_first_rank_file(assignment));
    let first_ranks: Vec<_> = sharing_node
        .map(|(id, assignment)| (*id, assignment.job, assignment.first_rank()))
        .collect();
    if is_newer && check > *shared.self_check.borrow() {
        // Save the request first: the leader does not resend a set that the agent has applied.
        let node_files = shared.node_files.clone();
        let saved =
            tokio::task::spawn_blocking(move || node_files.save_requested_check(check)).await;
        saved.expect("writing a file does not panic").map_err(Fatal::from)?;
    }
    let linked = details.iter().filter(|(_, assignment)| assignment.needs_gang_link(false));
    let linked: Vec<AssignmentId> = linked.map(|(id, _)| *id).collect();
    shared.driver.desired(set, details).await?;
    for id in linked {
        shared.linked.send(id).await.map_err(|_| StreamError::Closed)?;
    }
    for (id, job, first_rank) in first_ranks {
        if let Err(error) = data::save_first_rank(&shared.paths, id, job, first_rank) {
            tracing::warn!(
                assignment = %id,
                %error,
                "cannot record the first rank; the logs cannot be looked up by rank"
            );
        }
    }
    if !is_newer {
        return Ok(());
    }
    shared.fence.send_replace(fence);
    shared.self_check.send_if_modified(|asked| {
        let is_new_check = check > *asked;
        *asked = check.max(*asked);
        is_new_check
    });
    if has_new_lease {
        tracing::info!(%lease, "switching to a new lease");
        let sent = shared.new_leases.send(lease).await;
        sent.map_err(|_| StreamError::Closed)?;
    }
    Ok(())
}
