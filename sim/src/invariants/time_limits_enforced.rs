//! No task runs longer than its time limit plus its grace period, whether or not its node can reach
//! a coordinator. This is part of P7 in the parent module's list of properties.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::{Command, JobCommand, Reply};

/// The time that a shim waits after the time limit for the coordinators to stop the task, plus the
/// duration of a kill.
const ENFORCEMENT_DELAY_MS_MAX: u64 = 3_000;

/// Tracks the longest time limit that each job ever had, or `u64::MAX` if it once had none.
#[derive(Debug, Default)]
pub struct TimeLimitsEnforced {
    longest_limits_ms: BTreeMap<JobId, u64>,
}

impl Invariant for TimeLimitsEnforced {
    fn name(&self) -> &'static str {
        "time_limits_enforced"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(applied_command) => {
                let id = match (applied_command.command, &applied_command.result.reply) {
                    (_, Ok(Reply::Job(id))) => *id,
                    (Command::Job(JobCommand::Adjust { job, .. }), Ok(_)) => *job,
                    _ => return Ok(()),
                };
                let Some(job) = applied_command.state.jobs.get(id) else { return Ok(()) };
                let limit_ms = job.compiled.time_limit_ms.unwrap_or(u64::MAX);
                let longest_ms = self.longest_limits_ms.entry(id).or_insert(limit_ms);
                *longest_ms = limit_ms.max(*longest_ms);
            }
            // A machine that was frozen could not enforce the limit.
            Observation::RanksEnded(execution) if !execution.was_frozen => {
                let limit_ms =
                    self.longest_limits_ms.get(&execution.job).copied().unwrap_or(u64::MAX);
                let grace_ms =
                    truth.jobs.get(&execution.job).map_or(0, |job| job.compiled.grace_ms);
                let ran_ms = execution
                    .ended_at_us
                    .unwrap_or(execution.started_at_us)
                    .saturating_sub(execution.started_at_us)
                    / 1_000;
                // A clock drifts by at most 0.1%. Allow twice that.
                let clock_drift_ms = ran_ms / 500;
                let allowed_ms =
                    limit_ms.saturating_add(grace_ms + ENFORCEMENT_DELAY_MS_MAX + clock_drift_ms);
                if ran_ms > allowed_ms {
                    let job = execution.job;
                    let task = execution.task;
                    return Err(format!(
                        "{job}[{task}] ran for {ran_ms} ms; its limit is {limit_ms}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
