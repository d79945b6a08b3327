//! A history of client calls: their arguments, their start and end times, and their outcomes.
//!
//! All clients of a test share one process, so the starts and ends of calls have a total order,
//! which is their real-time order. A call without an answer may already have taken effect, may take
//! effect later, or may never do so.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// A job's id.
pub type JobNumber = u64;
/// Identifies a client, which makes one call at a time. After a call without an answer, the client
/// continues under a new number.
pub type ClientNumber = u32;
/// A request id, chosen by the client. A retry uses the same id.
pub type RequestNumber = u128;

/// A point in time in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    /// The position in the total order of the history's moments.
    pub sequence: u64,
    /// Milliseconds since the test started. It is not used for ordering.
    pub at_ms: u64,
}

/// An API call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// Submits a job. The number stands for the job file: different files have different numbers.
    Submit(u64),
    /// Cancels the job.
    Cancel(JobNumber),
    /// Puts the job on hold, as `yard hold` does: it may not start until it is released.
    Hold(JobNumber),
    /// Releases a job that is on hold.
    Release(JobNumber),
    /// Reads the job's status.
    Show(JobNumber),
}

impl Call {
    /// The job that the call refers to. A submit has none.
    #[must_use]
    pub fn job(self) -> Option<JobNumber> {
        match self {
            Call::Submit(_) => None,
            Call::Cancel(job) | Call::Hold(job) | Call::Release(job) | Call::Show(job) => Some(job),
        }
    }

    /// Whether the call is read-only.
    #[must_use]
    pub fn is_read(self) -> bool {
        matches!(self, Call::Show(_))
    }
}

/// A job's state, simplified to what its owner can observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The job has no allocation.
    Waiting,
    /// The job has an allocation.
    Active,
    /// The job was cancelled, but its attempt has not exited yet.
    Stopping,
    /// The job finished successfully.
    Succeeded,
    /// The job finished with an error.
    Failed,
    /// The job finished because its owner cancelled it.
    Cancelled,
}

impl Phase {
    /// Whether a job never leaves this phase.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        matches!(self, Phase::Succeeded | Phase::Failed | Phase::Cancelled)
    }
}

/// The status of a job, as [`Call::Show`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobStatus {
    /// The job's phase.
    pub phase: Phase,
    /// Whether the job is on hold, which prevents it from starting.
    pub is_held: bool,
}

/// Why the cluster rejected a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Refusal {
    /// There is no such job.
    NotFound,
    /// The request id was already used for a different call.
    RequestIdReused,
    /// The job has finished, or the call releases a job that is not on hold.
    WrongState,
}

/// The cluster's answer to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Answer {
    /// The job that a submit created. A retry returns the same job.
    Job(JobNumber),
    /// The number of tasks that a cancel, hold or release affected.
    TasksAffected(u32),
    /// The job's status.
    Status(JobStatus),
    /// The call was rejected, and changed nothing.
    Refused(Refusal),
}

/// The outcome of a call, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No answer arrived: the call may have taken effect, or may do so later.
    Unknown,
    /// The call certainly had no effect, and never will.
    Failed,
    /// The client received an answer.
    Answered {
        /// The answer.
        answer: Answer,
        /// A Raft log index at which the state reflects the answer. `None` for a refusal.
        log_index: Option<u64>,
    },
}

/// A call with its timing and outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that made the call.
    pub client: ClientNumber,
    /// The request id. A read has none.
    pub request_id: Option<RequestNumber>,
    /// The call.
    pub call: Call,
    /// When the client sent the call.
    pub started_at: Moment,
    /// When the client learned the outcome; `None` if the outcome is unknown.
    pub ended_at: Option<Moment>,
    /// The outcome.
    pub outcome: Outcome,
}

impl Operation {
    /// The answer and its log index, if the call was answered.
    #[must_use]
    pub fn answer_and_index(&self) -> Option<(Answer, Option<u64>)> {
        match self.outcome {
            Outcome::Answered { answer, log_index } => Some((answer, log_index)),
            Outcome::Unknown | Outcome::Failed => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, request_id, call, started_at, ended_at, outcome } = self;
        write!(
            f,
            "[{:>4} {:>6} ms] client {client}: {call:?}",
            started_at.sequence, started_at.at_ms
        )?;
        if let Some(request_id) = request_id {
            write!(f, " as {request_id:x}")?;
        }
        match ended_at {
            Some(ended_at) => {
                write!(f, " -> [{:>4} {:>6} ms] ", ended_at.sequence, ended_at.at_ms)?
            }
            None => write!(f, " -> ")?,
        }
        match outcome {
            Outcome::Unknown => write!(f, "no answer"),
            Outcome::Failed => write!(f, "failed"),
            Outcome::Answered { answer, log_index: Some(index) } => {
                write!(f, "{answer:?} at {index}")
            }
            Outcome::Answered { answer, log_index: None } => write!(f, "{answer:?}"),
        }
    }
}

