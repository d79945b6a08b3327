//! The leader's side of one control stream: it sends desired sets, and receives reports.
//!
//! **Invariants.** No desired set is sent before the agent's boot id is in the applied state: an
//! earlier set would name attempts that the reboot has killed. Reports are proposed in the order of
//! their arrival, and a missing batch closes the stream. All buffers are limited, with
//! backpressure: no input is processed while an outgoing message is waiting to be sent.

use super::arbiters::SentTerms;
use super::checkpoint_work::SentCheckpointWork;
use super::evacuation::SentEvacuation;
use super::report_batches::ReportBatcher;
use super::spares::SentSpareAssignments;
use super::{ResponseStream, StreamHandle};
use crate::limits::{CONTROL_STREAM_IDLE_TIMEOUT_MS, NODE_DETAILS_BYTES_MAX};
use crate::member::LocalCoordinator;
use crate::proposer::ProposeError;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, stream};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};
use yard_common::format_duration;
use yard_common::heartbeat;
use yard_common::id::{BootId, FeatureLevel, LeaseId, MemberId, NodeId};
use yard_convert::detail::desired_set_messages;
use yard_convert::wire::Payload as _;
use yard_convert::{
    FromProto, ToProto, image_to_check, node_details_encoded_len, setup_message_for_agent,
};
use yard_core::agent::{AssignmentId, Fence, Report};
use yard_core::command::{
    Actor, Command, Inventory, NodeCommand, PathCheck, Rejection, Reply, SetupId, capability,
};
use yard_core::feature;
use yard_core::launch;
use yard_core::lease::{ArbiterTermsAck, MembershipId};
use yard_core::locality::CacheEntry;
use yard_core::state::{Node, State};
use yard_core::stream_health::StreamHistory;
use yard_proto::internal::CheckpointWork;
use yard_proto::internal::agent_message::Payload as AgentPayload;
use yard_proto::internal::coordinator_message::Payload as CoordinatorPayload;
use yard_proto::internal::{
    AgentMessage, ArbiterTerms, AssignmentDetailsMessage, CoordinatorMessage, FileServerConfig,
    Goodbye, Hello, MemberAddress, Pong, PoolSetup, ReportAck, Welcome,
};
use yard_proto::v1::PoolImages;
use yard_runtime::identity::CertificateInfo;

/// The shortest time between two updates of a file server's configuration.
const FILE_SERVER_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// A stream stays open without a message for at least this many heartbeat intervals.
const IDLE_TIMEOUT_HEARTBEATS_MIN: u64 = 4;

/// Serves the control stream of a node whose agent is authenticated.
pub(crate) fn serve_control_stream(
    coordinator: Arc<LocalCoordinator>,
    node: NodeId,
    agent_certificate: Arc<CertificateInfo>,
    inbound: Streaming<AgentMessage>,
) -> ResponseStream<CoordinatorMessage> {
    let handle = coordinator.sessions.register(node);
    let Some(handle) = handle else {
        let leader = other_leader_address(&coordinator);
        let reason = "this coordinator is not the leader".to_string();
        let goodbye = wrap_message(CoordinatorPayload::Goodbye(Goodbye {
            leader,
            reason,
            is_node_removed: false,
        }));
        return Box::pin(stream::iter([Ok(goodbye)]));
    };
    coordinator.sessions.histories.on_opened(node, handle.serial, coordinator.env.monotonic_ms());
    let control_stream = ControlStream {
        report_batcher: ReportBatcher::new(node, coordinator.raft.clone()),
        last_received_at: Instant::now(),
        coordinator,
        node,
        agent_certificate,
        handle,
        inbound,
        send_queue: VecDeque::new(),
        agent_boot_id: None,
        is_confirmed: false,
        reported_inventory: None,
        last_seen_level: feature::FEATURE_LEVEL_MIN,
        queued_inventory: None,
        inventory_proposal: None,
        highest_fence: Fence::NONE,
        sent_assignments: BTreeSet::new(),
        sent_membership: None,
        agent_setup_id: SetupId::default(),
        sent_path_checks: Vec::new(),
        sent_default_image: String::new(),
        sent_preload_images: None,
        file_server: FileServerSync::default(),
        sent_arbiter_terms: SentTerms::default(),
        sent_evacuation: SentEvacuation::default(),
        sent_checkpoint_work: SentCheckpointWork::default(),
        sent_spare_assignments: SentSpareAssignments::default(),
        batches_received: 0,
        close_reason: None,
    };
    // The stream is served only while its responses are polled. So serving ends with the
    // connection, and leaves no Tokio task behind.
    Box::pin(stream::unfold(control_stream, |mut control_stream| async move {
        let outgoing = control_stream.next_message().await?;
        Some((outgoing, control_stream))
    }))
}

