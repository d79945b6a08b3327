//! The job that the documented order puts first starts as soon as it fits, and nothing delays it.

use super::oracle::{Round, size};
use super::require;
use crate::invariants::Violation;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::sharing::AccountKey;
use yard_core::state::{Allocation, Job, State};

/// The documented time after which a hold extends to one more node.
const EXTENSION_MS: u64 = 30_000;
/// Usage that differs by fewer GPU parts may be ordered either way.
const ROUNDING: f64 = 2.0;

#[derive(Default)]
pub(super) struct OrderRules {
    /// The moving average of each account, in GPU parts.
    averages: BTreeMap<AccountKey, f64>,
    promoted_ms: BTreeMap<AccountKey, u64>,
    /// The first job, and when time limits said that it would start.
    deadline: Option<(JobId, u64)>,
}

fn accounts(job: &Job) -> [AccountKey; 2] {
    [(job.workspace, None), (job.workspace, Some(job.owner))]
}

/// What each running share costs its accounts, in GPU parts; 16 CPUs count as one GPU.
fn running(state: &State) -> impl Iterator<Item = (AccountKey, f64)> {
    state.allocations.iter().flat_map(|(_, attempt)| {
        let job = &state.jobs[attempt.job];
        let cpu_milli: u64 = attempt.shares.iter().map(|share| share.amounts.cpu_milli).sum();
        let parts = size(job) as f64 + (cpu_milli * super::oracle::GPU) as f64 / 16_000.0;
        accounts(job).map(|account| (account, parts))
    })
}

impl OrderRules {
    pub(super) fn pass_time(&mut self, state: &State, ms: u64) {
        let kept = 0.5f64.powf(ms as f64 / state.sharing.settings.half_life_ms as f64);
        self.averages.values_mut().for_each(|average| *average *= kept);
        for (account, parts) in running(state) {
            *self.averages.entry(account).or_default() += parts * (1.0 - kept);
        }
    }

    pub(super) fn forget_deadline(&mut self) {
        self.deadline = None;
    }

    pub(super) fn check(&mut self, round: &Round<'_>) -> Result<(), Violation> {
        let deadline = self.deadline.take();
        if let Some((id, rule)) = self.first(round).filter(|(id, _)| !round.starts(*id)) {
            let deadline_ms = deadline.filter(|(job, _)| *job == id).map(|(_, at_ms)| at_ms);
            self.deadline = check_waiting(round, id, rule, deadline_ms)?.map(|at_ms| (id, at_ms));
        }
        for id in round.planned.plan.decisions.iter().flat_map(|all| &all.promoted) {
            let job = &round.state.jobs[*id];
            require(self.is_overdue(round, job), "priority_respected", || {
                format!("job {id} was promoted early")
            })?;
            self.promoted_ms.insert(accounts(job)[1], round.now_ms);
        }
        Ok(())
    }

    fn is_overdue(&self, round: &Round<'_>, job: &Job) -> bool {
        let last_ms = self.promoted_ms.get(&accounts(job)[1]).copied().unwrap_or(0);
        let period_ms = round.state.queues[job.queue].set.policy().promotes_after_ms();
        period_ms.is_some_and(|ms| job.submitted.cluster_ms.max(last_ms) + ms <= round.now_ms)
    }

    /// The first job and the rule that makes it so; none if that is too close to call.
    fn first(&self, round: &Round<'_>) -> Option<(JobId, &'static str)> {
        let state = round.is_plain().then_some(round.state)?;
        let queue = round
            .waiting()
            .map(|(_, job)| &state.queues[job.queue].set)
            .max_by_key(|it| it.priority)?;
        let mut jobs: Vec<_> =
            round.waiting().filter(|(_, job)| state.queues[job.queue].set == *queue).collect();
        jobs.sort_by_key(|(id, _)| *id);
        if let Some((id, _)) = jobs.iter().find(|(_, job)| self.is_overdue(round, job)) {
            return Some((*id, "no_starvation"));
        }
        let rank = |job: &Job| {
            (
                round.running(job.workspace) >= round.guarantee(job.workspace),
                Reverse(job.plan.priority),
            )
        };
        let best = jobs.iter().map(|(_, job)| rank(job)).min()?;
        jobs.retain(|(_, job)| rank(job) == best);
        if !queue.policy().fair_share {
            return Some((jobs[0].0, "priority_respected"));
        }
        let mut usage = self.averages.clone();
        running(state).for_each(|(account, parts)| *usage.entry(account).or_default() += parts);
        for level in 0..2 {
            let usage = |job: &Job| {
                let weight = state.sharing.entitlement(job.workspace).weight;
                usage.get(&accounts(job)[level]).unwrap_or(&0.0) / f64::from(weight)
            };
            let least = jobs.iter().map(|(_, job)| usage(job)).min_by(f64::total_cmp)?;
            jobs.retain(|(_, job)| usage(job) < least + ROUNDING);
            jobs.iter()
                .all(|(_, job)| accounts(job)[level] == accounts(jobs[0].1)[level])
                .then_some(())?;
        }
        Some((jobs[0].0, "fair_share_respected"))
    }
}

/// Checks the first job while it waits, and returns when it must have started.
fn check_waiting(
    round: &Round<'_>,
    id: JobId,
    rule: &'static str,
    deadline_ms: Option<u64>,
) -> Result<Option<u64>, Violation> {
    let state = round.state;
    let job = &round.state.jobs[id];
    require(!round.fits(job, |_, _| false), rule, || {
        format!("job {id} is first and fits, but waits")
    })?;
    let is_stopping = state.allocations.iter().any(|(_, attempt)| attempt.cause.is_some());
    if is_stopping || !job.plan.any_of.is_empty() || !round.planned.plan.preemptions().is_empty() {
        return Ok(None);
    }
    let end_ms = |attempt: &Allocation| {
        let plan = &state.jobs[attempt.job].plan;
        Some(attempt.granted_ms + plan.time_limit_ms? + plan.grace_ms)
    };
    let ends = state.allocations.iter().filter_map(|(_, attempt)| end_ms(attempt));
    let start_ms = ends
        .filter(|at_ms| round.fits(job, |_, it| end_ms(it).is_some_and(|ms| ms <= *at_ms)))
        .min();
    let is_kept = start_ms.unwrap_or(u64::MAX) <= deadline_ms.unwrap_or(u64::MAX);
    require(is_kept, "start_not_delayed", || {
        format!("job {id} moved from {deadline_ms:?} to {start_ms:?}")
    })?;
    let waited_ms = round.now_ms - job.submitted.cluster_ms;
    if start_ms.is_none() && waited_ms >= EXTENSION_MS * state.nodes.len() as u64 {
        let mut shares =
            round.planned.plan.placements.iter().flat_map(|placement| &placement.shares);
        let refilled = shares.find(|share| !round.has_room(job, share.node, |_, _| false));
        require(refilled.is_none(), "no_starvation", || {
            format!("job {id} waits for {refilled:?}")
        })?;
    }
    Ok(start_ms)
}
