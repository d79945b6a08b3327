//! The simulated agent daemon around the real automaton: its lease, its control stream to the
//! leader, its disk, and its calls to shims.
//!
//! In the simulator, a *machine* is any node's computer, and a *member* is a coordinator.

mod copy_wait;

use self::copy_wait::CopyWait;
use crate::clock::{Micros, US_PER_MS};
use crate::machine::PowerState;
use crate::machine_faults::MachineFaultKind;
use crate::managed_checkpoints::CheckpointWorker;
use crate::message::{AgentWork, Event, Hello, Message, Party};
use crate::relay::Route;
use crate::world::World;
use std::collections::BTreeMap;
use std::rc::Rc;
use yard_common::id::{BootId, LeaseId, NodeId, Sequence};
use yard_common::state::AssignmentState;
use yard_core::agent::{
    Action, AgentAutomaton, AssignmentId, DesiredSet, Input, ObservedShim, ShimInstruction,
    StateChange,
};
use yard_core::command::Inventory;
use yard_core::lease::{ArbiterPoll, ArbiterTermsAck, LeaseTimes, RenewalAck};
use yard_core::lease::{LeaseHolder, LeaseState};
use yard_core::stall::StallReport;

/// The interval between lease renewals.
const RENEWAL_INTERVAL_US: Micros = 750 * US_PER_MS;
/// The interval between hellos. A simulated agent repeats its hello, as the heartbeat of the
/// control stream.
const HELLO_INTERVAL_US: Micros = 800 * US_PER_MS;
/// How long an agent waits for a message from the leader before it tries the next coordinator.
const STREAM_TIMEOUT_US: Micros = 2_500 * US_PER_MS;
/// The interval at which an agent advances its work for managed checkpoints.
const CHECKPOINT_INTERVAL_US: Micros = 150 * US_PER_MS;

/// A running agent daemon. A crash discards all of this state.
#[derive(Debug)]
pub struct SimulatedAgent {
    /// The real decision logic from `yard-core`.
    pub automaton: AgentAutomaton,
    /// The inventory that the agent reports to the leader.
    pub inventory: Rc<Inventory>,
    /// The agent's side of the lease.
    pub lease_holder: LeaseHolder,
    /// The latest poll of the node's arbiters.
    pub arbiter_poll: Option<ArbiterPoll>,
    /// The acknowledgment of the latest arbiter terms (see [`crate::arbiters`]), which each hello
    /// carries to the leader.
    pub arbiter_terms_ack: Option<ArbiterTermsAck>,
    /// The index of the coordinator at the other end of the control stream.
    target_member_index: usize,
    /// Identifies the current control stream. Unique within a run.
    stream_id: u64,
    /// Whether the leader has accepted the current stream.
    is_connected: bool,
    /// When the stream times out, unless the leader answers a hello or sends a desired set first.
    stream_deadline_us: Micros,
    /// The route to each coordinator, by its index: direct, or relayed by another coordinator.
    pub routes: Vec<Route>,
    /// The number of the next batch of reports on the current stream.
    next_batch_number: u64,
    /// An injected fault: the agent crashes after this many more actions.
    pub actions_until_crash: Option<u64>,
    /// An injected fault: whether the next flush fails.
    pub should_fail_flush: bool,
    /// The maintenance window that the agent has requested on the current stream.
    pub pending_maintenance: Option<PendingMaintenance>,
    /// The work for managed checkpoints, and its progress.
    pub checkpoint_worker: CheckpointWorker,
    /// The waits for copies of outputs, including finished ones.
    pub copy_waits: BTreeMap<AssignmentId, CopyWait>,
}

/// A request for a maintenance window that the leader has not granted yet. During such a window,
/// missed heartbeats do not mark the node `Lost`.
#[derive(Clone, Copy, Debug)]
pub struct PendingMaintenance {
    /// When the request was sent, by the machine's boot clock.
    pub requested_at_ms: u64,
    /// The requested length of the window.
    pub duration_ms: u64,
}

impl SimulatedAgent {
    /// Whether the leader has accepted the current stream.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// The id of the current stream, and the coordinator at its other end.
    #[must_use]
    pub fn connection(&self) -> (u64, Party) {
        (self.stream_id, Party::Member(self.target_member_index))
    }

    fn reset_stream(&mut self, stream_id: u64) {
        self.stream_id = stream_id;
        self.is_connected = false;
        self.next_batch_number = 0;
        self.pending_maintenance = None;
    }
}

