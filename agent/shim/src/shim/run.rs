//! The state of a shim and its loop: wait, look at children, listen, do what is due.

use super::background_processes::BackgroundProcesses;
use super::exec_sessions::ExecSessions;
use super::fence::Fence;
use super::gang::{Barrier, Gang};
use super::journal::Journal;
use super::kill_timer::KillTimer;
use super::message::FromShim;
use super::metrics::Metrics;
use super::node_shutdown::NodeShutdown;
use super::pipes::Pipes;
use super::preparation::Preparation;
use super::rank_server::RankServer;
use super::record::Entry;
use super::remote_exec::RemoteExec;
use super::reports::Reports;
use super::startup::Assigned;
use super::task::Running;
use super::trial::Trial;
use super::work::WorkSocket;
use super::{GROUP, ShimError};
use crate::launch::Sandbox;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use yard_agent_base::cgroup::OutOfMemory;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::RECORD;
use yard_agent_base::wire::Wire;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_core::agent::Permit;

/// How often a start that waits for the lease looks at it.
const LEASE_POLL_MS: u64 = 100;

/// A shim.
pub(super) struct Shim {
    /// Held for as long as the shim lives.
    _lock: OwnedFd,
    signals: SignalFd,
    listener: UnixListener,
    /// What it has done, and who hears of it.
    pub(super) journal: Journal,
    pub(super) lease: Option<LeaseFile>,
    /// Where the job's processes run; none: the orders cannot be carried out.
    pub(super) sandbox: Option<Sandbox>,
    /// The step of preparing whose program is next or runs; none: there is none.
    pub(super) preparation: Option<Preparation>,
    pub(super) remote_exec: RemoteExec,
    /// The other nodes; none: this one speaks to nobody.
    pub(super) gang: Option<Gang>,
    /// Present while it waits for them to be prepared.
    pub(super) barrier: Option<Barrier>,
    /// Through which ranks write.
    pub(super) pipes: Pipes,
    pub(super) exec_sessions: ExecSessions,
    /// What runs now.
    pub(super) running: Option<Running>,
    /// Who answers the ranks of the last task, if they find each other by the shim. It stays after
    /// their end: those of other nodes may ask for them.
    pub(super) rank_server: Option<RankServer>,
    /// What the kernel had done to the group for lack of memory when the last task ended.
    pub(super) out_of_memory: Option<OutOfMemory>,
    /// Ended and not reaped: position and process.
    pub(super) zombies: Vec<(u32, i32)>,
    /// When output is looked at next, while no agent does.
    pub(super) output_at_ms: Option<u64>,
    pub(super) fence: Fence,
    pub(super) node_shutdown: NodeShutdown,
    /// How long a task may run, as its agent has told.
    pub(super) time_limit_ms: Option<u64>,
    /// Once a stop has asked for a checkpoint: when its signal comes at the latest.
    pub(super) signal_by_ms: Option<u64>,
    /// What the job has reported of its checkpoints.
    pub(super) reports: Reports,
    pub(super) metrics: Metrics,
    pub(super) trial: Trial,
    pub(super) work: WorkSocket,
    /// What a trial or a batch worker may do next.
    pub(super) permit: Option<Permit>,
    /// A start waits for the lease.
    pub(super) waits_for_lease: bool,
    /// Processes are being killed, and looked at again.
    pub(super) is_killing: bool,
    /// How long that has gone on.
    pub(super) kill_timer: KillTimer,
    pub(super) leaves: bool,
    /// Groups that it has entered.
    pub(super) entered: Vec<PathBuf>,
    /// It has left the agent's group.
    is_settled: bool,
}

impl Shim {
    /// A shim that has done nothing yet.
    pub(super) fn new(
        lock: OwnedFd,
        signals: SignalFd,
        listener: UnixListener,
        journal: Journal,
        lease: Option<LeaseFile>,
    ) -> Shim {
        Shim {
            _lock: lock,
            signals,
            listener,
            journal,
            lease,
            sandbox: None,
            preparation: None,
            remote_exec: RemoteExec::default(),
            gang: None,
            barrier: None,
            pipes: Pipes::default(),
            exec_sessions: ExecSessions::default(),
            running: None,
            rank_server: None,
            out_of_memory: None,
            zombies: Vec::new(),
            output_at_ms: None,
            fence: Fence::default(),
            node_shutdown: NodeShutdown::default(),
            time_limit_ms: None,
            signal_by_ms: None,
            reports: Reports::default(),
            metrics: Metrics::default(),
            trial: Trial::default(),
            work: WorkSocket::default(),
            permit: None,
            waits_for_lease: false,
            is_killing: false,
            kill_timer: KillTimer::default(),
            leaves: false,
            entered: Vec::new(),
            is_settled: false,
        }
    }

