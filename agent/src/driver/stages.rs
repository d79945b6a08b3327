//! The driver's side of stages (see `staging`). An assignment's data is fetched before its shim
//! starts, saved before the assignment is reported as reaped, and released afterwards.
//!
//! Stages are slow, so a separate Tokio task, the staging task, runs them. During a fetch, the
//! assignment has no shim process, only a placeholder handle that buffers the commands for the
//! shim. So a stop or a kill has no process to signal. Rank exits are reported immediately; code
//! that needs the saved data waits for the event `Reaped`. None of this state is persisted: the
//! shims replay their events to the next agent.

use super::event_loop::EventLoop;
use super::health_checks::StartFailure;
use super::shims::ShimHandle;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use yard_agent_base::task_files::{open_for_appending, record_event};
use yard_agent_data::outputs::COLLECTION_PLAN_FILE;
use yard_agent_shim::launch::{AssignmentDetails, ShimInput};
use yard_common::cause::{Fault, PrepareStep};
use yard_common::id::FeatureLevel;
use yard_common::limits::CHECKPOINT_WAIT_MS_MAX;
use yard_common::node_event::EventKind;
use yard_core::agent::{AssignmentId, DesiredPhase, Input, ShimEvent};

/// The timeout for saving, in milliseconds. Data that is not saved in time is reported as lost. It
/// does not limit the wait for second copies of outputs.
const SAVE_TIMEOUT_MS: u64 = 600_000;
/// The timeout for saving if the assignment was stopped, in milliseconds.
const SAVE_TIMEOUT_AFTER_STOP_MS: u64 = 120_000;

/// Which assignments have stages, and where the driver sends each [`StageRequest`].
#[derive(Clone, Debug)]
pub struct StagingOptions {
    /// Whether an assignment has any stage.
    pub has_stages: fn(&AssignmentDetails) -> bool,
    /// The queue of the staging task.
    pub queue: mpsc::Sender<StageRequest>,
}

/// A request from the driver to the staging task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StageRequest {
    /// Fetch the data that the assignment needs. The reply is `DriverHandle::report_fetch_result`.
    Fetch(AssignmentId),
    /// Save the data that the ranks wrote. The reply is `DriverHandle::report_save_result`. A
    /// repeated request can only shorten the timeout.
    Save {
        /// The assignment.
        id: AssignmentId,
        /// The timeout, in milliseconds.
        timeout_ms: u64,
    },
    /// Finish the save without waiting any longer for second copies of the outputs.
    EndCopyWait(AssignmentId),
    /// Release the fetched data, even if it is incomplete. The reply is
    /// `DriverHandle::report_staged_data_released`.
    Release(AssignmentId),
}

/// Which assignments are fetching their data, or still have to save it.
#[derive(Debug, Default)]
pub(super) struct StagingState {
    /// Assignments whose data is being fetched.
    fetching: BTreeSet<AssignmentId>,
    /// Assignments that may still need a save. An assignment leaves this set when its save is
    /// requested, or turns out to be unnecessary.
    may_need_save: BTreeSet<AssignmentId>,
    /// Assignments that are being saved, each with its timeout in milliseconds. All their processes
    /// have exited.
    saving: BTreeMap<AssignmentId, u64>,
    /// Assignments that had files to collect when their processes exited. They need a release.
    collected: BTreeSet<AssignmentId>,
    /// Those of `saving` that were reported as awaiting a copy, each with the feature level at its
    /// placement.
    awaiting_copy: BTreeMap<AssignmentId, FeatureLevel>,
}

impl StagingState {
    pub(super) fn is_fetching(&self, id: AssignmentId) -> bool {
        self.fetching.contains(&id)
    }

    /// Stops waiting for the assignment's fetch. Returns whether one was in progress. If so, no
    /// rank has started, so the later save is skipped too.
    pub(super) fn stop_waiting_for_fetch(&mut self, id: AssignmentId) -> bool {
        let was_fetching = self.fetching.remove(&id);
        if was_fetching {
            self.may_need_save.remove(&id);
        }
        was_fetching
    }

    /// Forgets an assignment that is being removed from the node.
    pub(super) fn forget(&mut self, id: AssignmentId) {
        self.may_need_save.remove(&id);
        self.saving.remove(&id);
        self.awaiting_copy.remove(&id);
    }
}

impl EventLoop {
    fn has_stages(&self, shim_input: &ShimInput) -> bool {
        self.options
            .staging
            .as_ref()
            .is_some_and(|staging_options| (staging_options.has_stages)(&shim_input.assignment))
    }

    /// Whether the assignment may have left files. For a job without stages, the shim removes the
    /// plan if it finds none, so that short tasks skip the staging task.
    fn has_collection_plan(&self, id: AssignmentId) -> bool {
        self.options.staging.is_some()
            && self.paths.shim_dir(id).join(COLLECTION_PLAN_FILE).exists()
    }

    /// Starts tracking an assignment if it has stages. Returns whether it has any.
    pub(super) fn track_stages(&mut self, id: AssignmentId, shim_input: &ShimInput) -> bool {
        let has_stages = self.has_stages(shim_input);
        if has_stages {
            self.staging.may_need_save.insert(id);
        }
        has_stages
    }

