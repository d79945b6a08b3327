//! When the cluster stops one rank of a gang, the other ranks may save a checkpoint and exit with
//! 0. That must not count as a successful attempt. Part of property P4 in the parent module: an
//! exit status is never invented.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_core::event::Event;

/// Checks that no attempt succeeds if, according to the ground truth, its ranks exited only because
/// another rank was stopped.
#[derive(Debug, Default)]
pub struct StoppedAttemptNotSuccessful;

impl Invariant for StoppedAttemptNotSuccessful {
    fn name(&self) -> &'static str {
        "stopped_attempt_not_successful"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        for event in &applied_command.result.events {
            if let Event::AttemptEnded { job, attempt, cause, allocation, .. } = event
                && cause.is_success()
                && truth.exited_after_peer_stopped.contains(allocation)
            {
                return Err(format!("attempt {attempt} of job {job} was stopped, yet succeeded"));
            }
        }
        Ok(())
    }
}