impl World {
    /// Starts a machine's agent, which adopts the shims there. Does nothing unless the machine is
    /// running and has no agent.
    pub fn start_agent(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let machine = &mut self.machines[machine_index];
        if machine.power != PowerState::On || machine.agent.is_some() {
            return;
        }
        machine.agent_start_count += 1;
        machine.maintenance_ends_at_us = 0;
        // Unflushed writes survive an agent crash, so the new agent finds them on its disk.
        for change in std::mem::take(&mut machine.unflushed_changes) {
            machine.flushed_state.apply(change);
        }
        // The state on the disk may be stale, until a leader confirms that it is not.
        machine.flushed_state.mark_unconfirmed();
        let persistent_state = machine.flushed_state.clone();
        let boot_id = BootId::from_u128(u128::from(machine.boot_count));
        let mut observed_shims: Vec<_> =
            machine.shims.iter().map(|(id, shim)| shim.to_observed(*id)).collect();
        // The previous agent may have died just before it started a shim. As the real agent does,
        // use a placeholder for each such shim.
        observed_shims.extend(persistent_state.records.values().filter_map(|record| {
            let should_have_shim = persistent_state.boot == boot_id
                && record.instruction > ShimInstruction::Nothing
                && record.is_unfinished()
                && record.stop.is_none()
                && !machine.shims.contains_key(&record.id());
            should_have_shim.then(|| placeholder_shim(record.id()))
        }));
        let now_ms = machine.clock.boot_ms(now_us);
        let lease_id = persistent_state.lease.max(LeaseId(1));
        let (automaton, actions) = AgentAutomaton::recover(
            persistent_state,
            boot_id,
            observed_shims,
            machine.lease_deadlines,
            now_ms,
        );
        let target_member_index = self.rng.below(self.members.len() as u64) as usize;
        self.opened_stream_count += 1;
        let inventory = Rc::new(machine.inventory());
        self.machines[machine_index].agent = Some(SimulatedAgent {
            automaton,
            inventory,
            lease_holder: LeaseHolder::new(
                NodeId(machine_index as u32),
                lease_id,
                LeaseTimes::DEFAULT,
            ),
            arbiter_poll: None,
            arbiter_terms_ack: None,
            target_member_index,
            stream_id: self.opened_stream_count,
            is_connected: false,
            stream_deadline_us: now_us + STREAM_TIMEOUT_US,
            routes: vec![Route::new(now_us); self.members.len()],
            next_batch_number: 0,
            actions_until_crash: None,
            should_fail_flush: false,
            pending_maintenance: None,
            checkpoint_worker: CheckpointWorker::default(),
            copy_waits: BTreeMap::new(),
        });
        self.write_trace(|_| format!("agent {machine_index} starts"));
        self.schedule_delayed_hello(machine_index);
        self.perform_actions(machine_index, actions);
        self.report_reaped_shims(machine_index);
        self.start_agent_timers(machine_index);
    }

    /// Crashes an agent, and schedules its restart. Its shims keep running.
    pub fn crash_agent(&mut self, machine_index: usize) {
        if self.machines[machine_index].agent.take().is_some() {
            self.write_trace(|_| format!("agent {machine_index} dies"));
            self.ground_truth.record_fault(machine_index, self.now_us);
            self.update_machine_faults();
            let restart_delay_us = self.rng.log_uniform(50, 20_000) * US_PER_MS;
            self.schedule_after(
                restart_delay_us,
                Event::Fault(crate::message::FaultEvent::StartAgent(machine_index)),
            );
        }
    }

    /// Handles a timer of an agent, and schedules the next one if it is periodic.
    pub fn on_agent_timer(&mut self, machine_index: usize, work: AgentWork) {
        let start_count = self.machines[machine_index].agent_start_count;
        let next_timer = Event::AgentTimer { machine_index, start_count, work };
        match work {
            AgentWork::RenewLease => {
                self.renew_lease(machine_index);
                self.poll_arbiters(machine_index);
                self.schedule_after(RENEWAL_INTERVAL_US, next_timer);
            }
            AgentWork::SendHello => {
                self.on_hello_timer(machine_index);
                self.schedule_after(HELLO_INTERVAL_US, next_timer);
            }
            AgentWork::CopyCheckpoints => {
                self.advance_checkpoint_activities(machine_index);
                self.schedule_after(CHECKPOINT_INTERVAL_US, next_timer);
            }
            AgentWork::Tick => self.step_agent(machine_index, Input::Tick),
        }
    }

    /// Sends a lease renewal to every coordinator.
    fn renew_lease(&mut self, machine_index: usize) {
        self.update_routes(machine_index);
        let now_ms = self.machines[machine_index].clock.boot_ms(self.now_us);
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        let renewal = agent.lease_holder.create_renewal(now_ms);
        for member_index in 0..self.members.len() {
            if self.members[member_index].is_in_cluster {
                self.send(
                    Party::Machine(machine_index),
                    Party::Member(member_index),
                    Message::LeaseRenewal(renewal),
                );
            }
        }
    }

