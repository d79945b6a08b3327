//! The scheduler's decisions, as a command. Apply checks every part again.

use crate::sharing::{PolicyDecisions, Preemption, Promise};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex, TaskRange};

/// The result of one scheduling round. Apply skips each part that no longer fits the state, and
/// carries out the others.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Plan {
    /// The attempts to start.
    #[n(0)]
    pub placements: Vec<Placement>,
    /// The attempts to stop.
    #[n(1)]
    pub stops: Vec<AttemptStop>,
    /// The scheduler always leaves this list empty, and uses `promises` instead. The field is part
    /// of the log format: apply replaces `State::scheduler_holds` with it.
    #[n(2)]
    pub holds: Vec<SchedulerHold>,
    /// Additional nodes for running attempts; `None` if there are none.
    #[n(3)]
    pub node_additions: Option<Vec<NodeAddition>>,
    /// The decisions of queue policies; `None` if there are none. A policy may preempt attempts,
    /// switch a job to an alternative resource request (`any_of`), or promote a job that has waited
    /// long.
    #[n(4)]
    pub policy_decisions: Option<Box<PolicyDecisions>>,
    /// The promised holds that replace the stored ones; `None` if those are unchanged.
    #[n(5)]
    pub promises: Option<Vec<Promise>>,
}

impl Plan {
    /// The preemptions that the plan starts.
    #[must_use]
    pub fn preemptions(&self) -> &[Preemption] {
        self.policy_decisions.as_ref().map_or(&[], |decisions| &decisions.preemptions)
    }

    /// Whether there is nothing to commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.placements.is_empty()
            && self.stops.is_empty()
            && self.holds.is_empty()
            && self.node_additions.is_none()
            && self.policy_decisions.is_none()
            && self.promises.is_none()
    }
}

/// One attempt, or one chain of attempts, to start.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Placement {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// One task, or several for a chain. All must be queued.
    #[n(1)]
    pub tasks: Vec<TaskRange>,
    /// The chosen nodes, sorted by group (one group per role of the job). The first node of the
    /// first group runs rank 0. Spares come last in their group.
    #[n(2)]
    pub assignments: Vec<AssignmentChoice>,
}

/// The node and the GPUs that the scheduler chose for one assignment. Its CPU, memory and disk
/// follow from the job's resource request and the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AssignmentChoice {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The index of the assignment's group in the job's resource request.
    #[n(1)]
    pub group_index: u8,
    /// The chosen GPUs.
    #[n(2)]
    pub gpus: GpuGrant,
}

/// Additional spares for a running attempt. If the attempt then has more spares than its job
/// requests, it stops so that the gang can grow onto them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeAddition {
    /// The attempt's allocation.
    #[n(0)]
    pub allocation: AllocationId,
    /// The chosen nodes, sorted by id.
    #[n(1)]
    pub assignments: Vec<AssignmentChoice>,
}

/// A decision to stop an attempt, for a preemption or a resize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AttemptStop {
    /// The attempt's allocation.
    #[n(0)]
    pub allocation: AllocationId,
    /// `Preempted`, or `Resized`.
    #[n(1)]
    pub cause: ExitCause,
}

/// Nodes that are set aside for a waiting task. The scheduler creates none; see [`Plan::holds`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SchedulerHold {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The task.
    #[n(1)]
    pub task: TaskIndex,
    /// The held nodes.
    #[n(2)]
    pub nodes: Vec<NodeId>,
    /// When the hold takes effect, in cluster time.
    #[n(3)]
    pub starts_at_ms: u64,
}
