//! The leader's work other than Raft: it batches requests and reports into log entries, runs the
//! scheduler, fires the state's timers, and pushes desired sets to agents.

use crate::clock::{MS, SECOND, Us};
use crate::message::{Event, Hello, LeaderWork, Message, Party};
use crate::world::World;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use yard_common::id::{BootId, LeaderId, LeaseId, NodeId, RequestId};
use yard_core::agent::Report;
use yard_core::command::{
    Actor, Cluster, Command, Envelope, NodeCommand, NodeReport, Rejection, Reply, Stamp,
};
use yard_core::event::{Applied, Event as StateEvent};
use yard_core::lease::FailureDetector;
use yard_core::lease::{NodeLease, Receipt};
use yard_core::locality::Locality;
use yard_core::mutant;
use yard_scheduler::{Budget, Policy, plan};

/// The maximum number of commands in one log entry.
const BATCH_MAX: usize = 64;
/// The maximum number of proposed batches that are not applied yet.
const IN_FLIGHT_MAX: usize = 4;
/// The delay before a round of the scheduler, and so the minimum time between two rounds.
const PLAN_US: Us = 100 * MS;
/// The interval between rounds of failure detection.
const LIVENESS_QUERY_INTERVAL_US: Us = 500 * MS;
/// Desired sets are not pushed to a session whose last hello is this old.
const PUSH_HELLO_AGE_US_MAX: Us = 3 * SECOND;

/// The state that a coordinator has only while it is the leader.
#[derive(Debug)]
pub struct Lead {
    /// The leader's term and member id.
    pub id: LeaderId,
    /// The log index of the leader's first entry, `LeaderStarted`.
    pub barrier: u64,
    /// Whether that entry is applied. The leader proposes nothing else before then.
    pub started: bool,
    /// The replication progress of each coordinator, by its index.
    pub progress: Vec<Progress>,
    /// The commands that are not yet in a log entry.
    pub inbox: VecDeque<Proposal>,
    /// The log index of each batch that is not applied yet, with the waiter for each of its
    /// commands.
    waiting: VecDeque<(u64, Vec<Waiter>)>,
    flush_set: bool,
    plan_set: bool,
    /// Whether a plan has been proposed and is not applied yet.
    planning: bool,
    /// When the next tick is scheduled, or the maximum value if none is.
    tick_us: Us,
    /// The agents' sessions, by machine index.
    pub sessions: BTreeMap<usize, Session>,
    /// Decides which nodes to mark `Lost`.
    pub detector: FailureDetector,
    /// The lease that each agent last reported as valid, and when, by the leader's boot clock. This
    /// is the only way for a `Lost` node to return: its reports are rejected, and each closes its
    /// stream.
    pub held: BTreeMap<NodeId, (LeaseId, u64)>,
    /// For each arbiter, the leases for which it must promise not to vouch.
    pub given_up: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The cache contents that the nodes last reported.
    pub locality: Locality,
}

/// The leader's view of a follower's log.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The index of the next entry to send.
    pub next: u64,
    /// The index of the last entry that is known to be durable on the follower.
    pub matched: u64,
    /// Whether the follower has responded since the last heartbeat.
    pub moved: bool,
}

/// A command that is queued for a log entry.
#[derive(Debug)]
pub struct Proposal {
    /// The sender of the command.
    pub actor: Actor,
    /// The request id, if the command comes from a client.
    pub request: Option<RequestId>,
    pub command: Command,
    /// The recipient of the command's result.
    pub waiter: Waiter,
}

/// The recipient of a command's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// The result is discarded.
    Nobody,
    /// The scheduler, which plans again only after its last plan is applied.
    Scheduler,
    /// The client that sent the request.
    Client { client_index: usize, request: RequestId },
    /// An agent that sent reports on this stream.
    Agent { machine_index: usize, stream_id: u64 },
    /// An agent that requested a maintenance window, or with a duration of 0 reported its return.
    Away { machine_index: usize, stream_id: u64, duration_ms: u64 },
}

