//! Whether a node can take an assignment. The scheduler places gangs by these checks, apply repeats
//! them, and the scheduler's explanations count their failures. A `shape` here is a [`TaskShape`],
//! the resources that one task needs, and not a machine type. A [`Group`] is a part of a gang whose
//! nodes all run the same command with the same resources.
//!
//! - [`State::check_node_allowed`]: may the job use the node at all?
//! - [`check_fits_when_empty`]: could the node run the assignment if it were empty?
//! - [`check_accepts_work`]: does the node accept new work at this time?
//! - [`FreeResources::try_subtract`]: are enough of its resources free?

use crate::command::capability;
use crate::job::{Group, TaskShape};
use crate::mutant;
use crate::provision::CapacityType;
use crate::state::{Node, Pool, State};
use yard_common::Amounts;
use yard_common::gpu::{GpuGrant, GpuQuantity, GpuRequest, WHOLE_GPU_PARTS};
use yard_common::id::PoolId;
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;

/// Why a node cannot take an assignment.
///
/// The permanent reasons must come first, since [`Unfit::is_permanent`] compares variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfit {
    /// The node is in a pool that the job or its queue does not use.
    Pool,
    /// The job excludes the node by name.
    Excluded,
    /// The job lists the only nodes that it may use, and this one is not among them.
    NotInNodeList,
    /// The node lacks a required label or topology level, or has another value for the label.
    Label,
    /// The node is a spot machine and the job avoids those, or the reverse.
    Spot,
    /// The node's agent lacks a capability that the job needs.
    MissingCapability,
    /// The node has no GPU of the requested model, memory or MIG profile.
    GpuKind,
    /// The node has too few CPUs, even when empty.
    CpuCapacity,
    /// The node has too little memory, even when empty.
    MemoryCapacity,
    /// The node has too little disk, even when empty.
    DiskCapacity,
    /// The node has too few matching GPUs, even when empty.
    GpuCapacity,
    /// The node is unreachable, or was removed.
    NotUp,
    /// The node is cordoned.
    Cordoned,
    /// The node is unhealthy.
    Unhealthy,
    /// The node has not completed the setup of its pool.
    Setup,
    /// The node cannot reach one of the job's volumes, or lacks a directory or program that the job
    /// needs. A missing directory or program counts only if other nodes have it.
    MissingPathOrVolume,
    /// The node's agent is down for maintenance.
    Maintenance,
    /// The node is being drained.
    Draining,
    /// A drain is scheduled, and the attempt might still be running by then.
    PlannedDrain,
    /// The job needs whole nodes, and this one is in use.
    NotIdle,
    /// The node holds the maximum number of assignments.
    AssignmentLimit,
    /// Too few CPUs are free.
    Cpus,
    /// Too little memory is free.
    Memory,
    /// Too little disk is free.
    Disk,
    /// Too few matching GPUs are free.
    Gpus,
}

impl Unfit {
    /// Whether the node could never take the assignment, given its pool, hardware and labels.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        self <= Unfit::GpuCapacity
    }

    /// Whether the node matches the job's selectors, but is too small even when empty.
    #[must_use]
    pub fn is_too_small(self) -> bool {
        (Unfit::CpuCapacity..=Unfit::GpuCapacity).contains(&self)
    }
}

/// The resources that an assignment needs on a node; unrelated to the autoscaler's demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand<'a> {
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// GPUs.
    pub gpus: &'a GpuRequest,
    /// Whether the assignment needs the whole node.
    pub is_exclusive: bool,
}

