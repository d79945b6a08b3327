//! Detects jobs that could never run, either on the current nodes or on the machines that managed
//! pools can order. A *shape* here is a task shape: the resources that one task requests.
//! [`yard_present`] has the text of most warnings.

use crate::api::jobs::exclusive_nodes::ExclusiveNodes;
use crate::api::jobs::explain::{message, pool_waits::pool_waits_to_proto};
use crate::api::jobs::requirements::{could_ever_pass, find_group_with_too_few_nodes};
use std::collections::BTreeMap;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{JobId, PoolId};
use yard_common::spec::JobSpec;
use yard_common::spec::gang::Resources;
use yard_common::state::NodeState;
use yard_common::{Amounts, PendingReason};
use yard_core::command::JobSubmission;
use yard_core::fit::{self, Demand, Unfit};
use yard_core::job::{Group, RequestedAmount, TaskShape};
use yard_core::state::{Queue, State};
use yard_present::text;
use yard_present::view::pool_wait;
use yard_present::view::unsatisfiable::{
    EXCLUSIVE_MODEL_RULE, too_few_nodes_warning, warning_from_explanation,
};
use yard_proto::v1::Warning;
use yard_scheduler::{
    Constraint, Explanation, GroupNodeCounts, IncapableNodes, PoolWait, WaitCause,
    check_pools_can_provide,
};

/// A warning if the scheduler found a job unsatisfiable in a dry run. `state` includes that job.
pub(super) fn dry_run_warning(state: &State, explanation: &Explanation) -> Option<Warning> {
    let job = explanation.task.job;
    if explanation.reason() != Some(PendingReason::Unsatisfiable) {
        return None;
    }
    if let Some(Constraint::ManagedPoolWaits(waits)) = explanation.constraints.first() {
        return pool_wait::submission_warning(&pool_waits_to_proto(state, waits));
    }
    if state.jobs[job].compiled.shape.selector.spot == Some(true) {
        // `capacity_warning` already warns about a job that requires spot VMs and cannot get any.
        return None;
    }
    let missing_capabilities =
        explanation.constraints.iter().find_map(|constraint| match constraint {
            Constraint::MissingCapabilities(incapable_sets) => {
                Some(message::missing_capabilities_text(state, incapable_sets))
            }
            _ => None,
        });
    // The warning must not name other jobs, so treat all jobs as invisible.
    let is_visible = |_: JobId| false;
    let explanation_message =
        message::explanation_to_proto(state, explanation, state.now_ms(), &is_visible);
    Some(warning_from_explanation(&explanation_message, missing_capabilities))
}

/// A warning if the only pools that could run the job have exhausted their budget.
fn budget_warning(state: &State, queue: &Queue, submission: &JobSubmission) -> Option<Warning> {
    if state.spending.budgets.is_empty() {
        return None;
    }
    let shape = &submission.compiled.shape;
    let exhausted_budget = |pool: PoolId| state.exhausted_budget(pool, Some(submission.workspace));
    let pools = state.pools.iter().map(|(id, _)| id);
    let (pools_over_budget, pools_within_budget): (Vec<PoolId>, Vec<PoolId>) = pools
        .filter(|pool| fit::may_use_pool(shape, &queue.settings.pools, *pool))
        .partition(|pool| exhausted_budget(*pool).is_some());
    let suitable_pool_over_budget = pools_over_budget
        .into_iter()
        .find(|pool| check_pools_can_provide(state, shape, &[*pool]).is_ok())?;
    let mut restricted_queue = queue.clone();
    restricted_queue.settings.pools = pools_within_budget;
    // An empty pool list would allow all pools, so check for that first.
    let has_other_nodes = !restricted_queue.settings.pools.is_empty()
        && (find_group_with_too_few_nodes(state, &restricted_queue, shape).is_none()
            || check_pools_can_provide(state, shape, &restricted_queue.settings.pools).is_ok());
    if has_other_nodes {
        return None;
    }
    let wait = PoolWait {
        pool: suitable_pool_over_budget,
        cause: WaitCause::OverBudget(exhausted_budget(suitable_pool_over_budget)?),
    };
    pool_wait::submission_warning(&pool_waits_to_proto(state, &[wait]))
}

