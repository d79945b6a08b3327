//! The messages between a step's client and the shims.
//!
//! A new client may talk to an old shim: after an agent upgrade, a running job keeps its shim, but
//! its later steps use the new client. So fields and variants are only added, and unknown ones are
//! skipped.

use crate::ledger::{Demand, NodeResources, StepReservation};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Environment variables, by name.
pub type Variables = BTreeMap<String, String>;

/// The node rank of the job's first node, which keeps the ledger.
pub const JOB_FIRST_NODE: u32 = 0;

/// A client's request to a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ToNode {
    /// The recipient's node rank in the job; `None` for the node that the client is connected to.
    #[n(0)]
    pub node: Option<u32>,
    /// The request.
    #[n(1)]
    pub request: Request,
}

/// A node's event for a client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FromNode {
    /// The sender's node rank in the job.
    #[n(0)]
    pub node: u32,
    /// The event.
    #[n(1)]
    pub event: Event,
}

/// What a client asks of a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    /// Asks for [`Event::Job`].
    #[n(0)]
    Describe,
    /// To the first node: reserves resources for a step with this name.
    #[n(1)]
    Reserve(#[n(0)] String, #[n(1)] Demand),
    /// To the first node: records the step's outcome, and releases its resources.
    #[n(2)]
    Finish(#[n(0)] Outcome),
    /// To the first node: passes a command to the client of one step, or of all running steps.
    #[n(3)]
    Control(#[n(0)] Option<u32>, #[n(1)] StepCommand),
    /// Prepares the node's part of the step.
    #[n(4)]
    Prepare(#[n(0)] Box<NodeLaunch>),
    /// Starts the ranks, with these additional variables.
    #[n(5)]
    Start(#[n(0)] Variables),
    /// The next bytes of stdin. The client waits for [`Event::InputWritten`] before it sends more.
    #[n(6)]
    Input(#[n(0)] ByteVec),
    /// Closes stdin.
    #[n(7)]
    CloseInput,
    /// Resizes the terminal.
    #[n(8)]
    Resize(#[n(0)] TerminalSize),
    /// Acknowledges this many more bytes of the node's output, which the client has written to its
    /// streams or files. The node may then send that many more: see
    /// [`NodeLaunch::output_window_bytes`].
    #[n(9)]
    OutputWritten(#[n(0)] u64),
    /// Sends a signal to all processes of the step.
    #[n(10)]
    Signal(#[n(0)] i32),
    /// Sends the job's stop signal, and kills the ranks after the job's grace period.
    #[n(11)]
    Terminate,
    /// Passes a message to the node's MPI server.
    #[n(12)]
    Mpi(#[n(0)] MpiMessage),
    /// The client has disconnected. Its shim sends this to each node that the client has used.
    #[n(13)]
    Disconnected,
    /// Records a note for `yard why`. It comes from the job, so it is never a warning.
    #[n(14)]
    Note(#[n(0)] String),
}

/// What a node reports to a client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Event {
    /// The answer to [`Request::Describe`].
    #[n(0)]
    Job(#[n(0)] Box<JobInfo>),
    /// Other steps hold the requested resources. A grant follows once they are free.
    #[n(1)]
    Waiting,
    /// The step has its resources.
    #[n(2)]
    Granted(#[n(0)] Grant),
    /// The outcome is recorded.
    #[n(3)]
    Finished,
    /// The answer to [`Request::Control`]: the number of steps that received the command.
    #[n(4)]
    Controlled(#[n(0)] u32),
    /// Another client has sent a command for this step.
    #[n(5)]
    Command(#[n(0)] StepCommand),
    /// The node can start its ranks.
    #[n(6)]
    Prepared(#[n(0)] Prepared),
    /// The request has failed, for this reason.
    #[n(7)]
    Failed(#[n(0)] String),
    /// A rank's number, one of its streams, and the next bytes of that stream.
    #[n(8)]
    Output(#[n(0)] u32, #[n(1)] Stream, #[n(2)] ByteVec),
    /// The node's ranks have received all input so far.
    #[n(9)]
    InputWritten,
    /// The rank with this number has exited. The output that it wrote until then has been sent.
    #[n(10)]
    Exited(#[n(0)] u32, #[n(1)] Exit),
    /// A message of the node's MPI server.
    #[n(11)]
    Mpi(#[n(0)] MpiMessage),
    /// A message for the user.
    #[n(12)]
    Note(#[n(0)] String),
    /// A rank has called `MPI_Abort`, or has exited without `MPI_Finalize` while others waited for
    /// it. Contains the reason and, in the first case, the exit code.
    #[n(13)]
    Aborted(#[n(0)] String, #[n(1)] Option<i32>),
    /// The node has sent the stop signal to the ranks, because the attempt is being stopped.
    #[n(14)]
    Stopping,
    /// The answer to [`Request::Terminate`].
    #[n(15)]
    Terminating,
    /// The rank whose exit follows has failed after the kernel had killed a process at the job's
    /// memory limit.
    #[n(16)]
    OutOfMemory,
}

/// A command for a running step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StepCommand {
    /// Send this signal to its processes.
    #[n(0)]
    Signal(#[n(0)] i32),
    /// Terminate it.
    #[n(1)]
    Cancel,
}

/// The attempt, as one of its nodes sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct JobInfo {
    /// The nodes, by node rank.
    #[n(0)]
    pub nodes: Vec<JobNode>,
    /// The resources of the job on each node.
    #[n(1)]
    pub capacity: NodeResources,
    /// The variables that this node sets for the job. The client does not pass them on to a step,
    /// since each rank gets the variables of its own node.
    #[n(2)]
    pub node_variables: Variables,
    /// The time limit of the attempt, in milliseconds.
    #[n(3)]
    pub time_limit_ms: Option<u64>,
    /// The time since the attempt started, in milliseconds.
    #[n(4)]
    pub elapsed_ms: u64,
    /// Whether the attempt is being stopped.
    #[n(5)]
    pub is_stopping: bool,
    /// The job's working directory on this node.
    #[n(6)]
    pub directory: String,
}

/// A node of the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct JobNode {
    /// Its name.
    #[n(0)]
    pub name: String,
    /// The address at which the job's other nodes reach it.
    #[n(1)]
    pub address: String,
}

/// The resources of a step.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Grant {
    /// The step's number in the attempt, from 0.
    #[n(0)]
    pub number: u32,
    /// Its share of each of its nodes, in the order of the job's nodes.
    #[n(1)]
    pub shares: Vec<StepReservation>,
}

/// One node's part of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeLaunch {
    /// The step's number.
    #[n(0)]
    pub number: u32,
    /// The program and its arguments.
    #[n(1)]
    pub arguments: Vec<String>,
    /// The working directory. A relative path starts at the job's working directory, which may
    /// differ between nodes.
    #[n(2)]
    pub directory: String,
    /// Variables that are added to the node's variables. An image's variables override both, except
    /// for the names in [`Image::kept_variables`].
    #[n(3)]
    pub variables: Variables,
    /// The node's ranks.
    #[n(4)]
    pub ranks: Vec<RankLaunch>,
    /// The positions of the step's CPUs among the job's; empty: all.
    #[n(5)]
    pub cpus: Vec<u32>,
    /// The MPI server that the ranks need, if any.
    #[n(6)]
    pub mpi: Option<MpiLaunch>,
    /// The ranks' root file system; `None` for the node's.
    #[n(7)]
    pub image: Option<Image>,
    /// How much output the node may send ahead of the client's [`Request::OutputWritten`].
    #[n(8)]
    pub output_window_bytes: u64,
    /// The umask; `None` for the job's.
    #[n(9)]
    pub umask: Option<u32>,
    /// The client's limit on the stack size. It can only raise the ranks' limit, and only if the
    /// job sets none.
    #[n(10)]
    pub stack_bytes: Option<u64>,
    /// Variables of the node that the ranks do not get.
    #[n(11)]
    pub unset_variables: Vec<String>,
    /// The names of symlinks to `yard`, whose directory is put first on the ranks' `PATH`. Ranks in
    /// an image do not get them.
    #[n(12)]
    pub program_aliases: Vec<String>,
}

impl NodeLaunch {
    /// The paths that refer to the node's own file system.
    pub fn node_paths_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let mounts = self.image.iter_mut().flat_map(|image| &mut image.mounts);
        mounts.map(|mount| &mut mount.source).chain([&mut self.directory])
    }
}

/// One rank of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RankLaunch {
    /// Its number in the step.
    #[n(0)]
    pub rank: u32,
    /// Its own variables, which override all others.
    #[n(1)]
    pub variables: Variables,
    /// The positions of its GPUs among the job's GPUs on the node; `None` for all.
    #[n(2)]
    pub gpus: Option<Vec<u32>>,
    /// Whether it receives the client's stdin.
    #[n(3)]
    pub reads_input: bool,
    /// Present if it runs on a terminal.
    #[n(4)]
    pub terminal: Option<TerminalSize>,
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TerminalSize {
    /// The width.
    #[n(0)]
    pub columns: u16,
    /// The height.
    #[n(1)]
    pub rows: u16,
}

/// The protocol by which MPI ranks find each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MpiProtocol {
    /// PMIx, for Open MPI.
    #[n(0)]
    Pmix,
    /// PMI, for MPICH and its derivatives.
    #[n(1)]
    Pmi,
}

/// The layout of a step's MPI ranks, which are numbered consecutively on each node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MpiLaunch {
    /// The protocol.
    #[n(0)]
    pub protocol: MpiProtocol,
    /// A random number that distinguishes the step from all others.
    #[n(1)]
    pub nonce: u64,
    /// The name and the rank count of each node of the step.
    #[n(2)]
    pub nodes: Vec<(String, u32)>,
    /// The recipient's position in `nodes`.
    #[n(3)]
    pub position: u32,
}

/// A message between the MPI servers of a step, which its client routes. A *position* is a node's
/// index among the step's nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MpiMessage {
    /// A node's part of the next all-gather round.
    #[n(0)]
    Part(#[n(0)] ByteVec),
    /// The parts of all nodes.
    #[n(1)]
    Round(#[n(0)] Vec<ByteVec>),
    /// A request: a position, an id and a body. The position is the recipient's, until the client
    /// replaces it with the sender's.
    #[n(2)]
    Request(#[n(0)] u32, #[n(1)] u64, #[n(2)] ByteVec),
    /// The reply to a request, with the same fields.
    #[n(3)]
    Reply(#[n(0)] u32, #[n(1)] u64, #[n(2)] ByteVec),
}

/// The container image of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Image {
    /// A reference, as in a job file.
    #[n(0)]
    pub reference: String,
    /// Paths of the node to mount.
    #[n(1)]
    pub mounts: Vec<ImageMount>,
    /// Whether the user's home directory is mounted.
    #[n(2)]
    pub mounts_home: bool,
    /// Whether the user is root in the container.
    #[n(3)]
    pub runs_as_root: bool,
    /// Whether the image's `ENTRYPOINT` is prepended to the command.
    #[n(4)]
    pub uses_entrypoint: bool,
    /// Whether the ranks start in the image's `WORKDIR`, if it has one.
    #[n(5)]
    pub uses_image_workdir: bool,
    /// The names of the variables that the image does not override.
    #[n(6)]
    pub kept_variables: Vec<String>,
}

/// A path of the node in a container.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ImageMount {
    /// The path on the node, which may be relative to the job's working directory.
    #[n(0)]
    pub source: String,
    /// The absolute path in the container.
    #[n(1)]
    pub target: String,
    /// Whether the mount is read-only.
    #[n(2)]
    pub is_read_only: bool,
}

/// The result of a node's preparation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Prepared {
    /// A free port of the node, for a rendezvous.
    #[n(0)]
    pub free_port: Option<u16>,
    /// The digest of the step's image.
    #[n(1)]
    pub image_digest: Option<String>,
}

/// A stream that a rank writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Stream {
    /// Standard output.
    #[n(0)]
    Stdout,
    /// Standard error.
    #[n(1)]
    Stderr,
}

/// How a rank exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// With this exit code.
    #[n(0)]
    Code(#[n(0)] i32),
    /// By this signal.
    #[n(1)]
    Signal(#[n(0)] i32),
    /// Its program did not start, with this `errno`.
    #[n(2)]
    NotStarted(#[n(0)] i32),
}

impl Exit {
    /// Whether the exit code is 0.
    #[must_use]
    pub fn is_success(self) -> bool {
        self == Exit::Code(0)
    }
}

impl From<Exit> for yard_common::ExitCause {
    fn from(exit: Exit) -> yard_common::ExitCause {
        match exit {
            Exit::Code(code) => yard_common::ExitCause::Exited(code),
            Exit::Signal(signal) => yard_common::ExitCause::Signaled(signal),
            Exit::NotStarted(errno) => yard_common::ExitCause::StartFailed(errno),
        }
    }
}

/// How a step finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct Outcome {
    /// The exit that represents the step; `None` if it is unknown, or no rank started.
    #[n(0)]
    pub exit: Option<Exit>,
    /// Whether the step was terminated from outside.
    #[n(1)]
    pub is_canceled: bool,
    /// `Some(true)` if a rank has failed for lack of memory.
    #[n(2)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_of_memory_marker: Option<bool>,
}
