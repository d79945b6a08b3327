//! The part of an explanation that concerns managed pools.

use super::{Constraint, Outlook};
use crate::{PoolWait, WaitCause, check_pools_can_provide, forecast};
use yard_common::PendingReason;
use yard_common::id::JobId;
use yard_core::state::State;

/// If a job waits for nodes, adds a constraint that lists the machines that it waits for, or the
/// reasons why none are ordered. If machines are starting or a budget is exhausted, also sets the
/// pending reason in `outlook` to `Resources`. Removes the `TooFewNodes` constraints that describe
/// nodes which do not exist yet.
pub(super) fn add_pool_waits(
    view: &State,
    now_ms: u64,
    job_id: JobId,
    outlook: &mut Outlook,
    constraints: &mut Vec<Constraint>,
) {
    let is_too_few_nodes =
        |constraint: &Constraint| matches!(constraint, Constraint::TooFewNodes(_));
    if view.managed_pools.is_empty() || !constraints.iter().any(is_too_few_nodes) {
        return;
    }
    let job = &view.jobs[job_id];
    let pool_check_result =
        check_pools_can_provide(view, &job.compiled.shape, &view.queues[job.queue].settings.pools);
    let mut pool_waits = forecast(view, now_ms).waits(view, job_id);
    if pool_waits.is_empty() && *outlook == Outlook::Waits(PendingReason::Unsatisfiable) {
        pool_waits = pool_check_result.clone().err().unwrap_or_default();
    }
    // Permanent causes are reported only if no pool has a temporary one.
    if pool_waits.iter().any(|wait| !wait.cause.is_permanent()) {
        pool_waits.retain(|wait| !wait.cause.is_permanent());
    }
    if pool_waits.is_empty() {
        return;
    }
    let awaits_machines_or_budget = |wait: &PoolWait| {
        matches!(wait.cause, WaitCause::AwaitingMachines { .. } | WaitCause::OverBudget(_))
    };
    if pool_waits.iter().any(awaits_machines_or_budget) {
        *outlook = Outlook::Waits(PendingReason::Resources);
    }
    // A count such as "0 of 0 nodes could ever run it" would mislead while the nodes are still to
    // be created.
    let is_misleading = |constraint: &Constraint| {
        let Constraint::TooFewNodes(groups) = constraint else { return false };
        groups.iter().any(|group| {
            group.total_node_count == 0
                || pool_check_result.is_ok() && group.eligible_node_count < group.needed_node_count
        })
    };
    constraints.retain(|constraint| !is_misleading(constraint));
    // The pools' constraint comes first if it explains the pending reason: the job is
    // unsatisfiable, or waits for resources that a pool may still provide. Otherwise it comes last.
    let should_come_first = match outlook {
        Outlook::Waits(PendingReason::Resources) => !pool_waits[0].cause.is_permanent(),
        other_outlook => *other_outlook == Outlook::Waits(PendingReason::Unsatisfiable),
    };
    constraints.insert(
        if should_come_first { 0 } else { constraints.len() },
        Constraint::ManagedPoolWaits(pool_waits),
    );
}
