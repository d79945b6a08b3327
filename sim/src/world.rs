//! The main simulation's world: all coordinators, machines and clients of a run, and its event
//! loop.
//!
//! "True time" is the simulator's own clock. Simulated components see only their drifting clocks.

use crate::client::Client;
use crate::clock::{Clock, Micros, US_PER_MS, US_PER_SECOND};
use crate::coverage::Coverage;
use crate::event_queue::EventQueue;
use crate::ground_truth::GroundTruth;
use crate::invariants::{self, InvariantSet, Violation};
use crate::machine::Machine;
use crate::member::Member;
use crate::message::{Event, FaultEvent, Message, Party};
use crate::net::Network;
use crate::overload::Overload;
use crate::rng::Rng;
use crate::scenario::{FAULTS_MIN, Scenario};
use crate::workload::Workload;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use yard_common::id::{JobId, LeaderId, MemberId, RequestId};
use yard_core::command::{Actor, Command};
use yard_core::lease::Renewal;
use yard_core::limits::{CORDON_DOUBLINGS_MAX, CORDON_DURATION_MS};
use yard_core::watchdog::WatchdogCommand;

/// The true time that each phase after the last fault may take, in addition to the run time of the
/// unfinished tasks.
const FINISH_TIMEOUT_US: Micros = 2_400 * US_PER_SECOND;

/// The true time after which faults stop, even if the run has applied fewer commands than its
/// scenario's target. At least `FAULTS_MIN` faults are injected in any case.
const FAULT_PHASE_MAX_US: Micros = 150 * US_PER_SECOND;

/// How long the cluster must stay *settled* before a run finishes. It is settled while
/// [`World::describe_unsettled_state`] finds no unfinished work.
const SETTLED_DURATION_US: Micros = 3 * US_PER_SECOND;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Clients send requests, and faults are injected.
    InjectingFaults,
    /// Faults have stopped. Clients keep submitting, and the earlier jobs must finish nevertheless.
    Recovering,
    /// Clients have stopped too, and all jobs must finish.
    Settling,
    /// All jobs have finished.
    Finished,
}

/// The counters of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Applied commands, each counted once for the whole cluster.
    pub commands_applied: u64,
    /// Tasks that reached a terminal state.
    pub tasks_finished: u64,
    /// Faults of all kinds.
    pub faults_injected: u64,
    /// Times that a coordinator became the leader.
    pub elections_won: u64,
    /// Snapshots that were taken, summed over all coordinators.
    pub snapshots_taken: u64,
    /// Events taken from the event queue.
    pub events_handled: u64,
    /// The GiB of job inputs that machines had to copy.
    pub inputs_copied_gib: u64,
    /// The GiB of job inputs that machines already had in their caches.
    pub input_cache_hits_gib: u64,
}

