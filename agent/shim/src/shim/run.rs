//! The state of a shim, and its main loop: wait, poll children, serve sockets, handle timers.

use super::background_processes::BackgroundProcesses;
use super::exec_sessions::ExecSessions;
use super::fence::FencingDeadlines;
use super::gang::{Barrier, GangNetwork};
use super::journal::Journal;
use super::kill_timer::KillTimer;
use super::message::FromShim;
use super::metrics::MetricsCollector;
use super::node_shutdown::ShutdownDetector;
use super::pipes::LogPipes;
use super::preparation::PrepareStepExecution;
use super::rank_server::RankServer;
use super::record::Entry;
use super::remote_exec::RemoteExec;
use super::reports::CheckpointReports;
use super::reuse::SandboxSnapshot;
use super::startup::SandboxAndSockets;
use super::steps::Steps;
use super::task::RunningTask;
use super::trial::Trial;
use super::work::WorkSocket;
use super::{SHIMS_CGROUP, ShimError};
use crate::launch::Sandbox;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use yard_agent_base::cgroup::OomCounters;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_base::wire::FramedConnection;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_core::agent::Permit;

/// How often the lease is checked while a start waits for it.
const LEASE_POLL_INTERVAL_MS: u64 = 100;
/// The longest single `poll` while a timer is pending.
const POLL_TIMEOUT_MS_MAX: u64 = 60_000;

/// The state of a shim.
pub(super) struct Shim {
    /// The lock on the shim's directory, which is held until the shim exits.
    _lock: OwnedFd,
    signal_fd: SignalFd,
    agent_listener: UnixListener,
    /// Writes state changes to the shim's *record*, a file, and reports them to the agent.
    pub(super) journal: Journal,
    pub(super) lease_file: Option<LeaseFile>,
    /// The sandbox of the job's processes; `None` if it or the assignment's sockets could not be
    /// created.
    pub(super) sandbox: Option<Sandbox>,
    /// The state of the sandbox just before the first task of a chain started. Without a snapshot,
    /// no further task may run in the sandbox.
    pub(super) sandbox_snapshot: Option<SandboxSnapshot>,
    /// The prepare step whose program is about to start or is running, if any.
    pub(super) prepare_step: Option<PrepareStepExecution>,
    /// The programs that the job's launcher starts on the nodes of its gang, in place of `ssh`.
    pub(super) remote_exec: RemoteExec,
    /// The job's steps; `None` if it cannot start any.
    pub(super) steps: Option<Steps>,
    /// The connections to the other nodes; `None` if this shim needs none.
    pub(super) gang: Option<GangNetwork>,
    /// Present while the shim waits for the other nodes to be prepared.
    pub(super) barrier: Option<Barrier>,
    /// The pipes that carry the ranks' stdout and stderr.
    pub(super) log_pipes: LogPipes,
    /// The programs that users run with `yard exec`.
    pub(super) exec_sessions: ExecSessions,
    pub(super) running_task: Option<RunningTask>,
    /// The PMI or PMIx server of the last task, if it needs one. The server outlives the local
    /// ranks, because ranks on other nodes may still request their data.
    pub(super) rank_server: Option<RankServer>,
    /// The cgroup's out-of-memory counters when the last task finished.
    pub(super) oom_counters_after_last_task: Option<OomCounters>,
    /// Main processes (ranks or launchers) that have exited but are not yet reaped. Each pair is
    /// the task's chain position and the process id.
    pub(super) zombies: Vec<(u32, i32)>,
    /// When log sizes are checked next, while no agent is connected.
    pub(super) log_check_at_ms: Option<u64>,
    pub(super) fencing_deadlines: FencingDeadlines,
    pub(super) shutdown_detector: ShutdownDetector,
    /// How long a task may run, as set by the agent.
    pub(super) time_limit_ms: Option<u64>,
    /// The latest time for the stop signal, while a stop waits for the checkpoint that it
    /// requested.
    pub(super) stop_signal_due_at_ms: Option<u64>,
    pub(super) checkpoint_reports: CheckpointReports,
    pub(super) metrics: MetricsCollector,
    /// The task's results so far, if it is a trial of a search.
    pub(super) trial: Trial,
    /// The socket through which a batch worker receives work and reports progress.
    pub(super) work_socket: WorkSocket,
    /// The cluster's permission for a trial or a batch worker to continue.
    pub(super) permit: Option<Permit>,
    /// Whether a start is waiting for a valid lease.
    pub(super) is_waiting_for_lease: bool,
    /// Whether processes are being killed, and polled until they are gone.
    pub(super) is_killing: bool,
    pub(super) kill_timer: KillTimer,
    pub(super) should_exit: bool,
    /// The cgroups that the shim entered while it was a standby shim.
    pub(super) entered_cgroups: Vec<PathBuf>,
    has_left_agent_cgroup: bool,
}

