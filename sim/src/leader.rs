//! The leader's work other than Raft: it batches requests and reports into log entries, runs the
//! scheduler, fires the state's timers, and pushes desired sets to agents.

use crate::clock::{Micros, US_PER_MS, US_PER_SECOND};
use crate::message::{Event, Hello, LeaderWork, Message, Party};
use crate::world::World;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use yard_common::id::{BootId, LeaderId, LeaseId, NodeId, RequestId};
use yard_core::agent::Report;
use yard_core::command::{
    Actor, ClusterCommand, Command, Envelope, NodeCommand, NodeReportBatch, Rejection, Reply, Stamp,
};
use yard_core::event::{ApplyResult, Event as StateEvent};
use yard_core::lease::FailureDetector;
use yard_core::lease::{ArbiterTermsAck, NodeLease};
use yard_core::locality::LocalityIndex;
use yard_core::mutant;
use yard_scheduler::{SchedulerInputs, WorkBudget, plan};

/// The maximum number of commands in one log entry.
const BATCH_COMMANDS_MAX: usize = 64;
/// The maximum number of proposed batches that are not applied yet.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// How long queued commands wait for others to join their batch.
const BATCH_DELAY_US: Micros = US_PER_MS;
/// The delay before a round of the scheduler, and so the minimum time between two rounds.
const PLAN_DELAY_US: Micros = 100 * US_PER_MS;
/// The interval between rounds of failure detection.
const FAILURE_DETECTION_INTERVAL_US: Micros = 500 * US_PER_MS;
/// Desired sets are not pushed to a session whose last hello is at least this old. In the
/// simulator, the hello that opens an agent's control stream is repeated as its heartbeat.
const PUSH_HELLO_AGE_US_MAX: Micros = 3 * US_PER_SECOND;

/// The state that a coordinator has only while it is the leader.
#[derive(Debug)]
pub struct Leadership {
    /// The leader's term and member id.
    pub id: LeaderId,
    /// The log index of the leader's first entry, `LeaderStarted`. Once it is applied, so are all
    /// entries of earlier leaders.
    pub first_entry_index: u64,
    /// Whether that entry is applied. The leader proposes nothing else before then.
    pub has_started: bool,
    /// The replication progress of each coordinator, by its index.
    pub follower_progress: Vec<FollowerProgress>,
    /// The commands that are not yet in a log entry.
    pub queued_proposals: VecDeque<Proposal>,
    /// The log index of each batch that is not applied yet, with the waiter for each of its
    /// commands.
    batches_in_flight: VecDeque<(u64, Vec<Waiter>)>,
    is_batch_scheduled: bool,
    is_plan_scheduled: bool,
    /// Whether a plan has been proposed and is not applied yet.
    is_plan_in_flight: bool,
    /// When to check next for a due timer of the state, and to propose the `Tick` that fires it.
    /// `Micros::MAX` if no check is scheduled.
    next_tick_at_us: Micros,
    /// The agents' sessions, by machine index.
    pub sessions: BTreeMap<usize, Session>,
    /// Decides which nodes to mark `Lost`.
    pub detector: FailureDetector,
    /// The lease that each agent's last hello named as valid, and when, by the leader's boot clock.
    /// The failure detector needs it to let a `Lost` node return. Only a hello can carry that
    /// lease: the assignment reports of a `Lost` node are rejected, and each rejection closes its
    /// stream.
    pub reported_leases: BTreeMap<NodeId, (LeaseId, u64)>,
    /// The promises that the leader requests from each arbiter. An arbiter can keep the ranks of a
    /// node running after the node's lease has expired, by confirming that the coordinators are
    /// unavailable. For the leases listed here, it must promise not to do so.
    pub requests_to_arbiters: BTreeMap<NodeId, Vec<NodeLease>>,
    /// The cache contents that the nodes last reported.
    pub locality: LocalityIndex,
}

/// The leader's view of a follower's log.
#[derive(Clone, Debug)]
pub struct FollowerProgress {
    /// The index of the next entry to send.
    pub next_index: u64,
    /// The index of the last entry that is known to be durable on the follower.
    pub match_index: u64,
    /// Whether the follower has responded since the last heartbeat.
    pub has_responded: bool,
}

