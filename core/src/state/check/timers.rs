//! Checks that every deadline has a timer, and is consistent with the record that it belongs to. A
//! superfluous timer is harmless.

use super::{Checker, Rule};
use crate::limits::CHAIN_DURATION_MS;
use crate::state::{Allocation, Assignment, Job, State, TaskPhase, Timer};
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::state::{AssignmentState, AttemptState, NodeState};

pub(super) fn check(state: &State, checker: &mut Checker) {
    for (id, job) in state.jobs.iter() {
        if job.blockers.earliest_start_at_ms > 0 {
            require_timer(state, job.blockers.earliest_start_at_ms, Timer::NotBefore(id), checker);
        }
        for (task_range, status) in job.tasks.iter() {
            if let TaskPhase::Backoff(until_ms) = status.phase {
                let has_timer = has_backoff_timer(state, id, job, task_range, until_ms);
                checker.require(Rule::Timers, has_timer, || {
                    format!("tasks {task_range} of job {id} wait until {until_ms} without a timer")
                });
            }
        }
    }
    for (id, allocation) in state.allocations.iter() {
        if let Some(at_ms) = allocation.deadline_at_ms {
            require_timer(state, at_ms, Timer::Deadline(id), checker);
        }
        if let Some(since_ms) =
            allocation.at_chain_front_since_ms.filter(|_| allocation.has_waiting_tasks())
        {
            require_timer(state, since_ms + CHAIN_DURATION_MS, Timer::SlowChainTask(id), checker);
        }
        check_stall(state, id, allocation, checker);
        check_stop(state, id, allocation, checker);
        // A preparing attempt needs a deadline, unless all its assignments are over, as when all
        // nodes have returned its tasks to the queue unstarted. Such an attempt only waits for its
        // processes to be reaped.
        let is_preparing = allocation.state == AttemptState::Preparing
            && allocation.assignments.iter().any(|assignment| !assignment.is_over());
        checker.require(Rule::Timers, !is_preparing || allocation.deadline_at_ms.is_some(), || {
            format!("allocation {id} is preparing without a deadline")
        });
    }
    for (task, record) in state.checkpoints.tasks.iter() {
        if let Some(at_ms) = record.next_replica_due_at_ms() {
            require_timer(state, at_ms, Timer::LateReplica(*task), checker);
        }
    }
    for (id, token) in state.tokens.iter() {
        require_timer(state, token.expires_at_ms, Timer::Token(*id), checker);
    }
    if let Some(at_ms) = state.spending.next_review_at_ms {
        require_timer(state, at_ms, Timer::SpendingReview, checker);
    }
    for (id, _) in state.nodes.iter() {
        check_node(state, id, checker);
    }
}

/// An allocation has a stall deadline, with a timer, exactly if it is stalled and its job has a
/// stall timeout. Only a running assignment of an attempt that is not stopping can be stalled.
fn check_stall(state: &State, id: AllocationId, allocation: &Allocation, checker: &mut Checker) {
    let stall_timeout_ms =
        state.jobs.get(allocation.job).and_then(|job| job.compiled.stall_timeout_ms);
    let needs_deadline = allocation.stalled_since_ms().is_some() && stall_timeout_ms.is_some();
    checker.require(Rule::Timers, needs_deadline == allocation.stall_stop_at_ms.is_some(), || {
        let since_ms = allocation.stalled_since_ms();
        let at_ms = allocation.stall_stop_at_ms;
        format!("allocation {id} is stalled since {since_ms:?}, and stops at {at_ms:?}")
    });
    if let Some(at_ms) = allocation.stall_stop_at_ms {
        require_timer(state, at_ms, Timer::Stall(id), checker);
    }
    let is_consistent = |assignment: &Assignment| {
        assignment.stalled_since_ms.is_none()
            || assignment.state == AssignmentState::Running
                && allocation.state != AttemptState::Stopping
    };
    checker.require(Rule::Timers, allocation.assignments.iter().all(is_consistent), || {
        format!("allocation {id} is stalled, but not running")
    });
}

/// Only a stopping allocation has stop times. If it waits for a checkpoint, it has a timer, has
/// lost no node, and has no cancelled task. Its deadlines are in this order: the current expiry of
/// the wait, the limit up to which the wait can be extended, and the kill.
fn check_stop(state: &State, id: AllocationId, allocation: &Allocation, checker: &mut Checker) {
    let Some(stop_times) = allocation.stop_times() else { return };
    let are_deadlines_ascending = stop_times.checkpoint_wait.is_none_or(|wait| {
        wait.expires_at_ms <= wait.latest_expiry_at_ms
            && stop_times.kill_at_ms.is_none_or(|kill_at_ms| wait.latest_expiry_at_ms <= kill_at_ms)
    });
    checker.require(
        Rule::Timers,
        are_deadlines_ascending && allocation.state == AttemptState::Stopping,
        || format!("allocation {id} is {} with {stop_times:?}", allocation.state),
    );
    if let Some(wait) = stop_times.checkpoint_wait {
        let has_all_nodes = allocation
            .assignments
            .iter()
            .all(|assignment| assignment.state != AssignmentState::Gone);
        checker.require(
            Rule::Timers,
            has_all_nodes && allocation.cancelled_tasks.is_empty(),
            || {
                format!(
                    "allocation {id} is cancelled or has lost a node, and waits for a checkpoint"
                )
            },
        );
        require_timer(state, wait.expires_at_ms, Timer::Checkpoint(id), checker);
    }
}

