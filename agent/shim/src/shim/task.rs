//! The running task of a chain: how it starts, and how its exit cause is determined and reported.
//!
//! A *remote command* is a command that the launcher on the gang's first node runs on another node,
//! as it would through `ssh`. The shim's *journal* writes its record file, and sends its events to
//! the agent.

use super::ShimError;
use super::background_processes::BackgroundProcesses;
use super::checkpoint::TimedRequests;
use super::connections::ConnectionWatch;
use super::failure_stacks::FailureSampling;
use super::mpi_watch::MpiWatch;
use super::pipes::LogPipes;
use super::pipes::create_inotify;
use super::pmi::PmiService;
use super::rank_exit_pipes::RankExitPipes;
use super::rank_server::RankServer;
use super::record::{Entry, KillReason, MainProcessRecord};
use super::reuse::SandboxSnapshot;
use super::run::Shim;
use super::signals::{CheckpointSignal, GracefulStop};
use crate::launch::{CheckpointRequester, Process, Sandbox, ShimDuty, TaskLaunch};
use crate::limits::{FAILURE_SAMPLING_MS_MAX, SHIM_STARTS_AHEAD_MAX, SIBLING_RANK_GRACE_MS};
use crate::prepare::{create_outputs_of_later_task, move_outputs_of_previous_task};
use nix::libc;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use yard_agent_base::cgroup::OomCounters;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::logs::last_file_of_stream;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::{open_for_appending_with_owner, write_prepare_error};
use yard_agent_sys as sys;
use yard_agent_sys::{Program, SessionKind, StartError, StartOperation, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep, start_error_text};
use yard_common::id::AttemptNumber;

/// How long after the start a failure may be due to a port conflict. After that, the ranks are
/// assumed to have completed their rendezvous.
const RENDEZVOUS_WINDOW_MS: u64 = 600_000;

/// Users are shown at least this many bytes from the end of a failed rank's stderr.
const STDERR_TAIL_BYTES: u64 = 1_000;

/// The index of stdout among the log files of a [`Process`].
const STDOUT: usize = 0;
/// The index of stderr among the log files of a [`Process`].
const STDERR: usize = 1;

/// The running task.
#[derive(Debug)]
pub(super) struct RunningTask {
    /// The task's position in the chain.
    pub(super) position: u32,
    /// The task's processes on this node, and how to start them.
    pub(super) task_launch: TaskLaunch,
    pub(super) main_processes: Vec<MainProcessState>,
    /// When the task started, by the boot clock.
    pub(super) started_at_ms: u64,
    /// The first failure, which becomes the task's exit cause, and the local rank responsible.
    pub(super) failure: Option<(ExitCause, Option<u32>)>,
    /// Samples the remaining ranks after a failure.
    pub(super) failure_sampling: FailureSampling,
    /// When the remaining ranks are killed, after a failure, a timeout, fencing, or an exit without
    /// `MPI_Finalize`.
    pub(super) kill_at_ms: Option<u64>,
    /// Whether a remote command was run for the gang's launcher.
    pub(super) has_run_remote_command: bool,
    /// The process ids of the running ranks of job steps on this node. They get the stop signal
    /// from their step, not from [`Self::send_stop_signal`].
    pub(super) step_pids: Vec<i32>,
    /// Whether the stop signal was sent, for any reason.
    pub(super) has_sent_stop_signal: bool,
    /// Whether every process got the stop signal (`stop.to: all`).
    pub(super) has_signalled_all_processes: bool,
    /// Tracks the processes that the stop waits for, such as those that got the stop signal.
    pub(super) graceful_stop: GracefulStop,
    /// Whether the task was stopped because the node lost its lease. It is killed at the fencing
    /// deadline.
    pub(super) is_stopped_for_lost_lease: bool,
    /// The processes that outlive the main processes; `None` until there are any.
    pub(super) background_processes: Option<BackgroundProcesses>,
    /// The process ids of the daemons that remote commands left behind to serve the launcher.
    pub(super) daemon_pids: BTreeSet<i32>,
    /// The first local rank that exited without `MPI_Finalize`.
    pub(super) unfinalized_rank: Option<u32>,
    /// The pipes to which the ranks that a launcher starts write their exit codes.
    pub(super) rank_exit_pipes: RankExitPipes,
    /// Checks that the ranks load the expected MPI library.
    pub(super) mpi_watch: MpiWatch,
    /// The cgroup's out-of-memory counters before the task started.
    oom_counters_at_start: OomCounters,
    /// The state of the task's periodic checkpoint requests, and of the one before its time limit.
    pub(super) timed_requests: TimedRequests,
    pub(super) checkpoint_signal: CheckpointSignal,
    /// Checks that the gang's nodes connect to each other; `None` once they have.
    pub(super) connection_watch: Option<ConnectionWatch>,
}