    /// Queues a request for the staging task. Returns false if the queue is full, or there is no
    /// staging task. A closed queue counts as success: the agent is stopping, and the next agent
    /// repeats the request.
    fn send_stage_request(&self, request: StageRequest) -> bool {
        let send_result = self
            .options
            .staging
            .as_ref()
            .map(|staging_options| staging_options.queue.try_send(request));
        !matches!(send_result, None | Some(Err(TrySendError::Full(_))))
    }

    /// Requests the fetch of an assignment's data. Returns false if it has no stages.
    pub(super) fn start_fetch_if_needed(
        &mut self,
        id: AssignmentId,
        shim_input: &ShimInput,
    ) -> bool {
        if !self.track_stages(id, shim_input) {
            return false;
        }
        self.shims.insert(id, ShimHandle::placeholder(self.paths.shim_dir(id)));
        self.staging.fetching.insert(id);
        if !self.send_stage_request(StageRequest::Fetch(id)) {
            let reason = "too many jobs are waiting for their data on this node".into();
            self.on_fetch_result(id, Err(StartFailure { step: PrepareStep::Limits, reason }));
        }
        true
    }

    /// Records that a stage's fetch is slow, so that status reports show it as the current prepare
    /// step. Ignored once the fetch has finished.
    pub(super) fn on_slow_stage(&mut self, id: AssignmentId, stage: &str, started_wall_ms: u64) {
        if self.staging.fetching.contains(&id) {
            self.set_slow_prepare_step(id, Some((stage.into(), started_wall_ms)));
        }
    }

    /// Handles the result of a fetch.
    pub(super) fn on_fetch_result(&mut self, id: AssignmentId, result: Result<(), StartFailure>) {
        if !self.staging.fetching.remove(&id) {
            return;
        }
        self.set_slow_prepare_step(id, None);
        match result {
            Ok(()) => {
                let shim_input = self.read_shim_input(id);
                if !self.start_health_check_if_needed(id, shim_input.as_ref()) {
                    self.start_shim(id);
                }
            }
            Err(failure) => self.fail_without_shim(id, &failure),
        }
    }

    /// Queues a shim event for the automaton. `Reaped` is held back until the assignment's data is
    /// saved.
    pub(super) fn on_shim_event(&mut self, id: AssignmentId, event: ShimEvent) {
        match event {
            // No rank has started, so there is nothing to save.
            ShimEvent::Failed(_) => drop(self.staging.may_need_save.remove(&id)),
            ShimEvent::Reaped => {
                let is_saving = self.staging.saving.contains_key(&id) || self.request_save(id);
                if is_saving {
                    self.automaton_inputs.push_back(Input::Saving(id));
                    return;
                }
            }
            _ => {}
        }
        self.automaton_inputs.push_back(Input::Shim(id, event));
    }

    /// Requests the save of an assignment's data, if needed. Returns whether a save is now pending.
    fn request_save(&mut self, id: AssignmentId) -> bool {
        let needs_save = self.staging.may_need_save.remove(&id)
            || self.has_collection_plan(id) && self.staging.collected.insert(id);
        if !needs_save || !self.may_have_started(id) {
            return false;
        }
        let is_stopped =
            self.persistent_state().records.get(&id).is_some_and(|record| record.stop.is_some());
        let save_timeout_ms = self.save_timeout_ms(id, is_stopped);
        let is_queued =
            self.send_stage_request(StageRequest::Save { id, timeout_ms: save_timeout_ms });
        if is_queued {
            self.staging.saving.insert(id, save_timeout_ms);
        } else {
            tracing::warn!(
                assignment = %id,
                "skipping the save of a job's data: the staging queue is full"
            );
        }
        is_queued
    }

    /// The timeout for saving an assignment's data. A job with managed checkpoints may get a
    /// longer timeout, since copying a large checkpoint is slow.
    fn save_timeout_ms(&self, id: AssignmentId, is_stopped: bool) -> u64 {
        let shim_input = self.read_shim_input(id);
        let launch = shim_input.and_then(|shim_input| shim_input.assignment.launch);
        let copy_timeout_ms = launch
            .and_then(|launch| launch.managed_checkpoints())
            .map(|managed| managed.copy_timeout_ms.min(CHECKPOINT_WAIT_MS_MAX));
        match (copy_timeout_ms, is_stopped) {
            (None, true) => SAVE_TIMEOUT_AFTER_STOP_MS,
            (None, false) => SAVE_TIMEOUT_MS,
            (Some(copy_timeout_ms), true) => copy_timeout_ms.max(SAVE_TIMEOUT_AFTER_STOP_MS),
            (Some(_), false) => CHECKPOINT_WAIT_MS_MAX,
        }
    }

