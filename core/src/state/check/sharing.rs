//! Audits sharing: fair-share accounts match the running attempts, and holds and reservations refer
//! to existing objects.

use super::{Findings, Rule};
use crate::feature;
use crate::sharing::cost;
use crate::state::State;
use std::collections::BTreeMap;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let rule = Rule::Reservations;
    let sharing = &state.sharing;
    let mut running = BTreeMap::new();
    for (_, allocation) in state.allocations.iter() {
        let Some(job) = state.jobs.get(allocation.job) else { continue };
        for key in [(job.workspace, None), (job.workspace, Some(job.owner))] {
            let sum: &mut u64 = running.entry(key).or_default();
            *sum = sum.wrapping_add(cost(&allocation.holding()));
        }
    }
    running.retain(|_, sum| *sum > 0 && state.feature_level >= feature::SHARING);
    let counted = sharing.accounts.iter().map(|(key, account)| (*key, account.running));
    let counted: BTreeMap<_, _> = counted.filter(|(_, sum)| *sum > 0).collect();
    findings.same(rule, || "fair-share accounts".into(), &counted, &running);
    for ((job, _), _) in sharing.preemptions.iter() {
        let waits = state.jobs.get(*job).is_some_and(|job| job.tasks.queued().next().is_some());
        findings.expect(rule, waits, || format!("job {job} has a hold, but no queued task"));
    }
    for (name, reservation) in sharing.reservations.iter() {
        let is_valid = state.workspaces.get(reservation.window.workspace).is_some()
            && reservation.nodes.is_sorted_by(|a, b| a < b)
            && reservation.nodes.iter().all(|node| state.nodes.get(*node).is_some());
        findings.expect(rule, is_valid, || format!("reservation {name} is {reservation:?}"));
    }
}
