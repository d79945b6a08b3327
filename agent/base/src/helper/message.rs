//! The messages of `call` as the shim decodes and encodes them.

use minicbor::{Decode, Encode};

/// What a process of the job asks for: a program on a node of the gang, or to take a report.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RshRequest {
    /// The node; none: the one that is asked.
    #[n(0)]
    pub host: Option<String>,
    /// The words.
    #[n(1)]
    pub words: Vec<String>,
    /// In place of a program.
    #[n(2)]
    pub report: Option<JobReport>,
}

/// What a job reports of itself.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobReport {
    /// Where a checkpoint is that is whole, and its step.
    #[n(0)]
    pub checkpoint: Option<(Box<str>, u64)>,
    /// Whether it gets on with one that it writes.
    #[n(1)]
    pub progress: bool,
    /// Whether the answer comes only once the checkpoint is published.
    #[n(2)]
    pub waits: bool,
}

/// How the program ended, or why there was none.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RshReply {
    /// Its exit code; 255 as with `ssh` when it did not run.
    #[n(0)]
    pub code: i32,
    /// For people.
    #[n(1)]
    pub problem: Option<String>,
}