impl<'a> Demand<'a> {
    /// The demand of one assignment of a group, with the amounts that apply in `pool`.
    #[must_use]
    pub fn for_group(shape: &TaskShape, group: &'a Group, pool: &Pool) -> Demand<'a> {
        let amounts = pool.per_node_amounts(group);
        Demand { amounts, gpus: &group.gpus, is_exclusive: shape.is_exclusive }
    }

    /// The amounts that the assignment takes on this node. An exclusive assignment takes all that
    /// the node has.
    #[must_use]
    pub fn amounts_on(&self, node: &Node) -> Amounts {
        if self.is_exclusive { node.inventory.amounts } else { self.amounts }
    }
}

impl State {
    /// Checks that the job may use the node at all. This is [`check_selector`] plus [`check_spot`],
    /// which needs the node's capacity type from the state.
    ///
    /// # Errors
    /// The reason why the job may not use the node.
    pub fn check_node_allowed(
        &self,
        shape: &TaskShape,
        queue_pools: &[PoolId],
        node: &Node,
    ) -> Result<(), Unfit> {
        if shape.selector.spot.is_some() && may_use_pool(shape, queue_pools, node.pool) {
            check_spot(shape, self.capacity_type_of_node(node))?;
        }
        check_selector(shape, queue_pools, node)
    }
}

/// Whether a job and its queue allow a pool.
#[must_use]
pub fn may_use_pool(shape: &TaskShape, queue_pools: &[PoolId], pool: PoolId) -> bool {
    shape.pool.is_none_or(|required_pool| required_pool == pool)
        && (queue_pools.is_empty() || queue_pools.contains(&pool))
}

/// Checks that the job accepts machines of this capacity type, such as spot or on-demand.
pub fn check_spot(shape: &TaskShape, capacity_type: CapacityType) -> Result<(), Unfit> {
    let is_spot = capacity_type == CapacityType::Spot;
    if shape.selector.spot.is_none_or(|wants_spot| wants_spot == is_spot) {
        Ok(())
    } else {
        Err(Unfit::Spot)
    }
}

/// Checks that the node's pool suits the job and its queue, that its name, labels and capabilities
/// suit the job, and that it can reach the job's volumes. All failures are permanent, except for an
/// unreachable volume. The selector's `spot` field is left to [`check_spot`].
///
/// # Errors
/// The reason why the job may not use the node.
pub fn check_selector(shape: &TaskShape, queue_pools: &[PoolId], node: &Node) -> Result<(), Unfit> {
    if !may_use_pool(shape, queue_pools, node.pool) {
        return Err(Unfit::Pool);
    }
    let selector = &shape.selector;
    let is_listed_in = |names: &[String]| names.iter().any(|name| **name == *node.name);
    if is_listed_in(&selector.exclude_nodes) {
        return Err(Unfit::Excluded);
    }
    if !selector.only_nodes.is_empty() && !is_listed_in(&selector.only_nodes) {
        return Err(Unfit::NotInNodeList);
    }
    let has_label = |label: &(String, String)| node.inventory.labels.binary_search(label).is_ok();
    let has_topology_level = selector
        .required_topology_level
        .as_ref()
        .is_none_or(|level| label_value(node, level).is_some());
    if !selector.labels.iter().all(has_label) || !has_topology_level {
        return Err(Unfit::Label);
    }
    let mut missing_capabilities = selector
        .required_capabilities
        .iter()
        .flatten()
        .filter(|name| !node.inventory.has_capability(name))
        .peekable();
    if missing_capabilities.peek().is_none() || mutant!("capability_ignored") {
        return Ok(());
    }
    // That a node can reach a volume is represented as a capability too.
    let lacks_only_volumes =
        missing_capabilities.all(|name| capability::is_volume_reachability(name));
    // An unreachable volume is temporary, while any other missing capability is permanent.
    Err(if lacks_only_volumes { Unfit::MissingPathOrVolume } else { Unfit::MissingCapability })
}

/// The value of a label of a node.
#[must_use]
pub fn label_value<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    let labels = &node.inventory.labels;
    let index = labels.binary_search_by(|(label_key, _)| label_key.as_str().cmp(key)).ok()?;
    let (_, value) = &labels[index];
    Some(value)
}

