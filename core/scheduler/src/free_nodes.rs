//! An index of free resources: nodes are grouped by kind, and sorted by their free amounts.
//!
//! A **kind** consists of the properties that decide whether a share could ever run: pool, zone,
//! GPUs, planned drain and reservations. CPU, memory and disk are not part of it, because nodes of
//! one model report amounts that differ by a few pages.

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

/// A node's free resources. The fullest node sorts first, so the first fit is the best fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeKey {
    /// Parts of healthy GPUs, in ten-thousandths.
    pub(crate) gpu_parts: u64,
    /// Thousandths of a CPU.
    pub(crate) cpu_milli: u64,
    /// The node, which makes keys unique.
    pub(crate) node: NodeId,
}

impl FreeKey {
    pub(crate) fn of_room(id: NodeId, room: &FreeResources) -> FreeKey {
        let gpu_parts = room.parts.iter().copied().map(u64::from).sum();
        FreeKey { gpu_parts, cpu_milli: room.amounts.cpu_milli, node: id }
    }

    /// The key of a node according to the view.
    pub(crate) fn of(id: NodeId, node: &Node) -> FreeKey {
        let parts =
            (0..node.facts.devices.len()).map(|position| u64::from(node.free_parts(position)));
        FreeKey { gpu_parts: parts.sum(), cpu_milli: node.free().cpu_milli, node: id }
    }
}

/// Nodes that are alike in all but amounts and labels.
#[derive(Clone, Debug)]
pub(crate) struct NodeKind {
    pub(crate) pool: PoolId,
    pub(crate) zone: Zone,
    /// When the nodes' drain begins, in `cluster_ms`.
    pub(crate) drain_ms: Option<u64>,
    /// The periods in which its nodes are reserved.
    pub(crate) reserved: Vec<Window>,
    /// The healthy GPUs, without their UUIDs.
    pub(crate) gpus: Vec<GpuDevice>,
    /// See [`NodeKind::gpu_runs`].
    pub(crate) runs: Vec<(GpuDevice, usize)>,
    /// The schedulable nodes: those in `open`, and those that are unavailable for minutes at most.
    pub(crate) members: Ordered<NodeId, ()>,
    /// The nodes that accept tasks now, by their free resources that are not held.
    pub(crate) open: Ordered<FreeKey, ()>,
}

impl NodeKind {
    /// Whether the nodes have the requested GPUs. `model` is the gang's GPU model.
    pub(crate) fn has_gpus(&self, demand: &Demand<'_>, model: Option<&str>) -> bool {
        // An exclusive share gets all GPUs of its node, even if it requests none.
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

    /// The GPUs, run-length encoded: each run of equal devices, with its length.
    pub(crate) fn gpu_runs(&self) -> impl Iterator<Item = (&GpuDevice, usize)> {
        self.runs.iter().map(|(device, count)| (device, *count))
    }

    /// Whether an attempt that runs until `ends_ms` (none: no limit) finishes before the drain.
    pub(crate) fn lasts_until(&self, ends_ms: Option<u64>) -> bool {
        match (self.drain_ms, ends_ms) {
            (None, _) => true,
            (Some(drain_ms), Some(ends_ms)) => ends_ms <= drain_ms,
            (Some(_), None) => false,
        }
    }

    fn describes(&self, node: &Node, zone: &Zone, reserved: &[Window]) -> bool {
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

/// A node's entry in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeSlot {
    pub(crate) kind: usize,
    pub(crate) free: FreeKey,
    /// Free CPU, memory and disk. Copied here, since reading the record of every node is slow.
    pub(crate) left: Amounts,
}

/// The kinds of nodes, and each node's entry in them.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeSlots {
    /// The kinds of all nodes that accept tasks now or within minutes.
    pub(crate) kinds: Vec<NodeKind>,
    slots: NodeMap<NodeSlot>,
}

impl NodeSlots {
    pub(crate) fn get(&self, id: NodeId) -> Option<&NodeSlot> {
        self.slots.get(id)
    }

    /// Updates a node's slot from its record, or removes the slot if the node is not schedulable.
    pub(crate) fn update(&mut self, view: &State, id: NodeId, now_ms: u64) {
        let node = view.nodes.get(id);
        let before = self.slots.get(id).copied();
        if let Some(slot) = before {
            let kind = &mut self.kinds[slot.kind];
            kind.members.remove(&id);
            kind.open.remove(&slot.free);
        }
        let after = node.filter(|node| is_schedulable_soon(node, now_ms)).map(|node| {
            let reserved = view.reservations_of(id).map(|reservation| reservation.window).collect();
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
        if let Some(kind) = kinds.iter().position(|kind| kind.describes(node, &zone, &reserved)) {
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
        // A kind without members has no effect. Its index is reused, so that kinds do not
        // pile up over years of planned drains.
        match kinds.iter().position(|kind| kind.members.is_empty()) {
            Some(index) => {
                kinds[index] = kind;
                index
            }
            None => {
                kinds.push(kind);
                kinds.len() - 1
            }
        }
    }
}

/// Whether a node accepts tasks now, regardless of its free resources.
pub(crate) fn takes_tasks(node: &Node, now_ms: u64) -> bool {
    node.takes_work(now_ms) && node.allocations.len() + node.leftovers.len() < NODE_ASSIGNMENTS_MAX
}

/// Whether a node accepts tasks now, or is expected to within minutes without an operator: a
/// `Suspect` node soon recovers or is marked `Lost`, and maintenance expires. Waiting gangs would
/// starve if they lost their holds over such interruptions.
pub(crate) fn is_schedulable_soon(node: &Node, now_ms: u64) -> bool {
    let reachable = match node.state {
        NodeState::Up | NodeState::Suspect => true,
        NodeState::Lost | NodeState::Removed => false,
    };
    let in_service = reachable && !node.cordoned && !node.unwell && !node.setup_due;
    in_service && node.drain_ms().is_none_or(|at_ms| at_ms > now_ms)
}
