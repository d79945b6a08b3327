//! One control stream: from its first word to its end.
//!
//! **Invariants:** batches of reports are numbered from 1 and go out in order. Desired sets are
//! obeyed one after another; while one is being written, pings go on. What cannot be read ends the
//! stream and changes nothing.

use super::data::{self, DataCalls};
use super::report_queue::ReportQueue;
use super::{Shared, detail, health};
use crate::accounts::default_login;
use crate::cluster::Cluster;
use crate::cluster::link::{self, LeaderRelay, Route};
use crate::driver::DriverError;
use crate::fatal::Fatal;
use crate::file_server::Wanted;
use crate::limits::{
    CLOCK_OFF_MS, DETAILS_AHEAD_BYTES_MAX, IMAGES_PRELOADED_MAX, NODE_ASSIGNMENTS_MAX,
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

/// How often the agent tells what its machine is like, at most.
pub(crate) const FACTS: Duration = Duration::from_secs(5);
/// After so many heartbeat intervals without a message, the leader counts as unreachable.
pub(crate) const SILENT_INTERVALS: u32 = 3;

/// Why a stream ended.
#[derive(Debug, Error)]
pub(crate) enum StreamError {
    /// The address cannot be any.
    #[error("invalid coordinator address: {0}")]
    Address(#[from] yard_runtime::tls::ConnectError),
    /// Nobody took it.
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The member says that it is over.
    #[error("{}", goodbye(.0))]
    Goodbye(Goodbye),
    /// The leader is gone.
    #[error("the leader does not respond")]
    Silent,
    /// It was closed.
    #[error("the stream was closed")]
    Closed,
    /// The member is of a life of the cluster that is over: a backup was restored since.
    #[error(
        "the coordinator belongs to cluster incarnation {found}, but this node follows \
         incarnation {obeyed}: a backup has since been restored"
    )]
    FormerLife {
        /// The life of the member.
        found: Incarnation,
        /// The life that the node obeys.
        obeyed: Incarnation,
    },
    /// A message without anything in it, or before its time.
    #[error("protocol violation by the leader: {0}")]
    Protocol(&'static str),
    /// A message that cannot be read.
    #[error("cannot decode a message from the leader: {0}")]
    Payload(#[from] PayloadError),
    /// A setup that breaks a bound.
    #[error("the leader sent an invalid setup: {0}")]
    Setup(String),
    /// Something to serve that nobody may serve.
    #[error("the leader sent an invalid file server export: {0}")]
    FileServer(String),
    /// Too much ahead of a set.
    #[error(
        "the pending assignment details take {0} bytes; the limit is \
         {DETAILS_AHEAD_BYTES_MAX}"
    )]
    Details(usize),
    /// A set that the driver refuses.
    #[error("cannot apply the assignments: {0}")]
    Refused(DriverError),
    /// The driver has given the stream up.
    #[error("the control stream is too slow to accept the node's reports")]
    Slow,
    /// The stream is carried by another member, and need not be any more.
    #[error("the leader is directly reachable again")]
    Reached,
    /// The certificate is another, and the stream is opened anew with it.
    #[error("the certificate has changed")]
    Certificate,
    /// The agent cannot go on.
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
            // Nothing of the set was taken, and the leader tells it again.
            error => StreamError::Refused(error),
        }
    }
}

/// A set on its way through the driver.
type Obeying = Pin<Box<dyn Future<Output = Result<(), StreamError>> + Send>>;

/// An open stream.
struct Stream<'a> {
    shared: &'a Arc<Shared>,
    calls: &'a mut DataCalls,
    route: &'a Route,
    out: mpsc::Sender<AgentMessage>,
    /// Opened by the first welcome.
    reports: Option<ReportQueue>,
    /// A batch that waits for room.
    batch: Option<Vec<Report>>,
    /// Batches that were sent.
    sent: u64,
    /// The life of the cluster that the member is of.
    life: Incarnation,
    /// What the cluster understands of reports.
    level: FeatureLevel,
    /// When the machine was last told of.
    facts_at: Option<Instant>,
    /// Details that came ahead of their set, with their bytes.
    ahead: BTreeMap<AssignmentId, Assignment>,
    ahead_bytes: usize,
}

