//! Invariants of the order in which jobs start: the job that the documented rules put first starts
//! as soon as it fits, and no other job delays it.
//!
//! Usage is measured in *GPU parts*, the fixed fractions into which a GPU is divided.

use super::oracle::{Round, task_gpu_parts};
use super::require;
use crate::invariants::Violation;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use yard_common::id::{AllocationId, JobId};
use yard_core::sharing::{AccountKey, Promise, PromiseTier};
use yard_core::state::{Allocation, Job, State};

/// The interval at which a waiting job's hold extends to one more node, according to the user
/// documentation.
const HOLD_EXTENSION_INTERVAL_MS: u64 = 30_000;
/// Fair-share accounts whose usage differs by less than this may be ranked either way, because of
/// rounding.
const USAGE_TOLERANCE_GPU_PARTS: f64 = 2.0;

/// Checks each round against the job order, and tracks the usage and promotions that this needs.
#[derive(Default)]
pub(super) struct OrderChecker {
    /// The exponential moving average of each account's usage, in GPU parts.
    average_usage: BTreeMap<AccountKey, f64>,
    /// For each user's account, when one of its jobs was last promoted: moved ahead because of its
    /// age.
    last_promoted_at_ms: BTreeMap<AccountKey, u64>,
    /// The job that was first in the order in the last round, and the time by which it must start,
    /// given the time limits of the running jobs.
    start_deadline: Option<(JobId, u64)>,
}

/// The fair-share accounts of a job: its workspace's, and its owner's within that workspace.
fn accounts(job: &Job) -> [AccountKey; 2] {
    [(job.workspace, None), user_account(job)]
}

fn user_account(job: &Job) -> AccountKey {
    (job.workspace, Some(job.owner))
}

/// The usage that each allocation adds to each of its accounts, in GPU parts. 16 CPUs count as one
/// GPU.
fn current_usage(state: &State) -> impl Iterator<Item = (AccountKey, f64)> {
    state.allocations.iter().flat_map(|(_, allocation)| {
        let job = &state.jobs[allocation.job];
        let cpu_milli: u64 =
            allocation.assignments.iter().map(|assignment| assignment.amounts.cpu_milli).sum();
        let parts = task_gpu_parts(job) as f64
            + (cpu_milli * super::oracle::PARTS_PER_GPU) as f64 / 16_000.0;
        accounts(job).map(|account| (account, parts))
    })
}

impl OrderChecker {
    /// Updates the moving averages for an interval in which `state` did not change.
    pub(super) fn advance_time(&mut self, state: &State, elapsed_ms: u64) {
        let decay_factor =
            0.5f64.powf(elapsed_ms as f64 / state.sharing.settings.half_life_ms as f64);
        self.average_usage.values_mut().for_each(|average| *average *= decay_factor);
        for (account, parts) in current_usage(state) {
            *self.average_usage.entry(account).or_default() += parts * (1.0 - decay_factor);
        }
    }

    pub(super) fn clear_start_deadline(&mut self) {
        self.start_deadline = None;
    }

    pub(super) fn check(&mut self, round: &Round<'_>) -> Result<(), Violation> {
        let previous_deadline = self.start_deadline.take();
        if let Some((id, invariant_name)) =
            self.expected_first_job(round).filter(|(id, _)| !round.is_placed(*id))
        {
            let same_job_deadline = previous_deadline.filter(|(job_id, _)| *job_id == id);
            let deadline_at_ms = same_job_deadline.map(|(_, at_ms)| at_ms);
            self.start_deadline =
                check_first_job_waiting(round, id, invariant_name, deadline_at_ms)?
                    .map(|at_ms| (id, at_ms));
        }
        for id in
            round.result.plan.policy_decisions.iter().flat_map(|decisions| &decisions.promoted_jobs)
        {
            let job = &round.state.jobs[*id];
            let is_earlier_promotion =
                |promise: &Promise| promise.job == *id && promise.tier == PromiseTier::Promoted;
            let was_promoted_earlier =
                round.state.sharing.promises().iter().any(is_earlier_promotion);
            require(
                was_promoted_earlier || self.is_promotion_due(round, job),
                "priority_respected",
                || format!("job {id} was promoted early"),
            )?;
            self.last_promoted_at_ms.insert(user_account(job), round.now_ms);
        }
        Ok(())
    }

