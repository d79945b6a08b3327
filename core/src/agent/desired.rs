//! The desired state of one node: the whole set of its assignments, with a fence.

use super::chain::Chain;
use super::interface::LeaseDeadlines;
use super::progress::Permit;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fmt;
use thiserror::Error;
use yard_common::ExitCause;
use yard_common::format_duration;
use yard_common::id::{AllocationId, Generation, Incarnation, JobId, LeaseId};
use yard_common::limits::{CHAIN_TASKS_MAX, DURATION_MS_MAX, NODE_ASSIGNMENTS_MAX};

/// The version of a desired set. `State::apply` assigns it, and it only increases, even across
/// restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Fence {
    /// The incarnation of the cluster.
    #[n(0)]
    pub incarnation: Incarnation,
    /// The version within that incarnation.
    #[n(1)]
    pub generation: Generation,
}

impl Fence {
    /// Lower than the fence of any desired set.
    pub const NONE: Fence = Fence { incarnation: Incarnation(0), generation: Generation(0) };
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{}-g{}", self.incarnation, self.generation)
    }
}

/// All assignments that one node must hold. An assignment that is not in the set is released:
/// nothing of it may remain on the node.
///
/// The leader keeps an assignment in the set, as `Stop` if necessary, until it has received the
/// `Reaped` report. An agent sends that report for every assignment that it has received, even if
/// the assignment was already `Stop` on arrival. It cannot report an assignment that it never
/// received.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DesiredSet {
    /// The version of the set. The agent ignores a set whose fence is not above that of the last
    /// set that it accepted.
    #[n(0)]
    pub fence: Fence,
    /// The node's lease when the set was created. Ranks start only under this lease, so a set from
    /// before the node was marked `Lost` starts nothing after the node returns.
    #[n(1)]
    pub lease: LeaseId,
    /// The assignments, each id once.
    #[n(2)]
    pub assignments: Vec<DesiredAssignment>,
    /// The number of the last health check requested of the node; 0 if there was none.
    #[n(3)]
    #[cbor(default)]
    pub health_check_number: u32,
}

/// Identifies the part of an allocation that one group runs on one node. A *group* is a role of the
/// job file; a job without roles has one group. Displays as `57` for the first group of allocation
/// 57, and as `57/1` for the second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct AssignmentId {
    /// The allocation that the assignment belongs to. Allocation ids are never reused, even after a
    /// restore.
    #[n(0)]
    pub allocation: AllocationId,
    /// The index of the group in the job.
    #[n(1)]
    pub group_index: u8,
}

impl fmt::Display for AssignmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group_index {
            0 => self.allocation.fmt(f),
            group => write!(f, "{}/{group}", self.allocation),
        }
    }
}

/// One assignment of a desired set.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DesiredAssignment {
    /// The id of the assignment.
    #[n(0)]
    pub id: AssignmentId,
    /// The job whose tasks run.
    #[n(1)]
    pub job: JobId,
    /// The tasks that run in turn. The chain is the same in every set that has the assignment.
    #[n(2)]
    pub chain: Chain,
    /// The number of tasks of the chain that have started or may still start. A later set may lower
    /// it, which *recalls* the unstarted tasks beyond it: they return to the queue. A recall is
    /// final.
    #[n(3)]
    pub startable_task_count: u32,
    /// The phase that the assignment must reach.
    #[n(4)]
    pub phase: DesiredPhase,
    /// Selects the deadline at which the assignment's processes are killed if the node is
    /// partitioned.
    #[n(5)]
    pub isolation: Isolation,
    /// The time limit of each task. The node enforces it by its own clock, so it also holds during
    /// an outage of the coordinators. `None` if there is no limit, or if only the coordinators
    /// enforce it.
    #[n(6)]
    pub time_limit_ms: Option<u64>,
    /// A job file may request a longer lease than the node's, with the key `isolation.lease`. This
    /// is the difference, which postpones the kill deadline; `None` if the job's is not longer.
    #[n(7)]
    pub lease_excess_ms: Option<u64>,
    /// Set during a stop to request a checkpoint from the ranks. The stop signal is then delayed
    /// until a set arrives without this field, but for at most this many milliseconds. The grace
    /// period starts with the signal.
    #[n(8)]
    pub checkpoint_timeout_ms: Option<u64>,
    /// The cluster's permission for a trial or a batch worker to continue.
    #[n(9)]
    pub permit: Option<Box<Permit>>,
}

