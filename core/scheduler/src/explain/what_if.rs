//! What-if copies of the state, on which dry runs test a hypothetical change. They are never
//! committed. `view` is the actual state, as the scheduler reads it.

use super::DryRun;
use crate::check_pools_can_provide;
use yard_common::Amounts;
use yard_common::id::{NodeId, QueueId};
use yard_common::state::NodeState;
use yard_core::command::{Capability, capability};
use yard_core::job::TaskShape;
use yard_core::mutant;
use yard_core::state::{PendingIndex, QuotaExcess, QuotaResource, QuotaTable, State, Timers};
use yard_core::table::{OrderedMap, Shared};

fn node_ids(view: &State) -> Vec<NodeId> {
    view.nodes.iter().map(|(id, _)| id).collect()
}

/// The state in which unreachable nodes are up again, and the leftover processes of finished
/// attempts are reaped.
pub(super) fn with_nodes_recovered(view: &State) -> State {
    let mut copy = view.clone();
    for id in node_ids(view) {
        let is_unreachable = matches!(view.nodes[id].state, NodeState::Suspect | NodeState::Lost);
        if is_unreachable {
            copy.nodes[id].state = NodeState::Up;
        }
        let leftovers: Vec<_> = view.nodes[id]
            .leftover_assignments
            .iter()
            .map(|(_, leftover)| leftover.clone())
            .collect();
        for leftover in &leftovers {
            copy.nodes[id].release(&leftover.amounts, &leftover.gpus);
        }
        if !leftovers.is_empty() {
            copy.nodes[id].leftover_assignments = OrderedMap::default();
        }
    }
    copy
}

/// The state without the drains that have not begun, including those that a cloud's notice
/// announces.
pub(super) fn without_planned_drains(view: &State, now_ms: u64) -> State {
    let mut copy = view.clone();
    for id in node_ids(view) {
        if view.nodes[id].drain.as_ref().is_some_and(|drain| drain.starts_at_ms > now_ms) {
            copy.nodes[id].drain = None;
        }
        let announced_drain_at_ms =
            view.nodes[id].notice.as_ref().and_then(|notice| notice.drain_at_ms);
        if announced_drain_at_ms.is_some_and(|drain_at_ms| drain_at_ms > now_ms) {
            copy.nodes[id].notice = None;
        }
    }
    copy
}

/// The state without reservations.
pub(super) fn without_reservations(view: &State) -> State {
    let mut copy = view.clone();
    copy.sharing.reservations = OrderedMap::default();
    copy
}

/// The state in which a queue is open.
pub(super) fn with_open_queue(view: &State, queue: QueueId) -> State {
    let mut copy = view.clone();
    copy.queues[queue].settings.starts_tasks = true;
    copy
}

