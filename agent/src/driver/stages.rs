//! The driver's side of stages (see `staging`). An assignment's data is fetched before its shim
//! starts, saved before the assignment is reported as reaped, and released afterwards.
//!
//! Stages are slow, so a separate Tokio task, the staging task, runs them. During a fetch, the
//! assignment has only a placeholder that buffers the shim's commands, and a stop or a kill has no
//! process to signal. Rank exits are reported immediately; consumers of the saved data wait for
//! `Reaped`. None of this state is persisted: the shims replay their events to the next agent.

use super::check::PreflightFailure;
use super::event_loop::EventLoop;
use super::shims::Shim;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use yard_agent_base::task_files::open_stream;
use yard_agent_shim::launch::{Assignment, Orders};
use yard_common::cause::{Fault, PrepareStep};
use yard_core::agent::{AssignmentId, DesiredPhase, Input, ShimEvent};

/// The timeout for saving, in milliseconds. Data that is not saved in time is reported as lost.
const SAVE_MS_MAX: u64 = 600_000;
/// The timeout for saving if the assignment was stopped, in milliseconds.
const STOPPED_SAVE_MS_MAX: u64 = 120_000;

/// Which assignments have stages, and where the requests are sent.
#[derive(Clone, Debug)]
pub struct Stages {
    /// Whether an assignment has any stage.
    pub applies: fn(&Assignment) -> bool,
    /// The queue of the staging task.
    pub queue: mpsc::Sender<StageOrder>,
}

/// A request from the driver to the staging task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StageOrder {
    /// Fetch the data that the assignment needs. The reply is `DriverHandle::report_fetch_result`.
    Fetch(AssignmentId),
    /// Save the data that the ranks wrote. The reply is `DriverHandle::report_save_result`. A
    /// repeated request can only shorten the timeout.
    Save {
        /// The assignment.
        id: AssignmentId,
        /// The timeout, in milliseconds.
        within_ms: u64,
    },
    /// Release the fetched data, even if it is incomplete. The reply is
    /// `DriverHandle::report_stages_released`.
    Release(AssignmentId),
}

/// The progress of assignments that have stages.
#[derive(Debug, Default)]
pub(super) struct Staged {
    /// Assignments whose data is being fetched.
    fetching: BTreeSet<AssignmentId>,
    /// Assignments whose save has not started.
    unsaved: BTreeSet<AssignmentId>,
    /// Assignments that are being saved, each with its timeout in milliseconds. All their processes
    /// have exited.
    saving: BTreeMap<AssignmentId, u64>,
}

impl Staged {
    pub(super) fn is_waiting(&self, id: AssignmentId) -> bool {
        self.fetching.contains(&id)
    }

    /// Stops waiting for the assignment's fetch. Returns whether one was in progress.
    pub(super) fn cancel_wait(&mut self, id: AssignmentId) -> bool {
        let was_waiting = self.fetching.remove(&id);
        if was_waiting {
            self.unsaved.remove(&id);
        }
        was_waiting
    }

    /// Forgets a released assignment.
    pub(super) fn forget(&mut self, id: AssignmentId) {
        self.unsaved.remove(&id);
        self.saving.remove(&id);
    }
}

impl EventLoop {
    fn has_stages(&self, shim_input: &Orders) -> bool {
        self.options.stages.as_ref().is_some_and(|stages| (stages.applies)(&shim_input.assignment))
    }

    /// Starts tracking an assignment if it has stages. Returns whether it has any.
    pub(super) fn track_stages(&mut self, id: AssignmentId, shim_input: &Orders) -> bool {
        let has_stages = self.has_stages(shim_input);
        if has_stages {
            self.staged.unsaved.insert(id);
        }
        has_stages
    }

    /// Queues a request for the staging task. Returns false if the queue is full, or there is no
    /// staging task. A closed queue counts as success: the agent is stopping, and the next agent
    /// repeats the request.
    fn send_stage_order(&self, request: StageOrder) -> bool {
        let send_result = self.options.stages.as_ref().map(|stages| stages.queue.try_send(request));
        !matches!(send_result, None | Some(Err(TrySendError::Full(_))))
    }

    /// Requests the fetch of an assignment's data. Returns false if it has no stages.
    pub(super) fn request_staging(&mut self, id: AssignmentId, shim_input: &Orders) -> bool {
        if !self.track_stages(id, shim_input) {
            return false;
        }
        self.shims.insert(id, Shim::waiting(self.paths.shim(id)));
        self.staged.fetching.insert(id);
        if !self.send_stage_order(StageOrder::Fetch(id)) {
            let reason = "too many jobs are waiting for their data on this node".into();
            self.on_fetched(id, Err(PreflightFailure { step: PrepareStep::Limits, why: reason }));
        }
        true
    }

    /// Records a slow stage, for status reports.
    pub(super) fn on_stage_slow(&mut self, id: AssignmentId, stage: &str, started_wall_ms: u64) {
        if self.staged.fetching.contains(&id) {
            self.set_preparing_step(id, Some((stage.into(), started_wall_ms)));
        }
    }