/// The leader's side of an agent's control stream.
#[derive(Clone, Debug)]
pub struct Session {
    /// Unique in a run. A duplicated hello can open a second session for the same stream.
    id: u64,
    /// Whether the agent has answered this session's `SessionOpened`, and so ran after the session
    /// began.
    is_confirmed: bool,
    /// The id that the agent chose for the stream.
    pub stream: u64,
    /// The expected number of the next batch of reports.
    pub next: u64,
    /// When the last hello arrived.
    pub heard_us: Us,
    /// The agent's latest receipt for arbiter terms.
    pub receipt: Option<Receipt>,
    /// The boot in which the agent runs. A desired set that was computed before the state knew this
    /// boot names attempts that ended with the reboot, so it must never be sent to this agent.
    boot: BootId,
}

impl Session {
    fn new(id: u64, hello: &Hello, now_us: Us) -> Session {
        Session {
            id,
            is_confirmed: false,
            stream: hello.stream,
            next: 0,
            heard_us: now_us,
            receipt: None,
            boot: hello.inventory.boot,
        }
    }
}

impl Lead {
    /// The state of a newly elected leader, whose first entry will be at `next_index`.
    #[must_use]
    pub fn new(id: LeaderId, next_index: u64, member_count: usize) -> Lead {
        Lead {
            id,
            barrier: next_index,
            started: false,
            progress: vec![Progress { next: next_index, matched: 0, moved: false }; member_count],
            inbox: VecDeque::new(),
            waiting: VecDeque::new(),
            flush_set: false,
            plan_set: false,
            planning: false,
            tick_us: Us::MAX,
            sessions: BTreeMap::new(),
            detector: FailureDetector::default(),
            held: BTreeMap::new(),
            given_up: BTreeMap::new(),
            locality: Locality::default(),
        }
    }
}

impl World {
    /// The envelope for a command that this coordinator proposes now.
    pub fn envelope(
        &self,
        member_index: usize,
        leader: LeaderId,
        actor: Actor,
        request: Option<RequestId>,
    ) -> Envelope {
        let member = &self.members[member_index];
        let cluster_ms = member.cluster_ms(self.now_us);
        let stamp = Stamp { cluster_ms, wall_ms: member.clock.wall_ms(self.now_us) };
        Envelope { actor, leader, stamp, request }
    }

    /// Handles a timer of a leader, unless that leadership has ended.
    pub fn on_lead(&mut self, member_index: usize, leader: LeaderId, work: LeaderWork) {
        let start_count = self.members[member_index].life;
        let next_timer =
            Event::Lead { member: member_index, life: start_count, leader, what: work };
        let Some(leadership) =
            self.members[member_index].lead().filter(|leadership| leadership.id == leader)
        else {
            return;
        };
        match work {
            LeaderWork::Beat => {
                let is_heartbeat = true;
                for follower_index in 0..self.members.len() {
                    if follower_index != member_index && self.members[follower_index].enrolled {
                        self.replicate(member_index, follower_index, is_heartbeat);
                    }
                }
                self.after(crate::raft::BEAT_US, next_timer);
            }
            LeaderWork::Flush => {
                leadership.flush_set = false;
                self.flush(member_index);
            }
            LeaderWork::Plan => {
                leadership.plan_set = false;
                self.run_scheduler(member_index);
            }
            LeaderWork::Sweep => {
                self.sweep(member_index);
                self.advance_searches(member_index);
                self.after(LIVENESS_QUERY_INTERVAL_US, next_timer);
            }
            LeaderWork::Tick => {
                leadership.tick_us = Us::MAX;
                self.keep_time(member_index);
            }
        }
    }

    fn lead_soon(&mut self, member_index: usize, wait_us: Us, work: LeaderWork) {
        let start_count = self.members[member_index].life;
        let Some(leadership) = self.members[member_index].lead() else { return };
        let leader = leadership.id;
        self.after(
            wait_us,
            Event::Lead { member: member_index, life: start_count, leader, what: work },
        );
    }

