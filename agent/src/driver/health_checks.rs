//! Requests health checks before an assignment starts (a *preflight check*) and after it has
//! failed, and handles faults of its GPUs. Also writes to the job's log why an assignment could not
//! start, or what it was waiting for when its prepare timeout expired.
//!
//! A preflight check is the agent's own. The job's `preflight` command runs later, in the shim.
//!
//! Checks are slow, so a Tokio task runs them, outside the driver's thread. Until the result of a
//! preflight check arrives, the assignment has no shim process that could be signaled or killed,
//! only a placeholder handle that buffers the shim's commands.

use super::event_loop::EventLoop;
use super::shims::ShimHandle;
use crate::limits::HEALTH_CHECK_TTL_MS;
use std::io::Write;
use tokio::sync::mpsc;
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_base::task_files::{open_for_appending, write_prepare_error};
use yard_agent_shim::launch::ShimInput;
use yard_agent_sys::{boot_clock_ms, wall_ms};
use yard_common::ExitCause;
use yard_common::cause::{Fault, PrepareStep};
use yard_common::format_rounded_duration;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_core::agent::{
    AssignmentId, Input, ObservedExit, ScheduledStop, ShimEvent, ShimInstruction,
};

/// Which assignments are checked, and where the requests are sent.
#[derive(Clone, Debug)]
pub struct HealthCheckOptions {
    /// Whether all assignments are checked, rather than only those with GPUs.
    pub checks_all_jobs: bool,
    /// The queue of the Tokio task that runs the checks. It answers preflight checks with
    /// `DriverHandle::report_health_check_result`.
    pub queue: mpsc::Sender<HealthCheckRequest>,
}

/// A request for a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthCheckRequest {
    /// A preflight check. The assignment is not prepared until the result arrives.
    Preflight(PreflightRequest),
    /// A check of the node after a task of this assignment has failed. It has no reply.
    AfterFailure(AssignmentId),
}

/// The subject of a preflight check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreflightRequest {
    /// The assignment.
    pub id: AssignmentId,
    /// UUIDs of its GPUs.
    pub gpu_uuids: Vec<String>,
    /// Whether the assignment has exclusive use of these GPUs.
    pub is_exclusive: bool,
}

/// Why an assignment cannot start on this node: its preflight check or one of its stages has
/// failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The step that failed.
    pub step: PrepareStep,
    /// The human-readable reason.
    pub reason: String,
}

impl EventLoop {
    /// Reads the assignment's shim input; `None` if it is missing or cannot be decoded.
    pub(super) fn read_shim_input(&self, id: AssignmentId) -> Option<ShimInput> {
        let bytes = std::fs::read(self.paths.shim_dir(id).join(SHIM_INPUT_FILE)).ok()?;
        ShimInput::from_bytes(&bytes).ok()
    }

    /// Requests a preflight check, if one applies. Returns whether the assignment must wait for it.
    pub(super) fn start_health_check_if_needed(
        &mut self,
        id: AssignmentId,
        shim_input: Option<&ShimInput>,
    ) -> bool {
        let (Some(check_options), Some(shim_input)) = (&self.options.health_checks, shim_input)
        else {
            return false;
        };
        let assignment = &shim_input.assignment;
        if !check_options.checks_all_jobs && assignment.gpus.is_empty() {
            return false;
        }
        let gpu_uuids = assignment.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
        // An assignment that gets only a fraction of each GPU may share it with others.
        let is_exclusive = assignment.gpu_parts >= WHOLE_GPU_PARTS;
        let request = PreflightRequest { id, gpu_uuids, is_exclusive };
        if check_options.queue.try_send(HealthCheckRequest::Preflight(request)).is_err() {
            tracing::warn!(
                assignment = %id,
                "skipping the preflight check: the check queue is full"
            );
            return false;
        }
        let directory = self.paths.shim_dir(id);
        self.shims.entry(id).or_insert_with(|| ShimHandle::placeholder(directory));
        self.awaiting_preflight.insert(id);
        true
    }

