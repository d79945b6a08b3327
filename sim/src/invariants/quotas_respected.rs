//! No new allocation takes a queue, workspace or owner over its quota of tasks or GPUs, or an array
//! over its throttle, the maximum number of running tasks. Usage is counted from the allocations
//! themselves. An allocation that was granted before a quota or throttle was set, and has not
//! started, may start only within the new limit. Part of property P3, which the parent module
//! defines.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use crate::operator_changes::{may_have_started, usage_keys_in_scope};
use yard_common::id::JobId;
use yard_core::command::{Command, ConfigCommand, JobCommand, QuotaScope};
use yard_core::event::Event;
use yard_core::state::{Allocation, QuotaUsage, QuotaUsageKey, State};

/// Checks quotas and throttles after each command.
#[derive(Debug, Default)]
pub struct QuotasRespected;

/// Adds up the tasks and GPUs of the allocations that count against `key` and match the filter.
fn sum_usage(
    state: &State,
    key: QuotaUsageKey,
    filter: impl Fn(&Allocation) -> bool,
) -> QuotaUsage {
    let mut usage = QuotaUsage::default();
    for (_, allocation) in state.allocations.iter().filter(|(_, allocation)| filter(allocation)) {
        let Some(job) = state.jobs.get(allocation.job) else { continue };
        let counts_against_key = State::quota_subjects(job)
            .applicable_quotas()
            .iter()
            .any(|(quota_key, _, _)| *quota_key == key);
        if counts_against_key {
            usage.task_count += u64::from(allocation.holds_resources());
            usage.gpu_parts += allocation
                .assignments
                .iter()
                .map(|assignment| assignment.gpus.total_parts())
                .sum::<u64>();
            usage.gpu_parts +=
                allocation.spares().iter().map(|spare| spare.gpus.total_parts()).sum::<u64>();
        }
    }
    usage
}

/// Whether an allocation has a task that has not started, and that its nodes may still start.
fn can_start_task(allocation: &Allocation) -> bool {
    allocation.startable_task_count > allocation.started_task_count
        && allocation.stop_cause.is_none()
        && !is_started_gang(allocation)
}

/// Whether an allocation is a gang whose nodes have been instructed to start their ranks.
fn is_started_gang(allocation: &Allocation) -> bool {
    allocation.assignments.len() > 1 && may_have_started(allocation)
}

fn is_started_or_startable(allocation: &Allocation) -> bool {
    can_start_task(allocation) || may_have_started(allocation)
}

/// Checks, after a quota was set, that the allocations that can still start a task fit within it.
fn check_quota(state: &State, scope: QuotaScope) -> Result<(), String> {
    let Some(quota) = state.quota_table.quota(scope) else { return Ok(()) };
    for key in usage_keys_in_scope(state, scope) {
        let total_usage = sum_usage(state, key, is_started_or_startable);
        let startable_usage = sum_usage(state, key, can_start_task);
        let exceeds_tasks = startable_usage.task_count > 0
            && quota.tasks.is_some_and(|max| total_usage.task_count > max);
        let exceeds_gpus = startable_usage.gpu_parts > 0
            && quota.gpu_parts.is_some_and(|max| total_usage.gpu_parts > max);
        if exceeds_tasks || exceeds_gpus {
            return Err(format!(
                "{key:?} may start more than {quota:?}: {startable_usage:?} of {total_usage:?}"
            ));
        }
    }
    Ok(())
}

/// Checks an array's allocations after its throttle was changed. Started tasks may exceed the
/// throttle, but then no other task may start.
fn check_throttle(state: &State, id: JobId) -> Result<(), String> {
    let array = state.jobs.get(id).and_then(|job| job.compiled.array.as_ref());
    let Some(running_max) = array.and_then(|array| array.running_max) else { return Ok(()) };
    let allocations = || {
        state
            .allocations
            .iter()
            .map(|(_, allocation)| allocation)
            .filter(|allocation| allocation.job == id)
    };
    let total_count =
        allocations().filter(|allocation| is_started_or_startable(allocation)).count();
    let started_count = allocations().filter(|allocation| may_have_started(allocation)).count();
    if total_count > started_count.max(running_max as usize) {
        Err(format!(
            "{total_count} tasks of array {id} run or may start, but its throttle is \
             {running_max}; {started_count} run"
        ))
    } else {
        Ok(())
    }
}

impl Invariant for QuotasRespected {
    fn name(&self) -> &'static str {
        "quotas_respected"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(applied) = observation else { return Ok(()) };
        let state = applied.state;
        for event in &applied.result.events {
            let Event::AllocationGranted { job: id, .. } = event else { continue };
            let Some(job) = state.jobs.get(*id) else { continue };
            let running_count =
                state.allocations.iter().filter(|(_, allocation)| allocation.job == *id).count()
                    as u32;
            let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
            if running_max.is_some_and(|running_max| running_count > running_max) {
                return Err(format!(
                    "{running_count} tasks of array {id} run, but its throttle is {running_max:?}"
                ));
            }
            for (key, scope, _) in State::quota_subjects(job).applicable_quotas() {
                let Some(quota) = state.quota_table.quota(scope) else { continue };
                let usage = sum_usage(state, key, |_| true);
                let exceeds_tasks = quota.tasks.is_some_and(|max| usage.task_count > max);
                // A job that holds no GPUs cannot be the cause of an exceeded GPU quota.
                let exceeds_gpus = quota.gpu_parts.is_some_and(|max| {
                    let job_allocations =
                        state.allocations.iter().filter(|(_, allocation)| allocation.job == *id);
                    let mut assignments =
                        job_allocations.flat_map(|(_, allocation)| &allocation.assignments);
                    usage.gpu_parts > max
                        && assignments.any(|assignment| !assignment.gpus.devices.is_empty())
                });
                if exceeds_tasks || exceeds_gpus {
                    return Err(format!("{key:?} uses {usage:?}, above its limit {quota:?}"));
                }
            }
        }
        match applied.command {
            // A repeated request is not checked again. The original request asked the nodes to
            // return the unstarted tasks above the new limit to the queue. Such a task may have
            // started before its node received that instruction.
            _ if applied.result.reply.is_err() || applied.is_repeated_request => Ok(()),
            Command::Config(ConfigCommand::SetQuota(scope, _)) => check_quota(state, *scope),
            Command::Job(JobCommand::Adjust { job, adjustment })
                if adjustment.running_max.is_some() =>
            {
                check_throttle(state, *job)
            }
            _ => Ok(()),
        }
    }
}
