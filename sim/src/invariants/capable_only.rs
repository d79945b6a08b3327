//! A job that needs what only later agents can do starts on no machine whose agent is of a version
//! before.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;

/// Keeps no books.
#[derive(Debug, Default)]
pub struct CapableOnly;

impl Invariant for CapableOnly {
    fn name(&self) -> &'static str {
        "capable_only"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Started(run) = seen else { return Ok(()) };
        let job = truth.jobs.get(&run.job);
        let needs = job.and_then(|job| job.plan.shape.place.needs.as_ref());
        match needs {
            Some(needs) if truth.older.contains(&run.machine) => {
                let job = run.job;
                let machine = run.machine;
                Err(format!("job {job} needs {needs:?}, and started on machine {machine}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
