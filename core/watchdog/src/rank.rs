//! Reduces the stacks of one rank to the few facts that decisions need.

use crate::evidence::Location;
use crate::frames::{self, Call, CallKind};
use crate::patience::{LONG_PATIENCE_MS, remaining_sleep_ms};
use crate::stack::{Frame, Process, RankStacks, SampledStack, Thread, ThreadState};
use std::collections::BTreeSet;

/// A thread with this many different activities in one probe is working. A polling loop has fewer.
const MOVING_ACTIVITIES_MIN: usize = 4;
/// Python code that waits for worker processes.
const WORKER_WAITS: [&str; 3] =
    ["torch/utils/data/dataloader.py", "/multiprocessing/", "/concurrent/futures/"];

/// Python code that waits for a network service. With a timeout, it does so in `poll`.
const NETWORK_WAITS: [&str; 3] = ["/socket.py", "/ssl.py", "/http/client.py"];
/// Python debuggers, which stop a program without the kernel.
const DEBUGGERS: [&str; 2] = ["/bdb.py", "/pydevd"];

/// What one rank is doing.
#[derive(Clone, Debug, Default)]
pub(crate) struct RankSummary {
    pub(crate) rank: u32,
    pub(crate) step: Option<String>,
    pub(crate) node: String,
    pub(crate) status: Status,
    pub(crate) location: Location,
    /// Equal for ranks that reached their location through the same calls.
    pub(crate) call_path: u64,
    /// The state of the thread at `location`.
    pub(crate) state: ThreadState,
    /// Whether the rank, or a child that it waits for, is stopped by a signal.
    pub(crate) is_stopped: bool,
    pub(crate) is_debugged: bool,
    /// Whether the stacks of any thread show work, as opposed to waiting or polling.
    pub(crate) is_moving: bool,
    /// Whether any thread of any process runs in most samples.
    pub(crate) has_running_thread: bool,
    /// Whether the thread at `location` is in an installed package, or waits for a command.
    is_in_foreign_code: bool,
    pub(crate) is_python: bool,
    /// The samples of the main thread that have frames, and those of them that communicate.
    pub(crate) sample_count: u32,
    pub(crate) communicating_sample_count: u32,
    /// Where the main thread is most often when it does not communicate.
    pub(crate) working_location: Location,
    /// The counters of all processes together.
    pub(crate) io_bytes: u64,
    pub(crate) page_faults: u64,
}

/// Whether a rank waits for others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Status {
    /// Its stacks could not be read.
    #[default]
    Unknown,
    /// It has no process.
    Exited,
    /// It is in a communication call in most samples.
    Communicating(CallKind),
    /// It does something else.
    Local,
}

impl RankSummary {
    pub(crate) fn new(node: &str, stacks: &RankStacks) -> RankSummary {
        let mut summary = RankSummary {
            rank: stacks.rank,
            step: stacks.step.clone(),
            node: node.to_string(),
            ..RankSummary::default()
        };
        let Some((program, children)) = stacks.processes.split_first() else {
            return RankSummary { status: Status::Exited, ..summary };
        };
        for process in &stacks.processes {
            summary.io_bytes = summary.io_bytes.saturating_add(process.counters.io_bytes);
            summary.page_faults = summary.page_faults.saturating_add(process.counters.page_faults);
            summary.is_debugged |= is_always(process, ThreadState::Debugged);
            summary.has_running_thread |= process.threads.iter().any(|thread| {
                thread.stacks.first().is_some_and(|stack| stack.state == ThreadState::Running)
            });
            summary.is_moving |= process.threads.iter().any(is_moving);
        }
        summary.is_stopped = is_always(program, ThreadState::Stopped);
        let Some(main_thread) = program.threads.first() else { return summary };
        summary.count_samples(main_thread);
        let Some(main_stack) = typical_stack(main_thread) else { return summary };
        summary.describe(main_stack);
        if summary.status == Status::Local && !summary.is_stopped {
            summary.follow_wait(main_stack, program, children);
        }
        summary
    }

    pub(crate) fn is_communicating(&self) -> bool {
        matches!(self.status, Status::Communicating(_))
    }

    /// Whether a library or a command computes for the rank, possibly in other threads.
    pub(crate) fn computes_in_foreign_code(&self) -> bool {
        self.is_in_foreign_code && self.has_running_thread
    }

    fn count_samples(&mut self, thread: &Thread) {
        for stack in thread.stacks.iter().rev().filter(|stack| has_frames(stack)) {
            self.sample_count = self.sample_count.saturating_add(stack.sample_count);
            if frames::communication_call(stack).is_some() {
                self.communicating_sample_count =
                    self.communicating_sample_count.saturating_add(stack.sample_count);
            } else {
                self.working_location = frames::locate(stack, None);
            }
        }
    }

