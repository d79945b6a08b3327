//! Executes the actions of the automaton (the state machine in `yard_core::agent`), and handles
//! messages from shims.

use super::admission::Refusal;
use super::event_loop::EventLoop;
use super::handle::{DriverError, ReleasedAssignment};
use super::orphans::Orphans;
use super::shims::{ShimHandle, create_shim_directory};
use crate::limits::{ASSIGNMENT_DETAIL_BYTES_MAX, RELEASED_ASSIGNMENTS_MAX};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Child;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::paths::assignment_tag;
use yard_agent_base::shim_dir::{RECORD_FILE, SHIM_INPUT_FILE};
use yard_agent_shim::launch::{AssignmentDetails, ShimInput};
use yard_agent_shim::prepare::{FinishedAssignment, undo_all_steps};
use yard_agent_shim::shim::message::{FromShim, ShimState};
use yard_agent_shim::shim::record::RecordedState;
use yard_agent_shim::shim::{read_checkpoint, read_progress};
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_core::agent::{
    Action, AssignmentId, DesiredAssignment, DesiredSet, Input, ObservedExit, ShimEvent,
};

impl EventLoop {
    /// Executes one action. A failure is reported to the automaton instead of being returned: only
    /// a failure of the agent's own storage stops the driver.
    pub(super) fn execute_action(&mut self, action: Action) {
        match action {
            // Already handled by `persist_and_execute`.
            Action::WriteAndFlush(_) | Action::WriteUnflushed(_) | Action::ResetState(_) => {}
            Action::Prepare(id) => self.prepare_assignment(id),
            Action::Start { id, len } => self.with_live_shim(id, |shim| shim.send_start(len)),
            Action::Truncate { id, len } => self.truncate_chain(id, len),
            Action::SignalStop(id) => self.signal_stop(id),
            Action::Kill(id) => self.kill_assignment(id),
            Action::Release(id) => self.release_assignment(id),
            Action::Send(report) => {
                if self.report_tx.as_ref().is_some_and(|sender| sender.try_send(report).is_err()) {
                    // The control stream has closed, or its queue is full. Dropping the sender
                    // closes the channel; unacknowledged reports are sent again on the next
                    // connection.
                    self.report_tx = None;
                }
            }
            Action::SetTimer(at_ms) => {
                self.timers_due_at_ms.insert(at_ms);
            }
        }
    }

    fn with_live_shim(&mut self, id: AssignmentId, send_command: impl FnOnce(&mut ShimHandle)) {
        if let Some(shim) = self.shims.get_mut(&id).filter(|shim| !shim.is_dead) {
            send_command(shim);
        }
    }

    /// Shortens the assignment's chain to `len` tasks. If there is no shim process yet, the
    /// truncation is confirmed here, since none of the removed tasks will start.
    fn truncate_chain(&mut self, id: AssignmentId, len: u32) {
        self.with_live_shim(id, |shim| shim.send_truncate(len));
        if self.is_shim_start_deferred(id) {
            self.on_shim_event(id, ShimEvent::Truncated(len));
        }
    }

    /// Starts the assignment's shim, unless the assignment must first wait for its stages (data
    /// transfers) or for a health check of the node.
    fn prepare_assignment(&mut self, id: AssignmentId) {
        if self.shims.contains_key(&id) {
            return;
        }
        // An unreadable shim input is reported later, when the shim is started.
        let shim_input = self.read_shim_input(id);
        let is_staging = shim_input
            .as_ref()
            .is_some_and(|shim_input| self.start_fetch_if_needed(id, shim_input));
        let must_wait = is_staging || self.start_health_check_if_needed(id, shim_input.as_ref());
        if !must_wait {
            self.start_shim(id);
        }
    }

