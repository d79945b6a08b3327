//! An index of free resources: nodes are grouped by kind, and sorted by their free amounts.
//!
//! A node's **kind** consists of the properties that decide whether an assignment could ever run
//! there: pool, zone, GPUs, planned drain and reservations. CPU, memory and disk are not part of
//! it, because nodes of one model report amounts that differ by a few pages.

use crate::node_map::NodeMap;
use crate::zones::{Zone, zone_of};
use yard_common::Amounts;
use yard_common::gpu::{GpuDevice, GpuQuantity};
use yard_common::id::{NodeId, PoolId};
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_common::state::NodeState;
use yard_core::fit::{Demand, FreeResources};
use yard_core::sharing::ReservationWindow;
use yard_core::state::{Node, State};
use yard_core::table::OrderedMap;

/// A sort key made of a node's free resources. The fullest node sorts first, so the first fit is
/// the best fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeResourcesKey {
    /// The free parts of healthy GPUs, in ten-thousandths of a GPU.
    pub(crate) gpu_parts: u64,
    /// The free CPUs, in thousandths.
    pub(crate) cpu_milli: u64,
    /// The node, which makes keys unique.
    pub(crate) node: NodeId,
}

impl FreeResourcesKey {
    pub(crate) fn from_resources(node_id: NodeId, free: &FreeResources) -> FreeResourcesKey {
        let gpu_parts = free.gpu_parts.iter().copied().map(u64::from).sum();
        FreeResourcesKey { gpu_parts, cpu_milli: free.amounts.cpu_milli, node: node_id }
    }

    /// The key of a node, from its record in the state.
    pub(crate) fn from_node(node_id: NodeId, node: &Node) -> FreeResourcesKey {
        let free_parts = (0..node.inventory.devices.len())
            .map(|device_index| u64::from(node.free_parts(device_index)));
        FreeResourcesKey {
            gpu_parts: free_parts.sum(),
            cpu_milli: node.free_amounts().cpu_milli,
            node: node_id,
        }
    }
}

/// A kind: a set of nodes that differ only in their CPU, memory and disk amounts and in their
/// labels.
#[derive(Clone, Debug)]
pub(crate) struct NodeKind {
    pub(crate) pool: PoolId,
    pub(crate) zone: Zone,
    /// When the nodes' drain begins, in cluster time.
    pub(crate) drain_at_ms: Option<u64>,
    /// The periods in which the nodes are reserved.
    pub(crate) reservation_windows: Vec<ReservationWindow>,
    /// The healthy GPUs, without their UUIDs.
    pub(crate) gpus: Vec<GpuDevice>,
    /// `gpus`, run-length encoded: each sequence of equal devices, with its length.
    pub(crate) gpu_runs: Vec<(GpuDevice, usize)>,
    /// The **schedulable** nodes: those that accept tasks now, or are expected to within minutes.
    pub(crate) schedulable_nodes: OrderedMap<NodeId, ()>,
    /// The **open** nodes: those that accept tasks now. Sorted by their free resources; the
    /// ledger's copy also subtracts held resources.
    pub(crate) open_nodes: OrderedMap<FreeResourcesKey, ()>,
}

impl NodeKind {
    /// Whether the nodes have the requested GPUs. `model` is the gang's GPU model.
    pub(crate) fn has_gpus(&self, demand: &Demand<'_>, model: Option<&str>) -> bool {
        // An exclusive assignment gets all GPUs of its node, even if it requests none. So those
        // GPUs must be of the gang's model.
        if demand.is_exclusive && self.gpus.first().map(|device| device.model.as_str()) != model {
            return false;
        }
        let requested_count = match demand.gpus.count {
            GpuQuantity::None => return true,
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => usize::from(count),
            GpuQuantity::Part(_) => 1,
        };
        let is_accepted = |(device, _): &(&GpuDevice, usize)| {
            demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
        };
        self.gpu_runs_with_lengths().filter(is_accepted).map(|(_, count)| count).sum::<usize>()
            >= requested_count
    }

    /// Each sequence of equal GPUs, with its length.
    pub(crate) fn gpu_runs_with_lengths(&self) -> impl Iterator<Item = (&GpuDevice, usize)> {
        self.gpu_runs.iter().map(|(device, count)| (device, *count))
    }

    /// Whether no drain begins before `ends_at_ms`. `None` stands for an attempt without a time
    /// limit.
    pub(crate) fn has_no_drain_before(&self, ends_at_ms: Option<u64>) -> bool {
        match (self.drain_at_ms, ends_at_ms) {
            (None, _) => true,
            (Some(drain_at_ms), Some(ends_at_ms)) => ends_at_ms <= drain_at_ms,
            (Some(_), None) => false,
        }
    }

    /// Whether a node with this zone and these reservations is of this kind.
    fn matches_node(
        &self,
        node: &Node,
        zone: &Zone,
        reservation_windows: &[ReservationWindow],
    ) -> bool {
        self.pool == node.pool
            && self.zone == *zone
            && self.drain_at_ms == node.drain_at_ms()
            && self.reservation_windows == reservation_windows
            && node.grantable_devices().count() == self.gpus.len()
            && self
                .gpus
                .iter()
                .zip(node.grantable_devices().map(|(_, device)| device))
                .all(|(kind_gpu, node_gpu)| is_same_gpu_type(kind_gpu, node_gpu))
    }
}

