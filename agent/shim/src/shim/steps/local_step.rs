//! This node's part of one step, from its preparation until its client disconnects.

use super::image::ImagePreparation;
use super::streams::RankStreams;
use super::tails::TailRecorder;
use super::{Context, RETRY_INTERVAL_MS, mpi};
use crate::launch::{Process, ReservedPort, Sandbox, ShimDuty};
use crate::shim::rank_server::RankServer;
use crate::shim::signals::GracefulStop;
use crate::shim::task::{operation_name, start_with_stdio};
use nix::libc;
use nix::poll::PollFd;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::fd::AsFd;
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, StartError, StartOperation, WaitStatus};
use yard_common::limits::RANKS_PER_NODE_MAX;
use yard_steps::limits::{CHUNK_BYTES_MAX, OUTPUT_WINDOW_BYTES};
use yard_steps::protocol::{Event, Exit, NodeLaunch, Prepared, Request, Variables};
use yard_steps::tails::StepTail;

/// A process is started only if the lease is valid for longer than this. Otherwise the start waits
/// for a renewal, because an expiry during the start would fail it.
const LEASE_MARGIN_MS: u64 = 200;
/// The most chunks that are read from each stream after its rank has exited. A process that has
/// inherited the stream could write forever.
const DRAIN_CHUNKS_MAX: usize = 32;
/// During a stop, output is discarded if the client has not accepted any for this long. The
/// client's node may be lost, and the ranks must not block while they save their state.
const STOP_OUTPUT_TIMEOUT_MS: u64 = 5_000;

pub(super) struct LocalStep {
    launch: NodeLaunch,
    phase: Phase,
    image: Option<ImagePreparation>,
    mpi_server: Option<RankServer>,
    /// The free port that is offered to the client for the ranks' rendezvous. Only the node of rank
    /// 0 reserves one.
    port: Option<ReservedPort>,
    /// The ranks that have been started, by local rank.
    ranks: Vec<Rank>,
    events: Vec<Event>,
    /// The bytes of stdout and stderr that were sent to the client, and that it has not confirmed
    /// with `OutputWritten` yet.
    unconfirmed_output_bytes: u64,
    /// When the client last sent `OutputWritten`, or when the stop began if that was later.
    output_written_at_ms: u64,
    discards_output: bool,
    /// The client's latest input, until it is passed to the ranks.
    pending_input: Vec<u8>,
    /// Whether the client waits for `InputWritten`.
    owes_input_reply: bool,
    is_input_closed: bool,
    /// Present once the stop signal has been sent.
    stop: Option<Stop>,
    has_client: bool,
    tails: TailRecorder,
}

enum Phase {
    Preparing,
    /// Waiting for the client's `Start`.
    Prepared,
    /// The client has sent `Start`. These ranks have yet to start, which needs a valid lease.
    Starting(VecDeque<Process>),
    Started,
    Failed,
}

struct Rank {
    /// The process id, which is also the id of the rank's Unix session; `None` if the rank did not
    /// start.
    pid: Option<i32>,
    streams: RankStreams,
    exit: Option<Exit>,
    is_exit_reported: bool,
}

struct Stop {
    graceful_stop: GracefulStop,
    signal: i32,
    /// `None` after the kill.
    kill_at_ms: Option<u64>,
}

impl Context<'_> {
    /// Whether the lease remains valid for more than `LEASE_MARGIN_MS`, which the start of a
    /// process requires.
    pub(super) fn has_lease(&self) -> bool {
        sys::boot_clock_ms() + LEASE_MARGIN_MS < self.lease_expires_at_ms
    }
}

impl LocalStep {
    /// Creates a step that has yet to be prepared.
    ///
    /// # Errors
    /// If `launch` has no command, or an invalid layout of ranks.
    pub(super) fn new(mut launch: NodeLaunch, context: Context<'_>) -> Result<LocalStep, String> {
        let rank_count = launch.ranks.len();
        let is_valid = (1..=RANKS_PER_NODE_MAX as usize).contains(&rank_count)
            && !launch.arguments.is_empty()
            && launch.mpi.as_ref().is_none_or(|mpi| mpi::is_valid_layout(mpi, rank_count));
        if !is_valid {
            return Err("the step has no command, or an invalid layout of ranks".into());
        }
        context.sandbox.resolve_step_paths(&mut launch);
        Ok(LocalStep {
            phase: Phase::Preparing,
            image: launch.image.as_ref().map(|_| ImagePreparation::Unrequested),
            mpi_server: None,
            port: None,
            ranks: Vec::new(),
            events: Vec::new(),
            unconfirmed_output_bytes: 0,
            output_written_at_ms: 0,
            discards_output: false,
            pending_input: Vec::new(),
            owes_input_reply: false,
            is_input_closed: false,
            stop: None,
            has_client: true,
            tails: TailRecorder::new(&launch, context.sandbox),
            launch,
        })
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        self.image.iter().for_each(|image| image.add_poll_fds(fds));
        self.mpi_server.iter().for_each(|server| server.add_poll_fds(fds));
        for rank in &self.ranks {
            rank.streams.add_poll_fds(self.may_read_output(), fds);
        }
    }