/// The state of a *main process*, which the shim itself started for the task: a rank or a launcher.
#[derive(Debug)]
pub(super) struct MainProcessState {
    /// Its local rank; `None` for a launcher.
    pub(super) local_rank: Option<u32>,
    pub(super) pid: i32,
    /// Its exit status; `None` while it runs.
    pub(super) status: Option<WaitStatus>,
}

impl RunningTask {
    /// Creates a task that is about to start, and removes any earlier checkpoint request file.
    /// `oom_counters` are the cgroup's current counters.
    fn new(
        position: u32,
        task_launch: TaskLaunch,
        sandbox: &Sandbox,
        oom_counters: OomCounters,
    ) -> RunningTask {
        sandbox.checkpoint_requester().iter().for_each(CheckpointRequester::remove_request);
        RunningTask {
            position,
            started_at_ms: sys::boot_clock_ms(),
            timed_requests: TimedRequests::default(),
            checkpoint_signal: CheckpointSignal::default(),
            connection_watch: ConnectionWatch::new(&task_launch, sandbox),
            graceful_stop: GracefulStop::default(),
            oom_counters_at_start: oom_counters,
            main_processes: Vec::new(),
            failure: None,
            failure_sampling: FailureSampling::default(),
            kill_at_ms: None,
            is_stopped_for_lost_lease: false,
            has_run_remote_command: false,
            step_pids: Vec::new(),
            has_sent_stop_signal: false,
            has_signalled_all_processes: false,
            background_processes: None,
            daemon_pids: BTreeSet::new(),
            unfinalized_rank: None,
            rank_exit_pipes: RankExitPipes::new(&task_launch, sandbox),
            mpi_watch: MpiWatch::new(&task_launch),
            task_launch,
        }
    }

    /// Whether every main process has exited. Always false on a node that only runs remote
    /// commands: there, the task finishes when those commands have exited (see `reap`).
    pub(super) fn have_main_processes_exited(&self) -> bool {
        self.task_launch.duty != ShimDuty::RunsRemoteCommands
            && self.main_processes.iter().all(|main_process| main_process.status.is_some())
    }

    /// The pids of the main processes that still run.
    pub(super) fn live_main_pids(&self) -> Vec<i32> {
        self.main_processes
            .iter()
            .filter(|main_process| main_process.status.is_none())
            .map(|main_process| main_process.pid)
            .collect()
    }

    /// Sends the stop signal to the task's processes, except those of job steps.
    pub(super) fn send_stop_signal(&mut self, sandbox: &Sandbox) {
        self.failure_sampling.cancel();
        self.has_signalled_all_processes |= sandbox.launch.stop.signals_all_processes;
        self.has_sent_stop_signal = true;
        let step_processes = process::with_descendants(&self.step_pids);
        let is_outside_steps = |pid| !step_processes.contains(&pid);
        let main_pids = self.live_main_pids();
        self.graceful_stop.begin(sandbox, self.task_launch.duty, &main_pids, is_outside_steps);
    }
}

