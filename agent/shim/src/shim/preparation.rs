//! Runs the steps of [`crate::prepare`]. The assignment is prepared when all have succeeded.
//!
//! A step may run a program. That program is a *probe* if it only tests for something: its failure
//! is recorded as a result, and the preparation continues.
//!
//! The shim's journal records its state changes in a file, but has no entries for these programs.
//! If the shim dies, the agent finds their processes as it finds the leftover processes of ranks:
//! by their cgroup, or by an environment variable that marks them.
//!
//! A failure is reported with its kind, as in `PrepareFailed(Mount)`. The enum `PrepareStep` lists
//! these kinds of failure; the steps themselves are in `PREPARE_STEPS`.

use super::ShimError;
use super::message::FromShim;
use super::record::Entry;
use super::run::Shim;
use super::task::{exit_cause_of, exit_cause_of_start_error, start_piped};
use crate::prepare::{PREPARE_STEPS, StepProgram};
use std::io::Write;
use yard_agent_base::cgroup::{OomCause, OomCounters};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::{open_for_appending_with_owner, write_prepare_error};
use yard_agent_images::root::EXIT_NO_WORKDIR;
use yard_agent_sys as sys;
use yard_agent_sys::{StartError, StartOperation, WaitResult, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;

/// A step that takes longer than this is logged. If its program is still running, it is also
/// reported to the agent.
pub(super) const SLOW_STEP_THRESHOLD_MS: u64 = 500;

/// The program of a prepare step, which is about to start or is running.
#[derive(Debug)]
pub(super) struct PrepareStepExecution {
    /// The step's index in [`PREPARE_STEPS`].
    step_index: usize,
    program: StepProgram,
    /// The uid and gid that own the program's logs.
    owner_ids: (u32, u32),
    /// `None` until the program has started.
    pid: Option<i32>,
    /// When the program started, by the boot clock.
    started_at_ms: u64,
    /// Whether the step has been reported to the agent as slow.
    is_reported_slow: bool,
    has_timed_out: bool,
    /// The cgroup's out-of-memory counters before the program started.
    oom_counters_at_start: OomCounters,
    /// `None` until the program has exited.
    exit_status: Option<WaitStatus>,
}

impl PrepareStepExecution {
    fn new(step_index: usize, program: StepProgram, owner_ids: (u32, u32)) -> PrepareStepExecution {
        PrepareStepExecution {
            step_index,
            program,
            owner_ids,
            pid: None,
            started_at_ms: 0,
            is_reported_slow: false,
            has_timed_out: false,
            oom_counters_at_start: OomCounters::default(),
            exit_status: None,
        }
    }

    /// Whether the program has this process id, and has not been reaped.
    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid) && self.exit_status.is_none()
    }

    /// Whether the program has started.
    pub(super) fn has_started(&self) -> bool {
        self.pid.is_some()
    }

    /// When the program times out.
    fn timeout_at_ms(&self) -> u64 {
        self.started_at_ms.saturating_add(self.program.timeout_ms)
    }

    /// When the shim must next check the program: at its timeout, or earlier to report it as slow.
    /// `None` unless it is running and has not timed out.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        let is_running = self.pid.is_some() && self.exit_status.is_none() && !self.has_timed_out;
        let report_at_ms = if self.is_reported_slow {
            u64::MAX
        } else {
            self.started_at_ms.saturating_add(SLOW_STEP_THRESHOLD_MS)
        };
        is_running.then(|| self.timeout_at_ms().min(report_at_ms))
    }

    /// Makes the shim report a slow step again, for a new agent.
    pub(super) fn reset_slow_report(&mut self) {
        self.is_reported_slow = false;
    }

    /// Appends an explanation of the failure to the log file of the program's stderr.
    fn append_to_stderr_log(&self, text: &str) {
        let [_, stderr_path] = &self.program.process.log_files;
        // The cause is reported to the agent even if this write fails.
        let stderr = open_for_appending_with_owner(stderr_path, self.owner_ids);
        let _ = stderr.and_then(|mut file| writeln!(file, "{text}"));
    }
}

