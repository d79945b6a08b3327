//! Chains: how many tasks of an array each slot gets at a time.
//!
//! When far more tasks wait than run, each place gets a chain of several. The length follows
//! factoring (Hummel, Schonberg and Flynn, 1992): half of an even share of what waits, so that
//! chains get shorter towards the end of the array and all places run dry together.
//!
//! A chain pays where its tasks are short: it saves a word to the coordinator and back for each. So
//! it is work for a moment, by what tasks of the array took lately. Until one has ended, each place
//! gets one.

use yard_common::id::{TaskIndex, TaskRange};
use yard_core::feature;

use crate::Policy;
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_core::retry::Tries;
use yard_core::state::{Job, State};

/// Tasks of one chain of an array of which `queued` tasks wait for `places` places, those that
/// its tasks hold already among them.
pub(crate) fn chain_len(queued: u32, places: u32, chain_max: u32) -> u32 {
    (queued / places.saturating_mul(2).max(1)).clamp(1, chain_max.max(1))
}

/// Tasks of one chain at most.
pub(crate) fn chain_max(view: &State, job: &Job, policy: &Policy) -> u32 {
    // At first nobody noted what tasks took.
    let is_first = view.feature_level < feature::NODE_FAULTS;
    let by_duration = job.task_duration.map_or(1, |task_duration| task_duration.chain_max());
    policy.chain_max.min(if is_first { CHAIN_TASKS_MAX } else { by_duration })
}

/// The queued tasks of a job in order, in chains of the lengths that are asked for. A task that
/// was tried before runs alone: it may fail again, and would keep the rest of a chain waiting.
pub(crate) fn build_chains(job: &Job, lens: impl IntoIterator<Item = u32>) -> Vec<Vec<TaskRange>> {
    let mut runs = job.tasks.queued().map(|(run, status)| (run, status.tries == Tries::default()));
    let mut rest = runs.next();
    let mut chains = Vec::new();
    for len in lens {
        let mut chain: Vec<TaskRange> = Vec::new();
        let mut missing = len;
        while let Some((run, fresh)) = rest {
            if missing == 0 || !fresh && !chain.is_empty() {
                break;
            }
            let taken = if fresh { run.len.min(missing) } else { 1 };
            let tasks = TaskRange { first: run.first, len: taken };
            match chain.last_mut() {
                Some(last) if last.end() == tasks.first => last.len += taken,
                Some(_) | None => chain.push(tasks),
            }
            rest = if taken < run.len {
                Some((TaskRange::between(tasks.end(), run.end()), fresh))
            } else {
                runs.next()
            };
            missing = if fresh { missing - taken } else { 0 };
        }
        if chain.is_empty() {
            break;
        }
        chains.push(chain);
    }
    chains
}

/// So many queued tasks of a gang in order, each alone, without those that are being repaired.
pub(crate) fn single_tasks_except(
    job: &Job,
    repaired: &[TaskIndex],
    count: usize,
) -> Vec<Vec<TaskRange>> {
    let queued = job.tasks.queued().flat_map(|(run, _)| run.indices());
    let others = queued.filter(|index| repaired.binary_search(index).is_err());
    others.take(count).map(|index| vec![TaskRange::one(index)]).collect()
}
