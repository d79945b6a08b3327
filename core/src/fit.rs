//! Whether a node can take a *share*, which is one node's part of a gang. The scheduler places by
//! these predicates, apply checks them again, and `explain` counts their failures.
//!
//! There are three checks. [`ever`]: could the node run the share if it were empty? [`open`]: does
//! it accept new work at this time? [`FreeResources::take`]: are enough of its resources free?

use crate::command::capability;
use crate::job::{Group, Shape};
use crate::mutant;
use crate::provision::Capacity;
use crate::state::{Node, Pool, State};
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuGrant, GpuRequest};
use yard_common::id::PoolId;
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;

/// Why a node cannot take a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfit {
    /// It is in a pool that the job or its queue does not use.
    Pool,
    /// The job excludes it by name.
    Excluded,
    /// The job names other nodes only.
    NotNamed,
    /// It lacks a label, or has another value for it.
    Label,
    /// It is a spot machine and the job avoids those, or the reverse.
    Spot,
    /// Its agent lacks a capability that the job needs.
    Incapable,
    /// It has no devices of the requested model, memory or MIG profile.
    GpuKind,
    /// It has too few CPUs, even when empty.
    CpusEver,
    /// It has too little memory, even when empty.
    MemoryEver,
    /// It has too little disk, even when empty.
    DiskEver,
    /// It has too few fitting GPUs, even when empty.
    GpusEver,
    /// It is unreachable, or was removed.
    NotUp,
    /// It is cordoned.
    Cordoned,
    /// It is unhealthy.
    Unwell,
    /// It has not completed the setup of its pool.
    Setup,
    /// It lacks a directory or program that the job needs and other nodes have, or a volume of the
    /// job is unreachable from it.
    Lacks,
    /// Its agent is down for maintenance.
    Maintenance,
    /// It is being drained.
    Draining,
    /// A drain is scheduled, and the attempt might still be running by then.
    PlannedDrain,
    /// The job needs exclusive nodes, and this one is in use.
    NotIdle,
    /// It holds the maximum number of assignments.
    Full,
    /// Too few CPUs are free.
    Cpus,
    /// Too little memory is free.
    Memory,
    /// Too little disk is free.
    Disk,
    /// Too few fitting GPUs are free.
    Gpus,
}

impl Unfit {
    /// Whether the node could never take the share, given its hardware and labels.
    #[must_use]
    pub fn is_for_ever(self) -> bool {
        self <= Unfit::GpusEver
    }

    /// Whether the node matches the job's selectors, but is too small even when empty.
    #[must_use]
    pub fn is_too_small(self) -> bool {
        (Unfit::CpusEver..=Unfit::GpusEver).contains(&self)
    }
}

/// The resources that a share needs on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Demand<'a> {
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// GPUs.
    pub gpus: &'a GpuRequest,
    /// Whether the share needs the whole node.
    pub exclusive: bool,
}