impl Shim {
    /// Creates a shim that has not begun its assignment.
    pub(super) fn new(
        lock: OwnedFd,
        signal_fd: SignalFd,
        agent_listener: UnixListener,
        journal: Journal,
        lease_file: Option<LeaseFile>,
    ) -> Shim {
        Shim {
            _lock: lock,
            signal_fd,
            agent_listener,
            journal,
            lease_file,
            sandbox: None,
            sandbox_snapshot: None,
            prepare_step: None,
            remote_exec: RemoteExec::default(),
            steps: None,
            gang: None,
            barrier: None,
            log_pipes: LogPipes::default(),
            exec_sessions: ExecSessions::default(),
            running_task: None,
            rank_server: None,
            oom_counters_after_last_task: None,
            zombies: Vec::new(),
            log_check_at_ms: None,
            fencing_deadlines: FencingDeadlines::default(),
            shutdown_detector: ShutdownDetector::default(),
            time_limit_ms: None,
            stop_signal_due_at_ms: None,
            checkpoint_reports: CheckpointReports::default(),
            metrics: MetricsCollector::default(),
            trial: Trial::default(),
            work_socket: WorkSocket::default(),
            permit: None,
            is_waiting_for_lease: false,
            is_killing: false,
            kill_timer: KillTimer::default(),
            should_exit: false,
            entered_cgroups: Vec::new(),
            has_left_agent_cgroup: false,
        }
    }

    /// Takes over an assignment whose input is valid, and starts preparing it.
    pub(super) fn on_assigned(
        &mut self,
        sandbox_and_sockets: SandboxAndSockets,
    ) -> Result<(), ShimError> {
        let SandboxAndSockets {
            sandbox,
            job_listener,
            gang,
            exec_listener,
            metrics_listener,
            work_listener,
            step_listener,
        } = sandbox_and_sockets;
        self.steps = step_listener.map(|listener| Steps::new(listener, &sandbox));
        self.work_socket.listener = work_listener;
        self.metrics = MetricsCollector::new(metrics_listener);
        self.remote_exec = RemoteExec::new(job_listener);
        self.gang = gang;
        self.exec_sessions = ExecSessions::new(exec_listener);
        self.sandbox = Some(sandbox);
        self.prepare_from(/* first_step_index */ 0)
    }

    /// Records and reports that preparation has failed. No task will run.
    pub(super) fn on_prepare_failed(&mut self, cause: ExitCause) -> Result<(), ShimError> {
        self.journal.write(&Entry::PrepareFailed(cause))?;
        self.journal.report_to_agent(FromShim::PrepareFailed(cause));
        Ok(())
    }

    /// Runs the main loop until the agent sends the exit command.
    pub(super) fn run(mut self) -> Result<(), ShimError> {
        while !self.should_exit {
            self.wait_for_event()?;
            while let Ok(Some(signal)) = self.signal_fd.read_signal() {
                self.shutdown_detector.on_signal(signal.ssi_signo);
            }
            // Poll the children first, so that an earlier exit is not attributed to a new stop or
            // kill.
            self.poll_children()?;
            self.serve_agents()?;
            self.serve_gang()?;
            self.serve_remote_exec()?;
            self.serve_mpi_ranks()?;
            self.poll_rank_exit_pipes();
            self.start_mpi_watcher_if_due();
            self.serve_exec_sessions();
            self.enforce_fencing_deadlines()?;
            self.enforce_time_limit();
            self.enforce_stack_sampling_deadline();
            self.request_due_checkpoint();
            self.deliver_checkpoint_signal();
            let has_task_exited = false;
            self.sample_rank_connections(has_task_exited);
            self.send_due_reports_and_replies();
            self.advance_assignment()?;
            self.serve_steps();
            self.start_checkpoint_watcher_if_due();
            self.start_metric_reader_if_due();
            self.serve_metrics();
            self.serve_batch_worker();
            self.enforce_log_limits();
            self.flush_record_and_reap()?;
            let expects_more_events = self.running_task.is_some() || self.may_start_task();
            self.journal.send_events_if_due(expects_more_events);
            self.leave_agent_cgroup_if_due();
        }
        self.remote_exec.close();
        self.finish_metrics();
        self.gang.iter_mut().for_each(GangNetwork::close);
        Ok(())
    }

