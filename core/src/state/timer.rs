//! Timers of the state machine.
//!
//! The leader proposes a `Tick` command when the first timer is due. Every other command also fires
//! the due timers first, so a late tick cannot let a command overtake them. A timer that is no
//! longer needed does nothing when it fires.

use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, JobId, MachineId, NodeId, PoolId, TaskId, TaskIndex, TokenId};

/// The kinds of timers. Each variant describes what happens when its timer is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Timer {
    /// A job's `not_before` time is reached.
    #[n(0)]
    NotBefore(#[n(0)] JobId),
    /// The backoff of a range of a job's tasks expires, which also ends their wait for a diagnosis.
    /// The index is that of the range's first task.
    #[n(1)]
    Backoff(#[n(0)] JobId, #[n(1)] TaskIndex),
    /// An allocation has not become ready in time, or has reached its time limit.
    #[n(2)]
    Deadline(#[n(0)] AllocationId),
    /// A drain begins, or reaches its deadline.
    #[n(3)]
    Drain(#[n(0)] NodeId),
    /// A maintenance window ends.
    #[n(4)]
    Maintenance(#[n(0)] NodeId),
    /// A token expires.
    #[n(5)]
    Token(#[n(0)] TokenId),
    /// A dependency of this job has finished, so the job's dependencies are checked again.
    #[n(6)]
    Dependency(#[n(0)] JobId),
    /// A lost node has been unreachable for as long as jobs with `tolerant` isolation allow, so
    /// their attempts stop waiting for it.
    #[n(7)]
    TolerantIsolationLimit(#[n(0)] NodeId),
    /// A cordoned node is asked to run a health check.
    #[n(8)]
    HealthCheck(#[n(0)] NodeId),
    /// An attempt has been stalled (its ranks have shown no activity) for longer than its job
    /// allows.
    #[n(9)]
    Stall(#[n(0)] AllocationId),
    /// One task has been at the front of a chain for too long, while others wait behind it.
    #[n(10)]
    SlowChainTask(#[n(0)] AllocationId),
    /// Expired records of missing paths, which jobs did not find on a node, are removed.
    #[n(11)]
    MissingPaths,
    /// A stop's wait for a checkpoint expires.
    #[n(12)]
    Checkpoint(#[n(0)] AllocationId),
    /// The drain for a cloud's notice begins, the announced event begins, or the notice expires.
    #[n(13)]
    Notice(#[n(0)] NodeId),
    /// A gang's repair reaches one of its deadlines: it stops waiting for the surviving nodes to
    /// reap the failed attempt's processes, it allows a smaller gang, or it expires.
    #[n(14)]
    Repair(#[n(0)] TaskId),
    /// A drained machine has waited too long to be removed from the set of arbiters, and may now be
    /// deleted anyway.
    #[n(15)]
    ArbiterRemovalTimeout(#[n(0)] MachineId),
    /// The resources that one machine of a pool has reported for its shape are discarded, because
    /// no second machine has confirmed them.
    #[n(16)]
    ShapeMeasurementExpiry(#[n(0)] PoolId),
    /// A reservation of nodes for a workspace starts or expires, or an attempt must be stopped to
    /// clear such a node. This timer also has a second use: it fires when the resources that a
    /// preemption has freed are no longer kept for the preempting job.
    #[n(17)]
    ReservationReview,
    /// The costs of machines are recorded. The budgets of pools and workspaces, and each pool's
    /// wasted machine time, are checked.
    #[n(18)]
    SpendingReview,
    /// The ranks of an allocation on a lost node are frozen by now.
    #[n(19)]
    RanksFrozen(#[n(0)] AllocationId),
    /// The stored outputs or checkpoints of a finished job expire.
    #[n(20)]
    Expiry(#[n(0)] JobId),
    /// A replica of one of a task's managed checkpoints becomes late.
    #[n(21)]
    LateReplica(#[n(0)] TaskId),
}

/// The timers that are set, ordered by the cluster time at which they are due.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Timers {
    #[n(0)]
    by_time: OrderedMap<(u64, Timer), ()>,
}

impl Timers {
    /// When the next timer is due.
    #[must_use]
    pub fn next_due_at_ms(&self) -> Option<u64> {
        self.by_time.first().map(|((at_ms, _), ())| *at_ms)
    }

    /// Whether this timer is set for this time.
    #[must_use]
    pub fn contains(&self, at_ms: u64, timer: Timer) -> bool {
        self.by_time.contains(&(at_ms, timer))
    }

    /// All timers in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Timer)> {
        self.by_time.iter().map(|((at_ms, timer), ())| (*at_ms, *timer))
    }

    /// Number of timers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_time.len()
    }

    /// Whether no timer is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_time.is_empty()
    }

    /// Sets a timer.
    pub(crate) fn set(&mut self, at_ms: u64, timer: Timer) {
        self.by_time.insert((at_ms, timer), ());
    }

    /// Cancels a timer.
    pub(crate) fn cancel(&mut self, at_ms: u64, timer: Timer) {
        self.by_time.remove(&(at_ms, timer));
    }

    /// Removes and returns the next timer that is due.
    pub(crate) fn pop_due(&mut self, now_ms: u64) -> Option<Timer> {
        let (&(at_ms, timer), ()) = self.by_time.first()?;
        if at_ms > now_ms {
            return None;
        }
        self.by_time.remove(&(at_ms, timer));
        Some(timer)
    }
}
