//! Messages between the agent and a shim, including those of exec sessions.
//!
//! A shim reports only states that never revert, so duplicates are harmless. A connecting agent
//! first receives the whole state. Unknown messages are skipped.

use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskIndex, TaskRange};
use yard_core::agent::{CheckpointReport, ObservedExit, Permit, Progress};

/// A command from the agent to a shim.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ToShim {
    /// Run this many tasks in total, from the beginning of the chain.
    #[n(0)]
    Start(#[n(0)] u32),
    /// Start no task from this chain position on.
    #[n(1)]
    TruncateChain(#[n(0)] u32),
    /// Send the stop signal, and start no further task.
    #[n(2)]
    SendStopSignal,
    /// Kill all processes.
    #[n(3)]
    Kill,
    /// The agent has made this many task exits durable.
    #[n(4)]
    ExitsSaved(#[n(0)] u32),
    /// The shim must read the lease again: the node has a lease again after losing it, or one of
    /// the lease's deadlines became earlier. Also sent whenever an agent connects.
    #[n(5)]
    LeaseChanged,
    /// Exit. Ignored until all processes have been reaped.
    #[n(6)]
    Exit,
    /// Kill all processes, because the assignment exceeds its disk quota.
    #[n(7)]
    DiskQuotaExceeded,
    /// Stop a task that has run for this many milliseconds, even if no agent is connected. `None`
    /// means that the agent sets no limit.
    #[n(8)]
    TimeLimit(#[n(0)] Option<u64>),
    /// Request a checkpoint for a stop with this cause. The second value is the time, by the boot
    /// clock, at which the stop signal is sent at the latest.
    #[n(9)]
    CheckpointBeforeStop(#[n(0)] ExitCause, #[n(1)] u64),
    /// The coordinators have committed the checkpoint report with this sequence number
    /// ([`CheckpointReport::number`]).
    #[n(10)]
    CheckpointReportCommitted(#[n(0)] u64),
    /// Allows a trial or a batch worker to continue.
    #[n(11)]
    Permit(#[n(0)] Permit),
    /// A rank on another node failed: sample the ranks' stacks, then act as for `SendStopSignal`.
    /// That command always follows, since only it is sent again after a reconnect.
    #[n(12)]
    SampleAndStop,
}

/// A report from a shim to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FromShim {
    /// The whole state.
    #[n(0)]
    State(#[n(0)] ShimState),
    /// Ready for the first task.
    #[n(1)]
    Prepared,
    /// Preparation failed.
    #[n(2)]
    PrepareFailed(#[n(0)] ExitCause),
    /// This many tasks have started.
    #[n(3)]
    Started(#[n(0)] u32),
    /// The exits of consecutive tasks, starting at this chain position.
    #[n(4)]
    Exited(#[n(0)] u32, #[n(1)] Vec<TaskExit>),
    /// The chain was truncated to this many tasks, including those that have started.
    #[n(5)]
    ChainTruncated(#[n(0)] u32),
    /// No process of the assignment is left.
    #[n(6)]
    Reaped,
    /// The shim is on standby, and has no assignment yet.
    #[n(7)]
    Standby,
    /// Killed processes have not exited. The text describes them for users.
    #[n(8)]
    Stuck(#[n(0)] String),
    /// A prepare step is slow: its name, and its start time in milliseconds since the Unix epoch.
    #[n(9)]
    SlowPrepareStep(#[n(0)] String, #[n(1)] u64),
    /// The job has reported a checkpoint.
    #[n(10)]
    Checkpoint(#[n(0)] CheckpointReport),
    /// The job is still writing a checkpoint, and the write has advanced.
    #[n(11)]
    CheckpointProgress,
    /// A trial has reported its score at a rung, or a batch worker has stored a batch.
    #[n(12)]
    Progress(#[n(0)] Progress),
}

/// The state of a shim, as it is sent to a connecting agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ShimState {
    /// Whether preparation has succeeded.
    #[n(0)]
    pub is_prepared: bool,
    /// Why preparation failed, if it did.
    #[n(1)]
    pub prepare_failure: Option<ExitCause>,
    /// Whether the shim has received [`ToShim::Start`].
    #[n(2)]
    pub has_received_start: bool,
    /// The number of tasks that have started.
    #[n(3)]
    pub started_count: u32,
    /// The number of tasks of the chain that have started or may still start.
    #[n(4)]
    pub startable_count: u32,
    /// The exits of the finished tasks, in chain order.
    #[n(5)]
    pub exits: Vec<TaskExit>,
    /// Whether no process of the assignment is left.
    #[n(6)]
    pub is_reaped: bool,
    /// The shim's version of yard, for display.
    #[n(7)]
    pub version: String,
    /// The last checkpoint that the job has reported.
    #[n(8)]
    pub checkpoint: Option<CheckpointReport>,
    /// The latest progress report of a trial or a batch worker.
    #[n(9)]
    pub progress: Option<Progress>,
}

/// How a task exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskExit {
    /// The exit code or signal, or another cause of the exit.
    #[n(0)]
    pub cause: ExitCause,
    /// Whether the task exited after the stop signal or the kill.
    #[n(1)]
    pub was_stopped: bool,
    /// The local rank that caused the exit, if any.
    #[n(2)]
    pub rank: Option<u32>,
}

impl From<ObservedExit> for TaskExit {
    fn from(exit: ObservedExit) -> TaskExit {
        TaskExit { cause: exit.cause, was_stopped: exit.was_stopped, rank: exit.rank }
    }
}

impl From<TaskExit> for ObservedExit {
    fn from(exit: TaskExit) -> ObservedExit {
        ObservedExit { cause: exit.cause, was_stopped: exit.was_stopped, rank: exit.rank }
    }
}

/// A request on the shim's socket for exec sessions. The agent sends it on behalf of a user.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecRequest {
    /// Runs a program. Its stdin, stdout and stderr precede the request, as file descriptors.
    #[n(0)]
    Run(#[n(0)] ExecProgram),
    /// Lists the processes of the assignment.
    #[n(1)]
    ListProcesses,
    /// Requests a checkpoint from the running task. If a range of tasks is given, the request
    /// applies only to a task in that range.
    #[n(2)]
    Checkpoint(#[n(0)] Option<TaskRange>),
}

/// A program to run next to a rank.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExecProgram {
    /// The task, which must be running.
    #[n(0)]
    pub task: TaskIndex,
    /// The task's attempt.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// The local rank next to which the program runs.
    #[n(2)]
    pub local_rank: u32,
    /// The program and its arguments; if empty, the shell of the job's user.
    #[n(3)]
    pub arguments: Vec<String>,
    /// Whether the program's stdin, stdout and stderr are a terminal.
    #[n(4)]
    pub is_on_terminal: bool,
    /// The value of `TERM`; `None` keeps the rank's.
    #[n(5)]
    pub term: Option<String>,
}

/// A reply to an [`ExecRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecReply {
    /// The program has started.
    #[n(0)]
    Started,
    /// The program exited with this code. If a signal killed it, the code is 128 plus the signal's
    /// number.
    #[n(1)]
    Exited(#[n(0)] i32),
    /// The request was rejected for this reason.
    #[n(2)]
    Refused(#[n(0)] String),
    /// The process ids of the assignment.
    #[n(3)]
    ProcessIds(#[n(0)] Vec<i32>),
    /// A checkpoint was requested from this many processes: the ranks, or their launcher.
    #[n(4)]
    CheckpointRequested(#[n(0)] u32),
}
