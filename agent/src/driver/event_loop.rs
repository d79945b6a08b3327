//! The driver's event loop. Each pass waits for events, steps the automaton, persists its state
//! changes, and executes its actions.

use super::admission::Refusal;
use super::adopt;
use super::clean::Cleaner;
use super::cpus::Cpus;
use super::disk_quota::QuotaMonitor;
use super::handle::{AssignmentStatus, DriverError, Options, Recovered, Released, Request};
use super::orphans::Orphans;
use super::shims::Shim;
use super::stages::Staged;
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
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::store::Store;
use yard_agent_shim::launch::NodeSettings;
use yard_agent_sys as sys;
use yard_common::id::Sequence;
use yard_core::agent::{Action, Agent, AssignmentId, Fence, Input, Lease, PersistentState, Report};
use yard_runtime::reserved_space::is_full;

/// The polling interval for disconnected shims, orphans and exiting children, which have no file
/// descriptor to wait on.
const POLL_INTERVAL_MS: u64 = 5;
/// How long a new agent waits for the previous one to release the directory lock.
const LOCK_TIMEOUT_MS: u64 = 2_000;
/// The longest single `poll` while a timer is pending.
const POLL_TIMEOUT_MS: u64 = 60_000;

/// The state of the driver's thread.
pub(super) struct EventLoop {
    pub(super) options: Options,
    pub(super) settings: NodeSettings,
    pub(super) paths: Paths,
    /// The lock on the agent's data directory, which is held until the driver stops.
    _lock: File,
    agent: Agent,
    store: Store,
    pub(super) lease_file: LeaseFile,
    pub(super) shims: BTreeMap<AssignmentId, Shim>,
    /// Assignments whose shim input could not be written. They fail when they are prepared.
    pub(super) refused: BTreeMap<AssignmentId, Refusal>,
    /// The progress of assignments that have stages.
    pub(super) staged: Staged,
    /// Assignments that are waiting for their preflight check.
    pub(super) checking: BTreeSet<AssignmentId>,
    /// When the last check after a task failure was requested, by the boot clock.
    pub(super) checked_after_ms: Option<u64>,
    pub(super) standby: StandbyShims,
    pub(super) orphans: BTreeMap<AssignmentId, Orphans>,
    /// Cgroups of unknown assignments, from startup until the first connection.
    unrecorded: Vec<Cgroup>,
    /// Released shims that are still exiting: the child process (unless an earlier agent started
    /// it), and the cgroup to remove afterwards.
    pub(super) exiting_shims: Vec<(Option<Child>, Cgroup)>,
    /// Released assignments, until `DriverHandle::take_released` collects them to process their
    /// logs.
    pub(super) released: VecDeque<Released>,
    pub(super) cleaner: Cleaner,
    pub(super) cpus: Cpus,
    pub(super) quota_monitor: QuotaMonitor,
    /// Pending inputs of the automaton.
    pub(super) inputs: VecDeque<Input>,
    /// The queue of the control stream, while that is open.
    pub(super) reports: Option<mpsc::Sender<Report>>,
    /// When the automaton's timers are due, by the boot clock.
    pub(super) timers: BTreeSet<u64>,
    requests: Receiver<Request>,
    wake_rx: UnixStream,
}

/// Locks the agent's directory. If the previous agent was killed while it spawned a shim, the
/// forked child holds the lock until it calls `exec`.
fn lock(paths: &Paths) -> Result<File, DriverError> {
    let io_error = |source| DriverError::Io { step: "lock the agent's directory", source };
    let lock = File::create(paths.root().join("lock")).map_err(io_error)?;
    let timeout_at_ms = sys::boot_ms() + LOCK_TIMEOUT_MS;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if sys::boot_ms() < timeout_at_ms => {
                std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
            }
            Err(TryLockError::WouldBlock) => {
                return Err(DriverError::InUse { root: paths.root().into() });
            }
            Err(TryLockError::Error(error)) => return Err(io_error(error)),
        }
    }
}