fn wrap_message(payload: CoordinatorPayload) -> CoordinatorMessage {
    CoordinatorMessage { payload: Some(payload) }
}

/// How long a control stream may go without a message, in a fleet of `node_count` nodes.
pub(super) fn idle_timeout(node_count: usize) -> Duration {
    let heartbeats_ms = IDLE_TIMEOUT_HEARTBEATS_MIN * heartbeat::proposed_interval_ms(node_count);
    Duration::from_millis(CONTROL_STREAM_IDLE_TIMEOUT_MS.max(heartbeats_ms))
}

/// The lease duration of a node's pool, capped at the longest that this coordinator grants.
pub(super) fn granted_lease_ms(coordinator: &LocalCoordinator, state: &State, node: NodeId) -> u64 {
    let pool_lease_ms = state.nodes.get(node).map_or(0, |node| state.lease_ms(node.pool));
    pool_lease_ms.min(coordinator.leases.lease_limit_ms())
}

/// The reply to a node's ping.
pub(super) fn pong_message(
    coordinator: &LocalCoordinator,
    state: &State,
    node: NodeId,
) -> CoordinatorMessage {
    let lease_ms = granted_lease_ms(coordinator, state, node);
    let link_reset_number = state.nodes.get(node).and_then(|node| node.link_reset_number);
    wrap_message(CoordinatorPayload::Pong(Pong { lease_ms, link_reset_number }))
}

/// The address of the leader, unless that is this coordinator.
fn other_leader_address(coordinator: &LocalCoordinator) -> Option<MemberAddress> {
    let leader = coordinator.leader().filter(|leader| *leader != coordinator.id)?;
    coordinator.address_of(leader)
}

/// Why a stream is closed, for the agent's log.
type CloseReason = String;

/// The result of proposing a node's inventory.
type InventoryProposalResult = Result<Result<Reply, Rejection>, ProposeError>;