    /// Handles a coordinator's acknowledgment of a lease renewal.
    pub fn on_lease_ack(&mut self, machine_index: usize, ack: &RenewalAck) {
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        if agent.lease_holder.on_ack(ack) {
            let deadlines = agent.lease_holder.deadlines();
            self.ground_truth.record_lease_ack(machine_index, ack);
            self.publish_lease_deadlines(machine_index, deadlines);
        }
    }

    /// Sends a hello, on a new stream to the next coordinator if the current stream has timed out.
    /// Then does the agent's other periodic work.
    fn on_hello_timer(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        let member_count = self.members.len();
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        if now_us > agent.stream_deadline_us {
            self.opened_stream_count += 1;
            agent.reset_stream(self.opened_stream_count);
            agent.target_member_index = (agent.target_member_index + 1) % member_count;
            // The new stream times out after only one hello interval, so that the agent finds the
            // leader quickly.
            agent.stream_deadline_us = now_us + HELLO_INTERVAL_US;
        }
        self.send_hello(machine_index, /* confirmed_session_id */ None);
        self.report_return_from_maintenance(machine_index);
        self.run_health_check(machine_index);
        self.report_random_stall(machine_index);
        self.report_checkpoints(machine_index);
        self.report_progress(machine_index);
    }

    /// The hello that a machine's agent would send now, and its recipient.
    pub(crate) fn build_hello(&self, machine_index: usize) -> Option<(Party, Hello)> {
        let machine = &self.machines[machine_index];
        let agent = machine.agent.as_ref()?;
        let held_lease = match agent.lease_holder.state(machine.clock.boot_ms(self.now_us)) {
            LeaseState::Held { .. } => Some(agent.lease_holder.lease()),
            LeaseState::Expired => None,
        };
        let hello = Hello {
            sent_batch_count: agent.next_batch_number,
            stream_id: agent.stream_id,
            confirmed_session_id: None,
            inventory: Rc::clone(&agent.inventory),
            fence: agent.automaton.persistent_state().fence,
            held_lease,
            cached_inputs: machine.cached_inputs.clone(),
            arbiter_terms_ack: agent.arbiter_terms_ack.clone(),
        };
        Some((Party::Member(agent.target_member_index), hello))
    }

    fn send_hello(&mut self, machine_index: usize, confirmed_session_id: Option<u64>) {
        let Some((recipient, hello)) = self.build_hello(machine_index) else { return };
        self.send(
            Party::Machine(machine_index),
            recipient,
            Message::Hello(Box::new(Hello { confirmed_session_id, ..hello })),
        );
    }

    /// Handles `SessionOpened`: the leader has created a *session*, its state for this stream.
    /// Confirms the session with a second hello, which proves that the first one was not a delayed
    /// message from an earlier boot. A real agent gives this proof on every stream, with its second
    /// message. The simulated leader needs the proof only if the inventory has changed, so it sends
    /// `SessionOpened` only then.
    pub fn on_session_opened(&mut self, machine_index: usize, stream_id: u64, session_id: u64) {
        let Some(agent) = self.machines[machine_index]
            .agent
            .as_mut()
            .filter(|agent| agent.stream_id == stream_id)
        else {
            return;
        };
        agent.stream_deadline_us = self.now_us + STREAM_TIMEOUT_US;
        self.send_hello(machine_index, Some(session_id));
    }

    /// Occasionally reports to the automaton that a running assignment has stalled, or has resumed.
    /// Some of these reports are stale: they name the previous task of the chain.
    fn report_random_stall(&mut self, machine_index: usize) {
        let Some(agent) = &self.machines[machine_index].agent else { return };
        let records = agent.automaton.persistent_state().records.values();
        let running_assignments: Vec<_> = records
            .filter(|record| record.state == AssignmentState::Running)
            .map(|record| (record.id(), record.exited_count, record.is_stalled))
            .collect();
        if running_assignments.is_empty() || !self.rng.chance_permille(100) {
            return;
        }
        let (id, exited_count, is_stalled) = self.rng.pick(&running_assignments);
        let is_stale = self.rng.chance_permille(100);
        let chain_position = exited_count.saturating_sub(u32::from(is_stale));
        let report = if is_stalled {
            StallReport::Active
        } else {
            StallReport::Stalled(self.rng.log_uniform(100, 5_000))
        };
        self.step_agent(machine_index, Input::Stall { id, position: chain_position, report });
    }

