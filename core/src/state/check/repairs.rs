//! Audits repairs and spares: each belongs to a task or an allocation, and each repair expires.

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
        let has_timer = state.timers.contains(repair.until_ms(), Timer::Repair(*task));
        findings
            .expect(Rule::Timers, has_timer, || format!("task {task} keeps its nodes for ever"));
    }
}

fn check_spares(state: &State, findings: &mut Findings) {
    let mut flexible = BTreeSet::new();
    let mut recomputed = Vec::new();
    for (id, allocation) in state.allocations.iter() {
        let sizing = state.jobs.get(allocation.job).and_then(|job| job.plan.sizing);
        flexible.extend(sizing.map(|_| id));
        let sizing = sizing.unwrap_or_default();
        let spares = allocation.spares();
        // An allocation holds extra spares, onto which it will grow, only while it is stopping.
        let is_within_limit = spares.len() <= sizing.spares as usize || allocation.cause.is_some();
        let is_disjoint =
            spares.iter().all(|spare| allocation.share_of(spare.node, sizing.group).is_none());
        findings.expect(Rule::Gang, is_within_limit && is_disjoint, || {
            format!("allocation {id} has the spares {spares:?}")
        });
        for spare in spares {
            let is_present =
                state.nodes.get(spare.node).is_some_and(|node| node.state != NodeState::Lost);
            findings.expect(Rule::NodeBooks, is_present, || {
                format!("spare {} of allocation {id} is gone", spare.node)
            });
            recomputed.push((spare.node, id));
        }
    }
    let stored: BTreeSet<AllocationId> = state.flexible.iter().map(|(id, ())| *id).collect();
    findings.same(Rule::Gang, || "allocations that may get more nodes".into(), &stored, &flexible);
    let stored = state
        .nodes
        .iter()
        .flat_map(|(id, node)| node.spare_of().iter().map(move |allocation| (id, *allocation)));
    let mut stored: Vec<_> = stored.collect();
    stored.sort_unstable();
    recomputed.sort_unstable();
    findings.same(Rule::NodeBooks, || "spares".into(), &stored, &recomputed);
}