impl Shim {
    /// Advances any stop, kill or preparation that is in progress, and starts the next task if
    /// possible.
    pub(super) fn advance_assignment(&mut self) -> Result<(), ShimError> {
        let kill_at_ms =
            self.running_task.as_ref().and_then(|running_task| running_task.kill_at_ms);
        if kill_at_ms.is_some_and(|at_ms| sys::boot_clock_ms() >= at_ms) {
            let should_kill = self.handle_kill_deadline();
            self.is_killing |= should_kill;
        }
        if let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) {
            running_task.graceful_stop.poll(sandbox.launch.stop.signal);
        }
        // The task may have been waiting only for the processes that got the stop signal.
        self.finish_task_if_done()?;
        self.mark_ending_ranks();
        self.advance_preparation()?;
        self.advance_kill()?;
        // The kill may just have removed the processes that a prepare step's program left behind.
        self.advance_preparation()?;
        // If a task fails to start, try the next one.
        while self.may_start_task() && self.check_sandbox_for_next_task()? {
            let is_running_or_waiting = self.start_next_task_or_wait()?;
            if is_running_or_waiting {
                break;
            }
        }
        Ok(())
    }

    /// Whether the chain has a next task that may start now. The agent sets how many may start in
    /// total. Starts also wait while `SHIM_STARTS_AHEAD_MAX` earlier exits are not yet durable.
    pub(super) fn may_start_task(&self) -> bool {
        let recorded_state = &self.journal.recorded_state;
        recorded_state.is_prepared
            && recorded_state.has_received_start
            && !recorded_state.has_sent_stop_signal
            && recorded_state.kill_reason.is_none()
            && self.running_task.is_none()
            && !self.is_killing
            && (recorded_state.exits.len() as u32) < recorded_state.startable_count
            && (recorded_state.exits.len() as u32)
                < self.journal.durable_exit_count + SHIM_STARTS_AHEAD_MAX
    }

    /// Whether the next task may run in the sandbox. If not, the chain is truncated. Before the
    /// first task of a chain, takes the snapshot with which the sandbox is compared later.
    fn check_sandbox_for_next_task(&mut self) -> Result<bool, ShimError> {
        let position = self.journal.exit_count();
        if position == 0 {
            if self.journal.recorded_state.startable_count > 1 && self.sandbox_snapshot.is_none() {
                self.sandbox_snapshot = self.sandbox.as_ref().and_then(SandboxSnapshot::take);
            }
            return Ok(true);
        }
        // Remove the shim's own checkpoint files, so that they do not count as a change.
        let requester = self.sandbox.as_ref().and_then(Sandbox::checkpoint_requester);
        requester.iter().for_each(CheckpointRequester::remove_all_files);
        // A task that waits for the lease has passed this check already.
        let create_inotify = || create_inotify(self.sandbox.as_ref()?);
        let is_reusable = |(sandbox, snapshot): (&Sandbox, &mut SandboxSnapshot)| {
            move_outputs_of_previous_task(sandbox, position)
                && snapshot.is_unchanged(create_inotify)
        };
        if self.is_waiting_for_lease
            || self.sandbox.as_ref().zip(self.sandbox_snapshot.as_mut()).is_some_and(is_reusable)
        {
            return Ok(true);
        }
        self.truncate_chain(position)?;
        Ok(false)
    }

    /// Starts the next task, if the lease allows it. Returns `false` if the task failed without
    /// starting, so that the caller may try the one after it. Returns `true` if the task runs, or
    /// if it has to wait for the lease or for the start of its PMIx server. If that server fails,
    /// the task fails as with any other prepare error.
    fn start_next_task_or_wait(&mut self) -> Result<bool, ShimError> {
        let lease = self.lease_file.as_ref().and_then(LeaseFile::read);
        let lease_expires_at_ms = lease.map_or(0, |lease| lease.expires_at_ms);
        if sys::boot_clock_ms() >= lease_expires_at_ms {
            self.is_waiting_for_lease = true;
            return Ok(true);
        }
        let position = self.journal.exit_count();
        let pmix_ready_result = self.ensure_pmix_server(position, lease_expires_at_ms);
        if pmix_ready_result.as_ref().is_ok_and(|is_ready| !is_ready) {
            return Ok(true);
        }
        if self.journal.recorded_state.started_or_starting_count <= position {
            self.journal.write(&Entry::Starting(position))?;
        }
        let ready_result = pmix_ready_result.and_then(|_| self.check_record_is_written());
        let Some(sandbox) = &mut self.sandbox else { return Ok(true) };
        let Some((task, attempt)) = sandbox.shim_input.chain.tasks().nth(position as usize) else {
            return Ok(true);
        };
        let launch_result = ready_result
            .and_then(|()| match position {
                0 => Ok(()),
                _ => create_outputs_of_later_task(sandbox, task, attempt),
            })
            .and_then(|()| sandbox.prepare_task_launch(task, attempt))
            .and_then(|task_launch| {
                RankServer::install(task_launch, &mut self.rank_server, sandbox)
            });
        let task_launch = match launch_result {
            Ok(task_launch) => task_launch,
            Err(error) => {
                explain_prepare_error(sandbox, task, attempt, &error);
                self.is_waiting_for_lease = false;
                self.record_start_failure(position, ExitCause::PrepareFailed(error.step()), None)?;
                return Ok(false);
            }
        };
        // No process of the job runs between two tasks, so the counters from the previous task's
        // end are still current.
        let oom_counters =
            self.oom_counters_after_last_task.unwrap_or_else(|| sandbox.cgroup.oom_counters());
        let mut running_task = RunningTask::new(position, task_launch, sandbox, oom_counters);
        let pmi = self.rank_server.as_mut().and_then(RankServer::as_pmi_mut);
        let pipes = &mut self.log_pipes;
        let start_failure =
            start_all_processes(sandbox, &mut running_task, lease_expires_at_ms, pipes, pmi);
        let (start_error, failed_local_rank) = start_failure.unzip();
        let failed_local_rank = failed_local_rank.flatten();
        if running_task.main_processes.is_empty()
            && start_error.is_some_and(|error| error.operation == StartOperation::Deadline)
        {
            self.journal.write(&Entry::StartCancelled(position))?;
            self.is_waiting_for_lease = true;
            return Ok(true);
        }
        self.is_waiting_for_lease = false;
        if running_task.main_processes.is_empty()
            && let Some(error) = start_error
        {
            let cause = exit_cause_of_start_error(error);
            self.record_start_failure(position, cause, failed_local_rank)?;
            return Ok(false);
        }
        if let Some(error) = start_error {
            // Only some processes started: the task has failed, and they are killed.
            running_task.failure = Some((exit_cause_of_start_error(error), failed_local_rank));
            self.is_killing = true;
        }
        let processes = main_process_records(&running_task);
        self.running_task = Some(running_task);
        self.journal.write(&Entry::Started { position, processes })?;
        self.journal.unsent_events.record_started(position + 1);
        Ok(true)
    }

    /// Records the exit of a main process.
    pub(super) fn on_main_process_exited(
        &mut self,
        index: usize,
        status: WaitStatus,
    ) -> Result<(), ShimError> {
        let Some(running_task) = &mut self.running_task else { return Ok(()) };
        let main_process = &mut running_task.main_processes[index];
        main_process.status = Some(status);
        let position = running_task.position;
        let pid = main_process.pid;
        let local_rank = main_process.local_rank;
        let cause = exit_cause_of(status);
        let exited_at_ms = sys::boot_clock_ms();
        let entry = Entry::RankExited { position, local_rank, cause, exited_at_ms };
        self.journal.write(&entry)?;
        self.zombies.push((position, pid));
        if !cause.is_success() {
            self.on_rank_failed(cause, local_rank);
        }
        if let (Some(server), Some(local_rank)) = (&mut self.rank_server, local_rank) {
            server.on_rank_exit(local_rank);
        }
        Ok(())
    }

    /// Records the task's first failure, and stops the other ranks. Their exits do not change the
    /// task's exit cause.
    pub(super) fn on_rank_failed(&mut self, cause: ExitCause, local_rank: Option<u32>) {
        let is_stopping = self.journal.is_stopping();
        if self.running_task.as_ref().is_none_or(|running_task| running_task.failure.is_some()) {
            return;
        }
        let is_sampling =
            !is_stopping && local_rank.is_some() && self.sample_before_stop_signal(local_rank);
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return;
        };
        running_task.failure = Some((cause, local_rank));
        if !is_stopping && !running_task.have_main_processes_exited() {
            let mut grace_ms = sandbox.launch.stop.grace_ms.min(SIBLING_RANK_GRACE_MS);
            if is_sampling {
                grace_ms += FAILURE_SAMPLING_MS_MAX;
            } else {
                running_task.send_stop_signal(sandbox);
            }
            running_task.kill_at_ms = Some(sys::boot_clock_ms() + grace_ms);
        }
    }

    /// Determines and records the exit cause of the task, once all its processes have exited.
    pub(super) fn finish_task(&mut self) -> Result<(), ShimError> {
        let has_task_exited = true;
        self.sample_rank_connections(has_task_exited);
        let Some(mut running_task) = self.running_task.take() else { return Ok(()) };
        // The logs must be complete before the exit is reported.
        self.log_pipes.finish();
        self.sandbox
            .iter()
            .for_each(|sandbox| running_task.warn_of_checkpoint_signal_problem(sandbox));
        self.send_unsent_checkpoint();
        self.report_trial();
        // Remember a stop, because a task that then saves its state and exits with 0 has not
        // finished its work.
        let was_stopped = self.journal.is_stopping() || self.stop_signal_due_at_ms.is_some();
        if let Some(sandbox) = &self.sandbox {
            if !was_stopped {
                running_task.fail_if_exit_answers_time_limit(sandbox);
            }
            running_task.warn_of_background_processes(sandbox);
            // Other logs are flushed in the background, but an export could not mark their gap.
            if sandbox.launch.logs.export_dir.is_some() {
                // A full disk must not fail the task, and no later flush reports the error again.
                if let Err(error) = running_task.task_launch.flush_logs(sandbox) {
                    running_task.write_warning(sandbox, None, &error);
                }
            }
        }
        if let Some(error) = self.diagnose_port_conflict(&running_task).filter(|_| !was_stopped) {
            let cause = ExitCause::PrepareFailed(error.step());
            return self.record_start_failure(running_task.position, cause, None);
        }
        let oom_counters = self.sandbox.as_ref().map(|sandbox| sandbox.cgroup.oom_counters());
        let oom_counters = oom_counters.unwrap_or_default();
        self.oom_counters_after_last_task = Some(oom_counters);
        let (mut exit_cause, mut failed_local_rank) =
            running_task.failure.unwrap_or((ExitCause::Exited(0), None));
        // Programs report an OOM-killed worker in different ways, such as exit code 137 or 1. So a
        // `SIGKILL` or exit code 137 may always be an OOM kill. Any other failure may be one too,
        // unless it follows a stop or the job expects that exit status.
        let is_expected =
            self.sandbox.as_ref().is_some_and(|sandbox| sandbox.expects_cause(exit_cause));
        let is_unexpected_failure = !exit_cause.is_success() && !was_stopped && !is_expected;
        let was_killed =
            matches!(exit_cause, ExitCause::Signaled(libc::SIGKILL) | ExitCause::Exited(137));
        let oom_cause = oom_counters
            .oom_cause_since(running_task.oom_counters_at_start)
            .filter(|_| is_unexpected_failure || was_killed);
        if let (Some(oom_cause), Some(sandbox)) = (oom_cause, &self.sandbox) {
            exit_cause = oom_cause.exit_cause();
            // If the OOM killer kills the whole cgroup together, the first rank to exit is
            // arbitrary, so blame none.
            failed_local_rank = failed_local_rank.filter(|_| {
                running_task.main_processes.len() == 1 || !sandbox.cgroup.supports_oom_group()
            });
        }
        match self.journal.recorded_state.kill_reason {
            Some(KillReason::FenceDeadline) if exit_cause == ExitCause::Signaled(libc::SIGKILL) => {
                exit_cause = ExitCause::Lost(LostReason::LeaseExpired);
            }
            Some(KillReason::DiskQuota) if !exit_cause.is_success() => {
                exit_cause = ExitCause::DiskFull
            }
            Some(KillReason::FenceDeadline | KillReason::DiskQuota | KillReason::Requested)
            | None => {}
        }
        if !was_stopped {
            exit_cause = self.override_cause_if_shutting_down(exit_cause);
        }
        if let Some(sandbox) =
            self.sandbox.as_ref().filter(|_| !exit_cause.is_success() && !was_stopped)
        {
            repeat_stderr_preamble(&running_task, failed_local_rank, sandbox.owner_ids());
        }
        self.record_exit(running_task.position, exit_cause, failed_local_rank, was_stopped)
    }

    /// Detects a task that failed because another program took its rendezvous port after the port
    /// was checked, which is not the job's fault. Also writes the explanation to the logs.
    fn diagnose_port_conflict(&self, running_task: &RunningTask) -> Option<PrepareError> {
        let has_started_recently =
            sys::boot_clock_ms().saturating_sub(running_task.started_at_ms) < RENDEZVOUS_WINDOW_MS;
        // A program that cannot listen exits with an error, or aborts, as C++ programs do.
        let may_be_listen_failure = matches!(
            running_task.failure,
            Some((ExitCause::Exited(_) | ExitCause::Signaled(libc::SIGABRT), _))
        );
        let sandbox =
            self.sandbox.as_ref().filter(|_| has_started_recently && may_be_listen_failure)?;
        let error = running_task.task_launch.port_conflict(sandbox)?;
        let (task, attempt) =
            sandbox.shim_input.chain.tasks().nth(running_task.position as usize)?;
        explain_prepare_error(sandbox, task, attempt, &error);
        Some(error)
    }

    /// Records the exit of a task that failed to start, or whose rendezvous port was taken.
    fn record_start_failure(
        &mut self,
        position: u32,
        cause: ExitCause,
        failed_local_rank: Option<u32>,
    ) -> Result<(), ShimError> {
        let was_stopped = false;
        self.record_exit(position, cause, failed_local_rank, was_stopped)
    }

    fn record_exit(
        &mut self,
        position: u32,
        cause: ExitCause,
        failed_local_rank: Option<u32>,
        was_stopped: bool,
    ) -> Result<(), ShimError> {
        self.journal.write(&Entry::TaskExited {
            position,
            cause,
            was_stopped,
            failed_local_rank,
        })?;
        let exit = super::message::TaskExit { cause, was_stopped, rank: failed_local_rank };
        self.journal.unsent_events.record_exit(position, exit);
        Ok(())
    }
}