    /// Leaves the agent's cgroup, so that stopping the agent's systemd unit does not kill the shim.
    /// Changing cgroups can take milliseconds. So a shim that did not do it while on standby does
    /// it only after it has started a prepare step's program or a task, or while it waits for the
    /// lease.
    fn leave_agent_cgroup_if_due(&mut self) {
        let has_started_prepare_program =
            self.prepare_step.as_ref().is_some_and(PrepareStepExecution::has_started);
        let has_started_task =
            self.running_task.is_some() || self.journal.recorded_state.started_count > 0;
        let is_due = has_started_prepare_program || has_started_task || self.is_waiting_for_lease;
        if let Some(sandbox) =
            self.sandbox.as_ref().filter(|_| is_due && !self.has_left_agent_cgroup)
        {
            // The shim works even if it cannot move.
            let _ = sandbox
                .shim_input
                .settings
                .cgroups()
                .cgroup_named(SHIMS_CGROUP)
                .enter_v2(&self.entered_cgroups);
            self.has_left_agent_cgroup = true;
        }
    }

    /// Fails if entries of the record are waiting for disk space. No task may start then, since its
    /// start would be unknown if the shim died. Running tasks are not affected.
    pub(super) fn check_record_is_written(&self) -> Result<(), PrepareError> {
        let disk_full_error = || io::ErrorKind::StorageFull.into();
        if self.journal.has_unwritten_entries() {
            Err(PrepareError::FileAccess { path: RECORD_FILE.into(), source: disk_full_error() })
        } else {
            Ok(())
        }
    }

    /// Whether the shim still enforces the fencing deadline.
    pub(super) fn is_fencing_armed(&self) -> bool {
        self.journal.recorded_state.kill_reason.is_none() && !self.journal.recorded_state.is_reaped
    }

    /// Sleeps until an event arrives or a timer is due. Meanwhile, copies the ranks' logs, reads
    /// their metrics and answers their MPI requests, none of which needs a pass of the main loop.
    fn wait_for_event(&mut self) -> Result<(), ShimError> {
        let mut due_at_ms = self.next_timer_at_ms();
        // Repeat for as long as only the ranks' I/O is ready.
        while self.poll_once(due_at_ms)? {
            self.copy_rank_logs();
            self.serve_metrics();
            let needs_main_loop = self.answer_rank_requests();
            if needs_main_loop {
                break;
            }
            // A rank may have entered an MPI barrier, whose timeout must wake the loop. The wakeup
            // time only moves earlier, because ranks that write constantly would otherwise postpone
            // it forever.
            let server_due_at_ms = self.rank_server.as_ref().and_then(RankServer::due_at_ms);
            due_at_ms =
                due_at_ms.into_iter().chain(server_due_at_ms).chain(self.metrics.due_at_ms()).min();
        }
        self.copy_rank_logs();
        Ok(())
    }

