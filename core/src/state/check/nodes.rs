//! Checks the invariants of nodes and pools: allocation lists, resource totals and node sizes.

use super::{Checker, Rule};
use crate::feature;
use crate::job::{NodeSize, SmallestNode};
use crate::state::{Node, State};
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GpuGrant, WHOLE_GPU_PARTS};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

pub(super) fn check(state: &State, checker: &mut Checker) {
    for (id, node) in state.nodes.iter() {
        check_allocations_and_flags(state, id, node, checker);
        check_used_resources(state, id, node, checker);
    }
    for (id, allocation) in state.allocations.iter() {
        let dangling_assignment = allocation
            .assignments
            .iter()
            .find(|assignment| state.nodes.get(assignment.node).is_none());
        checker.require(Rule::NodeAccounting, dangling_assignment.is_none(), || {
            format!("allocation {id} names a missing node: {dangling_assignment:?}")
        });
    }
    for (id, _) in state.missing_paths.iter().flat_map(|missing_path| &missing_path.node_statuses) {
        checker.require(Rule::NodeAccounting, state.nodes.get(*id).is_some(), || {
            format!("a path check names the missing node {id}")
        });
    }
    check_pools(state, checker);
}

/// A node lists exactly the allocations that have an assignment on it. Its leftovers, the unreaped
/// assignments of ended attempts, belong to no existing allocation. Its flags for health and setup
/// follow from its inventory.
fn check_allocations_and_flags(state: &State, id: NodeId, node: &Node, checker: &mut Checker) {
    let allocations_on_node = state.allocations.iter().filter(|(_, allocation)| {
        allocation.assignments.iter().any(|assignment| assignment.node == id)
    });
    let recomputed: BTreeSet<AllocationId> =
        allocations_on_node.map(|(allocation_id, _)| allocation_id).collect();
    let stored: BTreeSet<_> = node.allocations.iter().map(|(id, ())| *id).collect();
    checker.require_eq(
        Rule::NodeAccounting,
        || format!("node {id}, allocations"),
        &stored,
        &recomputed,
    );
    let waits = recomputed.iter().filter(|id| state.allocations[**id].copy_wait.is_some());
    let wait_count = Some(waits.count() as u32).filter(|count| *count > 0);
    let describe = || format!("node {id}, waits for copies");
    checker.require_eq(Rule::NodeAccounting, describe, &node.copy_wait_count, &wait_count);
    for (assignment_id, _) in node.leftover_assignments.iter() {
        let allocation_exists = state.allocations.contains(assignment_id.allocation);
        checker.require(Rule::NodeAccounting, !allocation_exists, || {
            format!("node {id}: allocation {} has a leftover, but exists", assignment_id.allocation)
        });
    }
    let is_unhealthy = node.is_unhealthy_in(&state.pools[node.pool]);
    checker.require_eq(
        Rule::NodeAccounting,
        || format!("node {id}, unhealthy"),
        &node.is_unhealthy,
        &is_unhealthy,
    );
    let is_setup_incomplete =
        state.pools[node.pool].is_setup_incomplete(&node.inventory, node.machine.is_some());
    checker.require_eq(
        Rule::NodeAccounting,
        || format!("node {id}, setup"),
        &node.is_setup_incomplete,
        &is_setup_incomplete,
    );
    checker.require(Rule::NodeAccounting, node.state != NodeState::Removed, || {
        format!("node {id} is `Removed`, but has a record")
    });
}

