//! The main simulation's world: all coordinators, machines and clients of a run, and its event
//! loop.
//!
//! "True time" is the simulator's own clock. Simulated components see only their drifting clocks.

use crate::client::Client;
use crate::clock::{Clock, MS, SECOND, Us};
use crate::coverage::Coverage;
use crate::event_queue::EventQueue;
use crate::ground_truth::GroundTruth;
use crate::invariants::{self, Checks, Violation};
use crate::machine::Machine;
use crate::member::Member;
use crate::message::{Event, Fault, Message, Party};
use crate::net::Net;
use crate::rng::Rng;
use crate::scenario::{FAULTS_MIN, Scenario};
use crate::workload::Workload;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use yard_common::id::{JobId, MemberId, RequestId};
use yard_core::command::{Actor, Command};
use yard_core::lease::Renewal;

/// The true time within which the jobs must finish in each phase after the last fault, in addition
/// to the run time of their tasks.
const PATIENCE_US: Us = 2_400 * SECOND;

/// The true time after which faults stop, even if the run has not reached its command target.
const FAULTY_US: Us = 150 * SECOND;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Clients send requests, and faults are injected.
    Busy,
    /// Faults have stopped. Clients keep submitting, and the earlier jobs must finish nevertheless.
    Healing,
    /// Clients have stopped too, and all jobs must finish.
    Closing,
    /// All jobs have finished.
    Over,
}

/// The counters of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Applied commands, each counted once for the whole cluster.
    pub commands: u64,
    /// Tasks that reached a terminal state.
    pub tasks_ended: u64,
    /// Faults of all kinds.
    pub faults: u64,
    /// Times that a coordinator became the leader.
    pub leaders: u64,
    /// Snapshots of all coordinators.
    pub snapshots: u64,
    /// Events taken from the event queue.
    pub events: u64,
    /// Job inputs that machines had to copy.
    pub copied_gib: u64,
    /// Job inputs that machines already had in their caches.
    pub found_gib: u64,
}

/// The whole state of a run.
#[derive(Debug)]
pub struct World {
    /// The true time.
    pub now_us: Us,
    /// The scheduled events.
    pub event_queue: EventQueue<Event>,
    /// Randomness for the network, disks and processes.
    pub rng: Rng,
    /// Randomness for fault injection.
    pub rng_faults: Rng,
    /// For a fault that elects two leaders: the indexes of a candidate, and of the coordinator that
    /// campaigns, unaware of it, once the candidate has won.
    pub rivals: Option<(usize, usize)>,
    /// The run's random parameters.
    pub scenario: Scenario,
    /// The run's current phase.
    pub phase: Phase,
    /// All coordinators, including those that are not added yet or were removed.
    pub members: Vec<Member>,
    /// The index of a coordinator that is being added, and of the one that it replaces, if any.
    pub replacement: Option<(usize, Option<usize>)>,
    /// The machines. A machine's index is also its node id.
    pub machines: Vec<Machine>,
    /// The users and the operator.
    pub clients: Vec<Client>,
    /// Generates the clients' commands.
    pub workload: Workload,
    /// The jobs whose ids clients have received, with the lengths of their arrays.
    pub known: Vec<(JobId, Option<u32>)>,
    /// Every request that clients have made.
    pub requests: BTreeMap<(Actor, RequestId), Command>,
    /// The network between all parties.
    pub net: Net,
    /// The facts about the machines, independent of any reports.
    pub truth: GroundTruth,
    /// The invariant checkers.
    pub checks: Checks,
    /// The first invariant that was violated.
    pub violation: Option<Violation>,
    /// The highest log index that any coordinator has applied.
    pub seen_index: u64,
    /// Each coordinator's start count when a leader last stamped an entry with the cluster's time;
    /// 0 if the coordinator was down, or its cluster time was far behind.
    pub lives_stamped: Vec<u32>,
    /// The number of control streams that agents have opened, and so the id of the latest.
    pub streams: u64,
    /// The number of sessions that leaders have opened.
    pub sessions_opened: u64,
    /// The run's counters.
    pub stats: Stats,
    /// The coverage points that the run has reached.
    pub coverage: Coverage,
    /// The event trace, if tracing was requested.
    pub trace: Option<String>,
    phase_us: Us,
    /// An upper limit on the run time of the unfinished tasks. It is computed once per phase, as
    /// soon as a coordinator is up to date.
    work_us: Option<Us>,
    /// The value of `highest_applied_index` at the last audit of the state.
    last_audit_index: u64,
    last_audit_at_us: Us,
    /// The id of the first job that is submitted after the last fault.
    pub first_after: JobId,
    /// Since when everything has been finished, in the closing phase.
    quiet_us: Option<Us>,
}

