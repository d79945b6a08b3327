//! Supply: whether the machine shapes of a managed pool suit a job, and whether the pool can order
//! now.
//!
//! A machine shape is checked as if it were an empty node with its resources, by the checks of
//! [`fit`]. A shape is **measured** once one of its machines has reported its real resources; until
//! then they are the provider's estimate.

use super::{PoolWait, ShapeMismatch, WaitCause};
use crate::placement_request::{PlacementRequest, PoolOption};
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::id::{BootId, Generation, LeaseId, PoolId, Sequence};
use yard_common::state::NodeState;
use yard_core::command::{Capability, Inventory, capability};
use yard_core::fit::{self, Demand, Unfit};
use yard_core::job::{Group, RequestedAmount, TaskShape};
use yard_core::limits::ORDER_MACHINES_MAX;
use yard_core::provision::{CapacityType, GangFailures, MachineResources, ManagedPool, Offering};
use yard_core::state::{Job, Node, State};
use yard_core::table::{OrderedMap, Shared};

/// Stands for a disk of unknown size: 1 PiB, so that sums over all machines do not overflow.
const UNKNOWN_DISK_BYTES: u64 = 1 << 50;

/// Stands for the value of a label that no machine has reported yet. It sorts after real values.
const UNKNOWN_LABEL: &str = "~";

/// The capabilities that every new machine has, whatever its image.
fn built_in_capabilities<'a>() -> impl Iterator<Item = &'a str> {
    let probed = [capability::GANG_CONNECTIONS, capability::PACKAGES_OPTIONS];
    capability::ALWAYS_REPORTED.into_iter().chain(probed)
}

/// A machine shape that suits a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SuitableShape<'a> {
    pub(crate) name: &'a str,
    pub(crate) resources: &'a MachineResources,
    /// Whether the shape's resources are only estimated, and the job might not fit the real ones,
    /// so that one machine must be measured first.
    pub(crate) needs_measurement: bool,
    /// Set if the machines would be ordered with the pool's fallback capacity type; `None` for the
    /// pool's primary capacity type.
    pub(crate) fallback_capacity_type: Option<CapacityType>,
}

impl SuitableShape<'_> {
    /// Whether `offering` has this shape and capacity type, and the GPU model and zone of `option`.
    pub(crate) fn matches_offering(&self, offering: &Offering, option: &PoolOption<'_>) -> bool {
        *offering.shape == *self.name
            && offering.fallback_capacity_type == self.fallback_capacity_type
            && option.gpu_model.as_deref().is_none_or(|model| *model == *self.resources.gpu_model)
            && option.zone.as_ref().is_none_or(|zone| *zone == offering.zone)
    }
}

/// Checks that some managed pool could ever provide the nodes of a job, or has a machine shape
/// whose resources are not known yet.
///
/// # Errors
/// Why the machine shapes do not suit the job, for each managed pool that the job may use; empty if
/// there is no such pool.
pub fn check_pools_can_provide(
    state: &State,
    task_shape: &TaskShape,
    queue_pools: &[PoolId],
) -> Result<(), Vec<PoolWait>> {
    let mut waits = Vec::new();
    for (pool, managed_pool) in state.managed_pools.iter() {
        if !fit::may_use_pool(task_shape, queue_pools, *pool) {
            continue;
        }
        for assessment in assess_shapes(state, *pool, managed_pool, task_shape) {
            match assessment {
                Err(cause) if cause.is_permanent() => waits.push(PoolWait { pool: *pool, cause }),
                Ok(_) | Err(_) => return Ok(()),
            }
        }
    }
    Err(waits)
}

