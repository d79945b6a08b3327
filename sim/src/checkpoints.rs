//! Simulated jobs report checkpoints at random times. While a planned stop waits for a checkpoint,
//! they also report that they are still writing it. They do both even on nodes that are marked
//! `Lost`.

use crate::world::World;
use yard_common::state::AssignmentState;
use yard_core::agent::{AssignmentId, CheckpointReport, Input};

impl World {
    /// Makes the running assignments of a machine randomly report a checkpoint, or that one is
    /// still being written. Only jobs with a checkpoint policy report.
    pub(crate) fn report_checkpoints(&mut self, machine_index: usize) {
        let Some(agent) = &self.machines[machine_index].agent else { return };
        let has_checkpoint_policy = |job_id| {
            self.ground_truth.jobs.get(&job_id).is_some_and(|job| job.compiled.checkpoint.is_some())
        };
        let records = agent.automaton.persistent_state().records.values();
        let running_assignments: Vec<_> = records
            .filter(|record| record.state == AssignmentState::Running)
            .filter(|record| has_checkpoint_policy(record.assignment.job))
            .map(|record| {
                // The stop signal is delayed only while a stop waits for the checkpoint that it
                // requested.
                let is_checkpoint_requested = record.stop_signal_due_at_ms.is_some();
                (record.id(), record.last_checkpoint, is_checkpoint_requested)
            })
            .collect();
        for (id, last_checkpoint, is_checkpoint_requested) in running_assignments {
            if is_checkpoint_requested {
                self.record_coverage("stop waited for a checkpoint");
            }
            if self.rng.chance_permille(300) {
                let number = last_checkpoint.map_or(0, |(number, _)| number) + 1;
                let uri = format!("/c/{id}/{number}").into();
                let step = self.checkpoint_step(machine_index, id);
                let report = CheckpointReport {
                    number,
                    uri,
                    step,
                    is_for_planned_stop: is_checkpoint_requested,
                };
                self.step_agent(machine_index, Input::Checkpoint(id, report));
            } else if is_checkpoint_requested && self.rng.chance_permille(500) {
                self.step_agent(machine_index, Input::CheckpointProgress(id));
            }
        }
    }

    /// The step that an assignment has reached: one per millisecond. With managed checkpoints, the
    /// count starts at the restored step, so an attempt can be at a lower step than an earlier
    /// attempt had reached.
    fn checkpoint_step(&self, machine_index: usize, id: AssignmentId) -> u64 {
        let machine = &self.machines[machine_index];
        match machine.shims.get(&id) {
            Some(shim) if self.ground_truth.has_managed_checkpoints(shim.job) => {
                let now_ms = machine.clock.boot_ms(self.now_us);
                shim.resumed_step + now_ms.saturating_sub(shim.task_started_at_ms)
            }
            Some(_) | None => self.now_us / 1_000,
        }
    }
}