    fn describe(&mut self, stack: &SampledStack) {
        let call = frames::communication_call(stack);
        self.status = match &call {
            Some(call) => Status::Communicating(call.kind),
            None if has_frames(stack) => Status::Local,
            None => Status::Unknown,
        };
        self.location = frames::locate(stack, call.as_ref());
        self.call_path = frames::call_path_hash(stack, call.as_ref());
        let waits_for_network =
            stack.state == ThreadState::Poll && frames::is_inside(stack, &NETWORK_WAITS);
        self.state = if waits_for_network { ThreadState::Socket } else { stack.state };
        self.is_debugged |= frames::is_inside(stack, &DEBUGGERS);
        self.is_python = !stack.python_frames.is_empty();
        self.is_in_foreign_code = frames::is_in_package(stack);
    }

    /// If the main thread waits for a child process or another thread, describes that one instead.
    fn follow_wait(&mut self, main_stack: &SampledStack, program: &Process, children: &[Process]) {
        let waits_for_command = main_stack.state == ThreadState::Child
            || frames::is_inside(main_stack, &["/subprocess.py"]);
        let waits_for_worker = frames::is_inside(main_stack, &WORKER_WAITS);
        if waits_for_command || waits_for_worker {
            self.is_stopped = children.iter().any(|child| is_always(child, ThreadState::Stopped));
            let mut child_stacks: Vec<&SampledStack> =
                children.iter().filter_map(|child| typical_stack(child.threads.first()?)).collect();
            child_stacks.sort_by_key(|stack| wait_priority(stack.state));
            if let Some(stack) = child_stacks.iter().find(|stack| runs_own_python(stack)) {
                return self.describe(stack);
            }
            // The line that started a command says more than the frames of that command.
            if let Some(stack) = child_stacks.first().filter(|_| waits_for_command) {
                self.is_in_foreign_code = true;
                self.state = stack.state;
                return;
            }
        }
        let is_join = |frame: &Frame| {
            frame.function.ends_with("join") && frame.file.ends_with("/threading.py")
        };
        if waits_for_worker || main_stack.python_frames.iter().take(2).any(is_join) {
            let stacks = program.threads.iter().skip(1).filter_map(typical_stack);
            // Of equal candidates, this takes the newest thread: monitors are started early.
            let awaited_stack = stacks
                .filter(|stack| runs_own_python(stack))
                .max_by_key(|stack| frames::communication_call(stack).is_some());
            if let Some(stack) = awaited_stack {
                self.describe(stack);
                // The thread may be a monitor after all, so its long sleep proves nothing.
                if remaining_sleep_ms(self).is_some_and(|sleep_ms| sleep_ms > LONG_PATIENCE_MS) {
                    self.state = ThreadState::Sleeping { remaining_ms: None };
                }
            }
        }
    }
}

/// The most frequent communicating stack if most samples communicate, else the most frequent other
/// one. A rank that polls in MPI has a different stack in each sample.
pub(crate) fn typical_stack(thread: &Thread) -> Option<&SampledStack> {
    let (communicating, local): (Vec<&SampledStack>, Vec<&SampledStack>) = thread
        .stacks
        .iter()
        .filter(|stack| has_frames(stack))
        .partition(|stack| frames::communication_call(stack).is_some());
    let total = |stacks: &[&SampledStack]| -> u64 {
        stacks.iter().map(|stack| u64::from(stack.sample_count)).sum()
    };
    let majority = if total(&communicating) >= total(&local) { communicating } else { local };
    majority.first().copied().or(thread.stacks.first())
}

/// Orders the children of a rank by how likely it waits for them. A long sleep comes late, because
/// it may be a timer next to the child that works.
fn wait_priority(state: ThreadState) -> (u8, Option<u64>) {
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

fn runs_own_python(stack: &SampledStack) -> bool {
    !stack.python_frames.is_empty() && frames::own_frames(stack).next().is_some()
}

/// Whether all samples of a process's main thread have `state`.
fn is_always(process: &Process, state: ThreadState) -> bool {
    process.threads.first().is_some_and(|thread| {
        !thread.stacks.is_empty() && thread.stacks.iter().all(|stack| stack.state == state)
    })
}

/// Whether a thread passes through many functions, enters and leaves a model, or enters and leaves
/// a collective.
fn is_moving(thread: &Thread) -> bool {
    let mut activities = BTreeSet::new();
    let mut lines = BTreeSet::new();
    let mut has_model = false;
    let mut has_collective = false;
    for stack in thread.stacks.iter().filter(|stack| has_frames(stack)) {
        let call = frames::communication_call(stack);
        // A stack that could not be unwound up to the job's code is no sign of movement.
        lines.extend(frames::own_frames(stack).next().map(|frame| (&frame.function, frame.line)));
        match call {
            Some(Call { kind: CallKind::PointToPoint, .. }) => {}
            Some(_) => has_collective = true,
            None => {
                activities.insert(frames::activity_hash(stack));
                has_model |= frames::runs_model(stack);
            }
        }
    }
    activities.len() >= MOVING_ACTIVITIES_MIN
        || has_model && activities.len() > 1
        || has_collective && lines.len() > 1
}