    /// Handles `Welcome`, the leader's answer to a hello. The simulated leader also uses that
    /// message to push a new desired set.
    pub fn on_welcome(
        &mut self,
        machine_index: usize,
        stream_id: u64,
        last_committed_report: Sequence,
        desired: Option<&DesiredSet>,
    ) {
        let now_us = self.now_us;
        let Some(agent) = self.machines[machine_index]
            .agent
            .as_mut()
            .filter(|agent| agent.stream_id == stream_id)
        else {
            return;
        };
        agent.stream_deadline_us = now_us + STREAM_TIMEOUT_US;
        let is_first_welcome = !agent.is_connected;
        agent.is_connected = true;
        if is_first_welcome {
            self.write_trace(|_| format!("agent {machine_index} connects"));
            self.step_agent(machine_index, Input::Connected(last_committed_report));
        }
        let Some(desired) = desired else { return };
        desired.validate().expect("the leader's desired sets are within the limits");
        let lease_id = desired.lease;
        let now_ms = self.machines[machine_index].clock.boot_ms(now_us);
        let health_checks = &mut self.machines[machine_index].health_checks;
        health_checks.requested_number =
            health_checks.requested_number.max(desired.health_check_number);
        // Passing `Input::Connected` above may have reset the agent's state and restarted the
        // agent, with a new stream.
        let is_same_stream = |agent: &&mut SimulatedAgent| agent.stream_id == stream_id;
        let Some(agent) = self.machines[machine_index].agent.as_mut().filter(is_same_stream) else {
            return;
        };
        let is_newer_set = desired.fence > agent.automaton.persistent_state().fence;
        self.step_agent(machine_index, Input::Desired(desired.clone()));
        let Some(agent) = self.machines[machine_index].agent.as_mut().filter(|_| is_newer_set)
        else {
            return;
        };
        if lease_id > agent.lease_holder.lease() {
            if is_first_welcome && agent.lease_holder.state(now_ms) == LeaseState::Expired {
                let kind = MachineFaultKind::LeaseReplacedWithoutControlStream;
                self.ground_truth.record_momentary_fault(machine_index, kind);
            }
            agent.lease_holder.switch_lease(lease_id, LeaseTimes::DEFAULT);
            let deadlines = agent.lease_holder.deadlines();
            self.publish_lease_deadlines(machine_index, deadlines);
            self.renew_lease(machine_index);
            self.record_coverage("node switched to new lease terms");
        }
    }

    /// Handles the closing of the control stream. The next stream connects to `leader_hint`, or
    /// else to the next coordinator.
    pub fn on_stream_closed(
        &mut self,
        machine_index: usize,
        stream_id: u64,
        leader_hint: Option<usize>,
    ) {
        let now_us = self.now_us;
        let member_count = self.members.len();
        let Some(agent) = self.machines[machine_index]
            .agent
            .as_mut()
            .filter(|agent| agent.stream_id == stream_id)
        else {
            return;
        };
        self.opened_stream_count += 1;
        agent.reset_stream(self.opened_stream_count);
        agent.target_member_index =
            leader_hint.unwrap_or((agent.target_member_index + 1) % member_count);
        agent.stream_deadline_us = now_us + STREAM_TIMEOUT_US;
        self.write_trace(|_| format!("agent {machine_index} loses its stream"));
    }

    /// Handles the leader's confirmation that the reports up to `last_sequence` are committed.
    pub fn on_reports_committed(
        &mut self,
        machine_index: usize,
        stream_id: u64,
        last_sequence: Sequence,
    ) {
        let is_same_stream = |agent: &&SimulatedAgent| agent.stream_id == stream_id;
        if self.machines[machine_index].agent.as_ref().filter(is_same_stream).is_some() {
            self.step_agent(machine_index, Input::Acknowledged(last_sequence));
        }
    }

    /// Passes an input to an agent's automaton, and performs the resulting actions.
    pub fn step_agent(&mut self, machine_index: usize, input: Input) {
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(self.now_us);
        if machine.power != PowerState::On {
            return;
        }
        let Some(agent) = &mut machine.agent else { return };
        let actions = agent.automaton.step(input, now_ms);
        self.perform_actions(machine_index, actions);
    }

