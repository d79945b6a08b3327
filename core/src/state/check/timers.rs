//! Audits timers: every deadline has one. A superfluous timer is harmless.

use super::{Findings, Rule};
use crate::limits::CHAIN_DURATION_MS;
use crate::state::{Allocation, Job, Phase, Share, State, Timer};
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::state::{AssignmentState, AttemptState, NodeState};

pub(super) fn check(state: &State, findings: &mut Findings) {
    for (id, job) in state.jobs.iter() {
        if job.waits.until_ms > 0 {
            expect_timer(state, job.waits.until_ms, Timer::NotBefore(id), findings);
        }
        for (run, status) in job.tasks.iter() {
            if let Phase::Backoff(until_ms) = status.phase {
                let has_timer = has_backoff_timer(state, id, job, run, until_ms);
                findings.expect(Rule::Timers, has_timer, || {
                    format!("tasks {run} of job {id} wait until {until_ms} without a timer")
                });
            }
        }
    }
    for (id, allocation) in state.allocations.iter() {
        if let Some(at_ms) = allocation.deadline_ms {
            expect_timer(state, at_ms, Timer::Deadline(id), findings);
        }
        if let Some(since_ms) = allocation.turn_ms.filter(|_| allocation.has_tail()) {
            expect_timer(state, since_ms + CHAIN_DURATION_MS, Timer::Turn(id), findings);
        }
        check_stall(state, id, allocation, findings);
        check_stop(state, id, allocation, findings);
        let may_hang = allocation.state == AttemptState::Preparing;
        findings.expect(Rule::Timers, !may_hang || allocation.deadline_ms.is_some(), || {
            format!("allocation {id} may prepare for ever")
        });
    }
    for (id, token) in state.tokens.iter() {
        expect_timer(state, token.ends_ms, Timer::Token(*id), findings);
    }
    if let Some(at_ms) = state.spending.next_review_ms {
        expect_timer(state, at_ms, Timer::Spending, findings);
    }
    for (id, _) in state.nodes.iter() {
        check_node(state, id, findings);
    }
}

/// An allocation has a stall deadline exactly if it is stalled and its job has a stall limit.
fn check_stall(state: &State, id: AllocationId, allocation: &Allocation, findings: &mut Findings) {
    let kill_ms = state.jobs.get(allocation.job).and_then(|job| job.plan.stall_kill_ms);
    let needs_deadline = allocation.silent_since_ms().is_some() && kill_ms.is_some();
    findings.expect(Rule::Timers, needs_deadline == allocation.stall_ms.is_some(), || {
        let since_ms = allocation.silent_since_ms();
        let at_ms = allocation.stall_ms;
        format!("allocation {id} is silent since {since_ms:?}, and ends at {at_ms:?}")
    });
    if let Some(at_ms) = allocation.stall_ms {
        expect_timer(state, at_ms, Timer::Stall(id), findings);
    }
    let is_consistent = |share: &Share| {
        share.silent_ms.is_none()
            || share.state == AssignmentState::Running && allocation.state != AttemptState::Stopping
    };
    findings.expect(Rule::Timers, allocation.shares.iter().all(is_consistent), || {
        format!("allocation {id} is silent, and does not run")
    });
}

/// A stop that waits for a checkpoint has a timer, and its deadlines are in order.
fn check_stop(state: &State, id: AllocationId, allocation: &Allocation, findings: &mut Findings) {
    let Some(times) = allocation.stop_times() else { return };
    let in_order = times.wait.is_none_or(|wait| {
        wait.until_ms <= wait.until_max_ms
            && times.kill_by_ms.is_none_or(|by_ms| wait.until_max_ms <= by_ms)
    });
    findings.expect(Rule::Timers, in_order && allocation.state == AttemptState::Stopping, || {
        format!("allocation {id} is {} with {times:?}", allocation.state)
    });
    if let Some(wait) = times.wait {
        let has_all_nodes =
            allocation.shares.iter().all(|share| share.state != AssignmentState::Gone);
        findings.expect(Rule::Timers, has_all_nodes && allocation.cancelled.is_empty(), || {
            format!("allocation {id} is cancelled or has lost a node, and waits for a checkpoint")
        });
        expect_timer(state, wait.until_ms, Timer::Checkpoint(id), findings);
    }
}

fn expect_timer(state: &State, at_ms: u64, timer: Timer, findings: &mut Findings) {
    let is_set = state.timers.contains(at_ms, timer);
    findings.expect(Rule::Timers, is_set, || format!("{timer:?} is not set for {at_ms}"));
}

/// Whether a timer ends the backoff of this run. The timer must be set for `until_ms` and start at
/// or before the run, and all tasks from there to the run's end must be due by then.
fn has_backoff_timer(state: &State, id: JobId, job: &Job, run: TaskRange, until_ms: u64) -> bool {
    let due = |phase: Phase| matches!(phase, Phase::Backoff(at_ms) if at_ms <= until_ms);
    let reaches = |first: TaskIndex| {
        let covered = TaskRange::between(first, run.end());
        job.tasks.within(covered).all(|(_, status)| due(status.phase))
    };
    state.timers.iter().any(|(at_ms, timer)| match timer {
        Timer::Backoff(job, first) => {
            job == id && at_ms == until_ms && first <= run.first && reaches(first)
        }
        Timer::NotBefore(_)
        | Timer::Deadline(_)
        | Timer::Drain(_)
        | Timer::Notice(_)
        | Timer::Maintenance(_)
        | Timer::Token(_)
        | Timer::Dependency(_)
        | Timer::Tolerance(_)
        | Timer::Check(_)
        | Timer::Stall(_)
        | Timer::Turn(_)
        | Timer::Checkpoint(_)
        | Timer::Repair(_)
        | Timer::Machine(_)
        | Timer::Shapes(_)
        | Timer::Sharing
        | Timer::Spending
        | Timer::Missing => false,
    })
}

fn check_node(state: &State, id: NodeId, findings: &mut Findings) {
    let node = &state.nodes[id];
    if node.maintenance_until_ms > 0 {
        expect_timer(state, node.maintenance_until_ms, Timer::Maintenance(id), findings);
    }
    findings.expect(Rule::Timers, !node.back || node.maintenance_until_ms > 0, || {
        format!("node {id} is back, and was never away")
    });
    if let Some(drain) = &node.drain {
        let ahead = |at_ms: &u64| *at_ms > state.now_ms();
        for at_ms in [Some(drain.at_ms), drain.deadline_ms].into_iter().flatten().filter(ahead) {
            expect_timer(state, at_ms, Timer::Drain(id), findings);
        }
    }
    let announced = node.notice.iter().flat_map(|notice| notice.times_ms());
    for at_ms in announced.filter(|at_ms| *at_ms > state.now_ms()) {
        expect_timer(state, at_ms, Timer::Notice(id), findings);
    }
    if let Some(cordon) = node.cordon.as_ref().filter(|cordon| cordon.check_at_ms > state.now_ms())
    {
        expect_timer(state, cordon.check_at_ms, Timer::Check(id), findings);
    }
    let shares = state.allocations.iter().flat_map(|(_, allocation)| &allocation.shares);
    let mut running = shares.filter(|share| share.node == id && !share.is_over());
    if node.state == NodeState::Lost && running.next().is_some() {
        let is_set = state.timers.iter().any(|(_, timer)| timer == Timer::Tolerance(id));
        findings.expect(Rule::Timers, is_set, || format!("lost node {id} is waited for for ever"));
    }
}