impl Shim {
    /// Runs the steps from `first_step_index` on. Returns early at a step that must wait for the
    /// other nodes of the gang (the *barrier*). Also returns early at a step that has a program,
    /// which the caller or the main loop then starts.
    pub(super) fn prepare_from(&mut self, first_step_index: usize) -> Result<(), ShimError> {
        for (step_index, step) in PREPARE_STEPS.iter().enumerate().skip(first_step_index) {
            if step.needs_gang_barrier() && self.enter_barrier_if_needed(step_index) {
                return self.handle_gang_events();
            }
            let Some(sandbox) = &mut self.sandbox else { return Ok(()) };
            let started_at_ms = sys::boot_clock_ms();
            match step.prepare(sandbox).and_then(|()| step.build_program(sandbox)) {
                Ok(None) => log_if_slow(step_index, started_at_ms),
                Ok(Some(program)) => {
                    self.prepare_step =
                        Some(PrepareStepExecution::new(step_index, program, sandbox.owner_ids()));
                    return Ok(());
                }
                Err(error) => return self.fail_preparation_and_explain(&error),
            }
        }
        self.journal.write(&Entry::Prepared)?;
        self.journal.report_to_agent(FromShim::Prepared);
        if let Some(sandbox) = &mut self.sandbox {
            sandbox.choose_mpi_launcher();
        }
        self.prestart_pmix_server();
        Ok(())
    }

    /// Fails the preparation, and writes the error to the attempt's logs for the user.
    pub(super) fn fail_preparation_and_explain(
        &mut self,
        error: &PrepareError,
    ) -> Result<(), ShimError> {
        // The exit cause alone does not show the user which value was wrong.
        if let Some(sandbox) = &self.sandbox
            && let Some((task, attempt)) = sandbox.shim_input.chain.tasks().next()
        {
            write_prepare_error(&sandbox.log_directory(task, attempt), &error.to_string());
        }
        self.fail_preparation(error)
    }

    /// Fails the preparation: no task will run.
    pub(super) fn fail_preparation(&mut self, error: &PrepareError) -> Result<(), ShimError> {
        log(format_args!("{error}"));
        self.fail_preparation_with_cause(error.exit_cause())
    }

    /// Reaps the step's program if it has exited.
    pub(super) fn reap_prepare_step_program(&mut self) -> Result<(), ShimError> {
        let Some(execution) = &mut self.prepare_step else { return Ok(()) };
        let Some(pid) = execution.pid.filter(|_| execution.exit_status.is_none()) else {
            return Ok(());
        };
        let should_reap = true;
        if let WaitResult::Terminated(_, status) =
            sys::poll_child(Some(pid), should_reap).map_err(ShimError::Wait)?
        {
            execution.exit_status = Some(status);
        }
        Ok(())
    }

    /// Starts the step's program, enforces its timeout, or handles its exit.
    pub(super) fn advance_preparation(&mut self) -> Result<(), ShimError> {
        let is_stopping = self.journal.is_stopping();
        let Some(execution) = &mut self.prepare_step else { return Ok(()) };
        if !execution.has_started() {
            if is_stopping {
                self.prepare_step = None;
                return Ok(());
            }
            return self.start_step_program();
        }
        let Some(status) = execution.exit_status else {
            if !execution.has_timed_out && sys::boot_clock_ms() >= execution.timeout_at_ms() {
                execution.has_timed_out = true;
                self.is_killing = true;
            }
            self.report_slow_step();
            return Ok(());
        };
        // The program has exited. Kill the processes that it has left behind.
        if !self.has_no_processes() {
            self.is_killing = true;
            return Ok(());
        }
        self.log_pipes.finish();
        // During a stop, the program's exit status does not matter.
        match self.prepare_step.take() {
            Some(execution) if !is_stopping => self.finish_step_program(&execution, status),
            _ => Ok(()),
        }
    }

