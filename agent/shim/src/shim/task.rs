//! The running task of a chain: how it starts, and how its end is told.

use super::ShimError;
use super::background_processes::BackgroundProcesses;
use super::checkpoint::Asked;
use super::connections::ConnectionWatch;
use super::mpi_watch::MpiWatch;
use super::pipes::Pipes;
use super::pmi::PmiRanks;
use super::rank_ends::RankEnds;
use super::rank_server::RankServer;
use super::record::{Entry, KillReason, MainProcess};
use super::run::Shim;
use super::signals::{CheckpointSignal, GracefulStop};
use crate::launch::{CheckpointRequest, Part, Process, Sandbox, TaskPlan};
use crate::limits::{SHIM_STARTS_AHEAD, SIBLING_GRACE_MS};
use nix::libc;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use yard_agent_base::cgroup::OutOfMemory;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::{explain, open_output};
use yard_agent_sys as sys;
use yard_agent_sys::{Program, SessionKind, StartError, StartStep, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep, start_words};
use yard_common::id::AttemptNumber;

/// How long ranks may take to find each other: a port that is taken later is in nobody's way.
const MEETING_MS: u64 = 600_000;

/// What the last lines of a stream take at least.
const LAST_LINES_BYTES: u64 = 1_000;

/// The task that runs.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) position: u32,
    pub(super) plan: TaskPlan,
    pub(super) mains: Vec<Main>,
    /// When it began, by the boot clock.
    pub(super) started_ms: u64,
    /// The end that decides, as soon as one failed.
    pub(super) blame: Option<(ExitCause, Option<u32>)>,
    /// When those that are left are killed, after one of them failed.
    pub(super) kill_at_ms: Option<u64>,
    /// Whether a program was run for the launcher of the gang.
    pub(super) has_helped: bool,
    /// Whether every process got the stop signal (`stop.to: all`).
    pub(super) has_asked_all: bool,
    /// The processes below the main ones that got the stop signal.
    pub(super) stop: GracefulStop,
    /// Whether it was asked to stop as its machine is out of touch; it has until the deadline.
    pub(super) is_fenced: bool,
    /// What its main processes left behind; none: they run, or nothing is left.
    pub(super) background: Option<BackgroundProcesses>,
    /// What such programs left behind to serve the launcher.
    pub(super) daemons: BTreeSet<i32>,
    /// The first of its ranks that ended in the middle of MPI.
    pub(super) left: Option<u32>,
    /// The way to hear how ranks end that somebody else starts.
    pub(super) rank_ends: RankEnds,
    /// Who looks whether its ranks are worlds of their own.
    pub(super) mpi_watch: MpiWatch,
    /// What the kernel had done for lack of memory before it started.
    out_of_memory: OutOfMemory,
    /// For which checkpoints the clock has asked it.
    pub(super) asked: Asked,
    pub(super) checkpoint_signal: CheckpointSignal,
    /// Present until its nodes have connected to each other.
    pub(super) connections: Option<ConnectionWatch>,
}

/// A main process of the task.
#[derive(Debug)]
pub(super) struct Main {
    pub(super) rank: Option<u32>,
    pub(super) pid: i32,
    pub(super) status: Option<WaitStatus>,
}

impl Running {
    /// A task that is about to start, of whose job the kernel has killed so much before.
    fn new(
        position: u32,
        plan: TaskPlan,
        sandbox: &Sandbox,
        out_of_memory: OutOfMemory,
    ) -> Running {
        sandbox.checkpoint().iter().for_each(CheckpointRequest::clear);
        Running {
            position,
            started_ms: sys::boot_ms(),
            asked: Asked::default(),
            checkpoint_signal: CheckpointSignal::default(),
            connections: ConnectionWatch::new(&plan, sandbox),
            stop: GracefulStop::default(),
            out_of_memory,
            mains: Vec::new(),
            blame: None,
            kill_at_ms: None,
            is_fenced: false,
            has_helped: false,
            has_asked_all: false,
            background: None,
            daemons: BTreeSet::new(),
            left: None,
            rank_ends: RankEnds::new(&plan, sandbox),
            mpi_watch: MpiWatch::new(&plan),
            plan,
        }
    }