/// How long an attempt keeps running while its node is partitioned. The agent computes the
/// deadlines when it renews the node's lease; see [`LeaseDeadlines`](super::LeaseDeadlines).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum Isolation {
    /// Until the lease expires, and no longer.
    #[n(0)]
    Strict,
    /// For the fence time after the last renewal. The node's arbiters extend that deadline during
    /// an outage of the whole control plane, so that the outage affects no job.
    #[n(1)]
    Fenced,
    /// For hours. This is meant for jobs that cannot be restarted elsewhere.
    #[n(2)]
    Tolerant,
}

/// The phase that an assignment must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DesiredPhase {
    /// Prepare, report `Ready`, and wait for the rest of the gang.
    #[n(0)]
    Prepare,
    /// The gang is ready: start the ranks.
    #[n(1)]
    Start,
    /// There is no gang to wait for: prepare, and start immediately.
    #[n(2)]
    Run,
    /// Send the stop signal, and kill the ranks after the grace period. Recalls unstarted tasks.
    #[n(3)]
    Stop {
        /// The exit cause of every task that exits after the signal.
        #[n(0)]
        cause: ExitCause,
        /// The time between the signal and the kill, in milliseconds. A later set can move the kill
        /// earlier, but not later.
        #[n(1)]
        grace_ms: u64,
    },
}

/// A limit that a desired set violates. Such a set is rejected before the automaton sees it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DesiredSetError {
    /// Too many assignments.
    #[error(
        "assignments: {count} in set {fence}, at most {NODE_ASSIGNMENTS_MAX}; place fewer there"
    )]
    TooManyAssignments {
        /// The fence of the set.
        fence: Fence,
        /// The number of assignments.
        count: usize,
    },
    /// An assignment id is listed twice.
    #[error("assignments: {0} is listed twice; merge the entries")]
    DuplicateAssignment(AssignmentId),
    /// A chain has no tasks or too many, or one of its task ranges is empty.
    #[error("chain: assignment {id} has {task_count} tasks; give 1 to {CHAIN_TASKS_MAX}")]
    ChainLength {
        /// The assignment.
        id: AssignmentId,
        /// The number of tasks.
        task_count: u32,
    },
    /// `startable_task_count` exceeds the length of the chain. The error message calls that field
    /// `keep`.
    #[error(
        "keep: {startable_tasks} for assignment {id}; give at most the length of its chain, \
         {chain_len}"
    )]
    TooManyStartableTasks {
        /// The assignment.
        id: AssignmentId,
        /// The number of startable tasks.
        startable_tasks: u32,
        /// The length of the chain.
        chain_len: u32,
    },
    /// A duration exceeds the limit.
    #[error(
        "{field}: {} for assignment {id}; give at most {}",
        format_duration(*.duration_ms),
        format_duration(DURATION_MS_MAX)
    )]
    DurationTooLong {
        /// The name of the field.
        field: &'static str,
        /// The assignment.
        id: AssignmentId,
        /// The duration, in milliseconds.
        duration_ms: u64,
    },
}

impl DesiredSet {
    /// Checks the limits. The code that decodes a set must call this before it passes the set to
    /// the automaton.
    ///
    /// # Errors
    /// The first limit that is violated.
    pub fn validate(&self) -> Result<(), DesiredSetError> {
        if self.assignments.len() > NODE_ASSIGNMENTS_MAX {
            let count = self.assignments.len();
            return Err(DesiredSetError::TooManyAssignments { fence: self.fence, count });
        }
        let mut seen_ids = BTreeSet::new();
        for assignment in &self.assignments {
            if !seen_ids.insert(assignment.id) {
                return Err(DesiredSetError::DuplicateAssignment(assignment.id));
            }
            assignment.validate()?;
        }
        Ok(())
    }
}

impl DesiredAssignment {
    /// The time on the boot clock by which the assignment's processes must be dead if the lease is
    /// not renewed.
    #[must_use]
    pub fn lease_kill_at_ms(&self, lease: &LeaseDeadlines) -> u64 {
        lease.kill_at_ms(self.isolation, self.lease_excess_ms.unwrap_or(0))
    }