    /// Reports a slow step. Fast steps are not reported, since each report wakes the agent.
    fn report_slow_step(&mut self) {
        let Some(execution) =
            self.prepare_step.as_mut().filter(|execution| !execution.is_reported_slow)
        else {
            return;
        };
        let elapsed_ms = sys::boot_clock_ms().saturating_sub(execution.started_at_ms);
        if elapsed_ms >= SLOW_STEP_THRESHOLD_MS {
            execution.is_reported_slow = true;
            let started_wall_ms = sys::wall_ms().saturating_sub(elapsed_ms);
            let name = PREPARE_STEPS[execution.step_index].name().to_string();
            self.journal.report_to_agent(FromShim::SlowPrepareStep(name, started_wall_ms));
        }
    }

    fn start_step_program(&mut self) -> Result<(), ShimError> {
        let lease = self.lease_file.as_ref().and_then(LeaseFile::read);
        // Whatever the job's isolation, a process may start only before the lease expires.
        let lease_expires_at_ms = lease.map_or(0, |lease| lease.expires_at_ms);
        let (Some(sandbox), Some(execution)) = (&mut self.sandbox, &mut self.prepare_step) else {
            return Ok(());
        };
        if sys::boot_clock_ms() >= lease_expires_at_ms {
            self.is_waiting_for_lease = true;
            return Ok(());
        }
        execution.oom_counters_at_start = sandbox.cgroup.oom_counters();
        let program = &execution.program;
        let extra_fd = None;
        match start_piped(
            sandbox,
            &program.process,
            extra_fd,
            lease_expires_at_ms,
            &mut self.log_pipes,
        ) {
            Ok(pid) => {
                self.is_waiting_for_lease = false;
                execution.pid = Some(pid);
                execution.started_at_ms = sys::boot_clock_ms();
                Ok(())
            }
            Err(StartError { operation: StartOperation::Deadline, .. }) => {
                self.is_waiting_for_lease = true;
                Ok(())
            }
            // A probe that cannot start has a negative result, and the preparation continues.
            Err(_) if PREPARE_STEPS[execution.step_index].probe_result_slot(sandbox).is_some() => {
                let next_step_index = execution.step_index + 1;
                self.prepare_step = None;
                self.is_waiting_for_lease = false;
                self.continue_preparing(next_step_index)
            }
            Err(error) => {
                let cause = match exit_cause_of_start_error(error) {
                    ExitCause::StartFailed(_) => ExitCause::PrepareFailed(program.failure_kind),
                    cause => cause,
                };
                let os_error = std::io::Error::from_raw_os_error(error.errno);
                let hint = sandbox.start_error_hint(&program.process, error.errno);
                execution.append_to_stderr_log(&format!(
                    "{} did not start: {os_error}{hint}",
                    program.name
                ));
                self.fail_preparation_with_cause(cause)
            }
        }
    }

    fn finish_step_program(
        &mut self,
        execution: &PrepareStepExecution,
        status: WaitStatus,
    ) -> Result<(), ShimError> {
        let cause = exit_cause_of(status);
        let has_succeeded = cause.is_success() && !execution.has_timed_out;
        let probe_slot = self
            .sandbox
            .as_mut()
            .and_then(|sandbox| PREPARE_STEPS[execution.step_index].probe_result_slot(sandbox));
        let is_probe = probe_slot.is_some();
        if let Some(probe_slot) = probe_slot {
            *probe_slot = has_succeeded;
        }
        if is_probe || has_succeeded {
            log_if_slow(execution.step_index, execution.started_at_ms);
            // If a probe was killed for its timeout, it has now exited. Clear `is_killing`, so that
            // the next step's program is not killed too.
            self.is_killing &= !execution.has_timed_out;
            return self.continue_preparing(execution.step_index + 1);
        }
        let oom_counters = self.sandbox.as_ref().map(|sandbox| sandbox.cgroup.oom_counters());
        // Recognize SIGKILL, either directly or as a shell's exit code (128 + 9).
        let was_killed = matches!(cause, ExitCause::Signaled(9) | ExitCause::Exited(137));
        let oom_cause = oom_counters
            .unwrap_or_default()
            .oom_cause_since(execution.oom_counters_at_start)
            .filter(|_| was_killed);
        let name = execution.program.name;
        match oom_cause {
            _ if execution.has_timed_out => {
                execution.append_to_stderr_log(&execution.program.timeout_message)
            }
            Some(OomCause::Node) => {
                execution.append_to_stderr_log(&format!(
                    "{name} was killed: the node ran out of memory"
                ));
            }
            Some(OomCause::Limit) => {
                execution.append_to_stderr_log(&format!(
                    "{name} ran out of memory: raise resources.memory"
                ));
            }
            None if execution.program.prints_own_error => {}
            None => execution.append_to_stderr_log(&format!("{name} failed: {cause:#}")),
        }
        let node_oom_exit_cause = oom_cause
            .map(OomCause::exit_cause)
            .filter(|cause| *cause == ExitCause::NodeOutOfMemory && !execution.has_timed_out);
        let failure_kind = classify_failure(
            execution.program.failure_kind,
            execution.has_timed_out,
            cause,
            oom_cause,
        );
        self.fail_preparation_with_cause(
            node_oom_exit_cause.unwrap_or(ExitCause::PrepareFailed(failure_kind)),
        )
    }