/// The whole state of a run.
#[derive(Debug)]
pub struct World {
    /// The true time.
    pub now_us: Micros,
    /// The scheduled events.
    pub event_queue: EventQueue<Event>,
    /// Randomness for the network, disks and processes.
    pub rng: Rng,
    /// Randomness for fault injection.
    pub fault_rng: Rng,
    /// For the fault that elects two leaders in one term: the indexes of the first candidate, and
    /// of the rival that campaigns as soon as the first has won.
    pub rival_candidates: Option<(usize, usize)>,
    /// The run's random parameters.
    pub scenario: Scenario,
    /// The run's current phase.
    pub phase: Phase,
    /// All coordinators, including those that are not added yet or were removed.
    pub members: Vec<Member>,
    /// The index of a coordinator that is being added, and of the one that it replaces, if any.
    pub pending_member_change: Option<(usize, Option<usize>)>,
    /// The machines. A machine's index is also its node id.
    pub machines: Vec<Machine>,
    /// The users and the operator.
    pub clients: Vec<Client>,
    /// Generates the clients' commands.
    pub workload: Workload,
    /// The jobs whose ids clients have received, with the lengths of their arrays.
    pub acknowledged_jobs: Vec<(JobId, Option<u32>)>,
    /// Every request that clients have made.
    pub requests: BTreeMap<(Actor, RequestId), Command>,
    /// The latest commands of the watchdog, newest first.
    pub watchdog_commands: VecDeque<WatchdogCommand>,
    /// The network between all parties.
    pub net: Network,
    /// The latest overload of coordinators.
    pub overload: Overload,
    /// The facts about the machines, independent of any reports.
    pub ground_truth: GroundTruth,
    /// The invariant checkers.
    pub invariants: InvariantSet,
    /// The first invariant that was violated.
    pub violation: Option<Violation>,
    /// The highest log index that any coordinator has applied.
    pub highest_applied_index: u64,
    /// How often each coordinator had started when a leader last gave an entry its timestamp. An
    /// unchanged count shows that the coordinator has stayed up since. The count is 0 for a
    /// coordinator that was down. One whose cluster time was far behind counts as down too, because
    /// it could not pass the time on to a new leader.
    pub start_counts_at_last_stamp: Vec<u32>,
    /// The number of control streams that agents have opened, and so the id of the latest.
    pub opened_stream_count: u64,
    /// The number of sessions that leaders have opened. A session is the leader's side of a control
    /// stream.
    pub opened_session_count: u64,
    /// The run's counters.
    pub stats: Stats,
    /// The coverage points that the run has reached.
    pub coverage: Coverage,
    /// The event trace, if tracing was requested.
    pub trace: Option<String>,
    phase_started_at_us: Micros,
    /// An upper limit on the run time of the unfinished tasks. It is computed once per phase, as
    /// soon as a coordinator is up to date.
    remaining_work_us: Option<Micros>,
    /// The remaining time of the longest cordon, measured when the phase's timeout first passed.
    cordon_wait_us: Option<Micros>,
    /// The value of `highest_applied_index` at the last audit of the state.
    last_audit_index: u64,
    last_audit_at_us: Micros,
    /// The id of the first job that is submitted after the last fault.
    pub first_job_after_faults: JobId,
    /// In the `Settling` phase: since when the cluster has been settled.
    settled_at_us: Option<Micros>,
}

impl World {
    /// Creates the world of a seed, with nothing running yet.
    #[must_use]
    pub fn new(seed: u64, should_trace: bool) -> World {
        let scenario = Scenario::new(seed);
        let general_rng_stream = 2;
        let fault_rng_stream = 3;
        let mut rng = Rng::new(seed, general_rng_stream);
        let members = create_members(&scenario, &mut rng);
        let mut truth = GroundTruth::new(seed);
        let machines = create_machines(&scenario, &mut rng, &mut truth);
        // Client 0 is the operator, and client 1 has its own user. All other clients share user 2.
        let clients: Vec<_> = (0..scenario.client_count as u32)
            .map(|client_index| Client::new(/* principal_id */ client_index.min(2)))
            .collect();
        World {
            now_us: 0,
            event_queue: EventQueue::default(),
            fault_rng: Rng::new(seed, fault_rng_stream),
            rival_candidates: None,
            phase: Phase::InjectingFaults,
            pending_member_change: None,
            net: Network::new(members.len(), machines.len(), clients.len()),
            overload: Overload::default(),
            members,
            machines,
            clients,
            workload: create_workload(&scenario),
            acknowledged_jobs: Vec::new(),
            requests: BTreeMap::new(),
            watchdog_commands: VecDeque::new(),
            ground_truth: truth,
            invariants: invariants::all_invariants(),
            violation: None,
            highest_applied_index: 0,
            start_counts_at_last_stamp: Vec::new(),
            opened_stream_count: 0,
            opened_session_count: 0,
            stats: Stats::default(),
            coverage: Coverage::default(),
            trace: should_trace.then(String::new),
            phase_started_at_us: 0,
            remaining_work_us: None,
            cordon_wait_us: None,
            last_audit_index: 0,
            last_audit_at_us: 0,
            first_job_after_faults: JobId(0),
            settled_at_us: None,
            rng,
            scenario,
        }
    }