    /// Calls `poll` once, on all descriptors. Returns `true` if only the ranks' I/O (logs, metrics
    /// or MPI requests) is ready, and no timer is due.
    fn poll_once(&self, due_at_ms: Option<u64>) -> Result<bool, ShimError> {
        let remaining_ms = due_at_ms.map(|due_at_ms| {
            due_at_ms.saturating_sub(sys::boot_clock_ms()).min(POLL_TIMEOUT_MS_MAX)
        });
        let timeout = remaining_ms.map_or(PollTimeout::NONE, |remaining_ms| {
            PollTimeout::try_from(remaining_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![
            PollFd::new(self.signal_fd.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.agent_listener.as_fd(), PollFlags::POLLIN),
        ];
        if let Some(agent) = &self.journal.agent_connection {
            let write_flags =
                if agent.has_unsent_bytes() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(agent.fd(), PollFlags::POLLIN | write_flags));
        }
        self.work_socket.add_poll_fds(&mut fds);
        self.remote_exec.add_poll_fds(&mut fds);
        self.gang.iter().for_each(|gang| gang.add_poll_fds(&mut fds));
        self.exec_sessions.add_poll_fds(&mut fds);
        self.steps.iter().for_each(|steps| steps.add_poll_fds(&mut fds));
        if let Some(running_task) = &self.running_task {
            running_task.rank_exit_pipes.add_poll_fds(&mut fds);
        }
        let control_fd_count = fds.len();
        self.log_pipes.add_poll_fds(&mut fds);
        self.metrics.add_poll_fds(&mut fds);
        if let Some(server) = &self.rank_server {
            server.add_poll_fds(&mut fds);
        }
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(ShimError::Poll(errno)),
        }
        let is_ready = |fd: &PollFd<'_>| fd.revents().is_none_or(|events| !events.is_empty());
        Ok(remaining_ms != Some(0)
            && !fds[..control_fd_count].iter().any(is_ready)
            && fds.iter().any(is_ready))
    }

    /// When the earliest timer is due.
    fn next_timer_at_ms(&self) -> Option<u64> {
        let now_ms = sys::boot_clock_ms();
        let fence_check_at_ms = Some(self.fencing_deadlines.check_at_ms)
            .filter(|at_ms| *at_ms > 0 && self.is_fencing_armed());
        // Until the shim has read a lease, `check_at_ms` is 0 and there is no fencing deadline to
        // wait for. So the shim polls the lease.
        let has_begun_work =
            self.journal.recorded_state.has_received_start || self.prepare_step.is_some();
        let is_deadline_unknown =
            self.fencing_deadlines.check_at_ms == 0 && has_begun_work && self.is_fencing_armed();
        let lease_poll_at_ms = (self.is_waiting_for_lease || is_deadline_unknown)
            .then(|| now_ms + LEASE_POLL_INTERVAL_MS);
        let kill_poll_at_ms =
            self.is_killing.then(|| now_ms + self.kill_timer.poll_interval_ms(now_ms));
        let task = self.running_task.as_ref();
        // During a stop, the agent decides when background processes are killed.
        let is_stopping = self.is_killing || self.journal.recorded_state.has_sent_stop_signal;
        let background_processes =
            task.and_then(|task| task.background_processes.as_ref()).filter(|_| !is_stopping);
        let due_times_ms = [
            fence_check_at_ms,
            lease_poll_at_ms,
            kill_poll_at_ms,
            background_processes.map(BackgroundProcesses::due_at_ms),
            task.and_then(|task| task.kill_at_ms),
            task.and_then(|task| task.failure_sampling.signal_at_ms),
            self.prepare_step.as_ref().and_then(PrepareStepExecution::due_at_ms),
            self.journal.unsent_events.due_at_ms,
            self.log_check_at_ms,
            self.exec_sessions.next_kill_at_ms(),
            self.steps.as_ref().and_then(Steps::due_at_ms),
            self.checkpoint_due_at_ms(),
            self.time_limit_due_at_ms(),
            self.journal.flush_at_ms,
            self.gang.as_ref().and_then(GangNetwork::dial_due_at_ms),
            self.barrier.as_ref().and_then(Barrier::slow_report_due_at_ms),
            self.rank_server.as_ref().and_then(RankServer::due_at_ms),
            task.and_then(|task| task.mpi_watch.start_at_ms),
            task.and_then(|task| task.graceful_stop.due_at_ms()),
            task.and_then(|task| task.connection_watch.as_ref())
                .map(|watch| watch.next_sample_at_ms),
            self.checkpoint_signal_due_at_ms(),
            self.checkpoint_reports_due_at_ms(),
            self.metrics.due_at_ms(),
        ];
        due_times_ms.into_iter().flatten().min()
    }

    /// Flushes the record when that is due, and reaps the processes whose exits are durable.
    fn flush_record_and_reap(&mut self) -> Result<(), ShimError> {
        let has_zombies = !self.zombies.is_empty();
        self.journal.flush_if_due(has_zombies)?;
        self.reap_durable_exits()
    }

    /// Accepts connections from agents. A new agent replaces the old one, whose pending commands
    /// are executed first, so that none takes effect after the new agent has received the state.
    pub(super) fn accept_agents(&mut self) -> Result<(), ShimError> {
        while let Some(stream) = yard_agent_base::wire::accept(&self.agent_listener) {
            if !yard_agent_base::wire::is_peer_trusted(&stream, /* trusted_uid */ None) {
                continue;
            }
            self.receive_agent_commands()?;
            let Ok(connection) = FramedConnection::new(stream) else { continue };
            // Forget the time limit. The new agent sends it again, unless it has been removed.
            self.time_limit_ms = None;
            self.journal.attach_agent(connection);
            self.shutdown_detector.on_agent_connected();
            // The state that the new agent receives does not include stuck processes, a slow
            // prepare step or a slow barrier, so report them again.
            self.kill_timer.reset_stuck_report();
            self.prepare_step.iter_mut().for_each(PrepareStepExecution::reset_slow_report);
            self.barrier.iter_mut().for_each(Barrier::reset_slow_report);
            // The new agent dials the parent node in the gang's tree again.
            self.gang.iter_mut().for_each(GangNetwork::reset_parent_unreachable);
        }
        Ok(())
    }
}