    /// Requests a health check if one of the tasks failed, since the node may be at fault. The exit
    /// is reported without waiting for the check. Failures in quick succession share one check.
    pub(super) fn request_check_after_failure(&mut self, id: AssignmentId, exits: &[ObservedExit]) {
        let Some(check_options) = &self.options.health_checks else { return };
        let stop = self.persistent_state().records.get(&id).and_then(|record| record.stop);
        if !exits.iter().any(|exit| is_failure(*exit, stop)) {
            return;
        }
        let now_ms = boot_clock_ms();
        let check_interval_ms_min = HEALTH_CHECK_TTL_MS;
        if self.last_failure_check_at_ms.is_some_and(|checked_at_ms| {
            now_ms < checked_at_ms.saturating_add(check_interval_ms_min)
        }) {
            return;
        }
        let uses_gpus = |shim_input: ShimInput| !shim_input.assignment.gpus.is_empty();
        if check_options.checks_all_jobs || self.read_shim_input(id).is_some_and(uses_gpus) {
            self.last_failure_check_at_ms = Some(now_ms);
            // If the queue is full, preflight checks are pending, and they check the same things.
            let _ = check_options.queue.try_send(HealthCheckRequest::AfterFailure(id));
        }
    }

    /// Handles the result of a preflight check.
    pub(super) fn on_health_check_result(
        &mut self,
        id: AssignmentId,
        result: Result<(), StartFailure>,
    ) {
        if !self.awaiting_preflight.remove(&id) {
            return;
        }
        match result {
            Ok(()) => self.start_shim(id),
            Err(failure) => self.fail_without_shim(id, &failure),
        }
    }

    /// Fails an assignment without starting its shim.
    pub(super) fn fail_without_shim(&mut self, id: AssignmentId, failure: &StartFailure) {
        self.log_start_failure(id, &failure.reason);
        self.shims.insert(id, ShimHandle::dead(self.paths.shim_dir(id)));
        self.on_shim_event(id, ShimEvent::Failed(ExitCause::PrepareFailed(failure.step)));
    }

    /// Writes the reason to the log directory of the assignment's first task.
    fn log_start_failure(&self, id: AssignmentId, reason: &str) {
        let Some(shim_input) = self.read_shim_input(id) else { return };
        let Some((task, attempt)) = shim_input.chain.tasks().next() else { return };
        write_prepare_error(
            &self.paths.attempt_logs(shim_input.assignment.job, task, attempt),
            reason,
        );
    }

    /// Whether the assignment is waiting for a stage or a preflight check, and so has no shim yet.
    pub(super) fn is_shim_start_deferred(&self, id: AssignmentId) -> bool {
        self.awaiting_preflight.contains(&id) || self.staging.is_fetching(id)
    }

    /// Stops waiting for the assignment's stages or preflight check. Returns whether it was
    /// waiting, in which case it has no processes.
    pub(super) fn cancel_deferred_shim_start(&mut self, id: AssignmentId) -> bool {
        // `|` does not short-circuit, so both waits are cancelled.
        let was_waiting =
            self.awaiting_preflight.remove(&id) | self.staging.stop_waiting_for_fetch(id);
        if was_waiting {
            let placeholder = self.shims.insert(id, ShimHandle::dead(self.paths.shim_dir(id)));
            self.log_stage_if_prepare_timed_out(
                id,
                placeholder.and_then(|shim| shim.slow_prepare_step),
            );
        }
        was_waiting
    }

    /// After a prepare timeout, writes to the job's log which stage was still in progress. `stage`
    /// is its name and start time.
    fn log_stage_if_prepare_timed_out(&self, id: AssignmentId, stage: Option<(String, u64)>) {
        if let Some(reason) = self.prepare_timeout_message(id, stage) {
            self.log_start_failure(id, &reason);
        }
    }

