//! Audits attempts: tasks against allocations, gangs, quota totals and shapes.

use super::{Findings, Rule};
use crate::state::{Allocation, Holding, HoldingKey, Phase, State};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AllocationId, AttemptNumber, JobId, ShapeId, TaskIndex};
use yard_common::state::{AttemptState, TaskState};

/// The allocation, attempt number and chain position of each task that has an unfinished attempt.
type ActiveAttempts = BTreeMap<(JobId, TaskIndex), (AllocationId, AttemptNumber, u32)>;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut active = ActiveAttempts::new();
    for (id, allocation) in state.allocations.iter() {
        check_chain(id, allocation, findings);
        check_gang(state, id, allocation, findings);
        for (offset, (index, attempt)) in (0u32..).zip(allocation.left().tasks()) {
            let position = allocation.ended + offset;
            let duplicate = active.insert((allocation.job, index), (id, attempt, position));
            findings.expect(Rule::Attempt, duplicate.is_none(), || {
                format!("task {}[{index}] has two attempts: {duplicate:?}, {id}", allocation.job)
            });
        }
    }
    check_tasks(state, &active, findings);
    check_holdings(state, findings);
    check_shapes(state, findings);
}

/// Tasks and allocations refer to each other consistently.
fn check_tasks(state: &State, active: &ActiveAttempts, findings: &mut Findings) {
    let rule = Rule::Attempt;
    let mut active_tasks = 0;
    for (id, job) in state.jobs.iter() {
        for (run, status) in job.tasks.iter() {
            let has_attempt = status.attempt.0 > 0;
            let started = status.phase.state().is_active() || status.phase == Phase::Succeeded;
            findings.expect(rule, has_attempt || !started, || {
                format!("tasks {run} of job {id} are {:?} without an attempt", status.phase)
            });
            let Some(allocation) = status.phase.allocation() else { continue };
            for index in run.indices() {
                active_tasks += 1;
                let in_allocation =
                    active.get(&(id, index)).map(|(id, attempt, _)| (*id, *attempt));
                let describe = || format!("task {id}[{index}], allocation and attempt");
                findings.same(rule, describe, &Some((allocation, status.attempt)), &in_allocation);
                check_progress(state, id, index, status.phase, active, findings);
            }
        }
    }
    findings.same(rule, || "tasks that hold resources".into(), &active_tasks, &active.len());
}

/// A task's phase agrees with the progress of its allocation.
fn check_progress(
    state: &State,
    job: JobId,
    index: TaskIndex,
    phase: Phase,
    active: &ActiveAttempts,
    findings: &mut Findings,
) {
    let Some((id, _, position)) = active.get(&(job, index)) else { return };
    let allocation = &state.allocations[*id];
    let started = *position < allocation.started;
    let is_consistent = match phase.state() {
        TaskState::Preparing => !started,
        TaskState::Running => started,
        TaskState::Stopping => allocation.state == AttemptState::Stopping,
        TaskState::Blocked
        | TaskState::Queued
        | TaskState::Backoff
        | TaskState::Succeeded
        | TaskState::Failed
        | TaskState::Cancelled => false,
    };
    findings.expect(Rule::Attempt, is_consistent, || {
        let state = allocation.state;
        let started = allocation.started;
        format!(
            "task {job}[{index}] is {phase:?} at position {position}; \
             allocation {id} is {state}, {started} started"
        )
    });
}

/// The positions of the chain are in order, and an allocation has a cause exactly if it is
/// stopping.
fn check_chain(id: AllocationId, allocation: &Allocation, findings: &mut Findings) {
    let Allocation { chain, len, started, ended, keep, state, cause, .. } = allocation;
    let in_order = ended < len && ended <= started && started <= len && *len <= chain.len();
    findings.expect(Rule::Chain, in_order && keep <= len, || {
        format!("allocation {id}: ended {ended}, started {started}, keep {keep}, len {len}")
    });
    let tasks: BTreeSet<_> = chain.tasks().map(|(index, _)| index).collect();
    let describe = || format!("allocation {id}, different tasks");
    findings.same(Rule::Chain, describe, &(chain.len() as usize), &tasks.len());
    let is_single = allocation.shares.len() == 1 || chain.len() == 1;
    findings.expect(Rule::Chain, is_single, || format!("allocation {id}: a gang with a chain"));
    let is_consistent = match state {
        AttemptState::Preparing | AttemptState::Running => cause.is_none(),
        AttemptState::Stopping => cause.is_some(),
        AttemptState::Ended => false,
    };
    findings.expect(Rule::Chain, is_consistent, || {
        format!("allocation {id} is {state} with {cause:?}")
    });
}