impl World {
    /// Creates the world of a seed, with nothing running yet.
    #[must_use]
    pub fn new(seed: u64, should_trace: bool) -> World {
        let scenario = Scenario::new(seed);
        let mut rng = Rng::new(seed, 2);
        let members = create_members(&scenario, &mut rng);
        let mut truth = GroundTruth::new(seed);
        let machines = create_machines(&scenario, &mut rng, &mut truth);
        // Client 0 is the operator. The last two clients share one user.
        let clients: Vec<_> =
            (0..scenario.clients as u32).map(|index| Client::new(index.min(2))).collect();
        World {
            now_us: 0,
            event_queue: EventQueue::default(),
            rng_faults: Rng::new(seed, 3),
            rivals: None,
            phase: Phase::Busy,
            replacement: None,
            net: Net::new(members.len(), machines.len(), clients.len()),
            members,
            machines,
            clients,
            workload: create_workload(&scenario),
            known: Vec::new(),
            requests: BTreeMap::new(),
            truth,
            checks: invariants::all(),
            violation: None,
            seen_index: 0,
            lives_stamped: Vec::new(),
            streams: 0,
            sessions_opened: 0,
            stats: Stats::default(),
            coverage: Coverage::default(),
            trace: should_trace.then(String::new),
            phase_us: 0,
            work_us: None,
            last_audit_index: 0,
            last_audit_at_us: 0,
            first_after: JobId(0),
            quiet_us: None,
            rng,
            scenario,
        }
    }

    /// Runs the simulation to its end, or to the first violated invariant.
    pub fn run(&mut self) {
        for member_index in 0..self.members.len() {
            if self.members[member_index].enrolled {
                self.start_member(member_index);
            }
        }
        for machine_index in 0..self.machines.len() {
            self.boot_machine(machine_index);
        }
        for client_index in 0..self.clients.len() {
            self.after(2 * SECOND, Event::Client { client: client_index, nth: 0 });
        }
        self.after(3 * SECOND, Event::Fault(Fault::Next));
        self.after(SECOND, Event::Oversee);
        while self.phase != Phase::Over && self.violation.is_none() {
            let Some((at_us, event)) = self.event_queue.pop() else { break };
            self.now_us = at_us;
            self.truth.now_us = at_us;
            self.stats.events += 1;
            self.happen(event);
        }
    }

    /// Schedules an event.
    pub fn after(&mut self, delay_us: Us, event: Event) {
        self.event_queue.at(self.now_us + delay_us, event);
    }

    /// Appends a line to the trace. `format_line` is called only if tracing is on.
    pub fn note(&mut self, format_line: impl FnOnce(&World) -> String) {
        if self.trace.is_some() {
            let text = format_line(self);
            let now_us = self.now_us;
            if let Some(trace) = &mut self.trace {
                let _ = writeln!(trace, "{:>12.3} ms  {text}", now_us as f64 / 1_000.0);
            }
        }
    }

    /// Records that the run has reached a coverage point.
    pub fn reached(&mut self, point: &'static str) {
        self.coverage.reach(point);
        self.note(|_| format!("reached: {point}"));
    }

    fn happen(&mut self, event: Event) {
        // A coordinator's events are dropped if it has stopped or restarted since.
        let is_same_process = |member_index: usize, start_count: u32| {
            let member = &self.members[member_index];
            member.up && member.life == start_count
        };
        match event {
            Event::Arrive { from, to, message } => self.on_arrive(from, to, *message),
            Event::Synced { member: member_index, life: start_count, done: write } => {
                if is_same_process(member_index, start_count) {
                    self.on_synced(member_index, *write);
                }
            }
            Event::Election { member: member_index, life: start_count } => {
                if is_same_process(member_index, start_count) {
                    self.on_election(member_index);
                }
            }
            Event::Lead { member: member_index, life: start_count, leader, what: work } => {
                if is_same_process(member_index, start_count) {
                    self.on_lead(member_index, leader, work);
                }
            }
            Event::Agent { .. }
            | Event::Deadline { .. }
            | Event::Shim { .. }
            | Event::ShimSaid { .. } => self.happen_on_machine(event),
            Event::Client { client: client_index, nth: timer_generation } => {
                self.on_client(client_index, timer_generation)
            }
            Event::Fault(fault) => {
                self.on_fault(fault);
                self.look_at_harm();
            }
            Event::Oversee => self.oversee(),
        }
    }

