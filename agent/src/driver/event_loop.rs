//! The event loop of the driver: wait, let the automaton decide, persist, act.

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
use super::trash::Litter;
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
use yard_agent_base::cgroup::Group;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::store::Store;
use yard_agent_shim::launch::NodeSettings;
use yard_agent_sys as sys;
use yard_common::id::Sequence;
use yard_core::agent::{Action, Agent, AssignmentId, Fence, Input, Lease, PersistentState, Report};
use yard_runtime::reserved_space::is_full;

/// How often what cannot be waited for is looked at: shims in doubt, orphans, ended children.
const LOOK_MS: u64 = 5;
/// How long a new agent waits for the last one to be gone.
const LOCK_MS: u64 = 2_000;

/// Everything that the thread owns.
pub(super) struct EventLoop {
    pub(super) options: Options,
    pub(super) settings: NodeSettings,
    pub(super) paths: Paths,
    /// Held for as long as the driver lives.
    _lock: File,
    agent: Agent,
    store: Store,
    pub(super) lease_file: LeaseFile,
    pub(super) shims: BTreeMap<AssignmentId, Shim>,
    /// Those whose details could not be written, until they are to be prepared.
    pub(super) refused: BTreeMap<AssignmentId, Refusal>,
    /// Those that need something from elsewhere, or owe it.
    pub(super) staged: Staged,
    /// Those that wait for the check before a job.
    pub(super) checking: BTreeSet<AssignmentId>,
    /// When a check after a failure was asked for last, by the boot clock.
    pub(super) checked_after_ms: Option<u64>,
    pub(super) standby: StandbyShims,
    pub(super) orphans: BTreeMap<AssignmentId, Orphans>,
    /// Cgroups of unknown assignments, from startup until the first connection.
    unrecorded: Vec<Group>,
    /// Shims that were let go: their processes, unless an earlier agent started them, and the
    /// groups that they are in to their end.
    pub(super) leaving: Vec<(Option<Child>, Group)>,
    /// What was let go, for whoever looks after its output.
    pub(super) released: VecDeque<Released>,
    pub(super) cleaner: Cleaner,
    pub(super) cpus: Cpus,
    pub(super) quota_monitor: QuotaMonitor,
    /// What the automaton is to be told next.
    pub(super) inputs: VecDeque<Input>,
    pub(super) reports: Option<mpsc::Sender<Report>>,
    pub(super) timers: BTreeSet<u64>,
    requests: Receiver<Request>,
    woken: UnixStream,
}

/// Takes the directory for this agent. One that was killed while it started a shim may hold it for
/// a moment longer, through a process that is not yet the shim.
fn lock(paths: &Paths) -> Result<File, DriverError> {
    let io = |source| DriverError::Io { step: "lock the agent's directory", source };
    let lock = File::create(paths.root().join("lock")).map_err(io)?;
    let end_ms = sys::boot_ms() + LOCK_MS;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if sys::boot_ms() < end_ms => {
                std::thread::sleep(Duration::from_millis(LOOK_MS));
            }
            Err(TryLockError::WouldBlock) => {
                return Err(DriverError::InUse { root: paths.root().into() });
            }
            Err(TryLockError::Error(error)) => return Err(io(error)),
        }
    }
}

impl EventLoop {
    /// Reads what is kept, and adopts what is there.
    pub(super) fn start(
        options: Options,
        requests: Receiver<Request>,
        woken: UnixStream,
        litter: watch::Sender<Option<Litter>>,
    ) -> Result<EventLoop, DriverError> {
        let io = |step| move |source| DriverError::Io { step, source };
        let paths = options.paths();
        super::shims::make_directory(&paths.shims()).map_err(io("create the shim directory"))?;
        let lock = lock(&paths)?;
        let settings = options.settings()?;
        let boot = settings.boot;
        let (fence, last) = options.begin;
        let (store, kept) =
            Store::open(&paths.store(), || PersistentState::new(boot, fence, last))?;
        let lease_file =
            LeaseFile::create(&paths.lease(), boot).map_err(io("open the lease file"))?;
        let cleaner = Cleaner::start(options.program.clone(), paths.trash(), litter);
        let cleaner = cleaner.map_err(io("start the cleanup thread"))?;
        // The group that the shims enter.
        let _ = options
            .cgroups
            .group(yard_agent_shim::shim::GROUP, &yard_agent_base::cgroup::GroupLimits::default());
        let standby = StandbyShims::new(&options.program, &options.cgroups);
        let adopted = adopt::look(&paths, &kept, boot).map_err(io("scan for running shims"))?;
        // Of shims that an earlier agent let go.
        let is_known = |id| adopted.shims.contains_key(&id);
        options.cgroups.remove_empty(|name| from_tag(name).is_some_and(|id| !is_known(id)));
        let unrecorded = adopt::unrecorded(&options.cgroups, &paths, &kept);
        let quota_monitor = QuotaMonitor::start().map_err(io("start the disk quota monitor"))?;
        let lease = lease_file.read();
        let (agent, actions) = Agent::restore(kept, boot, adopted.found, lease, sys::boot_ms());
        let mut event_loop = EventLoop {
            options,
            settings,
            paths,
            _lock: lock,
            agent,
            store,
            lease_file,
            shims: adopted.shims,
            refused: BTreeMap::new(),
            staged: Staged::default(),
            checking: BTreeSet::new(),
            checked_after_ms: None,
            standby,
            orphans: BTreeMap::new(),
            unrecorded,
            leaving: Vec::new(),
            released: VecDeque::new(),
            cleaner,
            cpus: Cpus::read(),
            quota_monitor,
            inputs: VecDeque::new(),
            reports: None,
            timers: BTreeSet::new(),
            requests,
            woken,
        };
        event_loop.resume();
        adopted.left.into_iter().for_each(|id| event_loop.release(id));
        // Their cgroups were removed above. The coordinator may send the same assignment again, and
        // a removal in the background would then hit the cgroup of its new shim.
        event_loop.leaving.clear();
        event_loop.perform(vec![actions])?;
        event_loop.settle()?;
        Ok(event_loop)
    }

