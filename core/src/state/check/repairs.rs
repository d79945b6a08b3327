//! Checks the invariants of repairs and spares: each repair belongs to a task and expires, and each
//! spare belongs to an allocation.

use super::{Checker, Rule};
use crate::limits::REPAIRS_MAX;
use crate::state::{State, TaskPhase, Timer};
use std::collections::BTreeSet;
use yard_common::id::AllocationId;
use yard_common::state::NodeState;

pub(super) fn check(state: &State, checker: &mut Checker) {
    check_repairs(state, checker);
    check_spares(state, checker);
}

/// Each repair belongs to a waiting task, has a valid target size, and has an expiry timer.
fn check_repairs(state: &State, checker: &mut Checker) {
    let rule = Rule::SchedulingRecords;
    checker.require(rule, state.repairs.len() <= REPAIRS_MAX, || "too many repairs".into());
    for (task, repair) in state.repairs.iter() {
        let job = state.jobs.get(task.job);
        let phase = job.and_then(|job| job.tasks.get(task.index)).map(|status| status.phase);
        let is_waiting = matches!(phase, Some(TaskPhase::Queued | TaskPhase::Backoff(_)));
        checker.require(rule, is_waiting, || format!("task {task} has a repair, but is {phase:?}"));
        // A job's `sizing` describes its spares, and when its gang may shrink or grow.
        let valid_sizes = job
            .map(|job| job.compiled.running_node_range(job.compiled.sizing().group_index.into()));
        checker.require(
            rule,
            valid_sizes.is_none_or(|valid_sizes| valid_sizes.contains(&repair.target_size)),
            || format!("task {task} has the invalid target size {}", repair.target_size),
        );
        let has_timer = state.timers.contains(repair.expires_at_ms(), Timer::Repair(*task));
        checker
            .require(Rule::Timers, has_timer, || format!("the repair of task {task} has no timer"));
    }
}

/// An allocation that is not stopping has at most as many spares as its job requests. Spares are
/// outside the allocation's gang, on nodes that exist and are not lost. Two indexes match the
/// allocations: each node's list of spares, and the set of *expandable* allocations, which may get
/// more nodes because their jobs have spares or are elastic.
fn check_spares(state: &State, checker: &mut Checker) {
    let mut recomputed_expandable = BTreeSet::new();
    let mut recomputed_spares = Vec::new();
    for (id, allocation) in state.allocations.iter() {
        let sizing = state.jobs.get(allocation.job).and_then(|job| job.compiled.sizing);
        recomputed_expandable.extend(sizing.filter(|_| allocation.holds_resources()).map(|_| id));
        let sizing = sizing.unwrap_or_default();
        let spares = allocation.spares();
        // An allocation may exceed its number of spares only while it is stopping: the extra ones
        // are the nodes that its gang will grow onto.
        let is_within_limit =
            spares.len() <= sizing.spare_count as usize || allocation.stop_cause.is_some();
        let is_disjoint = spares
            .iter()
            .all(|spare| allocation.assignment_index(spare.node, sizing.group_index).is_none());
        checker.require(Rule::Gang, is_within_limit && is_disjoint, || {
            format!("allocation {id} has the spares {spares:?}")
        });
        for spare in spares {
            let exists_and_is_not_lost =
                state.nodes.get(spare.node).is_some_and(|node| node.state != NodeState::Lost);
            checker.require(Rule::NodeAccounting, exists_and_is_not_lost, || {
                format!("spare {} of allocation {id} is missing or lost", spare.node)
            });
            recomputed_spares.push((spare.node, id));
        }
    }
    let stored_expandable: BTreeSet<AllocationId> =
        state.spare_or_elastic_allocations.iter().map(|(id, ())| *id).collect();
    checker.require_eq(
        Rule::Gang,
        || "allocations that may get more nodes".into(),
        &stored_expandable,
        &recomputed_expandable,
    );
    let stored_spares = state
        .nodes
        .iter()
        .flat_map(|(id, node)| node.spare_of().iter().map(move |allocation| (id, *allocation)));
    let mut stored_spares: Vec<_> = stored_spares.collect();
    stored_spares.sort_unstable();
    recomputed_spares.sort_unstable();
    checker.require_eq(
        Rule::NodeAccounting,
        || "spares".into(),
        &stored_spares,
        &recomputed_spares,
    );
}