    /// The orders can be carried out.
    pub(super) fn on_assigned(&mut self, assigned: Assigned) -> Result<(), ShimError> {
        let Assigned { sandbox, jobs, gang, exec_sessions, metrics, work } = assigned;
        self.work.listener = work;
        self.metrics = Metrics::new(metrics);
        self.remote_exec = RemoteExec::new(jobs);
        self.gang = gang;
        self.exec_sessions = ExecSessions::new(exec_sessions);
        self.sandbox = Some(sandbox);
        self.prepare_from(0)
    }

    /// Nothing will run.
    pub(super) fn on_prepare_failed(&mut self, cause: ExitCause) -> Result<(), ShimError> {
        self.journal.write(&Entry::Failed(cause))?;
        self.journal.report(FromShim::Failed(cause));
        Ok(())
    }

    /// The loop.
    pub(super) fn run(mut self) -> Result<(), ShimError> {
        while !self.leaves {
            self.wait()?;
            while let Ok(Some(signal)) = self.signals.read_signal() {
                self.node_shutdown.on_signal(signal.ssi_signo);
            }
            // What has ended before an order came is not blamed on the order.
            self.look_at_children()?;
            self.listen_to_agents()?;
            self.serve_gang()?;
            self.serve_remote_exec()?;
            self.serve_ranks()?;
            self.look_at_rank_ends();
            self.watch_mpi();
            self.serve_exec_sessions();
            self.look_at_deadline()?;
            self.look_at_time_limit();
            self.look_at_checkpoint();
            self.deliver_checkpoint_signal();
            self.watch_connections(false);
            self.serve_reports();
            self.go_on()?;
            self.start_checkpoint_watcher();
            self.start_metric_reader();
            self.serve_metrics();
            self.serve_work();
            self.look_at_output();
            self.make_durable()?;
            self.journal.tell_events(self.running.is_some() || self.may_start());
            self.settle();
        }
        self.remote_exec.close();
        self.finish_metrics();
        self.gang.iter_mut().for_each(Gang::close);
        Ok(())
    }

    /// Leaves the agent's group, so that what stops the agent's unit does not stop the shim. The
    /// kernel may take milliseconds to move a process: a shim that had no time to do so while it
    /// stood by does it once the first start is behind it, or will not come.
    fn settle(&mut self) {
        let prepares = self.preparation.as_ref().is_some_and(Preparation::has_started);
        let runs = self.running.is_some() || self.journal.history.started > 0;
        let due = prepares || runs || self.waits_for_lease;
        if let Some(sandbox) = self.sandbox.as_ref().filter(|_| due && !self.is_settled) {
            // Those that cannot, live with it.
            let _ = sandbox.orders.settings.cgroups().find(GROUP).enter_v2(&self.entered);
            self.is_settled = true;
        }
    }

    /// Whether all is in the record, as it must be before something new starts: nobody would know
    /// of it if this shim died. What runs needs none, and goes on.
    pub(super) fn check_record(&self) -> Result<(), PrepareError> {
        let full = || io::ErrorKind::StorageFull.into();
        match self.journal.is_late() {
            true => Err(PrepareError::Scratch { path: RECORD.into(), source: full() }),
            false => Ok(()),
        }
    }

    /// Whether it still watches over the deadline.
    pub(super) fn is_guardian(&self) -> bool {
        self.journal.history.killing.is_none() && !self.journal.history.reaped
    }

    /// Sleeps until something happens or is due. What ranks write meanwhile is written down, what
    /// they ask their server is answered, and neither needs a look at anything else.
    fn wait(&mut self) -> Result<(), ShimError> {
        let mut due_ms = self.due_ms();
        while self.is_only_written_to(due_ms)? {
            self.pump_output();
            self.serve_metrics();
            if self.answer_ranks() {
                break;
            }
            // A rank that has come to a barrier meanwhile would wait there until something else
            // happens. Never later than before: ranks that write all the time would put it off.
            let of_ranks = self.rank_server.as_ref().and_then(RankServer::due_ms);
            due_ms = due_ms.into_iter().chain(of_ranks).chain(self.metrics.due_ms()).min();
        }
        self.pump_output();
        Ok(())
    }