/// A command that is queued for a log entry.
#[derive(Debug)]
pub struct Proposal {
    /// The sender of the command.
    pub actor: Actor,
    /// The request id, if the command comes from a client.
    pub request_id: Option<RequestId>,
    pub command: Command,
    /// The recipient of the command's result.
    pub waiter: Waiter,
}

/// The recipient of a command's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// The result is discarded.
    Discard,
    /// The scheduler, which plans again only after its last plan is applied.
    Scheduler,
    /// The client that sent the request.
    Client { client_index: usize, request: RequestId },
    /// An agent that sent reports on this stream.
    AgentReports { machine_index: usize, stream_id: u64 },
    /// An agent that requested a maintenance window of `duration_ms`. A duration of 0 means that
    /// the agent has returned from maintenance.
    AgentMaintenance { machine_index: usize, stream_id: u64, duration_ms: u64 },
    /// An agent that reported an event of managed checkpoints.
    CheckpointEvent { machine_index: usize, event_id: u64 },
}

/// The leader's side of an agent's control stream.
#[derive(Clone, Debug)]
pub struct Session {
    /// Identifies the session within a run. `stream_id` is not enough for that, because a
    /// duplicated hello can open a second session for the same stream.
    id: u64,
    /// Whether the agent has answered this session's `SessionOpened`, which proves that it was
    /// still running after the session began.
    is_confirmed: bool,
    /// The id that the agent chose for the stream.
    pub stream_id: u64,
    /// The expected number of the next batch of reports.
    pub next_batch_number: u64,
    /// When the last hello arrived.
    pub last_hello_at_us: Micros,
    /// The agent's latest acknowledgment of its arbiter and fencing settings. These are called its
    /// "terms", as in a contract; they are unrelated to Raft's terms.
    pub arbiter_terms_ack: Option<ArbiterTermsAck>,
    /// The boot in which the agent runs. Until the state has recorded this boot, the node's desired
    /// set still lists attempts that ended with the reboot, and must not be sent to this agent.
    boot_id: BootId,
}

impl Session {
    fn new(id: u64, hello: &Hello, now_us: Micros) -> Session {
        Session {
            id,
            is_confirmed: false,
            stream_id: hello.stream_id,
            next_batch_number: 0,
            last_hello_at_us: now_us,
            arbiter_terms_ack: None,
            boot_id: hello.inventory.boot_id,
        }
    }
}

impl Leadership {
    /// The state of a newly elected leader, whose first entry will be at `next_index`.
    #[must_use]
    pub fn new(id: LeaderId, next_index: u64, member_count: usize) -> Leadership {
        Leadership {
            id,
            first_entry_index: next_index,
            has_started: false,
            follower_progress: vec![
                FollowerProgress {
                    next_index,
                    match_index: 0,
                    has_responded: false
                };
                member_count
            ],
            queued_proposals: VecDeque::new(),
            batches_in_flight: VecDeque::new(),
            is_batch_scheduled: false,
            is_plan_scheduled: false,
            is_plan_in_flight: false,
            next_tick_at_us: Micros::MAX,
            sessions: BTreeMap::new(),
            detector: FailureDetector::default(),
            reported_leases: BTreeMap::new(),
            requests_to_arbiters: BTreeMap::new(),
            locality: LocalityIndex::default(),
        }
    }
}

impl World {
    /// The envelope for a command that this coordinator proposes now.
    pub fn build_envelope(
        &self,
        member_index: usize,
        leader: LeaderId,
        actor: Actor,
        request_id: Option<RequestId>,
    ) -> Envelope {
        let member = &self.members[member_index];
        let cluster_ms = member.cluster_now_ms(self.now_us);
        let stamp = Stamp { cluster_ms, wall_ms: member.clock.wall_ms(self.now_us) };
        Envelope { actor, leader, stamp, request_id }
    }