fn require_timer(state: &State, at_ms: u64, timer: Timer, checker: &mut Checker) {
    let is_set = state.timers.contains(at_ms, timer);
    checker.require(Rule::Timers, is_set, || format!("{timer:?} is not set for {at_ms}"));
}

/// Whether some timer ends the backoff of `task_range`. When a backoff timer fires, it queues
/// consecutive tasks, from the one that it names up to the first whose backoff has not expired. So
/// the timer must be set for `until_ms`, start at or before the range, and reach the end of the
/// range.
fn has_backoff_timer(
    state: &State,
    id: JobId,
    job: &Job,
    task_range: TaskRange,
    until_ms: u64,
) -> bool {
    let is_due = |phase: TaskPhase| matches!(phase, TaskPhase::Backoff(at_ms) if at_ms <= until_ms);
    let covers_range_from = |first: TaskIndex| {
        let covered = TaskRange::between(first, task_range.end());
        job.tasks.within(covered).all(|(_, status)| is_due(status.phase))
    };
    state.timers.iter().any(|(at_ms, timer)| match timer {
        Timer::Backoff(timer_job, first) => {
            timer_job == id
                && at_ms == until_ms
                && first <= task_range.first
                && covers_range_from(first)
        }
        Timer::NotBefore(_)
        | Timer::Deadline(_)
        | Timer::Drain(_)
        | Timer::Notice(_)
        | Timer::Maintenance(_)
        | Timer::Token(_)
        | Timer::Dependency(_)
        | Timer::TolerantIsolationLimit(_)
        | Timer::HealthCheck(_)
        | Timer::Stall(_)
        | Timer::SlowChainTask(_)
        | Timer::Checkpoint(_)
        | Timer::Repair(_)
        | Timer::ArbiterRemovalTimeout(_)
        | Timer::ShapeMeasurementExpiry(_)
        | Timer::ReservationReview
        | Timer::SpendingReview
        | Timer::RanksFrozen(_)
        | Timer::Expiry(_)
        | Timer::LateReplica(_)
        | Timer::MissingPaths => false,
    })
}

/// A node's maintenance window, drain, notice and cordon have their timers. A node is marked as
/// returned from maintenance only while it has a window. A lost node with unfinished assignments
/// also has the timer at which `tolerant` jobs stop waiting for it.
fn check_node(state: &State, id: NodeId, checker: &mut Checker) {
    let node = &state.nodes[id];
    if node.maintenance_until_ms > 0 {
        require_timer(state, node.maintenance_until_ms, Timer::Maintenance(id), checker);
    }
    checker.require(
        Rule::Timers,
        !node.has_returned_from_maintenance || node.maintenance_until_ms > 0,
        || format!("node {id} has returned without a maintenance window"),
    );
    if let Some(drain) = &node.drain {
        let is_in_future = |at_ms: &u64| *at_ms > state.now_ms();
        for at_ms in [Some(drain.starts_at_ms), drain.deadline_at_ms]
            .into_iter()
            .flatten()
            .filter(is_in_future)
        {
            require_timer(state, at_ms, Timer::Drain(id), checker);
        }
    }
    let notice_times_ms = node.notice.iter().flat_map(|notice| notice.timer_times_ms());
    for at_ms in notice_times_ms.filter(|at_ms| *at_ms > state.now_ms()) {
        require_timer(state, at_ms, Timer::Notice(id), checker);
    }
    if let Some(cordon) =
        node.cordon_details.as_ref().filter(|cordon| cordon.check_at_ms > state.now_ms())
    {
        require_timer(state, cordon.check_at_ms, Timer::HealthCheck(id), checker);
    }
    let assignments = state.allocations.iter().flat_map(|(_, allocation)| &allocation.assignments);
    let mut unfinished_assignments =
        assignments.filter(|assignment| assignment.node == id && !assignment.is_over());
    if node.state == NodeState::Lost && unfinished_assignments.next().is_some() {
        let is_set =
            state.timers.iter().any(|(_, timer)| timer == Timer::TolerantIsolationLimit(id));
        checker.require(Rule::Timers, is_set, || format!("lost node {id} has no tolerance timer"));
    }
}