    /// After a prepare timeout, appends the shim's unfinished step to the job's log `prepare.err`,
    /// once. Does nothing after any other stop.
    pub(super) fn log_shim_step_if_prepare_timed_out(&mut self, id: AssignmentId) {
        let step = self.shims.get(&id).and_then(|shim| shim.slow_prepare_step.clone());
        let Some(reason) = self.prepare_timeout_message(id, step) else { return };
        self.set_slow_prepare_step(id, None);
        let Some(shim_input) = self.read_shim_input(id) else { return };
        let Some((task, attempt)) = shim_input.chain.tasks().next() else { return };
        let log_directory = self.paths.attempt_logs(shim_input.assignment.job, task, attempt);
        // Best effort: the exit cause is reported in any case.
        let file = open_for_appending(&log_directory.join("prepare.err"));
        let _ = file.and_then(|mut file| writeln!(file, "{reason}"));
    }

    /// The message for a step, given by its name and start time, that was still in progress when
    /// the prepare timeout stopped the assignment. `None` if there is no such step or stop.
    fn prepare_timeout_message(
        &self,
        id: AssignmentId,
        step: Option<(String, u64)>,
    ) -> Option<String> {
        let scheduled_stop =
            self.persistent_state().records.get(&id).and_then(|record| record.stop);
        // Every prepare timeout has the cause `Barrier`, whichever step was in progress.
        let timeout_cause = ExitCause::PrepareFailed(PrepareStep::Barrier);
        let has_timed_out = scheduled_stop.is_some_and(|stop| stop.cause == timeout_cause);
        let (step_name, started_wall_ms) = step.filter(|_| has_timed_out)?;
        let elapsed = format_rounded_duration(wall_ms().saturating_sub(started_wall_ms));
        Some(format!("{step_name}: not ready after {elapsed}; raise prepare_timeout"))
    }

    /// Reports a GPU fault to the automaton, for each assignment that uses one of the devices.
    /// `xid` is the error number of NVIDIA's driver.
    pub(super) fn on_gpu_fault(&mut self, gpu_uuids: &[String], xid: u32, is_fatal: bool) {
        let records = self.persistent_state().records.values();
        let active_records = records.filter(|record| {
            let has_shim = record.instruction > ShimInstruction::Nothing;
            record.is_unfinished() && has_shim
        });
        let ids: Vec<AssignmentId> =
            active_records.map(yard_core::agent::AssignmentRecord::id).collect();
        for id in ids {
            let Some(shim_input) = self.read_shim_input(id) else { continue };
            if shim_input.assignment.gpus.iter().any(|gpu| gpu_uuids.contains(&gpu.uuid)) {
                tracing::warn!(
                    assignment = %id,
                    xid,
                    is_fatal,
                    "a GPU assigned to the job failed"
                );
                self.automaton_inputs.push_back(Input::GpuFault { id, xid, is_fatal });
            }
        }
    }
}

/// Whether a task failed, as opposed to succeeding or being stopped on request.
fn is_failure(exit: ObservedExit, stop: Option<ScheduledStop>) -> bool {
    let cause = match stop {
        Some(stop) if exit.was_stopped => stop.cause,
        _ => exit.cause,
    };
    match cause.fault() {
        // If another node of the gang failed, that node runs the check.
        Fault::User | Fault::Infra => cause != ExitCause::StoppedWithGang,
        Fault::None | Fault::Request | Fault::Reclaim => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_was_stopped_on_request_has_not_failed() {
        let unrequested_exit = |cause| ObservedExit { cause, was_stopped: false, rank: None };
        let stopped_exit =
            ObservedExit { cause: ExitCause::Signaled(15), was_stopped: true, rank: None };
        let stop = |cause| Some(ScheduledStop { cause, kill_at_ms: 0, is_from_desired_set: true });
        let failed_exit = unrequested_exit(ExitCause::Exited(1));
        assert!(is_failure(failed_exit, None));
        assert!(is_failure(failed_exit, stop(ExitCause::Cancelled)), "it failed before the stop");
        assert!(is_failure(stopped_exit, stop(ExitCause::TimedOut)));
        assert!(!is_failure(unrequested_exit(ExitCause::Exited(0)), None));
        for cause in [ExitCause::Cancelled, ExitCause::Preempted, ExitCause::StoppedWithGang] {
            assert!(!is_failure(stopped_exit, stop(cause)), "{cause}");
        }
    }
}