/// Checks each machine shape of a pool against a task shape, in order of preference. If the job
/// accepts the pool's fallback capacity type, the suitable shapes are then repeated with that type.
/// If the whole pool is ruled out, returns only one entry, with the cause.
pub(crate) fn assess_shapes<'a>(
    state: &State,
    pool: PoolId,
    managed_pool: &'a ManagedPool,
    task_shape: &TaskShape,
) -> Vec<Result<SuitableShape<'a>, WaitCause>> {
    if fit::check_spot(task_shape, managed_pool.settings.capacity_type).is_err() {
        return vec![Err(WaitCause::CapacityTypeMismatch)];
    }
    let machine_shapes = managed_pool.settings.shapes.iter().zip(&managed_pool.shape_infos);
    let primary_assessments = machine_shapes.map(|(choice, shape_info)| {
        let name = &*choice.name;
        let Some(resources) = managed_pool.resources(name) else {
            let error = shape_info.described_resources.clone().and_then(Result::err);
            return Err(WaitCause::UnknownResources(name.into(), error));
        };
        let is_measured = shape_info.measured_resources.is_some();
        let node = expected_node(
            pool,
            resources,
            is_measured,
            &Requirements::from_task_shapes([task_shape]),
        );
        let mismatch = find_mismatch(state, name, task_shape, &node, is_measured);
        // Also check the newest real machine, which may have been ordered for this job and then
        // turned out to be unsuitable.
        let newest_real_node = newest_node(state, pool, managed_pool, name);
        let newest_mismatch = || {
            let is_measured = true;
            let mismatch = find_mismatch(state, name, task_shape, newest_real_node?, is_measured);
            mismatch.filter(|mismatch| affects_new_machines(mismatch.failed_check))
        };
        match mismatch.or_else(newest_mismatch) {
            Some(mismatch) => Err(WaitCause::ShapeMismatch(mismatch)),
            None => {
                let has_real_resources = is_measured || newest_real_node.is_some();
                let needs_measurement = !has_real_resources && might_not_fit(task_shape, resources);
                Ok(SuitableShape {
                    name,
                    resources,
                    needs_measurement,
                    fallback_capacity_type: None,
                })
            }
        }
    });
    let mut assessments: Vec<_> = primary_assessments.collect();
    // Groups may share nodes, so the gang needs at least as many as its largest group.
    let largest_group_size =
        task_shape.groups.iter().map(|group| group.nodes_min).max().unwrap_or(0);
    // The pool's size is the cause only if a larger pool could run the job.
    if largest_group_size > managed_pool.settings.machines_max.min(ORDER_MACHINES_MAX as u32)
        && !assessments.iter().all(|shape| shape.as_ref().is_err_and(WaitCause::is_permanent))
    {
        return vec![Err(WaitCause::GangTooLarge(largest_group_size))];
    }
    let fallback_capacity_type = managed_pool
        .settings
        .fallback_capacity_type
        .filter(|capacity| fit::check_spot(task_shape, *capacity).is_ok());
    if fallback_capacity_type.is_some() {
        let with_fallback: Vec<_> = assessments
            .iter()
            .flatten()
            .map(|suitable| Ok(SuitableShape { fallback_capacity_type, ..*suitable }))
            .collect();
        assessments.extend(with_fallback);
    }
    assessments
}

/// Why a pool orders nothing for a job at present, whatever the machine shape.
pub(crate) fn find_order_blocker(
    state: &State,
    now_ms: u64,
    request: &PlacementRequest<'_>,
    pool: PoolId,
) -> Option<WaitCause> {
    let managed_pool = state.managed_pools.get(&pool)?;
    let is_in_pool =
        |name: &&str| state.machine_named(name).is_some_and(|(_, machine)| machine.pool == pool);
    if request.recent_attempt_lacked_path || request.nodes_lacking_paths.iter().any(is_in_pool) {
        Some(WaitCause::MissingPath)
    } else if managed_pool.is_paused(now_ms) {
        Some(WaitCause::BreakerOpen)
    } else if let Some(failures) =
        paused_gang_failures(state, now_ms, managed_pool, request.full_shape)
    {
        Some(WaitCause::FailedOrders(failures.clone()))
    } else {
        no_provider_cause(state, managed_pool)
    }
}