    /// Queues a command for the next batch. Does nothing on a coordinator that is not the leader.
    pub fn enqueue(&mut self, member_index: usize, proposal: Proposal) {
        let Some(leadership) = self.members[member_index].lead() else { return };
        leadership.inbox.push_back(proposal);
        if !leadership.flush_set {
            leadership.flush_set = true;
            self.lead_soon(member_index, MS, LeaderWork::Flush);
        }
    }

    /// Proposes a command with the leader itself as the actor.
    pub fn propose_own(&mut self, member_index: usize, command: Command) {
        let waiter = Waiter::Nobody;
        self.enqueue(
            member_index,
            Proposal { actor: Actor::Leader, request: None, command, waiter },
        );
    }

    /// Appends a batch of the queued proposals to the log, as one entry.
    fn flush(&mut self, member_index: usize) {
        let Some(leadership) = self.members[member_index].lead() else { return };
        if leadership.inbox.is_empty()
            || leadership.waiting.len() >= IN_FLIGHT_MAX
            || !leadership.started
        {
            return;
        }
        let leader = leadership.id;
        let count = leadership.inbox.len().min(BATCH_MAX);
        let proposals: Vec<Proposal> = leadership.inbox.drain(..count).collect();
        let mut waiters = Vec::with_capacity(count);
        let mut commands = Vec::with_capacity(count);
        for proposal in proposals {
            waiters.push(proposal.waiter);
            let envelope = self.envelope(member_index, leader, proposal.actor, proposal.request);
            commands.push((envelope, proposal.command));
        }
        // Register the waiters first: a sole coordinator may apply the entry before it returns from
        // appending.
        let log_index = self.members[member_index].disk.last().index + 1;
        if let Some(leadership) = self.members[member_index].lead() {
            leadership.waiting.push_back((log_index, waiters));
        }
        self.append(member_index, commands, None);
        self.flush_again(member_index);
    }

    fn flush_again(&mut self, member_index: usize) {
        let Some(leadership) = self.members[member_index].lead() else { return };
        if !leadership.inbox.is_empty()
            && !leadership.flush_set
            && leadership.waiting.len() < IN_FLIGHT_MAX
        {
            leadership.flush_set = true;
            self.lead_soon(member_index, MS, LeaderWork::Flush);
        }
    }

    /// Starts the work of a new leader, once its first entry is applied.
    pub fn begin_work(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        let is_new_cluster =
            member.state.cluster.is_none() && !World::log_begins_cluster(&member.disk);
        let Some(leadership) = member.lead() else { return };
        leadership.started = true;
        if is_new_cluster {
            let leader_id = leadership.id;
            let (commands, voters) = self.first_commands(member_index, leader_id);
            self.append(member_index, commands, Some((voters, None)));
        }
        self.lead_soon(member_index, LIVENESS_QUERY_INTERVAL_US, LeaderWork::Sweep);
        self.keep_time(member_index);
        self.plan_soon(member_index);
    }

    /// Pushes the desired sets that an applied command has changed.
    pub fn react(&mut self, member_index: usize, applied: &Applied) {
        let mut changed_nodes = Vec::new();
        for event in &applied.events {
            if let StateEvent::Desired { node, .. } = event {
                changed_nodes.push(*node);
            }
        }
        changed_nodes.sort_unstable();
        changed_nodes.dedup();
        for node in changed_nodes {
            self.push_desired(member_index, node);
        }
    }

    /// Lets a leader deliver the results of an applied entry, and schedule the work that follows.
    pub fn after_entry(
        &mut self,
        member_index: usize,
        log_index: u64,
        results: &[Result<Reply, Rejection>],
    ) {
        let member = &mut self.members[member_index];
        let Some(leadership) = member.lead() else { return };
        if log_index == leadership.barrier {
            return self.begin_work(member_index);
        }
        if !leadership.started {
            return;
        }
        if leadership.waiting.front().is_some_and(|(batch_index, _)| *batch_index == log_index) {
            let (_, waiters) = leadership.waiting.pop_front().unwrap_or_default();
            for (waiter, result) in waiters.into_iter().zip(results) {
                self.answer(member_index, waiter, result);
            }
        }
        self.flush_again(member_index);
        self.keep_time(member_index);
        self.plan_soon(member_index);
    }

