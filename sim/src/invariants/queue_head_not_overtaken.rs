//! The *queue head*, which is the waiting job with the highest precedence across all queues, does
//! not starve. Once a job is the head, new attempts without a time limit must leave capacity for it
//! on enough of its eligible nodes. Part of property P3 (see the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{AllocationId, JobId, NodeId, PoolId};
use yard_common::state::{NodeState, TaskState};
use yard_core::fit::{self, Demand, FreeResources};
use yard_core::state::{Job, Node, State};

/// The properties that decide whether the scheduler puts a hold on a node. Holds may move when any
/// of them changes.
#[derive(Debug, PartialEq, Eq)]
struct NodeStatus {
    id: NodeId,
    accepts_work_now: bool,
    /// Whether the node accepts work, apart from short interruptions.
    is_in_service: bool,
    amounts: Amounts,
    healthy_gpu_count: usize,
    /// The number of assignments whose processes may have survived the node's loss. They may never
    /// exit, so the scheduler prefers any other node for a hold.
    in_doubt_assignment_count: usize,
}

impl NodeStatus {
    fn from_node(id: NodeId, node: &Node, now_ms: u64) -> NodeStatus {
        NodeStatus {
            id,
            accepts_work_now: node.accepts_work(now_ms),
            is_in_service: is_in_service(node),
            amounts: node.inventory.amounts,
            healthy_gpu_count: node.grantable_devices().count(),
            in_doubt_assignment_count: node
                .leftover_assignments
                .iter()
                .filter(|(_, assignment)| assignment.may_still_run)
                .count(),
        }
    }
}

/// The queue head, and its circumstances. The check restarts when any of them changes.
#[derive(Debug, PartialEq, Eq)]
struct QueueHead {
    job: JobId,
    queued_task_count: u32,
    eligible_nodes: Vec<NodeStatus>,
}

/// Tracks the queue head.
#[derive(Debug, Default)]
pub struct QueueHeadNotOvertaken {
    /// The queue head, and the lowest id of the allocations granted since it became the head.
    queue_head: Option<(QueueHead, AllocationId)>,
    /// The log index of the newest state that was planned on. A deposed leader plans on older
    /// states, which are ignored.
    latest_log_index: u64,
}

impl Invariant for QueueHeadNotOvertaken {
    fn name(&self) -> &'static str {
        "queue_head_not_overtaken"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::Planned { state, round_result, now_ms, .. } = observation else {
            return Ok(());
        };
        if state.applied_index.0 < self.latest_log_index {
            return Ok(());
        }
        self.latest_log_index = state.applied_index.0;
        let precedence = |(id, job): &(JobId, &Job)| {
            let queue_priority = state.queues[job.queue].settings.priority;
            (Reverse(queue_priority), Reverse(job.compiled.priority), job.queue_position(*id))
        };
        let queued_count = |job: &Job| job.tasks.counts().in_state(TaskState::Queued);
        let is_waiting = |(_, job): &(JobId, &Job)| {
            // A gang keeps its holds during the backoff between its attempts.
            let is_gang_in_backoff = || {
                job.tasks.counts().in_state(TaskState::Backoff) > 0 && job.compiled.is_multi_node()
            };
            (queued_count(job) > 0 || is_gang_in_backoff())
                && state.queues[job.queue].settings.starts_tasks
        };
        let Some((id, job)) = state.jobs.iter().filter(is_waiting).min_by_key(precedence) else {
            self.queue_head = None;
            return Ok(());
        };
        // The check is suspended in these cases, and restarts afterwards:
        // - Fair share, a preemption or another job's promise decides who is first. The simulation
        //   of a shared cluster checks those.
        // - A gang is being repaired. That gang takes precedence over the job for some minutes.
        // - The job is exempt; see `is_exempt`.
        // - A drain is planned. If the job would finish before the drain, its hold may be on the
        //   node to be drained. Later jobs may then take all other nodes.
        let mut drain_times_ms = state.nodes.iter().filter_map(|(_, node)| node.drain_at_ms());
        let is_order_by_priority = !state.queues[job.queue].settings.policy().uses_fair_share
            && state.sharing.preemptions.is_empty()
            && state.sharing.promises().first().is_none_or(|promise| promise.job == id);
        if !is_order_by_priority
            || !state.repairs.is_empty()
            || is_exempt(state, job)
            || drain_times_ms.any(|at_ms| at_ms > *now_ms)
        {
            self.queue_head = None;
            return Ok(());
        }
        let eligible_nodes = state.nodes.iter().filter(|(_, node)| is_eligible(state, job, node));
        let node_statuses =
            eligible_nodes.map(|(id, node)| NodeStatus::from_node(id, node, *now_ms));
        let queue_head = QueueHead {
            job: id,
            queued_task_count: queued_count(job),
            eligible_nodes: node_statuses.collect(),
        };
        let next_allocation = state.allocations.next_id();
        let first_new_allocation = match &self.queue_head {
            Some((previous, first_new_allocation)) if *previous == queue_head => {
                *first_new_allocation
            }
            Some(_) | None => next_allocation,
        };
        self.queue_head = Some((queue_head, first_new_allocation));
        if round_result.plan.placements.iter().any(|placement| placement.job == id) {
            // A task of the job starts, so restart the check for its next task. The comparison
            // above may miss this, since the number of queued tasks can stay the same.
            self.queue_head = None;
            return Ok(());
        }
        if queued_count(job) == 0 {
            return Ok(());
        }
        check_capacity_left(state, id, job, first_new_allocation)
    }
}

