//! Reduces the stacks of one rank to the few facts that decisions need.

use crate::evidence::Location;
use crate::frames::{self, Call, CallKind};
use crate::restart_timeout::{LONG_RESTART_TIMEOUT_MS, remaining_sleep_ms};
use crate::stack::{Frame, Process, RankStacks, SampledStack, Thread, ThreadState};
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;

/// A thread is working if one probe samples it in this many different *activities*: places in the
/// code, as [`frames::activity_hash`] distinguishes them. A polling loop has fewer.
const WORKING_ACTIVITIES_MIN: usize = 4;
/// Parts of the paths of Python files that wait for worker processes.
const WORKER_WAIT_PATHS: [&str; 3] =
    ["torch/utils/data/dataloader.py", "/multiprocessing/", "/concurrent/futures/"];

/// Parts of the paths of Python files that wait for a network service. A socket with a timeout
/// waits in `poll`, so the thread state alone does not show that the wait is for the network.
const NETWORK_WAIT_PATHS: [&str; 3] = ["/socket.py", "/ssl.py", "/http/client.py"];
/// Parts of the paths of Python debuggers. These pause a program from within, so its thread state
/// does not show the pause.
const DEBUGGER_PATHS: [&str; 2] = ["/bdb.py", "/pydevd"];
/// The end of the path of the file that is on the stack while `torch.compile` compiles a graph.
const COMPILER_PATHS: [&str; 1] = ["torch/_inductor/compile_fx.py"];

/// Identifies a rank by its job step, if any, and its rank number. The number alone is not unique,
/// because each job step numbers its ranks from 0.
pub(crate) type RankKey = (Option<String>, u32);

/// What one rank is doing. A node may encode it for the coordinator; see [`attach_summary`].
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct RankSummary {
    #[cbor(skip)]
    pub(crate) rank: u32,
    /// The number and name of the job step (`launch: steps`) that started the rank, if any.
    #[cbor(skip)]
    pub(crate) step: Option<String>,
    #[cbor(skip)]
    pub(crate) node: String,
    /// Whether the rank is in a communication call, is elsewhere, or has exited.
    #[n(0)]
    pub(crate) status: Status,
    #[n(1)]
    pub(crate) location: Location,
    /// Equal for ranks that reached their location through the same calls.
    #[n(2)]
    pub(crate) call_path_hash: u64,
    /// The state of the thread at `location`.
    #[n(3)]
    pub(crate) thread_state: ThreadState,
    /// Whether the rank, or a child that it waits for, is stopped by a signal.
    #[n(4)]
    pub(crate) is_stopped: bool,
    #[n(5)]
    pub(crate) is_debugged: bool,
    /// Whether the stacks of any thread show work, as opposed to waiting or polling.
    #[n(6)]
    pub(crate) stacks_show_work: bool,
    /// Whether any thread of any process is running in its most frequent stack.
    #[n(7)]
    pub(crate) has_running_thread: bool,
    /// Whether the thread at `location` is in an installed package, or waits for a subprocess.
    #[n(8)]
    is_in_package_or_subprocess: bool,
    #[n(9)]
    pub(crate) is_python: bool,
    /// The number of the main thread's samples that have frames.
    #[n(10)]
    pub(crate) sample_count: u32,
    /// How many of those samples are in a communication call.
    #[n(11)]
    pub(crate) communicating_sample_count: u32,
    /// Where the main thread is most often when it does not communicate. This may be a sleep or a
    /// poll.
    #[n(12)]
    pub(crate) non_communicating_location: Location,
    /// The sum over all processes of the rank.
    #[n(13)]
    pub(crate) io_bytes: u64,
    /// The sum over all processes of the rank.
    #[n(14)]
    pub(crate) page_faults: u64,
    /// Whether the thread at `location` waits for a GPU, outside any named communication call.
    #[n(15)]
    pub(crate) waits_for_gpu: bool,
    /// If the rank waits for a pool of worker processes: their part of `io_bytes`.
    #[n(16)]
    pub(crate) pool_io_bytes: Option<u64>,
}