    fn validate(&self) -> Result<(), DesiredSetError> {
        let id = self.id;
        let chain_len = self.chain.len();
        if chain_len == 0
            || chain_len > CHAIN_TASKS_MAX
            || self.chain.0.iter().any(|link| link.tasks.len == 0)
        {
            return Err(DesiredSetError::ChainLength { id, task_count: chain_len });
        }
        if self.startable_task_count > chain_len {
            return Err(DesiredSetError::TooManyStartableTasks {
                id,
                startable_tasks: self.startable_task_count,
                chain_len,
            });
        }
        if let Some(timeout_ms) =
            self.checkpoint_timeout_ms.filter(|timeout_ms| *timeout_ms > DURATION_MS_MAX)
        {
            return Err(DesiredSetError::DurationTooLong {
                // The error message's name for `checkpoint_timeout_ms`.
                field: "checkpoint_ms",
                id,
                duration_ms: timeout_ms,
            });
        }
        match self.phase {
            DesiredPhase::Stop { grace_ms, .. } if grace_ms > DURATION_MS_MAX => {
                Err(DesiredSetError::DurationTooLong {
                    field: "grace_ms",
                    id,
                    duration_ms: grace_ms,
                })
            }
            DesiredPhase::Prepare
            | DesiredPhase::Start
            | DesiredPhase::Run
            | DesiredPhase::Stop { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AttemptNumber, TaskRange};

    fn desired_set(assignment_count: u64) -> DesiredSet {
        let assignment = |allocation_number| DesiredAssignment {
            id: AssignmentId { allocation: AllocationId(allocation_number), group_index: 0 },
            job: JobId(1),
            chain: Chain::of_one_task(0, AttemptNumber(1)),
            startable_task_count: 1,
            phase: DesiredPhase::Run,
            isolation: Isolation::Fenced,
            time_limit_ms: None,
            lease_excess_ms: None,
            checkpoint_timeout_ms: None,
            permit: None,
        };
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(9) };
        let assignments = (0..assignment_count).map(assignment).collect();
        DesiredSet { fence, lease: LeaseId(1), assignments, health_check_number: 0 }
    }

    #[test]
    fn a_set_within_the_limits_is_valid_and_round_trips() {
        let desired = desired_set(NODE_ASSIGNMENTS_MAX as u64);
        desired.validate().unwrap();
        let bytes = minicbor::to_vec(&desired).unwrap();
        assert_eq!(minicbor::decode::<DesiredSet>(&bytes).unwrap(), desired);
    }

    #[test]
    fn error_messages_name_the_field_the_value_and_the_fix() {
        let error_text = |desired: &DesiredSet| desired.validate().unwrap_err().to_string();
        assert_eq!(
            error_text(&desired_set(1_025)),
            "assignments: 1025 in set i1-g9, at most 1024; place fewer there"
        );
        let mut duplicate = desired_set(2);
        duplicate.assignments[1].id = duplicate.assignments[0].id;
        assert_eq!(error_text(&duplicate), "assignments: 0 is listed twice; merge the entries");
        let mut empty_chain = desired_set(1);
        empty_chain.assignments[0].chain = Chain::default();
        assert_eq!(error_text(&empty_chain), "chain: assignment 0 has 0 tasks; give 1 to 256");
        let mut empty_link = desired_set(1);
        empty_link.assignments[0].chain.0[0].tasks = TaskRange { first: 0, len: 0 };
        assert!(empty_link.validate().is_err());
        let mut too_many_startable = desired_set(1);
        too_many_startable.assignments[0].startable_task_count = 2;
        assert_eq!(
            error_text(&too_many_startable),
            "keep: 2 for assignment 0; give at most the length of its chain, 1"
        );
        let mut long_grace = desired_set(1);
        long_grace.assignments[0].id.group_index = 2;
        long_grace.assignments[0].phase =
            DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: u64::MAX };
        assert!(
            error_text(&long_grace)
                .starts_with("grace_ms: 213503982334d14h25m51s615ms for assignment 0/2;")
        );
    }

    #[test]
    fn a_new_incarnation_is_above_every_generation_of_the_old() {
        let old_fence = Fence { incarnation: Incarnation(1), generation: Generation(u64::MAX) };
        let new_fence = Fence { incarnation: Incarnation(2), generation: Generation(1) };
        assert!(Fence::NONE < old_fence && old_fence < new_fence);
    }
}
