//! Messages to and from a shim: of the agent, of a job's own processes, and of exec sessions.
//!
//! Everything that a shim says is a fact that only grows, so that a repeat does no harm. Whoever
//! connects gets the whole state first. A message that the other side does not know is skipped.

use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, TaskIndex, TaskRange};
use yard_core::agent::{CheckpointReport, Ending, Permit, Progress};

/// From the agent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ToShim {
    /// Run so many tasks of the chain.
    #[n(0)]
    Start(#[n(0)] u32),
    /// Start no task from this position on.
    #[n(1)]
    Cut(#[n(0)] u32),
    /// Send the stop signal, start nothing more.
    #[n(2)]
    SignalStop,
    /// Kill everything.
    #[n(3)]
    Kill,
    /// The agent has so many ends on disk.
    #[n(4)]
    Saved(#[n(0)] u32),
    /// The lease is held again, or a deadline of it moved back. Told with each connection too.
    #[n(5)]
    LeaseMoved,
    /// Nothing is left to do.
    #[n(6)]
    Leave,
    /// The assignment uses more of the disk than its job may: kill everything, for that.
    #[n(7)]
    Full,
    /// End a task that has run for so many milliseconds, whether an agent is there or not.
    #[n(8)]
    TimeLimit(#[n(0)] Option<u64>),
    /// A stop has begun: ask for a checkpoint. Its signal comes by this time of the boot clock.
    #[n(9)]
    AskBeforeStop(#[n(0)] ExitCause, #[n(1)] u64),
    /// The checkpoint of this number is published.
    #[n(10)]
    Published(#[n(0)] u64),
    /// What a trial or a batch worker may do next.
    #[n(11)]
    Permit(#[n(0)] Permit),
}

/// From the shim.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FromShim {
    /// The whole state.
    #[n(0)]
    State(#[n(0)] State),
    /// Ready for the first task.
    #[n(1)]
    Prepared,
    /// Preparing failed.
    #[n(2)]
    Failed(#[n(0)] ExitCause),
    /// So many tasks have started.
    #[n(3)]
    Started(#[n(0)] u32),
    /// Tasks from a position on have ended.
    #[n(4)]
    Ended(#[n(0)] u32, #[n(1)] Vec<End>),
    /// So many tasks have started or may still.
    #[n(5)]
    Cut(#[n(0)] u32),
    /// No process is left.
    #[n(6)]
    Reaped,
    /// It stands by, and has no assignment yet.
    #[n(7)]
    Standby,
    /// What was killed does not end: which processes, for people.
    #[n(8)]
    Stuck(#[n(0)] String),
    /// A step of preparing takes its time: which, and since when, in UTC milliseconds.
    #[n(9)]
    Preparing(#[n(0)] String, #[n(1)] u64),
    /// The job has reported a checkpoint.
    #[n(10)]
    Checkpoint(#[n(0)] CheckpointReport),
    /// It gets on with one.
    #[n(11)]
    CheckpointProgress,
    /// A trial or a batch worker has made progress.
    #[n(12)]
    Progress(#[n(0)] Progress),
}

/// The state of a shim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct State {
    /// Whether preparation has finished.
    #[n(0)]
    pub prepared: bool,
    /// Why the assignment failed, if it did.
    #[n(1)]
    pub failed: Option<ExitCause>,
    /// Whether the agent has ordered the start.
    #[n(2)]
    pub start_given: bool,
    /// The number of tasks that have started.
    #[n(3)]
    pub started: u32,
    /// The length of the chain of tasks.
    #[n(4)]
    pub len: u32,
    /// How the finished tasks ended.
    #[n(5)]
    pub endings: Vec<End>,
    /// Whether no process of the assignment is left.
    #[n(6)]
    pub reaped: bool,
    /// The release of the shim, for people.
    #[n(7)]
    pub version: String,
    /// The last checkpoint that the job has reported.
    #[n(8)]
    pub checkpoint: Option<CheckpointReport>,
    /// The last progress of a trial or a batch worker.
    #[n(9)]
    pub progress: Option<Progress>,
}

/// How a task ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct End {
    /// The exit cause.
    #[n(0)]
    pub status: ExitCause,
    /// Whether the task had been told to stop.
    #[n(1)]
    pub stopped: bool,
    /// The rank that caused the end, if one did.
    #[n(2)]
    pub rank: Option<u32>,
}

impl From<Ending> for End {
    fn from(ending: Ending) -> End {
        End { status: ending.status, stopped: ending.stopped, rank: ending.rank }
    }
}

impl From<End> for Ending {
    fn from(end: End) -> Ending {
        Ending { status: end.status, stopped: end.stopped, rank: end.rank }
    }
}

/// What the agent asks of a shim for people: `exec` and the like.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecRequest {
    /// Runs a program. Its standard input, output and error came before, as open files.
    #[n(0)]
    Run(#[n(0)] ExecProgram),
    /// Asks which processes belong to the assignment.
    #[n(1)]
    Members,
    /// Wants a checkpoint of the task that runs, if it is one of these.
    #[n(2)]
    Checkpoint(#[n(0)] Option<TaskRange>),
}

/// A program to run beside a rank.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExecProgram {
    /// The task, which has to run.
    #[n(0)]
    pub task: TaskIndex,
    /// Its attempt.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// The rank on this node.
    #[n(2)]
    pub local_rank: u32,
    /// Program and arguments; none: the shell of the job's user.
    #[n(3)]
    pub words: Vec<String>,
    /// Whether its files are a terminal.
    #[n(4)]
    pub on_terminal: bool,
    /// `TERM`; none: as the rank has it.
    #[n(5)]
    pub term: Option<String>,
}

/// The answers to it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExecReply {
    /// The program runs.
    #[n(0)]
    Started,
    /// It has ended with this code, or 128 and the signal.
    #[n(1)]
    Ended(#[n(0)] i32),
    /// It does not run, and why.
    #[n(2)]
    Refused(#[n(0)] String),
    /// The processes.
    #[n(3)]
    Members(#[n(0)] Vec<i32>),
    /// So many main processes were asked for a checkpoint.
    #[n(4)]
    Asked(#[n(0)] u32),
}
