//! One control stream, from the agent's `Hello` until the stream closes. The leader accepts the
//! stream with a `Welcome`, and a coordinator closes it with a `Goodbye`.
//!
//! **Invariants:** report batches are numbered from 1 and sent in order. Desired sets are applied
//! one at a time, and pings continue while one is written to disk. A message that cannot be decoded
//! closes the stream and changes nothing.

use super::data::{self, DataRequests};
use super::leader_timeout::{LEADER_TIMEOUT_HEARTBEATS, LeaderTimeout};
use super::report_queue::ReportQueue;
use super::{SessionState, detail, health};
use crate::cluster::Cluster;
use crate::cluster::link::{self, LeaderRelay, Route};
use crate::driver::DriverError;
use crate::fatal::FatalError;
use crate::file_server::DesiredExports;
use crate::limits::{
    BUFFERED_ASSIGNMENT_DETAILS_BYTES_MAX, CLOCK_SKEW_MS_MAX, IMAGES_PRELOADED_MAX,
    NODE_ASSIGNMENTS_MAX, STREAM_QUEUE_LEN_MAX,
};
use crate::setup::SetupTarget;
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
use yard_agent_base::lease_file::lease_id_if_unexpired;
use yard_agent_base::node_files::LeaseIdFile;
use yard_agent_shim::launch::AssignmentDetails;
use yard_agent_sys::wall_ms;
use yard_common::ErrorCode;
use yard_common::condition::ConditionKind;
use yard_common::format_rounded_duration;
use yard_common::id::{FeatureLevel, Incarnation, MemberId, Sequence};
use yard_convert::wire::{Payload, PayloadError};
use yard_convert::{ToProto, file_server_from_proto, setup_from_proto};
use yard_core::agent::{AssignmentId, DesiredSet, Report};
use yard_core::checkpoints::NodeWork;
use yard_core::command::{Inventory, PathCheck};
use yard_core::feature;
use yard_core::lease::ArbiterTerms;
use yard_core::locality::CacheEntry;
use yard_core::provision::EvacuationResult;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::agent_message::Payload as Outbound;
use yard_proto::internal::coordinator_message::Payload as Inbound;
use yard_proto::internal::{
    self, AgentMessage, CacheContents, CoordinatorMessage, Goodbye, Hello, Ping, ReportBatch,
    Welcome,
};
use yard_proto::v1;
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::ExpectedServer;

/// The minimum interval between two messages with the node details (`NodeFacts`): information about
/// the node that is only shown to users.
const NODE_DETAILS_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between two messages with the node details: `NODE_DETAILS_INTERVAL`, or two
/// heartbeat intervals if that is longer, as in a large fleet.
pub(crate) fn node_details_interval(cluster: &Cluster) -> Duration {
    NODE_DETAILS_INTERVAL.max(2 * cluster.connections.heartbeat_interval())
}

