//! Audits nodes and pools: allocation lists, resource totals and node sizes.

use super::{Findings, Rule};
use crate::feature;
use crate::job::{Floor, Size};
use crate::state::{Node, State};
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuGrant};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

pub(super) fn check(state: &State, auditor: &mut Findings) {
    for (id, node) in state.nodes.iter() {
        check_lists(state, id, node, auditor);
        check_sums(state, id, node, auditor);
    }
    for (id, allocation) in state.allocations.iter() {
        let on_removed_node =
            allocation.shares.iter().find(|assignment| state.nodes.get(assignment.node).is_none());
        auditor.expect(Rule::NodeBooks, on_removed_node.is_none(), || {
            format!("allocation {id} has a share on a node that is gone: {on_removed_node:?}")
        });
    }
    for (id, _) in state.missing.iter().flat_map(|missing_path| &missing_path.nodes) {
        auditor.expect(Rule::NodeBooks, state.nodes.get(*id).is_some(), || {
            format!("node {id} is to look for something, and is gone")
        });
    }
    check_pools(state, auditor);
}

/// A node lists exactly the allocations that have an assignment on it, no leftover belongs to a
/// live allocation, and its flags for health and setup follow from its inventory.
fn check_lists(state: &State, id: NodeId, node: &Node, auditor: &mut Findings) {
    let allocations_on_node = state
        .allocations
        .iter()
        .filter(|(_, allocation)| allocation.shares.iter().any(|assignment| assignment.node == id));
    let recomputed: BTreeSet<AllocationId> =
        allocations_on_node.map(|(allocation_id, _)| allocation_id).collect();
    let stored: BTreeSet<_> = node.allocations.iter().map(|(id, ())| *id).collect();
    auditor.same(Rule::NodeBooks, || format!("node {id}, allocations"), &stored, &recomputed);
    for (assignment_id, _) in node.leftovers.iter() {
        let is_live = state.allocations.contains(assignment_id.allocation);
        auditor.expect(Rule::NodeBooks, !is_live, || {
            format!("node {id}: allocation {} was left behind, but lives", assignment_id.allocation)
        });
    }
    let is_unhealthy = state.pools[node.pool].is_unwell(&node.facts);
    auditor.same(Rule::NodeBooks, || format!("node {id}, unhealthy"), &node.unwell, &is_unhealthy);
    let is_setup_due = state.pools[node.pool].is_setup_due(&node.facts, node.machine.is_some());
    auditor.same(Rule::NodeBooks, || format!("node {id}, setup"), &node.setup_due, &is_setup_due);
    auditor.expect(Rule::NodeBooks, node.state != NodeState::Removed, || {
        format!("node {id} was removed, but is here")
    });
}

/// The resources in use on a node are the sum of its assignments, leftovers and spares.
fn check_sums(state: &State, id: NodeId, node: &Node, auditor: &mut Findings) {
    let assignments = state.allocations.iter().flat_map(|(_, allocation)| &allocation.shares);
    let assignments = assignments
        .filter(|assignment| assignment.node == id)
        .map(|assignment| (assignment.amounts, assignment.gpus));
    let leftovers = node.leftovers.iter().map(|(_, leftover)| (leftover.amounts, leftover.gpus));
    let spares = state.allocations.iter().flat_map(|(_, allocation)| allocation.spares());
    let spares = spares.filter(|spare| spare.node == id).map(|spare| (spare.amounts, spare.gpus));
    let held_resources: Vec<(Amounts, GpuGrant)> =
        assignments.chain(leftovers).chain(spares).collect();
    let used =
        held_resources.iter().try_fold(Amounts::ZERO, |sum, (amounts, _)| sum.checked_add(amounts));
    auditor.same(Rule::NodeBooks, || format!("node {id}, used"), &Some(node.used), &used);
    let device_count = node.facts.devices.len();
    let describe = || format!("node {id}, devices");
    auditor.same(Rule::Devices, describe, &node.device_parts.len(), &device_count);
    let mut parts_by_device = vec![0u32; device_count];
    for (_, gpus) in &held_resources {
        for position in gpus.devices.positions() {
            match parts_by_device.get_mut(position) {
                Some(sum) => *sum += u32::from(gpus.parts),
                None => auditor.expect(Rule::Devices, false, || {
                    format!("node {id}: device {position} is held, but there are {device_count}")
                }),
            }
        }
    }
    let stored: Vec<u32> = node.device_parts.iter().map(|parts| u32::from(*parts)).collect();
    auditor.same(
        Rule::Devices,
        || format!("node {id}, parts of devices"),
        &stored,
        &parts_by_device,
    );
    let parts_max = parts_by_device.iter().max().copied().unwrap_or(0);
    auditor.expect(Rule::Devices, parts_max <= u32::from(GPU_PARTS), || {
        format!("node {id}: {parts_max} parts of a device are held")
    });
}

/// Each pool's node count, smallest node and node sizes match its nodes and, if it is managed, its
/// shapes. Each node's pool exists.
fn check_pools(state: &State, auditor: &mut Findings) {
    for (id, pool) in state.pools.iter() {
        let nodes: Vec<_> = state.nodes.iter().filter(|(_, node)| node.pool == id).collect();
        let describe = || format!("pool {id}, nodes");
        auditor.same(Rule::Pools, describe, &(pool.nodes as usize), &nodes.len());
        let shapes =
            state.managed_pools.get(&id).into_iter().flat_map(|managed| managed.known_resources());
        let node_resources =
            nodes.iter().map(|(_, node)| (node.facts.amounts, node.facts.devices.clone()));
        let shape_resources = shapes.map(|shape| (shape.amounts, shape.devices()));
        let resources: Vec<_> = node_resources.chain(shape_resources).collect();
        let smallest = resources.iter().fold(None, |smallest, (amounts, devices)| {
            Some(Floor::with(smallest, amounts, devices.len() as u32))
        });
        auditor.same(Rule::Pools, || format!("pool {id}, smallest node"), &pool.floor, &smallest);
        let mut sizes = Vec::new();
        for (amounts, devices) in &resources {
            Size::add(&mut sizes, amounts, devices);
        }
        let sizes = (state.feature_level >= feature::NODE_FAULTS).then_some(sizes);
        auditor.same(Rule::Pools, || format!("pool {id}, sizes"), &pool.sizes, &sizes);
    }
    for (id, node) in state.nodes.iter() {
        let exists = state.pools.get(node.pool).is_some();
        auditor.expect(Rule::Pools, exists, || format!("the pool of node {id} is gone"));
    }
}