    /// Runs the simulation to its end, or to the first violated invariant.
    pub fn run(&mut self) {
        for member_index in 0..self.members.len() {
            if self.members[member_index].is_in_cluster {
                self.start_member(member_index);
            }
        }
        for machine_index in 0..self.machines.len() {
            self.boot_machine(machine_index);
        }
        for client_index in 0..self.clients.len() {
            self.schedule_after(
                2 * US_PER_SECOND,
                Event::ClientTimer { client_index, timer_generation: 0 },
            );
        }
        self.schedule_after(3 * US_PER_SECOND, Event::Fault(FaultEvent::InjectNext));
        self.schedule_after(US_PER_SECOND, Event::SuperviseRun);
        while self.phase != Phase::Finished && self.violation.is_none() {
            let Some((at_us, event)) = self.event_queue.pop() else { break };
            self.now_us = at_us;
            self.ground_truth.now_us = at_us;
            self.stats.events_handled += 1;
            self.handle_event(event);
        }
    }

    /// Schedules an event.
    pub fn schedule_after(&mut self, delay_us: Micros, event: Event) {
        self.event_queue.schedule_at(self.now_us + delay_us, event);
    }

    /// Appends a line to the trace. `format_line` is called only if tracing is on.
    pub fn write_trace(&mut self, format_line: impl FnOnce(&World) -> String) {
        if self.trace.is_some() {
            let text = format_line(self);
            let now_us = self.now_us;
            if let Some(trace) = &mut self.trace {
                let _ = writeln!(trace, "{:>12.3} ms  {text}", now_us as f64 / 1_000.0);
            }
        }
    }

    /// Records that the run has reached a coverage point.
    pub fn record_coverage(&mut self, point: &'static str) {
        self.coverage.mark_reached(point);
        self.write_trace(|_| format!("reached: {point}"));
    }

    fn handle_event(&mut self, event: Event) {
        // An event is dropped if its coordinator has stopped or restarted since it was scheduled.
        let is_same_process = |member_index: usize, start_count: u32| {
            let member = &self.members[member_index];
            member.is_up && member.start_count == start_count
        };
        match event {
            Event::MessageArrived { from, to, message } => self.deliver_message(from, to, *message),
            Event::DiskFlushed { member_index, start_count, write } => {
                if is_same_process(member_index, start_count) {
                    self.on_disk_flushed(member_index, *write);
                }
            }
            Event::ElectionTimer { member_index, start_count } => {
                if is_same_process(member_index, start_count) {
                    self.on_election_timer(member_index);
                }
            }
            Event::LeaderTimer { member_index, start_count, leader, work } => {
                if is_same_process(member_index, start_count) {
                    self.on_leader_timer(member_index, leader, work);
                }
            }
            Event::AgentTimer { .. }
            | Event::DeadlineCheck { .. }
            | Event::ShimTimer { .. }
            | Event::ShimEventArrived { .. } => self.handle_machine_event(event),
            Event::ClientTimer { client_index, timer_generation } => {
                self.on_client_timer(client_index, timer_generation)
            }
            Event::Fault(fault) => {
                self.on_fault_event(fault);
                self.update_machine_faults();
            }
            Event::SuperviseRun => self.supervise_run(),
        }
    }

    fn handle_machine_event(&mut self, event: Event) {
        let machine_index = match &event {
            Event::AgentTimer { machine_index, .. }
            | Event::DeadlineCheck { machine_index, .. }
            | Event::ShimTimer { machine_index, .. }
            | Event::ShimEventArrived { machine_index, .. } => *machine_index,
            Event::MessageArrived { .. }
            | Event::DiskFlushed { .. }
            | Event::ElectionTimer { .. }
            | Event::LeaderTimer { .. }
            | Event::ClientTimer { .. }
            | Event::Fault(_)
            | Event::SuperviseRun => return,
        };
        // The event is in an `Option` so that a frozen machine can take it, and handle it when it
        // thaws.
        let mut event = Some(event);
        if !self.admit_or_defer_event(machine_index, &mut event) {
            return;
        }
        let machine = &self.machines[machine_index];
        let is_same_agent =
            |start_count: u32| machine.agent.is_some() && machine.agent_start_count == start_count;
        match event {
            Some(Event::AgentTimer { start_count, work, .. }) if is_same_agent(start_count) => {
                self.on_agent_timer(machine_index, work)
            }
            Some(Event::ShimEventArrived { start_count, id, event, .. })
                if is_same_agent(start_count) =>
            {
                self.on_shim_event(machine_index, id, event);
            }
            Some(Event::DeadlineCheck { boot_count, .. }) if machine.boot_count == boot_count => {
                self.enforce_kill_deadlines(machine_index);
            }
            Some(Event::ShimTimer { boot_count, id, shim_generation, work, .. })
                if machine.boot_count == boot_count =>
            {
                self.on_shim_work(machine_index, id, shim_generation, work);
            }
            Some(_) | None => {}
        }
    }

