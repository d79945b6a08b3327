//! An attempt whose ranks saved and exited with 0 because the cluster stopped one of their peers
//! has not succeeded (P4).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use yard_core::event::Event;

/// Has no state: the ground truth knows which attempts were cut short.
#[derive(Debug, Default)]
pub struct StoppedIsNoSuccess;

impl Invariant for StoppedIsNoSuccess {
    fn name(&self) -> &'static str {
        "stopped_is_no_success"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        for event in &step.applied.events {
            if let Event::AttemptEnded { job, attempt, cause, allocation, .. } = event
                && cause.is_success()
                && truth.cut_short.contains(allocation)
            {
                return Err(format!("attempt {attempt} of job {job} was stopped, yet succeeded"));
            }
        }
        Ok(())
    }
}
