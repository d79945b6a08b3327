//! Polls the GPU utilization of jobs whose queue has a policy for idle GPUs. Only warnings and
//! stops are committed, not samples. An attempt whose utilization is unknown counts as busy.

use super::Ticker;
use crate::member::LocalCoordinator;
use crate::usage_samples::fetch_gpu_utilization;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use yard_common::id::AllocationId;
use yard_core::command::{Actor, Command};
use yard_core::sharing::{IdleGpuPolicy, SharingCommand};
use yard_core::state::{Allocation, State};

/// The poll interval is a tenth of the shortest warning timeout of any queue, but at least this.
const POLL_INTERVAL_MS_MIN: u64 = 1_000;
/// The longest poll interval.
const POLL_INTERVAL_MS_MAX: u64 = 30_000;

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut ticker = Ticker::every(Duration::from_millis(POLL_INTERVAL_MS_MIN), stop);
    let mut idle_since_by_attempt = BTreeMap::new();
    let mut polled_at_ms = 0;
    while ticker.tick().await {
        let (_, state) = coordinator.raft.state();
        let Some(now_ms) = coordinator.raft.leader_cluster_ms() else { continue };
        let policies = state.queues.iter().filter_map(|(_, queue)| queue.settings.policy);
        let intervals_ms = policies.map(|policy| {
            policy
                .idle_gpus
                .effective_warn_timeout_ms()
                .map_or(POLL_INTERVAL_MS_MAX, |warn_timeout_ms| warn_timeout_ms / 10)
        });
        if intervals_ms.min().is_some_and(|interval_ms| {
            polled_at_ms + interval_ms.min(POLL_INTERVAL_MS_MAX) <= now_ms
        }) {
            polled_at_ms = now_ms;
            ticker
                .run_unless_stopped(enforce_idle_policies(
                    &coordinator,
                    &state,
                    now_ms,
                    &mut idle_since_by_attempt,
                ))
                .await;
        }
    }
}

/// Fetches the GPU utilization of the running attempts, and commits the warnings and stops that are
/// due. Also updates `idle_since_by_attempt`: the cluster time at which each attempt became idle,
/// by the id of its allocation.
async fn enforce_idle_policies(
    coordinator: &Arc<LocalCoordinator>,
    state: &State,
    now_ms: u64,
    idle_since_by_attempt: &mut BTreeMap<AllocationId, u64>,
) {
    let policy_of = |allocation: &Allocation| {
        state.queues[state.jobs[allocation.job].queue].settings.policy().idle_gpus
    };
    let monitored_allocations = state.allocations.iter().filter(|(_, allocation)| {
        // `gpus_idle_since_ms` is set only while the attempt has a warning.
        let has_policy_or_warning = policy_of(allocation).effective_warn_timeout_ms().is_some()
            || allocation.gpus_idle_since_ms.is_some();
        let is_running = allocation.stop_cause.is_none()
            && allocation.started_task_count > allocation.ended_task_count;
        has_policy_or_warning && is_running
    });
    let monitored_ids: Vec<AllocationId> = monitored_allocations.map(|(id, _)| id).collect();
    let utilization_percent = fetch_gpu_utilization(coordinator, state, &monitored_ids).await;
    let previous_idle_since = std::mem::take(idle_since_by_attempt);
    for id in monitored_ids {
        let allocation = &state.allocations[id];
        let policy = policy_of(allocation);
        let is_idle =
            utilization_percent.get(&id).is_some_and(|percent| *percent < policy.threshold_percent);
        let idle_since_ms = previous_idle_since
            .get(&id)
            .copied()
            .or(allocation.gpus_idle_since_ms)
            .unwrap_or(now_ms);
        let idle_since_ms = is_idle.then_some(idle_since_ms);
        if let Some(idle_since_ms) = idle_since_ms {
            idle_since_by_attempt.insert(id, idle_since_ms);
        }
        let is_warned = allocation.gpus_idle_since_ms.is_some();
        let Some(command) = next_command(id, policy, is_warned, idle_since_ms, now_ms) else {
            continue;
        };
        if let Err(error) =
            coordinator.raft.propose(Actor::Leader, None, &Command::Sharing(command)).await
        {
            tracing::debug!(%error, job = %allocation.job, "cannot commit the state of idle GPUs");
        }
    }
}

/// The command that sets or clears an attempt's idle warning, or that stops the attempt. An attempt
/// is stopped only after its warning has been committed.
fn next_command(
    id: AllocationId,
    policy: IdleGpuPolicy,
    is_warned: bool,
    idle_since_ms: Option<u64>,
    now_ms: u64,
) -> Option<SharingCommand> {
    // A duration of 0 disables the action.
    let is_idle_for = |duration_ms: u64| {
        duration_ms > 0
            && idle_since_ms.is_some_and(|idle_since_ms| idle_since_ms + duration_ms <= now_ms)
    };
    let should_warn = policy.effective_warn_timeout_ms().is_some_and(is_idle_for);
    if should_warn != is_warned {
        return Some(SharingCommand::MarkIdle(id, idle_since_ms.filter(|_| should_warn)));
    }
    is_idle_for(policy.stop_timeout_ms).then_some(SharingCommand::StopIdle(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_precedes_the_stop_and_is_cleared_by_gpu_activity() {
        let id = AllocationId(1);
        // Without a warning timeout of its own, the policy warns after half of the stop timeout.
        let policy =
            IdleGpuPolicy { threshold_percent: 5, warn_timeout_ms: 0, stop_timeout_ms: 100 };
        let before_warning = |idle_since_ms, now_ms| {
            let is_warned = false;
            next_command(id, policy, is_warned, idle_since_ms, now_ms)
        };
        let after_warning = |idle_since_ms, now_ms| {
            let is_warned = true;
            next_command(id, policy, is_warned, idle_since_ms, now_ms)
        };
        assert_eq!(before_warning(Some(0), 49), None);
        assert_eq!(before_warning(Some(0), 500), Some(SharingCommand::MarkIdle(id, Some(0))));
        assert_eq!(after_warning(Some(0), 99), None);
        assert_eq!(after_warning(Some(0), 100), Some(SharingCommand::StopIdle(id)));
        assert_eq!(after_warning(None, 100), Some(SharingCommand::MarkIdle(id, None)));
        let warn_only_policy = IdleGpuPolicy { warn_timeout_ms: 9, stop_timeout_ms: 0, ..policy };
        let is_warned = true;
        assert_eq!(next_command(id, warn_only_policy, is_warned, Some(0), 500), None);
    }
}