    /// Delivers a message to a coordinator.
    #[expect(clippy::too_many_lines, reason = "it only connects each message to its handler")]
    pub fn deliver_to_member(&mut self, member_index: usize, from: Party, message: Message) {
        let sender_index = index_of(from);
        self.learn_cluster_time(member_index, from);
        match message {
            Message::VoteRequest { candidate, last_position } => {
                self.on_vote_request(member_index, from, candidate, last_position)
            }
            Message::VoteResponse { candidate, is_granted, voted_for } => {
                self.record_seen_term(member_index, voted_for);
                self.on_vote_response(member_index, sender_index, candidate, is_granted);
            }
            Message::AppendEntries { leader, previous_position, entries, commit_index } => {
                self.on_append_entries(
                    member_index,
                    from,
                    leader,
                    previous_position,
                    &entries,
                    commit_index,
                );
            }
            Message::InstallSnapshot { leader, snapshot, .. } => {
                self.on_install_snapshot(member_index, leader, &snapshot)
            }
            Message::AppendResponse { is_success, index, voted_for: vote, leader } => {
                // If `vote > leader`, the sender knows of a later leader.
                if self.is_leading_as(member_index, leader) || vote > leader {
                    self.on_append_response(member_index, sender_index, is_success, index, vote);
                }
            }
            Message::LeaseRenewal(renewal) => self.on_lease_renewal(member_index, from, &renewal),
            Message::LivenessQuery { leader, promise_requests } => {
                self.on_liveness_query(member_index, from, leader, &promise_requests)
            }
            Message::LivenessResponse { leader, member, heartbeat_ages_ms, lease_votes } => {
                self.on_liveness_response(
                    member_index,
                    leader,
                    member,
                    heartbeat_ages_ms,
                    &lease_votes,
                );
            }
            Message::ClientRequest { request, actor, command } => {
                self.on_client_request(member_index, sender_index, request, actor, &command);
            }
            Message::Hello(hello) => self.on_hello(member_index, sender_index, &hello),
            Message::Reports { stream_id, batch_number, reports } => {
                self.on_reports(member_index, sender_index, stream_id, batch_number, reports);
            }
            Message::ForwardedCommands { commands } => {
                self.on_forwarded_commands(member_index, commands)
            }
            Message::MaintenanceRequest { stream_id, duration_ms, ends_window } => {
                self.on_maintenance_request(
                    member_index,
                    sender_index,
                    stream_id,
                    duration_ms,
                    ends_window,
                );
            }
            Message::CheckpointEvent { event_id, event } => {
                self.on_checkpoint_event(member_index, sender_index, event_id, *event)
            }
            Message::LeaseAck(_)
            | Message::LeaseRefusal(_)
            | Message::CheckpointWork { .. }
            | Message::CheckpointEventCommitted { .. }
            | Message::ClientResponse { .. }
            | Message::SessionOpened { .. }
            | Message::Welcome { .. }
            | Message::StreamClosed { .. }
            | Message::MaintenanceGranted { .. }
            | Message::ArbiterQuery { .. }
            | Message::Vouch { .. }
            | Message::ReportsCommitted { .. } => {}
        }
    }

    fn is_leading_as(&mut self, member_index: usize, leader: LeaderId) -> bool {
        let leadership = self.members[member_index].leadership_mut();
        leadership.is_some_and(|leadership| leadership.id == leader)
    }

    fn record_seen_term(&mut self, member_index: usize, voted_for: LeaderId) {
        let member = &mut self.members[member_index];
        member.highest_seen_term = member.highest_seen_term.max(voted_for.term);
    }