fn check_gang(state: &State, id: AllocationId, allocation: &Allocation, findings: &mut Findings) {
    let rule = Rule::Gang;
    let Some(job) = state.jobs.get(allocation.job) else {
        return findings.expect(rule, false, || format!("the job of allocation {id} is gone"));
    };
    findings.same(rule, || format!("allocation {id}, shape"), &allocation.shape, &job.shape);
    let groups = &job.plan.shape.groups;
    let groups_exist =
        allocation.shares.iter().all(|share| usize::from(share.group) < groups.len());
    findings.expect(rule, groups_exist, || format!("allocation {id} has a group too many"));
    for (position, group) in groups.iter().enumerate() {
        let shares = allocation.shares.iter().filter(|share| usize::from(share.group) == position);
        let nodes: Vec<_> = shares.map(|share| share.node).collect();
        let distinct: BTreeSet<_> = nodes.iter().collect();
        let has_valid_size = job.plan.running_nodes(position).contains(&(nodes.len() as u32));
        findings.expect(rule, has_valid_size && distinct.len() == nodes.len(), || {
            format!("allocation {id}, group {}: nodes {nodes:?}", group.name)
        });
    }
}

/// The quota totals of queues, workspaces and owners match their jobs and allocations.
fn check_holdings(state: &State, findings: &mut Findings) {
    let mut recomputed: BTreeMap<HoldingKey, Holding> = BTreeMap::new();
    let mut add = |job: JobId, holding: Holding| {
        let Some(job) = state.jobs.get(job) else { return };
        for key in [
            HoldingKey::Queue(job.queue),
            HoldingKey::Workspace(job.workspace),
            HoldingKey::Owner(job.owner),
            HoldingKey::OwnerInQueue(job.queue, job.owner),
        ] {
            let total = recomputed.entry(key).or_default();
            total.amounts = total.amounts.checked_add(&holding.amounts).unwrap_or(total.amounts);
            total.gpu_parts += holding.gpu_parts;
            total.tasks += holding.tasks;
            total.jobs += holding.jobs;
            total.job_bytes += holding.job_bytes;
        }
    };
    for (id, job) in state.jobs.iter() {
        if !job.state.is_terminal() {
            add(id, job.holding());
        }
    }
    for (_, allocation) in state.allocations.iter() {
        add(allocation.job, Holding { tasks: 1, ..Holding::default() });
        let spares = allocation.spares().iter().map(|spare| (spare.amounts, spare.gpus));
        let shares = allocation.shares.iter().map(|share| (share.amounts, share.gpus));
        for (amounts, gpus) in shares.chain(spares) {
            let gpu_parts = u64::from(gpus.parts) * u64::from(gpus.devices.len());
            add(allocation.job, Holding { amounts, gpu_parts, ..Holding::default() });
        }
    }
    let stored: BTreeMap<_, _> = state.holdings.iter().map(|(key, total)| (*key, *total)).collect();
    findings.same(Rule::Holdings, || "totals".into(), &stored, &recomputed);
}

fn check_shapes(state: &State, findings: &mut Findings) {
    let rule = Rule::Shapes;
    let mut recomputed: BTreeMap<ShapeId, u64> = BTreeMap::new();
    for (id, job) in state.jobs.iter() {
        *recomputed.entry(job.shape).or_default() += 1;
        let is_same = state.shapes.find(job.shape).is_some_and(|shape| **shape == job.plan.shape);
        findings.expect(rule, is_same, || format!("shape {} of job {id} is another", job.shape));
    }
    for (_, allocation) in state.allocations.iter() {
        *recomputed.entry(allocation.shape).or_default() += 1;
    }
    let stored: BTreeMap<_, _> = state.shapes.iter().map(|(id, _, users)| (id, users)).collect();
    findings.same(rule, || "users of shapes".into(), &stored, &recomputed);
    let by_content: Vec<_> = state.shapes.by_content().collect();
    let mut by_id: Vec<_> = state.shapes.iter().map(|(id, shape, _)| (shape, id)).collect();
    by_id.sort_unstable();
    findings.same(rule, || "shapes by content".into(), &by_content, &by_id);
}