    /// Handles a timer of a leader, unless that leadership has ended.
    pub fn on_leader_timer(&mut self, member_index: usize, leader: LeaderId, work: LeaderWork) {
        let start_count = self.members[member_index].start_count;
        let next_timer = Event::LeaderTimer { member_index, start_count, leader, work };
        let Some(leadership) = self.members[member_index]
            .leadership_mut()
            .filter(|leadership| leadership.id == leader)
        else {
            return;
        };
        match work {
            LeaderWork::Heartbeat => {
                let is_heartbeat = true;
                for follower_index in 0..self.members.len() {
                    if follower_index != member_index && self.members[follower_index].is_in_cluster
                    {
                        self.replicate_to(member_index, follower_index, is_heartbeat);
                    }
                }
                self.schedule_after(crate::raft::HEARTBEAT_INTERVAL_US, next_timer);
            }
            LeaderWork::ProposeBatch => {
                leadership.is_batch_scheduled = false;
                self.propose_batch(member_index);
            }
            LeaderWork::Plan => {
                leadership.is_plan_scheduled = false;
                self.run_scheduler(member_index);
            }
            LeaderWork::RunPeriodicChecks => {
                self.run_failure_detection(member_index);
                // Searches and the watchdog have no timers of their own, and share this one.
                self.advance_searches(member_index);
                self.run_watchdog(member_index);
                self.schedule_after(FAILURE_DETECTION_INTERVAL_US, next_timer);
            }
            LeaderWork::Tick => {
                leadership.next_tick_at_us = Micros::MAX;
                self.tick_if_due(member_index);
            }
        }
    }

    fn schedule_leader_work(&mut self, member_index: usize, wait_us: Micros, work: LeaderWork) {
        let start_count = self.members[member_index].start_count;
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        let leader = leadership.id;
        self.schedule_after(
            wait_us,
            Event::LeaderTimer { member_index, start_count, leader, work },
        );
    }

    /// Queues a command for the next batch. Does nothing on a coordinator that is not the leader.
    pub fn enqueue_proposal(&mut self, member_index: usize, proposal: Proposal) {
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        leadership.queued_proposals.push_back(proposal);
        if !leadership.is_batch_scheduled {
            leadership.is_batch_scheduled = true;
            self.schedule_leader_work(member_index, BATCH_DELAY_US, LeaderWork::ProposeBatch);
        }
    }

    /// Proposes a command with the leader itself as the actor.
    pub fn propose_as_leader(&mut self, member_index: usize, command: Command) {
        let waiter = Waiter::Discard;
        self.enqueue_proposal(
            member_index,
            Proposal { actor: Actor::Leader, request_id: None, command, waiter },
        );
    }

    /// Appends a batch of the queued proposals to the log, as one entry.
    fn propose_batch(&mut self, member_index: usize) {
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        if leadership.queued_proposals.is_empty()
            || leadership.batches_in_flight.len() >= BATCHES_IN_FLIGHT_MAX
            || !leadership.has_started
        {
            return;
        }
        let leader = leadership.id;
        let command_count = leadership.queued_proposals.len().min(BATCH_COMMANDS_MAX);
        let proposals: Vec<Proposal> = leadership.queued_proposals.drain(..command_count).collect();
        let mut waiters = Vec::with_capacity(command_count);
        let mut commands = Vec::with_capacity(command_count);
        for proposal in proposals {
            waiters.push(proposal.waiter);
            let envelope =
                self.build_envelope(member_index, leader, proposal.actor, proposal.request_id);
            commands.push((envelope, proposal.command));
        }
        // Register the waiters first: if there is only one coordinator, the entry may be applied
        // before `append_entry` returns.
        let log_index = self.members[member_index].disk.last_position().index + 1;
        if let Some(leadership) = self.members[member_index].leadership_mut() {
            leadership.batches_in_flight.push_back((log_index, waiters));
        }
        let new_voter_sets = None;
        self.append_entry(member_index, commands, new_voter_sets);
        self.schedule_batch_if_needed(member_index);
    }