    /// Starts the shim of an assignment, and sends it the commands that were buffered in a
    /// placeholder handle while the assignment waited for its stages or for the health check.
    pub(super) fn start_shim(&mut self, id: AssignmentId) {
        let placeholder = self.shims.remove(&id);
        let directory = self.paths.shim_dir(id);
        match self.admit(id, &directory) {
            Ok(mut shim) => {
                shim.inherit_commands(placeholder);
                self.shims.insert(id, shim);
            }
            Err(refusal) => {
                tracing::error!(assignment = %id, error = refusal.reason, "cannot start the shim");
                self.shims.insert(id, ShimHandle::dead(directory));
                self.on_shim_event(id, ShimEvent::Failed(ExitCause::PrepareFailed(refusal.step)));
            }
        }
    }

    fn signal_stop(&mut self, id: AssignmentId) {
        let was_shim_start_deferred = self.cancel_deferred_shim_start(id);
        if was_shim_start_deferred {
            // No task has started, and none will.
            self.on_shim_event(id, ShimEvent::Truncated(0));
        } else {
            self.log_shim_step_if_prepare_timed_out(id);
            let record = self.automaton.persistent_state().records.get(&id);
            let stop = record.and_then(|record| record.stop);
            if stop.is_some_and(|stop| yard_core::resume::needs_diagnosis(stop.cause)) {
                self.with_live_shim(id, ShimHandle::send_sample_and_stop);
            }
            // The ranks get only one stop signal, even if the shim receives both commands.
            self.with_live_shim(id, ShimHandle::send_signal_stop);
        }
    }

    fn kill_assignment(&mut self, id: AssignmentId) {
        let was_shim_start_deferred = self.cancel_deferred_shim_start(id);
        if !was_shim_start_deferred {
            self.log_shim_step_if_prepare_timed_out(id);
        }
        match self.shims.get_mut(&id) {
            Some(shim) if !shim.is_dead => shim.send_kill(),
            Some(shim) => {
                let recorded_state =
                    RecordedState::read(&shim.directory().join(RECORD_FILE)).unwrap_or_default();
                self.kill_orphans(id, recorded_state);
            }
            None => self.kill_orphans(id, RecordedState::default()),
        }
    }

    /// Describes the assignment's processes that were killed but have not exited.
    pub(super) fn stuck_processes_description(&self, id: AssignmentId) -> Option<String> {
        let reported_by_shim = self.shims.get(&id).and_then(|shim| shim.stuck_processes.clone());
        reported_by_shim.or_else(|| self.orphans.get(&id).and_then(Orphans::describe_stuck))
    }

    /// The assignment's cgroup, as recorded in its shim input. The agent may since have been
    /// reconfigured with other cgroups, or with none.
    pub(super) fn assignment_cgroup(
        &self,
        id: AssignmentId,
        shim_input: Option<&ShimInput>,
    ) -> Cgroup {
        let recorded_cgroups = shim_input.map(|shim_input| shim_input.settings.cgroups());
        recorded_cgroups.as_ref().unwrap_or(&self.options.cgroups).cgroup_named(&assignment_tag(id))
    }

    /// Kills the processes of an assignment that has no shim. If some have not exited yet,
    /// `poll_background_work` repeats the kill until all have.
    fn kill_orphans(&mut self, id: AssignmentId, recorded_state: RecordedState) {
        let shim_input = self.read_shim_input(id);
        let cgroup = self.assignment_cgroup(id, shim_input.as_ref());
        let marker_variable =
            yard_agent_shim::launch::assignment_marker(&self.settings, &assignment_tag(id));
        let is_same_boot = recorded_state.boot_id == Some(self.settings.boot_id);
        let main_processes = if is_same_boot { recorded_state.main_processes } else { Vec::new() };
        let mut orphans = Orphans::new(cgroup, marker_variable, main_processes);
        if let Some(shim_input) = shim_input {
            orphans = orphans
                .with_uid_of_scratch_owner(&self.paths.scratch(shim_input.assignment.job, id));
        }
        let have_all_exited = orphans.kill_remaining();
        if have_all_exited {
            self.on_shim_event(id, ShimEvent::Reaped);
        } else {
            self.orphans.insert(id, orphans);
        }
    }

