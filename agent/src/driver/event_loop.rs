//! The driver's event loop. Each pass waits for events, steps the automaton (the state machine in
//! `yard_core::agent`), persists its state changes, and executes its actions.

use super::admission::Refusal;
use super::adopt;
use super::cleaner::Cleaner;
use super::cpus::CpuAllocator;
use super::disk_quota::QuotaMonitor;
use super::handle::{
    AssignmentStatus, DriverError, DriverOptions, RecoveredState, ReleasedAssignment, Request,
};
use super::orphans::Orphans;
use super::shims::ShimHandle;
use super::stages::StagingState;
use super::standby::StandbyShims;
use super::trash::CleanupFailure;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::time::Duration;
use tokio::sync::mpsc::{self, Receiver};
use tokio::sync::watch;
use yard_agent_base::cgroup::{Cgroup, CgroupLimits};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::store::Store;
use yard_agent_shim::launch::NodeSettings;
use yard_agent_shim::shim::SHIMS_CGROUP;
use yard_agent_sys as sys;
use yard_common::id::Sequence;
use yard_core::agent::{
    Action, AgentAutomaton, AssignmentId, Fence, Input, LeaseDeadlines, PersistentState, Report,
};
use yard_runtime::reserved_space::is_disk_full;

/// The polling interval for disconnected shims, orphans and exiting children, which have no file
/// descriptor to wait on.
const POLL_INTERVAL_MS: u64 = 5;
/// How long a new agent waits for the previous one to release the directory lock.
const LOCK_TIMEOUT_MS: u64 = 2_000;
/// The longest single wait for events while a timer is pending.
const WAIT_MS_MAX: u64 = 60_000;

/// The state of the driver's thread.
pub(super) struct EventLoop {
    pub(super) options: DriverOptions,
    /// The settings that the node's shims receive. They are derived from `options`.
    pub(super) settings: NodeSettings,
    pub(super) paths: Paths,
    /// The lock on the agent's data directory, which is held until the driver stops.
    _lock: File,
    pub(super) automaton: AgentAutomaton,
    store: Store,
    pub(super) lease_file: LeaseFile,
    pub(super) shims: BTreeMap<AssignmentId, ShimHandle>,
    /// Assignments for which the shim's input file could not be written. They fail when the
    /// automaton asks to prepare them.
    pub(super) input_write_failures: BTreeMap<AssignmentId, Refusal>,
    /// Which assignments are fetching their data, or still have to save it.
    pub(super) staging: StagingState,
    /// Assignments that are waiting for their preflight check.
    pub(super) awaiting_preflight: BTreeSet<AssignmentId>,
    /// When a health check was last requested because a task had failed, by the boot clock.
    pub(super) last_failure_check_at_ms: Option<u64>,
    pub(super) standby_shims: StandbyShims,
    pub(super) orphans: BTreeMap<AssignmentId, Orphans>,
    /// The cgroups, found at startup, of assignments that the agent has no record of. They are
    /// checked when the first control stream connects; see `on_connected`.
    unrecorded_cgroups: Vec<Cgroup>,
    /// Released shims that are still exiting: the child process (unless an earlier agent started
    /// it), and the cgroup to remove afterwards.
    pub(super) exiting_shims: Vec<(Option<Child>, Cgroup)>,
    /// Released assignments, until the caller of `DriverHandle::take_released` collects them to
    /// process their logs.
    pub(super) released_assignments: VecDeque<ReleasedAssignment>,
    pub(super) cleaner: Cleaner,
    pub(super) cpu_allocator: CpuAllocator,
    pub(super) quota_monitor: QuotaMonitor,
    /// Pending inputs of the automaton.
    pub(super) automaton_inputs: VecDeque<Input>,
    /// The queue of reports for the control stream, while that is open.
    pub(super) report_tx: Option<mpsc::Sender<Report>>,
    /// When the automaton's timers are due, by the boot clock.
    pub(super) timers_due_at_ms: BTreeSet<u64>,
    request_rx: Receiver<Request>,
    wake_rx: UnixStream,
}

