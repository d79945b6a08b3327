//! Two attempts of a `strict` job's task never run at the same time, provided that clocks drift by
//! at most a thousandth. Ranks whose machine was frozen are exempt, since a frozen machine cannot
//! enforce their deadline. Part of the property that only one attempt of a task has any effect (P2
//! in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::{Execution, GroundTruth};
use yard_core::job::IsolationClass;

/// Checks that the attempts of a `strict` job's task do not overlap.
#[derive(Debug, Default)]
pub struct NoOverlapStrict;

impl Invariant for NoOverlapStrict {
    fn name(&self) -> &'static str {
        "no_overlap_strict"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::RanksStarted(execution) = observation else { return Ok(()) };
        if !truth.has_isolation(execution.job, IsolationClass::Strict) {
            return Ok(());
        }
        let overlaps = |other: &&Execution| {
            other.attempt != execution.attempt && other.ended_at_us.is_none() && !other.was_frozen
        };
        match truth.executions_of(execution.job, execution.task).find(overlaps) {
            None => Ok(()),
            Some(other) => Err(format!(
                "{}[{}]#{} runs on machine {} while #{} starts on machine {}",
                execution.job,
                execution.task,
                other.attempt,
                other.machine_index,
                execution.attempt,
                execution.machine_index
            )),
        }
    }
}
