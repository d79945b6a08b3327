//! An attempt that saves results succeeds only after each of its machines has made the second copy
//! of its outputs. Part of property P10 in the parent module.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_core::event::Event;
use yard_core::feature;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct OutputsCopiedBeforeSuccess;

impl Invariant for OutputsCopiedBeforeSuccess {
    fn name(&self) -> &'static str {
        "outputs_copied_before_success"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        for event in &step.result.events {
            let Event::AttemptEnded { job, cause, allocation, .. } = event else { continue };
            let needs_copies = step.state.feature_level >= feature::VERIFIED_RESULTS
                && cause.is_success()
                && truth.jobs.get(job).is_some_and(|job| job.compiled.saves_results());
            let executions = if needs_copies { &truth.executions[..] } else { &[] };
            for run in executions.iter().filter(|run| run.assignment.allocation == *allocation) {
                let machine_index = run.machine_index;
                if !truth.copied_outputs.contains(&(machine_index, run.assignment)) {
                    return Err(format!(
                        "allocation {allocation} succeeded, although its outputs on machine \
                         {machine_index} have no copy"
                    ));
                }
            }
        }
        Ok(())
    }
}
