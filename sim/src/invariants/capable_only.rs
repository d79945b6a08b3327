//! A job that needs a capability never starts on a machine whose agent is too old to have it. Part
//! of guarantee P7 (see the parent module).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct CapableOnly;

impl Invariant for CapableOnly {
    fn name(&self) -> &'static str {
        "capable_only"
    }

    fn see(&mut self, observation: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Started(execution) = observation else { return Ok(()) };
        let job = truth.jobs.get(&execution.job);
        let capabilities = job.and_then(|job| job.plan.shape.place.needs.as_ref());
        match capabilities {
            Some(capabilities) if truth.older.contains(&execution.machine) => {
                let job = execution.job;
                let machine_index = execution.machine;
                Err(format!(
                    "job {job} needs {capabilities:?}, and started on machine {machine_index}"
                ))
            }
            Some(_) | None => Ok(()),
        }
    }
}