    fn answer(&mut self, member_index: usize, waiter: Waiter, result: &Result<Reply, Rejection>) {
        match waiter {
            Waiter::Nobody => {}
            Waiter::Scheduler => {
                if let Some(leadership) = self.members[member_index].lead() {
                    leadership.planning = false;
                }
            }
            Waiter::Client { client_index, request } => {
                let final_result = match result {
                    Err(Rejection::StaleLeader) => None,
                    result => Some(result.clone()),
                };
                let response =
                    Message::Answer { request, answer: final_result, hint: Some(member_index) };
                self.send(Party::Member(member_index), Party::Client(client_index), response);
            }
            Waiter::Away { machine_index, stream_id, duration_ms } => {
                if result.is_ok() {
                    let granted = Message::Granted { stream: stream_id, for_ms: duration_ms };
                    self.send(Party::Member(member_index), Party::Machine(machine_index), granted);
                }
            }
            Waiter::Agent { machine_index, stream_id } => {
                let message = match result {
                    Ok(Reply::Reported(last_sequence)) => {
                        Message::Reported { stream: stream_id, upto: *last_sequence }
                    }
                    Ok(_) => return,
                    Err(_) => {
                        self.end_session(member_index, machine_index, stream_id);
                        Message::Goodbye { stream: stream_id, hint: Some(member_index) }
                    }
                };
                self.send(Party::Member(member_index), Party::Machine(machine_index), message);
            }
        }
    }

    fn send_stream_closed(
        &mut self,
        member_index: usize,
        machine_index: usize,
        stream_id: u64,
        leader_hint: Option<usize>,
    ) {
        let message = Message::Goodbye { stream: stream_id, hint: leader_hint };
        self.send(Party::Member(member_index), Party::Machine(machine_index), message);
    }

    fn end_session(&mut self, member_index: usize, machine_index: usize, stream_id: u64) {
        let Some(leadership) = self.members[member_index].lead() else { return };
        if leadership
            .sessions
            .get(&machine_index)
            .is_some_and(|session| session.stream == stream_id)
        {
            leadership.sessions.remove(&machine_index);
        }
    }