/// Whether some task of the job could ever start: either on machines that a pool can order, or on
/// the existing nodes if they were all healthy and no other job existed.
pub(super) fn could_ever_start(dry_run: &DryRun<'_>) -> bool {
    let view = dry_run.view;
    let job = dry_run.job();
    let pools = &view.queues[job.queue].settings.pools;
    if job.compiled.alternatives().any(|shape| check_pools_can_provide(view, shape, pools).is_ok())
    {
        return true;
    }
    let mut emptied_view = view.clone();
    for id in node_ids(view) {
        let original_node = &view.nodes[id];
        if original_node.state == NodeState::Removed {
            continue;
        }
        let node = &mut emptied_view.nodes[id];
        node.state = NodeState::Up;
        node.is_cordoned = false;
        node.maintenance_until_ms = 0;
        node.is_unhealthy = false;
        node.is_setup_incomplete = false;
        // Assume that all volume servers are reachable, by removing the capabilities that report
        // otherwise.
        let is_reachability_report =
            |entry: &&Capability| capability::is_volume_reachability(&entry.name);
        if original_node
            .inventory
            .capabilities
            .iter()
            .flatten()
            .any(|entry| is_reachability_report(&entry))
        {
            let other_capabilities = original_node
                .inventory
                .capabilities
                .iter()
                .flatten()
                .filter(|entry| !is_reachability_report(entry));
            node.inventory.make_mut().capabilities = Some(other_capabilities.cloned().collect());
        }
        if mutant!("full_cluster_is_unsatisfiable") {
            continue;
        }
        node.drain = None;
        node.notice = None;
        node.used_amounts = Amounts::ZERO;
        node.used_device_parts = Shared::from(vec![0; original_node.inventory.devices.len()]);
        node.allocations = OrderedMap::default();
        node.copy_wait_count = None;
        node.leftover_assignments = OrderedMap::default();
        node.spare_of = None;
    }
    emptied_view.repairs = OrderedMap::default();
    emptied_view.sharing.reservations = OrderedMap::default();
    emptied_view.sharing.preemptions = OrderedMap::default();
    emptied_view.sharing.promises = None;
    emptied_view.quota_table = QuotaTable::default();
    emptied_view.pending_jobs = PendingIndex::default();
    // Clear the timers too: they list the tasks in backoff, which would get holds on nodes.
    emptied_view.timers = Timers::default();
    let job = &mut emptied_view.jobs[dry_run.task.job];
    job.allocation_count = 0;
    emptied_view.pending_jobs.insert(job.pending_key(dry_run.task.job), ());
    let result = DryRun { view: &emptied_view, ..*dry_run }.run();
    // `would_start` is about the explained task only; a placement of any task of the job suffices.
    result.would_start || result.placement_count > 0
}

/// The state in which the job requests another task shape, and has no alternatives.
pub(super) fn with_task_shape(dry_run: &DryRun<'_>, shape: &TaskShape) -> State {
    let mut copy = dry_run.view.clone();
    let shape_id = copy.task_shapes.intern(shape);
    copy.jobs[dry_run.task.job].task_shape_id = shape_id;
    copy.jobs[dry_run.task.job].compiled.make_mut().other_shapes.clear();
    copy
}

/// The state in which the job has another time limit.
pub(super) fn with_time_limit(dry_run: &DryRun<'_>, limit_ms: u64) -> State {
    let mut copy = dry_run.view.clone();
    copy.jobs[dry_run.task.job].compiled.make_mut().time_limit_ms = Some(limit_ms);
    copy
}

/// The state in which the quota that `excess` describes is changed to `limit`.
pub(super) fn with_quota(view: &State, excess: &QuotaExcess, limit: u64) -> State {
    let QuotaExcess { scope, resource, gpu_model, .. } = *excess;
    let mut copy = view.clone();
    if let Some(slot) = gpu_model {
        copy.quota_table.set_model_quota(scope, slot, Some(limit));
        return copy;
    }
    let Some(mut quota) = view.quota_table.quota(scope).copied() else { return copy };
    match resource {
        QuotaResource::Cpus => quota.amounts.cpu_milli = limit,
        QuotaResource::Memory => quota.amounts.memory_bytes = limit,
        QuotaResource::Disk => quota.amounts.disk_bytes = limit,
        QuotaResource::Gpus => quota.gpu_parts = Some(limit),
        QuotaResource::Tasks => quota.tasks = Some(limit),
        QuotaResource::Jobs | QuotaResource::JobBytes => {}
    }
    copy.quota_table.set_quota(scope, Some(quota));
    copy
}

/// The state after the job has switched to the task shape at `shape_index` among its alternatives
/// (`any_of`); `None` if it already has that task shape.
pub(super) fn with_alternative(dry_run: &DryRun<'_>, shape_index: u8) -> Option<State> {
    let compiled = &dry_run.job().compiled;
    if compiled.shape_index.unwrap_or(0) == shape_index {
        return None;
    }
    let shape = compiled.alternatives().nth(shape_index.into())?;
    let mut copy = with_task_shape(dry_run, shape);
    copy.jobs[dry_run.task.job].compiled.make_mut().shape = shape.clone();
    Some(copy)
}
