//! What the state records about hangs and diagnosed failures (docs/adr/hangs.md).
//!
//! The leader probes the nodes, draws its conclusions with `yard-watchdog`, and commits them as a
//! [`WatchdogCommand`]. The state keeps only the conclusions. The evidence is opaque here: the
//! attempt history takes it from the command.

use crate::encoding::chained_hash;
use crate::feature;
use crate::state::Allocation;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, AttemptNumber, FeatureLevel, JobId, NodeId, TaskIndex};

/// A conclusion of the leader's watchdog about one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WatchdogCommand {
    /// The attempt's job.
    #[n(0)]
    pub job: JobId,
    /// The attempt's task.
    #[n(1)]
    pub task: TaskIndex,
    /// The attempt's number.
    #[n(2)]
    pub attempt: AttemptNumber,
    /// The allocation on which the attempt runs or ran.
    #[n(3)]
    pub allocation: AllocationId,
    /// The conclusion. Apply ignores one about a hang if the attempt is no longer running.
    #[n(4)]
    pub conclusion: Conclusion,
    /// An encoded `yard_watchdog::evidence::Evidence`, of at most `EVIDENCE_BYTES_MAX`.
    #[n(5)]
    pub evidence: Option<ByteVec>,
}

/// What the watchdog concluded.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Conclusion {
    /// The running attempt hangs. Replaces an earlier description of the same hang.
    #[n(0)]
    Hung(#[n(0)] Hang),
    /// The running attempt no longer hangs.
    #[n(1)]
    Recovered,
    /// The hung attempt is to be stopped. Its exit cause will be `Stalled`, which covers both
    /// stalls and hangs. Ignored unless its job has `auto_resume`.
    #[n(2)]
    Restart,
    /// The attempt has ended, and this is why.
    #[n(3)]
    Diagnosed(#[n(0)] Diagnosis),
    /// The running attempt has this pace, which the task's later attempts inherit.
    #[n(4)]
    Paced(#[n(0)] Pace),
}

/// How fast a task usually makes progress, and for how long it is known to pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Pace {
    /// The usual time between two signs of progress.
    #[n(0)]
    pub interval_ms: u64,
    /// The longest pause after which an attempt made progress again.
    #[n(1)]
    pub longest_pause_ms: u64,
    /// The longest time that an attempt needed to begin its regular progress.
    #[n(2)]
    pub startup_ms: u64,
}

/// A running attempt's lack of progress.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Hang {
    /// When the attempt last made progress, in cluster time.
    #[n(0)]
    pub since_ms: u64,
    /// The last training step, if the job has step numbers.
    #[n(1)]
    pub step: Option<u64>,
    /// The rank that the others wait for, if it could be identified.
    #[n(2)]
    pub culprit: Option<Culprit>,
    /// When the watchdog will restart the attempt unless it recovers, in cluster time; `None` if it
    /// will not.
    #[n(3)]
    pub restart_at_ms: Option<u64>,
    /// `Some(true)` if the attempt might still continue without help. Always `None` below the
    /// feature level `RESUME_RULES`.
    #[n(4)]
    pub uncertain_marker: Option<bool>,
}

/// The rank that caused a hang or a failure. Each text has at most `CULPRIT_TEXT_BYTES_MAX` bytes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Culprit {
    /// The rank, as the program numbers it.
    #[n(0)]
    pub rank: u32,
    /// The rank's node.
    #[n(1)]
    pub node: NodeId,
    /// The function that the rank was in; empty if it is unknown.
    #[n(2)]
    pub function: Box<str>,
    /// The name of the source file; empty if it is unknown.
    #[n(3)]
    pub file: Box<str>,
    /// The line in `file`; 0 if it is unknown.
    #[n(4)]
    pub line: u32,
}

/// Why an attempt failed, from its logs and stacks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Diagnosis {
    /// The kind of error.
    #[n(0)]
    pub kind: ErrorKind,
    /// A hash of the error that omits its addresses, times and ranks. Equal errors of different
    /// attempts have equal signatures.
    #[n(1)]
    pub signature: u64,
    /// The last training step, if the job has step numbers.
    #[n(2)]
    pub step: Option<u64>,
    /// The rank that caused the error. After a collective timed out, it is the rank that was waited
    /// for.
    #[n(3)]
    pub culprit: Option<Culprit>,
    /// `Some(true)` for a GPU error that is no evidence about the culprit's node, because a bug of
    /// the program can cause it too. Always `None` below the feature level `RESUME_RULES`.
    #[n(4)]
    pub ambiguous_marker: Option<bool>,
}