/// Locks the agent's data directory, and waits up to `LOCK_TIMEOUT_MS` for the lock: if the
/// previous agent was killed while it spawned a shim, the forked child holds the lock until it
/// calls `exec`.
fn lock_data_directory(paths: &Paths) -> Result<File, DriverError> {
    let io_error = |source| DriverError::Io { step: "lock the agent's directory", source };
    let lock = File::create(paths.root().join("lock")).map_err(io_error)?;
    let timeout_at_ms = sys::boot_clock_ms() + LOCK_TIMEOUT_MS;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if sys::boot_clock_ms() < timeout_at_ms => {
                std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
            }
            Err(TryLockError::WouldBlock) => {
                return Err(DriverError::InUse { data_directory: paths.root().into() });
            }
            Err(TryLockError::Error(error)) => return Err(io_error(error)),
        }
    }
}

impl EventLoop {
    /// Loads the persistent state, and adopts the existing shims.
    pub(super) fn start(
        options: DriverOptions,
        request_rx: Receiver<Request>,
        wake_rx: UnixStream,
        cleanup_status_tx: watch::Sender<Option<CleanupFailure>>,
    ) -> Result<EventLoop, DriverError> {
        let io_error = |step| move |source| DriverError::Io { step, source };
        let paths = options.paths();
        super::shims::create_shim_directory(&paths.shim_dirs_root())
            .map_err(io_error("create the shim directory"))?;
        let lock = lock_data_directory(&paths)?;
        let settings = options.node_settings()?;
        let boot_id = settings.boot_id;
        let (fence, last_sequence) = options.initial_fence_and_sequence;
        let (store, persistent_state) = Store::open(&paths.state_log(), || {
            PersistentState::new(boot_id, fence, last_sequence)
        })?;
        let lease_file = LeaseFile::open_or_create(&paths.lease_file(), boot_id)
            .map_err(io_error("open the lease file"))?;
        let executable = options.yard_executable.clone();
        let cleaner = Cleaner::start(executable, paths.trash(), cleanup_status_tx)
            .map_err(io_error("start the cleanup thread"))?;
        super::power_loss::recover(&paths, &cleaner, persistent_state.boot != boot_id)
            .map_err(io_error("record what a reboot has interrupted"))?;
        // Create the cgroup that the shims join.
        let _ = options.cgroups.create_cgroup(SHIMS_CGROUP, &CgroupLimits::default());
        let standby_shims = StandbyShims::new(&options.yard_executable, &options.cgroups);
        let adopted = adopt::scan_shim_directories(&paths, &persistent_state, boot_id)?;
        // Remove the cgroups of shims that an earlier agent released.
        let is_known = |id| adopted.shims.contains_key(&id);
        options.cgroups.remove_empty_cgroups(|name| {
            parse_assignment_tag(name).is_some_and(|id| !is_known(id))
        });
        let unrecorded_cgroups =
            adopt::unrecorded_cgroups(&options.cgroups, &paths, &persistent_state);
        let quota_monitor =
            QuotaMonitor::start().map_err(io_error("start the disk quota monitor"))?;
        let (automaton, actions) = AgentAutomaton::recover(
            persistent_state,
            boot_id,
            adopted.shim_states,
            lease_file.read(),
            sys::boot_clock_ms(),
        );
        let mut event_loop = EventLoop {
            options,
            settings,
            paths,
            _lock: lock,
            automaton,
            store,
            lease_file,
            shims: adopted.shims,
            input_write_failures: BTreeMap::new(),
            staging: StagingState::default(),
            awaiting_preflight: BTreeSet::new(),
            last_failure_check_at_ms: None,
            standby_shims,
            orphans: BTreeMap::new(),
            unrecorded_cgroups,
            exiting_shims: Vec::new(),
            released_assignments: VecDeque::new(),
            cleaner,
            cpu_allocator: CpuAllocator::for_this_node(),
            quota_monitor,
            automaton_inputs: VecDeque::new(),
            report_tx: None,
            timers_due_at_ms: BTreeSet::new(),
            request_rx,
            wake_rx,
        };
        event_loop.restore_adopted_assignments();
        adopted.assignments_to_release.into_iter().for_each(|id| event_loop.release_assignment(id));
        // Releasing those assignments has queued their cgroups for background removal, but
        // `remove_empty_cgroups` has already removed these cgroups. Clear the queue: the
        // coordinator may send the same assignment again, and the background removal would then
        // delete the cgroup of its new shim.
        event_loop.exiting_shims.clear();
        event_loop.persist_and_execute(vec![actions])?;
        event_loop.process_inputs()?;
        Ok(event_loop)
    }

