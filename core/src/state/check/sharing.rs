//! Checks the invariants of the scheduling policies: fair-share accounts match the running
//! attempts, a job that is preempting or has a promised hold has a waiting task, and reservations
//! refer to existing workspaces and nodes.

use super::{Checker, Rule};
use crate::feature;
use crate::sharing::fair_share_cost;
use crate::state::State;
use std::collections::BTreeMap;

pub(super) fn check(state: &State, checker: &mut Checker) {
    let rule = Rule::SchedulingRecords;
    let sharing = &state.sharing;
    let mut recomputed_costs = BTreeMap::new();
    for (_, allocation) in state.allocations.iter() {
        let Some(job) = state.jobs.get(allocation.job) else { continue };
        let workspace_account = (job.workspace, None);
        let owner_account = (job.workspace, Some(job.owner));
        for key in [workspace_account, owner_account] {
            let cost_rate: &mut u64 = recomputed_costs.entry(key).or_default();
            *cost_rate = cost_rate.wrapping_add(fair_share_cost(&allocation.quota_usage()));
        }
    }
    // Below the feature level `SHARING`, the accounts record no costs.
    recomputed_costs
        .retain(|_, cost_rate| *cost_rate > 0 && state.feature_level >= feature::replay::SHARING);
    let stored_costs = sharing.accounts.iter().map(|(key, account)| (*key, account.cost_rate));
    let stored_costs: BTreeMap<_, _> =
        stored_costs.filter(|(_, cost_rate)| *cost_rate > 0).collect();
    checker.require_eq(rule, || "fair-share accounts".into(), &stored_costs, &recomputed_costs);
    for ((job, _), _) in sharing.preemptions.iter() {
        let has_queued_task =
            state.jobs.get(*job).is_some_and(|job| job.tasks.queued().next().is_some());
        checker.require(rule, has_queued_task, || {
            format!("job {job} is preempting, but has no queued task")
        });
    }
    for promise in sharing.promises() {
        checker.require(rule, state.may_keep_promise(promise.job), || {
            format!("job {} has a promise, but does not wait", promise.job)
        });
    }
    for (name, reservation) in sharing.reservations.iter() {
        let is_valid = state.workspaces.get(reservation.window.workspace).is_some()
            && reservation.nodes.is_sorted_by(|earlier, later| earlier < later)
            && reservation.nodes.iter().all(|node| state.nodes.get(*node).is_some());
        checker.require(rule, is_valid, || format!("reservation {name} is {reservation:?}"));
    }
}