    /// Performs the actions of an agent in order. The agent may crash between any two of them.
    fn perform_actions(&mut self, machine_index: usize, actions: Vec<Action>) {
        let mut reports = Vec::new();
        for action in actions {
            if self.crash_if_due(machine_index, &action) {
                return;
            }
            let machine = &mut self.machines[machine_index];
            let Some(agent) = &machine.agent else { return };
            match action {
                Action::WriteAndFlush(changes) => {
                    if !self.persist_changes(machine_index, changes) {
                        return;
                    }
                }
                Action::WriteUnflushed(changes) => {
                    self.machines[machine_index].unflushed_changes.extend(changes)
                }
                Action::Prepare(id) => {
                    let record = agent.automaton.persistent_state().records.get(&id);
                    if let Some(assignment) = record.map(|record| record.assignment.clone()) {
                        self.prepare_shim(machine_index, &assignment);
                    }
                }
                Action::Start { id, len } => self.request_task_start(machine_index, id, len),
                Action::Truncate { id, len } => self.truncate_chain(machine_index, id, len),
                Action::SignalStop(id) => self.send_stop_signal(machine_index, id),
                Action::Kill(id) => self.kill_assignment(machine_index, id),
                Action::Release(id) => self.remove_shim_record(machine_index, id),
                Action::Send(report) => reports.push(report),
                Action::ResetState(last_committed_report) => {
                    return self.reset_agent_state(machine_index, last_committed_report);
                }
                Action::SetTimer(due_at_ms) => {
                    let due_at_us = machine.clock.true_time_us(due_at_ms);
                    let start_count = machine.agent_start_count;
                    let event =
                        Event::AgentTimer { machine_index, start_count, work: AgentWork::Tick };
                    self.event_queue.schedule_at(due_at_us.max(self.now_us), event);
                }
            }
        }
        self.update_time_limits(machine_index);
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        if !reports.is_empty() && agent.is_connected {
            let stream_id = agent.stream_id;
            let batch_number = agent.next_batch_number;
            let recipient = Party::Member(agent.target_member_index);
            agent.next_batch_number += 1;
            let message = Message::Reports { stream_id, batch_number, reports };
            self.send(Party::Machine(machine_index), recipient, message);
        }
    }

    /// Counts down to an injected crash, and crashes the agent if it is due before this action.
    /// Returns whether the agent is down.
    fn crash_if_due(&mut self, machine_index: usize, action: &Action) -> bool {
        let Some(agent) = &mut self.machines[machine_index].agent else { return true };
        let Some(remaining_actions) = &mut agent.actions_until_crash else { return false };
        if *remaining_actions > 0 {
            *remaining_actions -= 1;
            return false;
        }
        if matches!(action, Action::Start { .. }) {
            self.record_coverage("agent died between writing and starting");
        }
        self.crash_agent(machine_index);
        true
    }

    /// Writes changes to the agent's disk and flushes them. Returns `false` if the flush failed,
    /// which crashes the agent.
    fn persist_changes(&mut self, machine_index: usize, changes: Vec<StateChange>) -> bool {
        let should_fail_flush = self.machines[machine_index]
            .agent
            .as_ref()
            .is_some_and(|agent| agent.should_fail_flush);
        if should_fail_flush && self.rng.chance_permille(500) {
            // In half of the failures, the kernel drops the writes. In the other half they reach
            // the disk, and the restarted agent finds changes on which it has not acted.
            self.machines[machine_index].unflushed_changes.clear();
            self.crash_after_failed_flush(machine_index);
            return false;
        }
        let unflushed_changes = std::mem::take(&mut self.machines[machine_index].unflushed_changes);
        for change in unflushed_changes.into_iter().chain(changes) {
            if let StateChange::DesiredSetAccepted { fence, .. } = &change {
                self.observe_obeyed_fence(machine_index, *fence);
                // With this mutant, the agent obeys the desired set, but loses its fence at a
                // restart.
                if yard_core::mutant!("fence_not_persisted") {
                    continue;
                }
            }
            self.machines[machine_index].flushed_state.apply(change);
        }
        self.maybe_copy_disk(machine_index);
        if should_fail_flush {
            self.crash_after_failed_flush(machine_index);
        }
        !should_fail_flush
    }

    /// Crashes an agent whose flush has failed, before it acts on the changes.
    fn crash_after_failed_flush(&mut self, machine_index: usize) {
        self.record_coverage("agent flush failed");
        self.crash_agent(machine_index);
    }
}

/// The placeholder that a new agent uses for an assignment whose shim was never created: a live
/// shim that has done nothing yet. It makes the automaton prepare the assignment again.
fn placeholder_shim(id: AssignmentId) -> ObservedShim {
    ObservedShim {
        id,
        is_alive: true,
        is_prepared: false,
        has_received_start: false,
        started_count: 0,
        startable_count: 0,
        exits: Vec::new(),
        failure: None,
        checkpoint: None,
        progress: None,
    }
}