/// Repeats the first process's stderr *preamble* at the end of the failed rank's stderr. The
/// preamble is text that the shim has written before the process started, such as a warning about a
/// missing environment. Users see only the tail of the file, so nothing is written if that tail
/// already contains the preamble.
fn repeat_stderr_preamble(
    running_task: &RunningTask,
    failed_local_rank: Option<u32>,
    owner_ids: (u32, u32),
) {
    let processes = &running_task.task_launch.processes;
    let Some((first_process, preamble)) =
        processes.first().and_then(|process| Some((process, process.stderr_preamble.as_ref()?)))
    else {
        return;
    };
    let failed_process = processes
        .iter()
        .find(|process| process.local_rank == failed_local_rank)
        .unwrap_or(first_process);
    let stderr_path = &failed_process.log_files[STDERR];
    let stderr_bytes = std::fs::metadata(stderr_path).map_or(0, |metadata| metadata.len());
    if failed_process.local_rank != first_process.local_rank
        || stderr_bytes > preamble.len() as u64 + STDERR_TAIL_BYTES
    {
        let _ = open_for_appending_with_owner(&last_file_of_stream(stderr_path), owner_ids)
            .and_then(|mut file| file.write_all(preamble.as_bytes()));
    }
}

/// Starts every process of a task, and adds each to `running_task`. Stops at the first error, and
/// returns it with the local rank that is at fault, if any.
fn start_all_processes(
    sandbox: &Sandbox,
    running_task: &mut RunningTask,
    lease_expires_at_ms: u64,
    pipes: &mut LogPipes,
    mut pmi: Option<&mut PmiService>,
) -> Option<(StartError, Option<u32>)> {
    for log_pipe in &running_task.task_launch.log_pipes {
        // Continue after a failure: a rank without a pipe writes to its launcher's logs.
        if let Err(error) = pipes.open_named(log_pipe, sandbox) {
            log(format_args!(
                "cannot create the log pipe {}: {error}",
                log_pipe.pipe_path.display()
            ));
        }
    }
    for process in &running_task.task_launch.processes {
        let pmi_socket = pmi.as_mut().map(|pmi| pmi.create_rank_socket()).transpose();
        let start_result = pmi_socket
            .map_err(start_error_at(StartOperation::DescriptorSetup))
            .and_then(|pmi_socket| {
                let pmi_fd = pmi_socket.as_ref().map(AsFd::as_fd);
                start_piped(sandbox, process, pmi_fd, lease_expires_at_ms, pipes)
            });
        match start_result {
            Ok(pid) => running_task.main_processes.push(MainProcessState {
                local_rank: process.local_rank,
                pid,
                status: None,
            }),
            Err(error) => {
                if running_task.main_processes.is_empty() {
                    pipes.finish();
                }
                explain_start_error(sandbox, process, error);
                let is_rank_at_fault =
                    matches!(exit_cause_of_start_error(error), ExitCause::StartFailed(_));
                return Some((error, process.local_rank.filter(|_| is_rank_at_fault)));
            }
        }
    }
    None
}

