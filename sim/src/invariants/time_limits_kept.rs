//! No task runs on for longer than its time limit and its grace, whether or not its node can reach
//! a coordinator.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::{Command, JobCommand, Reply};

/// What the node leaves to the coordinator, and the time that a kill takes.
const SLACK_MS: u64 = 3_000;

/// The longest limit that each job ever had; `u64::MAX`: it had none at some time.
#[derive(Debug, Default)]
pub struct TimeLimitsKept {
    limits_ms: BTreeMap<JobId, u64>,
}

impl Invariant for TimeLimitsKept {
    fn name(&self) -> &'static str {
        "time_limits_kept"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        match seen {
            Seen::Applied(step) => {
                let id = match (step.command, &step.applied.reply) {
                    (_, Ok(Reply::Job(id))) => *id,
                    (Command::Job(JobCommand::Adjust { job, .. }), Ok(_)) => *job,
                    _ => return Ok(()),
                };
                let Some(job) = step.state.jobs.get(id) else { return Ok(()) };
                let limit_ms = job.plan.time_limit_ms.unwrap_or(u64::MAX);
                let longest_ms = self.limits_ms.entry(id).or_insert(limit_ms);
                *longest_ms = limit_ms.max(*longest_ms);
            }
            Seen::Ended(run) if !run.was_frozen => {
                let limit_ms = self.limits_ms.get(&run.job).copied().unwrap_or(u64::MAX);
                let grace_ms = truth.jobs.get(&run.job).map_or(0, |job| job.plan.grace_ms);
                let ran_ms =
                    run.until_us.unwrap_or(run.from_us).saturating_sub(run.from_us) / 1_000;
                let most_ms = limit_ms.saturating_add(grace_ms + SLACK_MS + ran_ms / 500);
                if ran_ms > most_ms {
                    let job = run.job;
                    let task = run.task;
                    return Err(format!("{job}[{task}] ran for {ran_ms} ms; it may {limit_ms}"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
