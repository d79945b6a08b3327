//! Free resources of the nodes: nodes of one kind together, sorted by how much of them is free.
//!
//! A kind is made of what decides whether a share could ever run: pool, zone, GPUs, planned drain.
//! CPU, memory and disk are not part of it, because machines of one model report amounts that
//! differ by a few pages.

use crate::node_map::NodeMap;
use crate::zones::{Zone, zone_of};
use yard_common::Amounts;
use yard_common::gpu::{GpuCount, GpuDevice};
use yard_common::id::{NodeId, PoolId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;
use yard_core::fit::{Demand, FreeResources};
use yard_core::sharing::Window;
use yard_core::state::{Node, State};
use yard_core::table::Ordered;

/// How much is free on a node: least first, so that the first that fits fits best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeKey {
    /// Parts of healthy GPUs, in ten-thousandths.
    pub(crate) gpu_parts: u64,
    /// Thousandths of a CPU.
    pub(crate) cpu_milli: u64,
    /// The node, so that no two are equal.
    pub(crate) node: NodeId,
}

impl FreeKey {
    pub(crate) fn of_room(id: NodeId, room: &FreeResources) -> FreeKey {
        let gpu_parts = room.parts.iter().copied().map(u64::from).sum();
        FreeKey { gpu_parts, cpu_milli: room.amounts.cpu_milli, node: id }
    }

    /// What is free on a node as it is in the view.
    pub(crate) fn of(id: NodeId, node: &Node) -> FreeKey {
        let parts = (0..node.facts.devices.len()).map(|at| u64::from(node.free_parts(at)));
        FreeKey { gpu_parts: parts.sum(), cpu_milli: node.free().cpu_milli, node: id }
    }
}

/// Nodes that are alike in all but amounts and labels.
#[derive(Clone, Debug)]
pub(crate) struct NodeKind {
    pub(crate) pool: PoolId,
    pub(crate) zone: Zone,
    /// From when on nothing may run there.
    pub(crate) drain_ms: Option<u64>,
    /// The periods in which its nodes are reserved.
    pub(crate) reserved: Vec<Window>,
    /// Healthy GPUs, their identities blanked.
    pub(crate) gpus: Vec<GpuDevice>,
    /// See [`NodeKind::gpu_runs`].
    pub(crate) runs: Vec<(GpuDevice, usize)>,
    /// Nodes that run tasks: those in `open`, and those that are away for some minutes at most.
    pub(crate) members: Ordered<NodeId, ()>,
    /// Nodes that take tasks now, by what is free and not held.
    pub(crate) open: Ordered<FreeKey, ()>,
}

impl NodeKind {
    /// Whether its nodes have the GPUs that are asked for. `model`: the one of the gang.
    pub(crate) fn has_gpus(&self, demand: &Demand<'_>, model: Option<&str>) -> bool {
        // Whole machines come with all of their GPUs, wanted or not.
        if demand.exclusive && self.gpus.first().map(|device| device.model.as_str()) != model {
            return false;
        }
        let wanted = match demand.gpus.count {
            GpuCount::None => return true,
            GpuCount::Whole(count) | GpuCount::Mig(_, count) => usize::from(count),
            GpuCount::Part(_) => 1,
        };
        let fits = |(device, _): &(&GpuDevice, usize)| {
            demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
        };
        self.gpu_runs().filter(fits).map(|(_, count)| count).sum::<usize>() >= wanted
    }

    /// Its GPUs, equal neighbors as one with their count.
    pub(crate) fn gpu_runs(&self) -> impl Iterator<Item = (&GpuDevice, usize)> {
        self.runs.iter().map(|(device, count)| (device, *count))
    }

    /// Whether an attempt that ends then, if ever, may run here.
    pub(crate) fn lasts_until(&self, ends_ms: Option<u64>) -> bool {
        match (self.drain_ms, ends_ms) {
            (None, _) => true,
            (Some(drain_ms), Some(ends_ms)) => ends_ms <= drain_ms,
            (Some(_), None) => false,
        }
    }