/// Checks that the allocations from `first_new_allocation` on have left capacity for the queue head
/// on enough nodes, unless too few nodes are eligible anyway.
fn check_capacity_left(
    state: &State,
    id: JobId,
    job: &Job,
    first_new_allocation: AllocationId,
) -> Result<(), String> {
    let needed_count = needed_node_count(job) as usize;
    let node_counts = count_nodes_by_pool_and_model(state, job, first_new_allocation);
    let is_capacity_left =
        node_counts.iter().any(|(_, available_count)| *available_count >= needed_count);
    let lacks_eligible_nodes =
        node_counts.iter().all(|(eligible_count, _)| *eligible_count < needed_count);
    if is_capacity_left || lacks_eligible_nodes {
        return Ok(());
    }
    Err(format!(
        "first job {id} needs {needed_count} nodes; (eligible, available): {node_counts:?}"
    ))
}

/// The number of nodes that a job's next task waits for. `nodes_min` includes the spares. Only a
/// first attempt waits for those.
fn needed_node_count(job: &Job) -> u32 {
    let has_run = job.tasks.queued().next().is_some_and(|(_, status)| status.attempt.0 > 0);
    job.compiled.shape.groups[0].nodes_min
        - if has_run { job.compiled.spare_count_of(0) } else { 0 }
}

/// Whether a node could run an assignment of a job's only group, if the node were empty and in
/// service.
fn is_eligible(state: &State, job: &Job, node: &Node) -> bool {
    let shape = state.task_shapes.get(job.task_shape_id);
    let demand = Demand::for_group(shape, &shape.groups[0], &state.pools[node.pool]);
    let any_gpu_model = None;
    fit::check_selector(shape, &state.queues[job.queue].settings.pools, node).is_ok()
        && fit::check_fits_when_empty(&demand, any_gpu_model, node).is_ok()
}

/// Whether a node accepts tasks, apart from short interruptions. The scheduler puts no holds on
/// other nodes.
fn is_in_service(node: &Node) -> bool {
    matches!(node.state, NodeState::Up | NodeState::Suspect)
        && node.drain_at_ms().is_none()
        && !(node.is_cordoned || node.is_unhealthy || node.is_setup_incomplete)
}

/// Whether a job is exempt from the check, for one of two reasons:
///
/// - It has an array throttle or a quota. A job that one of these blocks gets no holds.
/// - It has several groups. They may use the same nodes, and the check counts nodes for one group.
fn is_exempt(state: &State, job: &Job) -> bool {
    let has_quota = |scope| state.quota_table.quota(scope).is_some();
    let is_throttled = job.compiled.array.as_ref().is_some_and(|array| array.running_max.is_some());
    let shape = state.task_shapes.get(job.task_shape_id);
    is_throttled
        || shape.groups.len() > 1
        || State::quota_subjects(job)
            .applicable_quotas()
            .iter()
            .any(|(_, scope, _)| has_quota(*scope))
}

