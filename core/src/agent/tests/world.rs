//! A fake environment for one agent: a coordinator, a network that duplicates and drops messages, a
//! disk, and a node. It checks the invariants of [`crate::agent`] at every step.

use super::fake_node::{FakeNode, ShimStep};
use crate::agent::*;
use std::collections::{BTreeMap, VecDeque};
use yard_common::ExitCause;
use yard_common::id::{
    AllocationId, AttemptNumber, BootId, Generation, Incarnation, JobId, LeaseId, Sequence,
    TaskIndex, TaskRange,
};
use yard_common::state::AssignmentState;

pub(super) const LEASE_MS: u64 = 3_000;
pub(super) const FENCE_TIME_MS: u64 = 60_000;
/// How long `tolerant` ranks outlive the last lease renewal.
pub(super) const TOLERANT_DEADLINE_DELAY_MS: u64 = 3_600_000;

/// The reports that the coordinator has received about one assignment. Tasks are identified by
/// their positions in the chain.
#[derive(Debug, Default)]
pub(super) struct ReceivedReports {
    pub(super) is_ready: bool,
    pub(super) started_positions: Vec<u32>,
    pub(super) exits: BTreeMap<u32, Exit>,
    /// The tasks that the agent has reported as recalled: they will never start on the node.
    pub(super) recalled_positions: Vec<u32>,
    pub(super) is_reaped: bool,
}

impl ReceivedReports {
    fn record_start(&mut self, id: AssignmentId, position: u32) {
        assert!(!self.started_positions.contains(&position), "{id}: {position} started twice");
        assert!(!self.exits.contains_key(&position), "{id}: {position} had exited");
        self.started_positions.push(position);
    }

    fn record_recall(&mut self, id: AssignmentId, position: u32) {
        assert!(!self.recalled_positions.contains(&position), "{id}: {position} recalled twice");
        self.recalled_positions.push(position);
    }

    fn has_running_task(&self) -> bool {
        self.started_positions.iter().any(|position| !self.exits.contains_key(position))
    }
}

/// One agent, with the fake coordinator, network, disk and node around it.
#[derive(Debug)]
pub(super) struct World {
    pub(super) now_ms: u64,
    boot_number: u128,
    pub(super) node: FakeNode,
    /// The agent's persistent state. Its `outbox` is the queue of unacknowledged reports.
    pub(super) disk: PersistentState,
    /// The version of `disk` that would survive a power loss.
    flushed_disk: PersistentState,
    /// `None` while the agent is not running.
    pub(super) agent: Option<AgentAutomaton>,
    /// The agent crashes after this many further actions.
    pub(super) actions_until_crash: Option<usize>,
    timer_at_ms: Option<u64>,
    /// The last lease renewal that the agent received.
    pub(super) lease: Option<LeaseDeadlines>,
    /// The id of the node's current lease, according to the coordinator.
    pub(super) lease_id: LeaseId,
    incarnation: Incarnation,
    generation: u64,
    /// The coordinator's current desired assignments.
    pub(super) desired_assignments: BTreeMap<AssignmentId, DesiredAssignment>,
    /// Every desired set ever sent: the network may deliver any of them at any time.
    pub(super) sent_sets: Vec<DesiredSet>,
    /// Reports that were sent and not yet delivered.
    pub(super) reports_in_flight: VecDeque<Report>,
    /// The sequence number of the last report that the coordinator has received.
    pub(super) last_received_sequence: Sequence,
    pub(super) received_reports: BTreeMap<AssignmentId, ReceivedReports>,
    /// Every assignment ever created, in its initial form.
    pub(super) created_assignments: BTreeMap<AssignmentId, DesiredAssignment>,
    /// For every assignment that the agent has recorded, the state that it last wrote to disk.
    pub(super) last_written_states: BTreeMap<AssignmentId, AssignmentState>,
    /// The argument of the agent's `ResetState` action: the sequence number of the last report that
    /// the coordinator has received. `None` unless the agent has found its disk stale.
    pub(super) reset_sequence: Option<Sequence>,
}

