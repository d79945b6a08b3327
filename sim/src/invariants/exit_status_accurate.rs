//! The reported exit of an attempt matches the ground truth. A success is reported only if ranks
//! exited with 0 on at least the job's minimum number of nodes, or on one node if the first rank
//! alone decides the job's success. Any other exit code, a signal or an OOM kill is reported only
//! if some rank ended that way. If no shim recorded how a rank exited, the cluster is allowed to
//! report the exit as unknown, but must not invent a status. Part of property P4 (see the parent
//! module).

use super::{Invariant, Observation};
use crate::ground_truth::{Execution, GroundTruth};
use yard_common::ExitCause;
use yard_core::event::Event;
use yard_core::job::SuccessRule;

/// Compares the cause of each `AttemptEnded` event with the actual exits of the attempt's ranks.
#[derive(Debug, Default)]
pub struct ExitStatusAccurate;

impl Invariant for ExitStatusAccurate {
    fn name(&self) -> &'static str {
        "exit_status_accurate"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        for event in &step.result.events {
            let Event::AttemptEnded { job, tasks, attempt, cause, .. } = event else { continue };
            let Some(job_truth) = truth.jobs.get(job) else { continue };
            let compiled = &job_truth.compiled;
            for task in tasks.indices() {
                let executions = truth
                    .executions_of(*job, task)
                    .filter(|execution| execution.attempt == *attempt);
                let matches_cause = |execution: &&Execution| {
                    execution.exit.is_some_and(|exit| exit.cause == *cause)
                };
                let is_truthful = match cause {
                    ExitCause::Exited(0) => {
                        let successes: Vec<_> = executions.filter(matches_cause).collect();
                        // There is one execution for each node that ran ranks.
                        let node_count_min = compiled.running_nodes_min();
                        let required_count = if compiled.success_rule == SuccessRule::FirstRank {
                            1
                        } else {
                            node_count_min
                        };
                        successes.len() as u32 >= required_count
                    }
                    ExitCause::Exited(_) | ExitCause::OutOfMemory | ExitCause::Signaled(_) => {
                        executions.filter(matches_cause).count() > 0
                    }
                    _ => true,
                };
                if !is_truthful {
                    return Err(format!("{job}[{task}]#{attempt} did not end as {cause}"));
                }
            }
        }
        Ok(())
    }
}
