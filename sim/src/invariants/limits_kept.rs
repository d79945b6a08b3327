//! What queues, workspaces and owners hold, counted from the allocations themselves, stays within
//! the limit where something is granted, and no array runs more tasks than it may. What was granted
//! before a limit was set, and has not started, may start within that limit only (P3).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use crate::operator_changes::{bounded, has_begun};
use yard_common::id::JobId;
use yard_core::command::{Command, Holder, JobCommand, LimitScope};
use yard_core::event::Event;
use yard_core::state::{Allocation, Holding, HoldingKey, State};

/// Keeps no books.
#[derive(Debug, Default)]
pub struct LimitsKept;

/// What allocations of a kind hold of a total, by the records.
fn held(state: &State, key: HoldingKey, is_kind: impl Fn(&Allocation) -> bool) -> Holding {
    let mut sum = Holding::default();
    for (_, allocation) in state.allocations.iter().filter(|(_, one)| is_kind(one)) {
        let Some(job) = state.jobs.get(allocation.job) else { continue };
        let counts = State::payers(job).keys().iter().any(|(of, _, _)| *of == key);
        if counts {
            sum.tasks += 1;
            sum.gpu_parts += allocation.shares.iter().map(|s| s.gpus.total_parts()).sum::<u64>();
            sum.gpu_parts += allocation.spares().iter().map(|s| s.gpus.total_parts()).sum::<u64>();
        }
    }
    sum
}

/// Whether its node may start another task of it.
fn may_start(allocation: &Allocation) -> bool {
    allocation.keep > allocation.started && allocation.cause.is_none() && !is_gang(allocation)
}

/// Whether it is a gang that was told to begin.
fn is_gang(allocation: &Allocation) -> bool {
    allocation.shares.len() > 1 && has_begun(allocation)
}

fn counts(allocation: &Allocation) -> bool {
    may_start(allocation) || has_begun(allocation)
}

/// A limit was set: whatever may start now would start within it.
fn check_limit(state: &State, scope: LimitScope) -> Result<(), String> {
    let Some(limit) = state.holdings.limit(scope) else { return Ok(()) };
    for key in bounded(state, scope) {
        let all = held(state, key, counts);
        let starting = held(state, key, may_start);
        let tasks = starting.tasks > 0 && limit.tasks.is_some_and(|max| all.tasks > max);
        let gpus = starting.gpu_parts > 0 && limit.gpu_parts.is_some_and(|max| all.gpu_parts > max);
        if tasks || gpus {
            return Err(format!("{key:?} may start more than {limit:?}: {starting:?} of {all:?}"));
        }
    }
    Ok(())
}

/// Fewer tasks of an array may run at a time: those that run count first.
fn check_throttle(state: &State, id: JobId) -> Result<(), String> {
    let array = state.jobs.get(id).and_then(|job| job.plan.array.as_ref());
    let Some(max) = array.and_then(|array| array.running_max) else { return Ok(()) };
    let own = || state.allocations.iter().map(|(_, one)| one).filter(|one| one.job == id);
    let all = own().filter(|one| counts(one));
    let begun = own().filter(|one| has_begun(one));
    let all = all.count();
    let begun = begun.count();
    if all > begun.max(max as usize) {
        Err(format!("{all} tasks of array {id} run or may start, {max} may: {begun} run"))
    } else {
        Ok(())
    }
}

impl Invariant for LimitsKept {
    fn name(&self) -> &'static str {
        "limits_kept"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        let state = step.state;
        for fact in &step.applied.events {
            let Event::Granted { job: id, .. } = fact else { continue };
            let Some(job) = state.jobs.get(*id) else { continue };
            let running = state.allocations.iter().filter(|(_, a)| a.job == *id).count() as u32;
            let max = job.plan.array.as_ref().and_then(|array| array.running_max);
            if max.is_some_and(|max| running > max) {
                return Err(format!("{running} tasks of array {id} run, {max:?} may"));
            }
            for (key, scope, _) in State::payers(job).keys() {
                let Some(limit) = state.holdings.limit(scope) else { continue };
                let sum = held(state, key, |_| true);
                let tasks = limit.tasks.is_some_and(|max| sum.tasks > max);
                let gpus = limit.gpu_parts.is_some_and(|max| {
                    let own = state.allocations.iter().filter(|(_, a)| a.job == *id);
                    let mut shares = own.flat_map(|(_, a)| &a.shares);
                    sum.gpu_parts > max && shares.any(|share| !share.gpus.devices.is_empty())
                });
                if tasks || gpus {
                    return Err(format!("{key:?} holds {sum:?} under {limit:?}"));
                }
            }
        }
        // A request that is asked again changes nothing.
        match step.command {
            _ if step.applied.reply.is_err() || step.applied.events.is_empty() => Ok(()),
            Command::Holder(Holder::SetLimit(scope, _)) => check_limit(state, *scope),
            Command::Job(JobCommand::Adjust { job, change }) if change.running_max.is_some() => {
                check_throttle(state, *job)
            }
            _ => Ok(()),
        }
    }
}
