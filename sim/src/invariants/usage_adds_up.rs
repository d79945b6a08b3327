//! The billed GPU time equals the time for which GPUs were held, from grant to release in cluster
//! time. The sum here is computed independently of the state's usage records. This is part of the
//! property that resources are granted correctly (P3 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::AllocationId;
use yard_core::command::Command;
use yard_core::event::Event;
use yard_core::state::State;

/// GPUs that are held, and whose time is not yet in the total.
#[derive(Clone, Copy, Debug, Default)]
struct HeldGpus {
    /// The start of the time that has not been added yet.
    since_ms: u64,
    /// The amount in GPU parts, which are fractions of a GPU.
    parts: u64,
}

/// Adds up the GPU time that allocations have held.
#[derive(Debug, Default)]
pub struct UsageAddsUp {
    /// The GPUs that the assignments of each current allocation have held since its grant.
    assignment_gpus: BTreeMap<AllocationId, HeldGpus>,
    /// The GPUs of all spares, as of the last sample.
    spare_gpus: HeldGpus,
    /// The total so far, in GPU parts times milliseconds.
    gpu_part_ms: u128,
}

impl UsageAddsUp {
    /// Adds the spares' GPU time since the last sample, and takes a new sample.
    fn accrue_spare_usage(&mut self, state: &State, now_ms: u64) {
        let HeldGpus { since_ms, parts } = self.spare_gpus;
        self.gpu_part_ms += u128::from(now_ms.saturating_sub(since_ms)) * u128::from(parts);
        let spares = state.allocations.iter().flat_map(|(_, allocation)| allocation.spares());
        let current_parts = spares.map(|spare| spare.gpus.total_parts()).sum();
        self.spare_gpus = HeldGpus { since_ms: now_ms, parts: current_parts };
    }

    /// Adds the GPU time of assignments that a gang has lost. A rebooted machine releases its GPUs
    /// while the gang's other nodes still hold theirs. So does an attempt that waits for copies.
    fn accrue_lost_assignments(&mut self, state: &State, now_ms: u64) {
        for (id, HeldGpus { since_ms, parts }) in &mut self.assignment_gpus {
            let Some(allocation) = state.allocations.get(*id) else { continue };
            let current_parts: u64 =
                allocation.assignments.iter().map(|assignment| assignment.gpus.total_parts()).sum();
            let released_parts = u128::from(*parts - current_parts);
            self.gpu_part_ms += u128::from(now_ms - *since_ms) * released_parts;
            *parts = current_parts;
        }
    }
}

impl Invariant for UsageAddsUp {
    fn name(&self) -> &'static str {
        "usage_adds_up"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(step) => {
                let now_ms = step.state.now_ms();
                self.accrue_spare_usage(step.state, now_ms);
                if matches!(step.command, Command::Node(_) | Command::Report(_)) {
                    self.accrue_lost_assignments(step.state, now_ms);
                }
                for event in &step.result.events {
                    match event {
                        Event::AllocationGranted { allocation, .. } => {
                            let new_allocation = step.state.allocations.get(*allocation);
                            let assignments = new_allocation
                                .map_or(&[][..], |new_allocation| &new_allocation.assignments);
                            let parts = assignments
                                .iter()
                                .map(|assignment| assignment.gpus.total_parts())
                                .sum();
                            self.assignment_gpus
                                .entry(*allocation)
                                .or_insert(HeldGpus { since_ms: now_ms, parts });
                        }
                        Event::AllocationReleased(allocation) => {
                            if let Some(HeldGpus { since_ms, parts }) =
                                self.assignment_gpus.remove(allocation)
                            {
                                self.gpu_part_ms +=
                                    u128::from(now_ms - since_ms) * u128::from(parts);
                            }
                        }
                        _ => {}
                    }
                }
                Ok(())
            }
            Observation::RunFinished { state, .. } => {
                let billed_part_ms: u128 =
                    state.usage.iter().map(|(_, row)| row.gpu_part_ms.to_u128()).sum();
                if billed_part_ms == self.gpu_part_ms {
                    return Ok(());
                }
                Err(format!(
                    "{billed_part_ms} part-milliseconds of GPUs billed, {} held",
                    self.gpu_part_ms
                ))
            }
            _ => Ok(()),
        }
    }
}