    /// Whether every main process has ended. A node that helps has ended when nothing that it
    /// started is left; see `reap`.
    pub(super) fn is_over(&self) -> bool {
        self.plan.part != Part::Helpers && self.mains.iter().all(|main| main.status.is_some())
    }

    /// The main processes that still run.
    pub(super) fn live_mains(&self) -> Vec<i32> {
        self.mains.iter().filter(|main| main.status.is_none()).map(|main| main.pid).collect()
    }

    /// Sends the stop signal.
    pub(super) fn signal(&mut self, sandbox: &Sandbox) {
        self.has_asked_all |= sandbox.launch.stop.to_all;
        self.stop.begin(sandbox, self.plan.part, &self.live_mains());
    }
}

impl Shim {
    /// Does what is due: the next start, the end of siblings, the kill.
    pub(super) fn go_on(&mut self) -> Result<(), ShimError> {
        let late = self.running.as_ref().and_then(|running| running.kill_at_ms);
        if late.is_some_and(|at_ms| sys::boot_ms() >= at_ms) {
            self.is_killing |= self.gives_up();
        }
        if let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) {
            running.stop.poll(sandbox.launch.stop.signal);
        }
        // An order to stop may be all that the task was waiting for.
        self.end_task_if_over()?;
        self.go_on_preparing()?;
        self.go_on_killing()?;
        // What it left behind may just have ended.
        self.go_on_preparing()?;
        // Each task that could not start at all makes room for the next.
        while self.may_start() && !self.start_next()? {}
        Ok(())
    }

    pub(super) fn may_start(&self) -> bool {
        let history = &self.journal.history;
        history.prepared
            && history.start_given
            && !history.signalled
            && history.killing.is_none()
            && self.running.is_none()
            && !self.is_killing
            && (history.endings.len() as u32) < history.len
            && (history.endings.len() as u32) < self.journal.durable + SHIM_STARTS_AHEAD
    }

    /// Starts the next task, if the lease allows it. Returns whether to stop here: it runs, or
    /// waits for the lease.
    fn start_next(&mut self) -> Result<bool, ShimError> {
        let lease = self.lease.as_ref().and_then(LeaseFile::read);
        let strict_ms = lease.map_or(0, |lease| lease.strict_ms);
        if sys::boot_ms() >= strict_ms {
            self.waits_for_lease = true;
            return Ok(true);
        }
        let position = self.journal.ended();
        let is_served = self.is_served(position, strict_ms);
        if matches!(is_served, Ok(false)) {
            return Ok(true);
        }
        if self.journal.history.starting <= position {
            self.journal.write(&Entry::Starting(position))?;
        }
        let Some(sandbox) = &self.sandbox else { return Ok(true) };
        let Some((task, attempt)) = sandbox.orders.chain.tasks().nth(position as usize) else {
            return Ok(true);
        };
        let ready = is_served.and_then(|_| self.check_record());
        let plan = ready.and_then(|()| sandbox.task(task, attempt));
        let plan = match plan.and_then(|plan| RankServer::of(plan, &mut self.rank_server, sandbox))
        {
            Ok(plan) => plan,
            Err(error) => {
                note(sandbox, task, attempt, &error);
                self.waits_for_lease = false;
                self.end(position, ExitCause::PrepareFailed(error.step()), None, false)?;
                return Ok(false);
            }
        };
        // Between two tasks nothing of the job runs that could be killed.
        let counted = self.out_of_memory.unwrap_or_else(|| sandbox.group.out_of_memory());
        let mut running = Running::new(position, plan, sandbox, counted);
        let pmi = self.rank_server.as_mut().and_then(RankServer::pmi);
        let ways = (&mut self.pipes, pmi);
        let (failed, rank) = start_all(sandbox, &mut running, strict_ms, ways).unzip();
        let rank = rank.flatten();
        if running.mains.is_empty() && failed.is_some_and(|error| error.step == StartStep::Deadline)
        {
            self.journal.write(&Entry::Held(position))?;
            self.waits_for_lease = true;
            return Ok(true);
        }
        self.waits_for_lease = false;
        if running.mains.is_empty()
            && let Some(error) = failed
        {
            self.end(position, cause_of_start(error), rank, false)?;
            return Ok(false);
        }
        if let Some(error) = failed {
            // Some run, one does not: the task has failed, and the rest ends with it.
            running.blame = Some((cause_of_start(error), rank));
            self.is_killing = true;
        }
        let processes = running.mains.iter().map(|main| MainProcess {
            rank: main.rank,
            pid: main.pid,
            started: process::stat(main.pid).map_or(0, |fact| fact.started),
        });
        let processes = processes.collect();
        self.running = Some(running);
        self.journal.write(&Entry::Started { position, processes })?;
        self.journal.events.started(position + 1);
        Ok(true)
    }

    /// Notes the end of a main process.
    pub(super) fn main_ended(&mut self, index: usize, status: WaitStatus) -> Result<(), ShimError> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let main = &mut running.mains[index];
        main.status = Some(status);
        let (position, pid, rank) = (running.position, main.pid, main.rank);
        let cause = cause_of(status);
        let at_ms = sys::boot_ms();
        self.journal.write(&Entry::RankEnded { position, rank, status: cause, at_ms })?;
        self.zombies.push((position, pid));
        if !cause.is_success() {
            self.rank_failed(cause, rank);
        }
        if let (Some(server), Some(rank)) = (&mut self.rank_server, rank) {
            server.ended(rank);
        }
        Ok(())
    }

    /// A rank has failed. The others cannot go on without it, and are not blamed.
    pub(super) fn rank_failed(&mut self, cause: ExitCause, rank: Option<u32>) {
        let stopped = self.journal.is_stopping();
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else { return };
        if running.blame.is_some() {
            return;
        }
        running.blame = Some((cause, rank));
        if !stopped && !running.is_over() {
            running.signal(sandbox);
            let grace_ms = sandbox.launch.stop.grace_ms.min(SIBLING_GRACE_MS);
            running.kill_at_ms = Some(sys::boot_ms() + grace_ms);
        }
    }

    /// The task that ran is over, and nothing of it is left.
    pub(super) fn task_over(&mut self) -> Result<(), ShimError> {
        self.watch_connections(true);
        let Some(mut running) = self.running.take() else { return Ok(()) };
        // All that it wrote is there before anybody hears of its end.
        self.pipes.finish();
        self.sandbox.iter().for_each(|sandbox| running.explain_checkpoint_signal(sandbox));
        self.tell_checkpoint();
        self.report_trial();
        // One that saves its work when a stop asks for it, and leaves with 0, is not done.
        let stopped = self.journal.is_stopping() || self.signal_by_ms.is_some();
        self.sandbox.iter().filter(|_| !stopped).for_each(|it| running.warn_of_early_success(it));
        if let Some(remark) = running.background.as_ref().and_then(BackgroundProcesses::remark)
            && let Some(sandbox) = &self.sandbox
        {
            let first = running.plan.processes.first();
            let open = |first: &Process| open_output(&first.streams[1], sandbox.owner()).ok();
            let errors = first.and_then(open);
            // Output that cannot be written is no reason to fail.
            let _ = errors.map(|mut file| file.write_all(remark.as_bytes()));
        }
        if let Some(error) = self.why_not_met(&running).filter(|_| !stopped) {
            let cause = ExitCause::PrepareFailed(error.step());
            return self.end(running.position, cause, None, false);
        }
        let counted = self.sandbox.as_ref().map(|sandbox| sandbox.group.out_of_memory());
        let counted = counted.unwrap_or_default();
        self.out_of_memory = Some(counted);
        let (mut status, mut rank) = running.blame.unwrap_or((ExitCause::Exited(0), None));
        // Programs tell of a worker that was killed in their own ways: by 137, by 1. An end that
        // was asked for is none of them.
        let is_named = self.sandbox.as_ref().is_some_and(|sandbox| sandbox.names(status));
        let failed = !status.is_success() && !stopped && !is_named;
        let killed = matches!(status, ExitCause::Signaled(9) | ExitCause::Exited(137));
        let lack = counted.since(running.out_of_memory).filter(|_| failed || killed);
        if let (Some(lack), Some(sandbox)) = (lack, &self.sandbox) {
            status = sandbox.cause_of(lack);
            // Which of those that end together is seen first says nothing.
            rank = rank.filter(|_| running.mains.len() == 1 || !sandbox.group.ends_together());
        }
        match self.journal.history.killing {
            Some(KillReason::Deadline) if status == ExitCause::Signaled(9) => {
                status = ExitCause::Lost(LostReason::LeaseExpired);
            }
            Some(KillReason::Disk) if !status.is_success() => status = ExitCause::DiskFull,
            Some(KillReason::Deadline | KillReason::Disk | KillReason::Ordered) | None => {}
        }
        if !stopped {
            status = self.cause_unless_shut_down(status);
        }
        if let Some(sandbox) = self.sandbox.as_ref().filter(|_| !status.is_success() && !stopped) {
            remind(&running, rank, sandbox.owner());
        }
        self.end(running.position, status, rank, stopped)
    }

    /// Whether a task failed since its ranks could not meet, which is nobody's fault: another
    /// program took their port after it was looked at. That is said for people.
    fn why_not_met(&self, running: &Running) -> Option<PrepareError> {
        let is_young = sys::boot_ms().saturating_sub(running.started_ms) < MEETING_MS;
        // A program that cannot listen says so and leaves, or aborts, as those in C++ do.
        let failed = matches!(
            running.blame,
            Some((ExitCause::Exited(_) | ExitCause::Signaled(libc::SIGABRT), _))
        );
        let sandbox = self.sandbox.as_ref().filter(|_| is_young && failed)?;
        let error = running.plan.stolen_port(sandbox)?;
        let (task, attempt) = sandbox.orders.chain.tasks().nth(running.position as usize)?;
        note(sandbox, task, attempt, &error);
        Some(error)
    }

    fn end(
        &mut self,
        position: u32,
        status: ExitCause,
        rank: Option<u32>,
        stopped: bool,
    ) -> Result<(), ShimError> {
        self.journal.write(&Entry::Ended { position, status, stopped, rank })?;
        let end = super::message::End { status, stopped, rank };
        self.journal.events.ended(position, end);
        Ok(())
    }
}

