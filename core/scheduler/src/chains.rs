//! Chains: how many tasks of an array each allocation gets at a time.
//!
//! When far more tasks wait than can run, each **slot** (the resources for one allocation) gets a
//! chain of several tasks. The length follows the factoring algorithm (Hummel, Schonberg and Flynn,
//! 1992): half of the queued tasks are divided among the slots, so that chains get shorter towards
//! the end of the array and all slots finish together.
//!
//! A chain saves one round trip to the coordinator per task, which matters only for short tasks. So
//! a chain gets only as many tasks as can finish in a short time, judging by the array's recent
//! task durations. Until a task has finished, each slot gets a single task.

use crate::SchedulerInputs;
use yard_common::id::{TaskIndex, TaskRange};
use yard_core::retry::RetryCounts;
use yard_core::state::Job;

/// The chain length for an array with `queued_count` waiting tasks. `slot_count` includes the
/// allocations that the array already has.
pub(crate) fn chain_len(queued_count: u32, slot_count: u32, len_max: u32) -> u32 {
    (queued_count / slot_count.saturating_mul(2).max(1)).clamp(1, len_max.max(1))
}

/// The maximum number of tasks in one of the job's chains.
pub(crate) fn chain_len_max(job: &Job, inputs: &SchedulerInputs) -> u32 {
    let len_max_by_duration =
        job.task_duration.map_or(1, |task_duration| task_duration.chain_len_max());
    inputs.chain_len_max.min(len_max_by_duration)
}

/// Splits a job's queued tasks, in order, into chains of the lengths `chain_lens`. A retried task
/// runs alone: it may fail again, and would delay the rest of its chain.
pub(crate) fn build_chains(
    job: &Job,
    chain_lens: impl IntoIterator<Item = u32>,
) -> Vec<Vec<TaskRange>> {
    let mut ranges = job.tasks.queued().map(|(range, status)| {
        let is_first_attempt = status.retry_counts == RetryCounts::default();
        (range, is_first_attempt)
    });
    let mut next_range = ranges.next();
    let mut chains = Vec::new();
    for requested_len in chain_lens {
        let mut chain: Vec<TaskRange> = Vec::new();
        let mut remaining_len = requested_len;
        while let Some((range, is_first_attempt)) = next_range {
            if remaining_len == 0 || !is_first_attempt && !chain.is_empty() {
                break;
            }
            let taken_count = if is_first_attempt { range.len.min(remaining_len) } else { 1 };
            let tasks = TaskRange { first: range.first, len: taken_count };
            match chain.last_mut() {
                Some(last_range) if last_range.end() == tasks.first => {
                    last_range.len += taken_count
                }
                Some(_) | None => chain.push(tasks),
            }
            next_range = if taken_count < range.len {
                Some((TaskRange::between(tasks.end(), range.end()), is_first_attempt))
            } else {
                ranges.next()
            };
            remaining_len = if is_first_attempt { remaining_len - taken_count } else { 0 };
        }
        if chain.is_empty() {
            break;
        }
        chains.push(chain);
    }
    chains
}

/// The first `count` queued tasks, each as a chain of one task. Skips `tasks_in_repair`, which must
/// be sorted.
pub(crate) fn single_task_chains(
    job: &Job,
    tasks_in_repair: &[TaskIndex],
    count: usize,
) -> Vec<Vec<TaskRange>> {
    let queued_tasks = job.tasks.queued().flat_map(|(range, _)| range.indices());
    let other_tasks = queued_tasks.filter(|index| tasks_in_repair.binary_search(index).is_err());
    other_tasks.take(count).map(|index| vec![TaskRange::one(index)]).collect()
}
