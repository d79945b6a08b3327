//! One control stream: what is wanted goes out, what was seen comes in.
//!
//! **Invariants.** A desired set is never sent before the boot that the agent speaks for is
//! applied: a set from before names attempts that ended with the machine. Reports are proposed in
//! the order of the stream; a gap ends it. Everything that is kept here is bounded, and the agent
//! reads at its own pace: nothing more is taken in while the last answer is not sent.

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
use yard_proto::internal::agent_message::What as Said;
use yard_proto::internal::coordinator_message::What;
use yard_proto::internal::{
    AgentMessage, ArbiterTerms, CoordinatorMessage, Detail, FileServer, Goodbye, Hello,
    MemberAddress, Pong, PoolSetup, Reported, Welcome,
};
use yard_proto::v1::PoolImages;
use yard_runtime::identity::Peer;

/// How often a node hears of others that it serves, at most.
const CLIENTS_EVERY: Duration = Duration::from_secs(1);

/// Serves the control stream of a node, whose agent has proved who it is.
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
    // Driven by whoever reads the answers: the stream ends with its connection, and no task is
    // left behind.
    Box::pin(stream::unfold(session, |mut session| async move {
        let next = session.next().await?;
        Some((next, session))
    }))
}

fn message(what: What) -> CoordinatorMessage {
    CoordinatorMessage { what: Some(what) }
}

fn leader_of(member: &Member) -> Option<MemberAddress> {
    let leader = member.leader().filter(|leader| *leader != member.id)?;
    member.address_of(leader)
}

/// Why a stream ends, for the agent's log.
type End = String;

/// What comes of telling the state about the machine.
type Updated = Result<Result<Reply, Rejection>, ProposeError>;

/// What an agent was told of what it serves to others.
#[derive(Default)]
struct Serves {
    /// Whether it listens to that.
    is_heard: bool,
    told: Option<FileServer>,
    /// The change as of which it was worked out.
    changes: u64,
    /// Before that it is not worked out again.
    next: Option<Instant>,
    /// When it is, since something has changed.
    due: Option<Instant>,
}

