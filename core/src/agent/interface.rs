//! The interface between the agent's automaton and its **driver**, the code that performs the I/O:
//! inputs, actions and observed shims.
//!
//! The contract of the driver:
//! 1. It performs the actions of a list in order. A `WriteAndFlush` is on disk before any later
//!    action is performed. The driver may crash between any two actions; when it restarts, it calls
//!    `AgentAutomaton::recover`.
//! 2. Actions on shims are idempotent.
//! 3. A shim durably records each task before it starts it, and each wait status before it reaps
//!    the process. It starts the next task of its chain only before the lease expires
//!    (`expires_at_ms`). At the deadline for the assignment's [`Isolation`], the shim itself
//!    kills any ranks that still run.
//! 4. The events of one shim arrive in the order in which they happened. Duplicates are allowed.
//! 5. When the driver starts, it inspects the existing shims ([`ObservedShim`]). Before it inspects
//!    a shim, it waits until no action of an earlier agent process can still reach that shim.

use super::checkpoint::CheckpointReport;
use super::desired::{AssignmentId, DesiredSet, Isolation};
use super::persistent_state::StateChange;
use super::progress::Progress;
use super::report::Report;
use crate::limits::{FREEZE_AFTER_MS, TOLERANT_ISOLATION_TIMEOUT_MS};
use crate::mutant;
use crate::stall::StallReport;
use yard_common::ExitCause;
use yard_common::id::{LeaseId, Sequence};

/// An input of the automaton.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A desired set from the leader, which has passed `DesiredSet::validate`.
    Desired(DesiredSet),
    /// An event from a shim.
    Shim(AssignmentId, ShimEvent),
    /// New lease deadlines: a majority of the coordinators acknowledged a renewal, or a maintenance
    /// window was committed.
    Lease(LeaseDeadlines),
    /// A control stream to the leader has opened. The field is the sequence number of the last
    /// report that the leader has committed; later reports are resent. Before its first connection,
    /// the agent neither prepares nor starts anything.
    Connected(Sequence),
    /// The leader has committed every report up to this sequence number.
    Acknowledged(Sequence),
    /// A requested timer has fired.
    Tick,
    /// A GPU that the assignment holds has failed.
    GpuFault {
        /// The assignment.
        id: AssignmentId,
        /// The GPU driver's XID error code.
        xid: u32,
        /// Whether the fault kills the running task. A fault that is not fatal becomes the exit
        /// cause only if the task fails.
        is_fatal: bool,
    },
    /// The job has reported a checkpoint. This precedes the exit of the task, and may repeat.
    Checkpoint(AssignmentId, CheckpointReport),
    /// The job has reported progress in writing a checkpoint.
    CheckpointProgress(AssignmentId),
    /// No process of the assignment remains, but its data is still being saved.
    /// [`ShimEvent::Reaped`] follows when that has finished.
    Saving(AssignmentId),
    /// Some of the assignment's data could not be saved. This precedes [`ShimEvent::Reaped`].
    WritesLost(AssignmentId),
    /// The assignment's data is saved, and its outputs have waited a while for a second copy. This
    /// follows [`Input::Saving`], and precedes [`ShimEvent::Reaped`].
    AwaitsCopy(AssignmentId),
    /// See [`super::ReportKind::TasksSaved`].
    TasksSaved(AssignmentId, u32),
    /// The assignment exceeds its disk limit, and must be killed.
    DiskLimitExceeded(AssignmentId),
    /// The ranks of an assignment have stalled or resumed.
    Stall {
        /// The assignment.
        id: AssignmentId,
        /// The position of the task in the chain.
        position: u32,
        /// Whether the ranks are stalled or active now.
        report: StallReport,
    },
    /// A trial or a batch worker has made progress.
    Progress(AssignmentId, Progress),
}