    fn is_of(&self, node: &Node, zone: &Zone, reserved: &[Window]) -> bool {
        self.pool == node.pool
            && self.zone == *zone
            && self.drain_ms == node.drain_ms()
            && self.reserved == reserved
            && node.healthy().count() == self.gpus.len()
            && self
                .gpus
                .iter()
                .zip(node.healthy().map(|(_, device)| device))
                .all(|(a, b)| is_alike(a, b))
    }
}

fn is_alike(a: &GpuDevice, b: &GpuDevice) -> bool {
    (&a.model, a.memory, a.mig) == (&b.model, b.memory, b.mig)
}

/// Where a node is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeSlot {
    pub(crate) kind: usize,
    pub(crate) free: FreeKey,
    /// What is free of CPU, memory and disk: with this many nodes, a look at each record is dear.
    pub(crate) left: Amounts,
}

/// Free nodes, and where each node is among them.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeSlots {
    /// All nodes that take tasks now or within minutes.
    pub(crate) kinds: Vec<NodeKind>,
    slots: NodeMap<NodeSlot>,
}

impl NodeSlots {
    pub(crate) fn get(&self, id: NodeId) -> Option<&NodeSlot> {
        self.slots.get(id)
    }

    /// Updates the slot of a node from its record, or takes it away.
    pub(crate) fn update(&mut self, view: &State, id: NodeId, now_ms: u64) {
        let node = view.nodes.get(id);
        let before = self.slots.get(id).copied();
        if let Some(slot) = before {
            let kind = &mut self.kinds[slot.kind];
            kind.members.remove(&id);
            kind.open.remove(&slot.free);
        }
        let after = node.filter(|node| is_schedulable_soon(node, now_ms)).map(|node| {
            let reserved = view.reservations_of(id).map(|one| one.window).collect();
            let kind = self.kind_of(node, zone_of(view, node), reserved);
            let free = FreeKey::of(id, node);
            let slot = NodeSlot { kind, free, left: node.free() };
            let kind = &mut self.kinds[kind];
            kind.members.insert(id, ());
            if takes_tasks(node, now_ms) {
                kind.open.insert(free, ());
            }
            slot
        });
        self.slots.set(id, after);
    }

    fn kind_of(&mut self, node: &Node, zone: Zone, reserved: Vec<Window>) -> usize {
        let kinds = &mut self.kinds;
        if let Some(kind) = kinds.iter().position(|kind| kind.is_of(node, &zone, &reserved)) {
            return kind;
        }
        let blank = |device: &GpuDevice| GpuDevice { uuid: String::new(), ..device.clone() };
        let gpus: Vec<_> = node.healthy().map(|(_, device)| blank(device)).collect();
        let kind = NodeKind {
            pool: node.pool,
            zone,
            drain_ms: node.drain_ms(),
            reserved,
            runs: gpus.chunk_by(is_alike).map(|run| (run[0].clone(), run.len())).collect(),
            gpus,
            members: Ordered::default(),
            open: Ordered::default(),
        };
        // A kind without members has no effect; its place is used again, so that kinds do not
        // pile up over years of planned drains.
        match kinds.iter().position(|kind| kind.members.is_empty()) {
            Some(place) => {
                kinds[place] = kind;
                place
            }
            None => {
                kinds.push(kind);
                kinds.len() - 1
            }
        }
    }
}

/// Whether a node takes tasks now, apart from what is free.
pub(crate) fn takes_tasks(node: &Node, now_ms: u64) -> bool {
    node.takes_work(now_ms) && node.allocations.len() + node.leftovers.len() < NODE_ASSIGNMENTS_MAX
}

/// Whether a node takes tasks now, or is expected to within minutes without anybody's help: a
/// silent node is back or given up soon, and maintenance ends by itself. To let waiting gangs
/// lose their place over that would starve them.
pub(crate) fn is_schedulable_soon(node: &Node, now_ms: u64) -> bool {
    let reachable = match node.state {
        NodeState::Up | NodeState::Suspect => true,
        NodeState::Lost | NodeState::Removed => false,
    };
    let in_use = reachable && !node.cordoned && !node.unwell && !node.setup_due;
    in_use && node.drain_ms().is_none_or(|at_ms| at_ms > now_ms)
}
