//! The facts about a scheduling round that the invariants need. They are computed by counting GPUs,
//! independently of the scheduler. A GPU part is the unit in which fractions of a GPU are counted.

use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{AllocationId, JobId, NodeId, WorkspaceId};
use yard_common::{Amounts, Bytes};
use yard_core::provision::MachineResources;
use yard_core::state::{Allocation, Job, QuotaUsageKey, State};
use yard_scheduler::RoundResult;

pub(super) const GPUS_PER_NODE: u64 = 4;
pub(super) const PARTS_PER_GPU: u64 = WHOLE_GPU_PARTS as u64;

/// The resources of a node. Nodes differ only in their rack.
pub(super) fn node_resources(node_index: u64) -> MachineResources {
    MachineResources {
        amounts: Amounts { cpu_milli: 32_000, memory_bytes: 1 << 38, disk_bytes: 0 },
        gpu_count: GPUS_PER_NODE as u16,
        gpu_model: "h100".into(),
        gpu_memory: Bytes(80 << 30),
        labels: vec![("rack".into(), format!("r{}", node_index % 2))],
        ..MachineResources::default()
    }
}

/// One scheduling round: the state, and the scheduler's output for it.
pub(super) struct Round<'a> {
    pub(super) state: &'a State,
    pub(super) now_ms: u64,
    pub(super) result: &'a RoundResult,
}

/// The GPU parts that one task of a job needs, over all its nodes.
pub(super) fn task_gpu_parts(job: &Job) -> u64 {
    job.compiled.shape.groups[0].gpus.parts() * u64::from(job.compiled.shape.nodes_min())
}

impl Round<'_> {
    pub(super) fn pending_jobs(&self) -> impl Iterator<Item = (JobId, &Job)> {
        self.state.pending_jobs.iter().map(|(key, ())| (key.job, &self.state.jobs[key.job]))
    }

    /// Whether the round's plan places a task of the job.
    pub(super) fn is_placed(&self, id: JobId) -> bool {
        self.result.plan.placements.iter().any(|placement| placement.job == id)
    }

    /// Whether only the jobs' precedence and the free GPUs determine the plan: there are no
    /// repairs, preemptions, reservations, quotas or drains.
    pub(super) fn is_unconstrained(&self) -> bool {
        let state = self.state;
        let constraint_count = state.repairs.len()
            + state.sharing.preemptions.len()
            + state.sharing.reservations.len();
        constraint_count == 0
            && state.quota_table.quotas().next().is_none()
            && state.nodes.iter().all(|(_, node)| node.drain.is_none())
    }

    /// Whether a node has enough free GPUs for one assignment of a job, once the allocations that
    /// `is_released` selects are released.
    pub(super) fn fits_on_node(
        &self,
        job: &Job,
        node: NodeId,
        is_released: impl Fn(AllocationId, &Allocation) -> bool,
    ) -> bool {
        let allocations = self.state.nodes[node]
            .allocations
            .iter()
            .map(|(id, ())| (*id, &self.state.allocations[*id]));
        let remaining_allocations =
            allocations.filter(|(id, allocation)| !is_released(*id, allocation));
        let used_parts: u64 = remaining_allocations
            .map(|(_, allocation)| allocation.assignments[0].gpus.total_parts())
            .sum();
        used_parts + job.compiled.shape.groups[0].gpus.parts() <= GPUS_PER_NODE * PARTS_PER_GPU
    }

    /// Whether enough nodes have the free GPUs for a job's whole gang, once the allocations that
    /// `is_released` selects are released.
    pub(super) fn fits(
        &self,
        job: &Job,
        is_released: impl Fn(AllocationId, &Allocation) -> bool,
    ) -> bool {
        let usable_nodes =
            self.state.nodes.iter().filter(|(node, _)| self.fits_on_node(job, *node, &is_released));
        usable_nodes.count() >= job.compiled.shape.nodes_min() as usize
    }

    /// The GPU parts that are allocated to a workspace's jobs.
    pub(super) fn allocated_gpu_parts(&self, workspace: WorkspaceId) -> u64 {
        let jobs =
            self.state.allocations.iter().map(|(_, allocation)| &self.state.jobs[allocation.job]);
        jobs.filter(|job| job.workspace == workspace).map(task_gpu_parts).sum()
    }

    pub(super) fn has_unused_guarantee(&self, workspace: WorkspaceId) -> bool {
        let usage = self.state.quota_table.usage(QuotaUsageKey::Workspace(workspace));
        usage.toward_guarantee().gpu_parts < self.guaranteed_gpu_parts(workspace)
    }

    pub(super) fn guaranteed_gpu_parts(&self, workspace: WorkspaceId) -> u64 {
        self.state.sharing.entitlement(workspace).gpu_parts
    }
}