/// The failure record of an unfinished gang with this task shape, if the pool has paused its orders
/// for that gang. Orders for another gang with the same task shape would fail in the same way.
fn paused_gang_failures<'a>(
    state: &State,
    now_ms: u64,
    managed_pool: &'a ManagedPool,
    task_shape: &TaskShape,
) -> Option<&'a GangFailures> {
    let has_same_shape = |job: &Job| {
        !job.state.is_terminal() && job.compiled.alternatives().any(|other| other == task_shape)
    };
    let mut paused =
        managed_pool.failed_gangs().iter().filter(|failures| failures.is_paused(now_ms));
    paused.find(|failures| state.jobs.get(failures.job).is_some_and(has_same_shape))
}

/// A [`WaitCause::OverBudget`] for each pool that could run a task if a spending budget were not
/// exhausted.
pub(crate) fn budget_waits(state: &State, request: &PlacementRequest<'_>) -> Vec<PoolWait> {
    if state.spending.budgets.is_empty() {
        return Vec::new();
    }
    let budget_wait_in = |pool: PoolId| {
        let budget = state.exhausted_budget(pool, Some(request.quota_subjects.workspace))?;
        let assessments =
            assess_shapes(state, pool, state.managed_pools.get(&pool)?, request.shape);
        let is_suitable = assessments
            .iter()
            .any(|assessment| !assessment.as_ref().is_err_and(WaitCause::is_permanent));
        is_suitable.then_some(PoolWait { pool, cause: WaitCause::OverBudget(budget) })
    };
    request.allowed_pools(state).into_iter().filter_map(budget_wait_in).collect()
}

/// Returns [`WaitCause::NoProvider`] if the pool's provider service has no active instance.
pub(crate) fn no_provider_cause(state: &State, managed_pool: &ManagedPool) -> Option<WaitCause> {
    let provider = managed_pool.settings.provider;
    let is_active =
        state.services.get(&provider).is_some_and(|service| service.active_instance.is_some());
    (!is_active).then_some(WaitCause::NoProvider)
}

/// Whether the pool of `option` can order suitable machines for a task now, regardless of its
/// maximum number of machines.
pub(crate) fn can_order_for(
    state: &State,
    now_ms: u64,
    request: &PlacementRequest<'_>,
    option: &PoolOption<'_>,
) -> bool {
    let Some(managed_pool) = state.managed_pools.get(&option.pool) else { return false };
    let is_available = |shape: SuitableShape<'_>| {
        let mut offerings = managed_pool.settings.offerings();
        offerings.any(|offering| {
            shape.matches_offering(&offering, option)
                && managed_pool.active_backoff(&offering, now_ms).is_none()
        })
    };
    find_order_blocker(state, now_ms, request, option.pool).is_none()
        && assess_shapes(state, option.pool, managed_pool, request.shape)
            .into_iter()
            .flatten()
            .any(is_available)
}

/// The labels and capabilities that jobs require. If a machine shape's capabilities are unknown, it
/// is assumed to have the required ones. An unmeasured shape is also assumed to have each required
/// label, unless the provider's estimate gives that label another value.
#[derive(Debug, Default)]
pub(crate) struct Requirements {
    labels: BTreeSet<(String, String)>,
    capabilities: BTreeSet<Box<str>>,
}

impl Requirements {
    pub(crate) fn from_task_shapes<'a>(
        task_shapes: impl IntoIterator<Item = &'a TaskShape>,
    ) -> Requirements {
        let mut requirements = Requirements::default();
        for task_shape in task_shapes {
            requirements.labels.extend(task_shape.selector.labels.iter().cloned());
            // A required topology level is a label key. Its value does not matter, as long as all
            // nodes of the gang have the same one.
            let topology_level = task_shape.selector.required_topology_level.as_deref();
            requirements
                .labels
                .extend(topology_level.map(|key| (key.to_string(), UNKNOWN_LABEL.into())));
            requirements
                .capabilities
                .extend(task_shape.selector.required_capabilities.iter().flatten().cloned());
        }
        requirements
    }
}

