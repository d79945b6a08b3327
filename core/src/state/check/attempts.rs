//! Checks the invariants of attempts: the agreement of tasks and allocations, the size of gangs,
//! quota usage, and the reference counts of interned task shapes.

use super::{Checker, Rule};
use crate::state::{Allocation, QuotaUsage, QuotaUsageKey, State, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex, TaskShapeId};
use yard_common::state::{AttemptState, TaskState};

/// For each task that has an unfinished attempt: its allocation, its attempt number, and its
/// position in the chain.
type ActiveAttempts = BTreeMap<(JobId, TaskIndex), (AllocationId, AttemptNumber, u32)>;

pub(super) fn check(state: &State, checker: &mut Checker) {
    let mut active_attempts = ActiveAttempts::new();
    for (id, allocation) in state.allocations.iter() {
        check_chain(id, allocation, checker);
        check_gang(state, id, allocation, checker);
        let unsaved_exits = allocation.unsaved_exits.iter().flatten();
        let unsaved_count = unsaved_exits.map(|exit| exit.link.tasks.len).sum();
        let first_position = allocation.ended_task_count.saturating_sub(unsaved_count);
        let unfinished = allocation.chain.slice(first_position, allocation.unrecalled_chain_len);
        for (position, (index, attempt)) in (first_position..).zip(unfinished.tasks()) {
            let other_attempt =
                active_attempts.insert((allocation.job, index), (id, attempt, position));
            checker.require(Rule::Attempt, other_attempt.is_none(), || {
                format!(
                    "task {}[{index}] has two attempts: {other_attempt:?}, {id}",
                    allocation.job
                )
            });
        }
    }
    check_tasks(state, &active_attempts, checker);
    check_quota_usage(state, checker);
    check_task_shapes(state, checker);
}

/// Tasks and allocations refer to each other consistently.
fn check_tasks(state: &State, active_attempts: &ActiveAttempts, checker: &mut Checker) {
    let rule = Rule::Attempt;
    let mut active_task_count = 0;
    for (id, job) in state.jobs.iter() {
        for (task_range, status) in job.tasks.iter() {
            let has_attempt = status.attempt.0 > 0;
            let requires_attempt =
                status.phase.state().is_active() || status.phase == TaskPhase::Succeeded;
            checker.require(rule, has_attempt || !requires_attempt, || {
                format!("tasks {task_range} of job {id} are {:?} without an attempt", status.phase)
            });
            let Some(allocation) = status.phase.allocation() else { continue };
            for index in task_range.indices() {
                active_task_count += 1;
                let allocation_and_attempt = active_attempts
                    .get(&(id, index))
                    .map(|(allocation_id, attempt, _)| (*allocation_id, *attempt));
                let describe = || format!("task {id}[{index}], allocation and attempt");
                checker.require_eq(
                    rule,
                    describe,
                    &Some((allocation, status.attempt)),
                    &allocation_and_attempt,
                );
                check_task_phase(state, id, index, status.phase, active_attempts, checker);
            }
        }
    }
    checker.require_eq(
        rule,
        || "tasks that hold resources".into(),
        &active_task_count,
        &active_attempts.len(),
    );
}

/// A task's phase agrees with its position in the chain, and with the state of its allocation.
fn check_task_phase(
    state: &State,
    job: JobId,
    index: TaskIndex,
    phase: TaskPhase,
    active_attempts: &ActiveAttempts,
    checker: &mut Checker,
) {
    let Some((id, _, position)) = active_attempts.get(&(job, index)) else { return };
    let allocation = &state.allocations[*id];
    let has_started = *position < allocation.started_task_count;
    let is_consistent = match phase.state() {
        TaskState::Preparing => !has_started,
        TaskState::Running => has_started,
        TaskState::Stopping => allocation.state == AttemptState::Stopping,
        TaskState::Blocked
        | TaskState::Queued
        | TaskState::Backoff
        | TaskState::Succeeded
        | TaskState::Failed
        | TaskState::Cancelled => false,
    };
    checker.require(Rule::Attempt, is_consistent, || {
        let state = allocation.state;
        let started_task_count = allocation.started_task_count;
        format!(
            "task {job}[{index}] is {phase:?} at position {position}; \
             allocation {id} is {state}, {started_task_count} started"
        )
    });
}

/// An allocation's task counts satisfy `ended <= started <= length` and `startable <= length`, and
/// at least one task has not ended, unless outputs are being saved. The length of the chain
/// excludes *recalled* tasks, which returned to the queue without starting. No task occurs twice in
/// the chain. Only a single-node allocation has several tasks. An allocation has a stop cause
/// exactly if it is stopping.
fn check_chain(id: AllocationId, allocation: &Allocation, checker: &mut Checker) {
    let Allocation {
        chain,
        unrecalled_chain_len,
        started_task_count: started_count,
        ended_task_count: ended_count,
        startable_task_count: startable_count,
        state,
        stop_cause,
        ..
    } = allocation;
    let has_task = ended_count < unrecalled_chain_len || allocation.unsaved_exits.is_some();
    let are_counts_ascending = has_task
        && ended_count <= started_count
        && started_count <= unrecalled_chain_len
        && *unrecalled_chain_len <= chain.len();
    let are_counts_valid = are_counts_ascending && startable_count <= unrecalled_chain_len;
    checker.require(Rule::Chain, are_counts_valid, || {
        format!(
            "allocation {id}: ended {ended_count}, started {started_count}, \
             startable {startable_count}, length {unrecalled_chain_len}"
        )
    });
    let distinct_tasks: BTreeSet<_> = chain.tasks().map(|(index, _)| index).collect();
    let describe = || format!("allocation {id}, distinct tasks");
    checker.require_eq(Rule::Chain, describe, &(chain.len() as usize), &distinct_tasks.len());
    let is_one_node_or_one_task = allocation.assignments.len() == 1 || chain.len() == 1;
    checker.require(Rule::Chain, is_one_node_or_one_task, || {
        format!("allocation {id}: a gang with a chain")
    });
    let is_consistent = match state {
        AttemptState::Preparing | AttemptState::Running => stop_cause.is_none(),
        AttemptState::Stopping => stop_cause.is_some(),
        AttemptState::Ended => false,
    };
    checker.require(Rule::Chain, is_consistent, || {
        format!("allocation {id} is {state} with {stop_cause:?}")
    });
}