impl EventLoop {
    /// Loads the persistent state, and adopts the existing shims.
    pub(super) fn start(
        options: Options,
        request_rx: Receiver<Request>,
        wake_rx: UnixStream,
        cleanup_status_tx: watch::Sender<Option<CleanupFailure>>,
    ) -> Result<EventLoop, DriverError> {
        let io_error = |step| move |source| DriverError::Io { step, source };
        let paths = options.paths();
        super::shims::make_directory(&paths.shims())
            .map_err(io_error("create the shim directory"))?;
        let lock = lock(&paths)?;
        let settings = options.settings()?;
        let boot_id = settings.boot;
        let (fence, last_sequence) = options.initial_state;
        let (store, persistent_state) =
            Store::open(&paths.store(), || PersistentState::new(boot_id, fence, last_sequence))?;
        let lease_file =
            LeaseFile::create(&paths.lease(), boot_id).map_err(io_error("open the lease file"))?;
        let cleaner = Cleaner::start(options.program.clone(), paths.trash(), cleanup_status_tx);
        let cleaner = cleaner.map_err(io_error("start the cleanup thread"))?;
        // Create the cgroup that the shims join.
        let _ = options
            .cgroups
            .group(yard_agent_shim::shim::GROUP, &yard_agent_base::cgroup::GroupLimits::default());
        let standby_shims = StandbyShims::new(&options.program, &options.cgroups);
        let adopted = adopt::scan(&paths, &persistent_state, boot_id)
            .map_err(io_error("scan for running shims"))?;
        // Remove the cgroups of shims that an earlier agent released.
        let is_known = |id| adopted.shims.contains_key(&id);
        options.cgroups.remove_empty(|name| from_tag(name).is_some_and(|id| !is_known(id)));
        let unrecorded_cgroups = adopt::unrecorded(&options.cgroups, &paths, &persistent_state);
        let quota_monitor =
            QuotaMonitor::start().map_err(io_error("start the disk quota monitor"))?;
        let lease = lease_file.read();
        let (automaton, actions) =
            Agent::restore(persistent_state, boot_id, adopted.found, lease, sys::boot_ms());
        let mut event_loop = EventLoop {
            options,
            settings,
            paths,
            _lock: lock,
            agent: automaton,
            store,
            lease_file,
            shims: adopted.shims,
            refused: BTreeMap::new(),
            staged: Staged::default(),
            checking: BTreeSet::new(),
            checked_after_ms: None,
            standby: standby_shims,
            orphans: BTreeMap::new(),
            unrecorded: unrecorded_cgroups,
            exiting_shims: Vec::new(),
            released: VecDeque::new(),
            cleaner,
            cpus: Cpus::read(),
            quota_monitor,
            inputs: VecDeque::new(),
            reports: None,
            timers: BTreeSet::new(),
            requests: request_rx,
            wake_rx,
        };
        event_loop.restore_adopted();
        adopted.to_release.into_iter().for_each(|id| event_loop.release(id));
        // The cgroups of the assignments just released were removed above. The coordinator may send
        // the same assignment again, and a removal in the background would then hit the cgroup of
        // its new shim.
        event_loop.exiting_shims.clear();
        event_loop.perform(vec![actions])?;
        event_loop.process_inputs()?;
        Ok(event_loop)
    }

    /// The fence of the last desired set that was applied.
    fn fence(&self) -> Fence {
        self.agent.kept().fence
    }

    /// The fence and the maintenance window that were recovered from disk.
    pub(super) fn recovered(&self) -> Recovered {
        let maintenance_until_ms = self.lease_file.read().map_or(0, |lease| lease.maintenance_ms);
        Recovered { fence: self.fence(), maintenance_ms: maintenance_until_ms }
    }

    /// The automaton's persistent state.
    pub(super) fn kept(&self) -> &PersistentState {
        self.agent.kept()
    }

    /// Runs until shutdown is requested or an error occurs.
    pub(super) fn run(mut self) -> Result<(), DriverError> {
        loop {
            self.wait()?;
            let mut wake_bytes = [0; 64];
            while self.wake_rx.read(&mut wake_bytes).is_ok_and(|count| count > 0) {}
            self.receive_from_shims();
            self.enforce_disk_quotas();
            self.poll_background_work()?;
            self.kill_unresponsive();
            let should_continue = self.handle_requests()?;
            if !should_continue {
                return Ok(());
            }
            self.process_inputs()?;
        }
    }