    /// Removes an assignment's files and cgroup from the node, except its logs and outputs.
    pub(super) fn release_assignment(&mut self, id: AssignmentId) {
        self.cancel_deferred_shim_start(id);
        self.input_write_failures.remove(&id);
        let child = self.shims.remove(&id).and_then(ShimHandle::request_exit);
        self.cpu_allocator.free(id);
        self.staging.forget(id);
        self.quota_monitor.unwatch(id);
        let shim_input = self.read_shim_input(id);
        self.exiting_shims.push((child, self.assignment_cgroup(id, shim_input.as_ref())));
        if let Some(shim_input) = &shim_input {
            let remove = |path: &Path| self.cleaner.remove(path);
            undo_all_steps(&FinishedAssignment {
                input: shim_input,
                paths: &self.paths,
                remove_directory: &remove,
            });
            self.record_released(shim_input);
        } else {
            self.remove_scratch_of_unknown_job(id);
        }
        // The shim directory is removed last: while it exists, a restarted agent repeats this
        // cleanup.
        let is_releasing_stages = self.start_stage_release_if_needed(id, shim_input.as_ref());
        if !is_releasing_stages {
            self.cleaner.remove(&self.paths.shim_dir(id));
        }
    }

    /// Records a released assignment, whose final logs may not have been replicated or exported
    /// yet.
    fn record_released(&mut self, shim_input: &ShimInput) {
        if self.released_assignments.len() >= RELEASED_ASSIGNMENTS_MAX {
            self.released_assignments.pop_front();
        }
        self.released_assignments.push_back(ReleasedAssignment {
            id: shim_input.id,
            job: shim_input.assignment.job,
            chain: shim_input.chain.clone(),
        });
    }

    /// Handles all pending messages from shims.
    pub(super) fn receive_from_shims(&mut self) {
        let mut messages = Vec::new();
        for (id, shim) in &mut self.shims {
            messages.extend(shim.receive().into_iter().map(|message| (*id, message)));
        }
        for (id, message) in messages {
            self.on_shim_message(id, message);
        }
    }

    fn on_shim_message(&mut self, id: AssignmentId, message: FromShim) {
        match message {
            FromShim::State(state) => self.on_shim_state(id, state),
            FromShim::Prepared => {
                self.set_slow_prepare_step(id, None);
                self.on_shim_event(id, ShimEvent::Prepared);
            }
            FromShim::PrepareFailed(cause) => {
                self.set_slow_prepare_step(id, None);
                self.on_shim_event(id, ShimEvent::Failed(cause));
            }
            FromShim::SlowPrepareStep(step, started_wall_ms) => {
                self.set_slow_prepare_step(id, Some((step, started_wall_ms)));
            }
            FromShim::Started(started_task_count) => {
                self.on_shim_event(id, ShimEvent::Started(started_task_count));
            }
            FromShim::Exited(first_position, task_exits) => {
                let exits: Vec<ObservedExit> =
                    task_exits.into_iter().map(ObservedExit::from).collect();
                self.request_check_after_failure(id, &exits);
                self.on_shim_event(id, ShimEvent::Exited { first_position, exits });
            }
            FromShim::Checkpoint(report) => {
                self.automaton_inputs.push_back(Input::Checkpoint(id, report))
            }
            FromShim::CheckpointProgress => {
                self.automaton_inputs.push_back(Input::CheckpointProgress(id))
            }
            FromShim::Progress(progress) => {
                self.automaton_inputs.push_back(Input::Progress(id, progress))
            }
            FromShim::ChainTruncated(len) => self.on_shim_event(id, ShimEvent::Truncated(len)),
            FromShim::Reaped => self.on_shim_event(id, ShimEvent::Reaped),
            FromShim::Stuck(description) => {
                tracing::warn!(
                    assignment = %id,
                    text = description,
                    "killed processes have not exited"
                );
                if let Some(shim) = self.shims.get_mut(&id) {
                    shim.stuck_processes = Some(description);
                }
            }
            // This message matters only for a standby shim, and this shim has an assignment.
            FromShim::Standby => {}
        }
    }

    /// Records the name and the wall-clock start time of the slow prepare step in progress, or
    /// clears them.
    pub(super) fn set_slow_prepare_step(&mut self, id: AssignmentId, step: Option<(String, u64)>) {
        if let Some(shim) = self.shims.get_mut(&id) {
            shim.slow_prepare_step = step;
        }
    }