/// A warning if too few existing nodes fit each of the job's shapes, and no managed pool can
/// provide nodes for its first shape. Also warns if an exhausted budget blocks the job. Does not
/// run the scheduler.
pub(super) fn capacity_warning(state: &State, submission: &JobSubmission) -> Option<Warning> {
    let queue = state.queues.get(submission.queue)?;
    if let Some(warning) = budget_warning(state, queue, submission) {
        return Some(warning);
    }
    let shape = &submission.compiled.shape;
    let (group, fitting_node_count) = find_group_with_too_few_nodes(state, queue, shape)?;
    let can_run = |alternative: &TaskShape| {
        find_group_with_too_few_nodes(state, queue, alternative).is_none()
    };
    if submission.compiled.other_shapes.iter().any(can_run) {
        return None;
    }
    // There is no warning if a managed pool can provide the nodes.
    let waits = check_pools_can_provide(state, shape, &queue.settings.pools).err()?;
    if let Some(warning) = pool_wait::submission_warning(&pool_waits_to_proto(state, &waits)) {
        return Some(warning);
    }
    if shape.selector.spot == Some(true) {
        let message = "the job will stay queued: it requires spot VMs, and its pools have none";
        let fix = "leave out spot, or ask an operator to run yard pool create --spot";
        return Some(Warning { field: "spot".into(), message: message.into(), fix: fix.into() });
    }
    let all_nodes = || state.nodes.iter().map(|(_, node)| node);
    let current_nodes = || all_nodes().filter(|node| node.state != NodeState::Removed);
    let allowed_nodes = || {
        current_nodes().filter(|node| {
            could_ever_pass(state.check_node_allowed(shape, &queue.settings.pools, node))
        })
    };
    let largest_amounts =
        allowed_nodes().map(|node| node.inventory.amounts).reduce(|largest, amounts| Amounts {
            cpu_milli: largest.cpu_milli.max(amounts.cpu_milli),
            memory_bytes: largest.memory_bytes.max(amounts.memory_bytes),
            disk_bytes: largest.disk_bytes.max(amounts.disk_bytes),
        });
    // Default amounts depend on the pool.
    let pool: Option<PoolId> = allowed_nodes().map(|node| node.pool).next().or(shape.pool);
    let pool = pool.and_then(|pool| state.pools.get(pool));
    let mut amounts = pool.map_or(Amounts::ZERO, |pool| pool.per_node_amounts(group));
    // The warning omits default amounts that are derived from another requested resource, since the
    // user did not request them.
    if group.memory == RequestedAmount::Auto {
        amounts.memory_bytes = 0;
    }
    if group.cpus == RequestedAmount::Auto && group.gpus.count != GpuQuantity::None {
        amounts.cpu_milli = 0;
    }
    let node_counts = GroupNodeCounts {
        name: group.name.clone(),
        needed_node_count: group.nodes_min,
        amounts,
        gpus: group.gpus.count,
        total_node_count: saturating_count(current_nodes()),
        eligible_node_count: fitting_node_count,
        free_node_count: 0,
        unfit_counts: BTreeMap::new(),
        max_free_amounts: None,
        max_free_gpu_count: 0,
        free_node_count_in_one_domain: None,
        gpu_node_count: saturating_count(
            current_nodes().filter(|node| !node.inventory.devices.is_empty()),
        ),
    };
    let incapable_node = find_incapable_node(state, queue, shape, group);
    let missing_capability =
        incapable_node.as_ref().map(|node| message::missing_capability(state, node));
    let node_counts = message::group_node_counts_to_proto(&node_counts);
    Some(too_few_nodes_warning(
        &node_counts,
        largest_amounts.as_ref().map(Into::into),
        missing_capability.as_ref(),
    ))
}

/// A warning if an exclusive job finds too few nodes of any one GPU model, whichever of its shapes
/// it uses.
pub(super) fn mixed_models_warning(state: &State, submission: &JobSubmission) -> Option<Warning> {
    let job = &submission.compiled;
    let needs_mixed_models = |shape| {
        ExclusiveNodes::find(state, submission.queue, job, shape)
            .is_some_and(|nodes| nodes.need_mixed_models())
    };
    job.alternatives().all(needs_mixed_models).then(|| Warning {
        field: "exclusive".into(),
        message: format!("the job will stay queued: {EXCLUSIVE_MODEL_RULE}"),
        fix: "leave out exclusive, or request fewer nodes".into(),
    })
}

