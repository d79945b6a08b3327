//! The simulated agent daemon around the real automaton: its lease, its control stream to the
//! leader, its disk, and its calls to shims.

use crate::clock::{MS, Us};
use crate::machine::Power;
use crate::message::{AgentWork, Event, Hello, Message, Party};
use crate::relay::Route;
use crate::world::World;
use std::rc::Rc;
use yard_common::id::{BootId, LeaseId, NodeId, Sequence};
use yard_common::state::AssignmentState;
use yard_core::agent::{Action, Agent, AssignmentId, Change, Desired, Found, Input, Order};
use yard_core::command::Inventory;
use yard_core::lease::{Ack, LeaseTimes, Poll, Receipt};
use yard_core::lease::{LeaseHolder, LeaseState};
use yard_core::stall::StallReport;

/// The interval between lease renewals.
const RENEW_US: Us = 750 * MS;
/// The interval between hellos, which are the heartbeats of the control stream.
const HELLO_US: Us = 800 * MS;
/// How long an agent waits for a message from the leader before it tries the next coordinator.
const STREAM_US: Us = 2_500 * MS;

/// A running agent daemon. A crash discards all of this state.
#[derive(Debug)]
pub struct AgentHost {
    /// The real decision logic from `yard-core`.
    pub agent: Agent,
    /// The inventory that the agent reports to the leader.
    pub inventory: Rc<Inventory>,
    /// The agent's side of the lease.
    pub holder: LeaseHolder,
    /// The latest poll of the node's arbiters.
    pub poll: Option<Poll>,
    /// The receipt for the latest arbiter terms, which each hello carries to the leader.
    pub receipt: Option<Receipt>,
    /// The index of the coordinator to which the control stream leads.
    target: usize,
    /// Identifies the current control stream. Unique within a run.
    stream: u64,
    /// Whether the leader has accepted the current stream.
    connected: bool,
    /// When the timeout of the stream last restarted, normally at a message from the leader.
    heard_us: Us,
    /// The route to each coordinator, by its index.
    pub ways: Vec<Route>,
    /// The number of the next batch of reports on the current stream.
    nth: u64,
    /// An injected fault: the agent crashes after this many more actions.
    pub crash_in: Option<u64>,
    /// An injected fault: whether the next flush fails.
    pub flush_fails: bool,
    /// The maintenance window that the agent has requested on the current stream.
    pub leaves: Option<PendingMaintenance>,
}

/// A request for a maintenance window that the leader has not granted yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingMaintenance {
    /// When the request was sent, by the machine's boot clock.
    pub requested_at_ms: u64,
    /// The requested length of the window.
    pub duration_ms: u64,
}

impl AgentHost {
    /// Whether the leader has accepted the current stream.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// The id of the current stream, and the coordinator to which it leads.
    #[must_use]
    pub fn connection(&self) -> (u64, Party) {
        (self.stream, Party::Member(self.target))
    }

    fn new_stream(&mut self, stream_id: u64) {
        self.stream = stream_id;
        self.connected = false;
        self.nth = 0;
        self.leaves = None;
    }
}

impl World {
    /// Starts a machine's agent, which adopts the shims there. Does nothing unless the machine is
    /// running and has no agent.
    pub fn start_agent(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        if machine.power != Power::On || machine.agent.is_some() {
            return;
        }
        machine.agent_life += 1;
        machine.away_until_us = 0;
        for change in std::mem::take(&mut machine.noted) {
            machine.disk.apply(change);
        }
        machine.disk.begin();
        let persisted = machine.disk.clone();
        let boot = BootId::from_u128(u128::from(machine.boot));
        let mut found_shims: Vec<_> =
            machine.shims.iter().map(|(id, shim)| shim.found(*id)).collect();
        // An assignment whose shim was about to be created has a directory, but no shim record.
        found_shims.extend(persisted.records.values().filter_map(|record| {
            let should_have_shim = persisted.boot == boot
                && record.order > Order::Nothing
                && record.is_live()
                && record.stop.is_none()
                && !machine.shims.contains_key(&record.id());
            should_have_shim.then(|| not_made(record.id()))
        }));
        let now_ms = machine.clock.now_ms(now_us);
        let lease_id = persisted.lease.max(LeaseId(1));
        let (agent, actions) = Agent::restore(persisted, boot, found_shims, machine.lease, now_ms);
        let target_member_index = self.rng.below(self.members.len() as u64) as usize;
        self.streams += 1;
        let inventory = Rc::new(machine.inventory());
        self.machines[machine_index].agent = Some(AgentHost {
            agent,
            inventory,
            holder: LeaseHolder::new(NodeId(machine_index as u32), lease_id, LeaseTimes::DEFAULT),
            poll: None,
            receipt: None,
            target: target_member_index,
            stream: self.streams,
            connected: false,
            heard_us: now_us,
            ways: vec![Route::new(now_us); self.members.len()],
            nth: 0,
            crash_in: None,
            flush_fails: false,
            leaves: None,
        });
        self.note(|_| format!("agent {machine_index} starts"));
        self.release_delayed_hello(machine_index);
        self.perform(machine_index, actions);
        self.start_agent_work(machine_index);
    }