    /// Whether a job has waited long enough to be promoted, counted from its submission or its
    /// user's last promotion, whichever is later.
    fn is_promotion_due(&self, round: &Round<'_>, job: &Job) -> bool {
        let last_promoted_at_ms =
            self.last_promoted_at_ms.get(&user_account(job)).copied().unwrap_or(0);
        let aging_ms = round.state.queues[job.queue].settings.policy().effective_aging_ms();
        aging_ms.is_some_and(|aging_ms| {
            job.submitted_at.cluster_ms.max(last_promoted_at_ms) + aging_ms <= round.now_ms
        })
    }

    /// The job that should start first, and the name of the invariant that requires it. `None` if
    /// there are repairs, preemptions, reservations, quotas or drains, or if the fair-share usages
    /// are too close to determine an order.
    fn expected_first_job(&self, round: &Round<'_>) -> Option<(JobId, &'static str)> {
        let state = round.is_unconstrained().then_some(round.state)?;
        let top_queue_settings = round
            .pending_jobs()
            .map(|(_, job)| &state.queues[job.queue].settings)
            .max_by_key(|settings| settings.priority)?;
        let mut jobs: Vec<_> = round
            .pending_jobs()
            .filter(|(_, job)| state.queues[job.queue].settings == *top_queue_settings)
            .collect();
        jobs.sort_by_key(|(id, _)| *id);
        let uses_fair_share = top_queue_settings.policy().uses_fair_share;
        let promises = state.sharing.promises().iter();
        let promises: Vec<&Promise> =
            promises.filter(|promise| jobs.iter().any(|(id, _)| *id == promise.job)).collect();
        let precedes_all_jobs =
            |promise: &&&Promise| uses_fair_share || promise.tier == PromiseTier::Promoted;
        if let Some(promise) = promises.iter().find(precedes_all_jobs) {
            return Some((promise.job, "start_not_delayed"));
        }
        if let Some((id, _)) = jobs.iter().find(|(_, job)| self.is_promotion_due(round, job)) {
            return Some((*id, "no_starvation"));
        }
        let sort_key = |job: &Job| {
            let has_reached_guarantee = round.allocated_gpu_parts(job.workspace)
                >= round.guaranteed_gpu_parts(job.workspace);
            (has_reached_guarantee, Reverse(job.compiled.priority))
        };
        let best_key = jobs.iter().map(|(_, job)| sort_key(job)).min()?;
        // For a job with a promised hold, `has_reached_guarantee` keeps the value from when the job
        // got the hold. The promise's tier records that value. Such a job is first among the jobs
        // with the same sort key.
        let promise_key = |promise: &Promise| {
            let priority = state.jobs[promise.job].compiled.priority;
            let had_reached_guarantee = promise.tier != PromiseTier::Guaranteed;
            (had_reached_guarantee, Reverse(priority))
        };
        let best_promise = promises.into_iter().min_by_key(|promise| promise_key(promise));
        if let Some(promise) = best_promise.filter(|promise| promise_key(promise) <= best_key) {
            return Some((promise.job, "start_not_delayed"));
        }
        jobs.retain(|(_, job)| sort_key(job) == best_key);
        if !uses_fair_share {
            let (oldest_id, _) = jobs[0];
            return Some((oldest_id, "priority_respected"));
        }
        let mut usage = self.average_usage.clone();
        current_usage(state)
            .for_each(|(account, parts)| *usage.entry(account).or_default() += parts);
        // Fair share compares workspaces first, and then the users within one.
        for account_level in 0..2 {
            let weighted_usage = |job: &Job| {
                let weight = state.sharing.entitlement(job.workspace).weight;
                usage.get(&accounts(job)[account_level]).unwrap_or(&0.0) / f64::from(weight)
            };
            let lowest_usage =
                jobs.iter().map(|(_, job)| weighted_usage(job)).min_by(f64::total_cmp)?;
            jobs.retain(|(_, job)| weighted_usage(job) < lowest_usage + USAGE_TOLERANCE_GPU_PARTS);
            let (_, oldest_job) = jobs[0];
            let is_tied = jobs.iter().any(|(_, job)| {
                accounts(job)[account_level] != accounts(oldest_job)[account_level]
            });
            if is_tied {
                return None;
            }
        }
        let (oldest_id, _) = jobs[0];
        Some((oldest_id, "fair_share_respected"))
    }
}