/// All calls of a test, ordered by their start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The calls.
    pub operations: Vec<Operation>,
}

impl History {
    /// How many calls were answered.
    #[must_use]
    pub fn answered_count(&self) -> usize {
        self.operations.iter().filter(|operation| operation.answer_and_index().is_some()).count()
    }

    /// How many calls have an unknown outcome.
    #[must_use]
    pub fn unknown_outcome_count(&self) -> usize {
        let is_unknown = |operation: &&Operation| operation.outcome == Outcome::Unknown;
        self.operations.iter().filter(is_unknown).count()
    }

    /// Checks that the history is well-formed. A malformed history proves nothing, whatever result
    /// a checker gives for it.
    ///
    /// # Errors
    /// A description of the first defect.
    pub fn validate(&self) -> Result<(), String> {
        let mut used_sequences = BTreeSet::new();
        // The sequence number at which each client's latest call ended; `None` if it never did.
        let mut last_end_by_client: BTreeMap<ClientNumber, Option<u64>> = BTreeMap::new();
        let mut previous_start = None;
        for operation in &self.operations {
            let Operation { client, request_id, call, started_at, ended_at, outcome } = operation;
            for moment in std::iter::once(started_at).chain(ended_at) {
                if !used_sequences.insert(moment.sequence) {
                    return Err(format!("two moments have the same sequence number: {operation}"));
                }
            }
            if previous_start.is_some_and(|previous_start| previous_start > started_at.sequence) {
                return Err(format!("the call started before its predecessor: {operation}"));
            }
            previous_start = Some(started_at.sequence);
            if ended_at.is_some_and(|ended_at| ended_at.sequence < started_at.sequence) {
                return Err(format!("the call ended before it started: {operation}"));
            }
            if ended_at.is_none() != (*outcome == Outcome::Unknown) {
                return Err(format!(
                    "a call must have both an end and an outcome, or neither: {operation}"
                ));
            }
            if request_id.is_none() != call.is_read() {
                return Err(format!(
                    "a write needs a request id, and a read has none: {operation}"
                ));
            }
            let previous_end =
                last_end_by_client.insert(*client, ended_at.map(|moment| moment.sequence));
            if previous_end
                .is_some_and(|end| end.is_none_or(|sequence| sequence > started_at.sequence))
            {
                return Err(format!("the client was busy with another call: {operation}"));
            }
        }
        Ok(())
    }
}

/// Records a history while a test runs. Clones append to the same history.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Arc<Mutex<RecorderState>>);

#[derive(Debug, Default)]
struct RecorderState {
    operations: Vec<Operation>,
    moment_count: u64,
}

/// A handle to a call that has started but not ended. It holds the call's index in the history.
#[derive(Debug)]
#[must_use]
pub struct PendingCall(usize);

impl Recorder {
    fn with_state<T>(&self, action: impl FnOnce(&mut RecorderState) -> T) -> T {
        action(&mut self.0.lock())
    }

    /// Records the start of a call. Its outcome is unknown until [`Recorder::end`] is called.
    pub fn begin(
        &self,
        client: ClientNumber,
        request_id: Option<RequestNumber>,
        call: Call,
        at_ms: u64,
    ) -> PendingCall {
        self.with_state(|recording| {
            let started_at = recording.allocate_moment(at_ms);
            let ended_at = None;
            let outcome = Outcome::Unknown;
            recording.operations.push(Operation {
                client,
                request_id,
                call,
                started_at,
                ended_at,
                outcome,
            });
            PendingCall(recording.operations.len() - 1)
        })
    }

    /// Records the end of a call. A call whose outcome is unknown must never be ended.
    ///
    /// # Panics
    /// If `outcome` is [`Outcome::Unknown`].
    pub fn end(&self, pending: PendingCall, outcome: Outcome, at_ms: u64) {
        assert_ne!(outcome, Outcome::Unknown, "a call with an unknown outcome cannot end");
        self.with_state(|recording| {
            let ended_at = recording.allocate_moment(at_ms);
            let PendingCall(operation_index) = pending;
            let operation = &mut recording.operations[operation_index];
            operation.ended_at = Some(ended_at);
            operation.outcome = outcome;
        });
    }

    /// Allocates a moment for an event that is not a call.
    #[must_use]
    pub fn allocate_moment(&self, at_ms: u64) -> Moment {
        self.with_state(|recording| recording.allocate_moment(at_ms))
    }

    /// A copy of the history recorded so far.
    #[must_use]
    pub fn history(&self) -> History {
        self.with_state(|recording| History { operations: recording.operations.clone() })
    }
}

impl RecorderState {
    fn allocate_moment(&mut self, at_ms: u64) -> Moment {
        self.moment_count += 1;
        Moment { sequence: self.moment_count, at_ms }
    }
}
