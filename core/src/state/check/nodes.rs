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

pub(super) fn check(state: &State, findings: &mut Findings) {
    for (id, node) in state.nodes.iter() {
        check_lists(state, id, node, findings);
        check_sums(state, id, node, findings);
    }
    for (id, allocation) in state.allocations.iter() {
        let absent = allocation.shares.iter().find(|share| state.nodes.get(share.node).is_none());
        findings.expect(Rule::NodeBooks, absent.is_none(), || {
            format!("allocation {id} has a share on a node that is gone: {absent:?}")
        });
    }
    for (id, _) in state.missing.iter().flat_map(|missing| &missing.nodes) {
        findings.expect(Rule::NodeBooks, state.nodes.get(*id).is_some(), || {
            format!("node {id} is to look for something, and is gone")
        });
    }
    check_pools(state, findings);
}

/// A node lists exactly the allocations that have a share on it, and no leftover belongs to a live
/// allocation.
fn check_lists(state: &State, id: NodeId, node: &Node, findings: &mut Findings) {
    let on_node = state
        .allocations
        .iter()
        .filter(|(_, allocation)| allocation.shares.iter().any(|share| share.node == id));
    let recomputed: BTreeSet<AllocationId> = on_node.map(|(allocation, _)| allocation).collect();
    let stored: BTreeSet<_> = node.allocations.iter().map(|(id, ())| *id).collect();
    findings.same(Rule::NodeBooks, || format!("node {id}, allocations"), &stored, &recomputed);
    for (leftover, _) in node.leftovers.iter() {
        let is_live = state.allocations.contains(leftover.allocation);
        findings.expect(Rule::NodeBooks, !is_live, || {
            format!("node {id}: allocation {} was left behind, but lives", leftover.allocation)
        });
    }
    let is_unhealthy = state.pools[node.pool].is_unwell(&node.facts);
    findings.same(Rule::NodeBooks, || format!("node {id}, unhealthy"), &node.unwell, &is_unhealthy);
    let due = state.pools[node.pool].is_setup_due(&node.facts, node.machine.is_some());
    findings.same(Rule::NodeBooks, || format!("node {id}, setup"), &node.setup_due, &due);
    findings.expect(Rule::NodeBooks, node.state != NodeState::Removed, || {
        format!("node {id} was removed, but is here")
    });
}

/// A node's usage is the sum of its shares, leftovers and spares.
fn check_sums(state: &State, id: NodeId, node: &Node, findings: &mut Findings) {
    let shares = state.allocations.iter().flat_map(|(_, allocation)| &allocation.shares);
    let shares = shares.filter(|share| share.node == id).map(|share| (share.amounts, share.gpus));
    let leftovers = node.leftovers.iter().map(|(_, leftover)| (leftover.amounts, leftover.gpus));
    let spares = state.allocations.iter().flat_map(|(_, allocation)| allocation.spares());
    let spares = spares.filter(|spare| spare.node == id).map(|spare| (spare.amounts, spare.gpus));
    let held: Vec<(Amounts, GpuGrant)> = shares.chain(leftovers).chain(spares).collect();
    let used = held.iter().try_fold(Amounts::ZERO, |sum, (amounts, _)| sum.checked_add(amounts));
    findings.same(Rule::NodeBooks, || format!("node {id}, used"), &Some(node.used), &used);
    let devices = node.facts.devices.len();
    let describe = || format!("node {id}, devices");
    findings.same(Rule::Devices, describe, &node.device_parts.len(), &devices);
    let mut parts = vec![0u32; devices];
    for (_, gpus) in &held {
        for position in gpus.devices.positions() {
            match parts.get_mut(position) {
                Some(sum) => *sum += u32::from(gpus.parts),
                None => findings.expect(Rule::Devices, false, || {
                    format!("node {id}: device {position} is held, but there are {devices}")
                }),
            }
        }
    }
    let stored: Vec<u32> = node.device_parts.iter().map(|parts| u32::from(*parts)).collect();
    findings.same(Rule::Devices, || format!("node {id}, parts of devices"), &stored, &parts);
    let parts_max = parts.iter().max().copied().unwrap_or(0);
    findings.expect(Rule::Devices, parts_max <= u32::from(GPU_PARTS), || {
        format!("node {id}: {parts_max} parts of a device are held")
    });
}

fn check_pools(state: &State, findings: &mut Findings) {
    for (id, pool) in state.pools.iter() {
        let nodes: Vec<_> = state.nodes.iter().filter(|(_, node)| node.pool == id).collect();
        let describe = || format!("pool {id}, nodes");
        findings.same(Rule::Pools, describe, &(pool.nodes as usize), &nodes.len());
        let shapes =
            state.managed_pools.get(&id).into_iter().flat_map(|managed| managed.known_resources());
        let resources: Vec<_> =
            (nodes.iter().map(|(_, node)| (node.facts.amounts, node.facts.devices.clone())))
                .chain(shapes.map(|shape| (shape.amounts, shape.devices())))
                .collect();
        let floor = resources.iter().fold(None, |floor, (amounts, devices)| {
            Some(Floor::with(floor, amounts, devices.len() as u32))
        });
        findings.same(Rule::Pools, || format!("pool {id}, smallest node"), &pool.floor, &floor);
        let mut sizes = Vec::new();
        for (amounts, devices) in &resources {
            Size::add(&mut sizes, amounts, devices);
        }
        let sizes = (state.feature_level >= feature::NODE_FAULTS).then_some(sizes);
        findings.same(Rule::Pools, || format!("pool {id}, sizes"), &pool.sizes, &sizes);
    }
    for (id, node) in state.nodes.iter() {
        let exists = state.pools.get(node.pool).is_some();
        findings.expect(Rule::Pools, exists, || format!("the pool of node {id} is gone"));
    }
}