    fn continue_preparing(&mut self, next_step_index: usize) -> Result<(), ShimError> {
        self.prepare_from(next_step_index)?;
        if self.prepare_step.is_some() { self.start_step_program() } else { Ok(()) }
    }

    fn fail_preparation_with_cause(&mut self, cause: ExitCause) -> Result<(), ShimError> {
        self.prepare_step = None;
        self.is_waiting_for_lease = false;
        let cause = self.override_cause_if_shutting_down(cause);
        self.on_prepare_failed(cause)
    }
}

/// Returns the kind of failure to report for a step's program: usually `default_kind`.
fn classify_failure(
    default_kind: PrepareStep,
    has_timed_out: bool,
    cause: ExitCause,
    oom_cause: Option<OomCause>,
) -> PrepareStep {
    let is_job_error = !has_timed_out && cause == ExitCause::Exited(EXIT_JOB_ERROR.into());
    let lacks_workdir = !has_timed_out && cause == ExitCause::Exited(EXIT_NO_WORKDIR.into());
    // The job itself is at fault, as when its `prepare` command fails, so a retry would not help.
    let job_fault_kind = PrepareStep::Setup;
    match default_kind {
        PrepareStep::Mount | PrepareStep::Code if is_job_error => job_fault_kind,
        PrepareStep::Image if is_job_error => PrepareStep::ImageRefused,
        PrepareStep::Image if lacks_workdir => PrepareStep::Workdir,
        // The `Code` step includes installing the job's packages, whose time and memory limits the
        // job sets.
        PrepareStep::Code if has_timed_out || oom_cause == Some(OomCause::Limit) => job_fault_kind,
        default_kind => default_kind,
    }
}

/// Logs the duration of a slow step.
fn log_if_slow(step_index: usize, started_at_ms: u64) {
    let duration_ms = sys::boot_clock_ms().saturating_sub(started_at_ms);
    if duration_ms >= SLOW_STEP_THRESHOLD_MS {
        let duration = format_duration(duration_ms);
        log(format_args!("preparing: {} took {duration}", PREPARE_STEPS[step_index].name()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_that_the_job_causes_are_attributed_to_the_job() {
        let sigkill = ExitCause::Signaled(9);
        let job_error = ExitCause::Exited(EXIT_JOB_ERROR.into());
        let job_oom = Some(OomCause::Limit);
        let node_oom = Some(OomCause::Node);
        let code_failure = PrepareStep::Code;
        let mount_failure = PrepareStep::Mount;
        let job_fault_failure = PrepareStep::Setup;
        for (default_kind, has_timed_out, cause, oom_cause, expected_kind) in [
            (code_failure, false, sigkill, job_oom, job_fault_failure),
            (code_failure, true, sigkill, None, job_fault_failure),
            (code_failure, false, job_error, None, job_fault_failure),
            (code_failure, false, sigkill, node_oom, code_failure),
            (code_failure, false, sigkill, None, code_failure),
            (mount_failure, false, job_error, None, job_fault_failure),
            (mount_failure, true, sigkill, None, mount_failure),
        ] {
            assert_eq!(
                classify_failure(default_kind, has_timed_out, cause, oom_cause),
                expected_kind,
                "{default_kind:?} {cause:?}"
            );
        }
    }
}