    /// Crashes an agent, and schedules its restart. Its shims keep running.
    pub fn crash_agent(&mut self, machine_index: usize) {
        if self.machines[machine_index].agent.take().is_some() {
            self.note(|_| format!("agent {machine_index} dies"));
            self.truth.broke(machine_index, self.now_us);
            self.look_at_harm();
            let wait_us = self.rng.magnitude(50, 20_000) * MS;
            self.after(wait_us, Event::Fault(crate::message::Fault::AgentUp(machine_index)));
        }
    }

    /// Handles a timer of an agent, and schedules the next one if it is periodic.
    pub fn on_agent(&mut self, machine_index: usize, work: AgentWork) {
        let start_count = self.machines[machine_index].agent_life;
        let next_timer = Event::Agent { machine: machine_index, life: start_count, what: work };
        match work {
            AgentWork::Renew => {
                self.renew(machine_index);
                self.poll_arbiters(machine_index);
                self.after(RENEW_US, next_timer);
            }
            AgentWork::Hello => {
                self.say_hello(machine_index);
                self.after(HELLO_US, next_timer);
            }
            AgentWork::Tick => self.agent_step(machine_index, Input::Tick),
        }
    }

    /// Sends a lease renewal to every coordinator.
    fn renew(&mut self, machine_index: usize) {
        self.find_ways(machine_index);
        let now_ms = self.machines[machine_index].clock.now_ms(self.now_us);
        let Some(host) = &mut self.machines[machine_index].agent else { return };
        let renewal = host.holder.renewal(now_ms);
        for member_index in 0..self.members.len() {
            if self.members[member_index].enrolled {
                self.send(
                    Party::Machine(machine_index),
                    Party::Member(member_index),
                    Message::Renew(renewal),
                );
            }
        }
    }

    /// Handles a coordinator's acknowledgment of a lease renewal.
    pub fn on_ack(&mut self, machine_index: usize, ack: &Ack) {
        let now_ms = self.machines[machine_index].clock.now_ms(self.now_us);
        let Some(host) = &mut self.machines[machine_index].agent else { return };
        if host.holder.on_ack(ack, now_ms) {
            let deadlines = host.holder.deadlines();
            self.truth.answered(machine_index, ack);
            self.hold_lease(machine_index, deadlines);
        }
    }

    /// Sends a hello, on a new stream to the next coordinator if the current stream has timed out.
    /// Then does the agent's other periodic work.
    fn say_hello(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let member_count = self.members.len();
        let Some(host) = &mut self.machines[machine_index].agent else { return };
        if now_us > host.heard_us + STREAM_US {
            self.streams += 1;
            host.new_stream(self.streams);
            host.target = (host.target + 1) % member_count;
            // The new stream times out after only one hello interval, so that the search for the
            // leader is fast.
            host.heard_us = now_us - STREAM_US + HELLO_US;
        }
        self.send_hello(machine_index, None);
        self.say_back(machine_index);
        self.check_machine(machine_index);
        self.fall_silent(machine_index);
        self.report_checkpoints(machine_index);
        self.report_progress(machine_index);
    }

    /// The hello that a machine's agent would send now, and its recipient.
    pub(crate) fn hello(&self, machine_index: usize) -> Option<(Party, Hello)> {
        let machine = &self.machines[machine_index];
        let host = machine.agent.as_ref()?;
        let held_lease = match host.holder.state(machine.clock.now_ms(self.now_us)) {
            LeaseState::Held { .. } => Some(host.holder.lease()),
            LeaseState::Expired => None,
        };
        let hello = Hello {
            sent: host.nth,
            stream: host.stream,
            confirms: None,
            inventory: Rc::clone(&host.inventory),
            fence: host.agent.kept().fence,
            held: held_lease,
            kept: machine.kept.clone(),
            receipt: host.receipt.clone(),
        };
        Some((Party::Member(host.target), hello))
    }

    fn send_hello(&mut self, machine_index: usize, confirmed_session_id: Option<u64>) {
        let Some((recipient, hello)) = self.hello(machine_index) else { return };
        self.send(
            Party::Machine(machine_index),
            recipient,
            Message::Hello(Box::new(Hello { confirms: confirmed_session_id, ..hello })),
        );
    }