    fn happen_on_machine(&mut self, event: Event) {
        let machine_index = match &event {
            Event::Agent { machine: machine_index, .. }
            | Event::Deadline { machine: machine_index, .. }
            | Event::Shim { machine: machine_index, .. }
            | Event::ShimSaid { machine: machine_index, .. } => *machine_index,
            Event::Arrive { .. }
            | Event::Synced { .. }
            | Event::Election { .. }
            | Event::Lead { .. }
            | Event::Client { .. }
            | Event::Fault(_)
            | Event::Oversee => return,
        };
        // A frozen machine takes the event out of the option, and handles it when it thaws.
        let mut event = Some(event);
        if !self.machine_runs(machine_index, &mut event) {
            return;
        }
        let machine = &self.machines[machine_index];
        let is_same_agent =
            |start_count: u32| machine.agent.is_some() && machine.agent_life == start_count;
        match event {
            Some(Event::Agent { life: start_count, what: work, .. })
                if is_same_agent(start_count) =>
            {
                self.on_agent(machine_index, work)
            }
            Some(Event::ShimSaid { life: start_count, id, event, .. })
                if is_same_agent(start_count) =>
            {
                self.agent_step(machine_index, yard_core::agent::Input::Shim(id, event));
            }
            Some(Event::Deadline { boot: boot_count, .. }) if machine.boot == boot_count => {
                self.look_at_deadlines(machine_index);
            }
            Some(Event::Shim {
                boot: boot_count, id, nth: shim_generation, what: work, ..
            }) if machine.boot == boot_count => {
                self.on_shim(machine_index, id, shim_generation, work);
            }
            Some(_) | None => {}
        }
    }

    /// Delivers a message to a coordinator.
    pub fn member_hears(&mut self, member_index: usize, from: Party, message: Message) {
        let sender_index = index_of(from);
        self.learn_cluster_time(member_index, from);
        match message {
            Message::VoteAsk { candidate, last: last_position } => {
                self.on_vote_ask(member_index, from, candidate, last_position)
            }
            Message::VoteSay { candidate, granted: is_granted, vote } => {
                let member = &mut self.members[member_index];
                member.term_seen = member.term_seen.max(vote.term);
                self.on_vote_say(member_index, sender_index, candidate, is_granted);
            }
            Message::Append {
                leader,
                previous: previous_position,
                entries,
                commit: commit_index,
            } => {
                self.on_append(
                    member_index,
                    from,
                    leader,
                    previous_position,
                    &entries,
                    commit_index,
                );
            }
            Message::Install { leader, snapshot, .. } => {
                self.on_install(member_index, leader, &snapshot)
            }
            Message::AppendSay { ok: is_success, index, vote, leader } => {
                let is_for_current_leader = self.members[member_index]
                    .lead()
                    .is_some_and(|leadership| leadership.id == leader);
                if is_for_current_leader || vote > leader {
                    self.on_append_say(member_index, sender_index, is_success, index, vote);
                }
            }
            Message::Renew(renewal) => self.on_lease_renewal(member_index, from, &renewal),
            Message::Sweep { leader, asks: promise_requests } => {
                self.on_sweep(member_index, from, leader, &promise_requests)
            }
            Message::Swept { leader, member, silent: heartbeat_ages_ms, said: votes } => {
                self.on_swept(member_index, leader, member, heartbeat_ages_ms, &votes);
            }
            Message::Ask { request, actor, command } => {
                self.on_ask(member_index, sender_index, request, actor, &command);
            }
            Message::Hello(hello) => self.on_hello(member_index, sender_index, &hello),
            Message::Reports { stream: stream_id, nth: batch_number, reports } => {
                self.on_reports(member_index, sender_index, stream_id, batch_number, reports);
            }
            Message::Forward { commands } => self.on_forward(member_index, commands),
            Message::Away { stream: stream_id, for_ms: duration_ms, ends: ends_window } => {
                self.on_away(member_index, sender_index, stream_id, duration_ms, ends_window);
            }
            Message::Ack(_)
            | Message::Refuse(_)
            | Message::Answer { .. }
            | Message::Opened { .. }
            | Message::Welcome { .. }
            | Message::Goodbye { .. }
            | Message::Granted { .. }
            | Message::AskArbiter { .. }
            | Message::Vouch { .. }
            | Message::Reported { .. } => {}
        }
    }