    /// The last set that was obeyed.
    fn fence(&self) -> Fence {
        self.agent.kept().fence
    }

    /// What an earlier agent left.
    pub(super) fn found(&self) -> Recovered {
        let maintenance_ms = self.lease_file.read().map_or(0, |lease| lease.maintenance_ms);
        Recovered { fence: self.fence(), maintenance_ms }
    }

    /// What is kept.
    pub(super) fn kept(&self) -> &PersistentState {
        self.agent.kept()
    }

    /// Works until it is told to end.
    pub(super) fn run(mut self) -> Result<(), DriverError> {
        loop {
            self.wait()?;
            let mut sink = [0; 64];
            while self.woken.read(&mut sink).is_ok_and(|count| count > 0) {}
            self.hear_shims();
            self.hear_quota_monitor();
            self.look()?;
            self.kill_unresponsive();
            if !self.hear_requests()? {
                return Ok(());
            }
            self.settle()?;
        }
    }

    /// Steps the automaton until it has nothing more to be told.
    fn settle(&mut self) -> Result<(), DriverError> {
        while !self.inputs.is_empty() {
            let now_ms = sys::boot_ms();
            let inputs = std::mem::take(&mut self.inputs);
            let lists = inputs.into_iter().map(|input| self.agent.step(input, now_ms)).collect();
            self.perform(lists)?;
        }
        Ok(())
    }

    /// Does the actions of several steps: everything that is to be written first, at once, then
    /// the rest in order.
    fn perform(&mut self, lists: Vec<Vec<Action>>) -> Result<(), DriverError> {
        let (mut changes, mut actions) = (Vec::new(), Vec::new());
        let mut flush = false;
        for action in lists.into_iter().flatten() {
            match action {
                Action::Persist(more) => {
                    changes.extend(more);
                    flush = true;
                }
                Action::Note(more) => changes.extend(more),
                Action::BeginAnew(heard) => return Err(DriverError::Older { heard }),
                other => actions.push(other),
            }
        }
        if flush {
            self.store.persist(&changes, self.agent.kept())?;
            self.tell_saved();
        } else if !changes.is_empty() {
            self.store.note(&changes, self.agent.kept())?;
        }
        for action in actions {
            self.act(action);
        }
        self.send_limits();
        self.tell_checkpoints();
        Ok(())
    }