    /// Sends the second message of a stream that the leader has opened. Real agents send it on
    /// every stream; here the leader asks for it only after a reboot, when it has an effect.
    pub fn on_opened(&mut self, machine_index: usize, stream_id: u64, session_id: u64) {
        let Some(host) =
            self.machines[machine_index].agent.as_mut().filter(|host| host.stream == stream_id)
        else {
            return;
        };
        host.heard_us = self.now_us;
        self.send_hello(machine_index, Some(session_id));
    }

    /// Occasionally reports to the automaton that a running assignment has stalled, or has resumed.
    /// Some of these reports are stale: they name the previous task of the chain.
    fn fall_silent(&mut self, machine_index: usize) {
        let Some(host) = &self.machines[machine_index].agent else { return };
        let records = host.agent.kept().records.values();
        let running_assignments: Vec<_> = records
            .filter(|record| record.state == AssignmentState::Running)
            .map(|record| (record.id(), record.ended, record.silent))
            .collect();
        if running_assignments.is_empty() || !self.rng.chance(100) {
            return;
        }
        let (id, ended_count, is_stalled) = self.rng.pick(&running_assignments);
        let is_stale = self.rng.chance(100);
        let position = ended_count.saturating_sub(u32::from(is_stale));
        let stall_report = if is_stalled {
            StallReport::Active
        } else {
            StallReport::Silent(self.rng.magnitude(100, 5_000))
        };
        self.agent_step(machine_index, Input::Silence { id, position, news: stall_report });
    }

    /// Handles the leader's answer to a hello, or a desired set that the leader has pushed.
    pub fn on_welcome(
        &mut self,
        machine_index: usize,
        stream_id: u64,
        last_committed_report: Sequence,
        desired: Option<&Desired>,
    ) {
        let now_us = self.now_us;
        let Some(host) =
            self.machines[machine_index].agent.as_mut().filter(|host| host.stream == stream_id)
        else {
            return;
        };
        host.heard_us = now_us;
        let is_first_welcome = !host.connected;
        host.connected = true;
        if is_first_welcome {
            self.agent_step(machine_index, Input::Connected(last_committed_report));
        }
        let Some(desired) = desired else { return };
        desired.check().expect("the state mints sets within their bounds");
        let lease_id = desired.lease;
        let health_checks = &mut self.machines[machine_index].checks;
        health_checks.requested_number = health_checks.requested_number.max(desired.check);
        // The step above may have reset the agent's state and restarted it, with another stream.
        let is_same_stream = |host: &&mut AgentHost| host.stream == stream_id;
        let Some(host) = self.machines[machine_index].agent.as_mut().filter(is_same_stream) else {
            return;
        };
        let is_newer_set = desired.fence > host.agent.kept().fence;
        self.agent_step(machine_index, Input::Desired(desired.clone()));
        let Some(host) = self.machines[machine_index].agent.as_mut().filter(|_| is_newer_set)
        else {
            return;
        };
        if lease_id > host.holder.lease() {
            host.holder.succeed(lease_id, LeaseTimes::DEFAULT);
            let deadlines = host.holder.deadlines();
            self.hold_lease(machine_index, deadlines);
            self.renew(machine_index);
            self.reached("node went over to a new lease");
        }
    }

    /// Handles the closing of the control stream: the next one leads to the hinted leader, or else
    /// to the next coordinator.
    pub fn on_goodbye(&mut self, machine_index: usize, stream_id: u64, leader_hint: Option<usize>) {
        let now_us = self.now_us;
        let member_count = self.members.len();
        let Some(host) =
            self.machines[machine_index].agent.as_mut().filter(|host| host.stream == stream_id)
        else {
            return;
        };
        self.streams += 1;
        host.new_stream(self.streams);
        host.target = leader_hint.unwrap_or((host.target + 1) % member_count);
        host.heard_us = now_us;
    }

    /// Handles the leader's confirmation that the reports up to `last_sequence` are committed.
    pub fn on_reported(&mut self, machine_index: usize, stream_id: u64, last_sequence: Sequence) {
        let is_same_stream = |host: &&AgentHost| host.stream == stream_id;
        if self.machines[machine_index].agent.as_ref().filter(is_same_stream).is_some() {
            self.agent_step(machine_index, Input::Acknowledged(last_sequence));
        }
    }

    /// Passes an input to an agent's automaton, and performs the resulting actions.
    pub fn agent_step(&mut self, machine_index: usize, input: Input) {
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.now_ms(self.now_us);
        if machine.power != Power::On {
            return;
        }
        let Some(host) = &mut machine.agent else { return };
        let actions = host.agent.step(input, now_ms);
        self.perform(machine_index, actions);
    }

