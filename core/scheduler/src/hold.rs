//! Holds: resources that a round sets aside for a waiting task, starting at a given time.

use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId, TaskIndex};

/// Resources that later placements may use only if they release them in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The waiting job.
    pub job: JobId,
    /// Why the resources are held.
    pub kind: HoldKind,
    /// The resources.
    pub shares: Vec<HeldShare>,
    /// The task's expected start in `cluster_ms`; none: unknown, so the hold applies from now.
    pub start_ms: Option<u64>,
    /// The task's expected end; `u64::MAX`: unknown.
    pub until_ms: u64,
    /// How many placements of the plan were decided before this hold.
    pub placements_before: usize,
}

/// Why resources are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldKind {
    /// A task will fit there first.
    Waiting,
    /// Further nodes for a task that waits for unknown ends, or whose queue does not backfill.
    Extension,
    /// The surviving nodes of a repair.
    Survivors(TaskIndex),
    /// The nodes that a repair lacks.
    Replacements(TaskIndex),
    /// Attempts are being stopped there for the job.
    Preemption,
}

/// The part of a hold on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldShare {
    /// The node.
    pub node: NodeId,
    /// The position of the group in the job's shape.
    pub group: u8,
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// GPUs.
    pub gpus: GpuGrant,
}

impl Hold {
    /// A hold from now on, without a known end.
    pub(crate) fn new(job: JobId, kind: HoldKind, shares: Vec<HeldShare>) -> Hold {
        Hold { job, kind, shares, start_ms: None, until_ms: u64::MAX, placements_before: 0 }
    }

    /// The nodes of its shares.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.shares.iter().map(|share| share.node)
    }
}