/// The empty node that a machine with these resources is expected to become. It has no name.
pub(crate) fn expected_node(
    pool: PoolId,
    resources: &MachineResources,
    is_measured: bool,
    requirements: &Requirements,
) -> Node {
    let inventory = expected_inventory(resources, is_measured, requirements);
    Node {
        name: "".into(),
        pool,
        used_device_parts: Shared::from(vec![0; inventory.devices.len()]),
        inventory: Shared::from(inventory),
        state: NodeState::Up,
        lease: LeaseId(1),
        generation: Generation(1),
        last_report_sequence: Sequence(0),
        used_amounts: Amounts::ZERO,
        allocations: OrderedMap::default(),
        leftover_assignments: OrderedMap::default(),
        copy_wait_count: None,
        drain: None,
        is_cordoned: false,
        maintenance_until_ms: 0,
        has_returned_from_maintenance: false,
        accepts_report_sequence_gap: false,
        recent_faults: Vec::new(),
        drained_gpus: Vec::new(),
        cordon_details: None,
        cordon_count: 0,
        requested_health_check_number: 0,
        burn_in_check_number: None,
        stream_fault: None,
        link_reset_number: None,
        last_loss_at_ms: None,
        is_unhealthy: false,
        is_setup_incomplete: false,
        failure_streak_first_and_last_ms: None,
        loss_times_ms: None,
        previous_boot: None,
        notice: None,
        spare_of: None,
        machine: None,
        incidents: None,
    }
}

fn expected_inventory(
    resources: &MachineResources,
    is_measured: bool,
    requirements: &Requirements,
) -> Inventory {
    let mut amounts = resources.amounts;
    let mut labels = resources.labels.clone();
    if !is_measured {
        if amounts.disk_bytes == 0 {
            amounts.disk_bytes = UNKNOWN_DISK_BYTES;
        }
        let is_unknown = |key: &String| resources.labels.iter().all(|(known, _)| known != key);
        labels.extend(requirements.labels.iter().filter(|(key, _)| is_unknown(key)).cloned());
        labels.sort_unstable();
    }
    let available_capability =
        |name: &str| Capability { name: name.into(), details: "".into(), unavailable_reason: None };
    let capabilities = match &resources.capabilities {
        Some(known) => {
            // The shape may have been measured before an upgrade.
            let mut names: BTreeSet<&str> = known.iter().map(|name| &**name).collect();
            names.extend(built_in_capabilities());
            names.into_iter().map(available_capability).collect()
        }
        None => requirements.capabilities.iter().map(|name| available_capability(name)).collect(),
    };
    Inventory {
        boot_id: BootId::from_u128(0),
        amounts,
        devices: resources.devices(),
        labels,
        address: String::new(),
        version: String::new(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        capabilities: Some(capabilities),
        evacuation: None,
    }
}

/// The node of the newest ready machine of this shape that is not being removed, and that is
/// representative of future machines: see [`ManagedPool::is_representative`].
fn newest_node<'a>(
    state: &'a State,
    pool: PoolId,
    managed_pool: &ManagedPool,
    shape_name: &str,
) -> Option<&'a Node> {
    let machines_of_shape = state.machines_of(pool).filter(|(id, machine)| {
        *machine.offering.shape == *shape_name && managed_pool.is_representative(*id, machine)
    });
    let ready_machines = machines_of_shape.filter(|(_, machine)| {
        let is_being_removed = !machine.is_active();
        machine.ready_at_ms.is_some() && !is_being_removed
    });
    state.nodes.get(ready_machines.filter_map(|(_, machine)| machine.node).last()?)
}