    /// The fence of the last desired set that was applied.
    fn fence(&self) -> Fence {
        self.automaton.persistent_state().fence
    }

    /// The state that was recovered from disk: the fence, and the end of the *maintenance window*.
    /// During that window, missed heartbeats do not mark the node `Lost`.
    pub(super) fn recovered_state(&self) -> RecoveredState {
        let maintenance_until_ms =
            self.lease_file.read().map_or(0, |lease| lease.maintenance_until_ms);
        RecoveredState { fence: self.fence(), maintenance_until_ms }
    }

    /// The automaton's persistent state.
    pub(super) fn persistent_state(&self) -> &PersistentState {
        self.automaton.persistent_state()
    }

    /// Runs until shutdown is requested or an error occurs.
    pub(super) fn run(mut self) -> Result<(), DriverError> {
        loop {
            self.wait_for_event()?;
            let mut wake_bytes = [0; 64];
            while self.wake_rx.read(&mut wake_bytes).is_ok_and(|count| count > 0) {}
            self.receive_from_shims();
            self.enforce_disk_quotas();
            self.poll_background_work()?;
            self.complete_overdue_kills();
            let should_continue = self.handle_requests()?;
            if !should_continue {
                if self.shims.is_empty()
                    && let Err(error) = super::power_loss::record_clean_stop(&self.paths)
                {
                    tracing::warn!(%error, "cannot flush the caches; a reboot will discard them");
                }
                return Ok(());
            }
            self.process_inputs()?;
        }
    }

    /// Steps the automaton until no input is pending.
    fn process_inputs(&mut self) -> Result<(), DriverError> {
        while !self.automaton_inputs.is_empty() {
            let now_ms = sys::boot_clock_ms();
            let inputs = std::mem::take(&mut self.automaton_inputs);
            let action_lists =
                inputs.into_iter().map(|input| self.automaton.step(input, now_ms)).collect();
            self.persist_and_execute(action_lists)?;
        }
        Ok(())
    }

    /// Executes the actions of several steps: first writes all state changes as one batch, then
    /// runs the other actions in order.
    fn persist_and_execute(&mut self, action_lists: Vec<Vec<Action>>) -> Result<(), DriverError> {
        let mut changes = Vec::new();
        let mut actions = Vec::new();
        let mut must_flush = false;
        for action in action_lists.into_iter().flatten() {
            match action {
                Action::WriteAndFlush(new_changes) => {
                    changes.extend(new_changes);
                    must_flush = true;
                }
                Action::WriteUnflushed(new_changes) => changes.extend(new_changes),
                // The state on disk is older than the leader's view of it. The driver stops with an
                // error, and leaves the reset to its caller.
                Action::ResetState(last_received) => {
                    return Err(DriverError::StaleState { last_received });
                }
                other => actions.push(other),
            }
        }
        if must_flush {
            self.store.persist(&changes, self.automaton.persistent_state())?;
            self.send_durable_exit_counts();
        } else if !changes.is_empty() {
            self.store.write_unflushed(&changes, self.automaton.persistent_state())?;
        }
        for action in actions {
            self.execute_action(action);
        }
        self.send_time_limits_and_permits();
        self.send_checkpoint_commands();
        Ok(())
    }