/// Whether a rank waits for others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Status {
    /// Its stacks could not be read.
    #[default]
    #[n(0)]
    Unknown,
    /// It has no process.
    #[n(1)]
    Exited,
    /// It is in a communication call in most samples.
    #[n(2)]
    Communicating(#[n(0)] CallKind),
    /// It is outside communication calls in most samples.
    #[n(3)]
    NotCommunicating,
}

/// Stores what a rank's stacks show in its first process, so that trimming them afterwards changes
/// no decision.
pub fn attach_summary(stacks: &mut RankStacks) {
    let summary = RankSummary::of_processes(&stacks.processes);
    if let Some(program) = stacks.processes.first_mut() {
        program.rank_summary = minicbor::to_vec(summary).expect("writing to memory does not fail");
    }
}

impl RankSummary {
    pub(crate) fn new(node: &str, stacks: &RankStacks) -> RankSummary {
        let program = stacks.processes.first();
        let attached = program.and_then(|program| minicbor::decode(&program.rank_summary).ok());
        let mut summary = RankSummary {
            rank: stacks.rank,
            step: stacks.step.clone(),
            node: node.to_string(),
            ..attached.unwrap_or_else(|| RankSummary::of_processes(&stacks.processes))
        };
        let Some(program) = program else { return summary };
        summary.io_bytes = summary.io_bytes.saturating_sub(program.probe_usage.io_bytes);
        summary.page_faults = summary.page_faults.saturating_sub(program.probe_usage.page_faults);
        if program.has_no_peers && summary.waits_for_gpu && summary.is_communicating() {
            summary.status = Status::NotCommunicating;
            summary.communicating_sample_count = 0;
            // Unlike a call on the CPU, one kernel never runs for many minutes.
            summary.is_in_package_or_subprocess = false;
        }
        summary
    }

    fn of_processes(processes: &[Process]) -> RankSummary {
        let mut summary = RankSummary::default();
        let Some((main_process, children)) = processes.split_first() else {
            return RankSummary { status: Status::Exited, ..summary };
        };
        for process in processes {
            summary.io_bytes = summary.io_bytes.saturating_add(process.counters.io_bytes);
            summary.page_faults = summary.page_faults.saturating_add(process.counters.page_faults);
            summary.is_debugged |= is_main_thread_always(process, ThreadState::Debugged);
            summary.has_running_thread |= process.threads.iter().any(|thread| {
                thread.stacks.first().is_some_and(|stack| stack.state == ThreadState::Running)
            });
            summary.stacks_show_work |= process.threads.iter().any(shows_work);
        }
        summary.is_stopped = is_main_thread_always(main_process, ThreadState::Stopped);
        let Some(main_thread) = main_process.threads.first() else { return summary };
        summary.summarize_samples(main_thread);
        let Some(main_stack) = typical_stack(main_thread) else { return summary };
        summary.update_from_stack(main_stack);
        if summary.status == Status::NotCommunicating && !summary.is_stopped {
            summary.follow_wait(main_stack, main_process, children);
        }
        // On GPUs, another thread compiles the backward pass while the main thread waits for it.
        let mut other_stacks = main_process.threads.iter().skip(1).filter_map(typical_stack);
        if main_stack.state == ThreadState::Lock
            && summary.waits_for_gpu
            && other_stacks.any(|stack| frames::is_inside(stack, &COMPILER_PATHS))
        {
            summary.status = Status::NotCommunicating;
            summary.is_in_package_or_subprocess = true;
        }
        summary
    }

    pub(crate) fn key(&self) -> RankKey {
        (self.step.clone(), self.rank)
    }

    pub(crate) fn is_communicating(&self) -> bool {
        matches!(self.status, Status::Communicating(_))
    }

    /// Whether an installed package or a subprocess computes for the rank, possibly in other
    /// threads.
    pub(crate) fn computes_in_package_or_subprocess(&self) -> bool {
        self.is_in_package_or_subprocess && self.has_running_thread
    }