/// Says once more what the job did not find on this node, if that no longer stands among the last
/// lines of the rank to blame, which are what people are shown.
fn remind(running: &Running, rank: Option<u32>, owner: (u32, u32)) {
    let processes = &running.plan.processes;
    let Some((first, remark)) = processes.first().and_then(|p| Some((p, p.remark.as_ref()?)))
    else {
        return;
    };
    let blamed = processes.iter().find(|process| process.local_rank == rank).unwrap_or(first);
    let errors = &blamed.streams[1];
    let len = std::fs::metadata(errors).map_or(0, |found| found.len());
    if blamed.local_rank != first.local_rank || len > remark.len() as u64 + LAST_LINES_BYTES {
        let _ = open_output(errors, owner).and_then(|mut file| file.write_all(remark.as_bytes()));
    }
}

/// Starts every process of a task. Those that run are in `running`; the error is returned, with
/// the rank of which it is the fault.
fn start_all(
    sandbox: &Sandbox,
    running: &mut Running,
    strict_ms: u64,
    (pipes, mut pmi): (&mut Pipes, Option<&mut PmiRanks>),
) -> Option<(StartError, Option<u32>)> {
    for output_pipe in &running.plan.output_pipes {
        // What has none writes where its launcher does.
        if let Err(error) = pipes.open_named(output_pipe, sandbox) {
            log(format_args!("cannot create the log pipe {}: {error}", output_pipe.name.display()));
        }
    }
    for process in &running.plan.processes {
        let socket = pmi.as_mut().map(|pmi| pmi.open()).transpose();
        let started = socket.map_err(failed(StartStep::Setup)).and_then(|socket| {
            let keeps = socket.as_ref().map(AsFd::as_fd);
            start_piped(sandbox, process, keeps, strict_ms, pipes)
        });
        match started {
            Ok(pid) => running.mains.push(Main { rank: process.local_rank, pid, status: None }),
            Err(error) => {
                if running.mains.is_empty() {
                    pipes.finish();
                }
                say_why(sandbox, process, error);
                let started = matches!(cause_of_start(error), ExitCause::StartFailed(_));
                return Some((error, process.local_rank.filter(|_| started)));
            }
        }
    }
    None
}