/// Explains to the user why a process did not start: problems with its program go to its stderr,
/// and problems with its working directory, user, cgroup or mounts go to `prepare.err`.
fn explain_start_error(sandbox: &Sandbox, process: &Process, error: StartError) {
    let os_error = || std::io::Error::from_raw_os_error(error.errno).to_string();
    let stderr_path = &process.log_files[STDERR];
    let (path, text) = match error.operation {
        StartOperation::Deadline => return,
        StartOperation::WorkingDirectory => {
            let directory = sandbox.workdir.to_string_lossy();
            let text = match error.errno {
                libc::ENOENT | libc::ENOTDIR => {
                    sandbox.missing_workdir_error(Path::new(&*directory)).to_string()
                }
                _ => format!("cannot enter the working directory {directory}: {}", os_error()),
            };
            (stderr_path.with_file_name("prepare.err"), text)
        }
        StartOperation::Identity | StartOperation::Cgroup | StartOperation::MountNamespace => {
            let text = format!(
                "cannot set up the process ({}): {}",
                operation_name(error.operation),
                os_error()
            );
            (stderr_path.with_file_name("prepare.err"), text)
        }
        StartOperation::Fork | StartOperation::DescriptorSetup | StartOperation::Exec => {
            let program = process.argv.first().map(|word| word.to_string_lossy());
            let program = program.unwrap_or_default();
            let reason = start_error_text(error.errno).map_or_else(os_error, str::to_string);
            let hint = sandbox.start_error_hint(process, error.errno);
            (stderr_path.clone(), format!("yard: {program} did not start: {reason}{hint}"))
        }
    };
    // The cause is reported to the agent even if this write fails.
    let _ = open_for_appending_with_owner(&path, sandbox.owner_ids())
        .and_then(|mut file| writeln!(file, "{text}"));
}