    /// Sets the sample counts and `non_communicating_location`.
    fn summarize_samples(&mut self, thread: &Thread) {
        // `thread.stacks` has the most frequent stack first. Iterate in reverse, so that the most
        // frequent non-communicating one is the last to set `non_communicating_location`.
        for stack in thread.stacks.iter().rev().filter(|stack| has_frames(stack)) {
            self.sample_count = self.sample_count.saturating_add(stack.sample_count);
            if frames::communication_call(stack).is_some() {
                self.communicating_sample_count =
                    self.communicating_sample_count.saturating_add(stack.sample_count);
            } else {
                self.non_communicating_location = frames::locate(stack, None);
            }
        }
    }

    fn update_from_stack(&mut self, stack: &SampledStack) {
        let call = frames::communication_call(stack);
        self.status = match &call {
            Some(call) => Status::Communicating(call.kind),
            None if has_frames(stack) => Status::NotCommunicating,
            None => Status::Unknown,
        };
        self.waits_for_gpu = call.as_ref().is_some_and(|call| call.waits_for_gpu);
        self.location = frames::locate(stack, call.as_ref());
        self.call_path_hash = frames::call_path_hash(stack, call.as_ref());
        let waits_for_network =
            stack.state == ThreadState::Poll && frames::is_inside(stack, &NETWORK_WAIT_PATHS);
        self.thread_state = if waits_for_network { ThreadState::Socket } else { stack.state };
        self.is_debugged |= frames::is_inside(stack, &DEBUGGER_PATHS);
        self.is_python = !stack.python_frames.is_empty();
        self.is_in_package_or_subprocess = frames::is_in_package(stack);
    }

    /// If the main thread waits for a child process or another thread, updates the summary from the
    /// stack of that process or thread.
    fn follow_wait(
        &mut self,
        main_stack: &SampledStack,
        main_process: &Process,
        children: &[Process],
    ) {
        let waits_for_subprocess = main_stack.state == ThreadState::Child
            || frames::is_inside(main_stack, &["/subprocess.py"]);
        let waits_for_worker = frames::is_inside(main_stack, &WORKER_WAIT_PATHS);
        if frames::is_inside(main_stack, &["/multiprocessing/pool.py", "/futures/process.py"]) {
            let io_bytes = children.iter().map(|child| child.counters.io_bytes);
            self.pool_io_bytes = Some(io_bytes.fold(0, u64::saturating_add));
        }
        if waits_for_subprocess || waits_for_worker {
            self.is_stopped =
                children.iter().any(|child| is_main_thread_always(child, ThreadState::Stopped));
            let mut child_stacks: Vec<&SampledStack> =
                children.iter().filter_map(|child| typical_stack(child.threads.first()?)).collect();
            child_stacks.sort_by_key(|stack| awaited_child_sort_key(stack.state));
            if let Some(stack) = child_stacks.iter().find(|stack| runs_job_python_code(stack)) {
                return self.update_from_stack(stack);
            }
            // Keep the parent's location: the source line that started the subprocess is more
            // useful than the subprocess's frames.
            if let Some(stack) = child_stacks.first().filter(|_| waits_for_subprocess) {
                self.is_in_package_or_subprocess = true;
                self.thread_state = stack.state;
                return;
            }
        }
        let is_join = |frame: &Frame| {
            frame.function.ends_with("join") && frame.file.ends_with("/threading.py")
        };
        if waits_for_worker || main_stack.python_frames.iter().take(2).any(is_join) {
            let stacks = main_process.threads.iter().skip(1).filter_map(typical_stack);
            // On a tie, this takes the newest thread: background monitoring threads start early.
            let awaited_stack = stacks
                .filter(|stack| runs_job_python_code(stack))
                .max_by_key(|stack| frames::communication_call(stack).is_some());
            if let Some(stack) = awaited_stack {
                self.update_from_stack(stack);
                // The chosen thread may still be a monitoring thread. Forget the length of a long
                // sleep, which `is_certain_hang` would take as proof of a hang.
                if remaining_sleep_ms(self)
                    .is_some_and(|sleep_ms| sleep_ms > LONG_RESTART_TIMEOUT_MS)
                {
                    self.thread_state = ThreadState::Sleeping { remaining_ms: None };
                }
            }
        }
    }
}