/// An allocation has its job's task shape, and each group (role) runs on a valid number of distinct
/// nodes.
fn check_gang(state: &State, id: AllocationId, allocation: &Allocation, checker: &mut Checker) {
    let rule = Rule::Gang;
    let Some(job) = state.jobs.get(allocation.job) else {
        return checker
            .require(rule, false, || format!("the job of allocation {id} does not exist"));
    };
    checker.require_eq(
        rule,
        || format!("allocation {id}, task shape"),
        &allocation.task_shape_id,
        &job.task_shape_id,
    );
    let groups = &job.compiled.shape.groups;
    let groups_exist = allocation
        .assignments
        .iter()
        .all(|assignment| usize::from(assignment.group_index) < groups.len());
    checker.require(rule, groups_exist, || format!("allocation {id} refers to a missing group"));
    for (group_index, group) in groups.iter().enumerate() {
        let assignments = allocation
            .assignments
            .iter()
            .filter(|assignment| usize::from(assignment.group_index) == group_index);
        let nodes: Vec<_> = assignments.map(|assignment| assignment.node).collect();
        let distinct_nodes: BTreeSet<_> = nodes.iter().collect();
        let has_valid_size =
            job.compiled.running_node_range(group_index).contains(&(nodes.len() as u32));
        checker.require(rule, has_valid_size && distinct_nodes.len() == nodes.len(), || {
            format!("allocation {id}, group {}: nodes {nodes:?}", group.name)
        });
    }
}

/// The quota usage of queues, workspaces and owners matches their jobs and allocations.
fn check_quota_usage(state: &State, checker: &mut Checker) {
    let mut recomputed: BTreeMap<QuotaUsageKey, QuotaUsage> = BTreeMap::new();
    let mut add_usage = |job: JobId, usage: QuotaUsage| {
        let Some(job) = state.jobs.get(job) else { return };
        for key in [
            QuotaUsageKey::Queue(job.queue),
            QuotaUsageKey::Workspace(job.workspace),
            QuotaUsageKey::Owner(job.owner),
            QuotaUsageKey::OwnerInQueue(job.queue, job.owner),
        ] {
            let total = recomputed.entry(key).or_default();
            total.amounts = total.amounts.checked_add(&usage.amounts).unwrap_or(total.amounts);
            total.gpu_parts += usage.gpu_parts;
            total.task_count += usage.task_count;
            total.job_count += usage.job_count;
            total.job_bytes += usage.job_bytes;
            total.charged = total.charged.plus(&usage.charged);
        }
    };
    for (id, job) in state.jobs.iter() {
        if !job.state.is_terminal() {
            add_usage(id, job.quota_usage());
        }
    }
    for (_, allocation) in state.allocations.iter() {
        let mut add_usage =
            |usage| add_usage(allocation.job, allocation.charge().applied_to(usage));
        let task_count = allocation.copy_wait.is_none().into();
        add_usage(QuotaUsage { task_count, ..QuotaUsage::default() });
        let spares = allocation.spares().iter().map(|spare| (spare.amounts, spare.gpus));
        let assignments =
            allocation.assignments.iter().map(|assignment| (assignment.amounts, assignment.gpus));
        for (amounts, gpus) in assignments.chain(spares) {
            let gpu_parts = u64::from(gpus.parts) * u64::from(gpus.devices.len());
            add_usage(QuotaUsage { amounts, gpu_parts, ..QuotaUsage::default() });
        }
    }
    let stored: BTreeMap<_, _> =
        state.quota_table.totals().map(|(key, total)| (*key, *total)).collect();
    checker.require_eq(Rule::QuotaUsage, || "totals".into(), &stored, &recomputed);
}

/// Each job's task shape is interned with the right reference count, and the table's two indexes,
/// by id and by content, agree.
fn check_task_shapes(state: &State, checker: &mut Checker) {
    let rule = Rule::TaskShapes;
    let mut recomputed: BTreeMap<TaskShapeId, u64> = BTreeMap::new();
    for (id, job) in state.jobs.iter() {
        *recomputed.entry(job.task_shape_id).or_default() += 1;
        let is_interned = state
            .task_shapes
            .try_get(job.task_shape_id)
            .is_some_and(|shape| **shape == job.compiled.shape);
        checker.require(rule, is_interned, || {
            format!("task shape {} differs from that of job {id}", job.task_shape_id)
        });
    }
    for (_, allocation) in state.allocations.iter() {
        *recomputed.entry(allocation.task_shape_id).or_default() += 1;
    }
    let stored: BTreeMap<_, _> =
        state.task_shapes.iter().map(|(id, _, references)| (id, references)).collect();
    checker.require_eq(rule, || "reference counts".into(), &stored, &recomputed);
    let by_content: Vec<_> = state.task_shapes.iter_sorted_by_content().collect();
    let mut by_id: Vec<_> = state.task_shapes.iter().map(|(id, shape, _)| (shape, id)).collect();
    by_id.sort_unstable();
    checker.require_eq(rule, || "shapes by content".into(), &by_content, &by_id);
}