    /// Performs the actions of an agent in order. The agent may crash between any two of them.
    fn perform(&mut self, machine_index: usize, actions: Vec<Action>) {
        let mut reports = Vec::new();
        for action in actions {
            if self.dies_here(machine_index, &action) {
                return;
            }
            let machine = &mut self.machines[machine_index];
            let Some(host) = &machine.agent else { return };
            match action {
                Action::Persist(changes) => {
                    if !self.persist(machine_index, changes) {
                        return;
                    }
                }
                Action::Note(changes) => self.machines[machine_index].noted.extend(changes),
                Action::Prepare(id) => {
                    let record = host.agent.kept().records.get(&id);
                    if let Some(assignment) = record.map(|record| record.assignment.clone()) {
                        self.prepare_shim(machine_index, &assignment);
                    }
                }
                Action::Start { id, len } => self.start_shim(machine_index, id, len),
                Action::Cut { id, len } => self.cut_shim(machine_index, id, len),
                Action::SignalStop(id) => self.signal_shim(machine_index, id),
                Action::Kill(id) => self.kill_shim(machine_index, id),
                Action::Release(id) => self.release_shim(machine_index, id),
                Action::Send(report) => reports.push(report),
                Action::BeginAnew(last_committed_report) => {
                    return self.begin_anew(machine_index, last_committed_report);
                }
                Action::SetTimer(due_at_ms) => {
                    let due_at_us = machine.clock.moment(due_at_ms);
                    let start_count = machine.agent_life;
                    let event = Event::Agent {
                        machine: machine_index,
                        life: start_count,
                        what: AgentWork::Tick,
                    };
                    self.event_queue.at(due_at_us.max(self.now_us), event);
                }
            }
        }
        self.tell_time_limits(machine_index);
        let Some(host) = &mut self.machines[machine_index].agent else { return };
        if !reports.is_empty() && host.connected {
            let stream_id = host.stream;
            let batch_number = host.nth;
            let recipient = Party::Member(host.target);
            host.nth += 1;
            let message = Message::Reports { stream: stream_id, nth: batch_number, reports };
            self.send(Party::Machine(machine_index), recipient, message);
        }
    }

    /// Counts down to an injected crash, and crashes the agent if it is due before this action.
    /// Returns whether the agent is down.
    fn dies_here(&mut self, machine_index: usize, action: &Action) -> bool {
        let Some(host) = &mut self.machines[machine_index].agent else { return true };
        let Some(remaining_actions) = &mut host.crash_in else { return false };
        if *remaining_actions > 0 {
            *remaining_actions -= 1;
            return false;
        }
        if matches!(action, Action::Start { .. }) {
            self.reached("agent died between writing and starting");
        }
        self.crash_agent(machine_index);
        true
    }

    /// Writes changes to the agent's disk and flushes them. Returns `false` if the flush failed,
    /// and so stopped the agent.
    fn persist(&mut self, machine_index: usize, changes: Vec<Change>) -> bool {
        let flush_fails =
            self.machines[machine_index].agent.as_ref().is_some_and(|host| host.flush_fails);
        if flush_fails && self.rng.chance(500) {
            // In half of the failures, the kernel drops the writes. In the other half they reach
            // the disk, and the next agent finds changes on which this one has not acted.
            self.machines[machine_index].noted.clear();
            self.end_at_flush(machine_index);
            return false;
        }
        let unflushed_changes = std::mem::take(&mut self.machines[machine_index].noted);
        for change in unflushed_changes.into_iter().chain(changes) {
            if let Change::Obeyed { fence, .. } = &change {
                self.observe_obeyed(machine_index, *fence);
                // The mutant: the agent obeys the set, but forgets its fence at a restart.
                if yard_core::mutant!("fence_not_persisted") {
                    continue;
                }
            }
            self.machines[machine_index].disk.apply(change);
        }
        self.keep_copy(machine_index);
        if flush_fails {
            self.end_at_flush(machine_index);
        }
        !flush_fails
    }

    /// Stops an agent whose flush has failed, before it acts on the changes.
    fn end_at_flush(&mut self, machine_index: usize) {
        self.reached("flush of an agent failed");
        self.crash_agent(machine_index);
    }
}

/// The state that a new agent finds for an assignment whose shim was never created.
fn not_made(id: AssignmentId) -> Found {
    Found {
        id,
        alive: true,
        prepared: false,
        start_given: false,
        started: 0,
        len: 0,
        endings: Vec::new(),
        failed: None,
        checkpoint: None,
        progress: None,
    }
}
