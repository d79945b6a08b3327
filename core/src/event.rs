//! Events: the facts that `State::apply` produces. They are read by the API's watch streams, by the
//! history database and by the leader.
//!
//! Only the leader acts on events, for example by sending a desired set. All coordinators hash
//! them, so that they detect a divergence.

use crate::command::{Actor, Object, Rejection, Reply};
use crate::provision::BudgetChange;
use crate::watchdog::Culprit;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{
    AllocationId, AttemptNumber, Generation, JobId, LogIndex, NodeId, RequestId, TaskIndex,
    TaskRange,
};
use yard_common::state::{JobState, NodeState, TaskState};

/// A fact that a command produced.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Event {
    /// An object was created, changed or removed, in a way that no other event covers.
    #[n(0)]
    ObjectChanged(#[n(0)] Object),
    /// A job changed state. A new job starts with `Queued`.
    #[n(1)]
    JobStateChanged {
        /// The job.
        #[n(0)]
        job: JobId,
        /// Its new state.
        #[n(1)]
        state: JobState,
    },
    /// Tasks changed state.
    #[n(2)]
    TaskStateChanged {
        /// Their job.
        #[n(0)]
        job: JobId,
        /// The tasks.
        #[n(1)]
        tasks: TaskRange,
        /// Their new state.
        #[n(2)]
        state: TaskState,
        /// The exit cause, if an attempt or the task ended.
        #[n(3)]
        cause: Option<ExitCause>,
    },
    /// A placement was committed: new attempts of these tasks have received an allocation.
    #[n(3)]
    AllocationGranted {
        /// The allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The job of the attempts.
        #[n(1)]
        job: JobId,
        /// The tasks of the attempts.
        #[n(2)]
        tasks: TaskRange,
        /// The number of each of these attempts.
        #[n(3)]
        attempt: AttemptNumber,
    },
    /// Attempts have ended. The attempt journal keeps a record of them.
    #[n(4)]
    AttemptEnded {
        /// The job of the attempts.
        #[n(0)]
        job: JobId,
        /// The tasks of the attempts.
        #[n(1)]
        tasks: TaskRange,
        /// The number of each of these attempts.
        #[n(2)]
        attempt: AttemptNumber,
        /// The exit cause.
        #[n(3)]
        cause: ExitCause,
        /// The allocation on which they ran.
        #[n(4)]
        allocation: AllocationId,
    },
    /// An allocation was released. Its resources are free, except on a node that has not yet
    /// reported its processes as reaped.
    #[n(5)]
    AllocationReleased(#[n(0)] AllocationId),
    /// A node changed state.
    #[n(6)]
    NodeStateChanged {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// Its new state.
        #[n(1)]
        state: NodeState,
    },
    /// The desired set of a node has a new generation, which the leader must send.
    #[n(7)]
    DesiredSetChanged {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// The new generation.
        #[n(1)]
        generation: Generation,
    },
    /// A finished job was removed from the state. It remains in the history database.
    #[n(8)]
    JobArchived(#[n(0)] JobId),
    /// A stall or hang of an attempt has begun or ended, or its culprit has become known.
    #[n(9)]
    StallChanged {
        /// The attempt's job.
        #[n(0)]
        job: JobId,
        /// The attempt's task.
        #[n(1)]
        task: TaskIndex,
        /// The attempt's number.
        #[n(2)]
        attempt: AttemptNumber,
        /// When the stall or hang began, in cluster time; `None` if it has ended.
        #[n(3)]
        stalled_since_ms: Option<u64>,
        /// The rank that the others wait for, if it is known.
        #[n(4)]
        culprit: Option<Box<Culprit>>,
    },
    /// An attempt's assignments on a node have ended without a report from that node.
    #[n(10)]
    AssignmentsLost {
        /// The allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The node.
        #[n(1)]
        node: NodeId,
    },
    /// A task has a new last checkpoint.
    #[n(11)]
    CheckpointRecorded {
        /// The task's job.
        #[n(0)]
        job: JobId,
        /// The task.
        #[n(1)]
        task: TaskIndex,
        /// The attempt that reported it.
        #[n(2)]
        attempt: AttemptNumber,
        /// The job's training step.
        #[n(3)]
        step: u64,
    },
    /// These nodes of a new placement are spares, and run nothing.
    #[n(12)]
    SparesAllocated {
        /// The allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The index of the spares' group among the groups of the gang.
        #[n(1)]
        group_index: u8,
        /// The nodes.
        #[n(2)]
        nodes: Vec<NodeId>,
    },
    /// A budget's spending has moved it to another `BudgetLevel`, such as `Warning` or `Exhausted`.
    #[n(13)]
    BudgetLevelChanged(#[n(0)] BudgetChange),
}

/// The audit record of a command: who issued it, when, and with which outcome.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AuditRecord {
    /// Position in the log.
    #[n(0)]
    pub index: LogIndex,
    /// The caller.
    #[n(1)]
    pub actor: Actor,
    /// The request id.
    #[n(2)]
    pub request_id: Option<RequestId>,
    /// When the command was proposed, as Unix time in milliseconds.
    #[n(3)]
    pub wall_ms: u64,
    /// The category of the command; see [`crate::command::Command::audit_category`]. The command
    /// itself is omitted, since it may be confidential.
    #[n(4)]
    pub category: String,
    /// The reply or the rejection.
    #[n(5)]
    pub outcome: Result<Reply, Rejection>,
}

/// The result of applying one command.
#[must_use]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The reply to the caller.
    pub reply: Result<Reply, Rejection>,
    /// The events that the command produced, in order.
    pub events: Vec<Event>,
    /// The audit record.
    pub audit: AuditRecord,
}