/// Says for people why a process did not start: in its errors what is wrong with its program, and
/// beside them what is wrong with where it would have run.
fn say_why(sandbox: &Sandbox, process: &Process, error: StartError) {
    let system = || std::io::Error::from_raw_os_error(error.errno).to_string();
    let errors = &process.streams[1];
    let (path, text) = match error.step {
        StartStep::Deadline => return,
        StartStep::Directory => {
            let directory = sandbox.directory.to_string_lossy();
            let text = match error.errno {
                libc::ENOENT | libc::ENOTDIR => {
                    sandbox.lacks_directory(Path::new(&*directory)).to_string()
                }
                _ => format!("cannot enter the working directory {directory}: {}", system()),
            };
            (errors.with_file_name("prepare.err"), text)
        }
        StartStep::Identity | StartStep::Cgroup | StartStep::Mounts => {
            let text =
                format!("cannot set up the process ({}): {}", step_name(error.step), system());
            (errors.with_file_name("prepare.err"), text)
        }
        StartStep::Fork | StartStep::Setup | StartStep::Exec => {
            let program = process.words.first().map(|word| word.to_string_lossy());
            let program = program.unwrap_or_default();
            let words = start_words(error.errno).map_or_else(system, str::to_string);
            let fix = sandbox.start_fix(process, error.errno);
            (errors.clone(), format!("yard: {program} did not start: {words}{fix}"))
        }
    };
    // The cause is told in any case.
    let _ = open_output(&path, sandbox.owner()).and_then(|mut file| writeln!(file, "{text}"));
}