impl<'a> Demand<'a> {
    /// The demand of one share of a group, with the amounts that apply in `pool`.
    #[must_use]
    pub fn of(shape: &Shape, group: &'a Group, pool: &Pool) -> Demand<'a> {
        let amounts = pool.amounts_of(group);
        Demand { amounts, gpus: &group.gpus, exclusive: shape.exclusive }
    }

    /// The amounts that the share takes on this node: all of them if it is exclusive.
    #[must_use]
    pub fn amounts_on(&self, node: &Node) -> Amounts {
        if self.exclusive { node.facts.amounts } else { self.amounts }
    }
}

impl State {
    /// Whether the job may use the node at all: [`allowed`] and [`capacity`] together.
    ///
    /// # Errors
    /// Why it may not.
    pub fn allows(&self, shape: &Shape, queue_pools: &[PoolId], node: &Node) -> Result<(), Unfit> {
        if shape.place.spot.is_some() && may_use_pool(shape, queue_pools, node.pool) {
            capacity(shape, self.capacity_of_node(node))?;
        }
        allowed(shape, queue_pools, node)
    }
}

/// Whether a job and its queue allow a pool.
#[must_use]
pub fn may_use_pool(shape: &Shape, queue_pools: &[PoolId], pool: PoolId) -> bool {
    shape.pool.is_none_or(|only| only == pool)
        && (queue_pools.is_empty() || queue_pools.contains(&pool))
}

/// Whether the job accepts machines of this capacity type, spot or on-demand.
///
/// # Errors
/// [`Unfit::Spot`].
pub fn capacity(shape: &Shape, capacity: Capacity) -> Result<(), Unfit> {
    let is_spot = capacity == Capacity::Spot;
    if shape.place.spot.is_none_or(|wanted| wanted == is_spot) { Ok(()) } else { Err(Unfit::Spot) }
}

/// Whether the node's pool, name, labels and capabilities suit the job; and whether the job's
/// volumes are available there, which changes from one minute to the next.
///
/// # Errors
/// Why it may not.
pub fn allowed(shape: &Shape, queue_pools: &[PoolId], node: &Node) -> Result<(), Unfit> {
    if !may_use_pool(shape, queue_pools, node.pool) {
        return Err(Unfit::Pool);
    }
    let place = &shape.place;
    let named = |names: &[String]| names.iter().any(|name| **name == *node.name);
    if named(&place.exclude_nodes) {
        return Err(Unfit::Excluded);
    }
    if !place.only_nodes.is_empty() && !named(&place.only_nodes) {
        return Err(Unfit::NotNamed);
    }
    let has_label = |label: &(String, String)| node.facts.labels.binary_search(label).is_ok();
    let has_topology_level =
        place.within.as_ref().is_none_or(|level| label_of(node, level).is_some());
    if !place.labels.iter().all(has_label) || !has_topology_level {
        return Err(Unfit::Label);
    }
    let mut missing = place.needs.iter().flatten().filter(|name| !node.facts.can(name));
    match missing.next() {
        None => Ok(()),
        Some(_) if mutant!("capability_ignored") => Ok(()),
        Some(first)
            if std::iter::once(first).chain(missing).all(|name| capability::is_volume(name)) =>
        {
            Err(Unfit::Lacks)
        }
        Some(_) => Err(Unfit::Incapable),
    }
}

/// The value of a label of a node.
#[must_use]
pub fn label_of<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    let labels = &node.facts.labels;
    let index = labels.binary_search_by(|(probe, _)| probe.as_str().cmp(key)).ok()?;
    Some(&labels[index].1)
}

/// Whether the node could run the share if it were empty. `model` is the gang's GPU model, if one
/// was chosen.
///
/// # Errors
/// The resource that the node lacks.
pub fn ever(demand: &Demand<'_>, model: Option<&str>, node: &Node) -> Result<(), Unfit> {
    let need = &demand.amounts;
    let have = &node.facts.amounts;
    if need.cpu_milli > have.cpu_milli {
        return Err(Unfit::CpusEver);
    }
    if need.memory_bytes > have.memory_bytes {
        return Err(Unfit::MemoryEver);
    }
    if need.disk_bytes > have.disk_bytes {
        return Err(Unfit::DiskEver);
    }
    let wanted = match demand.gpus.count {
        GpuCount::None => return Ok(()),
        GpuCount::Whole(count) | GpuCount::Mig(_, count) => usize::from(count),
        GpuCount::Part(_) => 1,
    };
    let fitting = node.healthy().filter(|(_, device)| {
        demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
    });
    match fitting.count() {
        0 => Err(Unfit::GpuKind),
        count if count < wanted => Err(Unfit::GpusEver),
        _ => Ok(()),
    }
}

/// Whether the node accepts new work that starts at `now_ms` and has this time limit.
///
/// # Errors
/// The reason why it does not.
pub fn open(node: &Node, now_ms: u64, time_limit_ms: Option<u64>) -> Result<(), Unfit> {
    if node.state != NodeState::Up {
        return Err(Unfit::NotUp);
    }
    if node.cordoned {
        return Err(Unfit::Cordoned);
    }
    if node.unwell {
        return Err(Unfit::Unwell);
    }
    if node.setup_due {
        return Err(Unfit::Setup);
    }
    if node.is_away(now_ms) {
        return Err(Unfit::Maintenance);
    }
    if node.allocations.len() + node.leftovers.len() >= NODE_ASSIGNMENTS_MAX {
        return Err(Unfit::Full);
    }
    match node.drain_ms() {
        None => Ok(()),
        Some(_) if mutant!("drain_ignored") => Ok(()),
        Some(at_ms) if at_ms <= now_ms => Err(Unfit::Draining),
        Some(at_ms) => {
            let ends_ms = time_limit_ms.and_then(|limit_ms| now_ms.checked_add(limit_ms));
            if ends_ms.is_some_and(|ends_ms| ends_ms <= at_ms) {
                Ok(())
            } else {
                Err(Unfit::PlannedDrain)
            }
        }
    }
}