/// The kinds of errors that `auto_resume` distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ErrorKind {
    /// An error that a restart would repeat, such as a `ValueError` or a GPU out of memory.
    #[n(0)]
    Program,
    /// The attempt hung, and was stopped.
    #[n(1)]
    Hang,
    /// A collective timed out while it waited for a rank.
    #[n(2)]
    CollectiveTimeout,
    /// An error of a GPU, its driver or its libraries.
    #[n(3)]
    Gpu,
    /// An error of NCCL, MPI or the network.
    #[n(4)]
    Network,
    /// A temporary error of a file system or an object store.
    #[n(5)]
    Storage,
    /// A process crashed, as with `SIGSEGV`.
    #[n(6)]
    Crash,
    /// The logs could not be read, or no diagnosis arrived in time.
    #[n(7)]
    Unknown,
}

impl WatchdogCommand {
    /// The feature level that the conclusion needs.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        let needs_resume_rules = match &self.conclusion {
            Conclusion::Hung(hang) => hang.uncertain_marker.is_some(),
            Conclusion::Diagnosed(diagnosis) => diagnosis.ambiguous_marker.is_some(),
            Conclusion::Paced(_) => true,
            Conclusion::Recovered | Conclusion::Restart => false,
        };
        if needs_resume_rules {
            feature::replay::RESUME_RULES
        } else {
            feature::replay::AUTO_RESUME
        }
    }
}

impl Diagnosis {
    /// The diagnosis of an attempt whose logs could not be read, or were not diagnosed in time.
    pub const UNKNOWN: Diagnosis = Diagnosis {
        kind: ErrorKind::Unknown,
        signature: 0,
        step: None,
        culprit: None,
        ambiguous_marker: None,
    };

    /// The diagnosis of an attempt that was stopped for a hang or a stall. `hang` is `None` if
    /// `stall.kill` stopped it before the watchdog had examined it.
    #[must_use]
    pub fn of_hang(hang: Option<&Hang>) -> Diagnosis {
        let culprit = hang.and_then(|hang| hang.culprit.clone());
        // The signature omits the line, because a rank that spins is found at any line of its loop.
        let function_and_file = culprit.as_ref().map(|culprit| (&culprit.function, &culprit.file));
        Diagnosis {
            kind: ErrorKind::Hang,
            signature: chained_hash(0, &function_and_file),
            step: hang.and_then(|hang| hang.step),
            culprit,
            ambiguous_marker: None,
        }
    }

    /// The culprit's node, unless no node can cause this kind of error.
    #[must_use]
    pub fn suspected_node(&self) -> Option<NodeId> {
        match self.kind {
            ErrorKind::Program | ErrorKind::Storage | ErrorKind::Unknown => None,
            ErrorKind::Hang
            | ErrorKind::CollectiveTimeout
            | ErrorKind::Gpu
            | ErrorKind::Network
            | ErrorKind::Crash => self.culprit.as_ref().map(|culprit| culprit.node),
        }
    }

    /// Whether the error itself is evidence about the culprit's node: its GPU or driver has failed.
    #[must_use]
    pub fn shows_node_fault(&self) -> bool {
        self.kind == ErrorKind::Gpu && self.ambiguous_marker.is_none()
    }
}

impl Allocation {
    /// Since when the attempt has made no progress or shown no activity, in cluster time. `None` if
    /// it neither hangs nor is stalled, or if it is being stopped.
    #[must_use]
    pub fn hung_or_stalled_since_ms(&self) -> Option<u64> {
        let hang = self.hang.as_ref().filter(|_| self.stop_cause.is_none());
        hang.map(|hang| hang.since_ms).or(self.stalled_since_ms())
    }

    /// The rank that the others wait for, if the attempt hangs.
    #[must_use]
    pub fn culprit(&self) -> Option<&Culprit> {
        self.hang.as_ref()?.culprit.as_ref()
    }
}