/// Why a stream ended.
#[derive(Debug, Error)]
pub(crate) enum StreamError {
    /// The address is malformed.
    #[error("invalid coordinator address: {0}")]
    InvalidAddress(#[from] yard_runtime::tls::ConnectError),
    /// The call failed with a gRPC status.
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    /// The coordinator closed the stream with a goodbye.
    #[error("{}", describe_goodbye(.0))]
    Goodbye(Goodbye),
    /// The leader sent no message within the timeout.
    #[error("the leader does not respond")]
    TimedOut,
    /// The stream or one of the agent's channels was closed.
    #[error("the stream was closed")]
    Closed,
    /// The coordinator belongs to an earlier incarnation: a backup has since been restored.
    #[error(
        "the coordinator belongs to cluster incarnation {coordinator_incarnation}, but this node \
         follows incarnation {node_incarnation}: a backup has since been restored"
    )]
    OldIncarnation {
        /// The coordinator's incarnation.
        coordinator_incarnation: Incarnation,
        /// The incarnation that the node follows.
        node_incarnation: Incarnation,
    },
    /// A message is empty, or arrived before the `Welcome`. Or it has the id of a new setup script
    /// for the pool, but not the script.
    #[error("protocol violation by the leader: {0}")]
    Protocol(&'static str),
    /// A message cannot be decoded.
    #[error("cannot decode a message from the leader: {0}")]
    Payload(#[from] PayloadError),
    /// The pool's setup script or its settings exceed a limit.
    #[error("the leader sent an invalid setup: {0}")]
    InvalidSetup(String),
    /// A file server export is not allowed.
    #[error("the leader sent an invalid file server export: {0}")]
    InvalidExport(String),
    /// Too many assignment details arrived ahead of their desired set.
    #[error(
        "the pending assignment details take {0} bytes; the limit is \
         {BUFFERED_ASSIGNMENT_DETAILS_BYTES_MAX}"
    )]
    TooManyBufferedDetails(usize),
    /// The driver rejected a desired set.
    #[error("cannot apply the assignments: {0}")]
    DesiredSetRejected(DriverError),
    /// The driver closed the report queue, because the stream did not keep up.
    #[error("the control stream is too slow to accept the node's reports")]
    ReportQueueOverflow,
    /// The stream is relayed, but the direct route works again.
    #[error("the leader is directly reachable again")]
    DirectRouteRestored,
    /// The certificate was replaced, so the stream must be reopened.
    #[error("the certificate has changed")]
    CertificateChanged,
    /// The agent must exit.
    #[error(transparent)]
    Fatal(#[from] FatalError),
}

fn describe_goodbye(goodbye: &Goodbye) -> String {
    let reason = if goodbye.reason.is_empty() { "no reason given" } else { &goodbye.reason };
    format!("the coordinator closed the stream: {reason}")
}

impl From<DriverError> for StreamError {
    fn from(error: DriverError) -> StreamError {
        match error {
            DriverError::Stopped | DriverError::Store(_) => {
                StreamError::Fatal(FatalError::DriverStopped)
            }
            // No part of the set was applied, and the leader sends it again.
            error => StreamError::DesiredSetRejected(error),
        }
    }
}

/// A desired set that the driver is applying.
type PendingApply = Pin<Box<dyn Future<Output = Result<(), StreamError>> + Send>>;

/// The state of one control stream.
struct ControlStream<'a> {
    shared: &'a Arc<SessionState>,
    data_requests: &'a mut DataRequests,
    route: &'a Route,
    /// Why the previous stream that a leader accepted has ended.
    previous_error: &'a str,
    outbound_tx: mpsc::Sender<AgentMessage>,
    /// `None` until the first `Welcome` arrives.
    report_queue: Option<ReportQueue>,
    /// A batch that waits for space in `outbound_tx`.
    pending_batch: Option<Vec<Report>>,
    sent_batch_count: u64,
    /// The coordinator's cluster incarnation.
    incarnation: Incarnation,
    /// The cluster's feature level, which determines the format of reports.
    feature_level: FeatureLevel,
    /// When the node details were last sent.
    node_details_sent_at: Option<Instant>,
    /// The assignment details, such as launch specs, that arrived ahead of their desired set.
    buffered_details: BTreeMap<AssignmentId, AssignmentDetails>,
    /// The encoded size of `buffered_details`.
    buffered_details_bytes: usize,
}