/// The free resources of a node, from which shares are subtracted while a gang is placed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreeResources {
    /// CPU, memory and disk.
    pub amounts: Amounts,
    /// The free parts of each device, by position; 0 for an unhealthy device.
    pub parts: Vec<u16>,
    /// Whether nothing runs there.
    pub idle: bool,
}

impl FreeResources {
    /// The currently free resources of a node.
    #[must_use]
    pub fn of(node: &Node) -> FreeResources {
        let devices = 0..node.facts.devices.len();
        FreeResources {
            amounts: node.free(),
            parts: devices.map(|position| node.free_parts(position)).collect(),
            idle: node.is_idle(),
        }
    }

    /// The resources of a node when nothing runs on it.
    #[must_use]
    pub fn when_empty(node: &Node) -> FreeResources {
        let parts = |device| if node.may_grant(device) { GPU_PARTS } else { 0 };
        let parts = node.facts.devices.iter().map(parts).collect();
        FreeResources { amounts: node.facts.amounts, parts, idle: true }
    }

    /// Subtracts a share without checking that it fits, saturating at zero.
    pub fn subtract(&mut self, amounts: &Amounts, gpus: &GpuGrant) {
        self.amounts = self.amounts.saturating_sub(amounts);
        self.idle = false;
        for position in gpus.devices.positions() {
            if let Some(parts) = self.parts.get_mut(position) {
                *parts = parts.saturating_sub(gpus.parts);
            }
        }
    }

    /// Subtracts a share if all of it fits, and changes nothing otherwise.
    ///
    /// # Errors
    /// The resource that is not free, or how the GPUs differ from the request.
    pub fn take(
        &mut self,
        demand: &Demand<'_>,
        node: &Node,
        grant: &GpuGrant,
    ) -> Result<(), Unfit> {
        let remaining = self.left(&demand.amounts_on(node), demand.exclusive)?;
        check_grant(demand, node, grant)?;
        for position in grant.devices.positions() {
            if self.parts.get(position).is_none_or(|free| *free < grant.parts) {
                return Err(Unfit::Gpus);
            }
        }
        for position in grant.devices.positions() {
            self.parts[position] -= grant.parts;
        }
        self.amounts = remaining;
        self.idle = false;
        Ok(())
    }

    /// The CPU, memory and disk that would remain after subtracting `need`.
    ///
    /// # Errors
    /// The resource that is insufficient.
    pub fn left(&self, need: &Amounts, exclusive: bool) -> Result<Amounts, Unfit> {
        if exclusive && !self.idle {
            return Err(Unfit::NotIdle);
        }
        if need.cpu_milli > self.amounts.cpu_milli {
            return Err(Unfit::Cpus);
        }
        if need.memory_bytes > self.amounts.memory_bytes {
            return Err(Unfit::Memory);
        }
        self.amounts.checked_sub(need).ok_or(Unfit::Disk)
    }
}

/// Checks that the GPUs are of the requested number and kind, and all of one model.
fn check_grant(demand: &Demand<'_>, node: &Node, grant: &GpuGrant) -> Result<(), Unfit> {
    let device_at = |position: usize| node.facts.devices.get(position);
    let accepted = |position: usize| {
        device_at(position)
            .is_some_and(|device| node.may_grant(device) && demand.gpus.accepts(device))
    };
    if demand.exclusive {
        let healthy = node.healthy().map(|(position, _)| position).collect();
        let fits = ever(demand, None, node);
        return if *grant == GpuGrant::whole(healthy) { fits } else { Err(Unfit::Gpus) };
    }
    let (count, parts) = match demand.gpus.count {
        GpuCount::None => (0, 0),
        GpuCount::Whole(count) | GpuCount::Mig(_, count) => (u32::from(count), GPU_PARTS),
        GpuCount::Part(parts) => (1, parts),
    };
    if grant.devices.len() != count || grant.parts != parts {
        return Err(Unfit::Gpus);
    }
    let mut models = grant.devices.positions().filter_map(device_at).map(|device| &device.model);
    let first = models.next();
    if !grant.devices.positions().all(accepted) || !models.all(|model| Some(model) == first) {
        return Err(Unfit::GpuKind);
    }
    Ok(())
}

/// The GPU model of a grant; `None` without GPUs.
#[must_use]
pub fn model_of<'a>(node: &'a Node, grant: &GpuGrant) -> Option<&'a str> {
    let position = grant.devices.positions().next()?;
    node.facts.devices.get(position).map(|device| device.model.as_str())
}