    /// Passes the sender's cluster time to a coordinator, if the sender is a coordinator too: every
    /// message between them carries it.
    fn learn_cluster_time(&mut self, member_index: usize, from: Party) {
        let Party::Member(sender_index) = from else { return };
        let cluster_ms = self.members[sender_index].cluster_ms(self.now_us);
        let local_ms = self.members[member_index].local_ms(self.now_us);
        self.members[member_index].time.learn(cluster_ms, local_ms);
    }

    /// Lets a coordinator's lease grantor acknowledge or refuse a node's renewal.
    fn on_lease_renewal(&mut self, member_index: usize, from: Party, renewal: &Renewal) {
        let member = &mut self.members[member_index];
        let local_ms = member.local_ms(self.now_us);
        let response = match member.grantor.on_renewal(renewal, local_ms) {
            Ok(ack) => Message::Ack(ack),
            Err(refusal) => Message::Refuse(refusal),
        };
        if let Message::Refuse(refusal) = &response {
            let text = format!("member {member_index} refuses {}: {refusal:?}", renewal.node);
            self.note(|_| text);
        }
        self.send(Party::Member(member_index), from, response);
    }

    /// Delivers a message to a machine's agent. A machine that is frozen or off drops it.
    pub fn machine_hears(&mut self, machine_index: usize, from: Party, message: Message) {
        if self.machines[machine_index].power != crate::machine::Power::On {
            return;
        }
        if let (Message::Ack(_) | Message::Refuse(_), Party::Member(sender_index)) =
            (&message, from)
        {
            self.note_answer(machine_index, sender_index);
        }
        let sender_index = index_of(from);
        match message {
            Message::Ack(ack) => self.on_ack(machine_index, &ack),
            Message::AskArbiter { question, sent_ms: sent_at_ms } => {
                self.on_question(machine_index, sender_index, question, sent_at_ms)
            }
            Message::Vouch { sent_ms: sent_at_ms } => {
                self.on_vouch(machine_index, sender_index, sent_at_ms)
            }
            Message::Opened { stream: stream_id, session: session_id } => {
                self.on_opened(machine_index, stream_id, session_id)
            }
            Message::Welcome {
                stream: stream_id,
                heard: last_committed_report,
                terms,
                desired,
            } => {
                terms.iter().for_each(|terms| self.on_terms(machine_index, terms));
                self.on_welcome(
                    machine_index,
                    stream_id,
                    last_committed_report,
                    desired.as_deref(),
                );
            }
            Message::Goodbye { stream: stream_id, hint: leader_hint } => {
                self.on_goodbye(machine_index, stream_id, leader_hint)
            }
            Message::Reported { stream: stream_id, upto: last_sequence } => {
                self.on_reported(machine_index, stream_id, last_sequence)
            }
            Message::Granted { stream: stream_id, for_ms: duration_ms } => {
                self.on_granted(machine_index, stream_id, duration_ms)
            }
            _ => {}
        }
    }

    /// The index of the running coordinator that has applied the most entries.
    #[must_use]
    pub fn latest_member(&self) -> Option<usize> {
        let running_members = self.members.iter().enumerate().filter(|(_, member)| member.up);
        running_members
            .max_by_key(|(_, member)| member.applied.index)
            .map(|(member_index, _)| member_index)
    }

    /// Audits the state and advances the run's phase. Runs once or twice per simulated second.
    fn oversee(&mut self) {
        self.look_at_harm();
        // While nothing is applied, an occasional audit is enough.
        let has_new_entries = self.last_audit_index != self.seen_index;
        if has_new_entries || self.now_us >= self.last_audit_at_us + 20 * SECOND {
            self.last_audit_index = self.seen_index;
            self.last_audit_at_us = self.now_us;
            self.audit();
        }
        match self.phase {
            Phase::Busy => {
                self.grow();
                let has_enough_commands = self.stats.commands >= self.scenario.commands;
                let is_overdue = self.now_us > FAULTY_US;
                if (has_enough_commands || is_overdue) && self.stats.faults >= FAULTS_MIN {
                    let last_job = self.truth.jobs.last_key_value();
                    self.first_after = last_job.map_or(JobId(0), |(id, _)| JobId(id.0 + 1));
                    self.begin(Phase::Healing);
                    self.heal();
                }
            }
            Phase::Healing => {
                // Faults that were scheduled during the busy phase may have occurred since.
                self.heal();
                match self.unfinished_before() {
                    Some(unfinished_work) => self.wait_for(unfinished_work),
                    None => self.begin(Phase::Closing),
                }
            }
            Phase::Closing => {
                self.heal();
                if let Some(unfinished_work) = self.unfinished() {
                    self.quiet_us = None;
                    self.wait_for(unfinished_work);
                } else if *self.quiet_us.get_or_insert(self.now_us) + 3 * SECOND <= self.now_us {
                    self.finish();
                    self.phase = Phase::Over;
                }
            }
            Phase::Over => {}
        }
        let wait_us = if self.phase == Phase::Busy { SECOND } else { 500 * MS };
        self.after(wait_us, Event::Oversee);
    }