    /// Proposes a tick if one of the state's timers is due, or else schedules this call for the
    /// next timer.
    fn keep_time(&mut self, member_index: usize) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let local_now_ms = member.local_ms(now_us);
        let Some(next_timer_at_ms) = member.state.timers.next_ms() else { return };
        let clock = member.clock.clone();
        let cluster_now_ms = member.cluster_ms(now_us);
        let Some(leadership) = member.lead().filter(|leadership| leadership.started) else {
            return;
        };
        if next_timer_at_ms <= cluster_now_ms {
            let tick = Command::Cluster(Cluster::Tick);
            let is_tick_queued = leadership.inbox.iter().any(|proposal| proposal.command == tick);
            if !is_tick_queued && leadership.waiting.is_empty() {
                self.propose_own(member_index, tick);
            }
            return;
        }
        let due_at_us = clock.moment(local_now_ms + (next_timer_at_ms - cluster_now_ms));
        if due_at_us < leadership.tick_us {
            leadership.tick_us = due_at_us;
            let wait_us = due_at_us.saturating_sub(now_us);
            self.lead_soon(member_index, wait_us, LeaderWork::Tick);
        }
    }

    fn plan_soon(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if !member.state.wants_nodes(member.state.now_ms()) {
            return;
        }
        let Some(leadership) = member.lead() else { return };
        if leadership.started && !leadership.plan_set && !leadership.planning {
            leadership.plan_set = true;
            self.lead_soon(member_index, PLAN_US, LeaderWork::Plan);
        }
    }

    fn run_scheduler(&mut self, member_index: usize) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let now_ms = member.cluster_ms(now_us);
        let Some(leadership) =
            member.lead().filter(|leadership| leadership.started && !leadership.planning)
        else {
            return;
        };
        let locality = leadership.locality.clone();
        let chain_max = self.scenario.chain_max;
        let policy = Policy { chain_max, locality, ..Policy::default() };
        let member = &mut self.members[member_index];
        let planned = plan(&mut member.cache, &member.state, now_ms, &policy, Budget::UNLIMITED);
        if planned.plan.is_empty() {
            return;
        }
        self.observe_plan(member_index, &planned, now_ms, &policy);
        if let Some(leadership) = self.members[member_index].lead() {
            leadership.planning = true;
        }
        let actor = Actor::Leader;
        let waiter = Waiter::Scheduler;
        let command = Command::Plan(planned.plan);
        self.enqueue(member_index, Proposal { actor, request: None, command, waiter });
    }

    /// Proposes a client's command, or redirects the client if this coordinator is not the leader.
    pub fn on_ask(
        &mut self,
        member_index: usize,
        client_index: usize,
        request: RequestId,
        actor: Actor,
        command: &Command,
    ) {
        let member = &self.members[member_index];
        if !member.leads() {
            let leader_hint = member.hint.filter(|leader_hint| *leader_hint != member_index);
            let response = Message::Answer { request, answer: None, hint: leader_hint };
            return self.send(Party::Member(member_index), Party::Client(client_index), response);
        }
        let waiter = Waiter::Client { client_index, request };
        let command = command.clone();
        self.enqueue(member_index, Proposal { actor, request: Some(request), command, waiter });
    }

    /// Handles an agent's hello: opens or refreshes its session, proposes a changed inventory, and
    /// answers with the terms and the desired set if the agent lacks them.
    pub fn on_hello(&mut self, member_index: usize, machine_index: usize, hello: &Hello) {
        let now_us = self.now_us;
        let node = NodeId(machine_index as u32);
        let member = &self.members[member_index];
        let stream_id = hello.stream;
        let node_record = member.state.nodes.get(node);
        let Some(record) = node_record.filter(|_| member.leads()) else {
            let leader_hint = member.hint.filter(|leader_hint| *leader_hint != member_index);
            return self.send_stream_closed(member_index, machine_index, stream_id, leader_hint);
        };
        let has_rebooted = record.facts.boot != hello.inventory.boot;
        let has_inventory_changed = *record.facts != *hello.inventory;
        let fence = yard_core::agent::Fence {
            incarnation: member.state.incarnation,
            generation: record.generation,
        };
        let last_committed_report = record.reported;
        let desired =
            (fence > hello.fence && !has_rebooted).then(|| member.state.desired(node)).flatten();
        let local_now_ms = self.members[member_index].local_ms(now_us);
        let Some(leadership) = self.members[member_index].lead() else { return };
        leadership.locality.tell(node, hello.kept.clone());
        match hello.held {
            Some(lease) => leadership.held.insert(node, (lease, local_now_ms)),
            None => leadership.held.remove(&node),
        };
        if leadership
            .sessions
            .get(&machine_index)
            .is_some_and(|session| session.stream != stream_id)
        {
            leadership.sessions.remove(&machine_index);
        }
        let session = leadership.sessions.entry(machine_index).or_insert_with(|| {
            self.sessions_opened += 1;
            Session::new(self.sessions_opened, hello, now_us)
        });
        session.is_confirmed |= hello.confirms == Some(session.id);
        session.heard_us = now_us;
        session.receipt = hello.receipt.clone();
        if let Some(receipt) = &hello.receipt {
            leadership.detector.on_receipt(node, receipt.clone());
        }
        if hello.sent > session.next {
            // A real stream loses no messages, so a missing batch means that the stream has broken.
            self.end_session(member_index, machine_index, stream_id);
            return self.send_stream_closed(member_index, machine_index, stream_id, None);
        }
        // A reboot ends all attempts of the node, and a first hello may be the delayed message of
        // an agent that has since been replaced.
        if has_rebooted && !session.is_confirmed && !mutant!("delayed_hello_trusted") {
            let opened = Message::Opened { stream: stream_id, session: session.id };
            return self.send(Party::Member(member_index), Party::Machine(machine_index), opened);
        }
        if has_inventory_changed {
            let inventory = (*hello.inventory).clone();
            let command = Command::Node(NodeCommand::Update { node, inventory });
            let actor = Actor::Node(node);
            let waiter = Waiter::Nobody;
            self.enqueue(member_index, Proposal { actor, request: None, command, waiter });
        }
        let terms = self.terms_for(member_index, machine_index);
        let welcome = Message::Welcome {
            stream: stream_id,
            heard: last_committed_report,
            terms,
            desired: desired.map(Rc::new),
        };
        self.send(Party::Member(member_index), Party::Machine(machine_index), welcome);
    }

    /// Pushes a node's desired set, if its agent has a recently active session in the committed
    /// boot.
    fn push_desired(&mut self, member_index: usize, node: NodeId) {
        let machine_index = node.0 as usize;
        let now_us = self.now_us;
        let Some(leadership) = self.members[member_index].lead() else { return };
        let is_recent = |session: &&Session| now_us < session.heard_us + PUSH_HELLO_AGE_US_MAX;
        let Some(session) = leadership.sessions.get(&machine_index).filter(is_recent) else {
            return;
        };
        let stream_id = session.stream;
        let session_boot = session.boot;
        let committed_boot =
            self.members[member_index].state.nodes.get(node).map(|node| node.facts.boot);
        if committed_boot != Some(session_boot) {
            return;
        }
        let state = &self.members[member_index].state;
        if let Some(desired) = state.desired(node) {
            let last_committed_report = state.nodes[node].reported;
            let terms = self.terms_for(member_index, machine_index);
            let desired = Some(Rc::new(desired));
            let welcome = Message::Welcome {
                stream: stream_id,
                heard: last_committed_report,
                terms,
                desired,
            };
            self.send(Party::Member(member_index), Party::Machine(machine_index), welcome);
        }
    }

    /// Proposes a batch of an agent's reports. Batches must arrive in order: a gap closes the
    /// stream.
    pub fn on_reports(
        &mut self,
        member_index: usize,
        machine_index: usize,
        stream_id: u64,
        batch_number: u64,
        reports: Vec<Report>,
    ) {
        let is_leader = self.members[member_index].leads();
        let node = NodeId(machine_index as u32);
        let committed_boot =
            self.members[member_index].state.nodes.get(node).map(|node| node.facts.boot);
        let session = self.members[member_index]
            .lead()
            .and_then(|leadership| leadership.sessions.get_mut(&machine_index));
        let session = session.filter(|session| session.stream == stream_id && is_leader);
        // The reports of a new boot must not be committed ahead of the reboot.
        let session =
            session.filter(|session| session.is_confirmed || Some(session.boot) == committed_boot);
        match session {
            Some(session) if session.next == batch_number => session.next += 1,
            // A duplicate of an earlier batch.
            Some(session) if session.next > batch_number => return,
            Some(_) | None => {
                self.end_session(member_index, machine_index, stream_id);
                return self.send_stream_closed(member_index, machine_index, stream_id, None);
            }
        }
        let command = Command::Report(NodeReport { node, reports });
        let actor = Actor::Node(node);
        let waiter = Waiter::Agent { machine_index, stream_id };
        self.enqueue(member_index, Proposal { actor, request: None, command, waiter });
    }

    /// Appends the commands that a deposed leader has forwarded, with their original envelopes.
    pub fn on_forward(&mut self, member_index: usize, commands: Vec<(Envelope, Command)>) {
        if self.members[member_index].leads() {
            self.append(member_index, commands, None);
        }
    }
}
