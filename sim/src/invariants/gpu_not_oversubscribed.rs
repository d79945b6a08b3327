//! No GPU is oversubscribed: the fractions ("parts") of one GPU that running ranks use never add up
//! to more than the whole GPU, and neither do the fractions that the state has granted. This is
//! part of the property that no resource is granted twice (P3 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::gpu::WHOLE_GPU_PARTS;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct GpuNotOversubscribed;

impl Invariant for GpuNotOversubscribed {
    fn name(&self) -> &'static str {
        "gpu_not_oversubscribed"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        match observation {
            Observation::RanksStarted(execution) => {
                let mut used_parts_by_gpu = BTreeMap::new();
                for running_execution in truth.running_executions_on(execution.machine_index) {
                    let id = running_execution.assignment;
                    let grant = truth.gpu_grants.get(&(
                        id.allocation,
                        id.group_index,
                        execution.machine_index,
                    ));
                    let Some(grant) = grant else { continue };
                    for position in grant.devices.positions() {
                        let used_parts = used_parts_by_gpu.entry(position).or_insert(0);
                        *used_parts += grant.parts;
                        if *used_parts > WHOLE_GPU_PARTS {
                            let machine_index = execution.machine_index;
                            return Err(format!(
                                "GPU {position} of machine {machine_index} uses {used_parts} parts"
                            ));
                        }
                    }
                }
                Ok(())
            }
            Observation::PeriodicCheck { state, .. } => {
                for (id, node) in state.nodes.iter() {
                    let mut used_parts_by_gpu = vec![0u32; node.inventory.devices.len()];
                    let allocation_grants =
                        node.allocations.iter().filter_map(|(allocation_id, ())| {
                            let assignments =
                                state.allocations.get(*allocation_id)?.assignments.iter();
                            let node_assignments =
                                assignments.filter(|assignment| assignment.node == id);
                            Some(node_assignments.map(|assignment| assignment.gpus))
                        });
                    // Leftovers are assignments of ended attempts whose processes are not reaped
                    // yet.
                    let leftover_grants =
                        node.leftover_assignments.iter().map(|(_, leftover)| leftover.gpus);
                    let spare_grants = state.spares_on(id).map(|(_, spare)| spare.gpus);
                    for grant in
                        allocation_grants.flatten().chain(leftover_grants).chain(spare_grants)
                    {
                        for position in grant.devices.positions() {
                            used_parts_by_gpu[position] += u32::from(grant.parts);
                        }
                    }
                    let used_parts_max = used_parts_by_gpu.iter().copied().max().unwrap_or(0);
                    if used_parts_max > u32::from(WHOLE_GPU_PARTS) {
                        return Err(format!(
                            "{used_parts_max} parts of a GPU of node {id} are held"
                        ));
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