/// Opens a stream to a coordinator and serves it until it closes. Sets `welcomed_at` to the time at
/// which the leader accepted the stream.
pub(super) async fn serve(
    shared: &Arc<SessionState>,
    data_requests: &mut DataRequests,
    route: &Route,
    previous_error: &str,
    welcomed_at: &mut Option<Instant>,
) -> StreamError {
    let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let mut stream = ControlStream {
        shared,
        data_requests,
        route,
        previous_error,
        outbound_tx,
        report_queue: None,
        pending_batch: None,
        sent_batch_count: 0,
        incarnation: Incarnation(0),
        feature_level: feature::FEATURE_LEVEL_MIN,
        node_details_sent_at: None,
        buffered_details: BTreeMap::new(),
        buffered_details_bytes: 0,
    };
    // Subscribe before sending the `Hello`, so that no later change is missed. Each change is
    // either reported or closes the stream.
    let mut subscriptions = Subscriptions::new(shared);
    let error = match stream.open(outbound_rx).await {
        Ok(mut inbound) => match stream.run(&mut inbound, &mut subscriptions, welcomed_at).await {
            Ok(never) => match never {},
            Err(error) => error,
        },
        Err(error) => error,
    };
    shared.cluster.control_client.send_replace(None);
    // Lease renewals at the leader use the stream's relay. That relay may have failed, so let them
    // choose their own route again.
    shared.leader_relay.send_replace(None);
    error
}

/// The values that may change while a stream is open.
struct Subscriptions {
    inventory: watch::Receiver<Inventory>,
    certificate_generation: watch::Receiver<u64>,
    node_details: watch::Receiver<v1::NodeFacts>,
    cache_contents: watch::Receiver<Vec<CacheEntry>>,
    evacuation: watch::Receiver<Option<EvacuationResult>>,
}

impl Subscriptions {
    fn new(shared: &SessionState) -> Subscriptions {
        let mut inventory = shared.inventory.clone();
        let mut certificate_generation = shared.certificate_generation.clone();
        inventory.mark_unchanged();
        certificate_generation.mark_unchanged();
        // Mark the node details and the cache contents as changed, so that they are sent after the
        // `Welcome`.
        let mut node_details = shared.node_details.clone();
        node_details.mark_changed();
        let mut cache_contents = shared.cache.subscribe_contents();
        cache_contents.mark_changed();
        let evacuation = shared.evacuation.answer_to_leader.subscribe();
        Subscriptions {
            inventory,
            certificate_generation,
            node_details,
            cache_contents,
            evacuation,
        }
    }
}

