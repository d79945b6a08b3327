//! A node that shrinks loses no attempt. When a machine's resources fall below the amount that is
//! allocated to its jobs, its running attempts continue, and it gets no new assignment that needs
//! the missing resources. This is part of the property that no resource is granted twice (P3 in
//! the parent module).

use super::{ApplyStep, Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{AllocationId, BootId, NodeId};
use yard_common::state::NodeState;
use yard_core::command::{Command, NodeCommand};
use yard_core::event::Event;
use yard_core::state::State;

/// Tracks the boot id that each node reported last.
#[derive(Debug, Default)]
pub struct ShrunkNodeKeepsJobs {
    boot_ids: BTreeMap<NodeId, BootId>,
}

impl Invariant for ShrunkNodeKeepsJobs {
    fn name(&self) -> &'static str {
        "shrunk_node_keeps_jobs"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        for event in &step.result.events {
            if let Event::AllocationGranted { allocation, .. } = event {
                check_capacity(step.state, *allocation)?;
            }
        }
        match step.command {
            Command::Node(NodeCommand::UpdateInventory { node, inventory }) => {
                let is_accepted = step.result.reply.is_ok();
                let previous_boot =
                    is_accepted.then(|| self.boot_ids.insert(*node, inventory.boot_id)).flatten();
                if previous_boot == Some(inventory.boot_id) {
                    check_no_assignment_lost(step, *node)
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }
}

/// Checks that a new allocation's nodes have the resources that it was granted.
fn check_capacity(state: &State, id: AllocationId) -> Result<(), String> {
    let Some(allocation) = state.allocations.get(id) else { return Ok(()) };
    for assignment in &allocation.assignments {
        let Some(node) = state.nodes.get(assignment.node) else { continue };
        let capacity = &node.inventory.amounts;
        let used = &node.used_amounts;
        let granted = &assignment.amounts;
        let resources = [
            ("CPUs", capacity.cpu_milli, used.cpu_milli, granted.cpu_milli),
            ("memory", capacity.memory_bytes, used.memory_bytes, granted.memory_bytes),
            ("disk", capacity.disk_bytes, used.disk_bytes, granted.disk_bytes),
        ];
        let overcommitted = resources
            .into_iter()
            .find(|(_, capacity, used, granted)| *granted > 0 && used > capacity);
        if let Some((resource_name, capacity, used, _)) = overcommitted {
            let node = assignment.node;
            return Err(format!(
                "{id} got {resource_name} of node {node}: {used} of {capacity} are allocated"
            ));
        }
    }
    Ok(())
}

/// Checks that an inventory update without a reboot has ended no assignment on the node.
fn check_no_assignment_lost(step: &ApplyStep<'_>, id: NodeId) -> Result<(), String> {
    let is_loss_on_node =
        |event: &Event| matches!(event, Event::AssignmentsLost { node, .. } if *node == id);
    // On a `Lost` node, assignments may expire during the same command for unrelated reasons.
    let is_node_not_lost =
        step.state.nodes.get(id).is_some_and(|node| node.state != NodeState::Lost);
    if is_node_not_lost && step.result.events.iter().any(is_loss_on_node) {
        return Err(format!("attempts on node {id} ended because of an inventory update"));
    }
    Ok(())
}
