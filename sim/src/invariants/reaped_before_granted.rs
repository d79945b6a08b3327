//! An ended attempt's resources are not granted again until its node has reaped its processes: when
//! a GPU is granted, no process of another attempt still holds it, unless both attempts have
//! fractions that fit into it together. This is part of the property that only one attempt of a
//! task has any effect (P2 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_core::event::Event;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct ReapedBeforeGranted;

impl Invariant for ReapedBeforeGranted {
    fn name(&self) -> &'static str {
        "reaped_before_granted"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        for event in &applied_command.result.events {
            let Event::AllocationGranted { allocation, .. } = event else { continue };
            let Some(new_allocation) = applied_command.state.allocations.get(*allocation) else {
                continue;
            };
            for assignment in &new_allocation.assignments {
                // In the simulator, a node's id is also the index of its machine.
                let machine_index = assignment.node.0 as usize;
                for other_assignment in truth
                    .assignments_with_processes_on(machine_index)
                    .filter(|other_assignment| other_assignment.allocation != *allocation)
                {
                    let grant = truth.gpu_grants.get(&(
                        other_assignment.allocation,
                        other_assignment.group_index,
                        machine_index,
                    ));
                    let Some(grant) = grant else { continue };
                    let shares_a_gpu = grant.devices.intersects(assignment.gpus.devices);
                    // Attempts may share a GPU if their fractions fit into it. A whole GPU has
                    // `WHOLE_GPU_PARTS` parts.
                    let combined_parts = u32::from(grant.parts) + u32::from(assignment.gpus.parts);
                    if shares_a_gpu && combined_parts > u32::from(WHOLE_GPU_PARTS) {
                        return Err(format!(
                            "allocation {allocation} got GPUs of machine {machine_index} on which \
                             processes of {other_assignment} exist"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