/// Starts one process that writes through pipes, and may keep one more open file.
pub(super) fn start_piped(
    sandbox: &Sandbox,
    process: &Process,
    keeps: Option<BorrowedFd<'_>>,
    strict_ms: u64,
    pipes: &mut Pipes,
) -> Result<i32, StartError> {
    let null = File::open("/dev/null").map_err(failed(StartStep::Setup))?;
    let remark = process.remark.as_deref().unwrap_or_default();
    let mut open = |at: usize, first: &str| pipes.open(&process.streams[at], sandbox, first);
    let out = open(0, "").map_err(failed(StartStep::Setup))?;
    let err = open(1, remark).map_err(failed(StartStep::Setup))?;
    let input = process.input.as_ref().unwrap_or(&null);
    let stdio = [input.as_fd(), out.as_fd(), err.as_fd()];
    let pid = start_on(sandbox, process, (stdio, keeps), SessionKind::Group, strict_ms)?;
    pipes.keep_open([out, err]);
    Ok(pid)
}

fn failed(step: StartStep) -> impl Fn(std::io::Error) -> StartError {
    move |error| StartError { step, errno: error.raw_os_error().unwrap_or(libc::EIO) }
}

/// Starts one program that writes into files by itself.
pub(super) fn start_one(
    sandbox: &Sandbox,
    process: &Process,
    strict_ms: u64,
) -> Result<i32, StartError> {
    let null = File::open("/dev/null").map_err(failed(StartStep::Setup))?;
    let open = |at: usize| open_output(&process.streams[at], sandbox.owner());
    let out = open(0).map_err(failed(StartStep::Setup))?;
    let err = open(1).map_err(failed(StartStep::Setup))?;
    let input = process.input.as_ref().unwrap_or(&null);
    let stdio = [input.as_fd(), out.as_fd(), err.as_fd()];
    start_on(sandbox, process, (stdio, None), SessionKind::Group, strict_ms)
}