    /// Sends each shim its time limit and its permit. A permit is the leader's answer to a progress
    /// report of a trial or a batch worker. The shim enforces both without the agent.
    fn send_time_limits_and_permits(&mut self) {
        for (id, record) in &self.automaton.persistent_state().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.send_time_limit(record.assignment.time_limit_ms);
                record.assignment.permit.iter().for_each(|permit| shim.send_permit(permit));
            }
        }
    }

    /// Notifies shims of stops that wait for a checkpoint, and of published checkpoints. A
    /// checkpoint is *published* once the cluster has acknowledged its report.
    fn send_checkpoint_commands(&mut self) {
        let persistent_state = self.automaton.persistent_state();
        for (id, record) in &persistent_state.records {
            let Some(shim) = self.shims.get_mut(id) else { continue };
            if let Some((stop, signal_at_ms)) = record.stop.zip(record.stop_signal_due_at_ms) {
                shim.send_checkpoint_before_stop(stop.cause, signal_at_ms);
            }
            if let Some(number) = persistent_state.published_checkpoint(record) {
                shim.send_published_checkpoint(number);
            }
        }
    }

    /// Sends each shim the number of its task exits that the agent has persisted.
    fn send_durable_exit_counts(&mut self) {
        for (id, record) in &self.automaton.persistent_state().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.send_durable_exit_count(record.exited_count);
            }
        }
    }

    /// Blocks until a file descriptor is ready or a timer is due.
    fn wait_for_event(&self) -> Result<(), DriverError> {
        let now_ms = sys::boot_clock_ms();
        let needs_polling = !self.orphans.is_empty()
            || !self.exiting_shims.is_empty()
            || self.standby_shims.has_unreaped_shims()
            || self.shims.values().any(|shim| shim.is_disconnected);
        let poll_at_ms = needs_polling.then_some(now_ms + POLL_INTERVAL_MS);
        let kill_check_at_ms = self.shims.values().filter_map(ShimHandle::kill_check_at_ms).min();
        let due_times = [
            poll_at_ms,
            kill_check_at_ms,
            self.timers_due_at_ms.first().copied(),
            self.standby_shims.start_due_at_ms(),
        ];
        let wake_at_ms = due_times.into_iter().flatten().min();
        let timeout = wake_at_ms.map_or(PollTimeout::NONE, |at_ms| {
            let wait_ms = at_ms.saturating_sub(now_ms).min(WAIT_MS_MAX);
            PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![
            PollFd::new(self.wake_rx.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.quota_monitor.wake_fd(), PollFlags::POLLIN),
        ];
        for connection in self.shims.values().filter_map(ShimHandle::connection) {
            let write_flag =
                if connection.has_unsent_bytes() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(connection.fd(), PollFlags::POLLIN | write_flag));
        }
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
            Err(errno) => Err(DriverError::Io { step: "wait", source: errno.into() }),
        }
    }

    /// Handles a new control stream. `last_received` is the sequence number of the last report that
    /// the leader has received.
    fn on_connected(
        &mut self,
        last_received: Sequence,
        report_tx: mpsc::Sender<Report>,
    ) -> Result<(), DriverError> {
        // Detect a data directory that was restored from a backup: it lacks the records of jobs
        // that are running. The sequence numbers of reports reveal a restore only if the leader
        // received a report after the backup. Without this check, the agent could start a second
        // copy of an attempt that is still running.
        if std::mem::take(&mut self.unrecorded_cgroups).iter().any(adopt::has_job_process) {
            return Err(DriverError::StaleState { last_received });
        }
        self.process_inputs()?;
        self.report_tx = Some(report_tx);
        self.automaton_inputs.push_back(Input::Connected(last_received));
        Ok(())
    }

    /// Handles all pending requests. Returns false at shutdown.
    fn handle_requests(&mut self) -> Result<bool, DriverError> {
        loop {
            match self.request_rx.try_recv() {
                Ok(Request::ApplyDesiredSet(desired, details, reply)) => {
                    let new_ids = self.write_shim_inputs(&desired, details);
                    self.automaton_inputs.push_back(Input::Desired(desired));
                    // Apply and persist the set before replying.
                    self.process_inputs()?;
                    self.shorten_save_timeouts();
                    self.end_needless_copy_waits();
                    self.remove_unused_shim_inputs(&new_ids);
                    let _ = reply.send(());
                }
                Ok(Request::ApplyLease(lease)) => self.apply_lease(lease)?,
                Ok(Request::Connected(last_received, report_tx)) => {
                    self.on_connected(last_received, report_tx)?;
                }
                Ok(Request::Disconnected) => self.report_tx = None,
                Ok(Request::Acknowledged(last_acknowledged)) => {
                    self.automaton_inputs.push_back(Input::Acknowledged(last_acknowledged));
                }
                Ok(Request::GetStatuses(reply)) => {
                    self.process_inputs()?;
                    drop(reply.send((self.fence(), self.statuses())));
                }
                Ok(Request::TakeReleased(reply)) => {
                    drop(reply.send(std::mem::take(&mut self.released_assignments).into()));
                }
                Ok(Request::GpuFault { gpu_uuids, xid, is_fatal }) => {
                    self.on_gpu_fault(&gpu_uuids, xid, is_fatal);
                }
                Ok(Request::Stall(id, position, report)) => {
                    self.automaton_inputs.push_back(Input::Stall { id, position, report });
                }
                Ok(Request::HealthCheckResult(id, result)) => {
                    self.on_health_check_result(id, result)
                }
                Ok(Request::SlowStage(id, stage, started_wall_ms)) => {
                    self.on_slow_stage(id, stage, started_wall_ms);
                }
                Ok(Request::CopyWait(id, reason, since_wall_ms)) => {
                    self.on_copy_wait(id, reason, since_wall_ms);
                }
                Ok(Request::TasksSaved(id, count)) => {
                    self.automaton_inputs.push_back(Input::TasksSaved(id, count));
                }
                Ok(Request::FetchResult(id, result)) => self.on_fetch_result(id, result),
                Ok(Request::SaveResult(id, losses)) => self.on_save_result(id, &losses),
                Ok(Request::StagedDataReleased(id)) => self.on_data_released(id),
                Ok(Request::RetryCleanup) => self.cleaner.retry_all(),
                Ok(Request::Shutdown) | Err(mpsc::error::TryRecvError::Disconnected) => {
                    self.process_inputs()?;
                    return Ok(false);
                }
                Err(mpsc::error::TryRecvError::Empty) => return Ok(true),
            }
        }
    }

    /// Applies new lease deadlines. They are written to the lease file first, because the shims
    /// enforce them.
    fn apply_lease(&mut self, lease: LeaseDeadlines) -> Result<(), DriverError> {
        let old_lease = self.lease_file.read();
        let shortens_deadline = |new_lease: LeaseDeadlines, old_lease: LeaseDeadlines| {
            new_lease.fenced_until_ms < old_lease.fenced_until_ms
                || new_lease.tolerant_until_ms < old_lease.tolerant_until_ms
        };
        let lease = match self.lease_file.merge_and_write(lease) {
            Ok(lease) => lease,
            // Some file systems need free space even to overwrite a file. If the new lease shortens
            // no deadline, the ranks can safely keep the old deadlines, and the next renewal
            // retries the write.
            Err(error)
                if is_disk_full(&error)
                    && old_lease.is_none_or(|old_lease| {
                        !shortens_deadline(lease.merged_with(old_lease), old_lease)
                    }) =>
            {
                tracing::warn!(%error, "cannot record the renewed lease: the disk is full");
                return Ok(());
            }
            Err(source) => return Err(DriverError::Io { step: "write the lease file", source }),
        };
        // Shims reread the file only when the last deadline that they read expires. Notify them if
        // a deadline moved earlier, or if the old lease had already expired.
        let must_notify = old_lease.is_none_or(|old_lease| {
            shortens_deadline(lease, old_lease) || old_lease.expires_at_ms <= sys::boot_clock_ms()
        });
        if must_notify {
            self.shims.values_mut().for_each(ShimHandle::send_lease_changed);
        }
        self.automaton_inputs.push_back(Input::Lease(lease));
        Ok(())
    }

    fn statuses(&self) -> Vec<AssignmentStatus> {
        let to_status =
            |(id, record): (&AssignmentId, &yard_core::agent::AssignmentRecord)| AssignmentStatus {
                id: *id,
                job: record.assignment.job,
                state: record.state,
                started_count: record.started_count,
                exited_count: record.exited_count,
                is_shim_connected: self
                    .shims
                    .get(id)
                    .is_some_and(|shim| shim.connection().is_some()),
                is_stopping: record.stop.is_some(),
                is_stalled: record.is_stalled,
                stuck_processes: self.stuck_processes_description(*id),
                slow_prepare_step: self
                    .shims
                    .get(id)
                    .and_then(|shim| shim.slow_prepare_step.clone()),
            };
        self.persistent_state().records.iter().map(to_status).collect()
    }
}