impl ControlStream<'_> {
    /// Queues the `Hello`, and opens the stream. Stops the file server if the node's certificate is
    /// revoked.
    async fn open(
        &mut self,
        outbound_rx: mpsc::Receiver<AgentMessage>,
    ) -> Result<Streaming<CoordinatorMessage>, StreamError> {
        let hello = self.hello_message()?;
        self.outbound_tx.try_send(hello).map_err(|_| StreamError::Closed)?;
        open(&self.shared.cluster, self.route, outbound_rx).await?.map_err(|status| {
            if ErrorStatus::from_status(&status).reason == ErrorCode::Revoked.to_string() {
                self.stop_file_server();
            }
            StreamError::Status(Box::new(status))
        })
    }

    /// The stream's event loop.
    async fn run(
        &mut self,
        inbound: &mut Streaming<CoordinatorMessage>,
        subscriptions: &mut Subscriptions,
        welcomed_at: &mut Option<Instant>,
    ) -> Result<std::convert::Infallible, StreamError> {
        // The lease renewer republishes the interval with each renewal, so this channel ticks once
        // per heartbeat.
        let mut heartbeats = self.shared.cluster.connections.heartbeat_interval_ms.subscribe();
        let connections = &self.shared.cluster.connections;
        let mut leader_timeout = LeaderTimeout::start();
        let mut pending_apply: Option<PendingApply> = None;
        let outbound_tx = self.outbound_tx.clone();
        let route = self.route;
        let mut direct_route_restored =
            pin!(link::wait_for_direct_route(route, &self.shared.cluster.tls));
        loop {
            let leader_deadline = leader_timeout.deadline(connections, route);
            tokio::select! {
                result = async {
                    pending_apply.as_mut().expect("the branch guard checks it").await
                },
                    if pending_apply.is_some() =>
                {
                    pending_apply = None;
                    result?;
                    // Restart the timeout, since no messages were read meanwhile.
                    leader_timeout = LeaderTimeout::start();
                }
                message = inbound.message(), if pending_apply.is_none() => {
                    let message = message.map_err(Box::new).map_err(StreamError::Status)?;
                    let payload = message.ok_or(StreamError::Closed)?.payload;
                    let payload = payload.ok_or(StreamError::Protocol("empty message"))?;
                    pending_apply = self.on_message(payload, welcomed_at).await?;
                    // Restart the timeout only after the message is handled, so that a slow local
                    // disk is not mistaken for an unreachable leader.
                    leader_timeout = LeaderTimeout::start();
                }
                () = sleep_until(leader_deadline),
                    if pending_apply.is_none() => return Err(StreamError::TimedOut),
                permit = outbound_tx.reserve(), if self.pending_batch.is_some() => {
                    self.send_pending_batch(permit.map_err(|_| StreamError::Closed)?)?;
                }
                batch = next_report_batch(&mut self.report_queue),
                    if self.pending_batch.is_none() => self.pending_batch = Some(batch?),
                Ok(()) = heartbeats.changed() => self.send_ping()?,
                () = &mut direct_route_restored, if pending_apply.is_none() => {
                    return Err(StreamError::DirectRouteRestored);
                }
                changed = either_changed(
                    &mut subscriptions.inventory,
                    &mut subscriptions.evacuation,
                ) => {
                    changed.map_err(|_| StreamError::Closed)?;
                    // The `Hello` carries both values, and is sent again whenever one of them
                    // changes.
                    let hello = self.hello_message()?;
                    outbound_tx.send(hello).await.map_err(|_| StreamError::Closed)?;
                }
                changed = subscriptions.node_details.changed(),
                    if welcomed_at.is_some() && self.are_node_details_due() =>
                {
                    self.node_details_sent_at = Some(Instant::now());
                    changed.map_err(|_| StreamError::Closed)?;
                    let details = Some(subscriptions.node_details.borrow_and_update().clone());
                    let payload = Outbound::NodeDetails(internal::NodeDetailsReport { details });
                    // If the queue is full, drop these details: later ones supersede them.
                    let _ = outbound_tx.try_send(agent_message(payload));
                }
                changed = subscriptions.cache_contents.changed(), if welcomed_at.is_some() => {
                    changed.map_err(|_| StreamError::Closed)?;
                    let payload = subscriptions.cache_contents.borrow_and_update().to_payload()?;
                    let message = agent_message(Outbound::CacheContents(CacheContents { payload }));
                    outbound_tx.send(message).await.map_err(|_| StreamError::Closed)?;
                }
                changed = subscriptions.certificate_generation.changed() => {
                    changed.map_err(|_| StreamError::Closed)?;
                    return Err(StreamError::CertificateChanged);
                }
            }
        }
    }

    /// Numbers the pending batch of reports, and sends it in the format of the feature level.
    fn send_pending_batch(
        &mut self,
        permit: mpsc::Permit<'_, AgentMessage>,
    ) -> Result<(), StreamError> {
        let Some(batch) = self.pending_batch.take() else { return Ok(()) };
        self.sent_batch_count += 1;
        let reports: Vec<Report> =
            batch.into_iter().map(|report| report.downgraded_to(self.feature_level)).collect();
        let message =
            ReportBatch { batch_number: self.sent_batch_count, payload: reports.to_payload()? };
        permit.send(agent_message(Outbound::Reports(message)));
        Ok(())
    }

    /// Stores new arbiter terms, and acknowledges them.
    async fn on_arbiter_terms(
        &mut self,
        terms: &internal::ArbiterTerms,
    ) -> Result<(), StreamError> {
        let terms = ArbiterTerms::from_payload(&terms.payload)?;
        let ack = self.shared.arbiter.accept_terms(&terms).await.map_err(FatalError::from)?;
        let ack = internal::ArbiterTermsAck { payload: ack.to_payload()? };
        self.outbound_tx
            .send(agent_message(Outbound::ArbiterTermsAck(ack)))
            .await
            .map_err(|_| StreamError::Closed)?;
        Ok(())
    }

    /// Handles one message. For a desired set, returns the future that applies it.
    async fn on_message(
        &mut self,
        message: Inbound,
        welcomed_at: &mut Option<Instant>,
    ) -> Result<Option<PendingApply>, StreamError> {
        match message {
            Inbound::Welcome(welcome) => {
                self.on_welcome(welcome).await?;
                welcomed_at.get_or_insert_with(Instant::now);
            }
            Inbound::Goodbye(goodbye) => {
                if goodbye.is_node_removed {
                    self.stop_file_server();
                }
                return Err(StreamError::Goodbye(goodbye));
            }
            Inbound::Members(members) => self.store_coordinators(&members).await?,
            Inbound::Pong(pong) => self.on_pong(&pong),
            Inbound::Desired(_)
            | Inbound::ReportAck(_)
            | Inbound::DataCall(_)
            | Inbound::Setup(_)
            | Inbound::PreloadImages(_)
            | Inbound::Evacuate(_)
            | Inbound::CheckpointWork(_)
            | Inbound::SpareAssignments(_)
            | Inbound::FileServer(_)
            | Inbound::ArbiterTerms(_)
                if welcomed_at.is_none() =>
            {
                return Err(StreamError::Protocol("message received before the welcome"));
            }
            Inbound::Desired(desired) => return self.on_desired_set(desired),
            Inbound::ReportAck(acknowledgment) => {
                self.shared.driver.acknowledge_reports(Sequence(acknowledgment.sequence)).await?;
            }
            Inbound::DataCall(call) => self.data_requests.spawn_handler(call),
            Inbound::Evacuate(request) => self.shared.evacuation.set_request(request),
            Inbound::SpareAssignments(list) => {
                detail::accept_spare_assignments(self.shared, list, self.feature_level)
            }
            Inbound::CheckpointWork(work) => {
                self.shared
                    .checkpoints
                    .work
                    .send_replace(Some(NodeWork::from_payload(&work.payload)?));
            }
            Inbound::Setup(setup) => {
                self.feature_level = self.feature_level.max(FeatureLevel(setup.feature_level));
                self.on_setup(setup)?;
            }
            Inbound::PreloadImages(mut images) => {
                images.references.truncate(IMAGES_PRELOADED_MAX);
                self.shared.images.set_preload_list(images.references);
            }
            Inbound::ArbiterTerms(terms) => {
                self.on_arbiter_terms(&terms).await?;
            }
            Inbound::FileServer(message) => {
                let (exports, clients) =
                    file_server_from_proto(message).map_err(StreamError::InvalidExport)?;
                let desired_exports = Some(DesiredExports { exports, clients });
                self.shared.file_server.desired_tx.send_if_modified(|current| {
                    let has_changed = *current != desired_exports;
                    *current = desired_exports;
                    has_changed
                });
            }
        }
        Ok(None)
    }

    fn on_pong(&self, pong: &internal::Pong) {
        self.shared.cluster.record_lease_duration(pong.lease_ms);
        // This number rises whenever an operator accepts the state of the node's network links as
        // normal.
        self.shared.link_reset_number.send_if_modified(|number| {
            std::mem::replace(number, pong.link_reset_number) != pong.link_reset_number
        });
    }

    async fn on_welcome(&mut self, welcome: Welcome) -> Result<(), StreamError> {
        let coordinator_incarnation = Incarnation(welcome.incarnation);
        let node_incarnation = self.shared.fence.borrow().incarnation;
        if coordinator_incarnation < node_incarnation {
            return Err(StreamError::OldIncarnation { coordinator_incarnation, node_incarnation });
        }
        self.shared.cluster.tls.follow_incarnation(coordinator_incarnation);
        self.report_clock_skew(welcome.wall_ms);
        let leader = MemberId(welcome.member_id);
        if let Some(relay_address) = &self.route.relay_address {
            tracing::info!(
                %leader,
                through = relay_address,
                "relaying traffic to the leader through another coordinator"
            );
        }
        let leader_relay = self
            .route
            .relay_address
            .clone()
            .map(|relay_address| LeaderRelay { leader, relay_address });
        self.shared.leader_relay.send_if_modified(|current| {
            let has_changed = *current != leader_relay;
            *current = leader_relay;
            has_changed
        });
        self.incarnation = coordinator_incarnation;
        self.feature_level = FeatureLevel(welcome.feature_level);
        self.shared.cluster.record_lease_duration(welcome.lease_ms);
        if let Some(members) = &welcome.members {
            self.store_coordinators(members).await?;
        }
        // Notify the driver only of a stream's first `Welcome`, since each notification makes the
        // driver resend all unacknowledged reports.
        if self.report_queue.is_none() {
            let acknowledged_sequence = Sequence(welcome.last_report_sequence);
            self.report_queue = Some(ReportQueue::new(
                self.shared.driver.notify_connected(acknowledged_sequence).await?,
            ));
        }
        Ok(())
    }

    /// Reports a health problem if this node's clock is far from the coordinator's. No decision
    /// depends on either clock.
    fn report_clock_skew(&self, coordinator_wall_ms: u64) {
        let skew_ms = wall_ms().abs_diff(coordinator_wall_ms);
        let is_skewed = skew_ms > CLOCK_SKEW_MS_MAX;
        let skew = format_rounded_duration(skew_ms);
        let reason = format!("the clock differs from the coordinator's by {skew}");
        health::set_health_problem(
            &self.shared.health_problems,
            ConditionKind::ClockSkew,
            is_skewed.then_some(reason),
        );
    }

    /// Passes the pool's setup, path checks and default image to the parts of the agent that use
    /// them. The message includes the setup script only if the agent does not have it.
    fn on_setup(&self, message: internal::PoolSetup) -> Result<(), StreamError> {
        let path_checks = Vec::<PathCheck>::from_payload(&message.path_checks)?;
        self.shared.path_checks.send_if_modified(|current| {
            let has_changed = current.as_ref() != Some(&path_checks);
            *current = Some(path_checks);
            has_changed
        });
        self.shared.images.set_default_image(message.default_image.clone());
        let pool = message.pool.clone();
        let (id, setup) = setup_from_proto(message).map_err(StreamError::InvalidSetup)?;
        let current_setup = self.shared.setup_target.borrow().desired.clone();
        let updated_setup = current_setup.with_update(self.incarnation, id, setup, pool);
        match updated_setup.map_err(StreamError::Protocol)? {
            Some(desired) => {
                self.shared.setup_target.send_replace(SetupTarget { desired, is_confirmed: true });
            }
            None => tracing::debug!(%id, "ignoring an outdated setup"),
        }
        Ok(())
    }

    /// Withdraws all exports of the file server. Called when the node has been removed from the
    /// cluster, or its certificate is revoked.
    fn stop_file_server(&self) {
        self.shared.file_server.desired_tx.send_replace(Some(DesiredExports::default()));
    }

    /// Stores the list of coordinators.
    async fn store_coordinators(&self, members: &internal::Members) -> Result<(), StreamError> {
        Ok(self
            .shared
            .cluster
            .roster_store
            .update_if_newer(members)
            .await
            .map_err(FatalError::from)?)
    }

    /// Decodes a desired set, or buffers the assignment details that precede it. Once the set has
    /// arrived, returns the future that applies it with all its details.
    fn on_desired_set(
        &mut self,
        message: internal::DesiredSetUpdate,
    ) -> Result<Option<PendingApply>, StreamError> {
        let desired_set = if message.payload.is_empty() {
            None
        } else {
            Some(DesiredSet::from_payload(&message.payload)?)
        };
        for detail_message in message.details {
            self.buffer_assignment_details(detail_message)?;
        }
        let Some(desired_set) = desired_set else { return Ok(None) };
        self.buffered_details_bytes = 0;
        let details = std::mem::take(&mut self.buffered_details).into_iter().collect();
        Ok(Some(Box::pin(apply_desired_set(self.shared.clone(), desired_set, details))))
    }

    /// Buffers the details of one assignment until its set arrives. Invalid details are dropped,
    /// which fails only that assignment.
    fn buffer_assignment_details(
        &mut self,
        message: internal::AssignmentDetailsMessage,
    ) -> Result<(), StreamError> {
        self.buffered_details_bytes += prost::Message::encoded_len(&message);
        if self.buffered_details_bytes > BUFFERED_ASSIGNMENT_DETAILS_BYTES_MAX
            || self.buffered_details.len() >= NODE_ASSIGNMENTS_MAX
        {
            return Err(StreamError::TooManyBufferedDetails(self.buffered_details_bytes));
        }
        self.buffered_details.extend(detail::decode(self.shared, message, self.feature_level));
        Ok(())
    }

    /// Whether `node_details_interval` has passed since the node details were last sent.
    fn are_node_details_due(&self) -> bool {
        let interval = node_details_interval(&self.shared.cluster);
        self.node_details_sent_at.is_none_or(|sent_at| sent_at.elapsed() >= interval)
    }

    fn hello_message(&self) -> Result<AgentMessage, StreamError> {
        let evacuation = self.shared.evacuation.answer_to_leader.borrow().clone();
        let inventory = Inventory { evacuation, ..self.shared.inventory.borrow().clone() };
        let inventory = inventory.restricted_to_level(feature::FEATURE_LEVEL_MAX);
        // The cluster's level is not known before the `Welcome`, and a coordinator of the previous
        // release rejects an inventory that exceeds the limits of its level.
        let abridged_inventory = inventory.clone().restricted_to_level(feature::FEATURE_LEVEL_MIN);
        let is_abridged = abridged_inventory != inventory;
        Ok(agent_message(Outbound::Hello(Hello {
            reads_packed_gang: true,
            inventory: abridged_inventory.to_payload()?,
            full_inventory: None,
            unabridged_inventory: is_abridged.then(|| inventory.to_payload()).transpose()?,
            previous_stream_error: self.previous_error.into(),
            fence: self.shared.fence.borrow().to_payload()?,
            held_lease_id: lease_id_if_unexpired(&self.shared.lease.borrow()).map(|lease| lease.0),
            sent_batch_count: self.sent_batch_count,
            agent_version: inventory.version,
            setup: Some(self.shared.setup_target.borrow().desired.id.to_proto()),
            relay_member_id: self
                .route
                .relay_address
                .as_deref()
                .and_then(|address| Some(self.shared.cluster.connections.member_at(address)?.0)),
        })))
    }

    /// Sends a heartbeat. If the queue is full, the queued messages serve as the heartbeat.
    fn send_ping(&self) -> Result<(), StreamError> {
        let ping = Ping {
            held_lease_id: lease_id_if_unexpired(&self.shared.lease.borrow()).map(|lease| lease.0),
            sent_batch_count: self.sent_batch_count,
            fence: self.shared.fence.borrow().to_payload()?,
        };
        match self.outbound_tx.try_send(agent_message(Outbound::Ping(ping))) {
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(StreamError::Closed),
        }
    }
}

