//! What the rules know of a round, by counting GPUs.

use yard_common::gpu::GPU_PARTS;
use yard_common::id::{AllocationId, JobId, NodeId, WorkspaceId};
use yard_core::state::{Allocation, Job, State};
use yard_scheduler::Planned;

/// The GPUs of a node.
pub(super) const GPUS: u64 = 4;
pub(super) const GPU: u64 = GPU_PARTS as u64;

/// A state and its plan.
pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) now_ms: u64,
    pub(super) planned: &'a Planned,
}

/// The GPU parts of one task.
pub(super) fn size(job: &Job) -> u64 {
    job.plan.shape.groups[0].gpus.parts() * u64::from(job.plan.shape.nodes_min())
}

impl Round<'_> {
    pub(super) fn waiting(&self) -> impl Iterator<Item = (JobId, &Job)> {
        self.state.pending.iter().map(|(key, ())| (key.job, &self.state.jobs[key.job]))
    }

    pub(super) fn starts(&self, id: JobId) -> bool {
        self.planned.plan.placements.iter().any(|placement| placement.job == id)
    }

    /// Whether only the order and the free GPUs decide.
    pub(super) fn is_plain(&self) -> bool {
        let state = self.state;
        state.repairs.len() + state.sharing.preemptions.len() + state.sharing.reservations.len()
            == 0
            && state.holdings.limits().next().is_none()
            && state.nodes.iter().all(|(_, node)| node.drain.is_none())
    }

    /// Whether a node has room for a job once some attempts are gone.
    pub(super) fn has_room(
        &self,
        job: &Job,
        node: NodeId,
        is_gone: impl Fn(AllocationId, &Allocation) -> bool,
    ) -> bool {
        let all = self.state.nodes[node]
            .allocations
            .iter()
            .map(|(id, ())| (*id, &self.state.allocations[*id]));
        let staying = all.filter(|(id, attempt)| !is_gone(*id, attempt));
        let used: u64 = staying.map(|(_, attempt)| attempt.shares[0].gpus.total_parts()).sum();
        used + job.plan.shape.groups[0].gpus.parts() <= GPUS * GPU
    }

    /// The same for the whole gang.
    pub(super) fn fits(
        &self,
        job: &Job,
        is_gone: impl Fn(AllocationId, &Allocation) -> bool,
    ) -> bool {
        let nodes = self.state.nodes.iter().filter(|(node, _)| self.has_room(job, *node, &is_gone));
        nodes.count() >= job.plan.shape.nodes_min() as usize
    }

    /// The GPU parts that a workspace runs.
    pub(super) fn running(&self, workspace: WorkspaceId) -> u64 {
        let jobs = self.state.allocations.iter().map(|(_, attempt)| &self.state.jobs[attempt.job]);
        jobs.filter(|job| job.workspace == workspace).map(size).sum()
    }

    pub(super) fn guarantee(&self, workspace: WorkspaceId) -> u64 {
        self.state.sharing.entitlement(workspace).gpu_parts
    }
}