impl World {
    pub(super) fn new() -> World {
        let boot_id = BootId::from_u128(1);
        let disk = PersistentState::new(boot_id, Fence::NONE, Sequence(0));
        let flushed_disk = disk.clone();
        let mut world = World {
            now_ms: 0,
            boot_number: 1,
            node: FakeNode::default(),
            disk,
            flushed_disk,
            agent: None,
            actions_until_crash: None,
            timer_at_ms: None,
            lease: None,
            lease_id: LeaseId(1),
            incarnation: Incarnation(1),
            generation: 0,
            desired_assignments: BTreeMap::new(),
            sent_sets: Vec::new(),
            reports_in_flight: VecDeque::new(),
            last_received_sequence: Sequence(0),
            received_reports: BTreeMap::new(),
            created_assignments: BTreeMap::new(),
            last_written_states: BTreeMap::new(),
            reset_sequence: None,
        };
        world.start_agent();
        world
    }

    // --- The coordinator --------------------------------------------------------------------

    /// Adds a desired assignment with a chain of tasks.
    ///
    /// - The `n`th assignment, counted from 0, has `task_count` tasks from index `10 * n` on, in
    ///   attempt 1.
    /// - If `task_count` is above two, the chain has one more task: `10 * n + 9`, in attempt 2.
    /// - Assignments 0 and 1 belong to one allocation, 2 and 3 to the next, and so on.
    pub(super) fn add_assignment(
        &mut self,
        phase: DesiredPhase,
        isolation: Isolation,
        task_count: u32,
    ) {
        let assignment_index = self.created_assignments.len() as u32;
        let id = AssignmentId {
            allocation: AllocationId(
                self.incarnation.first_number() + u64::from(assignment_index / 2),
            ),
            group_index: (assignment_index % 2) as u8,
        };
        let mut chain = Chain(vec![ChainLink {
            tasks: TaskRange { first: assignment_index * 10, len: task_count },
            attempt: AttemptNumber(1),
        }]);
        if task_count > 2 {
            let tasks = TaskRange::one(assignment_index * 10 + 9);
            chain.0.push(ChainLink { tasks, attempt: AttemptNumber(2) });
        }
        let task_count_in_chain = chain.len();
        let job = JobId(1);
        let assignment = DesiredAssignment {
            id,
            job,
            chain,
            startable_task_count: task_count_in_chain,
            phase,
            isolation,
            time_limit_ms: None,
            lease_excess_ms: None,
            checkpoint_timeout_ms: None,
            permit: None,
        };
        self.created_assignments.insert(id, assignment.clone());
        self.desired_assignments.insert(id, assignment);
        self.publish_set();
    }

    /// Changes one desired assignment, and publishes the new set.
    pub(super) fn edit_assignment(
        &mut self,
        id: AssignmentId,
        edit: impl FnOnce(&mut DesiredAssignment),
    ) {
        if let Some(assignment) = self.desired_assignments.get_mut(&id) {
            edit(assignment);
            self.publish_set();
        }
    }

    /// Removes an assignment from the desired set.
    pub(super) fn remove_assignment(&mut self, id: AssignmentId) {
        if self.desired_assignments.remove(&id).is_some() {
            self.publish_set();
        }
    }

    /// Marks the node `Lost`: empties its desired set, and replaces its lease.
    pub(super) fn mark_node_lost(&mut self) {
        self.desired_assignments.clear();
        self.lease_id = LeaseId(self.lease_id.0 + 1);
        self.publish_set();
    }

    /// Restores the cluster from a backup that predates all assignments.
    pub(super) fn restore_cluster(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.generation = 0;
        self.lease_id = LeaseId(incarnation.first_number());
        self.desired_assignments.clear();
        self.publish_set();
    }