/// The most frequent communicating stack if at least half of the samples communicate, else the most
/// frequent other one. The most frequent stack overall could mislead: a rank that polls in MPI has
/// a different stack in each sample.
pub(crate) fn typical_stack(thread: &Thread) -> Option<&SampledStack> {
    let (communicating, non_communicating): (Vec<&SampledStack>, Vec<&SampledStack>) = thread
        .stacks
        .iter()
        .filter(|stack| has_frames(stack))
        .partition(|stack| frames::communication_call(stack).is_some());
    let total = |stacks: &[&SampledStack]| -> u64 {
        stacks.iter().map(|stack| u64::from(stack.sample_count)).sum()
    };
    let majority = if total(&communicating) >= total(&non_communicating) {
        communicating
    } else {
        non_communicating
    };
    majority.first().copied().or(thread.stacks.first())
}

/// Orders a rank's children by how likely the rank is to wait for them. Stopped children sort
/// first, and those that wait for their own children last. Sleeping children sort after active
/// ones, and long sleeps after short ones: a sleeping child may only be a timer for the child that
/// does the work.
fn awaited_child_sort_key(state: ThreadState) -> (u8, Option<u64>) {
    match state {
        ThreadState::Stopped => (0, None),
        ThreadState::Running | ThreadState::Storage | ThreadState::Socket => (1, None),
        ThreadState::Sleeping { remaining_ms } => (3, remaining_ms),
        ThreadState::Child => (4, None),
        _ => (2, None),
    }
}

fn has_frames(stack: &SampledStack) -> bool {
    !frames::shown_frames(stack).is_empty()
}

fn runs_job_python_code(stack: &SampledStack) -> bool {
    !stack.python_frames.is_empty() && frames::own_frames(stack).next().is_some()
}

/// Whether all samples of a process's main thread have `state`.
fn is_main_thread_always(process: &Process, state: ThreadState) -> bool {
    process.threads.first().is_some_and(|thread| {
        !thread.stacks.is_empty() && thread.stacks.iter().all(|stack| stack.state == state)
    })
}

/// Whether a thread's samples show work. Any of these signs is enough:
/// - at least [`WORKING_ACTIVITIES_MIN`] different activities;
/// - two or more activities, including a layer of a neural network;
/// - two or more activities, including a blocking wait for a GPU, which therefore has returned;
/// - two or more source lines, and at least one sample in a collective, or in a call that may wait
///   for one ([`CallKind::Indirect`]).
fn shows_work(thread: &Thread) -> bool {
    let mut activities = BTreeSet::new();
    let mut source_lines = BTreeSet::new();
    let mut was_in_model_layer = false;
    let mut was_in_collective = false;
    let mut was_blocked_on_gpu = false;
    for stack in thread.stacks.iter().filter(|stack| has_frames(stack)) {
        let call = frames::communication_call(stack);
        // Collect the current line of the job's own code. A stack that could not be unwound that
        // far adds none, and so is no sign of work.
        source_lines
            .extend(frames::own_frames(stack).next().map(|frame| (&frame.function, frame.line)));
        match call {
            Some(Call { kind: CallKind::PointToPoint, .. }) => {}
            // A native stack that is unwound only in part would look like another activity.
            Some(Call { waits_for_gpu: true, .. }) if !stack.python_frames.is_empty() => {
                activities.insert(frames::activity_hash(stack));
                was_in_collective = true;
                was_blocked_on_gpu |= !frames::polls_gpu(stack);
            }
            Some(_) => was_in_collective = true,
            None => {
                activities.insert(frames::activity_hash(stack));
                was_in_model_layer |= frames::runs_model(stack);
            }
        }
    }
    activities.len() >= WORKING_ACTIVITIES_MIN
        || (was_in_model_layer || was_blocked_on_gpu) && activities.len() > 1
        || was_in_collective && source_lines.len() > 1
}
