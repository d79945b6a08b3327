//! Compares a task's request with nodes and quotas, regardless of the jobs that run now. Warnings
//! at submission and the explanations of pending tasks both use this.

use yard_core::fit::{self, Demand, Unfit};
use yard_core::job::{Group, RequestedAmount, TaskShape};
use yard_core::sharing::Charge;
use yard_core::state::{Node, Queue, QuotaExcess, QuotaSubjects, QuotaTable, QuotaUsage, State};
use yard_scheduler::check_pools_can_provide;

/// Whether neither the nodes nor a managed pool could ever run a task of `shape`.
pub(super) fn is_unsatisfiable(state: &State, queue: &Queue, shape: &TaskShape) -> bool {
    find_group_with_too_few_nodes(state, queue, shape).is_some()
        && check_pools_can_provide(state, shape, &queue.settings.pools).is_err()
}

/// The first group of a shape for which too few nodes are suitable even when empty, and the number
/// of suitable nodes. Counting stops at the group's minimum, so this is cheap for jobs that fit.
pub(super) fn find_group_with_too_few_nodes<'a>(
    state: &State,
    queue: &Queue,
    shape: &'a TaskShape,
) -> Option<(&'a Group, u32)> {
    shape.groups.iter().find_map(|group| {
        let fitting_nodes =
            state.nodes.iter().filter(|(_, node)| could_ever_fit(state, queue, shape, group, node));
        let fitting_node_count = fitting_nodes.take(group.nodes_min as usize).count();
        let fitting_node_count = u32::try_from(fitting_node_count).unwrap_or(u32::MAX);
        (fitting_node_count < group.nodes_min).then_some((group, fitting_node_count))
    })
}

/// Whether a group could run on a node once that node is empty and available.
pub(super) fn could_ever_fit(
    state: &State,
    queue: &Queue,
    shape: &TaskShape,
    group: &Group,
    node: &Node,
) -> bool {
    let check_fit = || -> Result<(), Unfit> {
        state.check_node_allowed(shape, &queue.settings.pools, node)?;
        let pool = state.pools.get(node.pool).ok_or(Unfit::Pool)?;
        let any_gpu_model = None;
        fit::check_fits_when_empty(&Demand::for_group(shape, group, pool), any_gpu_model, node)
    };
    could_ever_pass(check_fit())
}

/// Whether a node's check passed, or failed for a temporary reason.
pub(super) fn could_ever_pass(check: Result<(), Unfit>) -> bool {
    !check.is_err_and(Unfit::is_permanent)
}

/// The minimum resources of one task. Default amounts depend on the node, and count as 0.
pub(super) fn minimum_resources(shape: &TaskShape) -> QuotaUsage {
    let explicit_or_zero = |amount: RequestedAmount| match amount {
        RequestedAmount::Exactly(amount) => amount,
        RequestedAmount::Auto => 0,
    };
    let mut total = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
    for group in &shape.groups {
        let add_for_all_nodes = |sum: &mut u64, per_node: u64| {
            *sum = sum.saturating_add(per_node.saturating_mul(group.nodes_min.into()));
        };
        add_for_all_nodes(&mut total.gpu_parts, group.gpus.parts());
        add_for_all_nodes(&mut total.amounts.cpu_milli, explicit_or_zero(group.cpus));
        add_for_all_nodes(&mut total.amounts.memory_bytes, explicit_or_zero(group.memory));
        add_for_all_nodes(&mut total.amounts.disk_bytes, group.disk.0);
    }
    total
}

/// The first of `quotas` that `usage` would exceed, if its GPUs were of `gpu_model`.
pub(super) fn first_excess_on_model(
    state: &State,
    quotas: &QuotaTable,
    subjects: &QuotaSubjects,
    gpu_model: Option<&str>,
    usage: QuotaUsage,
) -> Option<QuotaExcess> {
    let model_slot = gpu_model.and_then(|model| state.sharing.gpu_model_slot(model));
    let charge = Charge { gpu_model: model_slot, ..Charge::default() };
    quotas.first_excess(subjects, &charge.applied_to(usage))
}
