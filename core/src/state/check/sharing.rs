//! Checks the invariants of the scheduling policies: fair-share accounts match the running
//! attempts, and preemptions and reservations refer to existing objects.

use super::{Checker, Rule};
use crate::feature;
use crate::sharing::fair_share_cost;
use crate::state::State;
use std::collections::BTreeMap;

pub(super) fn check(state: &State, checker: &mut Checker) {
    let rule = Rule::SchedulingRecords;
    let sharing = &state.sharing;
    let mut recomputed = BTreeMap::new();
    for (_, allocation) in state.allocations.iter() {
        let Some(job) = state.jobs.get(allocation.job) else { continue };
        for key in [(job.workspace, None), (job.workspace, Some(job.owner))] {
            let running_cost: &mut u64 = recomputed.entry(key).or_default();
            *running_cost = running_cost.wrapping_add(fair_share_cost(&allocation.quota_usage()));
        }
    }
    recomputed
        .retain(|_, running_cost| *running_cost > 0 && state.feature_level >= feature::SHARING);
    let stored = sharing.accounts.iter().map(|(key, account)| (*key, account.running_cost));
    let stored: BTreeMap<_, _> = stored.filter(|(_, running_cost)| *running_cost > 0).collect();
    checker.require_eq(rule, || "fair-share accounts".into(), &stored, &recomputed);
    for ((job, _), _) in sharing.preemptions.iter() {
        let has_queued_task =
            state.jobs.get(*job).is_some_and(|job| job.tasks.queued().next().is_some());
        checker.require(rule, has_queued_task, || {
            format!("job {job} is preempting, but has no queued task")
        });
    }
    for (name, reservation) in sharing.reservations.iter() {
        let is_valid = state.workspaces.get(reservation.window.workspace).is_some()
            && reservation.nodes.is_sorted_by(|earlier, later| earlier < later)
            && reservation.nodes.iter().all(|node| state.nodes.get(*node).is_some());
        checker.require(rule, is_valid, || format!("reservation {name} is {reservation:?}"));
    }
}
