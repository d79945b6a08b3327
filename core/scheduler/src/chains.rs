//! Chains: how many tasks of an array each allocation gets at a time.
//!
//! When far more tasks wait than can run, each place (room for one allocation) gets a chain of
//! several tasks. The length follows factoring (Hummel, Schonberg and Flynn, 1992): half of an even
//! share of the queued tasks, so that chains get shorter towards the end of the array and all
//! places finish together.
//!
//! A chain saves one round trip to the coordinator per task, which matters only for short tasks. So
//! its length is limited to a short run time, estimated from the array's recent task durations.
//! Until a task has finished, each place gets a single task.

use yard_common::id::{TaskIndex, TaskRange};
use yard_core::feature;

use crate::Policy;
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_core::retry::Tries;
use yard_core::state::{Job, State};

/// The chain length for an array with `queued` waiting tasks. `places` includes the allocations
/// that the array already has.
pub(crate) fn chain_len(queued: u32, places: u32, chain_max: u32) -> u32 {
    (queued / places.saturating_mul(2).max(1)).clamp(1, chain_max.max(1))
}

/// The maximum number of tasks in one of the job's chains.
pub(crate) fn chain_max(view: &State, job: &Job, policy: &Policy) -> u32 {
    // Earlier feature levels do not record task durations.
    let lacks_durations = view.feature_level < feature::NODE_FAULTS;
    let by_duration = job.task_duration.map_or(1, |task_duration| task_duration.chain_max());
    policy.chain_max.min(if lacks_durations { CHAIN_TASKS_MAX } else { by_duration })
}

/// Splits a job's queued tasks, in order, into chains of the lengths `lens`. A retried task runs
/// alone: it may fail again, and would delay the rest of its chain.
pub(crate) fn build_chains(job: &Job, lens: impl IntoIterator<Item = u32>) -> Vec<Vec<TaskRange>> {
    let mut runs = job.tasks.queued().map(|(run, status)| (run, status.tries == Tries::default()));
    let mut next_run = runs.next();
    let mut chains = Vec::new();
    for len in lens {
        let mut chain: Vec<TaskRange> = Vec::new();
        let mut missing = len;
        while let Some((run, is_first_try)) = next_run {
            if missing == 0 || !is_first_try && !chain.is_empty() {
                break;
            }
            let taken = if is_first_try { run.len.min(missing) } else { 1 };
            let tasks = TaskRange { first: run.first, len: taken };
            match chain.last_mut() {
                Some(last) if last.end() == tasks.first => last.len += taken,
                Some(_) | None => chain.push(tasks),
            }
            next_run = if taken < run.len {
                Some((TaskRange::between(tasks.end(), run.end()), is_first_try))
            } else {
                runs.next()
            };
            missing = if is_first_try { missing - taken } else { 0 };
        }
        if chain.is_empty() {
            break;
        }
        chains.push(chain);
    }
    chains
}

/// The first `count` queued tasks that are not being repaired, each as a chain of one.
pub(crate) fn single_tasks_except(
    job: &Job,
    repaired: &[TaskIndex],
    count: usize,
) -> Vec<Vec<TaskRange>> {
    let queued = job.tasks.queued().flat_map(|(run, _)| run.indices());
    let others = queued.filter(|index| repaired.binary_search(index).is_err());
    others.take(count).map(|index| vec![TaskRange::one(index)]).collect()
}
