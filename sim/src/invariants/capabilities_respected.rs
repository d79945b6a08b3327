//! A job that needs a capability never starts on a machine whose agent is too old to have that
//! capability. This invariant is part of the property that upgrades of agents harm no job (P7 in
//! the parent module's list).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;

/// Checks the agent's version whenever the ranks of a job that needs a capability start.
#[derive(Debug, Default)]
pub struct CapabilitiesRespected;

impl Invariant for CapabilitiesRespected {
    fn name(&self) -> &'static str {
        "capabilities_respected"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::RanksStarted(execution) = observation else { return Ok(()) };
        let job = truth.jobs.get(&execution.job);
        let capabilities =
            job.and_then(|job| job.compiled.shape.selector.required_capabilities.as_ref());
        match capabilities {
            Some(capabilities) if truth.old_agent_machines.contains(&execution.machine_index) => {
                let job = execution.job;
                let machine_index = execution.machine_index;
                Err(format!(
                    "job {job} needs {capabilities:?}, and started on machine {machine_index}"
                ))
            }
            Some(_) | None => Ok(()),
        }
    }
}