/// The resources in use on a node are the sum of its assignments, leftovers and spares.
fn check_used_resources(state: &State, id: NodeId, node: &Node, checker: &mut Checker) {
    let assignments = state.allocations.iter().flat_map(|(_, allocation)| &allocation.assignments);
    let assignments = assignments
        .filter(|assignment| assignment.node == id)
        .map(|assignment| (assignment.amounts, assignment.gpus));
    let leftovers =
        node.leftover_assignments.iter().map(|(_, leftover)| (leftover.amounts, leftover.gpus));
    let spares = state.allocations.iter().flat_map(|(_, allocation)| allocation.spares());
    let spares = spares.filter(|spare| spare.node == id).map(|spare| (spare.amounts, spare.gpus));
    let held_resources: Vec<(Amounts, GpuGrant)> =
        assignments.chain(leftovers).chain(spares).collect();
    let recomputed_used =
        held_resources.iter().try_fold(Amounts::ZERO, |sum, (amounts, _)| sum.checked_add(amounts));
    checker.require_eq(
        Rule::NodeAccounting,
        || format!("node {id}, used"),
        &Some(node.used_amounts),
        &recomputed_used,
    );
    let device_count = node.inventory.devices.len();
    let describe_subject = || format!("node {id}, devices");
    checker.require_eq(
        Rule::Devices,
        describe_subject,
        &node.used_device_parts.len(),
        &device_count,
    );
    let mut parts_by_device = vec![0u32; device_count];
    for (_, gpus) in &held_resources {
        for position in gpus.devices.positions() {
            match parts_by_device.get_mut(position) {
                Some(sum) => *sum += u32::from(gpus.parts),
                None => checker.require(Rule::Devices, false, || {
                    format!("node {id}: device {position} is held, of only {device_count} devices")
                }),
            }
        }
    }
    let stored: Vec<u32> = node.used_device_parts.iter().map(|parts| u32::from(*parts)).collect();
    checker.require_eq(
        Rule::Devices,
        || format!("node {id}, parts of devices"),
        &stored,
        &parts_by_device,
    );
    let parts_max = parts_by_device.iter().max().copied().unwrap_or(0);
    checker.require(Rule::Devices, parts_max <= u32::from(WHOLE_GPU_PARTS), || {
        format!("node {id}: {parts_max} parts of a device are held")
    });
}

/// Each pool's node count, smallest node and node sizes match its nodes and, if it is managed, its
/// machine shapes. Each node's pool exists.
fn check_pools(state: &State, checker: &mut Checker) {
    for (id, pool) in state.pools.iter() {
        let nodes: Vec<_> = state.nodes.iter().filter(|(_, node)| node.pool == id).collect();
        let describe_subject = || format!("pool {id}, nodes");
        checker.require_eq(
            Rule::Pools,
            describe_subject,
            &(pool.node_count as usize),
            &nodes.len(),
        );
        let known_machine_resources = state
            .managed_pools
            .get(&id)
            .into_iter()
            .flat_map(|managed_pool| managed_pool.known_resources());
        let node_resources =
            nodes.iter().map(|(_, node)| (node.inventory.amounts, node.inventory.devices.clone()));
        let shape_resources = known_machine_resources.map(|shape| (shape.amounts, shape.devices()));
        let resources: Vec<_> = node_resources.chain(shape_resources).collect();
        let smallest_node = resources.iter().fold(None, |smallest_node, (amounts, devices)| {
            Some(SmallestNode::including_node(smallest_node, amounts, devices.len() as u32))
        });
        checker.require_eq(
            Rule::Pools,
            || format!("pool {id}, smallest node"),
            &pool.smallest_node,
            &smallest_node,
        );
        let mut node_sizes = Vec::new();
        for (amounts, devices) in &resources {
            NodeSize::add_node(&mut node_sizes, amounts, devices);
        }
        let node_sizes =
            (state.feature_level >= feature::replay::NODE_FAULTS).then_some(node_sizes);
        checker.require_eq(
            Rule::Pools,
            || format!("pool {id}, sizes"),
            &pool.node_sizes,
            &node_sizes,
        );
    }
    for (id, node) in state.nodes.iter() {
        let exists = state.pools.get(node.pool).is_some();
        checker.require(Rule::Pools, exists, || format!("the pool of node {id} is missing"));
    }
}
