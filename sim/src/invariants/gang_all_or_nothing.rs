//! After every command, an attempt holds all of its assignments or none: each group has a valid
//! number of nodes, each of those nodes lists the allocation, and a freed allocation is freed on
//! all nodes. [`crate::invariants`] lists this rule under the property P3.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_common::id::AllocationId;
use yard_core::event::Event;
use yard_core::state::State;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct GangAllOrNothing;

fn check_allocation(state: &State, id: AllocationId) -> Result<(), String> {
    let Some(allocation) = state.allocations.get(id) else {
        let stale_node = state.nodes.iter().find(|(_, node)| node.allocations.contains(&id));
        return match stale_node {
            Some((node, _)) => Err(format!("node {node} still lists released allocation {id}")),
            None => Ok(()),
        };
    };
    let shape = state.task_shapes.get(allocation.task_shape_id);
    for (group_index, group) in shape.groups.iter().enumerate() {
        let assignments = allocation
            .assignments
            .iter()
            .filter(|assignment| usize::from(assignment.group_index) == group_index);
        let node_count = assignments.count() as u32;
        if !state.jobs[allocation.job]
            .compiled
            .running_node_range(group_index)
            .contains(&node_count)
        {
            return Err(format!("allocation {id} has {node_count} nodes of group {}", group.name));
        }
    }
    for assignment in &allocation.assignments {
        let is_listed =
            state.nodes.get(assignment.node).is_some_and(|node| node.allocations.contains(&id));
        if !is_listed {
            return Err(format!("node {} does not list allocation {id}", assignment.node));
        }
    }
    Ok(())
}

impl Invariant for GangAllOrNothing {
    fn name(&self) -> &'static str {
        "gang_all_or_nothing"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(step) => {
                for event in &step.result.events {
                    if let Event::AllocationGranted { allocation, .. }
                    | Event::AllocationReleased(allocation) = event
                    {
                        check_allocation(step.state, *allocation)?;
                    }
                }
                Ok(())
            }
            Observation::PeriodicCheck { state, .. } => {
                state.allocations.iter().try_for_each(|(id, _)| check_allocation(state, id))
            }
            _ => Ok(()),
        }
    }
}