    /// Handles the result of a fetch.
    pub(super) fn on_fetched(&mut self, id: AssignmentId, result: Result<(), PreflightFailure>) {
        if !self.staged.fetching.remove(&id) {
            return;
        }
        self.set_preparing_step(id, None);
        match result {
            Ok(()) => {
                let shim_input = self.orders(id);
                if !self.request_preflight(id, shim_input.as_ref()) {
                    self.start_shim(id);
                }
            }
            Err(failure) => self.refuse(id, &failure),
        }
    }

    /// Queues a shim event for the automaton. `Reaped` is held back until the assignment's data is
    /// saved.
    pub(super) fn on_shim_event(&mut self, id: AssignmentId, event: ShimEvent) {
        match event {
            // No rank has started, so there is nothing to save.
            ShimEvent::Failed(_) => drop(self.staged.unsaved.remove(&id)),
            ShimEvent::Reaped => {
                let is_saving = self.staged.saving.contains_key(&id) || self.request_save(id);
                if is_saving {
                    return;
                }
            }
            _ => {}
        }
        self.inputs.push_back(Input::Shim(id, event));
    }

    /// Requests the save of an assignment's data, if needed. Returns whether a save is now pending.
    fn request_save(&mut self, id: AssignmentId) -> bool {
        if !self.staged.unsaved.remove(&id) || !self.has_started(id) {
            return false;
        }
        let is_stopped = self.kept().records.get(&id).is_some_and(|record| record.stop.is_some());
        let save_timeout_ms = if is_stopped { STOPPED_SAVE_MS_MAX } else { SAVE_MS_MAX };
        let is_queued = self.send_stage_order(StageOrder::Save { id, within_ms: save_timeout_ms });
        if is_queued {
            self.staged.saving.insert(id, save_timeout_ms);
        } else {
            tracing::warn!(
                assignment = %id,
                "skipping the save of a job's data: the staging queue is full"
            );
        }
        is_queued
    }

    /// Shortens the timeout of pending saves whose jobs are cancelled, or whose nodes are
    /// reclaimed.
    pub(super) fn shorten_save_deadlines(&mut self) {
        let is_urgent = |id: &AssignmentId| {
            let record = self.kept().records.get(id);
            let phase = record.map(|record| record.assignment.phase);
            let Some(DesiredPhase::Stop { cause, .. }) = phase else { return false };
            matches!(cause.fault(), Fault::Request | Fault::Reclaim)
        };
        let long_saves =
            self.staged.saving.iter().filter(|(_, timeout_ms)| **timeout_ms > STOPPED_SAVE_MS_MAX);
        let urgent_ids: Vec<_> = long_saves.map(|(id, _)| *id).filter(is_urgent).collect();
        for id in urgent_ids {
            if self.send_stage_order(StageOrder::Save { id, within_ms: STOPPED_SAVE_MS_MAX }) {
                self.staged.saving.insert(id, STOPPED_SAVE_MS_MAX);
            }
        }
    }

    /// Whether a rank may have run, counting events that the automaton has not processed yet.
    fn has_started(&self, id: AssignmentId) -> bool {
        let implies_start = |event: &ShimEvent| match event {
            ShimEvent::Started(count) | ShimEvent::Died { started: count } => *count > 0,
            ShimEvent::Ended { .. } => true,
            ShimEvent::Prepared | ShimEvent::Failed(_) | ShimEvent::Cut(_) | ShimEvent::Reaped => {
                false
            }
        };
        // Without a record, this is a leftover of an assignment that has already finished.
        let Some(record) = self.kept().records.get(&id) else { return false };
        record.started > 0
            || self.inputs.iter().any(|input| match input {
                Input::Shim(event_id, event) => *event_id == id && implies_start(event),
                _ => false,
            })
    }

    /// Handles a finished save. `losses` describes the data that could not be saved.
    pub(super) fn on_saved(&mut self, id: AssignmentId, losses: &[String]) {
        if let Some(shim_input) = self.orders(id).filter(|_| !losses.is_empty())
            && let Some((task, attempt)) = shim_input.chain.tasks().last()
        {
            let log_directory = self.paths.attempt_logs(shim_input.assignment.job, task, attempt);
            // Show the losses in the logs of the last task.
            let file = open_stream(&log_directory.join("prepare.err"));
            let _ = file.and_then(|mut file| writeln!(file, "{}", losses.join("\n")));
        }
        if self.staged.saving.remove(&id).is_some() {
            self.inputs.push_back(Input::Shim(id, ShimEvent::Reaped));
        }
    }

    /// Requests the release of an assignment's staged data. Returns false if it has no stages.
    /// Otherwise the shim directory must remain until the release, so that the next agent can
    /// repeat it.
    pub(super) fn request_stage_release(
        &self,
        id: AssignmentId,
        shim_input: Option<&Orders>,
    ) -> bool {
        let has_stages = shim_input.is_some_and(|shim_input| self.has_stages(shim_input));
        if !has_stages {
            return false;
        }
        if !self.send_stage_order(StageOrder::Release(id)) {
            tracing::warn!(
                assignment = %id,
                "the staging queue is full; a job's staged data remains until the agent restarts"
            );
        }
        true
    }

    /// Removes the shim directory once the staged data has been released.
    pub(super) fn on_stages_released(&self, id: AssignmentId) {
        if !self.shims.contains_key(&id) {
            self.cleaner.remove(&self.paths.shim(id));
        }
    }
}
