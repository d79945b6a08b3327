//! Where the assignments of an attempt run: their nodes, their ranks, and the ids by which agents
//! know them.

use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::state::{Assignment, Job};
use yard_proto::internal::AssignmentRef;

/// The node and the ranks of one assignment.
pub(crate) struct AssignmentLocation {
    pub(crate) node: NodeId,
    /// Identifies the assignment, and the task and attempt in it, to the node's agent.
    pub(crate) assignment: AssignmentRef,
    /// The number of ranks on the node.
    pub(crate) rank_count: u32,
    /// The attempt-wide number of the node's first rank.
    pub(crate) first_rank: u32,
}

/// Returns the location of each assignment of an attempt. `assignments` lists them as (node, group
/// index), in rank order.
pub(crate) fn assignment_locations(
    job: &Job,
    allocation: AllocationId,
    assignments: &[(NodeId, u8)],
    (job_id, task, attempt): (JobId, TaskIndex, AttemptNumber),
) -> Vec<AssignmentLocation> {
    let mut first_rank = 0u32;
    let locate = |(node, group_index): &(NodeId, u8)| {
        let group = job.compiled.shape.groups.get(usize::from(*group_index));
        let rank_count = group.map_or(0, |group| group.ranks_per_node);
        let location = AssignmentLocation {
            node: *node,
            assignment: AssignmentRef {
                allocation_id: allocation.0,
                group_index: u32::from(*group_index),
                job_id: job_id.0,
                task_index: task,
                attempt: attempt.0,
            },
            rank_count,
            first_rank,
        };
        first_rank = first_rank.saturating_add(rank_count);
        location
    };
    assignments.iter().map(locate).collect()
}

/// Identifies a whole assignment to its agent. The task index and the attempt are left at 0,
/// because the reference must apply whichever task of the assignment's chain is running.
pub(crate) fn assignment_ref(
    allocation_id: AllocationId,
    job: JobId,
    assignment: &Assignment,
) -> AssignmentRef {
    AssignmentRef {
        allocation_id: allocation_id.0,
        group_index: u32::from(assignment.group_index),
        job_id: job.0,
        task_index: 0,
        attempt: 0,
    }
}