    /// Passes the sender's cluster time to a coordinator, if the sender is a coordinator too: every
    /// message between them carries it.
    fn learn_cluster_time(&mut self, member_index: usize, from: Party) {
        let Party::Member(sender_index) = from else { return };
        let cluster_ms = self.members[sender_index].cluster_now_ms(self.now_us);
        let local_now_ms = self.members[member_index].local_now_ms(self.now_us);
        self.members[member_index].cluster_clock.observe_peer(cluster_ms, local_now_ms);
    }

    /// Lets a coordinator's lease grantor acknowledge or refuse a node's renewal.
    fn on_lease_renewal(&mut self, member_index: usize, from: Party, renewal: &Renewal) {
        let member = &mut self.members[member_index];
        let local_now_ms = member.local_now_ms(self.now_us);
        let response = match member.grantor.on_renewal(renewal, local_now_ms) {
            Ok(ack) => Message::LeaseAck(ack),
            Err(refusal) => Message::LeaseRefusal(refusal),
        };
        if let Message::LeaseRefusal(refusal) = &response {
            let text = format!("member {member_index} refuses {}: {refusal:?}", renewal.node);
            self.write_trace(|_| text);
        }
        self.send(Party::Member(member_index), from, response);
    }

    /// Delivers a message to a machine's agent. A machine that is frozen or off drops it.
    pub fn deliver_to_machine(&mut self, machine_index: usize, from: Party, message: Message) {
        if self.machines[machine_index].power != crate::machine::PowerState::On {
            return;
        }
        if let (Message::LeaseAck(_) | Message::LeaseRefusal(_), Party::Member(sender_index)) =
            (&message, from)
        {
            self.record_coordinator_response(machine_index, sender_index);
        }
        let sender_index = index_of(from);
        match message {
            Message::LeaseAck(ack) => self.on_lease_ack(machine_index, &ack),
            Message::ArbiterQuery { query, sent_at_ms } => {
                self.on_arbiter_query(machine_index, sender_index, query, sent_at_ms)
            }
            Message::Vouch { sent_at_ms } => self.on_vouch(machine_index, sender_index, sent_at_ms),
            Message::SessionOpened { stream_id, session_id } => {
                self.on_session_opened(machine_index, stream_id, session_id)
            }
            Message::Welcome { stream_id, last_committed_report, arbiter_terms, desired_set } => {
                arbiter_terms
                    .iter()
                    .for_each(|arbiter_terms| self.on_arbiter_terms(machine_index, arbiter_terms));
                self.on_welcome(
                    machine_index,
                    stream_id,
                    last_committed_report,
                    desired_set.as_deref(),
                );
            }
            Message::StreamClosed { stream_id, leader_hint } => {
                self.on_stream_closed(machine_index, stream_id, leader_hint)
            }
            Message::ReportsCommitted { stream_id, last_sequence } => {
                self.on_reports_committed(machine_index, stream_id, last_sequence)
            }
            Message::MaintenanceGranted { stream_id, duration_ms } => {
                self.on_maintenance_reply(machine_index, stream_id, duration_ms)
            }
            Message::CheckpointWork { generation, work } => {
                self.on_checkpoint_work(machine_index, generation, &work)
            }
            Message::CheckpointEventCommitted { event_id } => {
                self.on_checkpoint_event_committed(machine_index, event_id)
            }
            _ => {}
        }
    }

    /// The index of the running coordinator that has applied the most entries.
    #[must_use]
    pub fn most_advanced_member_index(&self) -> Option<usize> {
        let running_members = self.members.iter().enumerate().filter(|(_, member)| member.is_up);
        running_members
            .max_by_key(|(_, member)| member.last_applied.index)
            .map(|(member_index, _)| member_index)
    }