    /// Steps the automaton until no input is pending.
    fn process_inputs(&mut self) -> Result<(), DriverError> {
        while !self.inputs.is_empty() {
            let now_ms = sys::boot_ms();
            let inputs = std::mem::take(&mut self.inputs);
            let action_lists =
                inputs.into_iter().map(|input| self.agent.step(input, now_ms)).collect();
            self.perform(action_lists)?;
        }
        Ok(())
    }

    /// Executes the actions of several steps: first writes all state changes as one batch, then
    /// runs the other actions in order.
    fn perform(&mut self, action_lists: Vec<Vec<Action>>) -> Result<(), DriverError> {
        let mut changes = Vec::new();
        let mut actions = Vec::new();
        let mut must_flush = false;
        for action in action_lists.into_iter().flatten() {
            match action {
                Action::Persist(new_changes) => {
                    changes.extend(new_changes);
                    must_flush = true;
                }
                Action::Note(new_changes) => changes.extend(new_changes),
                Action::BeginAnew(last_received) => {
                    return Err(DriverError::StaleState { last_received });
                }
                other => actions.push(other),
            }
        }
        if must_flush {
            self.store.persist(&changes, self.agent.kept())?;
            self.send_saved();
        } else if !changes.is_empty() {
            self.store.write_unflushed(&changes, self.agent.kept())?;
        }
        for action in actions {
            self.act(action);
        }
        self.send_limits();
        self.send_checkpoint_orders();
        Ok(())
    }