/// The deadlines of the node's lease, by the boot clock, which counts from the node's boot. A
/// deadline has passed once the clock has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseDeadlines {
    /// The lease that is being renewed.
    pub id: LeaseId,
    /// When the lease itself expires. From then on no task starts, and ranks with `strict`
    /// isolation must be dead.
    pub expires_at_ms: u64,
    /// When the node kills its `fenced` ranks.
    pub fenced_until_ms: u64,
    /// When the node kills its `tolerant` ranks.
    pub tolerant_until_ms: u64,
    /// The end of the node's committed maintenance window; 0 without one. Nothing is killed before
    /// then, since the coordinators have promised not to mark the node `Lost`.
    pub maintenance_until_ms: u64,
    /// The longest grace period between the stop signal and a kill at one of these deadlines.
    pub grace_ms_max: u64,
}

impl LeaseDeadlines {
    /// Merges these newly received deadlines with the previous ones:
    ///
    /// - The expiry of the lease never becomes earlier within one boot.
    /// - A newer renewal may move the `fenced` and `tolerant` deadlines earlier. For example, the
    ///   default fence time becomes shorter when a cluster grows from one coordinator to several.
    /// - An older renewal, which arrives out of order, never moves them earlier.
    #[must_use]
    pub fn merged_with(self, previous: LeaseDeadlines) -> LeaseDeadlines {
        let is_newer = self.expires_at_ms >= previous.expires_at_ms;
        let merge_kill_deadline = |new_at_ms: u64, previous_at_ms: u64| {
            if is_newer { new_at_ms } else { new_at_ms.max(previous_at_ms) }
        };
        LeaseDeadlines {
            id: self.id.max(previous.id),
            expires_at_ms: self.expires_at_ms.max(previous.expires_at_ms),
            fenced_until_ms: merge_kill_deadline(self.fenced_until_ms, previous.fenced_until_ms),
            tolerant_until_ms: merge_kill_deadline(
                self.tolerant_until_ms,
                previous.tolerant_until_ms,
            ),
            maintenance_until_ms: self.maintenance_until_ms.max(previous.maintenance_until_ms),
            grace_ms_max: self.grace_ms_max,
        }
    }

    /// When processes with this isolation must be dead. `lease_excess_ms` is how much longer their
    /// job's lease is than the node's.
    #[must_use]
    pub fn kill_at_ms(&self, isolation: Isolation, lease_excess_ms: u64) -> u64 {
        let base_deadline_ms = match isolation {
            Isolation::Strict => self.expires_at_ms,
            Isolation::Fenced => self.fenced_until_ms,
            Isolation::Tolerant => self.tolerant_until_ms,
        };
        base_deadline_ms.saturating_add(lease_excess_ms).max(self.maintenance_until_ms)
    }

    /// When the processes with this isolation are frozen, so that they cannot write while their
    /// successor runs; `None` if they never are. They resume if this deadline is postponed.
    #[must_use]
    pub fn freeze_at_ms(&self, isolation: Isolation, lease_excess_ms: u64) -> Option<u64> {
        // The `tolerant` deadline has a fixed distance from the last renewal or won poll.
        let confirmed_at_ms = self.tolerant_until_ms.saturating_sub(TOLERANT_ISOLATION_TIMEOUT_MS);
        let trusted_until_ms =
            self.expires_at_ms.saturating_add(lease_excess_ms).max(confirmed_at_ms);
        let is_frozen = isolation == Isolation::Fenced && !mutant!("partitioned_ranks_not_frozen");
        is_frozen.then(|| {
            trusted_until_ms.saturating_add(FREEZE_AFTER_MS).max(self.maintenance_until_ms)
        })
    }

    /// When the processes with this isolation get their stop signal, given the job's `grace_ms`.
    /// The signal never comes before the node's lease expires. So `strict` ranks get a grace period
    /// only if their job's lease is longer than the node's. That grace period is at most a quarter
    /// of the difference, `lease_excess_ms`.
    #[must_use]
    pub fn signal_at_ms(&self, isolation: Isolation, lease_excess_ms: u64, grace_ms: u64) -> u64 {
        let grace_limit_ms = match isolation {
            Isolation::Strict => self.grace_ms_max.min(lease_excess_ms / 4),
            Isolation::Fenced | Isolation::Tolerant => self.grace_ms_max,
        };
        let deadline_ms = self.kill_at_ms(isolation, lease_excess_ms);
        deadline_ms.saturating_sub(grace_ms.min(grace_limit_ms)).max(self.expires_at_ms)
    }
}