/// Whether the next machine of the same shape and image would fail this check too: the node lacks a
/// label, a capability, a path or a volume, or has too few CPUs, or too little memory or disk, even
/// when empty. A node that is excluded by name, or has lost a GPU, is no evidence about others.
fn affects_new_machines(failed_check: Unfit) -> bool {
    let lacks_requirement = matches!(
        failed_check,
        Unfit::Label | Unfit::MissingCapability | Unfit::MissingPathOrVolume
    );
    let is_too_small_when_empty =
        (Unfit::CpuCapacity..=Unfit::DiskCapacity).contains(&failed_check);
    lacks_requirement || is_too_small_when_empty
}

/// Why a task shape does not fit `node`, which stands for the machine shape `shape_name`.
fn find_mismatch(
    state: &State,
    shape_name: &str,
    task_shape: &TaskShape,
    node: &Node,
    is_measured: bool,
) -> Option<ShapeMismatch> {
    let (failed_check, demand) = task_shape.groups.iter().find_map(|group| {
        let demand = Demand::for_group(task_shape, group, &state.pools[node.pool]);
        let any_gpu_model = None;
        let fit_result = fit::check_selector(task_shape, /* queue_pools */ &[], node)
            .and_then(|()| fit::check_fits_when_empty(&demand, any_gpu_model, node));
        Some((fit_result.err()?, demand))
    })?;
    let inventory = &node.inventory;
    let selector = &task_shape.selector;
    let missing_requirement = if failed_check == Unfit::Label {
        let label = selector.labels.iter().find(|label| !inventory.labels.contains(label));
        let topology_level = || selector.required_topology_level.as_deref().map(Box::from);
        label.map(|(key, value)| format!("{key}={value}").into()).or_else(topology_level)
    } else {
        let mut required_capabilities = selector.required_capabilities.iter().flatten();
        required_capabilities
            .find(|name| {
                failed_check == Unfit::MissingCapability && !inventory.has_capability(name)
            })
            .cloned()
    };
    let disk_bytes =
        Some(inventory.amounts.disk_bytes).filter(|bytes| *bytes != UNKNOWN_DISK_BYTES);
    Some(ShapeMismatch {
        shape: shape_name.into(),
        failed_check,
        is_measured,
        machine_amounts: Amounts { disk_bytes: disk_bytes.unwrap_or(0), ..inventory.amounts },
        gpu_count: count_u32(inventory.devices.iter()),
        gpu_model: inventory.devices.first().map_or("", |device| &device.model).into(),
        requested_amounts: demand.amounts,
        requested_gpu_parts: demand.gpus.parts(),
        missing_requirement: missing_requirement.unwrap_or_default(),
    })
}

/// Whether a job that fits an estimate might not fit the real machine. The kernel and the agent
/// take part of the memory, and the VM image takes part of the disk. Labels and optional
/// capabilities are also unknown until a machine reports them.
fn might_not_fit(task_shape: &TaskShape, estimate: &MachineResources) -> bool {
    let is_tight = |group: &Group| {
        // A request is tight above 3/4 of the memory or GPU memory, or above half of the disk.
        let safe_memory_bytes = estimate.amounts.memory_bytes / 4 * 3;
        matches!(group.memory, RequestedAmount::Exactly(bytes) if bytes > safe_memory_bytes)
            || group.disk.0 > estimate.amounts.disk_bytes / 2
            || group.gpus.memory_min.0 > estimate.gpu_memory.0 / 4 * 3
    };
    let is_always_available = |name: &str| {
        built_in_capabilities().any(|built_in| built_in == name)
            || capability::is_volume_reachability(name)
    };
    let mut required_capabilities = task_shape.selector.required_capabilities.iter().flatten();
    task_shape.groups.iter().any(is_tight)
        || task_shape.selector.labels.iter().any(|label| !estimate.labels.contains(label))
        || task_shape.selector.required_topology_level.is_some()
        || estimate.capabilities.is_none()
            && required_capabilities.any(|name| !is_always_available(name))
}

/// The number of items, saturating at `u32::MAX`.
pub(crate) fn count_u32(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
