//! The leader's side of one control stream: it sends desired sets, and receives reports.
//!
//! **Invariants.** No desired set is sent before the agent's boot id is in the applied state: an
//! earlier set would name attempts that the reboot has killed. Reports are proposed in stream
//! order, and a gap closes the stream. All buffers are limited, and the agent sets the pace: no
//! input is processed while a message is waiting to be sent.

use super::arbiters::TermsTold;
use super::evacuation::EvacuateSent;
use super::report_batches::Batches;
use super::{Answers, StreamHandle};
use crate::limits::{FACTS_BYTES_MAX, SESSION_SILENT_MS};
use crate::member::Member;
use crate::proposer::ProposeError;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, stream};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};
use yard_common::format_duration;
use yard_common::id::{BootId, FeatureLevel, LeaseId, MemberId, NodeId};
use yard_convert::detail::messages;
use yard_convert::wire::Payload;
use yard_convert::{FromProto, ToProto, facts_len, image_to_check, setup_for};
use yard_core::agent::{AssignmentId, Fence, Report};
use yard_core::command::{
    Actor, Command, Inventory, NodeCommand, PathCheck, Rejection, Reply, SetupId, capability,
};
use yard_core::feature;
use yard_core::launch;
use yard_core::lease::{MembershipId, Receipt};
use yard_core::locality::Kept;
use yard_core::state::{Node, State};
use yard_proto::internal::agent_message::What as AgentBody;
use yard_proto::internal::coordinator_message::What;
use yard_proto::internal::{
    AgentMessage, ArbiterTerms, CoordinatorMessage, Detail, FileServer, Goodbye, Hello,
    MemberAddress, Pong, PoolSetup, Reported, Welcome,
};
use yard_proto::v1::PoolImages;
use yard_runtime::identity::Peer;

/// The shortest time between two updates of a file server's client list.
const CLIENTS_EVERY: Duration = Duration::from_secs(1);

/// Serves the control stream of a node whose agent is authenticated.
pub(crate) fn control(
    member: Arc<Member>,
    node: NodeId,
    peer: Arc<Peer>,
    inbound: Streaming<AgentMessage>,
) -> Answers<CoordinatorMessage> {
    let handle = member.sessions.enter(node);
    let Some(handle) = handle else {
        let leader = leader_of(&member);
        let reason = "this coordinator is not the leader".to_string();
        let goodbye = message(What::Goodbye(Goodbye { leader, reason, removed: false }));
        return Box::pin(stream::iter([Ok(goodbye)]));
    };
    let session = Session {
        batches: Batches::new(node, member.raft.clone()),
        heard: Instant::now(),
        member,
        node,
        peer,
        handle,
        inbound,
        out: VecDeque::new(),
        agent: None,
        is_confirmed: false,
        said: None,
        reads_packed_gang: false,
        level: feature::INITIAL,
        wanted: None,
        updating: None,
        sent: Fence::NONE,
        told: BTreeSet::new(),
        members_told: None,
        setup: SetupId::default(),
        looks: Vec::new(),
        default_image: String::new(),
        preload: None,
        serves: Serves::default(),
        terms: None,
        evacuate: EvacuateSent::default(),
        batches_heard: 0,
        over: false,
    };
    // The session runs only while the response stream is polled. So it ends with its connection,
    // and leaves no Tokio task behind.
    Box::pin(stream::unfold(session, |mut session| async move {
        let outgoing = session.next().await?;
        Some((outgoing, session))
    }))
}

fn message(body: What) -> CoordinatorMessage {
    CoordinatorMessage { what: Some(body) }
}

/// The address of the leader, unless that is this coordinator.
fn leader_of(member: &Member) -> Option<MemberAddress> {
    let leader = member.leader().filter(|leader| *leader != member.id)?;
    member.address_of(leader)
}

/// Why a stream is closed, for the agent's log.
type End = String;

/// The result of proposing a node's inventory.
type Updated = Result<Result<Reply, Rejection>, ProposeError>;

/// The file server configuration that a stream has sent, and the timing of its next update.
#[derive(Default)]
struct Serves {
    /// Whether the agent can act as a file server.
    is_heard: bool,
    told: Option<FileServer>,
    /// The revision of the exports from which the configuration was last computed.
    changes: u64,
    /// The earliest time for the next computation.
    next: Option<Instant>,
    /// When to compute a change that `not_before` has postponed.
    due: Option<Instant>,
}