    /// Replays a shim's full state as events, in the order in which they happened.
    fn on_shim_state(&mut self, id: AssignmentId, state: ShimState) {
        // If a slow step is still in progress, the shim reports it again after its state.
        self.set_slow_prepare_step(id, None);
        if state.is_prepared {
            self.on_shim_event(id, ShimEvent::Prepared);
        }
        if let Some(cause) = state.prepare_failure {
            self.on_shim_event(id, ShimEvent::Failed(cause));
        }
        if state.started_count > 0 {
            self.on_shim_event(id, ShimEvent::Started(state.started_count));
        }
        self.automaton_inputs.extend(state.checkpoint.map(|report| Input::Checkpoint(id, report)));
        self.automaton_inputs.extend(state.progress.map(|progress| Input::Progress(id, progress)));
        let exits: Vec<ObservedExit> = state.exits.into_iter().map(ObservedExit::from).collect();
        if !exits.is_empty() {
            self.on_shim_event(id, ShimEvent::Exited { first_position: 0, exits });
        }
        if state.has_received_start {
            // Report how many tasks may start, in case the shim has truncated the chain.
            self.on_shim_event(id, ShimEvent::Truncated(state.startable_count));
        }
        if state.is_reaped {
            self.on_shim_event(id, ShimEvent::Reaped);
        }
    }

    /// Handles timers, and polls the things that have no file descriptor to wait on: standby shims,
    /// exiting shims, orphans and disconnected shims.
    pub(super) fn poll_background_work(&mut self) -> Result<(), DriverError> {
        let now_ms = sys::boot_clock_ms();
        if self.timers_due_at_ms.first().is_some_and(|at_ms| *at_ms <= now_ms) {
            self.timers_due_at_ms.retain(|at_ms| *at_ms > now_ms);
            self.automaton_inputs.push_back(Input::Tick);
        }
        self.standby_shims.reap_and_refill();
        let is_running = |child: &mut Child| matches!(child.try_wait(), Ok(None));
        let exited_shims =
            self.exiting_shims.extract_if(.., |(child, _)| !child.as_mut().is_some_and(is_running));
        exited_shims.for_each(|(_, cgroup)| self.cleaner.remove_cgroup(cgroup));
        let reaped_assignments = self.orphans.extract_if(.., |_, orphans| orphans.kill_remaining());
        for (id, _) in reaped_assignments.collect::<Vec<_>>() {
            self.on_shim_event(id, ShimEvent::Reaped);
        }
        let disconnected: Vec<AssignmentId> =
            self.shims.iter().filter(|(_, shim)| shim.is_disconnected).map(|(id, _)| *id).collect();
        for id in disconnected {
            self.reconnect_or_recover(id);
        }
        Ok(())
    }

    /// Reconnects to a disconnected shim if its lock is still held. Otherwise the shim is dead, and
    /// its state is recovered from its record file.
    fn reconnect_or_recover(&mut self, id: AssignmentId) {
        let Some(shim) = self.shims.get_mut(&id) else { return };
        if !shim.is_lock_available() {
            // The shim may be starting or exiting; the next poll tries again.
            let _ = shim.connect();
            return;
        }
        shim.reap_shim_process();
        shim.is_disconnected = false;
        shim.is_dead = true;
        // Stuck processes are detected again, as orphans.
        shim.stuck_processes = None;
        tracing::warn!(assignment = %id, "the shim died");
        let directory = shim.directory().to_path_buf();
        let record_path = directory.join(RECORD_FILE);
        let chain_len = self.chain_len(id);
        let recorded_state = match RecordedState::read(&record_path) {
            Ok(recorded_state) => recorded_state,
            // The shim died before it wrote its record file, so it has started nothing.
            Err(_) if !record_path.exists() && directory.exists() => RecordedState::default(),
            Err(_) => RecordedState {
                is_damaged: true,
                boot_id: Some(self.settings.boot_id),
                ..RecordedState::default()
            },
        };
        let state = ShimState {
            is_prepared: recorded_state.is_prepared,
            prepare_failure: recorded_state.prepare_failure,
            has_received_start: recorded_state.has_received_start,
            started_count: recorded_state.started_count,
            startable_count: recorded_state.startable_count,
            exits: recorded_state.exits.iter().map(|exit| (*exit).into()).collect(),
            is_reaped: recorded_state.is_reaped,
            checkpoint: read_checkpoint(&directory),
            progress: read_progress(&directory),
            ..ShimState::default()
        };
        self.on_shim_state(id, state);
        if !recorded_state.is_reaped {
            // With a damaged record, every task may have started.
            let started_count = if recorded_state.is_damaged {
                chain_len
            } else {
                recorded_state.started_or_starting_count.max(recorded_state.started_count)
            };
            self.on_shim_event(id, ShimEvent::Died { started_count });
            let is_kill_requested = self
                .persistent_state()
                .records
                .get(&id)
                .is_some_and(|record| record.is_kill_requested);
            if is_kill_requested {
                // The shim died before it could complete the kill.
                self.kill_orphans(id, recorded_state);
            }
        }
    }