    /// Puts the current desired set on the network, with a new generation.
    pub(super) fn publish_set(&mut self) {
        self.generation += 1;
        let incarnation = self.incarnation;
        let set = DesiredSet {
            fence: Fence { incarnation, generation: Generation(self.generation) },
            lease: self.lease_id,
            assignments: self.desired_assignments.values().cloned().collect(),
            health_check_number: 0,
        };
        set.validate().expect("the fake coordinator respects the limits");
        self.sent_sets.push(set);
    }

    /// Receives a report. A duplicate, or a report after a gap, is ignored.
    fn receive_report(&mut self, report: Report) {
        if report.sequence.0 != self.last_received_sequence.0 + 1 {
            return;
        }
        self.last_received_sequence = report.sequence;
        let id = report.assignment;
        let chain = self.created_assignments[&id].chain.clone();
        let position_of = |task_attempt: (TaskIndex, AttemptNumber)| {
            let index = chain.tasks().position(|candidate| candidate == task_attempt);
            index.unwrap_or_else(|| panic!("{id} has no task and attempt {task_attempt:?}")) as u32
        };
        let positions =
            |subchain: &Chain| -> Vec<u32> { subchain.tasks().map(position_of).collect() };
        let received = self.received_reports.entry(id).or_default();
        assert!(!received.is_reaped, "{id}: {report:?} after `Reaped`");
        match report.kind {
            ReportKind::Ready => received.is_ready = true,
            ReportKind::Stalled { .. }
            | ReportKind::Active
            | ReportKind::WritesLost
            | ReportKind::AwaitsCopy
            | ReportKind::TasksSaved(_)
            | ReportKind::Checkpoint(_)
            | ReportKind::Progress(_)
            | ReportKind::CheckpointProgress => {
                assert!(received.has_running_task(), "{id}: {report:?} while nothing runs");
            }
            ReportKind::Started(started_tasks) => {
                for position in positions(&started_tasks) {
                    received.record_start(id, position);
                }
            }
            ReportKind::Exited(exits) => {
                for exit in exits {
                    for position in positions(&Chain(vec![exit.link])) {
                        let is_duplicate = received.exits.insert(position, exit).is_some();
                        assert!(!is_duplicate, "{id}: {position} exited twice");
                        check_exit(&self.node, id, position, &exit);
                    }
                }
            }
            ReportKind::Recalled(recalled_tasks) => {
                for position in positions(&recalled_tasks) {
                    received.record_recall(id, position);
                }
            }
            ReportKind::Reaped => {
                received.is_reaped = true;
                let accounted_count = received.exits.len() + received.recalled_positions.len();
                assert_eq!(accounted_count, chain.len() as usize, "{id}: {received:?}");
                assert!(self.node.reported_reaped.contains(&id));
            }
        }
        for position in &received.recalled_positions {
            assert!(!self.node.start_counts.contains_key(&(id, *position)), "{id} ran {position}");
            assert!(!received.exits.contains_key(position), "{id}: {position} reported twice");
        }
    }

    // --- The network ------------------------------------------------------------------------

    pub(super) fn deliver_latest_set(&mut self) {
        self.deliver_nth_set(self.sent_sets.len().saturating_sub(1));
    }

    /// Delivers the desired set at `index` in `sent_sets`, or the latest one if there are fewer.
    pub(super) fn deliver_nth_set(&mut self, index: usize) {
        let index = index.min(self.sent_sets.len().saturating_sub(1));
        if let Some(set) = self.sent_sets.get(index).cloned() {
            self.step(Input::Desired(set));
        }
    }

    pub(super) fn deliver_report(&mut self) {
        if let Some(report) = self.reports_in_flight.pop_front() {
            self.receive_report(report);
        }
    }

    pub(super) fn acknowledge_reports(&mut self) {
        self.step(Input::Acknowledged(self.last_received_sequence));
    }