    /// Sends shims how long and how far their tasks may run. They enforce that without the agent.
    fn send_limits(&mut self) {
        for (id, record) in &self.agent.kept().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.tell_time_limit(record.assignment.time_limit_ms);
                record.assignment.permit.iter().for_each(|permit| shim.send_permit(permit));
            }
        }
    }

    /// Tells shims that a stop waits for a checkpoint, and which of theirs are published.
    fn tell_checkpoints(&mut self) {
        let kept = self.agent.kept();
        for (id, record) in &kept.records {
            let Some(shim) = self.shims.get_mut(id) else { continue };
            if let Some((stop, signal_by_ms)) = record.stop.zip(record.signal_at_ms) {
                shim.ask_before_stop(stop.cause, signal_by_ms);
            }
            if let Some(number) = kept.published(record) {
                shim.tell_published(number);
            }
        }
    }

    /// Tells shims which of their ends are on disk.
    fn tell_saved(&mut self) {
        for (id, record) in &self.agent.kept().records {
            if let Some(shim) = self.shims.get_mut(id) {
                shim.tell_saved(record.ended);
            }
        }
    }

    /// Sleeps until something happens or is due.
    fn wait(&self) -> Result<(), DriverError> {
        let now_ms = sys::boot_ms();
        let looks = !self.orphans.is_empty()
            || !self.leaving.is_empty()
            || self.standby.is_ending()
            || self.shims.values().any(|shim| shim.in_doubt);
        let look = looks.then_some(now_ms + LOOK_MS);
        let end = self.shims.values().filter_map(Shim::end_due_ms).min();
        let due = [look, end, self.timers.first().copied(), self.standby.due_ms()];
        let next = due.into_iter().flatten().min();
        let timeout = next.map_or(PollTimeout::NONE, |at_ms| {
            let wait_ms = at_ms.saturating_sub(now_ms).min(60_000);
            PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![
            PollFd::new(self.woken.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.quota_monitor.fd(), PollFlags::POLLIN),
        ];
        for wire in self.shims.values().filter_map(Shim::wire) {
            let out = if wire.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | out));
        }
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
            Err(errno) => Err(DriverError::Io { step: "wait", source: errno.into() }),
        }
    }

    fn on_connected(
        &mut self,
        heard: Sequence,
        reports: mpsc::Sender<Report>,
    ) -> Result<(), DriverError> {
        // Report numbers reveal a restored directory only if a later report reached the leader.
        // Otherwise, the agent would start a second copy of an attempt that still runs.
        if std::mem::take(&mut self.unrecorded).iter().any(adopt::runs_job) {
            return Err(DriverError::Older { heard });
        }
        self.settle()?;
        self.reports = Some(reports);
        self.inputs.push_back(Input::Connected(heard));
        Ok(())
    }

    /// Takes in what was asked. Returns whether to go on.
    fn hear_requests(&mut self) -> Result<bool, DriverError> {
        loop {
            match self.requests.try_recv() {
                Ok(Request::Desired(desired, details, reply)) => {
                    let written = self.write_details(&desired, details);
                    self.inputs.push_back(Input::Desired(desired));
                    // It is obeyed and on disk before the answer.
                    self.settle()?;
                    self.hurry_saves();
                    self.drop_unused_details(&written);
                    let _ = reply.send(());
                }
                Ok(Request::Lease(lease)) => self.renew(lease)?,
                Ok(Request::Connected(heard, reports)) => self.on_connected(heard, reports)?,
                Ok(Request::Disconnected) => self.reports = None,
                Ok(Request::Acknowledged(up_to)) => {
                    self.inputs.push_back(Input::Acknowledged(up_to));
                }
                Ok(Request::Shares(reply)) => {
                    self.settle()?;
                    drop(reply.send((self.fence(), self.shares())));
                }
                Ok(Request::Released(reply)) => {
                    drop(reply.send(std::mem::take(&mut self.released).into()));
                }
                Ok(Request::GpuFault { devices, xid, ends }) => {
                    self.on_gpu_fault(&devices, xid, ends);
                }
                Ok(Request::Silence(id, position, news)) => {
                    self.inputs.push_back(Input::Silence { id, position, news });
                }
                Ok(Request::Checked(id, outcome)) => self.on_checked(id, outcome),
                Ok(Request::Brings(id, stage, since_ms)) => {
                    self.on_brings(id, stage, since_ms);
                }
                Ok(Request::Brought(id, outcome)) => self.on_brought(id, outcome),
                Ok(Request::Saved(id, lost)) => self.on_saved(id, &lost),
                Ok(Request::LetGo(id)) => self.on_let_go(id),
                Ok(Request::CleanAll) => self.cleaner.try_all(),
                Ok(Request::Shutdown) | Err(mpsc::error::TryRecvError::Disconnected) => {
                    self.settle()?;
                    return Ok(false);
                }
                Err(mpsc::error::TryRecvError::Empty) => return Ok(true),
            }
        }
    }

    /// New deadlines: for the shims first, which keep them.
    fn renew(&mut self, lease: Lease) -> Result<(), DriverError> {
        let old = self.lease_file.read();
        let is_back = |new: Lease, old: Lease| {
            new.fenced_ms < old.fenced_ms || new.tolerant_ms < old.tolerant_ms
        };
        let lease = match self.lease_file.advance(lease) {
            Ok(lease) => lease,
            // Some file systems need room to write over what is there. The ranks have the deadlines
            // of before, which come sooner, and the next renewal may find room.
            Err(error)
                if is_full(&error) && old.is_none_or(|old| !is_back(lease.after(old), old)) =>
            {
                tracing::warn!(%error, "cannot record the renewed lease: the disk is full");
                return Ok(());
            }
            Err(source) => return Err(DriverError::Io { step: "write the lease file", source }),
        };
        // Shims look at the file when the deadline that they know has come.
        let tells = old.is_none_or(|old| is_back(lease, old) || old.strict_ms <= sys::boot_ms());
        if tells {
            self.shims.values_mut().for_each(Shim::tell_lease_moved);
        }
        self.inputs.push_back(Input::Lease(lease));
        Ok(())
    }

    fn shares(&self) -> Vec<AssignmentStatus> {
        let share = |(id, record): (&AssignmentId, &yard_core::agent::Record)| AssignmentStatus {
            id: *id,
            job: record.assignment.job,
            state: record.state,
            started: record.started,
            ended: record.ended,
            connected: self.shims.get(id).is_some_and(|shim| shim.wire().is_some()),
            stops: record.stop.is_some(),
            silent: record.silent,
            stuck: self.stuck(*id),
            preparing: self.shims.get(id).and_then(|shim| shim.preparing.clone()),
        };
        self.kept().records.iter().map(share).collect()
    }
}