/// Checks that the first job has a reason to wait, and that its start has not moved past the
/// deadline from the previous round. Returns its new deadline, if time limits determine one.
fn check_first_job_waiting(
    round: &Round<'_>,
    id: JobId,
    invariant_name: &'static str,
    deadline_at_ms: Option<u64>,
) -> Result<Option<u64>, Violation> {
    let state = round.state;
    let job = &round.state.jobs[id];
    let release_nothing = |_: AllocationId, _: &Allocation| false;
    require(!round.fits(job, release_nothing), invariant_name, || {
        format!("job {id} is first and fits, but waits")
    })?;
    let is_any_attempt_stopping =
        state.allocations.iter().any(|(_, allocation)| allocation.stop_cause.is_some());
    if is_any_attempt_stopping
        || !job.compiled.other_shapes.is_empty()
        || !round.result.plan.preemptions().is_empty()
    {
        return Ok(None);
    }
    let released_at_ms = |allocation: &Allocation| {
        let compiled = &state.jobs[allocation.job].compiled;
        Some(allocation.granted_at_ms + compiled.time_limit_ms? + compiled.grace_ms)
    };
    let release_times =
        state.allocations.iter().filter_map(|(_, allocation)| released_at_ms(allocation));
    let fits_at = |at_ms: &u64| {
        round.fits(job, |_, allocation| {
            released_at_ms(allocation).is_some_and(|release_at_ms| release_at_ms <= *at_ms)
        })
    };
    let starts_at_ms = release_times.filter(fits_at).min();
    let meets_deadline = starts_at_ms.unwrap_or(u64::MAX) <= deadline_at_ms.unwrap_or(u64::MAX);
    require(meets_deadline, "start_not_delayed", || {
        format!("job {id} moved from {deadline_at_ms:?} to {starts_at_ms:?}")
    })?;
    let waited_ms = round.now_ms - job.submitted_at.cluster_ms;
    // No time limit frees enough resources for the job, and its hold has by now extended to every
    // node. So no other job may start on a node where the job does not fit yet.
    if starts_at_ms.is_none() && waited_ms >= time_to_hold_all_nodes_ms(state, job) {
        let mut assignments =
            round.result.plan.placements.iter().flat_map(|placement| &placement.assignments);
        let placed_on_needed_node = assignments
            .find(|assignment| !round.fits_on_node(job, assignment.node, release_nothing));
        require(placed_on_needed_node.is_none(), "no_starvation", || {
            format!("job {id} waits for {placed_on_needed_node:?}")
        })?;
    }
    Ok(starts_at_ms)
}

/// How long the first job waits at most before its hold has extended to every node.
fn time_to_hold_all_nodes_ms(state: &State, job: &Job) -> u64 {
    let priority = state.queues[job.queue].settings.priority;
    let mut queues = state.queues.iter().map(|(_, queue)| &queue.settings);
    let node_count = state.nodes.len() as u32;
    let mut interval_count = node_count;
    if queues.any(|queue| queue.priority == priority && queue.policy().uses_fair_share) {
        // With fair share, a hold extends more slowly. After one interval, it covers at least two
        // nodes. Each doubling of the wait then adds one more.
        interval_count = interval_count.max(2u32.pow(node_count.saturating_sub(2)));
    }
    HOLD_EXTENSION_INTERVAL_MS * u64::from(interval_count)
}