/// An event that a shim sends to its agent. Task counts and positions are from the start of the
/// chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShimEvent {
    /// Preparation has finished: the code, the mounts and the image are in place, and the checks
    /// have passed.
    Prepared,
    /// The shim failed with this cause before any rank started.
    Failed(ExitCause),
    /// This many tasks have started, including those that have exited.
    Started(u32),
    /// Consecutive tasks have exited.
    Exited {
        /// The position of the first of these tasks.
        first_position: u32,
        /// How each task exited, in order.
        exits: Vec<ObservedExit>,
    },
    /// The chain is truncated: only this many tasks have started or may still start.
    Truncated(u32),
    /// The shim has died, leaving its cgroup unsupervised.
    Died {
        /// The number of tasks that may have started, according to the shim's record. The whole
        /// chain if the record is unreadable.
        started_count: u32,
    },
    /// No process of the assignment remains. This is the shim's last event.
    Reaped,
}

/// How one task of a chain exited on this node, as its shim observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedExit {
    /// The wait status of the rank that caused the failure, or success if every rank succeeded.
    pub cause: ExitCause,
    /// Whether the task exited after the stop signal or the kill. Such a task gets the cause of the
    /// stop, even if it saved its work and exited with 0.
    pub was_stopped: bool,
    /// The local rank that caused the failure, if any.
    pub rank: Option<u32>,
}

/// An action that the driver performs, in the order of the returned list.
#[must_use]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write these changes to disk atomically. Always the first action of its list.
    WriteAndFlush(Vec<StateChange>),
    /// Like `WriteAndFlush`, but without a flush. The changes survive an agent crash, and are
    /// flushed with the next `WriteAndFlush` at the latest; a power loss may discard them.
    WriteUnflushed(Vec<StateChange>),
    /// Create the shim, which then prepares the assignment.
    Prepare(AssignmentId),
    /// Run the first `len` tasks of the chain in turn, once prepared.
    Start {
        /// The assignment.
        id: AssignmentId,
        /// The number of tasks to run.
        len: u32,
    },
    /// Start no task at position `len` or beyond. The shim answers with `Truncated`.
    Truncate {
        /// The assignment.
        id: AssignmentId,
        /// The number of tasks that remain in the chain.
        len: u32,
    },
    /// Send the stop signal to the ranks, and start no further task. The shim answers with
    /// `Truncated`.
    SignalStop(AssignmentId),
    /// Kill every process, start no further task, and answer `Reaped` when none remains, even if
    /// there is no shim.
    Kill(AssignmentId),
    /// Remove everything that the assignment has left on the node, including the shim's records.
    Release(AssignmentId),
    /// Send the report if connected.
    Send(Report),
    /// Deliver a `Tick` at this time on the boot clock, or immediately if it has passed.
    SetTimer(u64),
    /// The persistent state is stale: the leader has committed reports up to this sequence number,
    /// which the state lacks. The state may list work that finished long ago, and omit work that is
    /// running.
    ///
    /// Stop this agent and everything that runs on the node. Report the node to the leader as
    /// rebooted, which ends every attempt on it. Then restart from
    /// [`PersistentState::new`](super::PersistentState::new), with this sequence number as
    /// `last_sequence`. Always the only action of its list.
    ResetState(Sequence),
}

/// The state of a shim when the agent starts, according to its records and its cgroup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedShim {
    /// The assignment.
    pub id: AssignmentId,
    /// Whether the shim's process is running.
    pub is_alive: bool,
    /// Whether the shim has finished preparing.
    pub is_prepared: bool,
    /// Whether the shim has received `Action::Start`.
    pub has_received_start: bool,
    /// The number of tasks that have started, or may have if the shim's record is unreadable.
    pub started_count: u32,
    /// The number of tasks that have started or may still start. Valid only if
    /// `has_received_start`.
    pub startable_count: u32,
    /// How each task exited, from the first position on.
    pub exits: Vec<ObservedExit>,
    /// The cause, if the shim failed before any rank started.
    pub failure: Option<ExitCause>,
    /// The last checkpoint that its job has reported.
    pub checkpoint: Option<CheckpointReport>,
    /// The last progress of a trial or a batch worker.
    pub progress: Option<Progress>,
}