    fn schedule_batch_if_needed(&mut self, member_index: usize) {
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        if !leadership.queued_proposals.is_empty()
            && !leadership.is_batch_scheduled
            && leadership.batches_in_flight.len() < BATCHES_IN_FLIGHT_MAX
        {
            leadership.is_batch_scheduled = true;
            self.schedule_leader_work(member_index, BATCH_DELAY_US, LeaderWork::ProposeBatch);
        }
    }

    /// Starts the work of a new leader, once its first entry is applied.
    pub fn start_leader_work(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        let is_new_cluster =
            member.state.cluster.is_none() && !World::log_has_initialize_command(&member.disk);
        let Some(leadership) = member.leadership_mut() else { return };
        leadership.has_started = true;
        if is_new_cluster {
            let leader_id = leadership.id;
            let (commands, voters) = self.bootstrap_commands(member_index, leader_id);
            // A new cluster needs no joint consensus, so it has only one set of voters.
            let second_voter_set = None;
            let new_voter_sets = Some((voters, second_voter_set));
            self.append_entry(member_index, commands, new_voter_sets);
        }
        self.schedule_leader_work(
            member_index,
            FAILURE_DETECTION_INTERVAL_US,
            LeaderWork::RunPeriodicChecks,
        );
        self.tick_if_due(member_index);
        self.schedule_plan_if_needed(member_index);
    }

    /// Pushes the desired sets that an applied command has changed.
    pub fn push_changed_desired_sets(&mut self, member_index: usize, applied: &ApplyResult) {
        let mut changed_nodes = Vec::new();
        for event in &applied.events {
            if let StateEvent::DesiredSetChanged { node, .. } = event {
                changed_nodes.push(*node);
            }
        }
        changed_nodes.sort_unstable();
        changed_nodes.dedup();
        for node in changed_nodes {
            self.push_desired_set(member_index, node);
        }
    }

    /// If the coordinator is the leader, delivers the results of an applied entry to their waiters,
    /// and schedules the work that follows.
    pub fn on_entry_applied(
        &mut self,
        member_index: usize,
        log_index: u64,
        results: &[Result<Reply, Rejection>],
    ) {
        let member = &mut self.members[member_index];
        let Some(leadership) = member.leadership_mut() else { return };
        if log_index == leadership.first_entry_index {
            return self.start_leader_work(member_index);
        }
        if !leadership.has_started {
            return;
        }
        if leadership
            .batches_in_flight
            .front()
            .is_some_and(|(batch_log_index, _)| *batch_log_index == log_index)
        {
            let (_, waiters) = leadership.batches_in_flight.pop_front().unwrap_or_default();
            for (waiter, result) in waiters.into_iter().zip(results) {
                self.deliver_result(member_index, waiter, result);
            }
        }
        self.schedule_batch_if_needed(member_index);
        self.tick_if_due(member_index);
        self.schedule_plan_if_needed(member_index);
    }