    /// Does the periodic work for faults and managed checkpoints, audits the state, and advances
    /// the run's phase. Runs once or twice per simulated second.
    fn supervise_run(&mut self) {
        self.maybe_cut_power_of_all_holders();
        self.update_machine_faults();
        self.supervise_checkpoints();
        // While nothing is applied, an occasional audit is enough.
        let has_new_entries = self.last_audit_index != self.highest_applied_index;
        if has_new_entries || self.now_us >= self.last_audit_at_us + 20 * US_PER_SECOND {
            self.last_audit_index = self.highest_applied_index;
            self.last_audit_at_us = self.now_us;
            self.audit_latest_state();
        }
        match self.phase {
            Phase::InjectingFaults => {
                self.grow_cluster_if_due();
                let has_enough_commands =
                    self.stats.commands_applied >= self.scenario.commands_target;
                let is_overdue = self.now_us > FAULT_PHASE_MAX_US;
                if (has_enough_commands || is_overdue) && self.stats.faults_injected >= FAULTS_MIN {
                    let last_job = self.ground_truth.jobs.last_key_value();
                    self.first_job_after_faults =
                        last_job.map_or(JobId(0), |(id, _)| JobId(id.0 + 1));
                    self.enter_phase(Phase::Recovering);
                    self.heal_all_faults();
                }
            }
            Phase::Recovering => {
                // A fault that was scheduled in the `InjectingFaults` phase may take effect after
                // it.
                self.heal_all_faults();
                match self.describe_unfinished_job_from_fault_phase() {
                    Some(unfinished_work) => self.check_finish_timeout(unfinished_work),
                    None => self.enter_phase(Phase::Settling),
                }
            }
            Phase::Settling => {
                self.heal_all_faults();
                if let Some(unfinished_work) = self.describe_unsettled_state() {
                    self.settled_at_us = None;
                    self.check_finish_timeout(unfinished_work);
                } else if *self.settled_at_us.get_or_insert(self.now_us) + SETTLED_DURATION_US
                    <= self.now_us
                {
                    self.observe_end_of_run();
                    self.phase = Phase::Finished;
                }
            }
            Phase::Finished => {}
        }
        let wait_us =
            if self.phase == Phase::InjectingFaults { US_PER_SECOND } else { 500 * US_PER_MS };
        self.schedule_after(wait_us, Event::SuperviseRun);
    }

    fn enter_phase(&mut self, phase: Phase) {
        self.phase = phase;
        self.phase_started_at_us = self.now_us;
        self.remaining_work_us = None;
        self.cordon_wait_us = None;
        self.write_trace(|_| format!("{phase:?} begins"));
    }

    /// An upper limit on the run time of the unfinished tasks: quotas may force them to run one
    /// after another, and each may use all its user retries. `None` if no running coordinator has
    /// applied all committed entries yet, as when all were down at the end of the last fault.
    fn estimate_remaining_work_us(&self) -> Option<Micros> {
        let member_index = self.most_advanced_member_index()?;
        if self.members[member_index].last_applied.index < self.highest_applied_index {
            return None;
        }
        let work_per_job_us = self.members[member_index].state.jobs.iter().map(|(id, job)| {
            let unfinished_tasks = job.tasks.range().len - job.tasks.counts().finished_count();
            let attempts_max = 1 + u64::from(job.compiled.retry.user);
            let run_time_range_ms = self
                .ground_truth
                .jobs
                .get(&id)
                .map(|job_truth| job_truth.behavior.run_time_range_ms);
            let (_, run_max_ms) = run_time_range_ms.unwrap_or_default();
            u64::from(unfinished_tasks) * attempts_max * run_max_ms * US_PER_MS
        });
        Some(work_per_job_us.sum())
    }

    /// The time until the last cordoned node is due for the health check that lifts its cordon.
    fn longest_cordon_wait_us(&self) -> Micros {
        let Some(member_index) = self.most_advanced_member_index() else { return 0 };
        let state = &self.members[member_index].state;
        let cordons = state.nodes.iter().filter_map(|(_, node)| node.cordon_details.as_ref());
        let last_check_at_ms = cordons.map(|cordon| cordon.check_at_ms).max().unwrap_or(0);
        let wait_ms = last_check_at_ms.saturating_sub(state.now_ms());
        wait_ms.min(CORDON_DURATION_MS << CORDON_DOUBLINGS_MAX) * US_PER_MS
    }