/// The file server configuration that a stream has sent, and the timing of its next update.
#[derive(Default)]
struct FileServerSync {
    sent_config: Option<FileServerConfig>,
    /// The revision of the exports from which the configuration was last computed.
    revision: u64,
    /// The earliest time at which the rate limit allows the next update.
    next_update_allowed_at: Option<Instant>,
    /// When to make an update that the rate limit has postponed, if any.
    postponed_update_at: Option<Instant>,
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until_optional(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The state of one control stream.
struct ControlStream {
    coordinator: Arc<LocalCoordinator>,
    node: NodeId,
    agent_certificate: Arc<CertificateInfo>,
    handle: StreamHandle,
    inbound: Streaming<AgentMessage>,
    send_queue: VecDeque<CoordinatorMessage>,
    /// The boot id that the agent has reported; `None` before its hello.
    agent_boot_id: Option<BootId>,
    /// Whether the agent has sent any message after its first hello. That proves that the agent is
    /// still connected, and that the hello was not a delayed message of an earlier agent.
    is_confirmed: bool,
    /// The inventory in the agent's latest hello.
    reported_inventory: Option<Inventory>,
    /// The cluster's feature level at the last call of `sync_inventory`. When the level rises above
    /// it, the inventory is proposed again, because lower levels omit newer fields. `send_setup`
    /// then also sends the new level to the agent.
    last_seen_level: FeatureLevel,
    /// An inventory that waits for `inventory_proposal` to finish before it is proposed.
    queued_inventory: Option<Inventory>,
    /// The proposal of an inventory that is in progress.
    inventory_proposal: Option<BoxFuture<'static, InventoryProposalResult>>,
    /// The highest fence of a desired set that was sent, or that the agent has reported.
    highest_fence: Fence,
    /// The assignments of the last desired set that this stream sent. The agent already has their
    /// details.
    sent_assignments: BTreeSet<AssignmentId>,
    sent_membership: Option<MembershipId>,
    /// The pool setup that the agent has, as far as this stream knows.
    agent_setup_id: SetupId,
    /// The path checks that the agent was asked to run.
    sent_path_checks: Vec<PathCheck>,
    /// The default image that the agent was asked to check.
    sent_default_image: String,
    /// The images that the agent was asked to preload; `None` if it does not support images.
    sent_preload_images: Option<Vec<String>>,
    file_server: FileServerSync,
    sent_arbiter_terms: SentTerms,
    sent_evacuation: SentEvacuation,
    sent_checkpoint_work: SentCheckpointWork,
    sent_spare_assignments: SentSpareAssignments,
    report_batcher: ReportBatcher,
    batches_received: u64,
    last_received_at: Instant,
    close_reason: Option<CloseReason>,
}

impl Drop for ControlStream {
    fn drop(&mut self) {
        let reason = self.close_reason.as_deref().unwrap_or("the connection was lost");
        let now_ms = self.coordinator.env.monotonic_ms();
        self.update_history(|history| history.on_closed(reason, now_ms));
    }
}

impl ControlStream {
    /// The next message to the agent; `None` once the stream is closed.
    async fn next_message(&mut self) -> Option<Result<CoordinatorMessage, Status>> {
        loop {
            if let Some(message) = self.send_queue.pop_front() {
                return Some(Ok(message));
            }
            if self.close_reason.is_some() {
                return None;
            }
            if let Err(reason) = self.handle_next_event().await {
                tracing::debug!(node = %self.node, reason, "control stream closed");
                let leader = other_leader_address(&self.coordinator);
                let (_, state) = self.coordinator.raft.state();
                let is_node_removed = state.nodes.get(self.node).is_none();
                self.send_queue.push_back(wrap_message(CoordinatorPayload::Goodbye(Goodbye {
                    leader,
                    reason: reason.clone(),
                    is_node_removed,
                })));
                self.close_reason = Some(reason);
            }
        }
    }

    /// Waits for one event, and handles it.
    async fn handle_next_event(&mut self) -> Result<(), CloseReason> {
        let (_, state) = self.coordinator.raft.state();
        let idle_timeout = idle_timeout(state.nodes.len());
        // An idle stream must not keep an old version of the state in memory.
        drop(state);
        let idle_deadline = self.last_received_at + idle_timeout;
        let has_batch_in_flight = self.report_batcher.has_in_flight();
        let inventory_proposal_finished = async {
            match &mut self.inventory_proposal {
                Some(proposal) => proposal.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            // Check this first: a stopping coordinator also loses leadership, which would be a
            // misleading reason.
            () = self.coordinator.stop.cancelled() => Err("this coordinator is stopping".into()),
            () = self.handle.closed.cancelled() => {
                Err("this coordinator is no longer the leader, or the agent has a newer \
                     stream".into())
            }
            result = self.report_batcher.next_committed(), if has_batch_in_flight => {
                if let Some(committed_sequence) = result.map_err(|error| error.to_string())? {
                    // Send the desired set before the acknowledgment, because the set shows the
                    // agent which of its reported checkpoints were refused.
                    self.send_node_work()?;
                    let ack = ReportAck { sequence: committed_sequence.0 };
                    self.enqueue(CoordinatorPayload::ReportAck(ack));
                }
                Ok(())
            }
            outcome = inventory_proposal_finished => {
                self.inventory_proposal = None;
                self.on_inventory_proposal_finished(outcome)
            }
            () = self.handle.wake.notified() => self.on_wake(),
            Some(call) = self.handle.data_calls_rx.recv() => {
                self.enqueue(CoordinatorPayload::DataCall(call));
                Ok(())
            }
            received = self.inbound.message() => {
                self.last_received_at = Instant::now();
                match received {
                    Ok(Some(message)) => self.on_message(message).await,
                    Ok(None) => Err("the agent closed the stream".into()),
                    Err(status) => Err(format!("the stream was interrupted: {}", status.message())),
                }
            }
            () = sleep_until_optional(self.file_server.postponed_update_at) => {
                self.send_file_server_config();
                Ok(())
            }
            () = sleep_until(idle_deadline) => {
                // The agent's messages may be waiting in this coordinator's own queue.
                if self.coordinator.overload.is_overloaded() {
                    self.last_received_at = Instant::now();
                    return Ok(());
                }
                let idle_time = format_duration(idle_timeout.as_millis());
                Err(format!("no message was received for {idle_time}"))
            }
        }
    }

    fn update_history(&self, change: impl FnOnce(&mut StreamHistory)) {
        self.coordinator.sessions.histories.update(self.node, self.handle.serial, change);
    }

    fn enqueue(&mut self, payload: CoordinatorPayload) {
        self.send_queue.push_back(wrap_message(payload));
    }

    /// Marks the stream as confirmed, and proposes the inventory of its first hello. If the
    /// inventory has a new boot id, waits until it is committed, so that the reboot is applied
    /// before any later report.
    async fn confirm(&mut self) -> Result<(), CloseReason> {
        self.is_confirmed = true;
        let (_, state) = self.coordinator.raft.state();
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        self.sync_inventory(&state, node);
        if self.agent_boot_id != Some(node.inventory.boot_id) {
            while let Some(proposal) = self.inventory_proposal.take() {
                self.on_inventory_proposal_finished(proposal.await)?;
            }
        }
        Ok(())
    }

    async fn on_message(&mut self, message: AgentMessage) -> Result<(), CloseReason> {
        if self.agent_boot_id.is_some() && !self.is_confirmed {
            self.confirm().await?;
        }
        match message.payload {
            Some(AgentPayload::Hello(hello)) => self.on_hello(&hello).await,
            Some(AgentPayload::Reports(reports)) => {
                if self.agent_boot_id.is_none() {
                    return Err("the agent sent reports before its hello".into());
                }
                // A working stream loses no message, so a missing batch means that it is broken.
                let batch_number = reports.batch_number;
                let expected_number = self.batches_received + 1;
                if batch_number != expected_number {
                    return Err(format!(
                        "received batch {batch_number}, expected batch {expected_number}"
                    ));
                }
                self.batches_received = batch_number;
                let reports = Vec::<Report>::from_payload(&reports.payload);
                let reports = reports.map_err(|error| error.to_string())?;
                self.report_batcher.enqueue(reports).await.map_err(|error| error.to_string())
            }
            Some(AgentPayload::Ping(ping)) => {
                let fence = Fence::from_payload(&ping.fence).map_err(|error| error.to_string())?;
                self.on_hello_or_ping(ping.held_lease_id, ping.sent_batch_count, fence)?;
                let (_, state) = self.coordinator.raft.state();
                self.send_queue.push_back(pong_message(&self.coordinator, &state, self.node));
                self.send_checkpoint_work(&state)?;
                self.send_spare_assignments(&state);
                self.send_evacuation(&state);
                self.send_arbiter_terms(&state)
            }
            Some(AgentPayload::ArbiterTermsAck(encoded)) => {
                let ack = ArbiterTermsAck::from_payload(&encoded.payload);
                let ack = ack.map_err(|error| error.to_string())?;
                self.coordinator.sessions.arbiters.record_ack(self.node, ack);
                Ok(())
            }
            Some(AgentPayload::NodeDetails(report)) => {
                let details = report.details.unwrap_or_default();
                // Node details are informational, so oversized ones are ignored rather than fatal.
                if node_details_encoded_len(&details) <= NODE_DETAILS_BYTES_MAX {
                    self.coordinator.sessions.set_node_facts(self.node, details);
                }
                Ok(())
            }
            Some(AgentPayload::CacheContents(encoded)) => {
                // The contents are only a hint for the scheduler, so an invalid message is ignored.
                if let Ok(cache_entries) = Vec::<CacheEntry>::from_payload(&encoded.payload) {
                    self.coordinator.sessions.set_cached_data(self.node, cache_entries);
                }
                Ok(())
            }
            // Ignore a message kind of a newer version.
            None => Ok(()),
        }
    }

    async fn on_hello(&mut self, hello: &Hello) -> Result<(), CloseReason> {
        super::old_agent::check_version(&self.coordinator, self.node, &hello.agent_version).await?;
        if self.agent_boot_id.is_none() {
            self.update_history(|history| history.set_agent_error(&hello.previous_stream_error));
            // The `Welcome` message carries the sequence number of the node's last committed
            // report. From that number, the agent detects whether its own disk has lost data. A
            // deposed leader might send a stale number, so confirm leadership first.
            let barrier = self.coordinator.raft.read_barrier().await;
            barrier.map_err(|error| {
                format!("this coordinator may no longer be the leader: {error}")
            })?;
        }
        let fence = Fence::from_payload(&hello.fence).map_err(|error| error.to_string())?;
        let inventory = hello.unabridged_inventory.as_ref().or(hello.full_inventory.as_ref());
        let inventory = Inventory::from_payload(inventory.unwrap_or(&hello.inventory));
        let inventory = inventory.map_err(|error| error.to_string())?;
        self.on_hello_or_ping(hello.held_lease_id, hello.sent_batch_count, fence)?;
        let relaying_coordinator = hello.relay_member_id.map(MemberId);
        self.coordinator.sessions.set_relaying_coordinator(self.node, relaying_coordinator);
        let (_, state) = self.coordinator.raft.state();
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        if self.agent_boot_id.is_none() {
            let members = self.coordinator.member_addresses();
            self.sent_membership = Some(state.membership.id);
            let lease_ms = granted_lease_ms(&self.coordinator, &state, self.node);
            if lease_ms < state.lease_ms(node.pool) {
                tracing::warn!(
                    node = &*node.name,
                    lease_ms,
                    "the node gets a shorter lease than its pool specifies; raise \
                     longest_lease_ms on all coordinators"
                );
            }
            self.enqueue(CoordinatorPayload::Welcome(Welcome {
                term: self.handle.leader.term,
                member_id: self.handle.leader.member.0,
                members: Some(members),
                lease_ms,
                last_report_sequence: node.last_report_sequence.0,
                incarnation: state.incarnation.0,
                wall_ms: self.coordinator.env.wall_ms(),
                feature_level: state.feature_level.0,
            }));
            self.last_seen_level = state.feature_level;
            self.agent_setup_id = hello.setup.map(SetupId::from_proto).unwrap_or_default();
            let check_results = inventory.path_results.iter().flatten();
            self.sent_path_checks = check_results.map(|result| result.check.clone()).collect();
            self.sent_preload_images = inventory.has_capability(capability::IMAGE).then(Vec::new);
            let is_new_stream = true;
            self.send_setup(&state, node, is_new_stream)?;
            self.send_file_server_config();
        }
        self.agent_boot_id = Some(inventory.boot_id);
        self.reported_inventory = Some(inventory);
        self.sync_inventory(&state, node);
        self.send_node_work()
    }

    /// Handles the fields that hellos and pings have in common.
    fn on_hello_or_ping(
        &mut self,
        held_lease: Option<u64>,
        batches_sent: u64,
        fence: Fence,
    ) -> Result<(), CloseReason> {
        if batches_sent != self.batches_received {
            return Err(format!(
                "the agent sent {batches_sent} batches, but {} were received",
                self.batches_received
            ));
        }
        let now_ms = self.coordinator.env.monotonic_ms();
        self.coordinator.sessions.set_held_lease(self.node, held_lease.map(LeaseId), now_ms);
        if !self.agent_certificate.is_unexpired(self.coordinator.env.wall_ms()) {
            return Err("the certificate of this stream has expired".into());
        }
        self.highest_fence = self.highest_fence.max(fence);
        Ok(())
    }

    /// Proposes the agent's inventory, reduced to the cluster's feature level, unless the state
    /// already has it.
    fn sync_inventory(&mut self, state: &State, node: &Node) {
        self.last_seen_level = state.feature_level;
        // A first hello may be a delayed message from an earlier boot, and committing its inventory
        // would end the attempts of the current boot. A boot id that matches the state does not
        // rule this out: the state keeps the earlier id until the reboot is committed.
        if !self.is_confirmed {
            return;
        }
        let Some(inventory) = self.reported_inventory.clone() else { return };
        let inventory = inventory.restricted_to_level(self.last_seen_level);
        // While a proposal is in progress, queue even an inventory that the state has now, because
        // that proposal is about to replace it.
        if *node.inventory != inventory || self.inventory_proposal.is_some() {
            self.queued_inventory = Some(inventory);
            self.propose_inventory();
        }
    }

    /// Proposes the queued inventory, unless a proposal is already in progress.
    fn propose_inventory(&mut self) {
        if self.inventory_proposal.is_some() {
            return;
        }
        let Some(inventory) = self.queued_inventory.take() else { return };
        let node = self.node;
        let raft = self.coordinator.raft.clone();
        let propose = async move {
            let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
            raft.propose(Actor::Node(node), None, &command).await
        };
        self.inventory_proposal = Some(propose.boxed());
    }

    fn on_inventory_proposal_finished(
        &mut self,
        outcome: InventoryProposalResult,
    ) -> Result<(), CloseReason> {
        match outcome {
            Ok(Ok(_)) => {
                self.propose_inventory();
                self.send_node_work()
            }
            Ok(Err(rejection)) => {
                self.update_history(StreamHistory::on_refused);
                Err(format!("the inventory was rejected: {rejection}"))
            }
            Err(error) => Err(format!("the inventory was not committed: {error}")),
        }
    }

    /// Handles a notification that the state may have changed, and sends the agent any updates.
    fn on_wake(&mut self) -> Result<(), CloseReason> {
        if self.agent_boot_id.is_none() {
            return Ok(());
        }
        let (_, state) = self.coordinator.raft.state();
        if state.revocations.contains(&self.agent_certificate.serial) {
            return Err("the certificate of this stream was revoked".into());
        }
        if self.sent_membership != Some(state.membership.id) {
            self.sent_membership = Some(state.membership.id);
            let members = self.coordinator.member_addresses();
            self.enqueue(CoordinatorPayload::Members(members));
        }
        if let Some(node) = state.nodes.get(self.node) {
            let is_new_stream = false;
            self.send_setup(&state, node, is_new_stream)?;
            self.send_file_server_config();
            if self.last_seen_level < state.feature_level {
                self.sync_inventory(&state, node);
            }
        }
        self.send_node_work()
    }

    /// Sends the pool's setup, path checks and images, if they have changed. A new stream gets them
    /// even if they are unchanged, because the agent runs no setup until it has received a setup
    /// message on the current stream. That first message is omitted if there is no setup, no path
    /// check and no image support. The setup's text is included only if the agent has a different
    /// setup.
    fn send_setup(
        &mut self,
        state: &State,
        node: &Node,
        is_new_stream: bool,
    ) -> Result<(), CloseReason> {
        let pool = &state.pools[node.pool];
        let agent_setup_id = self.agent_setup_id;
        let pool_setup_id = pool.setup_id;
        let path_checks = state.path_checks(self.node);
        let default_image = image_to_check(pool);
        let has_changed = agent_setup_id != pool_setup_id
            || path_checks != self.sent_path_checks
            || default_image != self.sent_default_image;
        let supports_images = self.sent_preload_images.is_some();
        // An agent with image support keeps checking the default image from its previous stream
        // until a setup message replaces that image.
        let needs_initial_message =
            pool_setup_id.has_setup() || !path_checks.is_empty() || supports_images;
        // The message also carries the feature level, which limits what the agent may report.
        let has_level_risen = self.last_seen_level < state.feature_level;
        if has_changed || has_level_risen || (is_new_stream && needs_initial_message) {
            self.sent_default_image = default_image.into();
            let encoded_path_checks =
                path_checks.to_payload().map_err(|error| error.to_string())?;
            let feature_level = state.feature_level.0;
            let setup = PoolSetup {
                path_checks: encoded_path_checks,
                feature_level,
                ..setup_message_for_agent(pool, agent_setup_id)
            };
            self.enqueue(CoordinatorPayload::Setup(setup));
        }
        self.agent_setup_id = pool_setup_id;
        self.sent_path_checks = path_checks;
        let image_references = pool.settings.preload_images.as_deref().unwrap_or_default();
        if self
            .sent_preload_images
            .as_ref()
            .is_some_and(|sent_images| is_new_stream || sent_images != image_references)
        {
            self.sent_preload_images = Some(image_references.to_vec());
            self.enqueue(CoordinatorPayload::PreloadImages(PoolImages {
                references: image_references.to_vec(),
            }));
        }
        Ok(())
    }

    /// Sends the exports and the clients of a file server, if they have changed. Updates are
    /// rate-limited, because many nodes may join in a short time.
    fn send_file_server_config(&mut self) {
        let file_servers = &self.coordinator.sessions.file_servers;
        let (_, state) = self.coordinator.raft.state();
        let (revision, exports) = file_servers.exports_of(self.node, &state);
        let FileServerSync { revision: sent_revision, next_update_allowed_at, sent_config, .. } =
            &self.file_server;
        let is_first_update = sent_config.is_none();
        if !is_first_update && *sent_revision == revision {
            return;
        }
        if let Some(allowed_at) = next_update_allowed_at
            .filter(|allowed_at| *allowed_at > Instant::now() && !exports.is_empty())
        {
            self.file_server.postponed_update_at = Some(allowed_at);
            return;
        }
        // Read the state again, after the revision was read. A node that joins after this read then
        // raises the revision, and so causes another update.
        let (_, state) = self.coordinator.raft.state();
        let clients = if exports.is_empty() { Vec::new() } else { launch::client_networks(&state) };
        let config =
            FileServerConfig { exports: exports.iter().map(ToProto::to_proto).collect(), clients };
        self.file_server.revision = revision;
        self.file_server.postponed_update_at = None;
        self.file_server.next_update_allowed_at =
            Some(Instant::now() + FILE_SERVER_UPDATE_INTERVAL);
        if self.file_server.sent_config.as_ref() != Some(&config) {
            self.file_server.sent_config = Some(config.clone());
            self.enqueue(CoordinatorPayload::FileServer(config));
        }
    }

    /// Sends the node's arbiter terms if they are due. They list the arbiters that the node polls
    /// when it has no lease, and the leases of other nodes that it must no longer vouch for (see
    /// [`super::arbiters`]).
    fn send_arbiter_terms(&mut self, state: &State) -> Result<(), CloseReason> {
        let arbiters = &self.coordinator.sessions.arbiters;
        if let Some(terms) = self.sent_arbiter_terms.next_terms_if_due(state, self.node, arbiters) {
            let payload = terms.to_payload().map_err(|error| error.to_string())?;
            self.enqueue(CoordinatorPayload::ArbiterTerms(ArbiterTerms { payload }));
        }
        Ok(())
    }

    /// Sends the node's work for managed checkpoints, if it has changed.
    fn send_checkpoint_work(&mut self, state: &State) -> Result<(), CloseReason> {
        if let Some(work) = self.sent_checkpoint_work.next_work_to_send(state, self.node) {
            let payload = work.to_payload().map_err(|error| error.to_string())?;
            self.enqueue(CoordinatorPayload::CheckpointWork(CheckpointWork { payload }));
        }
        Ok(())
    }

    /// Sends the assignments that the node would run as a spare, if they have changed.
    fn send_spare_assignments(&mut self, state: &State) {
        if let Some(list) = self.sent_spare_assignments.next_list_to_send(state, self.node) {
            self.enqueue(CoordinatorPayload::SpareAssignments(list));
        }
    }

    /// Sends the node's evacuation request, if it has changed. For a node that is not a managed
    /// machine, the request only says whether the cluster has a bucket.
    fn send_evacuation(&mut self, state: &State) {
        let has_bucket = self.coordinator.output_copies.bucket().is_ok();
        if let Some(request) =
            self.sent_evacuation.next_request_to_send(state, self.node, has_bucket)
        {
            self.enqueue(CoordinatorPayload::Evacuate(request));
        }
    }

    /// Sends any changes to the node's arbiter terms, checkpoint work, spare assignments and
    /// evacuation request. Then sends the desired set, if it is newer than the agent's.
    fn send_node_work(&mut self) -> Result<(), CloseReason> {
        if self.agent_boot_id.is_none() {
            return Ok(());
        }
        let (_, state) = self.coordinator.raft.state();
        // Send the arbiter terms first: a node that was lost must not run jobs under an obsolete
        // arbiter set.
        self.send_arbiter_terms(&state)?;
        // The node must know of its checkpoints before it evacuates, or runs an assignment.
        self.send_checkpoint_work(&state)?;
        // A spare stops prefetching before its resources go to a new assignment.
        self.send_spare_assignments(&state);
        // Update the evacuation request before sending any new job, since a new job makes the
        // result of an earlier evacuation obsolete.
        self.send_evacuation(&state);
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        let fence = Fence { incarnation: state.incarnation, generation: node.generation };
        if self.agent_boot_id != Some(node.inventory.boot_id) || fence <= self.highest_fence {
            return Ok(());
        }
        let Some(desired) = state.desired_set(self.node) else { return Ok(()) };
        let ids: BTreeSet<AssignmentId> =
            desired.assignments.iter().map(|assignment| assignment.id).collect();
        let new_ids = ids.difference(&self.sent_assignments);
        let details = new_ids.filter_map(|id| self.assignment_details(&state, *id)).collect();
        let parts = desired_set_messages(&desired, details).map_err(|error| error.to_string())?;
        self.send_queue
            .extend(parts.into_iter().map(|part| wrap_message(CoordinatorPayload::Desired(part))));
        self.sent_assignments = ids;
        self.highest_fence = fence;
        Ok(())
    }

    /// The data that the agent needs to run an assignment, such as its launch spec.
    fn assignment_details(
        &self,
        state: &State,
        id: AssignmentId,
    ) -> Option<AssignmentDetailsMessage> {
        let now_ms = self.coordinator.env.monotonic_ms();
        self.coordinator.sessions.assignment_details.detail_for(state, self.node, id, now_ms)
    }
}