/// Waits until then, or for ever.
async fn due(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

struct Session {
    member: Arc<Member>,
    node: NodeId,
    peer: Arc<Peer>,
    handle: StreamHandle,
    inbound: Streaming<AgentMessage>,
    out: VecDeque<CoordinatorMessage>,
    /// The boot that the agent speaks for; none before its hello.
    agent: Option<BootId>,
    /// Whether the agent has sent more than its first hello, which it does only on an open stream.
    is_confirmed: bool,
    /// What the agent says its machine has.
    said: Option<Inventory>,
    reads_packed_gang: bool,
    /// The feature level at which that was proposed: earlier members know less of it.
    level: FeatureLevel,
    /// What of it waits to be proposed.
    wanted: Option<Inventory>,
    updating: Option<BoxFuture<'static, Updated>>,
    /// The highest set that was sent, or that the agent said it obeys.
    sent: Fence,
    /// Assignments of that set whose details were told on this stream.
    told: BTreeSet<AssignmentId>,
    members_told: Option<MembershipId>,
    /// The setup of its pool that the agent has, as far as this stream knows.
    setup: SetupId,
    /// What it was told to look for.
    looks: Vec<PathCheck>,
    /// The default image that it was asked to check.
    default_image: String,
    /// The images that it was told to keep; none: the agent knows of no images.
    preload: Option<Vec<String>>,
    serves: Serves,
    /// None: the agent knows of no arbiters.
    terms: Option<TermsTold>,
    evacuate: EvacuateSent,
    batches: Batches,
    batches_heard: u64,
    heard: Instant,
    over: bool,
}

impl Session {
    /// The next message to the agent; none: the stream is over.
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
                let removed = self.member.raft.state().1.nodes.get(self.node).is_none();
                self.out.push_back(message(What::Goodbye(Goodbye { leader, reason, removed })));
                self.over = true;
            }
        }
    }

    /// Waits until something happens, and does what follows from it.
    async fn step(&mut self) -> Result<(), End> {
        let silent = self.heard + Duration::from_millis(SESSION_SILENT_MS);
        let is_busy = self.batches.is_busy();
        let updated = async {
            match &mut self.updating {
                Some(updating) => updating.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            // First: a member that stops leads no more, and that is not the reason.
            () = self.member.stop.cancelled() => Err("this coordinator is stopping".into()),
            () = self.handle.over.cancelled() => {
                Err("this coordinator is no longer the leader, or the agent has a newer \
                     stream".into())
            }
            answer = self.batches.next(), if is_busy => {
                if let Some(upto) = answer.map_err(|error| error.to_string())? {
                    // The set first: by it the agent knows which checkpoints were refused.
                    self.push()?;
                    self.say(What::Reported(Reported { sequence: upto.0 }));
                }
                Ok(())
            }
            outcome = updated => {
                self.updating = None;
                self.on_updated(outcome)
            }
            () = self.handle.wake.notified() => self.on_wake(),
            Some(call) = self.handle.calls.recv() => {
                self.say(What::DataCall(call));
                Ok(())
            }
            heard = self.inbound.message() => {
                self.heard = Instant::now();
                match heard {
                    Ok(Some(message)) => self.on_message(message).await,
                    Ok(None) => Err("the agent closed the stream".into()),
                    Err(status) => Err(format!("the stream was interrupted: {}", status.message())),
                }
            }
            () = due(self.serves.due) => {
                self.say_served();
                Ok(())
            }
            () = sleep_until(silent) => {
                Err(format!("no message was received for {}", format_duration(SESSION_SILENT_MS)))
            }
        }
    }

    /// The lease duration of the node's pool, as far as this coordinator grants it.
    fn lease_ms(&self, state: &State) -> u64 {
        let of_pool = state.nodes.get(self.node).map_or(0, |node| state.lease_ms(node.pool));
        of_pool.min(self.member.leases.longest().lease_ms())
    }

    fn say(&mut self, what: What) {
        self.out.push_back(message(what));
    }

    /// Commits a reboot that the first hello announced, ahead of the reports that follow it.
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
            Some(Said::Hello(hello)) => self.on_hello(&hello).await,
            Some(Said::Reports(reports)) => {
                if self.agent.is_none() {
                    return Err("the agent sent reports before its hello".into());
                }
                // A stream loses nothing: one on which a batch is missing has broken.
                if reports.nth != self.batches_heard + 1 {
                    let expected = self.batches_heard + 1;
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
            Some(Said::Ping(ping)) => {
                let fence = Fence::from_payload(&ping.fence).map_err(|error| error.to_string())?;
                self.on_alive(ping.held_lease_id, ping.sent, fence)?;
                let (_, state) = self.member.raft.state();
                self.say(What::Pong(Pong { lease_ms: self.lease_ms(&state) }));
                self.say_evacuate(&state);
                self.say_terms(&state)
            }
            Some(Said::Receipt(told)) => {
                let receipt = Receipt::from_payload(&told.payload);
                let receipt = receipt.map_err(|error| error.to_string())?;
                self.member.sessions.arbiters.on_receipt(self.node, receipt);
                Ok(())
            }
            Some(Said::Facts(told)) => {
                let facts = told.facts.unwrap_or_default();
                // Nobody depends on them: too long ones are no reason to end the stream.
                if facts_len(&facts) <= FACTS_BYTES_MAX {
                    self.member.sessions.learn(self.node, facts);
                }
                Ok(())
            }
            Some(Said::Kept(told)) => {
                // Nobody depends on it either.
                if let Ok(kept) = Vec::<Kept>::from_payload(&told.payload) {
                    self.member.sessions.learn_kept(self.node, kept);
                }
                Ok(())
            }
            // Something of a newer version; what it can do without, we can.
            None => Ok(()),
        }
    }

    async fn on_hello(&mut self, hello: &Hello) -> Result<(), End> {
        if self.agent.is_none() {
            // The agent is told how much was heard of it, and finds out by that whether its disk is
            // older. A leader that was deposed and has not noticed may know of less itself.
            let sure = self.member.raft.read_barrier().await;
            sure.map_err(|error| format!("this coordinator may no longer be the leader: {error}"))?;
        }
        let fence = Fence::from_payload(&hello.fence).map_err(|error| error.to_string())?;
        let inventory = Inventory::from_payload(&hello.inventory);
        let inventory = inventory.map_err(|error| error.to_string())?;
        self.on_alive(hello.held_lease_id, hello.sent, fence)?;
        let through = hello.through_member_id.map(MemberId);
        self.member.sessions.comes_through(self.node, through);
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
            let looked = inventory.looked.iter().flatten();
            self.looks = looked.map(|one| one.look.clone()).collect();
            self.preload = inventory.can(capability::IMAGE).then(Vec::new);
            self.say_setup(&state, node, true)?;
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

    /// What hellos and pings have in common.
    fn on_alive(&mut self, held: Option<u64>, sent: u64, fence: Fence) -> Result<(), End> {
        if sent != self.batches_heard {
            return Err(format!(
                "the agent sent {sent} batches, but {} were received",
                self.batches_heard
            ));
        }
        let now_ms = self.member.env.boot_ms();
        self.member.sessions.hold(self.node, held.map(LeaseId), now_ms);
        if !self.peer.is_current(self.member.env.wall_ms()) {
            return Err("the certificate of this stream has expired".into());
        }
        self.sent = self.sent.max(fence);
        Ok(())
    }

    /// Has what the agent said written down, as far as all members know it.
    fn tell_facts(&mut self, state: &State, node: &Node) {
        self.level = state.feature_level;
        // A reboot ends all attempts of the node, and a first hello may be the delayed message of
        // an agent that has since been replaced.
        if !self.is_confirmed && self.agent != Some(node.facts.boot) {
            return;
        }
        let said = self.said.clone().map(|said| said.at_level(self.level));
        if let Some(said) = said.filter(|said| *node.facts != *said) {
            self.wanted = Some(said);
            self.update();
        }
    }

    /// Proposes what the machine has, one at a time.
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
            self.say_setup(&state, node, false)?;
            self.say_served();
            if self.level < state.feature_level {
                self.tell_facts(&state, node);
            }
        }
        self.push()
    }

    /// Says what the pool wants before it gives work. The agent does nothing before it was told
    /// once that what it has still holds; its text goes to those alone who have another one.
    fn say_setup(&mut self, state: &State, node: &Node, is_first: bool) -> Result<(), End> {
        let pool = &state.pools[node.pool];
        let told = self.setup;
        let wanted = pool.setup_id;
        let looks = state.looks(self.node);
        let image = image_to_check(pool);
        let is_other = told != wanted || looks != self.looks || image != self.default_image;
        // An agent with images may still check one that the pool had during its previous stream.
        let has_news = wanted.is_some() || !looks.is_empty() || self.preload.is_some();
        // It reports expired registry credentials as such only once it knows the level.
        let has_risen = self.preload.is_some() && self.level < state.feature_level;
        if is_other || has_risen || is_first && has_news {
            self.default_image = image.into();
            let payload = looks.to_payload().map_err(|error| error.to_string())?;
            let feature_level = state.feature_level.0;
            let setup = PoolSetup { looks: payload, feature_level, ..setup_for(pool, told) };
            self.say(What::Setup(setup));
        }
        (self.setup, self.looks) = (wanted, looks);
        let references = pool.set.preload.as_deref().unwrap_or_default();
        if self.preload.as_ref().is_some_and(|told| is_first || told != references) {
            self.preload = Some(references.to_vec());
            self.say(What::Preload(PoolImages { references: references.to_vec() }));
        }
        Ok(())
    }

    /// Says what the node serves, and to whom. When many nodes come, it hears of them now and then.
    fn say_served(&mut self) {
        if !self.serves.is_heard {
            return;
        }
        let known = &self.member.sessions.file_servers;
        let (changes, exports) = known.of(self.node, &self.member.raft.state().1);
        let Serves { changes: heard, next, told, .. } = &self.serves;
        let is_first = told.is_none();
        if !is_first && *heard == changes {
            return;
        }
        if let Some(next) = next.filter(|next| *next > Instant::now() && !exports.is_empty()) {
            self.serves.due = Some(next);
            return;
        }
        // After the count: whoever comes later is counted again.
        let (_, state) = self.member.raft.state();
        let clients = if exports.is_empty() { Vec::new() } else { launch::clients(&state) };
        let server =
            FileServer { exports: exports.iter().map(ToProto::to_proto).collect(), clients };
        (self.serves.changes, self.serves.due) = (changes, None);
        self.serves.next = Some(Instant::now() + CLIENTS_EVERY);
        if self.serves.told.as_ref() != Some(&server) {
            self.serves.told = Some(server.clone());
            self.say(What::FileServer(server));
        }
    }

    /// Says whom the node asks without a lease, and for whom it vouches no more.
    fn say_terms(&mut self, state: &State) -> Result<(), End> {
        let arbiters = &self.member.sessions.arbiters;
        if let Some(terms) = self.terms.as_mut().and_then(|at| at.next(state, self.node, arbiters))
        {
            let payload = terms.to_payload().map_err(|error| error.to_string())?;
            self.say(What::Terms(ArbiterTerms { payload }));
        }
        Ok(())
    }

    /// Says what a managed machine must copy to the coordinators.
    fn say_evacuate(&mut self, state: &State) {
        if let Some(request) = self.agent.and_then(|_| self.evacuate.next(state, self.node)) {
            self.say(What::Evacuate(request));
        }
    }

    /// Sends the desired set, if it is newer than what the agent has.
    fn push(&mut self) -> Result<(), End> {
        let (_, state) = self.member.raft.state();
        // First: a node that was lost must not run work by a roll that nobody knows any more.
        self.say_terms(&state)?;
        // Before any new job, which makes an earlier answer obsolete.
        self.say_evacuate(&state);
        let node = state.nodes.get(self.node).ok_or("this node was removed")?;
        let fence = Fence { incarnation: state.incarnation, generation: node.generation };
        if self.agent != Some(node.facts.boot) || fence <= self.sent {
            return Ok(());
        }
        let Some(desired) = state.desired(self.node) else { return Ok(()) };
        let ids: BTreeSet<AssignmentId> = desired.assignments.iter().map(|one| one.id).collect();
        let untold = ids.difference(&self.told);
        let details = untold.filter_map(|id| self.detail(&state, *id)).collect();
        let sets = messages(&desired, details).map_err(|error| error.to_string())?;
        self.out.extend(sets.into_iter().map(|set| message(What::Desired(set))));
        (self.told, self.sent) = (ids, fence);
        Ok(())
    }

    fn detail(&self, state: &State, id: AssignmentId) -> Option<Detail> {
        let now_ms = self.member.env.boot_ms();
        self.member.sessions.details.of(state, self.node, id, now_ms, self.reads_packed_gang)
    }
}