    fn begin(&mut self, phase: Phase) {
        self.phase = phase;
        self.phase_us = self.now_us;
        self.work_us = None;
        self.note(|_| format!("{phase:?} begins"));
    }

    /// An upper limit on the run time of the unfinished tasks: quotas may force them to run one
    /// after another, and each may use all its user retries. `None` if no running coordinator has
    /// applied all committed entries yet, as when all were down at the end of the last fault.
    fn work_left_us(&self) -> Option<Us> {
        let member_index = self.latest_member()?;
        if self.members[member_index].applied.index < self.seen_index {
            return None;
        }
        let work_per_job_us = self.members[member_index].state.jobs.iter().map(|(id, job)| {
            let unfinished_tasks = job.tasks.range().len - job.tasks.counts().ended();
            let attempts_max = 1 + u64::from(job.plan.retry.user);
            let run_range_ms = self.truth.jobs.get(&id).map(|job_truth| job_truth.behaviour.run_ms);
            let (_, run_max_ms) = run_range_ms.unwrap_or_default();
            u64::from(unfinished_tasks) * attempts_max * run_max_ms * MS
        });
        Some(work_per_job_us.sum())
    }

    /// Records a violation if the phase's timeout has passed. `unfinished_work` is its message.
    fn wait_for(&mut self, unfinished_work: String) {
        self.work_us = self.work_us.or_else(|| self.work_left_us());
        if self.now_us > self.phase_us + PATIENCE_US + self.work_us.unwrap_or(0) {
            self.break_rule("every_job_ends", unfinished_work);
        }
    }

    /// Records a violated invariant. Only the first one of a run is kept.
    pub fn break_rule(&mut self, rule: &'static str, message: String) {
        if self.violation.is_none() {
            self.note(|_| format!("BROKEN: {rule}: {message}"));
            self.violation = Some(Violation { rule, what: message });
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
    Clock::new(0, drift_ppm)
}

/// The initial voters, followed by the coordinators that can be added later.
fn create_members(scenario: &Scenario, rng: &mut Rng) -> Vec<Member> {
    let voters: Vec<MemberId> = (1..=scenario.voters as u64).map(MemberId).collect();
    let members = (1..=(scenario.voters + scenario.spares) as u64).map(|id| {
        let has_max_drift = id.is_multiple_of(2);
        let mut member = Member::new(MemberId(id), &voters, draw_clock(rng, has_max_drift));
        member.enrolled = id <= scenario.voters as u64;
        member
    });
    members.collect()
}

/// Machines with different GPUs and agent versions. Records those with an older agent in `truth`.
fn create_machines(scenario: &Scenario, rng: &mut Rng, truth: &mut GroundTruth) -> Vec<Machine> {
    let cpu_count = 8;
    let mut machines = Vec::new();
    for index in 0..scenario.machines {
        let model = if index % 3 == 2 { "a100" } else { "h100" };
        let gpus = if index % 4 == 3 { Vec::new() } else { vec![model; 4] };
        let has_max_drift = index.is_multiple_of(2);
        let mut machine = Machine::new(index, draw_clock(rng, has_max_drift), cpu_count, gpus);
        // The H100 machines have the current agent, and are enough for every gang.
        machine.is_older = model == "a100";
        if machine.is_older {
            truth.older.insert(index);
        }
        machines.push(machine);
    }
    machines
}

/// The workload whose task run times suit the scenario's faults.
fn create_workload(scenario: &Scenario) -> Workload {
    let workload = Workload::new(scenario.seed);
    if scenario.lease_trouble {
        workload.about_leases()
    } else if scenario.grows {
        workload.about_growth()
    } else if scenario.outage_ms >= 60_000 {
        workload.with_long_tasks()
    } else {
        workload
    }
}