/// Checks that the node could run the assignment if it were empty. `model` is the gang's GPU model,
/// if one was chosen.
///
/// # Errors
/// The resource that the node lacks.
pub fn check_fits_when_empty(
    demand: &Demand<'_>,
    model: Option<&str>,
    node: &Node,
) -> Result<(), Unfit> {
    let requested_amounts = &demand.amounts;
    let node_amounts = &node.inventory.amounts;
    if requested_amounts.cpu_milli > node_amounts.cpu_milli {
        return Err(Unfit::CpuCapacity);
    }
    if requested_amounts.memory_bytes > node_amounts.memory_bytes {
        return Err(Unfit::MemoryCapacity);
    }
    if requested_amounts.disk_bytes > node_amounts.disk_bytes {
        return Err(Unfit::DiskCapacity);
    }
    let requested_gpu_count = match demand.gpus.count {
        GpuQuantity::None => return Ok(()),
        GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => usize::from(count),
        GpuQuantity::Part(_) => 1,
    };
    let matching_gpus = node.grantable_devices().filter(|(_, device)| {
        demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
    });
    match matching_gpus.count() {
        0 => Err(Unfit::GpuKind),
        count if count < requested_gpu_count => Err(Unfit::GpuCapacity),
        _ => Ok(()),
    }
}

/// Checks that the node accepts new work that starts at `now_ms` and has this time limit.
///
/// # Errors
/// The reason why it does not.
pub fn check_accepts_work(
    node: &Node,
    now_ms: u64,
    time_limit_ms: Option<u64>,
) -> Result<(), Unfit> {
    if node.state != NodeState::Up {
        return Err(Unfit::NotUp);
    }
    if node.is_cordoned {
        return Err(Unfit::Cordoned);
    }
    if node.is_unhealthy {
        return Err(Unfit::Unhealthy);
    }
    if node.is_setup_incomplete {
        return Err(Unfit::Setup);
    }
    if node.is_away_for_maintenance(now_ms) {
        return Err(Unfit::Maintenance);
    }
    // `leftover_assignments` are assignments of ended attempts whose processes may still exist.
    if node.allocations.len() + node.leftover_assignments.len() >= NODE_ASSIGNMENTS_MAX {
        return Err(Unfit::AssignmentLimit);
    }
    match node.drain_at_ms() {
        None => Ok(()),
        Some(_) if mutant!("drain_ignored") => Ok(()),
        Some(drain_at_ms) if drain_at_ms <= now_ms => Err(Unfit::Draining),
        Some(drain_at_ms) => {
            let ends_at_ms = time_limit_ms.and_then(|limit_ms| now_ms.checked_add(limit_ms));
            if ends_at_ms.is_some_and(|ends_at_ms| ends_at_ms <= drain_at_ms) {
                Ok(())
            } else {
                Err(Unfit::PlannedDrain)
            }
        }
    }
}

/// The free resources of a node, from which assignments are subtracted while a gang is placed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreeResources {
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// The free fraction of each GPU in ten-thousandths (*parts*), by the GPU's index in the
    /// inventory; 0 for an unhealthy or drained GPU.
    pub gpu_parts: Vec<u16>,
    /// Whether no assignment or spare holds any of the node's resources.
    pub is_idle: bool,
}

impl FreeResources {
    /// The currently free resources of a node.
    #[must_use]
    pub fn current(node: &Node) -> FreeResources {
        let device_indices = 0..node.inventory.devices.len();
        FreeResources {
            amounts: node.free_amounts(),
            gpu_parts: device_indices.map(|device_index| node.free_parts(device_index)).collect(),
            is_idle: node.is_vacant(),
        }
    }

    /// The resources of a node when nothing runs on it.
    #[must_use]
    pub fn when_empty(node: &Node) -> FreeResources {
        let grantable_parts = |device| if node.may_grant(device) { WHOLE_GPU_PARTS } else { 0 };
        let gpu_parts = node.inventory.devices.iter().map(grantable_parts).collect();
        FreeResources { amounts: node.inventory.amounts, gpu_parts, is_idle: true }
    }