/// Two node counts for each combination of pool and GPU model: the nodes that are in service and
/// eligible for the job, and those of them that still have capacity for it. An attempt reduces that
/// capacity only if it has no time limit, is not being stopped, and has an allocation id of at
/// least `first_new_allocation`.
fn count_nodes_by_pool_and_model(
    state: &State,
    job: &Job,
    first_new_allocation: AllocationId,
) -> Vec<(usize, usize)> {
    let shape = state.task_shapes.get(job.task_shape_id);
    let group = &shape.groups[0];
    let nodes = || state.nodes.iter().map(|(_, node)| node);
    let devices = nodes().flat_map(|node| node.grantable_devices().map(|(_, device)| device));
    let mut models: BTreeSet<Option<&str>> =
        devices.map(|device| Some(device.model.as_str())).collect();
    if group.gpus.count == GpuQuantity::None {
        // An exclusive job gets a node's GPUs too, and all of its nodes must have the same model.
        models =
            if shape.is_exclusive { nodes().map(first_gpu_model).collect() } else { [None].into() };
    }
    let is_blocking = |id: &AllocationId| {
        let allocated_job = &state.jobs[state.allocations[*id].job];
        *id >= first_new_allocation
            && allocated_job.compiled.time_limit_ms.is_none()
            && state.allocations[*id].stop_cause.is_none()
    };
    let count_nodes = |(pool, model): (PoolId, Option<&str>)| {
        let demand = Demand::for_group(shape, group, &state.pools[pool]);
        let pools = &state.queues[job.queue].settings.pools;
        let is_candidate = |node: &&Node| {
            node.pool == pool
                && is_in_service(node)
                && (!shape.is_exclusive || first_gpu_model(node) == model)
                && fit::check_selector(shape, pools, node).is_ok()
                && fit::check_fits_when_empty(&demand, model, node).is_ok()
        };
        let has_capacity_left = |node: &&Node| {
            let mut free = FreeResources::when_empty(node);
            let holders = node.allocations.iter();
            let holders = holders.filter(|(id, ())| state.allocations[**id].holds_resources());
            let blocking_allocations = holders.filter(|(id, ())| is_blocking(id));
            let assignments =
                blocking_allocations.flat_map(|(id, ())| &state.allocations[*id].assignments);
            let is_this_node =
                |id: NodeId| state.nodes.get(id).is_some_and(|other| other.name == node.name);
            for assignment in assignments.filter(|assignment| is_this_node(assignment.node)) {
                free.subtract(&assignment.amounts, &assignment.gpus);
            }
            has_capacity(&demand, model, node, &free)
        };
        (
            nodes().filter(is_candidate).count(),
            nodes().filter(is_candidate).filter(has_capacity_left).count(),
        )
    };
    let pools = state.pools.iter().map(|(id, _)| id);
    pools.flat_map(|pool| models.iter().map(move |model| (pool, *model))).map(count_nodes).collect()
}

fn first_gpu_model(node: &Node) -> Option<&str> {
    node.grantable_devices().next().map(|(_, device)| device.model.as_str())
}

fn has_capacity(
    demand: &Demand<'_>,
    model: Option<&str>,
    node: &Node,
    free: &FreeResources,
) -> bool {
    let usable_gpus = node.grantable_devices().filter(|(_, device)| {
        demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
    });
    let free_parts_by_gpu: Vec<u16> =
        usable_gpus.map(|(position, _)| free.gpu_parts[position]).collect();
    let has_enough_gpus = match demand.gpus.count {
        GpuQuantity::None => true,
        GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
            free_parts_by_gpu.iter().filter(|free_parts| **free_parts == WHOLE_GPU_PARTS).count()
                >= usize::from(count)
        }
        GpuQuantity::Part(needed_parts) => {
            free_parts_by_gpu.iter().any(|free_parts| *free_parts >= needed_parts)
        }
    };
    has_enough_gpus && free.remaining_after(&demand.amounts_on(node), demand.is_exclusive).is_ok()
}