/// Warnings about the alternatives of a job with `any_of` that can never run, or that request no
/// resources.
pub(super) fn alternative_warnings(
    state: &State,
    submission: &JobSubmission,
    spec: &JobSpec,
) -> Vec<Warning> {
    let Some(queue) = state.queues.get(submission.queue).filter(|_| !spec.any_of.is_empty()) else {
        return Vec::new();
    };
    let warning = |message, fix: &str| Warning { field: "any_of".into(), message, fix: fix.into() };
    let shapes = submission.compiled.alternatives().enumerate();
    let impossible_warnings = shapes.filter_map(|(position, shape)| {
        let (group, fitting_node_count) = find_group_with_too_few_nodes(state, queue, shape)?;
        // There is no warning if a managed pool can provide the nodes.
        check_pools_can_provide(state, shape, &queue.settings.pools).err()?;
        // Position 0 is the job's own request, which the entries of `any_of` follow.
        let choice = match position {
            0 => "the first choice".into(),
            _ => format!("entry {position} of any_of"),
        };
        let node_count_text = text::count(group.nodes_min.into(), "node");
        let message = format!(
            "{choice} cannot run: it needs {node_count_text}, and {fitting_node_count} could ever \
             fit it"
        );
        Some(warning(message, "check its GPU model and amounts with yard node ls"))
    });
    let default_resources = Resources::defaults();
    let no_resources_warnings =
        spec.any_of.iter().zip(1..).filter(|(entry, _)| entry.resources == default_resources);
    let no_resources_warnings = no_resources_warnings
        .filter(|_| spec.resources != default_resources)
        .map(|(_, position)| {
            let message = format!("entry {position} of any_of has no resources, and inherits none");
            warning(message, "write resources in each entry")
        });
    impossible_warnings.chain(no_resources_warnings).collect()
}

/// A warning for an elastic job that only managed pools can run, since those pools order only the
/// job's minimum number of nodes.
pub(super) fn elastic_warning(state: &State, submission: &JobSubmission) -> Option<Warning> {
    let shape = &submission.compiled.shape;
    let queue = state.queues.get(submission.queue)?;
    let is_elastic = shape.groups.iter().any(|group| group.nodes_max > group.nodes_min);
    let needs_managed_pool = is_elastic
        && find_group_with_too_few_nodes(state, queue, shape).is_some()
        && check_pools_can_provide(state, shape, &queue.settings.pools).is_ok();
    if !needs_managed_pool {
        return None;
    }
    let message = format!(
        "a managed pool orders VMs only for the job's minimum of {}; the job grows only onto \
         nodes that are idle",
        submission.compiled.running_nodes_min()
    );
    let fix = "raise the minimum, or ask an operator to run yard pool scale".into();
    Some(Warning { field: "nodes".into(), message, fix })
}

fn saturating_count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// A node that is large enough for a group, but lacks a capability. It is returned as a set of one
/// node.
fn find_incapable_node(
    state: &State,
    queue: &Queue,
    shape: &TaskShape,
    group: &Group,
) -> Option<IncapableNodes> {
    state.nodes.iter().find_map(|(id, node)| {
        let is_incapable = state.check_node_allowed(shape, &queue.settings.pools, node)
            == Err(Unfit::MissingCapability);
        let pool = state.pools.get(node.pool).filter(|_| is_incapable)?;
        let any_gpu_model = None;
        let demand = Demand::for_group(shape, group, pool);
        fit::check_fits_when_empty(&demand, any_gpu_model, node).ok()?;
        let mut required_capabilities = shape.selector.required_capabilities.iter().flatten();
        let (name, reason) = required_capabilities
            .find_map(|name| Some((name, node.inventory.missing_capability_reason(name)?)))?;
        Some(IncapableNodes {
            capability: name.clone(),
            reason,
            nodes: vec![id],
            affects_all_nodes: false,
        })
    })
}

/// A warning if `place.within` cannot be met, or `place.prefer` would have no effect.
pub(super) fn topology_warning(state: &State, submission: &JobSubmission) -> Option<Warning> {
    let shape = &submission.compiled.shape;
    let largest_domain_size = |label: &str| {
        let mut sizes: BTreeMap<&str, u32> = BTreeMap::new();
        for value in state.nodes.iter().filter_map(|(_, node)| fit::label_value(node, label)) {
            *sizes.entry(value).or_default() += 1;
        }
        sizes.into_values().max().unwrap_or(0)
    };
    let fix = || "see the topology levels with yard scheduler show".into();
    let within_warning = shape.selector.required_topology_level.as_ref().and_then(|label| {
        let required_count = shape.groups.iter().map(|group| group.nodes_min).max()?;
        let message = match largest_domain_size(label) {
            0 => format!("no node has the label {label}"),
            largest_size if largest_size >= required_count => return None,
            largest_size => format!(
                "the job needs {required_count} nodes, but the largest {label} has {largest_size}"
            ),
        };
        Some(Warning { field: "place.within".into(), message, fix: fix() })
    });
    within_warning.or_else(|| {
        let label = shape
            .selector
            .preferred_topology_level
            .as_ref()
            .filter(|label| largest_domain_size(label) == 0)?;
        let message = format!("no node has the label {label}, so the preference has no effect");
        Some(Warning { field: "place.prefer".into(), message, fix: fix() })
    })
}
