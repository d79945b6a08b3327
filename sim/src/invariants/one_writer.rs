//! Ranks of a job with shared storage never run after a later attempt of their task has started:
//! they are dead, or stay frozen until they are. Ranks whose machine was frozen are exempt, since
//! it could not enforce their deadline. Part of the property P2 in the parent module.

use super::{Invariant, Observation};
use crate::ground_truth::{Execution, GroundTruth};

/// Checks this module's invariant. Needs no data of its own.
#[derive(Debug, Default)]
pub struct OneWriter;

impl Invariant for OneWriter {
    fn name(&self) -> &'static str {
        "one_writer"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        // Ranks that have resumed are found when they end.
        let (Observation::RanksStarted(subject) | Observation::RanksEnded(subject)) = observation
        else {
            return Ok(());
        };
        let job = truth.jobs.get(&subject.job);
        if job.is_none_or(|job| job.compiled.shared_storage_marker.is_none()) {
            return Ok(());
        }
        let executions = || truth.executions_of(subject.job, subject.task);
        let newest_attempt = executions().map(|execution| execution.attempt).max();
        let is_old_writer = |execution: &&Execution| {
            Some(execution.attempt) < newest_attempt
                && (execution.ended_at_us.is_none() || std::ptr::eq(*execution, *subject))
                && !execution.is_suspended
                && !execution.was_frozen
        };
        executions().find(is_old_writer).map_or(Ok(()), |old| {
            let Execution { job, task, attempt, machine_index, .. } = old;
            Err(format!(
                "{job}[{task}]#{attempt} runs on machine {machine_index} after its successor"
            ))
        })
    }
}