/// Starts a process whose stdout and stderr are pipes. It also inherits the descriptor `extra_fd`.
pub(super) fn start_piped(
    sandbox: &Sandbox,
    process: &Process,
    extra_fd: Option<BorrowedFd<'_>>,
    lease_expires_at_ms: u64,
    pipes: &mut LogPipes,
) -> Result<i32, StartError> {
    let dev_null =
        File::open("/dev/null").map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let stderr_preamble = process.stderr_preamble.as_deref().unwrap_or_default();
    let mut open_pipe =
        |index: usize, preamble: &str| pipes.open(&process.log_files[index], sandbox, preamble);
    let stdout = open_pipe(STDOUT, "").map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let stderr = open_pipe(STDERR, stderr_preamble)
        .map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let stdin = process.stdin.as_ref().unwrap_or(&dev_null);
    let stdio = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
    let pid = start_with_stdio(
        sandbox,
        process,
        (stdio, extra_fd),
        SessionKind::ProcessGroup,
        lease_expires_at_ms,
    )?;
    pipes.keep_open([stdout, stderr]);
    Ok(pid)
}

fn start_error_at(operation: StartOperation) -> impl Fn(std::io::Error) -> StartError {
    move |error| StartError { operation, errno: error.raw_os_error().unwrap_or(libc::EIO) }
}