fn is_same_gpu_type(first: &GpuDevice, second: &GpuDevice) -> bool {
    (&first.model, first.memory, first.mig) == (&second.model, second.memory, second.mig)
}

/// A node's entry in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexedNode {
    /// The node's kind, as an index into [`NodeIndex::kinds`].
    pub(crate) kind_index: usize,
    pub(crate) free_key: FreeResourcesKey,
    /// Free CPU, memory and disk. Copied here, since reading the record of every node is slow.
    pub(crate) free_amounts: Amounts,
}

/// All node kinds, and the kind and free resources of each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeIndex {
    /// The kinds of all schedulable nodes. A kind that has lost all of its nodes stays until a new
    /// kind takes its slot.
    pub(crate) kinds: Vec<NodeKind>,
    entries: NodeMap<IndexedNode>,
}

impl NodeIndex {
    pub(crate) fn get(&self, node_id: NodeId) -> Option<&IndexedNode> {
        self.entries.get(node_id)
    }

    /// Updates a node's entry from its record, or removes the entry if the node is not schedulable.
    pub(crate) fn update(&mut self, state: &State, node_id: NodeId, now_ms: u64) {
        let node = state.nodes.get(node_id);
        let old_entry = self.entries.get(node_id).copied();
        if let Some(entry) = old_entry {
            let kind = &mut self.kinds[entry.kind_index];
            kind.schedulable_nodes.remove(&node_id);
            kind.open_nodes.remove(&entry.free_key);
        }
        let new_entry = node.filter(|node| is_schedulable(node, now_ms)).map(|node| {
            let reservation_windows =
                state.reservations_of(node_id).map(|reservation| reservation.window).collect();
            let kind_index = self.find_or_add_kind(node, zone_of(state, node), reservation_windows);
            let free_key = FreeResourcesKey::from_node(node_id, node);
            let entry = IndexedNode { kind_index, free_key, free_amounts: node.free_amounts() };
            let kind = &mut self.kinds[kind_index];
            kind.schedulable_nodes.insert(node_id, ());
            if accepts_tasks(node, now_ms) {
                kind.open_nodes.insert(free_key, ());
            }
            entry
        });
        self.entries.set(node_id, new_entry);
    }

    /// Returns the index of the node's kind, and creates the kind if it is new.
    fn find_or_add_kind(
        &mut self,
        node: &Node,
        zone: Zone,
        reservation_windows: Vec<ReservationWindow>,
    ) -> usize {
        let kinds = &mut self.kinds;
        let is_match = |kind: &NodeKind| kind.matches_node(node, &zone, &reservation_windows);
        if let Some(index) = kinds.iter().position(is_match) {
            return index;
        }
        let without_uuid = |device: &GpuDevice| GpuDevice { uuid: String::new(), ..device.clone() };
        let gpus: Vec<_> =
            node.grantable_devices().map(|(_, device)| without_uuid(device)).collect();
        let kind = NodeKind {
            pool: node.pool,
            zone,
            drain_at_ms: node.drain_at_ms(),
            reservation_windows,
            gpu_runs: gpus
                .chunk_by(is_same_gpu_type)
                .map(|equal_gpus| (equal_gpus[0].clone(), equal_gpus.len()))
                .collect(),
            gpus,
            schedulable_nodes: OrderedMap::default(),
            open_nodes: OrderedMap::default(),
        };
        // A new kind takes the slot of one without nodes, so that kinds do not pile up over years
        // of planned drains.
        match kinds.iter().position(|kind| kind.schedulable_nodes.is_empty()) {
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

/// Whether a node accepts tasks now, regardless of its free resources. This is
/// [`Node::accepts_work`], and the node must also be below its limit of assignments.
pub(crate) fn accepts_tasks(node: &Node, now_ms: u64) -> bool {
    let unreaped_count = node.leftover_assignments.len();
    node.accepts_work(now_ms) && node.allocations.len() + unreaped_count < NODE_ASSIGNMENTS_MAX
}

/// Whether a node accepts tasks now, or is expected to within minutes without an operator's help: a
/// `Suspect` node soon recovers or is marked `Lost`, and a maintenance window expires. Such nodes
/// stay in the index, since waiting gangs would starve if each brief interruption cost them their
/// holds.
pub(crate) fn is_schedulable(node: &Node, now_ms: u64) -> bool {
    let may_be_reachable = match node.state {
        NodeState::Up | NodeState::Suspect => true,
        NodeState::Lost | NodeState::Removed => false,
    };
    let is_in_service =
        may_be_reachable && !node.is_cordoned && !node.is_unhealthy && !node.is_setup_incomplete;
    is_in_service && node.drain_at_ms().is_none_or(|drain_at_ms| drain_at_ms > now_ms)
}