    /// Waits, and says whether nothing but output has come before it was time.
    fn is_only_written_to(&self, due_ms: Option<u64>) -> Result<bool, ShimError> {
        let left_ms = due_ms.map(|due_ms| due_ms.saturating_sub(sys::boot_ms()).min(60_000));
        let timeout = left_ms.map_or(PollTimeout::NONE, |left_ms| {
            PollTimeout::try_from(left_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];
        if let Some(agent) = &self.journal.agent {
            let out = if agent.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(agent.fd(), PollFlags::POLLIN | out));
        }
        self.work.add_to(&mut fds);
        self.remote_exec.add_to(&mut fds);
        self.gang.iter().for_each(|gang| gang.add_to(&mut fds));
        self.exec_sessions.add_to(&mut fds);
        if let Some(running) = &self.running {
            running.rank_ends.add_to(&mut fds);
        }
        let others = fds.len();
        self.pipes.add_to(&mut fds);
        self.metrics.add_to(&mut fds);
        if let Some(server) = &self.rank_server {
            server.add_to(&mut fds);
        }
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(ShimError::Poll(errno)),
        }
        let has_come = |fd: &PollFd<'_>| fd.revents().is_none_or(|events| !events.is_empty());
        Ok(left_ms != Some(0) && !fds[..others].iter().any(has_come) && fds.iter().any(has_come))
    }

    /// When something is due by itself.
    fn due_ms(&self) -> Option<u64> {
        let now_ms = sys::boot_ms();
        let deadline = Some(self.fence.look_at_ms).filter(|at| *at > 0 && self.is_guardian());
        // Before the first renewal there is no deadline to wait for.
        let begun = self.journal.history.start_given || self.preparation.is_some();
        let unknown = self.fence.look_at_ms == 0 && begun && self.is_guardian();
        let lease = (self.waits_for_lease || unknown).then(|| now_ms + LEASE_POLL_MS);
        let kill = self.is_killing.then(|| now_ms + self.kill_timer.pause_ms(now_ms));
        let background = self.running.as_ref().and_then(|running| running.background.as_ref());
        // Under a stop, the agent ends them.
        let in_peace = !self.is_killing && !self.journal.history.signalled;
        let background = background.filter(|_| in_peace).map(BackgroundProcesses::due_ms);
        let siblings = self.running.as_ref().and_then(|running| running.kill_at_ms);
        let prepare = self.preparation.as_ref().and_then(Preparation::due_ms);
        let (events, output) = (self.journal.events.due_ms, self.output_at_ms);
        let (exec_sessions, checkpoint) = (self.exec_sessions.due_ms(), self.checkpoint_due_ms());
        let (limit, flush) = (self.time_limit_due_ms(), self.journal.flush_at_ms);
        let gang = self.gang.as_ref().and_then(Gang::due_ms);
        let barrier = self.barrier.as_ref().and_then(Barrier::due_ms);
        let rank_server = self.rank_server.as_ref().and_then(RankServer::due_ms);
        let mpi_watch = self.running.as_ref().and_then(|running| running.mpi_watch.at_ms);
        let stop = self.running.as_ref().and_then(|running| running.stop.due_ms());
        let connections = self.running.as_ref().and_then(|running| running.connections.as_ref());
        let due = [
            stop,
            connections.map(|watch| watch.due_ms),
            self.checkpoint_signal_due_ms(),
            rank_server,
            mpi_watch,
            gang,
            barrier,
            deadline,
            lease,
            kill,
            prepare,
            siblings,
            flush,
            events,
            output,
            exec_sessions,
            checkpoint,
            self.reports_due_ms(),
            self.metrics.due_ms(),
            limit,
            background,
        ];
        due.into_iter().flatten().min()
    }

    /// Flushes the record when it is due, and reaps what is durable.
    fn make_durable(&mut self) -> Result<(), ShimError> {
        self.journal.make_durable(!self.zombies.is_empty())?;
        self.reap_durable()
    }

    /// Takes agents in that want to speak. A new one replaces the old: what the old one has said
    /// is heard first, so that nothing of it arrives after the new one was told the state.
    pub(super) fn accept_agents(&mut self) -> Result<(), ShimError> {
        while let Some(stream) = yard_agent_base::wire::accept(&self.listener) {
            if !yard_agent_base::wire::is_trusted(&stream, None) {
                continue;
            }
            self.hear_agent()?;
            let Ok(wire) = Wire::new(stream) else { continue };
            // An agent of an earlier version would not tell when the limit changes.
            self.time_limit_ms = None;
            self.journal.greet(wire);
            self.node_shutdown.on_agent_connected();
            // But what hangs or takes its time, which it tells beside.
            self.kill_timer.tell_again();
            self.preparation.iter_mut().for_each(Preparation::tell_again);
            self.barrier.iter_mut().for_each(Barrier::tell_again);
            self.gang.iter_mut().for_each(Gang::begin_again);
        }
        Ok(())
    }
}