    fn deliver_result(
        &mut self,
        member_index: usize,
        waiter: Waiter,
        result: &Result<Reply, Rejection>,
    ) {
        match waiter {
            Waiter::Discard => {}
            Waiter::Scheduler => {
                if let Some(leadership) = self.members[member_index].leadership_mut() {
                    leadership.is_plan_in_flight = false;
                }
            }
            Waiter::Client { client_index, request } => {
                let final_result = match result {
                    Err(Rejection::StaleLeader) => None,
                    result => Some(result.clone()),
                };
                let response = Message::ClientResponse {
                    request,
                    result: final_result,
                    leader_hint: Some(member_index),
                };
                self.send(Party::Member(member_index), Party::Client(client_index), response);
            }
            Waiter::AgentMaintenance { machine_index, stream_id, duration_ms } => {
                if result.is_ok() {
                    let grant_message = Message::MaintenanceGranted { stream_id, duration_ms };
                    self.send(
                        Party::Member(member_index),
                        Party::Machine(machine_index),
                        grant_message,
                    );
                }
            }
            Waiter::CheckpointEvent { machine_index, event_id } => {
                if result.is_ok() {
                    let message = Message::CheckpointEventCommitted { event_id };
                    self.send(Party::Member(member_index), Party::Machine(machine_index), message);
                }
            }
            Waiter::AgentReports { machine_index, stream_id } => {
                let message = match result {
                    Ok(Reply::ReportsApplied(last_sequence)) => {
                        Message::ReportsCommitted { stream_id, last_sequence: *last_sequence }
                    }
                    Ok(_) => return,
                    Err(_) => {
                        self.end_session(member_index, machine_index, stream_id);
                        Message::StreamClosed { stream_id, leader_hint: Some(member_index) }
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
        let message = Message::StreamClosed { stream_id, leader_hint };
        self.send(Party::Member(member_index), Party::Machine(machine_index), message);
    }

    fn end_session(&mut self, member_index: usize, machine_index: usize, stream_id: u64) {
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        if leadership
            .sessions
            .get(&machine_index)
            .is_some_and(|session| session.stream_id == stream_id)
        {
            leadership.sessions.remove(&machine_index);
        }
    }

    /// Proposes a tick if one of the state's timers is due, unless a tick is queued or a batch is
    /// in flight. If no timer is due yet, schedules another call of this function for the time of
    /// the next timer.
    fn tick_if_due(&mut self, member_index: usize) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let local_now_ms = member.local_now_ms(now_us);
        let Some(next_timer_at_ms) = member.state.timers.next_due_at_ms() else { return };
        let clock = member.clock.clone();
        let cluster_now_ms = member.cluster_now_ms(now_us);
        let Some(leadership) = member.leadership_mut().filter(|leadership| leadership.has_started)
        else {
            return;
        };
        if next_timer_at_ms <= cluster_now_ms {
            let tick = Command::Cluster(ClusterCommand::Tick);
            let is_tick_queued =
                leadership.queued_proposals.iter().any(|proposal| proposal.command == tick);
            if !is_tick_queued && leadership.batches_in_flight.is_empty() {
                self.propose_as_leader(member_index, tick);
            }
            return;
        }
        let due_at_us = clock.true_time_us(local_now_ms + (next_timer_at_ms - cluster_now_ms));
        if due_at_us < leadership.next_tick_at_us {
            leadership.next_tick_at_us = due_at_us;
            let wait_us = due_at_us.saturating_sub(now_us);
            self.schedule_leader_work(member_index, wait_us, LeaderWork::Tick);
        }
    }

    fn schedule_plan_if_needed(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if !member.state.has_scheduling_work(member.state.now_ms()) {
            return;
        }
        let Some(leadership) = member.leadership_mut() else { return };
        if leadership.has_started && !leadership.is_plan_scheduled && !leadership.is_plan_in_flight
        {
            leadership.is_plan_scheduled = true;
            self.schedule_leader_work(member_index, PLAN_DELAY_US, LeaderWork::Plan);
        }
    }

    fn run_scheduler(&mut self, member_index: usize) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        let now_ms = member.cluster_now_ms(now_us);
        let Some(leadership) = member
            .leadership_mut()
            .filter(|leadership| leadership.has_started && !leadership.is_plan_in_flight)
        else {
            return;
        };
        let locality = leadership.locality.clone();
        let chain_len_max = self.scenario.chain_len_max;
        let scheduler_inputs =
            SchedulerInputs { chain_len_max, locality, ..SchedulerInputs::default() };
        let member = &mut self.members[member_index];
        let round_result = plan(
            &mut member.scheduler_cache,
            &member.state,
            now_ms,
            &scheduler_inputs,
            WorkBudget::UNLIMITED,
        );
        if round_result.plan.is_empty() {
            return;
        }
        self.observe_plan(member_index, &round_result, now_ms, &scheduler_inputs);
        if let Some(leadership) = self.members[member_index].leadership_mut() {
            leadership.is_plan_in_flight = true;
        }
        let actor = Actor::Leader;
        let waiter = Waiter::Scheduler;
        let command = Command::Plan(round_result.plan);
        self.enqueue_proposal(member_index, Proposal { actor, request_id: None, command, waiter });
    }

    /// Proposes a client's command, or redirects the client if this coordinator is not the leader.
    pub fn on_client_request(
        &mut self,
        member_index: usize,
        client_index: usize,
        request: RequestId,
        actor: Actor,
        command: &Command,
    ) {
        let member = &self.members[member_index];
        if !member.is_active_leader() {
            let leader_hint = member.leader_hint.filter(|leader_hint| *leader_hint != member_index);
            let response = Message::ClientResponse { request, result: None, leader_hint };
            return self.send(Party::Member(member_index), Party::Client(client_index), response);
        }
        let waiter = Waiter::Client { client_index, request };
        let command = command.clone();
        self.enqueue_proposal(
            member_index,
            Proposal { actor, request_id: Some(request), command, waiter },
        );
    }

    /// Whether a coordinator may answer an agent's hello as the leader.
    ///
    /// The answer has the sequence number of the node's last committed assignment report. If the
    /// agent's disk lacks that report, the agent knows that the disk was rolled back. A deposed
    /// leader may have an outdated number, so a real leader confirms its leadership before it
    /// answers.
    ///
    /// The simulated leader deliberately skips that confirmation unless the disk was rolled back.
    /// This tests agents against answers from deposed leaders.
    fn may_answer_hello(&self, member_index: usize, machine_index: usize) -> bool {
        let needs_confirmation = self.machines[machine_index].has_rolled_back_disk;
        self.members[member_index].is_active_leader()
            && (!needs_confirmation || self.can_confirm_leadership(member_index))
    }

    /// Handles an agent's hello: opens or refreshes its session, proposes a changed inventory, and
    /// answers with the arbiter terms and the desired set if the agent lacks them.
    pub fn on_hello(&mut self, member_index: usize, machine_index: usize, hello: &Hello) {
        let now_us = self.now_us;
        let node = NodeId(machine_index as u32);
        let member = &self.members[member_index];
        let stream_id = hello.stream_id;
        let may_answer = self.may_answer_hello(member_index, machine_index);
        let Some(node_record) = member.state.nodes.get(node).filter(|_| may_answer) else {
            let leader_hint = member.leader_hint.filter(|leader_hint| *leader_hint != member_index);
            return self.send_stream_closed(member_index, machine_index, stream_id, leader_hint);
        };
        let has_rebooted = node_record.inventory.boot_id != hello.inventory.boot_id;
        let has_inventory_changed = *node_record.inventory != *hello.inventory;
        let fence = yard_core::agent::Fence {
            incarnation: member.state.incarnation,
            generation: node_record.generation,
        };
        let last_committed_report = node_record.last_report_sequence;
        let desired_set = (fence > hello.fence && !has_rebooted)
            .then(|| member.state.desired_set(node))
            .flatten();
        let local_now_ms = self.members[member_index].local_now_ms(now_us);
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        leadership.locality.set_node_entries(node, hello.cached_inputs.clone());
        match hello.held_lease {
            Some(lease) => leadership.reported_leases.insert(node, (lease, local_now_ms)),
            None => leadership.reported_leases.remove(&node),
        };
        if leadership
            .sessions
            .get(&machine_index)
            .is_some_and(|session| session.stream_id != stream_id)
        {
            leadership.sessions.remove(&machine_index);
        }
        let session = leadership.sessions.entry(machine_index).or_insert_with(|| {
            self.opened_session_count += 1;
            Session::new(self.opened_session_count, hello, now_us)
        });
        session.is_confirmed |= hello.confirmed_session_id == Some(session.id);
        session.last_hello_at_us = now_us;
        session.arbiter_terms_ack = hello.arbiter_terms_ack.clone();
        if let Some(terms_ack) = &hello.arbiter_terms_ack {
            leadership.detector.on_arbiter_terms_ack(node, terms_ack.clone());
        }
        if hello.sent_batch_count > session.next_batch_number {
            // A real stream loses no messages, so a missing batch means that the stream has broken.
            self.end_session(member_index, machine_index, stream_id);
            return self.send_stream_closed(member_index, machine_index, stream_id, None);
        }
        // The first hello of a session may be a delayed message from an earlier boot. Committing
        // its inventory would end the attempts of the current boot, so the agent must confirm the
        // session first. Comparing boot ids is not enough: the state keeps the earlier id until the
        // current boot's inventory is applied.
        if has_inventory_changed && !session.is_confirmed && !mutant!("delayed_hello_trusted") {
            let message = Message::SessionOpened { stream_id, session_id: session.id };
            return self.send(Party::Member(member_index), Party::Machine(machine_index), message);
        }
        if has_inventory_changed {
            let inventory = (*hello.inventory).clone();
            let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
            let actor = Actor::Node(node);
            let waiter = Waiter::Discard;
            self.enqueue_proposal(
                member_index,
                Proposal { actor, request_id: None, command, waiter },
            );
        }
        self.send_checkpoint_work(member_index, node);
        let terms = self.terms_to_send(member_index, machine_index);
        let welcome = Message::Welcome {
            stream_id,
            last_committed_report,
            arbiter_terms: terms,
            desired_set: desired_set.map(Rc::new),
        };
        self.send(Party::Member(member_index), Party::Machine(machine_index), welcome);
    }

    /// Pushes a node's desired set, if its agent has a recently active session, and runs in the
    /// boot that the state has recorded.
    fn push_desired_set(&mut self, member_index: usize, node: NodeId) {
        let machine_index = node.0 as usize;
        let now_us = self.now_us;
        let Some(leadership) = self.members[member_index].leadership_mut() else { return };
        let is_recent =
            |session: &&Session| now_us < session.last_hello_at_us + PUSH_HELLO_AGE_US_MAX;
        let Some(session) = leadership.sessions.get(&machine_index).filter(is_recent) else {
            return;
        };
        let stream_id = session.stream_id;
        let session_boot_id = session.boot_id;
        let committed_boot_id =
            self.members[member_index].state.nodes.get(node).map(|node| node.inventory.boot_id);
        if committed_boot_id != Some(session_boot_id) {
            return;
        }
        self.send_checkpoint_work(member_index, node);
        let state = &self.members[member_index].state;
        if let Some(desired_set) = state.desired_set(node) {
            let last_committed_report = state.nodes[node].last_report_sequence;
            let terms = self.terms_to_send(member_index, machine_index);
            let desired_set = Some(Rc::new(desired_set));
            // A push uses the same message as the answer to a hello.
            let welcome = Message::Welcome {
                stream_id,
                last_committed_report,
                arbiter_terms: terms,
                desired_set,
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
        let is_leader = self.members[member_index].is_active_leader();
        let node = NodeId(machine_index as u32);
        let committed_boot_id =
            self.members[member_index].state.nodes.get(node).map(|node| node.inventory.boot_id);
        let session = self.members[member_index]
            .leadership_mut()
            .and_then(|leadership| leadership.sessions.get_mut(&machine_index));
        let session = session.filter(|session| session.stream_id == stream_id && is_leader);
        // The reports of a new boot must not be committed before the reboot itself is. Once the
        // session is confirmed, the reboot has been proposed ahead of them.
        let session = session
            .filter(|session| session.is_confirmed || Some(session.boot_id) == committed_boot_id);
        match session {
            Some(session) if session.next_batch_number == batch_number => {
                session.next_batch_number += 1
            }
            // A duplicate of an earlier batch.
            Some(session) if session.next_batch_number > batch_number => return,
            Some(_) | None => {
                self.end_session(member_index, machine_index, stream_id);
                return self.send_stream_closed(member_index, machine_index, stream_id, None);
            }
        }
        let command = Command::Report(NodeReportBatch { node, reports });
        let actor = Actor::Node(node);
        let waiter = Waiter::AgentReports { machine_index, stream_id };
        self.enqueue_proposal(member_index, Proposal { actor, request_id: None, command, waiter });
    }

    /// Appends the commands that a deposed leader has forwarded, with their original envelopes.
    pub fn on_forwarded_commands(
        &mut self,
        member_index: usize,
        commands: Vec<(Envelope, Command)>,
    ) {
        if self.members[member_index].is_active_leader() {
            let new_voter_sets = None;
            self.append_entry(member_index, commands, new_voter_sets);
        }
    }
}