    pub(super) fn connect(&mut self) {
        self.reports_in_flight.clear();
        self.step(Input::Connected(self.last_received_sequence));
    }

    // --- The node ---------------------------------------------------------------------------

    pub(super) fn renew_lease(&mut self) {
        let lease = LeaseDeadlines {
            id: self.lease_id,
            expires_at_ms: self.now_ms + LEASE_MS,
            fenced_until_ms: self.now_ms + FENCE_TIME_MS,
            tolerant_until_ms: self.now_ms + TOLERANT_DEADLINE_DELAY_MS,
            maintenance_until_ms: 0,
            grace_ms_max: 0,
        };
        // A dead agent renews no lease.
        if self.agent.is_some() {
            self.lease = Some(lease);
            self.step(Input::Lease(lease));
            // The order matters: the agent first enforces the old deadline in `step`, and only then
            // do the shims get the new deadline.
            self.node.start_deadline_ms = lease.expires_at_ms;
        }
    }

    pub(super) fn advance_time(&mut self, duration_ms: u64) {
        self.now_ms += duration_ms;
    }

    /// Fires the timer if it is due.
    pub(super) fn tick(&mut self) {
        if self.timer_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
            self.timer_at_ms = None;
            self.step(Input::Tick);
        }
    }

    /// Delivers the pending shim events, and those that they cause, to the agent.
    pub(super) fn deliver_all_events(&mut self) {
        const EVENTS_MAX: usize = 255;
        self.deliver_events(EVENTS_MAX);
    }

    /// Delivers up to `count` shim events to the agent, in order.
    pub(super) fn deliver_events(&mut self, count: usize) {
        for _ in 0..count {
            if self.agent.is_none() {
                return;
            }
            if let Some((id, event)) = self.node.events.pop_front() {
                self.step(Input::Shim(id, event));
            }
        }
    }

    pub(super) fn crash_agent(&mut self) {
        self.agent = None;
        self.actions_until_crash = None;
        self.timer_at_ms = None;
        self.node.events.clear();
    }

    pub(super) fn reboot(&mut self) {
        self.crash_agent();
        self.disk = self.flushed_disk.clone();
        self.node.reboot();
        self.boot_number += 1;
        self.now_ms = 0;
        self.lease = None;
    }

    /// Starts the agent, unless it is running.
    pub(super) fn start_agent(&mut self) {
        if self.agent.is_some() {
            return;
        }
        self.reports_in_flight.clear();
        let boot_id = BootId::from_u128(self.boot_number);
        let shims = self.node.observed_shims();
        // As in a real agent, the state on disk may be stale until a leader has confirmed it.
        self.disk.mark_unconfirmed();
        let persistent_state = self.disk.clone();
        let (agent, actions) =
            AgentAutomaton::recover(persistent_state, boot_id, shims, self.lease, self.now_ms);
        self.agent = Some(agent);
        self.perform_actions(actions);
    }

    /// Passes one input to the agent, if it is running, and performs the resulting actions.
    pub(super) fn step(&mut self, input: Input) {
        let now_ms = self.now_ms;
        if let Some(agent) = &mut self.agent {
            let actions = agent.step(input, now_ms);
            self.perform_actions(actions);
        }
    }

    /// Performs the actions, unless the agent crashes partway through.
    fn perform_actions(&mut self, actions: Vec<Action>) {
        for (index, action) in actions.into_iter().enumerate() {
            match &mut self.actions_until_crash {
                Some(0) => return self.crash_agent(),
                Some(remaining_actions) => *remaining_actions -= 1,
                None => {}
            }
            match action {
                Action::WriteAndFlush(changes) => {
                    assert_eq!(index, 0, "the write must be the first action");
                    assert!(!changes.is_empty());
                    for change in changes {
                        self.disk.apply(change);
                    }
                    self.flushed_disk = self.disk.clone();
                    self.check_and_record_write();
                }
                Action::WriteUnflushed(changes) => {
                    assert_eq!(index, 0, "the write must be the first action");
                    for change in changes {
                        self.disk.apply(change);
                    }
                    self.check_and_record_write();
                }
                Action::SetTimer(at_ms) => self.timer_at_ms = Some(at_ms),
                Action::ResetState(last_received_sequence) => {
                    self.reset_sequence = Some(last_received_sequence);
                    return self.crash_agent();
                }
                Action::Send(report) => {
                    let oldest_sequence =
                        self.disk.outbox.front().map(|oldest_report| oldest_report.sequence);
                    let is_stored = self.disk.outbox.contains(&report);
                    assert!(
                        is_stored,
                        "{report:?} is not on disk, which begins at {oldest_sequence:?}"
                    );
                    self.reports_in_flight.push_back(report);
                }
                instruction => {
                    self.check_instruction(&instruction);
                    self.node.perform(&instruction);
                }
            }
        }
        self.check_between_steps();
    }

    /// Rolls the agent's disk back to an earlier state, while the shims keep running.
    pub(super) fn roll_back_disk(&mut self, disk: PersistentState) {
        self.crash_agent();
        self.flushed_disk = disk.clone();
        self.disk = disk;
        self.last_written_states.clear();
    }

    /// Checks the disk after a write: each assignment's state has advanced by at most two valid
    /// transitions, and no assignment is reported as reaped or lost while its ranks run. Also
    /// records the new states, and the assignments that are reported as reaped.
    fn check_and_record_write(&mut self) {
        for (id, record) in &self.disk.records {
            let last_state = self.last_written_states.entry(*id).or_insert(record.state);
            let is_valid_transition =
                *last_state == record.state || last_state.may_become(record.state);
            let is_valid_double_transition = last_state
                .successors()
                .iter()
                .any(|next_state| next_state.may_become(record.state));
            assert!(
                is_valid_transition || is_valid_double_transition,
                "{id} went from {last_state} to {}",
                record.state
            );
            *last_state = record.state;
        }
        let reaped_reports =
            self.disk.outbox.iter().filter(|report| report.kind == ReportKind::Reaped);
        for report in reaped_reports {
            let id = report.assignment;
            assert!(!self.node.has_running_ranks(id), "{id} is reported reaped and runs");
            self.node.reported_reaped.insert(id);
        }
        for report in &self.disk.outbox {
            if let ReportKind::Exited(exits) = &report.kind {
                let is_lost = exits.iter().any(|exit| matches!(exit.cause, ExitCause::Lost(_)));
                let id = report.assignment;
                assert!(
                    !(is_lost && self.node.has_running_ranks(id)),
                    "{id} is reported lost and runs"
                );
            }
        }
    }

    /// Checks that an instruction is on disk before the shim receives it, and that a task starts
    /// only under the lease that the desired set names.
    fn check_instruction(&self, instruction: &Action) {
        match instruction {
            Action::Prepare(id) => {
                assert!(
                    self.disk.records[id].instruction >= ShimInstruction::Prepare,
                    "{id} prepared before the write"
                );
            }
            Action::Start { id, .. } => {
                assert_eq!(
                    self.disk.records[id].instruction,
                    ShimInstruction::Start,
                    "{id} started before the write"
                );
                let lease = self.lease.expect("nothing starts without a lease");
                assert_eq!(lease.id, self.disk.lease, "{id} must start under the lease of its set");
                assert!(self.now_ms < lease.expires_at_ms, "{id} starts after the deadline");
            }
            Action::SignalStop(id) => {
                assert!(self.disk.records[id].stop.is_some(), "{id} stopped before the write");
            }
            Action::Release(id) => {
                assert!(!self.node.has_running_ranks(*id), "{id} released while it runs");
            }
            Action::Truncate { .. }
            | Action::Kill(_)
            | Action::WriteAndFlush(_)
            | Action::WriteUnflushed(_)
            | Action::Send(_)
            | Action::SetTimer(_)
            | Action::ResetState(_) => {}
        }
    }

    /// Checks the invariants that hold between two steps of a running agent.
    fn check_between_steps(&self) {
        let Some(agent) = &self.agent else { return };
        assert_eq!(agent.persistent_state(), &self.disk, "memory and disk differ");
        for (id, record) in &self.disk.records {
            assert!(
                record.exited_count <= record.started_count
                    && record.started_count
                        <= record.unrecalled_task_count.max(record.exited_count)
            );
            if !record.is_unfinished() || record.instruction == ShimInstruction::Nothing {
                continue;
            }
            let Some(lease) = self.lease else { continue };
            let deadline_at_ms = record.assignment.lease_kill_at_ms(&lease);
            let is_overdue_without_timer = self.now_ms >= deadline_at_ms
                && self.timer_at_ms.is_none_or(|at_ms| at_ms > self.now_ms);
            assert!(
                !is_overdue_without_timer || record.is_kill_requested,
                "{id} outlives its deadline of {deadline_at_ms}"
            );
        }
    }

    // --- Stabilization ----------------------------------------------------------------------

    /// Runs without faults until nothing has changed for longer than any grace period that the
    /// randomized tests use. Each round takes one second.
    pub(super) fn run_until_stable(&mut self) {
        const ROUNDS_MAX: u32 = 200;
        const QUIET_ROUNDS_MIN: u32 = 6;
        self.actions_until_crash = None;
        self.start_agent();
        self.connect();
        self.publish_set();
        let mut quiet_round_count = 0;
        for _ in 0..ROUNDS_MAX {
            let state_before =
                (self.disk.clone(), self.node.shims.clone(), self.last_received_sequence);
            self.advance_time(1_000);
            self.tick();
            self.renew_lease();
            self.deliver_latest_set();
            for id in self.node.assignment_ids() {
                for step in [
                    ShimStep::FinishKill,
                    ShimStep::Prepare,
                    ShimStep::StartNextTask,
                    ShimStep::ExitTask(ExitCause::Exited(0)),
                ] {
                    self.node.step_shim(id, step, self.now_ms);
                }
            }
            self.deliver_events(self.node.events.len());
            while !self.reports_in_flight.is_empty() {
                self.deliver_report();
            }
            self.acknowledge_reports();
            if state_before
                != (self.disk.clone(), self.node.shims.clone(), self.last_received_sequence)
            {
                quiet_round_count = 0;
            } else if quiet_round_count == QUIET_ROUNDS_MIN {
                return;
            } else {
                quiet_round_count += 1;
            }
        }
        panic!("the world does not stabilize: {self:#?}");
    }
}

/// Checks that a reported exit matches the shim's record, and that no status is invented.
fn check_exit(node: &FakeNode, id: AssignmentId, position: u32, exit: &Exit) {
    let recorded_exit = node.recorded_exits.get(&(id, position));
    if node.destroyed_shims.contains(&id) {
        let is_invented = exit.cause.is_success() && recorded_exit.is_none();
        return assert!(!is_invented, "{id}: {exit:?} was never observed");
    }
    match recorded_exit {
        Some(observed_exit) if matches!(exit.cause, ExitCause::GpuFault(_)) => {
            assert_eq!(exit.actual_status, Some(observed_exit.cause), "{id}: {exit:?}");
        }
        Some(observed_exit) if !observed_exit.was_stopped => {
            assert_eq!(exit.cause, observed_exit.cause, "{id}")
        }
        Some(observed_exit) => {
            assert_eq!(exit.actual_status, Some(observed_exit.cause), "{id}: {exit:?}")
        }
        None => {
            let is_invented = matches!(exit.cause, ExitCause::Exited(_) | ExitCause::Signaled(_));
            assert!(
                !is_invented && exit.actual_status.is_none(),
                "{id}: {exit:?} was never observed"
            );
        }
    }
}