    /// When the step's earliest timer is due, by the boot clock.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        let needs_lease = match &self.phase {
            Phase::Preparing => self.launch.mpi.is_some() && self.mpi_server.is_none(),
            Phase::Starting(_) => true,
            Phase::Prepared | Phase::Started | Phase::Failed => false,
        };
        let stop = self.stop.as_ref();
        let due_times_ms = [
            needs_lease.then(|| sys::boot_clock_ms() + RETRY_INTERVAL_MS),
            self.image.as_ref().and_then(ImagePreparation::due_at_ms),
            self.mpi_server.as_ref().and_then(RankServer::due_at_ms),
            stop.and_then(|stop| stop.kill_at_ms),
            stop.and_then(|stop| stop.graceful_stop.due_at_ms()),
            self.discard_output_at_ms(),
        ];
        due_times_ms.into_iter().flatten().min()
    }

    /// The process ids of the ranks whose exit has not been reported.
    pub(super) fn rank_pids(&self) -> impl Iterator<Item = i32> {
        self.ranks.iter().filter(|rank| !rank.is_exit_reported).filter_map(|rank| rank.pid)
    }

    /// Whether the client has disconnected, and no rank is running.
    pub(super) fn is_over(&self) -> bool {
        !self.has_client && self.rank_pids().next().is_none()
    }

    pub(super) fn take_events(&mut self) -> Vec<Event> {
        let events = std::mem::take(&mut self.events);
        if self.has_client { events } else { Vec::new() }
    }

    /// Takes the last output of the ranks, once all have exited and one of them has failed.
    pub(super) fn take_failure_tail(&mut self) -> Option<StepTail> {
        let is_over = !matches!(self.phase, Phase::Starting(_))
            && self.ranks.iter().all(|rank| rank.is_exit_reported);
        is_over.then(|| self.tails.take_if_failed())?
    }

    /// Handles a reaped process. Returns whether it is one that the shim has started for the step.
    pub(super) fn on_process_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        let is_running_rank = |rank: &&mut Rank| rank.pid == Some(pid) && rank.exit.is_none();
        if let Some(rank) = self.ranks.iter_mut().find(is_running_rank) {
            rank.exit = Some(match status {
                WaitStatus::Exited(code) => Exit::Code(code),
                WaitStatus::Signaled(signal) => Exit::Signal(signal),
            });
            return true;
        }
        let pmix_server = self.mpi_server.as_mut().and_then(RankServer::as_pmix_mut);
        if let Some(server) = pmix_server.filter(|server| server.has_pid(pid)) {
            server.on_process_exit(status, self.stop.is_some());
            return true;
        }
        self.image.as_mut().is_some_and(|image| image.on_process_exit(pid, status))
    }

    /// Handles a request of the client. `context` is `None` if the task has finished on this node.
    pub(super) fn handle_request(&mut self, request: Request, context: Option<Context<'_>>) {
        match request {
            Request::Start(variables) => {
                if let (Phase::Prepared, Some(context)) = (&self.phase, context) {
                    self.queue_ranks_to_start(&variables, context);
                }
            }
            Request::Input(bytes) => {
                self.pending_input = bytes[..bytes.len().min(CHUNK_BYTES_MAX)].to_vec();
                self.owes_input_reply = true;
            }
            Request::CloseInput => self.is_input_closed = true,
            Request::Resize(size) => self.ranks.iter().for_each(|rank| rank.streams.resize(size)),
            Request::OutputWritten(bytes) => {
                self.unconfirmed_output_bytes = self.unconfirmed_output_bytes.saturating_sub(bytes);
                self.output_written_at_ms = sys::boot_clock_ms();
            }
            Request::Signal(signal) => {
                self.tails.is_signaled |=
                    matches!(signal, libc::SIGINT | libc::SIGKILL | libc::SIGTERM);
                self.signal_processes(signal);
            }
            Request::Terminate => {
                context.into_iter().for_each(|context| self.begin_stop(context));
                self.events.push(Event::Terminating);
            }
            Request::Mpi(message) => {
                if let Some(server) = &mut self.mpi_server {
                    mpi::deliver(server, message);
                }
            }
            Request::Disconnected => {
                self.has_client = false;
                self.tails.is_signaled = true;
                // Ranks that have received the stop signal keep their grace period.
                if self.stop.is_none() && self.rank_pids().next().is_some() {
                    self.signal_processes(libc::SIGKILL);
                }
            }
            Request::Describe
            | Request::Note(_)
            | Request::Reserve(..)
            | Request::Finish(_)
            | Request::Control(..)
            | Request::Prepare(_) => {}
        }
    }

    /// Advances the step's start or stop, and passes on its input, output and exits. Unless
    /// `may_send` is set, output is read only from ranks that have exited.
    pub(super) fn advance(&mut self, context: Option<Context<'_>>, may_send: bool) {
        match context {
            Some(context) if context.task.has_sent_stop_signal && self.stop.is_none() => {
                self.events.push(Event::Stopping);
                self.begin_stop(context);
            }
            Some(context) if self.has_client => self.advance_start(context),
            Some(_) => {}
            None => self.fail_start("the attempt has finished on this node".into()),
        }
        self.advance_stop();
        self.write_input();
        if may_send {
            self.read_output();
        }
        self.report_exits(context.map(|context| context.sandbox));
        if let Some(server) = &mut self.mpi_server {
            self.events.extend(mpi::serve(server, self.launch.ranks[0].rank));
        }
    }

    fn advance_start(&mut self, context: Context<'_>) {
        if let Phase::Preparing = self.phase
            && let Err(reason) = self.prepare(context)
        {
            self.fail_start(reason);
        }
        while let Phase::Starting(processes) = &mut self.phase
            && context.has_lease()
        {
            match processes.pop_front() {
                Some(process) => self.start_rank(&process, context),
                None => self.phase = Phase::Started,
            }
        }
    }

    /// Advances the preparation, and reports it when it is complete.
    fn prepare(&mut self, context: Context<'_>) -> Result<(), String> {
        if let (Some(preparation), Some(image)) = (&mut self.image, &self.launch.image) {
            preparation.advance(image, &self.launch.directory, context)?;
        }
        if let Some(mpi) = &self.launch.mpi
            && self.mpi_server.is_none()
            && context.has_lease()
        {
            self.mpi_server = Some(mpi::start_server(&self.launch, mpi, context)?);
        }
        let is_mpi_ready = match &mut self.mpi_server {
            Some(RankServer::Pmix(server)) => {
                server.serve();
                server
                    .poll_startup()
                    .map_err(|reason| format!("the PMIx server failed: {reason}"))?
            }
            Some(RankServer::Pmi(_)) => true,
            None => self.launch.mpi.is_none(),
        };
        let image = self.image.as_ref().and_then(ImagePreparation::mounted);
        let is_waiting_for_image = self.image.is_some() && image.is_none();
        if !is_mpi_ready || is_waiting_for_image {
            return Ok(());
        }
        let aliases = context.sandbox.link_program_aliases(&self.launch.program_aliases);
        aliases.map_err(|error| format!("cannot link the step's programs: {error}"))?;
        if self.launch.ranks[0].rank == 0 {
            self.port = ReservedPort::reserve();
            self.events
                .extend(image.iter().flat_map(|image| &image.notes).cloned().map(Event::Note));
        }
        self.events.push(Event::Prepared(Prepared {
            free_port: self.port.as_ref().map(|port| port.number),
            image_digest: image.map(|image| image.digest.clone()),
        }));
        self.phase = Phase::Prepared;
        Ok(())
    }

    fn queue_ranks_to_start(&mut self, variables: &Variables, context: Context<'_>) {
        let image = self.image.as_ref().and_then(ImagePreparation::mounted);
        let server_variables = self.mpi_server.as_mut().map(mpi::take_rank_variables);
        let processes = context.task.task_launch.step_processes(
            context.sandbox,
            (&self.launch, image.map(|image| &image.container)),
            variables,
            &server_variables.unwrap_or_default(),
        );
        match processes {
            Ok(processes) => self.phase = Phase::Starting(processes.into()),
            Err(error) => self.fail_start(error.to_string()),
        }
    }

    /// Fails the step, unless all its ranks have been started.
    fn fail_start(&mut self, reason: String) {
        if !matches!(self.phase, Phase::Started | Phase::Failed) {
            self.phase = Phase::Failed;
            self.image = None;
            self.mpi_server = None;
            self.events.push(Event::Failed(reason));
        }
    }

    fn start_rank(&mut self, process: &Process, context: Context<'_>) {
        let rank_launch = &self.launch.ranks[self.ranks.len()];
        let setup_error = |error: io::Error| StartError {
            operation: StartOperation::DescriptorSetup,
            errno: error.raw_os_error().unwrap_or(libc::EIO),
        };
        let session_kind = if rank_launch.terminal.is_some() {
            SessionKind::NewSessionWithTerminal
        } else {
            SessionKind::NewSession
        };
        let mut start = || {
            let pmi = self.mpi_server.as_mut().and_then(RankServer::as_pmi_mut);
            let pmi_socket =
                pmi.map(|pmi| pmi.create_rank_socket()).transpose().map_err(setup_error)?;
            let (streams, stdio) =
                RankStreams::open(rank_launch, context.sandbox).map_err(setup_error)?;
            let fds = (stdio.each_ref().map(AsFd::as_fd), pmi_socket.as_ref().map(AsFd::as_fd));
            start_with_stdio(
                context.sandbox,
                process,
                fds,
                session_kind,
                context.lease_expires_at_ms,
            )
            .map(|pid| (pid, streams))
        };
        let rank = match start() {
            Ok((pid, streams)) => {
                Rank { pid: Some(pid), streams, exit: None, is_exit_reported: false }
            }
            Err(error) => {
                self.events.push(Event::Note(describe_start_error(process, error)));
                let exit = Some(Exit::NotStarted(error.errno));
                Rank { pid: None, streams: RankStreams::default(), exit, is_exit_reported: false }
            }
        };
        self.ranks.push(rank);
    }

    /// Sends the job's stop signal, once.
    fn begin_stop(&mut self, context: Context<'_>) {
        if self.stop.is_some() {
            return;
        }
        self.fail_start("the step was stopped before it started".into());
        // Ranks that have already exited did so by themselves.
        self.report_exits(Some(context.sandbox));
        self.tails.is_signaled = true;
        let rank_pids: Vec<i32> = self.rank_pids().collect();
        let step_pids = self.all_pids();
        let mut graceful_stop = GracefulStop::default();
        let is_in_step = |pid| step_pids.contains(&pid);
        graceful_stop.begin(context.sandbox, ShimDuty::StartsRanks, &rank_pids, is_in_step);
        let settings = context.sandbox.launch.stop;
        let now_ms = sys::boot_clock_ms();
        self.output_written_at_ms = now_ms;
        let kill_at_ms = Some(now_ms.saturating_add(settings.grace_ms));
        self.stop = Some(Stop { graceful_stop, signal: settings.signal, kill_at_ms });
    }

    fn advance_stop(&mut self) {
        let Some(stop) = &mut self.stop else { return };
        stop.graceful_stop.poll(stop.signal);
        let now_ms = sys::boot_clock_ms();
        if stop.kill_at_ms.take_if(|kill_at_ms| now_ms >= *kill_at_ms).is_some() {
            stop.graceful_stop = GracefulStop::default();
            self.signal_processes(libc::SIGKILL);
        }
        if self.discard_output_at_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            self.discards_output = true;
        }
    }

    /// When the step starts to discard output, unless the client sends `OutputWritten` first.
    /// `None` unless the step is stopping and waits for that confirmation.
    fn discard_output_at_ms(&self) -> Option<u64> {
        let is_blocked = self.stop.is_some() && !self.may_read_output();
        is_blocked.then_some(self.output_written_at_ms + STOP_OUTPUT_TIMEOUT_MS)
    }

    fn write_input(&mut self) {
        if !matches!(self.phase, Phase::Started) {
            return;
        }
        let new_input = std::mem::take(&mut self.pending_input);
        for Rank { streams, .. } in &mut self.ranks {
            if !new_input.is_empty() {
                streams.replace_input(&new_input);
            } else if streams.has_unwritten_input() {
                streams.write_input();
            } else if self.is_input_closed {
                streams.close_input();
            }
        }
        if self.owes_input_reply
            && !self.ranks.iter().any(|rank| rank.streams.has_unwritten_input())
        {
            self.owes_input_reply = false;
            self.events.push(Event::InputWritten);
        }
    }

    fn may_read_output(&self) -> bool {
        let window_bytes = self.launch.output_window_bytes.min(OUTPUT_WINDOW_BYTES as u64);
        self.unconfirmed_output_bytes < window_bytes || self.discards_output || !self.has_client
    }

    /// Reads one chunk from each stream of each rank, so that a busy rank does not starve the
    /// others.
    fn read_output(&mut self) {
        if self.may_read_output() {
            for local_rank in 0..self.ranks.len() {
                self.read_output_of(local_rank);
            }
        }
    }

    /// Reads one chunk from each stream of a rank. Returns whether there was any output.
    fn read_output_of(&mut self, local_rank: usize) -> bool {
        let chunks = self.ranks[local_rank].streams.read_output();
        let has_output = !chunks.is_empty();
        for (stream, bytes) in chunks.into_iter().filter(|_| !self.discards_output) {
            if !self.ranks[local_rank].is_exit_reported {
                self.tails.record_output(local_rank, stream, &bytes);
            }
            self.unconfirmed_output_bytes += bytes.len() as u64;
            self.events.push(Event::Output(
                self.launch.ranks[local_rank].rank,
                stream,
                bytes.into(),
            ));
        }
        has_output
    }

    /// Reports the ranks that have exited. The last exit also kills the processes that the ranks
    /// have left behind, which could keep the step's GPUs busy.
    fn report_exits(&mut self, sandbox: Option<&Sandbox>) {
        let has_unreported_exit = |rank: &Rank| rank.exit.is_some() && !rank.is_exit_reported;
        // A rank's shell may exit on the stop signal while the program below it is still saving its
        // state. So no exit is reported until the stop has finished waiting for such programs.
        let is_saving = self.stop.as_ref().is_some_and(|stop| stop.graceful_stop.is_waiting());
        if is_saving || !self.ranks.iter().any(has_unreported_exit) {
            return;
        }
        let is_last_exit = !matches!(self.phase, Phase::Starting(_))
            && self.ranks.iter().all(|rank| rank.exit.is_some());
        if is_last_exit {
            self.signal_processes(libc::SIGKILL);
        }
        for local_rank in 0..self.ranks.len() {
            let rank = &self.ranks[local_rank];
            let Some(exit) = rank.exit.filter(|_| !rank.is_exit_reported) else { continue };
            for _ in 0..DRAIN_CHUNKS_MAX {
                if !self.read_output_of(local_rank) {
                    break;
                }
            }
            self.ranks[local_rank].is_exit_reported = true;
            self.ranks[local_rank].streams.close_input();
            self.mpi_server.iter_mut().for_each(|server| server.on_rank_exit(local_rank as u32));
            self.events.extend(self.tails.record_exit(local_rank, exit, sandbox));
            self.events.push(Event::Exited(self.launch.ranks[local_rank].rank, exit));
        }
        // Dropping a PMIx server makes its process exit. That process would otherwise keep the
        // assignment from finishing.
        if is_last_exit && self.stop.is_some() {
            self.mpi_server = None;
        }
    }

    fn signal_processes(&self, signal: i32) {
        self.all_pids().into_iter().for_each(|pid| process::send_signal(pid, signal));
    }

    /// The pids of all processes of the step. A process whose parent has exited becomes a child of
    /// the shim. Such a process is recognized by its Unix session or, if it has left the session,
    /// by its environment.
    fn all_pids(&self) -> BTreeSet<i32> {
        let session_ids: BTreeSet<i32> = self.ranks.iter().filter_map(|rank| rank.pid).collect();
        let step_number = Some(self.launch.number.to_string());
        let belongs_to_step = |pid: &i32| {
            process::stat(*pid).is_some_and(|stat| session_ids.contains(&stat.session_id))
                || process::environment_variable(*pid, &[yard_steps::NUMBER_VARIABLE])
                    == step_number
        };
        let mut children = process::children(std::process::id() as i32);
        children.retain(belongs_to_step);
        process::with_descendants(&children)
    }
}

fn describe_start_error(process: &Process, error: StartError) -> String {
    let reason = io::Error::from_raw_os_error(error.errno);
    let program = process.argv.first().map(|program| program.to_string_lossy()).unwrap_or_default();
    match (error.operation, &process.workdir) {
        (StartOperation::Exec, _) => format!("cannot run {program}: {reason}"),
        (StartOperation::WorkingDirectory, Some(directory)) => {
            format!("cannot enter the working directory {}: {reason}", directory.to_string_lossy())
        }
        (operation, _) => {
            format!("cannot start {program} ({}): {reason}", operation_name(operation))
        }
    }
}
