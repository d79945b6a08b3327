//! The messages between a job's processes and their shim, as the shim decodes and encodes them. The
//! job's side is [`super::call`].

use minicbor::{Decode, Encode};

/// A request from a job's process to its shim. It either asks to run a program on a node of the
/// gang, or carries a checkpoint report.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobSocketRequest {
    /// The node to run the program on; `None` means the node that receives the request.
    #[n(0)]
    pub host: Option<String>,
    /// The program to run, followed by its arguments.
    #[n(1)]
    pub arguments: Vec<String>,
    /// A checkpoint report. If it is present, no program is run.
    #[n(2)]
    pub report: Option<JobReport>,
}

/// A job's checkpoint report.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobReport {
    /// The location and the step of a complete checkpoint.
    #[n(0)]
    pub checkpoint: Option<(Box<str>, u64)>,
    /// Whether the job is making progress on a checkpoint that it is still writing.
    #[n(1)]
    pub is_making_progress: bool,
    /// Whether to delay the reply until the checkpoint is published: committed to the cluster's
    /// state.
    #[n(2)]
    pub wait_for_publish: bool,
}

/// The shim's reply: the program's exit code, or the reason why the request failed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobSocketReply {
    /// The exit code; 255, as with `ssh`, if the program did not run.
    #[n(0)]
    pub exit_code: i32,
    /// A human-readable error message.
    #[n(1)]
    pub error_message: Option<String>,
}
