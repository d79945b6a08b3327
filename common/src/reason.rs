//! Pending reasons: why a task waits. There are no reasons other than these, and users see their
//! variant names.

use minicbor::{Decode, Encode};
use std::fmt;

/// Why a task is not running yet. If several reasons apply, one is reported: a reason in the job
/// itself takes precedence over a limit, and a limit over a lack of nodes. The order of the
/// variants is not their precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum PendingReason {
    /// No suitable set of nodes is free, and no task with higher precedence waits for those nodes.
    #[n(0)]
    Resources,
    /// The nodes that the task could use are kept free for a task with higher precedence.
    #[n(1)]
    Priority,
    /// A limit of the job's queue is reached.
    #[n(2)]
    QueueLimit,
    /// A limit of the job's owner is reached.
    #[n(3)]
    OwnerLimit,
    /// A limit of the job's workspace is reached.
    #[n(4)]
    WorkspaceLimit,
    /// The job's queue is configured not to start jobs.
    #[n(5)]
    QueueClosed,
    /// The job's owner or an operator has put the job on hold (`yard hold`). This is unrelated to
    /// the scheduler's holds on nodes.
    #[n(6)]
    Held,
    /// The job's owner or an operator has suspended the job.
    #[n(7)]
    Suspended,
    /// The job waits for another job to finish.
    #[n(8)]
    Dependency,
    /// The job's `not_before` is in the future.
    #[n(9)]
    NotBefore,
    /// The task waits for the delay before its next attempt.
    #[n(10)]
    Backoff,
    /// The array already runs its maximum number of concurrent tasks.
    #[n(11)]
    ArrayThrottle,
    /// Enough resources exist, but some are allocated to attempts that may still be running: their
    /// node is unreachable, or their processes have not been reaped.
    #[n(12)]
    NodesInDoubt,
    /// The nodes that the task could use will be drained before it would finish.
    #[n(13)]
    PlannedDrain,
    /// No set of the cluster's current nodes could ever run the task.
    #[n(14)]
    Unsatisfiable,
}

impl fmt::Display for PendingReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