/// Sleeps until `deadline`, or forever if there is none.
async fn due(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The state of one control stream.
struct Session {
    member: Arc<Member>,
    node: NodeId,
    peer: Arc<Peer>,
    handle: StreamHandle,
    inbound: Streaming<AgentMessage>,
    out: VecDeque<CoordinatorMessage>,
    /// The boot id that the agent has reported; `None` before its hello.
    agent: Option<BootId>,
    /// Whether the agent has sent more than its first hello, which it does only on an open stream.
    is_confirmed: bool,
    /// The inventory in the agent's latest hello.
    said: Option<Inventory>,
    /// Whether the agent understands the compact encoding of a gang's layout.
    reads_packed_gang: bool,
    /// The feature level for which that inventory was proposed. Lower levels omit newer fields.
    level: FeatureLevel,
    /// An inventory that waits for `inventory_update` to finish before it is proposed.
    wanted: Option<Inventory>,
    updating: Option<BoxFuture<'static, Updated>>,
    /// The highest fence of a desired set that was sent, or that the agent has reported.
    sent: Fence,
    /// The assignments of the last desired set, whose details were sent on this stream.
    told: BTreeSet<AssignmentId>,
    members_told: Option<MembershipId>,
    /// The pool setup that the agent has, as far as this stream knows.
    setup: SetupId,
    /// The path checks that the agent was asked to run.
    looks: Vec<PathCheck>,
    /// The default image that the agent was asked to check.
    default_image: String,
    /// The images that the agent was asked to preload; `None` if it does not support images.
    preload: Option<Vec<String>>,
    serves: Serves,
    /// `None` if the agent does not support arbiters.
    terms: Option<TermsTold>,
    evacuate: EvacuateSent,
    batches: Batches,
    batches_heard: u64,
    heard: Instant,
    over: bool,
}

impl Session {
    /// The next message to the agent; `None` once the stream is closed.
    async fn next(&mut self) -> Option<Result<CoordinatorMessage, Status>> {
        loop {
            if let Some(message) = self.out.pop_front() {
                return Some(Ok(message));
            }
            if self.over {
                return None;
            }
            if let Err(reason) = self.step().await {
                tracing::debug!(node = %self.node, reason, "control stream closed");
                let leader = leader_of(&self.member);
                let (_, state) = self.member.raft.state();
                let removed = state.nodes.get(self.node).is_none();
                self.out.push_back(message(What::Goodbye(Goodbye { leader, reason, removed })));
                self.over = true;
            }
        }
    }

    /// Waits for one event, and handles it.
    async fn step(&mut self) -> Result<(), End> {
        let idle_deadline = self.heard + Duration::from_millis(SESSION_SILENT_MS);
        let is_busy = self.batches.is_busy();
        let update_finished = async {
            match &mut self.updating {
                Some(updating) => updating.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            // Check this first: a stopping coordinator also loses leadership, which would be a
            // misleading reason.
            () = self.member.stop.cancelled() => Err("this coordinator is stopping".into()),
            () = self.handle.over.cancelled() => {
                Err("this coordinator is no longer the leader, or the agent has a newer \
                     stream".into())
            }
            result = self.batches.next(), if is_busy => {
                if let Some(committed) = result.map_err(|error| error.to_string())? {
                    // Send the desired set first: it shows the agent which checkpoints were
                    // refused.
                    self.push()?;
                    self.say(What::Reported(Reported { sequence: committed.0 }));
                }
                Ok(())
            }
            outcome = update_finished => {
                self.updating = None;
                self.on_updated(outcome)
            }
            () = self.handle.wake.notified() => self.on_wake(),
            Some(call) = self.handle.calls.recv() => {
                self.say(What::DataCall(call));
                Ok(())
            }
            received = self.inbound.message() => {
                self.heard = Instant::now();
                match received {
                    Ok(Some(message)) => self.on_message(message).await,
                    Ok(None) => Err("the agent closed the stream".into()),
                    Err(status) => Err(format!("the stream was interrupted: {}", status.message())),
                }
            }
            () = due(self.serves.due) => {
                self.say_served();
                Ok(())
            }
            () = sleep_until(idle_deadline) => {
                Err(format!("no message was received for {}", format_duration(SESSION_SILENT_MS)))
            }
        }
    }

    /// The lease duration of the node's pool, capped at the longest that this coordinator grants.
    fn lease_ms(&self, state: &State) -> u64 {
        let pool_lease_ms = state.nodes.get(self.node).map_or(0, |node| state.lease_ms(node.pool));
        pool_lease_ms.min(self.member.leases.longest().lease_ms())
    }

    fn say(&mut self, body: What) {
        self.out.push_back(message(body));
    }

    /// Marks the stream as confirmed. If the first hello announced a reboot, commits that before
    /// any later report.
    async fn confirm(&mut self) -> Result<(), End> {
        self.is_confirmed = true;
        let (_, state) = self.member.raft.state();
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        if self.agent != Some(node.facts.boot) {
            self.tell_facts(&state, node);
            while let Some(updating) = self.updating.take() {
                self.on_updated(updating.await)?;
            }
        }
        Ok(())
    }

    async fn on_message(&mut self, message: AgentMessage) -> Result<(), End> {
        if self.agent.is_some() && !self.is_confirmed {
            self.confirm().await?;
        }
        match message.what {
            Some(AgentBody::Hello(hello)) => self.on_hello(&hello).await,
            Some(AgentBody::Reports(reports)) => {
                if self.agent.is_none() {
                    return Err("the agent sent reports before its hello".into());
                }
                // A working stream loses no message, so a missing batch means that it is broken.
                let expected = self.batches_heard + 1;
                if reports.nth != expected {
                    return Err(format!(
                        "received batch {}, expected batch {expected}",
                        reports.nth
                    ));
                }
                self.batches_heard = reports.nth;
                let reports = Vec::<Report>::from_payload(&reports.payload);
                let reports = reports.map_err(|error| error.to_string())?;
                self.batches.take(reports).await.map_err(|error| error.to_string())
            }
            Some(AgentBody::Ping(ping)) => {
                let fence = Fence::from_payload(&ping.fence).map_err(|error| error.to_string())?;
                self.on_alive(ping.held_lease_id, ping.sent, fence)?;
                let (_, state) = self.member.raft.state();
                self.say(What::Pong(Pong { lease_ms: self.lease_ms(&state) }));
                self.say_evacuate(&state);
                self.say_terms(&state)
            }
            Some(AgentBody::Receipt(encoded)) => {
                let receipt = Receipt::from_payload(&encoded.payload);
                let receipt = receipt.map_err(|error| error.to_string())?;
                self.member.sessions.arbiters.on_receipt(self.node, receipt);
                Ok(())
            }
            Some(AgentBody::Facts(report)) => {
                let details = report.facts.unwrap_or_default();
                // Node details are informational, so oversized ones are ignored rather than fatal.
                if facts_len(&details) <= FACTS_BYTES_MAX {
                    self.member.sessions.learn(self.node, details);
                }
                Ok(())
            }
            Some(AgentBody::Kept(encoded)) => {
                // Cache contents are only a hint for the scheduler, so invalid ones are ignored
                // too.
                if let Ok(cached) = Vec::<Kept>::from_payload(&encoded.payload) {
                    self.member.sessions.learn_kept(self.node, cached);
                }
                Ok(())
            }
            // Ignore a message kind of a newer version.
            None => Ok(()),
        }
    }

    async fn on_hello(&mut self, hello: &Hello) -> Result<(), End> {
        if self.agent.is_none() {
            // The welcome carries the node's last committed report, by which the agent detects that
            // its disk is out of date. A deposed leader might send a stale one, so confirm
            // leadership.
            let barrier = self.member.raft.read_barrier().await;
            barrier.map_err(|error| {
                format!("this coordinator may no longer be the leader: {error}")
            })?;
        }
        let fence = Fence::from_payload(&hello.fence).map_err(|error| error.to_string())?;
        let inventory = Inventory::from_payload(&hello.inventory);
        let inventory = inventory.map_err(|error| error.to_string())?;
        self.on_alive(hello.held_lease_id, hello.sent, fence)?;
        let relay = hello.through_member_id.map(MemberId);
        self.member.sessions.comes_through(self.node, relay);
        let (_, state) = self.member.raft.state();
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        if self.agent.is_none() {
            let members = self.member.members();
            self.members_told = Some(state.membership.id);
            if self.lease_ms(&state) < state.lease_ms(node.pool) {
                tracing::warn!(
                    node = &*node.name,
                    lease_ms = self.lease_ms(&state),
                    "the node gets a shorter lease than its pool specifies; raise \
                     longest_lease_ms on all coordinators"
                );
            }
            self.say(What::Welcome(Welcome {
                term: self.handle.leader.term,
                member_id: self.handle.leader.member.0,
                members: Some(members),
                lease_ms: self.lease_ms(&state),
                reported_sequence: node.reported.0,
                incarnation: state.incarnation.0,
                wall_ms: self.member.env.wall_ms(),
                feature_level: state.feature_level.0,
            }));
            self.setup = hello.setup.map(SetupId::from_proto).unwrap_or_default();
            let check_results = inventory.looked.iter().flatten();
            self.looks = check_results.map(|result| result.look.clone()).collect();
            self.preload = inventory.can(capability::IMAGE).then(Vec::new);
            let is_first = true;
            self.say_setup(&state, node, is_first)?;
            self.serves.is_heard = inventory.capability(capability::SERVE).is_some();
            self.say_served();
            self.terms = inventory.can(capability::FENCING).then(TermsTold::default);
        }
        self.agent = Some(inventory.boot);
        self.reads_packed_gang = hello.reads_packed_gang;
        self.said = Some(inventory);
        self.tell_facts(&state, node);
        self.push()
    }

    /// Handles the fields that hellos and pings have in common.
    fn on_alive(
        &mut self,
        held_lease: Option<u64>,
        batches_sent: u64,
        fence: Fence,
    ) -> Result<(), End> {
        if batches_sent != self.batches_heard {
            return Err(format!(
                "the agent sent {batches_sent} batches, but {} were received",
                self.batches_heard
            ));
        }
        let now_ms = self.member.env.boot_ms();
        self.member.sessions.hold(self.node, held_lease.map(LeaseId), now_ms);
        if !self.peer.is_current(self.member.env.wall_ms()) {
            return Err("the certificate of this stream has expired".into());
        }
        self.sent = self.sent.max(fence);
        Ok(())
    }

    /// Proposes the agent's inventory, reduced to the cluster's feature level, if it differs from
    /// the state.
    fn tell_facts(&mut self, state: &State, node: &Node) {
        self.level = state.feature_level;
        // Do not trust a new boot id on an unconfirmed stream. A reboot ends all attempts of the
        // node, and a first hello may be the delayed message of an agent that has since been
        // replaced.
        if !self.is_confirmed && self.agent != Some(node.facts.boot) {
            return;
        }
        let inventory = self.said.clone().map(|inventory| inventory.at_level(self.level));
        if let Some(inventory) = inventory.filter(|inventory| *node.facts != *inventory) {
            self.wanted = Some(inventory);
            self.update();
        }
    }

    /// Proposes the pending inventory, unless a proposal is already in progress.
    fn update(&mut self) {
        if self.updating.is_some() {
            return;
        }
        let Some(inventory) = self.wanted.take() else { return };
        let node = self.node;
        let raft = self.member.raft.clone();
        let propose = async move {
            let command = Command::Node(NodeCommand::Update { node, inventory });
            raft.propose(Actor::Node(node), None, &command).await
        };
        self.updating = Some(propose.boxed());
    }

    fn on_updated(&mut self, outcome: Updated) -> Result<(), End> {
        match outcome {
            Ok(Ok(_)) => {
                self.update();
                self.push()
            }
            Ok(Err(rejection)) => Err(format!("the inventory was rejected: {rejection}")),
            Err(error) => Err(format!("the inventory was not committed: {error}")),
        }
    }

    fn on_wake(&mut self) -> Result<(), End> {
        if self.agent.is_none() {
            return Ok(());
        }
        let (_, state) = self.member.raft.state();
        if state.revocations.contains(&self.peer.serial) {
            return Err("the certificate of this stream was revoked".into());
        }
        if self.members_told != Some(state.membership.id) {
            self.members_told = Some(state.membership.id);
            let members = self.member.members();
            self.say(What::Members(members));
        }
        if let Some(node) = state.nodes.get(self.node) {
            let is_first = false;
            self.say_setup(&state, node, is_first)?;
            self.say_served();
            if self.level < state.feature_level {
                self.tell_facts(&state, node);
            }
        }
        self.push()
    }

    /// Sends the pool's setup, path checks and images, if they have changed. The agent runs no
    /// setup until a stream has confirmed it once, so `is_first` also sends unchanged ones. The
    /// setup's text is included only if the agent has a different setup.
    fn say_setup(&mut self, state: &State, node: &Node, is_first: bool) -> Result<(), End> {
        let pool = &state.pools[node.pool];
        let agent_setup = self.setup;
        let pool_setup = pool.setup_id;
        let path_checks = state.looks(self.node);
        let image = image_to_check(pool);
        let has_changed =
            agent_setup != pool_setup || path_checks != self.looks || image != self.default_image;
        // An agent with image support may still be checking an image from its previous stream.
        let needs_confirmation =
            pool_setup.is_some() || !path_checks.is_empty() || self.preload.is_some();
        // The agent reports expired registry credentials as such only once it knows the feature
        // level.
        let has_level_risen = self.preload.is_some() && self.level < state.feature_level;
        if has_changed || has_level_risen || is_first && needs_confirmation {
            self.default_image = image.into();
            let payload = path_checks.to_payload().map_err(|error| error.to_string())?;
            let feature_level = state.feature_level.0;
            let setup = PoolSetup { looks: payload, feature_level, ..setup_for(pool, agent_setup) };
            self.say(What::Setup(setup));
        }
        self.setup = pool_setup;
        self.looks = path_checks;
        let references = pool.set.preload.as_deref().unwrap_or_default();
        if self.preload.as_ref().is_some_and(|sent| is_first || sent != references) {
            self.preload = Some(references.to_vec());
            self.say(What::Preload(PoolImages { references: references.to_vec() }));
        }
        Ok(())
    }

    /// Sends the exports and the clients of a file server, if they have changed. Updates are
    /// rate-limited, because many nodes may join in a short time.
    fn say_served(&mut self) {
        if !self.serves.is_heard {
            return;
        }
        let file_servers = &self.member.sessions.file_servers;
        let (_, state) = self.member.raft.state();
        let (revision, exports) = file_servers.of(self.node, &state);
        let Serves { changes: sent_revision, next: not_before, told: sent, .. } = &self.serves;
        let is_first = sent.is_none();
        if !is_first && *sent_revision == revision {
            return;
        }
        if let Some(not_before) =
            not_before.filter(|not_before| *not_before > Instant::now() && !exports.is_empty())
        {
            self.serves.due = Some(not_before);
            return;
        }
        // Read the state again after the revision: a node that joins later then raises the
        // revision, and causes another update.
        let (_, state) = self.member.raft.state();
        let clients = if exports.is_empty() { Vec::new() } else { launch::clients(&state) };
        let server =
            FileServer { exports: exports.iter().map(ToProto::to_proto).collect(), clients };
        self.serves.changes = revision;
        self.serves.due = None;
        self.serves.next = Some(Instant::now() + CLIENTS_EVERY);
        if self.serves.told.as_ref() != Some(&server) {
            self.serves.told = Some(server.clone());
            self.say(What::FileServer(server));
        }
    }

    /// Sends the node's terms if they are due: the arbiters that it polls when it has no lease, and
    /// the leases that it must no longer vouch for.
    fn say_terms(&mut self, state: &State) -> Result<(), End> {
        let arbiters = &self.member.sessions.arbiters;
        if let Some(terms) =
            self.terms.as_mut().and_then(|sent| sent.next(state, self.node, arbiters))
        {
            let payload = terms.to_payload().map_err(|error| error.to_string())?;
            self.say(What::Terms(ArbiterTerms { payload }));
        }
        Ok(())
    }

    /// Sends the evacuation request of a managed machine, if it has changed.
    fn say_evacuate(&mut self, state: &State) {
        if let Some(request) = self.agent.and_then(|_| self.evacuate.next(state, self.node)) {
            self.say(What::Evacuate(request));
        }
    }

    /// Sends the desired set, if it is newer than the agent's.
    fn push(&mut self) -> Result<(), End> {
        let (_, state) = self.member.raft.state();
        // Terms come first: a node that was lost must not run jobs under an obsolete arbiter set.
        self.say_terms(&state)?;
        // Send this before any new job, which makes the result of an earlier evacuation obsolete.
        self.say_evacuate(&state);
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        let fence = Fence { incarnation: state.incarnation, generation: node.generation };
        if self.agent != Some(node.facts.boot) || fence <= self.sent {
            return Ok(());
        }
        let Some(desired) = state.desired(self.node) else { return Ok(()) };
        let ids: BTreeSet<AssignmentId> =
            desired.assignments.iter().map(|assignment| assignment.id).collect();
        let new_ids = ids.difference(&self.told);
        let details = new_ids.filter_map(|id| self.detail(&state, *id)).collect();
        let parts = messages(&desired, details).map_err(|error| error.to_string())?;
        self.out.extend(parts.into_iter().map(|part| message(What::Desired(part))));
        self.told = ids;
        self.sent = fence;
        Ok(())
    }

    fn detail(&self, state: &State, id: AssignmentId) -> Option<Detail> {
        let now_ms = self.member.env.boot_ms();
        self.member.sessions.details.of(state, self.node, id, now_ms, self.reads_packed_gang)
    }
}