/// Opens a stream to a member and serves it to its end. `welcomed` is when the leader took it.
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
        life: Incarnation(0),
        level: FeatureLevel(0),
        facts_at: None,
        ahead: BTreeMap::new(),
        ahead_bytes: 0,
    };
    // From before the first word on: whatever changes later is told, or ends the stream.
    let mut news = Subscriptions::of(shared);
    let error = match stream.open(queue).await {
        Ok(mut inbound) => match stream.work(&mut inbound, &mut news, welcomed).await {
            Ok(never) => match never {},
            Err(error) => error,
        },
        Err(error) => error,
    };
    shared.cluster.control.send_replace(None);
    error
}

/// What may change while a stream is open.
struct Subscriptions {
    inventory: watch::Receiver<Inventory>,
    certificate: watch::Receiver<u64>,
    facts: watch::Receiver<v1::NodeFacts>,
    kept: watch::Receiver<Vec<Kept>>,
    evacuation: watch::Receiver<Option<Evacuation>>,
}

impl Subscriptions {
    fn of(shared: &Shared) -> Subscriptions {
        let (mut inventory, mut certificate) =
            (shared.inventory.clone(), shared.certificate.clone());
        inventory.mark_unchanged();
        certificate.mark_unchanged();
        // They are told once the stream is welcome.
        let mut facts = shared.facts.clone();
        facts.mark_changed();
        let mut kept = shared.cache.kept();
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
                self.serve_nobody();
            }
            StreamError::Status(Box::new(status))
        })
    }

    /// Works until the stream ends.
    async fn work(
        &mut self,
        inbound: &mut Streaming<CoordinatorMessage>,
        news: &mut Subscriptions,
        welcomed: &mut Option<Instant>,
    ) -> Result<std::convert::Infallible, StreamError> {
        let (mut beats, mut heard) =
            (self.shared.cluster.connections.interval_ms.subscribe(), Instant::now());
        let mut longest = Duration::ZERO;
        let mut obeying: Option<Obeying> = None;
        let (out, route) = (self.out.clone(), self.route);
        let mut reached = pin!(link::reached(route, &self.shared.cluster.tls));
        loop {
            // A shrinking interval must not make the last pong look late.
            longest = longest.max(self.shared.cluster.connections.interval());
            tokio::select! {
                done = async { obeying.as_mut().expect("the branch guard checks it").await },
                    if obeying.is_some() =>
                {
                    obeying = None;
                    done?;
                    // While the set was written, nobody listened.
                    heard = Instant::now();
                }
                message = inbound.message(), if obeying.is_none() => {
                    let message = message.map_err(|s| StreamError::Status(Box::new(s)))?;
                    let what = message.ok_or(StreamError::Closed)?.what;
                    let what = what.ok_or(StreamError::Protocol("empty message"))?;
                    obeying = self.on_message(what, welcomed).await?;
                    // Not before: a slow disk here must not pass for a silent leader.
                    heard = Instant::now();
                }
                () = sleep_until(heard + SILENT_INTERVALS * longest), if obeying.is_none() => {
                    return Err(StreamError::Silent);
                }
                room = out.reserve(), if self.batch.is_some() => {
                    let room = room.map_err(|_| StreamError::Closed)?;
                    if let Some(batch) = self.batch.take() {
                        self.sent += 1;
                        let known = batch.into_iter().map(|report| report.at_level(self.level));
                        let payload = known.collect::<Vec<Report>>().to_payload()?;
                        room.send(agent_message(Out::Reports(Reports { nth: self.sent, payload })));
                    }
                }
                batch = next_batch(&mut self.reports), if self.batch.is_none() => {
                    self.batch = Some(batch?);
                }
                Ok(()) = beats.changed() => self.ping()?,
                () = &mut reached, if obeying.is_none() => return Err(StreamError::Reached),
                changed = either_changed(&mut news.inventory, &mut news.evacuation) => {
                    changed.map_err(|_| StreamError::Closed)?;
                    let hello = self.hello()?;
                    out.send(hello).await.map_err(|_| StreamError::Closed)?;
                }
                changed = news.facts.changed(), if welcomed.is_some() && self.is_facts_time() => {
                    self.facts_at = Some(Instant::now());
                    changed.map_err(|_| StreamError::Closed)?;
                    let facts = Some(news.facts.borrow_and_update().clone());
                    // Where there is no room, the next ones do.
                    let _ = out.try_send(agent_message(Out::Facts(internal::Facts { facts })));
                }
                changed = news.kept.changed(), if welcomed.is_some() => {
                    changed.map_err(|_| StreamError::Closed)?;
                    let payload = news.kept.borrow_and_update().to_payload()?;
                    let kept = agent_message(Out::Kept(internal::KeptThings { payload }));
                    out.send(kept).await.map_err(|_| StreamError::Closed)?;
                }
                changed = news.certificate.changed() => {
                    return Err(changed.map_or(StreamError::Closed, |()| StreamError::Certificate));
                }
            }
        }
    }

    /// Takes one message. A set is obeyed by what is returned.
    async fn on_message(
        &mut self,
        what: In,
        welcomed: &mut Option<Instant>,
    ) -> Result<Option<Obeying>, StreamError> {
        match what {
            In::Welcome(welcome) => {
                self.welcome(welcome).await?;
                welcomed.get_or_insert_with(Instant::now);
            }
            In::Goodbye(goodbye) => {
                if goodbye.removed {
                    self.serve_nobody();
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
                self.hear_setup(setup)?;
            }
            In::Preload(mut images) => {
                images.references.truncate(IMAGES_PRELOADED_MAX);
                self.shared.images.set_preloaded(images.references);
            }
            In::Terms(terms) => {
                let terms = Terms::from_payload(&terms.payload)?;
                let receipt = self.shared.arbiter.learn(&terms).await.map_err(Fatal::from)?;
                let receipt = internal::ArbiterReceipt { payload: receipt.to_payload()? };
                self.out
                    .send(agent_message(Out::Receipt(receipt)))
                    .await
                    .map_err(|_| StreamError::Closed)?;
            }
            In::FileServer(told) => {
                let (exports, clients) = file_server_told(told).map_err(StreamError::FileServer)?;
                let wanted = Some(Wanted { exports, clients });
                self.shared.file_server.wanted.send_if_modified(|known| {
                    let is_new = *known != wanted;
                    *known = wanted;
                    is_new
                });
            }
        }
        Ok(None)
    }

    async fn welcome(&mut self, welcome: Welcome) -> Result<(), StreamError> {
        // A member that does not say knows the first life alone.
        let found = Incarnation(welcome.incarnation.max(1));
        let obeyed = self.shared.fence.borrow().incarnation;
        if found < obeyed {
            return Err(StreamError::FormerLife { found, obeyed });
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
        self.shared.leader_relay.send_if_modified(|known| {
            let is_other = *known != leader_relay;
            *known = leader_relay;
            is_other
        });
        self.life = found;
        self.level = FeatureLevel(welcome.feature_level);
        self.shared.cluster.learn_lease(welcome.lease_ms);
        if let Some(members) = &welcome.members {
            self.learn(members).await?;
        }
        // Once for each stream: it asks for everything that is not acknowledged.
        if self.reports.is_none() {
            let heard = Sequence(welcome.reported_sequence);
            self.reports = Some(ReportQueue::new(self.shared.driver.connected(heard).await?));
        }
        Ok(())
    }

    /// Tells if this machine's clock is far from the member's. Nothing depends on either.
    fn compare_clocks(&self, member_wall_ms: u64) {
        let off_ms = wall_ms().abs_diff(member_wall_ms);
        let is_off = member_wall_ms > 0 && off_ms > CLOCK_OFF_MS;
        let why = format!("the clock differs from the coordinator's by {} s", off_ms / 1_000);
        health::set_finding(&self.shared.findings, ConditionKind::ClockOff, is_off.then_some(why));
    }

    /// Hands on what the pool wants. The text is with it if the agent has not got it.
    fn hear_setup(&self, told: internal::PoolSetup) -> Result<(), StreamError> {
        let looks = match told.looks.is_empty() {
            // A member of an earlier version asks for nothing.
            true => Vec::new(),
            false => Vec::<PathCheck>::from_payload(&told.looks)?,
        };
        self.shared.path_checks.send_if_modified(|known| {
            let is_new = known.as_ref() != Some(&looks);
            *known = Some(looks);
            is_new
        });
        self.shared.images.set_default(told.default_image.clone());
        let pool = told.pool.clone();
        let (id, setup) = setup_told(told).map_err(StreamError::Setup)?;
        let before = self.shared.setup.borrow().wanted.clone();
        let after = before.after(self.life, id, setup, pool);
        match after.map_err(StreamError::Protocol)? {
            Some(wanted) => {
                self.shared.setup.send_replace(SetupRequest { wanted, is_confirmed: true });
            }
            None => tracing::debug!(%id, "ignoring an outdated setup"),
        }
        Ok(())
    }

    /// The node is none of the cluster any more, for whose nodes alone it serves files.
    fn serve_nobody(&self) {
        self.shared.file_server.wanted.send_replace(Some(Wanted::default()));
    }

    async fn learn(&self, members: &internal::Members) -> Result<(), StreamError> {
        Ok(self.shared.cluster.rosters.learn(members).await.map_err(Fatal::from)?)
    }

    /// Reads a set with its details; both are whole before anything of them is used.
    fn desired(&mut self, message: internal::Desired) -> Result<Option<Obeying>, StreamError> {
        let set = match message.payload.is_empty() {
            true => None,
            false => Some(Desired::from_payload(&message.payload)?),
        };
        for one in message.details {
            self.keep_detail(one)?;
        }
        let Some(set) = set else { return Ok(None) };
        self.ahead_bytes = 0;
        let details = std::mem::take(&mut self.ahead).into_iter().collect();
        Ok(Some(Box::pin(obey(self.shared.clone(), set, details))))
    }

    /// Keeps the details of one assignment until its set is there. Those that cannot be used are
    /// left out: then that assignment fails, and no other.
    fn keep_detail(&mut self, one: internal::Detail) -> Result<(), StreamError> {
        self.ahead_bytes += prost::Message::encoded_len(&one);
        if self.ahead_bytes > DETAILS_AHEAD_BYTES_MAX || self.ahead.len() >= NODE_ASSIGNMENTS_MAX {
            return Err(StreamError::Details(self.ahead_bytes));
        }
        let inventory = self.shared.inventory.borrow();
        let allocation = one.allocation_id;
        let read = detail::id(&one).and_then(|id| Ok((id, detail::assignment(one, &inventory)?)));
        drop(inventory);
        match read {
            Ok((id, mut assignment)) => {
                if self.shared.accounts.is_some() && assignment.login.is_none() {
                    assignment.login = Some(default_login(&assignment.owner));
                }
                self.ahead.insert(id, Assignment { level: self.level, ..assignment });
            }
            Err(error) => {
                tracing::error!(allocation, %error, "rejected invalid assignment details")
            }
        }
        Ok(())
    }

    /// Whether the machine was not told of for a while.
    fn is_facts_time(&self) -> bool {
        self.facts_at.is_none_or(|at| at.elapsed() >= FACTS)
    }

    fn hello(&self) -> Result<AgentMessage, StreamError> {
        let evacuation = self.shared.evacuation.answer.borrow().clone();
        let inventory = Inventory { evacuation, ..self.shared.inventory.borrow().clone() };
        Ok(agent_message(Out::Hello(Hello {
            reads_packed_gang: true,
            inventory: inventory.to_payload()?,
            fence: self.shared.fence.borrow().to_payload()?,
            held_lease_id: held_now(&self.shared.held.borrow()).map(|lease| lease.0),
            sent: self.sent,
            agent_version: inventory.version,
            setup: Some(self.shared.setup.borrow().wanted.id.to_proto()),
            through_member_id: self
                .route
                .through
                .as_deref()
                .and_then(|at| Some(self.shared.cluster.connections.member_at(at)?.0)),
        })))
    }

    /// Says that the agent is there. Where there is no room, others words say it.
    fn ping(&self) -> Result<(), StreamError> {
        let ping = Ping {
            held_lease_id: held_now(&self.shared.held.borrow()).map(|lease| lease.0),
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
    let (connections, expect) = (&cluster.connections, Expect::Any(PrincipalKind::Member));
    let limit = SILENT_INTERVALS * connections.interval();
    let (mut client, limit) = match &route.through {
        None => (connections.to(&route.address)?, limit),
        Some(through) => {
            let carrier = connections.to(through)?;
            (link::client_through(&route.address, carrier, None, &cluster.tls, expect)?, 2 * limit)
        }
    };
    let opened = timeout(limit, client.control(ReceiverStream::new(queue))).await;
    let opened = opened.map_err(|_| StreamError::Silent)?;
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

/// The next reports, as many as there are; waits for ever before the stream is welcome. May be
/// dropped while it waits.
async fn next_batch(reports: &mut Option<ReportQueue>) -> Result<Vec<Report>, StreamError> {
    let Some(reports) = reports else { return std::future::pending().await };
    reports.next().await.ok_or(StreamError::Slow)
}

/// Lets a set be obeyed, and goes over to the lease that it brings.
async fn obey(
    shared: Arc<Shared>,
    set: Desired,
    details: Vec<(AssignmentId, Assignment)>,
) -> Result<(), StreamError> {
    let (fence, lease, check) = (set.fence, set.lease, set.check);
    let obeyed = *shared.fence.borrow();
    let newer = fence > obeyed;
    let before = shared.held.borrow().id;
    let succeeds = newer && lease > before;
    if succeeds {
        // First of all: after a crash the lease is known from the set that was obeyed.
        let (node_files, file) = (shared.node_files.clone(), LeaseFile { fence, lease, before });
        let saved = tokio::task::spawn_blocking(move || node_files.save_lease(&file)).await;
        saved.expect("writing a file does not panic").map_err(Fatal::from)?;
    }
    let noted = details.iter().filter(|(_, assignment)| data::needs_note(assignment));
    let notes: Vec<_> =
        noted.map(|(id, assignment)| (*id, assignment.job, assignment.first_rank())).collect();
    if newer && check > *shared.self_check.borrow() {
        // First: the set is not told again to an agent that has obeyed it.
        let node_files = shared.node_files.clone();
        let saved = tokio::task::spawn_blocking(move || node_files.save_asked(check)).await;
        saved.expect("writing a file does not panic").map_err(Fatal::from)?;
    }
    let linked = details.iter().filter(|(_, assignment)| assignment.is_linked(false));
    let linked: Vec<AssignmentId> = linked.map(|(id, _)| *id).collect();
    shared.driver.desired(set, details).await?;
    for id in linked {
        shared.linked.send(id).await.map_err(|_| StreamError::Closed)?;
    }
    for (id, job, first_rank) in notes {
        if let Err(error) = data::note(&shared.paths, id, job, first_rank) {
            tracing::warn!(
                assignment = %id,
                %error,
                "cannot record the first rank; the logs cannot be looked up by rank"
            );
        }
    }
    if !newer {
        return Ok(());
    }
    shared.fence.send_replace(fence);
    shared.self_check.send_if_modified(|asked| {
        let more = check > *asked;
        *asked = check.max(*asked);
        more
    });
    if succeeds {
        tracing::info!(%lease, "switching to a new lease");
        let sent = shared.new_leases.send(lease).await;
        sent.map_err(|_| StreamError::Closed)?;
    }
    Ok(())
}