/// Starts one process on these files.
pub(super) fn start_on(
    sandbox: &Sandbox,
    process: &Process,
    (stdio, keeps): ([BorrowedFd<'_>; 3], Option<BorrowedFd<'_>>),
    session_kind: SessionKind,
    strict_ms: u64,
) -> Result<i32, StartError> {
    let root = sandbox.container.as_ref().filter(|_| !process.is_of_node).map(|it| &it.root);
    let is_privileged = root.is_none() && (process.is_privileged || sandbox.account.uid == 0);
    // Where ranks start may be in their image alone.
    let is_outside = sandbox.launch.image.is_some() && root.is_none();
    let directory = if is_outside { c"/" } else { &sandbox.directory };
    let identity = sandbox.account.identity.as_ref().filter(|_| !process.is_privileged);
    let mounts = root.map(|root| &root.mounts).or(sandbox.mounts.as_ref()).map(AsFd::as_fd);
    let image = sandbox.container.as_ref().filter(|_| process.reads_image);
    let keeps = image.map(|it| it.root.directory.as_fd()).or(keeps);
    // Root's helpers start outside of the job's mounts: see `sys::JobMounts`.
    let (mounts, keeps) = if process.is_privileged { (None, mounts) } else { (mounts, keeps) };
    sys::start(&Program {
        paths: &process.paths,
        words: &process.words,
        variables: &process.variables,
        directory: process.directory.as_deref().unwrap_or(directory),
        stdio,
        keeps,
        cpus: process.cpus.as_ref(),
        session_kind,
        cgroup: sandbox.entrance.as_ref(),
        mounts,
        users: root.and_then(|root| root.users.as_ref()).map(AsFd::as_fd),
        limits: &sandbox.limits,
        umask: sandbox.umask(),
        identity,
        is_privileged,
        not_after_ms: strict_ms,
    })
}

/// What the kernel said.
pub(super) fn cause_of(status: WaitStatus) -> ExitCause {
    match status {
        WaitStatus::Exited(code) => ExitCause::Exited(code),
        WaitStatus::Signaled(signal) => ExitCause::Signaled(signal),
    }
}

pub(super) fn cause_of_start(error: StartError) -> ExitCause {
    let is_full = matches!(error.errno, libc::ENOSPC | libc::EDQUOT);
    match error.step {
        // The files of its output cannot be made.
        StartStep::Setup if is_full => ExitCause::PrepareFailed(PrepareStep::Disk),
        StartStep::Directory => ExitCause::PrepareFailed(PrepareStep::Workdir),
        StartStep::Identity => ExitCause::PrepareFailed(PrepareStep::Account),
        StartStep::Cgroup | StartStep::Mounts => ExitCause::PrepareFailed(PrepareStep::Limits),
        StartStep::Deadline => ExitCause::Lost(LostReason::LeaseExpired),
        StartStep::Fork | StartStep::Setup | StartStep::Exec => ExitCause::StartFailed(error.errno),
    }
}

/// Says for people why a task could not be prepared.
fn note(sandbox: &Sandbox, task: u32, attempt: AttemptNumber, error: &PrepareError) {
    explain(&sandbox.log_directory(task, attempt), &error.to_string());
}

/// Describes the step at which a process failed to start, for messages.
pub(super) fn step_name(step: StartStep) -> &'static str {
    match step {
        StartStep::Fork => "fork",
        StartStep::Setup => "process setup",
        StartStep::Cgroup => "joining the cgroup",
        StartStep::Mounts => "entering the mount namespace",
        StartStep::Identity => "switching to the job's user",
        StartStep::Directory => "entering the working directory",
        StartStep::Deadline => "start deadline passed",
        StartStep::Exec => "exec",
    }
}
