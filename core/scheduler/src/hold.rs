//! Holds: resources that a scheduling round sets aside for a waiting task, starting at a given
//! time.

use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId, TaskIndex};
use yard_core::command::AssignmentChoice;

/// Resources that are set aside for a waiting task. Another task may still be placed on them if it
/// will finish before the hold starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The waiting job.
    pub job: JobId,
    /// Why the resources are held.
    pub kind: HoldKind,
    /// The held resources on each node.
    pub assignments: Vec<HeldAssignment>,
    /// The task's expected start, in cluster time. `None` if it is unknown; the hold then applies
    /// from now.
    pub starts_at_ms: Option<u64>,
    /// The task's expected end, in cluster time; `u64::MAX` if it is unknown.
    pub ends_at_ms: u64,
    /// How many placements of the plan were decided before this hold.
    pub earlier_placement_count: usize,
}

/// Why resources are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldKind {
    /// The hold covers the nodes on which a waiting task will fit first.
    Waiting,
    /// The hold covers more nodes for a task that already has a `Waiting` hold. There are three
    /// cases:
    ///
    /// - The task waits for attempts without a time limit. The hold covers other nodes with such
    ///   attempts, since any of them may become free first.
    /// - The task will preempt attempts once they have reached their minimum run time. The hold
    ///   covers the resources that this will free.
    /// - The task's queue does not backfill. The hold covers all nodes that the job could use, so
    ///   that no later job overtakes it.
    Extension,
    /// The hold covers the surviving nodes of the given task, which is being repaired.
    Survivors(TaskIndex),
    /// The hold covers the nodes that will replace the lost nodes of the given task, which is being
    /// repaired.
    Replacements(TaskIndex),
    /// The hold covers the resources of attempts that are being preempted for the job.
    Preemption,
}

/// The part of a hold on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldAssignment {
    /// The node.
    pub node: NodeId,
    /// The index of the assignment's group of nodes (its role in the job file) in the task shape.
    pub group_index: u8,
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// GPUs.
    pub gpus: GpuGrant,
}

impl HeldAssignment {
    /// The form in which the state stores the assignment.
    pub(crate) fn assignment_choice(&self) -> AssignmentChoice {
        AssignmentChoice { node: self.node, group_index: self.group_index, gpus: self.gpus }
    }
}

impl Hold {
    /// A hold from now on, without a known end.
    pub(crate) fn new(job: JobId, kind: HoldKind, assignments: Vec<HeldAssignment>) -> Hold {
        Hold {
            job,
            kind,
            assignments,
            starts_at_ms: None,
            ends_at_ms: u64::MAX,
            earlier_placement_count: 0,
        }
    }

    /// The node of each assignment.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.assignments.iter().map(|assignment| assignment.node)
    }
}
