//! Each attempt of a task has its own number, one above the previous one, and ends once. A number
//! may be reused only if its attempt never started, and never will. This invariant is part of the
//! property that only one attempt of a task has any effect (P2 in the parent module's list).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_core::event::Event;

/// Tracks the attempts of each task.
#[derive(Debug, Default)]
pub struct AttemptNumbersIncrease {
    latest_attempts: BTreeMap<(JobId, TaskIndex), LatestAttempt>,
}

/// The number of a task's latest attempt, and whether that attempt has ended.
type LatestAttempt = (u32, bool);

/// The values of the second field of a `LatestAttempt`.
const ENDED: bool = true;
const NOT_ENDED: bool = false;

impl Invariant for AttemptNumbersIncrease {
    fn name(&self) -> &'static str {
        "attempt_numbers_increase"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let events = match observation {
            Observation::CommandApplied(step) => &step.result.events,
            Observation::RanksStarted(execution) => {
                let allocation = execution.assignment.allocation;
                let attempt_number = execution.attempt;
                let mut executions = truth.executions_of(execution.job, execution.task);
                let conflicting_execution = executions.find(|other| {
                    other.attempt == attempt_number && other.assignment.allocation != allocation
                });
                return conflicting_execution.map_or(Ok(()), |other| {
                    let task = format!("{}[{}]#{attempt_number}", execution.job, execution.task);
                    let assignment = execution.assignment;
                    Err(format!("{task} runs as {assignment} and ran as {}", other.assignment))
                });
            }
            _ => return Ok(()),
        };
        for event in events {
            match event {
                Event::AllocationGranted { job, tasks, attempt, .. } => {
                    for task in tasks.indices() {
                        let previous =
                            self.latest_attempts.insert((*job, task), (attempt.0, NOT_ENDED));
                        let (previous_number, has_ended) = previous.unwrap_or((0, ENDED));
                        let mut executions = truth.executions_of(*job, task);
                        // A number is reusable if its attempt has not ended, and never started any
                        // ranks.
                        let is_number_reusable = !has_ended
                            && executions.all(|execution| execution.attempt.0 < previous_number);
                        if attempt.0 != previous_number + 1
                            && !(is_number_reusable && attempt.0 == previous_number)
                        {
                            return Err(format!(
                                "{job}[{task}] got attempt {attempt} after {previous:?}"
                            ));
                        }
                    }
                }
                Event::AttemptEnded { job, tasks, attempt, .. } => {
                    for task in tasks.indices() {
                        let previous =
                            self.latest_attempts.insert((*job, task), (attempt.0, ENDED));
                        if previous != Some((attempt.0, NOT_ENDED)) {
                            return Err(format!(
                                "{job}[{task}]#{attempt} ended after {previous:?}"
                            ));
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