    /// Subtracts an assignment's resources without checking that they fit, saturating at zero.
    pub fn subtract(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        self.amounts = self.amounts.saturating_sub(amounts);
        self.is_idle = false;
        for device_index in gpus.devices.positions() {
            if let Some(free_parts) = self.gpu_parts.get_mut(device_index) {
                *free_parts = free_parts.saturating_sub(gpus.parts);
            }
        }
    }

    /// Subtracts an assignment's resources if all of them fit, and changes nothing otherwise.
    ///
    /// # Errors
    /// The resource that is not free, or how the GPUs differ from the request.
    pub fn try_subtract(
        &mut self,
        demand: &Demand<'_>,
        node: &Node,
        grant: &GpuGrant,
    ) -> Result<(), Unfit> {
        let remaining = self.remaining_after(&demand.amounts_on(node), demand.is_exclusive)?;
        check_grant(demand, node, grant)?;
        for device_index in grant.devices.positions() {
            if self.gpu_parts.get(device_index).is_none_or(|free_parts| *free_parts < grant.parts) {
                return Err(Unfit::Gpus);
            }
        }
        for device_index in grant.devices.positions() {
            self.gpu_parts[device_index] -= grant.parts;
        }
        self.amounts = remaining;
        self.is_idle = false;
        Ok(())
    }

    /// The CPU, memory and disk that would remain after subtracting `requested`.
    ///
    /// # Errors
    /// The resource that is insufficient.
    pub fn remaining_after(
        &self,
        requested: &Amounts,
        is_exclusive: bool,
    ) -> Result<Amounts, Unfit> {
        if is_exclusive && !self.is_idle {
            return Err(Unfit::NotIdle);
        }
        if requested.cpu_milli > self.amounts.cpu_milli {
            return Err(Unfit::Cpus);
        }
        if requested.memory_bytes > self.amounts.memory_bytes {
            return Err(Unfit::Memory);
        }
        self.amounts.checked_sub(requested).ok_or(Unfit::Disk)
    }
}

/// Checks that the granted GPUs are of the requested number and kind, and all of one model.
fn check_grant(demand: &Demand<'_>, node: &Node, grant: &GpuGrant) -> Result<(), Unfit> {
    let device_at = |device_index: usize| node.inventory.devices.get(device_index);
    let is_acceptable = |device_index: usize| {
        device_at(device_index)
            .is_some_and(|device| node.may_grant(device) && demand.gpus.accepts(device))
    };
    if demand.is_exclusive {
        // An exclusive assignment gets all GPUs of the node that are healthy and not drained.
        let usable_gpus = node.grantable_devices().map(|(device_index, _)| device_index).collect();
        let fit_result = check_fits_when_empty(demand, /* model */ None, node);
        return if *grant == GpuGrant::whole(usable_gpus) { fit_result } else { Err(Unfit::Gpus) };
    }
    let (count, parts) = match demand.gpus.count {
        GpuQuantity::None => (0, 0),
        GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
            (u32::from(count), WHOLE_GPU_PARTS)
        }
        GpuQuantity::Part(parts) => (1, parts),
    };
    if grant.devices.len() != count || grant.parts != parts {
        return Err(Unfit::Gpus);
    }
    let mut models = grant.devices.positions().filter_map(device_at).map(|device| &device.model);
    let first_model = models.next();
    if !grant.devices.positions().all(is_acceptable)
        || !models.all(|model| Some(model) == first_model)
    {
        return Err(Unfit::GpuKind);
    }
    Ok(())
}

/// The model of the GPUs in `grant`; `None` if it has no GPUs.
#[must_use]
pub fn granted_gpu_model<'a>(node: &'a Node, grant: &GpuGrant) -> Option<&'a str> {
    let device_index = grant.devices.positions().next()?;
    node.inventory.devices.get(device_index).map(|device| device.model.as_str())
}
