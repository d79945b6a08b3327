//! Selects the queued tasks that each placed gang runs: a single task, or a chain.
//!
//! An *option* is a pool, zone and GPU model that a gang could use. A *slot* is the capacity to run
//! one of a job's tasks. A *node kind* is a set of nodes that differ only in their labels and in
//! their CPU, memory and disk amounts.

use crate::chains;
use crate::gpus::count_assignments_fitting_in;
use crate::placement_request::{FIRST_GROUP, PlacementRequest, PoolOption, PoolOptions};
use crate::round::{JobDecisions, Round};
use yard_common::capability;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{JobId, NodeId, TaskRange};
use yard_common::state::TaskState;
use yard_core::state::{FailuresByNode, Job};

impl Round<'_> {
    /// Fills in the tasks of all placements. This comes last, since the length of a chain depends
    /// on the number of the job's placements.
    pub(crate) fn select_tasks(&mut self) {
        for (job_id, decisions) in &self.job_decisions {
            for (gang, tasks) in
                decisions.placed_gangs.iter().zip(self.build_job_chains(*job_id, decisions))
            {
                self.placements[gang.placement_index].tasks = tasks;
            }
        }
    }

    /// The tasks for each of the job's placed gangs, in the order of the placements.
    fn build_job_chains(&self, job_id: JobId, decisions: &JobDecisions) -> Vec<Vec<TaskRange>> {
        let job = &self.view.jobs[job_id];
        let tasks_in_repair = self.summarize_job_repairs(job_id, job).queued_tasks;
        let gang_count = decisions.placed_gangs.len();
        if !tasks_in_repair.is_empty() {
            return chains::single_task_chains(job, &tasks_in_repair, gang_count);
        }
        let queued_count = job.tasks.counts().in_state(TaskState::Queued);
        let gang_count = gang_count as u32;
        let switches_task_shape = decisions.new_shape_index.is_some();
        let chain_len =
            if queued_count <= gang_count || !job.compiled.can_chain() || switches_task_shape {
                1
            } else {
                // The number of the job's tasks that run, or could run, concurrently.
                let slot_count = job
                    .allocation_count
                    .saturating_add(gang_count)
                    .saturating_add(decisions.unplaced_fitting_task_count);
                chains::chain_len(queued_count, slot_count, chains::chain_len_max(job, self.inputs))
            };
        let chain_lens =
            decisions.placed_gangs.iter().map(|gang| if gang.may_chain { chain_len } else { 1 });
        chains::build_chains(job, chain_lens)
    }

    /// Whether a job may run a chain on a node. The node must have no hold, no planned drain and no
    /// reservation of another workspace, since a chain runs longer than one task's time limit.
    /// Chains are also avoided where they would only delay their tasks: on a node where the job has
    /// failed and not succeeded since, and in a pool with writable volumes, where each task must
    /// flush its writes.
    pub(crate) fn may_chain_on(&self, job: &Job, node_id: NodeId) -> bool {
        let Some((kind_index, _)) = self.ledger.kind_and_free_resources_key(node_id) else {
            return false;
        };
        let node_kind = &self.ledger.node_kinds[kind_index];
        let mut failures = job.failures_by_node.iter().flat_map(FailuresByNode::records);
        // An agent of 0.26.0 would give all tasks the outputs of the first. It lacks named data.
        let inventory = &self.view.nodes[node_id].inventory;
        (!job.compiled.saves_results() || inventory.has_capability(capability::NAMED_DATA))
            && node_kind.drain_at_ms.is_none()
            && node_kind.reservation_windows.iter().all(|window| window.workspace == job.workspace)
            && !self.ledger.is_held(node_id)
            && !failures
                .any(|failure| failure.consecutive_failure_count > 0 && failure.node == node_id)
            && !self.view.pools[node_kind.pool].has_writable_volumes()
    }

    /// The number of free slots, up to `slots_max`: how many more tasks would fit if the round
    /// continued.
    pub(crate) fn count_free_slots(
        &self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
        slots_max: u32,
    ) -> u32 {
        let mut slot_count: u32 = 0;
        for option in &options.allowed {
            for node_id in self.candidate_nodes(request, option, FIRST_GROUP) {
                slot_count =
                    slot_count.saturating_add(self.free_slots_on(node_id, request, option));
                if slot_count >= slots_max {
                    return slots_max;
                }
            }
        }
        slot_count
    }

    /// Approximately how many assignments of the task shape's first node group fit on a node.
    fn free_slots_on(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> u32 {
        let demand = &option.demands[FIRST_GROUP];
        let needs_only_cpu_memory_and_disk = !request.has_node_selector
            && request.nodes_lacking_paths.is_empty()
            && !demand.is_exclusive
            && demand.gpus.count == GpuQuantity::None;
        // Fast path: the ledger stores entries only for the nodes that this round has changed. For
        // any other node, the cached free amounts are current.
        if needs_only_cpu_memory_and_disk
            && self.ledger.get(node_id).is_none()
            && let Some(indexed_node) = self.cache.node_index.get(node_id)
        {
            // The task requests no GPUs, so the node's free GPUs do not matter.
            let free_gpu_parts = 0;
            return count_assignments_fitting_in(
                &indexed_node.free_amounts,
                free_gpu_parts,
                demand,
            );
        }
        let node = &self.view.nodes[node_id];
        if request.allows_node(node) {
            let resources_left_by_own_gang = None;
            self.availability(request, node_id, node, resources_left_by_own_gang)
                .count_fitting_assignments(option, FIRST_GROUP)
        } else {
            0
        }
    }
}