    /// Shortens the timeout of each pending save whose assignment is being stopped urgently: either
    /// a user has requested the stop, or the cluster takes the resources back, as in a preemption
    /// or a drain.
    pub(super) fn shorten_save_timeouts(&mut self) {
        let is_urgent = |id: &AssignmentId| {
            let record = self.persistent_state().records.get(id);
            let phase = record.map(|record| record.assignment.phase);
            let Some(DesiredPhase::Stop { cause, .. }) = phase else { return false };
            matches!(cause.fault(), Fault::Request | Fault::Reclaim)
        };
        let urgent_ids: Vec<_> = self.staging.saving.keys().copied().filter(is_urgent).collect();
        for id in urgent_ids {
            let is_stopped = true;
            let timeout_ms = self.save_timeout_ms(id, is_stopped);
            let is_shorter =
                self.staging.saving.get(&id).is_some_and(|old_ms| timeout_ms < *old_ms);
            if is_shorter && self.send_stage_request(StageRequest::Save { id, timeout_ms }) {
                self.staging.saving.insert(id, timeout_ms);
            }
        }
    }

    /// Records that an assignment's outputs are slow to get their second copy, and why. The cluster
    /// then gives its resources to other jobs.
    pub(super) fn on_copy_wait(&mut self, id: AssignmentId, reason: String, since_wall_ms: u64) {
        self.set_slow_prepare_step(id, Some((reason, since_wall_ms)));
        if !self.staging.saving.contains_key(&id) || self.staging.awaiting_copy.contains_key(&id) {
            return;
        }
        let Some(shim_input) = self.read_shim_input(id) else { return };
        self.staging.awaiting_copy.insert(id, shim_input.assignment.feature_level);
        self.cpu_allocator.free(id);
        self.automaton_inputs.push_back(Input::AwaitsCopy(id));
        self.end_needless_copy_waits();
    }

    /// Ends the waits for copies of attempts that can no longer succeed. The node's queue makes
    /// those copies later.
    pub(super) fn end_needless_copy_waits(&self) {
        for (id, level) in &self.staging.awaiting_copy {
            let record = self.persistent_state().records.get(id);
            if !record.is_some_and(|record| record.needs_copy(*level)) {
                // If the queue is full, the next desired set repeats the request.
                self.send_stage_request(StageRequest::EndCopyWait(*id));
            }
        }
    }

    /// Whether a rank may have run, counting events that the automaton has not processed yet.
    fn may_have_started(&self, id: AssignmentId) -> bool {
        let implies_start = |event: &ShimEvent| match event {
            ShimEvent::Started(count) | ShimEvent::Died { started_count: count } => *count > 0,
            ShimEvent::Exited { .. } => true,
            ShimEvent::Prepared
            | ShimEvent::Failed(_)
            | ShimEvent::Truncated(_)
            | ShimEvent::Reaped => false,
        };
        // Without a record in the agent's state, the assignment finished earlier, and only its
        // leftover files are being cleaned up.
        let Some(record) = self.persistent_state().records.get(&id) else { return false };
        record.started_count > 0
            || self.automaton_inputs.iter().any(|input| match input {
                Input::Shim(assignment_id, event) => *assignment_id == id && implies_start(event),
                _ => false,
            })
    }

    /// Handles a finished save. `loss_messages` describe the data that could not be saved.
    pub(super) fn on_save_result(&mut self, id: AssignmentId, loss_messages: &[String]) {
        if let Some(shim_input) = self.read_shim_input(id).filter(|_| !loss_messages.is_empty())
            && let Some((task, attempt)) = shim_input.chain.tasks().last()
        {
            let log_directory = self.paths.attempt_logs(shim_input.assignment.job, task, attempt);
            // Show the losses in the logs of the last task.
            let file = open_for_appending(&log_directory.join("prepare.err"));
            let _ = file.and_then(|mut file| writeln!(file, "{}", loss_messages.join("\n")));
            for message in loss_messages {
                record_event(&log_directory, &EventKind::WriteLoss.warning(message));
            }
        }
        self.staging.awaiting_copy.remove(&id);
        if self.staging.saving.remove(&id).is_some() {
            self.automaton_inputs.extend(loss_messages.first().map(|_| Input::WritesLost(id)));
            self.automaton_inputs.push_back(Input::Shim(id, ShimEvent::Reaped));
        }
    }

    /// Requests the release of an assignment's staged data. Returns false if it has no stages.
    /// Otherwise the shim directory must remain until the release has finished, so that the next
    /// agent can repeat the release.
    pub(super) fn start_stage_release_if_needed(
        &mut self,
        id: AssignmentId,
        shim_input: Option<&ShimInput>,
    ) -> bool {
        let has_stages = self.staging.collected.remove(&id)
            || shim_input.is_some_and(|shim_input| self.has_stages(shim_input))
            || self.has_collection_plan(id);
        if !has_stages {
            return false;
        }
        if !self.send_stage_request(StageRequest::Release(id)) {
            tracing::warn!(
                assignment = %id,
                "the staging queue is full; a job's staged data remains until the agent restarts"
            );
        }
        true
    }

    /// Removes the shim directory once the staged data has been released, unless the driver still
    /// has a shim for the assignment.
    pub(super) fn on_data_released(&self, id: AssignmentId) {
        if !self.shims.contains_key(&id) {
            self.cleaner.remove(&self.paths.shim_dir(id));
        }
    }
}
