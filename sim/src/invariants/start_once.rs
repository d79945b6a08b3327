//! Each assignment of an attempt starts at most once on its node, despite any crashes. Part of the
//! property that only one attempt of a task has any effect (P2 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;

/// Checks, whenever ranks start, that it is the first start of their attempt and assignment on that
/// machine.
#[derive(Debug, Default)]
pub struct StartOnce;

impl Invariant for StartOnce {
    fn name(&self) -> &'static str {
        "start_once"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::RanksStarted(execution) = observation else { return Ok(()) };
        let starts_on_machine =
            truth.executions_of(execution.job, execution.task).filter(|other| {
                other.attempt == execution.attempt
                    && other.machine_index == execution.machine_index
                    && other.assignment == execution.assignment
            });
        match starts_on_machine.count() {
            1 => Ok(()),
            start_count => Err(format!(
                "{}[{}]#{} started {start_count} times on machine {}",
                execution.job, execution.task, execution.attempt, execution.machine_index
            )),
        }
    }
}