    /// Sends each shim its time limit and its permit, which it enforces without the agent.
    fn send_limits(&mut self) {
        for (id, record) in &self.agent.kept().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.send_time_limit(record.assignment.time_limit_ms);
                record.assignment.permit.iter().for_each(|permit| shim.send_permit(permit));
            }
        }
    }

    /// Notifies shims of stops that wait for a checkpoint, and of published checkpoints.
    fn send_checkpoint_orders(&mut self) {
        let persistent_state = self.agent.kept();
        for (id, record) in &persistent_state.records {
            let Some(shim) = self.shims.get_mut(id) else { continue };
            if let Some((stop, signal_at_ms)) = record.stop.zip(record.signal_at_ms) {
                shim.ask_before_stop(stop.cause, signal_at_ms);
            }
            if let Some(number) = persistent_state.published(record) {
                shim.send_published(number);
            }
        }
    }

    /// Sends each shim the number of its task exits that the agent has persisted.
    fn send_saved(&mut self) {
        for (id, record) in &self.agent.kept().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.send_saved(record.ended);
            }
        }
    }

    /// Blocks until a file descriptor is ready or a timer is due.
    fn wait(&self) -> Result<(), DriverError> {
        let now_ms = sys::boot_ms();
        let needs_polling = !self.orphans.is_empty()
            || !self.exiting_shims.is_empty()
            || self.standby.has_exiting()
            || self.shims.values().any(|shim| shim.is_disconnected);
        let poll_at_ms = needs_polling.then_some(now_ms + POLL_INTERVAL_MS);
        let kill_check_at_ms = self.shims.values().filter_map(Shim::kill_check_due_ms).min();
        let due_times =
            [poll_at_ms, kill_check_at_ms, self.timers.first().copied(), self.standby.due_ms()];
        let wake_at_ms = due_times.into_iter().flatten().min();
        let timeout = wake_at_ms.map_or(PollTimeout::NONE, |at_ms| {
            let wait_ms = at_ms.saturating_sub(now_ms).min(POLL_TIMEOUT_MS);
            PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![
            PollFd::new(self.wake_rx.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.quota_monitor.fd(), PollFlags::POLLIN),
        ];
        for wire in self.shims.values().filter_map(Shim::wire) {
            let write_flag =
                if wire.has_pending_output() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | write_flag));
        }
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
            Err(errno) => Err(DriverError::Io { step: "wait", source: errno.into() }),
        }
    }

    fn on_connected(
        &mut self,
        last_received: Sequence,
        report_tx: mpsc::Sender<Report>,
    ) -> Result<(), DriverError> {
        // Detect a data directory that was restored from a backup. The sequence numbers of reports
        // reveal that only if a later report reached the leader. Without this check, the agent
        // could start a second copy of an attempt that is still running.
        if std::mem::take(&mut self.unrecorded).iter().any(adopt::runs_job) {
            return Err(DriverError::StaleState { last_received });
        }
        self.process_inputs()?;
        self.reports = Some(report_tx);
        self.inputs.push_back(Input::Connected(last_received));
        Ok(())
    }

    /// Handles all pending requests. Returns false at shutdown.
    fn handle_requests(&mut self) -> Result<bool, DriverError> {
        loop {
            match self.requests.try_recv() {
                Ok(Request::Desired(desired, details, reply)) => {
                    let written_ids = self.write_details(&desired, details);
                    self.inputs.push_back(Input::Desired(desired));
                    // Apply and persist the set before replying.
                    self.process_inputs()?;
                    self.shorten_save_deadlines();
                    self.drop_unused_details(&written_ids);
                    let _ = reply.send(());
                }
                Ok(Request::Lease(lease)) => self.renew(lease)?,
                Ok(Request::Connected(last_received, report_tx)) => {
                    self.on_connected(last_received, report_tx)?;
                }
                Ok(Request::Disconnected) => self.reports = None,
                Ok(Request::Acknowledged(up_to)) => {
                    self.inputs.push_back(Input::Acknowledged(up_to));
                }
                Ok(Request::Statuses(reply)) => {
                    self.process_inputs()?;
                    drop(reply.send((self.fence(), self.statuses())));
                }
                Ok(Request::Released(reply)) => {
                    drop(reply.send(std::mem::take(&mut self.released).into()));
                }
                Ok(Request::GpuFault { devices: gpu_uuids, xid, ends: is_fatal }) => {
                    self.on_gpu_fault(&gpu_uuids, xid, is_fatal);
                }
                Ok(Request::Stall(id, position, report)) => {
                    self.inputs.push_back(Input::Silence { id, position, news: report });
                }
                Ok(Request::Checked(id, result)) => self.on_checked(id, result),
                Ok(Request::StageSlow(id, stage, started_wall_ms)) => {
                    self.on_stage_slow(id, stage, started_wall_ms);
                }
                Ok(Request::Fetched(id, result)) => self.on_fetched(id, result),
                Ok(Request::Saved(id, losses)) => self.on_saved(id, &losses),
                Ok(Request::StagesReleased(id)) => self.on_stages_released(id),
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
    fn renew(&mut self, lease: Lease) -> Result<(), DriverError> {
        let old_lease = self.lease_file.read();
        let moves_earlier = |new_lease: Lease, old_lease: Lease| {
            new_lease.fenced_ms < old_lease.fenced_ms
                || new_lease.tolerant_ms < old_lease.tolerant_ms
        };
        let lease = match self.lease_file.advance(lease) {
            Ok(lease) => lease,
            // Some file systems need free space even to overwrite. The ranks keep their earlier
            // deadlines, which is safe, and the next renewal tries again.
            Err(error)
                if is_full(&error)
                    && old_lease.is_none_or(|old_lease| {
                        !moves_earlier(lease.after(old_lease), old_lease)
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
            moves_earlier(lease, old_lease) || old_lease.strict_ms <= sys::boot_ms()
        });
        if must_notify {
            self.shims.values_mut().for_each(Shim::send_lease_moved);
        }
        self.inputs.push_back(Input::Lease(lease));
        Ok(())
    }

    fn statuses(&self) -> Vec<AssignmentStatus> {
        let to_status =
            |(id, record): (&AssignmentId, &yard_core::agent::Record)| AssignmentStatus {
                id: *id,
                job: record.assignment.job,
                state: record.state,
                started: record.started,
                ended: record.ended,
                connected: self.shims.get(id).is_some_and(|shim| shim.wire().is_some()),
                is_stopping: record.stop.is_some(),
                is_stalled: record.silent,
                stuck: self.stuck(*id),
                preparing: self.shims.get(id).and_then(|shim| shim.preparing.clone()),
            };
        self.kept().records.iter().map(to_status).collect()
    }
}