/// Opens a control stream, and publishes its client in `cluster.control_client`. `outbound_rx` must
/// already contain the `Hello`. The inner error is the status with which the call failed.
pub(crate) async fn open(
    cluster: &Cluster,
    route: &Route,
    outbound_rx: mpsc::Receiver<AgentMessage>,
) -> Result<Result<Streaming<CoordinatorMessage>, tonic::Status>, StreamError> {
    let connections = &cluster.connections;
    let expected_server = ExpectedServer::Any(PrincipalKind::Member);
    let open_timeout = connections.timeout_for_address(&route.address, LEADER_TIMEOUT_HEARTBEATS);
    let (mut client, open_timeout) = match &route.relay_address {
        None => (connections.client_for_address(&route.address)?, open_timeout),
        Some(relay_address) => {
            let relay_client = connections.client_for_address(relay_address)?;
            (
                link::relayed_client(
                    &route.address,
                    relay_client,
                    /* destination */ None,
                    &connections.tls,
                    expected_server,
                )?,
                2 * open_timeout,
            )
        }
    };
    let response = timeout(open_timeout, client.control(ReceiverStream::new(outbound_rx))).await;
    let response = response.map_err(|_| StreamError::TimedOut)?;
    cluster.control_client.send_replace(response.is_ok().then_some(client));
    Ok(response.map(tonic::Response::into_inner))
}

