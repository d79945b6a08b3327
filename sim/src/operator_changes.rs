//! Detects when an operator's change, such as a new quota, a job hold or a drain, affects existing
//! allocations, so that the simulator can count these situations.

use yard_common::state::AttemptState;
use yard_core::command::{
    Command, ConfigCommand, JobCommand, NodeCommand, QuotaLimits, QuotaScope,
};
use yard_core::state::{Allocation, QuotaUsageKey, State};

/// Whether a task of an allocation has started, or may have.
///
/// A gang on several nodes becomes `Running` once all of its nodes are ready, which instructs them
/// to start. So its ranks may run before any node has reported the start. An allocation whose tasks
/// all returned to the queue during its preparation never starts, even though it passes through
/// `Stopping`.
#[must_use]
pub fn may_have_started(allocation: &Allocation) -> bool {
    allocation.started_task_count > 0
        || match allocation.state {
            AttemptState::Preparing => false,
            AttemptState::Running => allocation.assignments.len() > 1,
            AttemptState::Stopping | AttemptState::Ended => allocation.startable_task_count > 0,
        }
}

/// The keys of the usage totals in the quota table that fall under this quota scope.
pub fn usage_keys_in_scope(
    state: &State,
    scope: QuotaScope,
) -> impl Iterator<Item = QuotaUsageKey> {
    let keys = state.quota_table.totals().map(|(key, _)| *key);
    keys.filter(move |key| match (*key, scope) {
        (QuotaUsageKey::Queue(queue), QuotaScope::Queue(scope_id)) => queue == scope_id,
        (QuotaUsageKey::OwnerInQueue(queue, _), QuotaScope::EachOwnerInQueue(scope_id)) => {
            queue == scope_id
        }
        (QuotaUsageKey::Owner(owner), QuotaScope::Owner(scope_id)) => owner == scope_id,
        (QuotaUsageKey::Workspace(workspace), QuotaScope::Workspace(scope_id)) => {
            workspace == scope_id
        }
        _ => false,
    })
}

fn is_usage_above_limit(state: &State, scope: QuotaScope, limit: &QuotaLimits) -> bool {
    usage_keys_in_scope(state, scope).any(|key| {
        let usage = state.quota_table.usage(key);
        limit.tasks.is_some_and(|max| usage.task_count > max)
            || limit.gpu_parts.is_some_and(|max| usage.gpu_parts > max)
    })
}

/// The coverage point (a rare situation that the simulator counts) that an applied command has
/// reached, if the command affects existing allocations.
#[must_use]
pub fn reached_coverage_point(state: &State, command: &Command) -> Option<&'static str> {
    let mut allocations = state.allocations.iter().map(|(_, allocation)| allocation);
    let mut has_unstarted_allocation = |is_affected: &dyn Fn(&Allocation) -> bool| {
        allocations.any(|allocation| !may_have_started(allocation) && is_affected(allocation))
    };
    let (is_reached, point) = match command {
        Command::Job(JobCommand::Hold { job, .. }) => (
            has_unstarted_allocation(&|allocation| allocation.job == *job),
            "job held with placed, unstarted tasks",
        ),
        Command::Job(JobCommand::Adjust { job, adjustment }) => {
            let running_max = adjustment.running_max?;
            let allocation_count = allocations.filter(|allocation| allocation.job == *job).count();
            (allocation_count > running_max as usize, "throttle set below the running task count")
        }
        Command::Node(NodeCommand::Drain { node, schedule }) if schedule.delay_ms == 0 => {
            let is_on_node = |allocation: &Allocation| {
                allocation.assignments.iter().any(|assignment| assignment.node == *node)
            };
            (has_unstarted_allocation(&is_on_node), "node drained with placed, unstarted tasks")
        }
        Command::Config(ConfigCommand::SetQueue(queue, config)) if !config.starts_tasks => {
            let is_in_queue = |allocation: &Allocation| state.jobs[allocation.job].queue == *queue;
            (has_unstarted_allocation(&is_in_queue), "queue closed with placed, unstarted tasks")
        }
        Command::Config(ConfigCommand::SetQuota(scope, Some(limit))) => {
            (is_usage_above_limit(state, *scope, limit), "quota set below current usage")
        }
        _ => return None,
    };
    is_reached.then_some(point)
}