/// Starts a process that writes directly to its log files.
pub(super) fn start_with_log_files(
    sandbox: &Sandbox,
    process: &Process,
    lease_expires_at_ms: u64,
) -> Result<i32, StartError> {
    let dev_null =
        File::open("/dev/null").map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let open_log = |index: usize| {
        open_for_appending_with_owner(&process.log_files[index], sandbox.owner_ids())
    };
    let stdout = open_log(STDOUT).map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let stderr = open_log(STDERR).map_err(start_error_at(StartOperation::DescriptorSetup))?;
    let stdin = process.stdin.as_ref().unwrap_or(&dev_null);
    let stdio = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
    start_with_stdio(
        sandbox,
        process,
        (stdio, None),
        SessionKind::ProcessGroup,
        lease_expires_at_ms,
    )
}

/// Starts a process with this stdin, stdout and stderr, unless the lease expires first. Returns its
/// process id. The process also inherits `extra_fd`, with two exceptions. A privileged process gets
/// the job's mount namespace instead, and a process with `gets_image_root` gets the image's root.
pub(super) fn start_with_stdio(
    sandbox: &Sandbox,
    process: &Process,
    (stdio, extra_fd): ([BorrowedFd<'_>; 3], Option<BorrowedFd<'_>>),
    session_kind: SessionKind,
    lease_expires_at_ms: u64,
) -> Result<i32, StartError> {
    let container = process.step_container.as_deref().or(sandbox.container.as_ref());
    let image_root =
        container.filter(|_| !process.runs_outside_image).map(|container| &container.root);
    let keeps_root_capabilities =
        image_root.is_none() && (process.is_privileged || sandbox.account.uid == 0);
    // The ranks' working directory may exist only in their image.
    let is_outside_image = sandbox.launch.image.is_some() && image_root.is_none();
    let directory = if is_outside_image { c"/" } else { &sandbox.workdir };
    let identity = sandbox.account.identity.as_ref().filter(|_| !process.is_privileged);
    let mount_namespace = image_root
        .map(|image_root| &image_root.mount_namespace)
        .or(sandbox.mount_namespace.as_ref())
        .map(AsFd::as_fd);
    let image_root_fd = sandbox
        .container
        .as_ref()
        .filter(|_| process.gets_image_root)
        .map(|container| container.root.directory.as_fd());
    let extra_fd = image_root_fd.or(extra_fd);
    // Privileged processes start outside of the job's mounts, and get the namespace as a descriptor
    // instead: see `sys::JobMountNamespace`.
    let (mount_namespace, extra_fd) = if process.is_privileged {
        (None, image_root_fd.or(mount_namespace))
    } else {
        (mount_namespace, extra_fd)
    };
    sys::start(&Program {
        executable_paths: &process.executable_paths,
        arguments: &process.argv,
        variables: &process.variables,
        directory: process.workdir.as_deref().unwrap_or(directory),
        stdio,
        extra_fd,
        cpu_binding: process.cpu_binding.as_ref(),
        session_kind,
        cgroup: sandbox.cgroup_handle.as_ref(),
        mount_namespace,
        user_namespace: image_root
            .and_then(|image_root| image_root.user_namespace.as_ref())
            .map(AsFd::as_fd),
        limits: &[&sandbox.process_limits[..], process.stack_limit.as_slice()].concat(),
        umask: process.umask.unwrap_or(sandbox.umask()),
        identity,
        keeps_root_capabilities,
        deadline_at_ms: lease_expires_at_ms,
    })
}

/// Converts a wait status to an exit cause.
pub(super) fn exit_cause_of(status: WaitStatus) -> ExitCause {
    match status {
        WaitStatus::Exited(code) => ExitCause::Exited(code),
        WaitStatus::Signaled(signal) => ExitCause::Signaled(signal),
    }
}

pub(super) fn exit_cause_of_start_error(error: StartError) -> ExitCause {
    let is_disk_full = matches!(error.errno, libc::ENOSPC | libc::EDQUOT);
    match error.operation {
        // The process's log files cannot be created.
        StartOperation::DescriptorSetup if is_disk_full => {
            ExitCause::PrepareFailed(PrepareStep::Disk)
        }
        StartOperation::WorkingDirectory => ExitCause::PrepareFailed(PrepareStep::Workdir),
        StartOperation::Identity => ExitCause::PrepareFailed(PrepareStep::Account),
        StartOperation::Cgroup | StartOperation::MountNamespace => {
            ExitCause::PrepareFailed(PrepareStep::Limits)
        }
        StartOperation::Deadline => ExitCause::Lost(LostReason::LeaseExpired),
        StartOperation::Fork | StartOperation::DescriptorSetup | StartOperation::Exec => {
            ExitCause::StartFailed(error.errno)
        }
    }
}

/// Writes the reason why a task could not be prepared to its logs.
fn explain_prepare_error(
    sandbox: &Sandbox,
    task: u32,
    attempt: AttemptNumber,
    error: &PrepareError,
) {
    write_prepare_error(&sandbox.log_directory(task, attempt), &error.to_string());
}

/// Describes the operation at which a process failed to start, for messages.
pub(super) fn operation_name(operation: StartOperation) -> &'static str {
    match operation {
        StartOperation::Fork => "fork",
        StartOperation::DescriptorSetup => "process setup",
        StartOperation::Cgroup => "joining the cgroup",
        StartOperation::MountNamespace => "entering the mount namespace",
        StartOperation::Identity => "switching to the job's user",
        StartOperation::WorkingDirectory => "entering the working directory",
        StartOperation::Deadline => "start deadline passed",
        StartOperation::Exec => "exec",
    }
}

/// Identifies the task's main processes for the journal.
fn main_process_records(running_task: &RunningTask) -> Vec<MainProcessRecord> {
    let records = running_task.main_processes.iter().map(|main_process| MainProcessRecord {
        local_rank: main_process.local_rank,
        pid: main_process.pid,
        start_ticks: process::stat(main_process.pid).map_or(0, |stat| stat.start_ticks),
    });
    records.collect()
}