    fn chain_len(&self, id: AssignmentId) -> u32 {
        self.persistent_state().records.get(&id).map_or(0, |record| record.assignment.chain.len())
    }

    /// Writes the shim input of each new assignment into its shim directory. `details` holds what
    /// the leader has sent for each: its launch spec and related data. Returns the ids of those
    /// assignments, even if the write failed. A write error fails only the affected assignment,
    /// when it is prepared.
    pub(super) fn write_shim_inputs(
        &mut self,
        desired: &DesiredSet,
        details: Vec<(AssignmentId, AssignmentDetails)>,
    ) -> Vec<AssignmentId> {
        let mut new_ids = Vec::new();
        let mut details: BTreeMap<AssignmentId, AssignmentDetails> = details.into_iter().collect();
        let known_records = &self.persistent_state().records;
        let is_new = |desired_assignment: &&DesiredAssignment| {
            !known_records.contains_key(&desired_assignment.id)
        };
        let mut refusals = Vec::new();
        for desired_assignment in desired.assignments.iter().filter(is_new) {
            let Some(details_of_assignment) = details.remove(&desired_assignment.id) else {
                continue;
            };
            let shim_input = ShimInput {
                id: desired_assignment.id,
                chain: desired_assignment.chain.clone(),
                isolation: desired_assignment.isolation,
                lease_excess_ms: desired_assignment.lease_excess_ms.unwrap_or(0),
                assignment: details_of_assignment,
                settings: self.settings.clone(),
            };
            let directory = self.paths.shim_dir(desired_assignment.id);
            if let Err(error) = write_shim_input(&directory, &shim_input) {
                // A partial file must not be mistaken for a complete shim input.
                let _ = std::fs::remove_dir_all(&directory);
                refusals.push((desired_assignment.id, Refusal::from(error)));
            }
            new_ids.push(desired_assignment.id);
        }
        self.input_write_failures.extend(refusals);
        new_ids
    }

    /// Removes the shim inputs of those new assignments that the automaton did not accept.
    pub(super) fn remove_unused_shim_inputs(&mut self, new_ids: &[AssignmentId]) {
        for id in new_ids {
            if !self.persistent_state().records.contains_key(id) && !self.shims.contains_key(id) {
                let _ = std::fs::remove_dir_all(self.paths.shim_dir(*id));
                self.input_write_failures.remove(id);
            }
        }
    }
}

/// Creates a shim's directory with its input file.
pub(crate) fn write_shim_input(directory: &Path, shim_input: &ShimInput) -> std::io::Result<()> {
    let bytes = shim_input.to_bytes();
    if bytes.len() > ASSIGNMENT_DETAIL_BYTES_MAX {
        let message = format!(
            "the assignment details take {} bytes; the limit is {ASSIGNMENT_DETAIL_BYTES_MAX}",
            bytes.len()
        );
        return Err(std::io::Error::other(message));
    }
    create_shim_directory(directory)?;
    write_private_file(&directory.join(SHIM_INPUT_FILE), &bytes)
}

fn write_private_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(bytes)
}