fn agent_message(payload: Outbound) -> AgentMessage {
    AgentMessage { payload: Some(payload) }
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

/// The next batch of reports. Stays pending until the `Welcome` has arrived. Cancel-safe.
async fn next_report_batch(
    report_queue: &mut Option<ReportQueue>,
) -> Result<Vec<Report>, StreamError> {
    let Some(report_queue) = report_queue else { return std::future::pending().await };
    report_queue.next_batch().await.ok_or(StreamError::ReportQueueOverflow)
}

/// Passes a desired set to the driver. If the set is newer than the last one, also publishes its
/// fence, its health check request and any new lease.
async fn apply_desired_set(
    shared: Arc<SessionState>,
    desired_set: DesiredSet,
    details: Vec<(AssignmentId, AssignmentDetails)>,
) -> Result<(), StreamError> {
    let fence = desired_set.fence;
    let lease = desired_set.lease;
    let health_check_number = desired_set.health_check_number;
    let current_fence = *shared.fence.borrow();
    let is_newer = fence > current_fence;
    let previous_lease = shared.lease.borrow().id;
    let has_new_lease = is_newer && lease > previous_lease;
    if has_new_lease {
        // Save the lease first, so that a crash cannot leave an applied set without its lease.
        let node_files = shared.node_files.clone();
        let file = LeaseIdFile { fence, lease, previous_lease };
        let save_result = tokio::task::spawn_blocking(move || node_files.save_lease(&file)).await;
        save_result.expect("writing a file does not panic").map_err(FatalError::from)?;
    }
    // If this node has several assignments of one gang, their logs share a directory. A file then
    // records the first rank of each assignment.
    let details_needing_first_rank_file = details
        .iter()
        .filter(|(_, assignment_details)| data::needs_first_rank_file(assignment_details));
    let first_ranks: Vec<_> = details_needing_first_rank_file
        .map(|(id, assignment_details)| {
            (*id, assignment_details.job, assignment_details.first_rank())
        })
        .collect();
    if is_newer && health_check_number > *shared.requested_check_number.borrow() {
        // Save the health check request first: the leader does not resend a set that the agent has
        // applied.
        let node_files = shared.node_files.clone();
        let save_result = tokio::task::spawn_blocking(move || {
            node_files.save_requested_check_number(health_check_number)
        })
        .await;
        save_result.expect("writing a file does not panic").map_err(FatalError::from)?;
    }
    // Find the assignments that need a gang link, a connection between the shims of different
    // nodes. If all nodes share one host, their shims connect without the agents. So the agent only
    // needs the answer for a gang on several hosts.
    let ids_needing_gang_link: Vec<AssignmentId> = details
        .iter()
        .filter(|(_, assignment_details)| {
            assignment_details.uses_gang_link(/* is_single_host */ false)
        })
        .map(|(id, _)| *id)
        .collect();
    shared.driver.apply_desired_set(desired_set, details).await?;
    for id in ids_needing_gang_link {
        shared.new_gang_assignments.send(id).await.map_err(|_| StreamError::Closed)?;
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
    shared.requested_check_number.send_if_modified(|requested_number| {
        let is_new_check = health_check_number > *requested_number;
        *requested_number = health_check_number.max(*requested_number);
        is_new_check
    });
    if has_new_lease {
        tracing::info!(%lease, "switching to a new lease");
        shared.new_leases.send(lease).await.map_err(|_| StreamError::Closed)?;
    }
    Ok(())
}
