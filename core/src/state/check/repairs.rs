//! Repairs and spares: for whom they are, and that each has an end.

use super::{Findings, Rule};
use crate::limits::REPAIRS_MAX;
use crate::state::{Phase, State, Timer};
use std::collections::BTreeSet;
use yard_common::id::AllocationId;
use yard_common::state::NodeState;

pub(super) fn check(state: &State, findings: &mut Findings) {
    check_repairs(state, findings);
    check_spares(state, findings);
}

fn check_repairs(state: &State, findings: &mut Findings) {
    let rule = Rule::Reservations;
    findings.expect(rule, state.repairs.len() <= REPAIRS_MAX, || "too many repairs".into());
    for (task, repair) in state.repairs.iter() {
        let job = state.jobs.get(task.job);
        let phase = job.and_then(|job| job.tasks.get(task.index)).map(|status| status.phase);
        let waits = matches!(phase, Some(Phase::Queued | Phase::Backoff(_)));
        findings.expect(rule, waits, || format!("task {task} is repaired, and is {phase:?}"));
        let sizes = job.map(|job| job.plan.running_nodes(job.plan.sizing().group.into()));
        findings.expect(rule, sizes.is_none_or(|sizes| sizes.contains(&repair.size)), || {
            format!("task {task} is to run on {} nodes", repair.size)
        });
        let ends = state.timers.contains(repair.until_ms(), Timer::Repair(*task));
        findings.expect(Rule::Timers, ends, || format!("task {task} keeps its nodes for ever"));
    }
}

fn check_spares(state: &State, findings: &mut Findings) {
    let (mut flexible, mut found) = (BTreeSet::new(), Vec::new());
    for (id, allocation) in state.allocations.iter() {
        let sizing = state.jobs.get(allocation.job).and_then(|job| job.plan.sizing);
        flexible.extend(sizing.map(|_| id));
        let (sizing, spares) = (sizing.unwrap_or_default(), allocation.spares());
        // What it grows by, it holds only while it stops.
        let is_within = spares.len() <= sizing.spares as usize || allocation.cause.is_some();
        let is_apart = spares.iter().all(|it| allocation.share_of(it.node, sizing.group).is_none());
        findings.expect(Rule::Gang, is_within && is_apart, || {
            format!("allocation {id} has the spares {spares:?}")
        });
        for spare in spares {
            let is_there = state.nodes.get(spare.node).is_some_and(|n| n.state != NodeState::Lost);
            findings.expect(Rule::NodeBooks, is_there, || {
                format!("spare {} of allocation {id} is gone", spare.node)
            });
            found.push((spare.node, id));
        }
    }
    let kept: BTreeSet<AllocationId> = state.flexible.iter().map(|(id, ())| *id).collect();
    findings.same(Rule::Gang, || "allocations that may get more nodes".into(), &kept, &flexible);
    let kept = state.nodes.iter().flat_map(|(id, n)| n.spare_of().iter().map(move |of| (id, *of)));
    let mut kept: Vec<_> = kept.collect();
    kept.sort_unstable();
    found.sort_unstable();
    findings.same(Rule::NodeBooks, || "spares".into(), &kept, &found);
}