    /// If the phase's timeout has passed, records a violation with the message `unfinished_work`.
    fn check_finish_timeout(&mut self, unfinished_work: String) {
        self.remaining_work_us =
            self.remaining_work_us.or_else(|| self.estimate_remaining_work_us());
        let timeout_us = FINISH_TIMEOUT_US + self.remaining_work_us.unwrap_or(0);
        let elapsed_us = self.now_us - self.phase_started_at_us;
        if elapsed_us <= timeout_us {
            return;
        }
        // A job may need a node that was cordoned repeatedly, and whose cordon therefore lasts for
        // hours. A second timeout then starts when that cordon is due to end. There is no third.
        let cordon_wait_us = self.cordon_wait_us.unwrap_or_else(|| self.longest_cordon_wait_us());
        self.cordon_wait_us = Some(cordon_wait_us);
        let second_timeout_start_us = timeout_us + cordon_wait_us;
        let has_second_timeout_passed = elapsed_us > second_timeout_start_us + timeout_us;
        if cordon_wait_us == 0 || has_second_timeout_passed {
            self.record_violation("all_jobs_finish", unfinished_work);
            if self.invariants.should_dump
                && let Some(member_index) = self.most_advanced_member_index()
            {
                let state = &self.members[member_index].state;
                self.invariants.dump.get_or_insert_with(|| format!("{state:#?}\n"));
            }
        }
    }

    /// Records a violated invariant. Only the first one of a run is kept.
    pub fn record_violation(&mut self, rule: &'static str, message: String) {
        if self.violation.is_none() {
            self.write_trace(|_| format!("BROKEN: {rule}: {message}"));
            self.violation = Some(Violation { rule, description: message });
        }
    }
}

/// A party's index among the coordinators, the machines or the clients.
fn index_of(party: Party) -> usize {
    let (Party::Member(index) | Party::Machine(index) | Party::Client(index)) = party;
    index
}

/// A clock whose rate is off by up to 0.1%, the most that the lease protocol allows.
fn draw_clock(rng: &mut Rng, has_max_drift: bool) -> Clock {
    let drift_ppm =
        if has_max_drift { rng.pick(&[-1_000, 1_000]) } else { rng.below(2_001) as i64 - 1_000 };
    let booted_at_us = 0;
    Clock::new(booted_at_us, drift_ppm)
}

/// The initial voters, followed by the coordinators that can be added later.
fn create_members(scenario: &Scenario, rng: &mut Rng) -> Vec<Member> {
    let voters: Vec<MemberId> = (1..=scenario.initial_voter_count as u64).map(MemberId).collect();
    let members = (1..=(scenario.initial_voter_count + scenario.extra_coordinator_count) as u64)
        .map(|id| {
            let has_max_drift = id.is_multiple_of(2);
            let mut member = Member::new(MemberId(id), &voters, draw_clock(rng, has_max_drift));
            member.is_in_cluster = id <= scenario.initial_voter_count as u64;
            member
        });
    members.collect()
}

/// Creates machines that differ in their GPUs and agent versions. Records those with an older agent
/// in `truth`.
fn create_machines(scenario: &Scenario, rng: &mut Rng, truth: &mut GroundTruth) -> Vec<Machine> {
    let cpu_count = 8;
    let mut machines = Vec::new();
    for index in 0..scenario.machine_count {
        let model = if index % 3 == 2 { "a100" } else { "h100" };
        let gpus = if index % 4 == 3 { Vec::new() } else { vec![model; 4] };
        let has_max_drift = index.is_multiple_of(2);
        let mut machine = Machine::new(index, draw_clock(rng, has_max_drift), cpu_count, gpus);
        // The H100 machines have the current agent, and are enough for every gang.
        machine.has_old_agent = model == "a100";
        machine.supports_managed_checkpoints = scenario.has_managed_checkpoints;
        if machine.has_old_agent {
            truth.old_agent_machines.insert(index);
        }
        machines.push(machine);
    }
    machines
}

/// The workload whose task run times suit the scenario's faults.
fn create_workload(scenario: &Scenario) -> Workload {
    let workload = Workload::new(scenario.seed);
    if scenario.stresses_leases {
        workload.for_lease_stress()
    } else if scenario.should_grow {
        workload.for_cluster_growth()
    } else if scenario.outage_max_ms >= 60_000 {
        workload.with_long_tasks()
    } else {
        workload
    }
}
