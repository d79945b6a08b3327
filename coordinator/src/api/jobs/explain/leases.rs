//! Warns if a job's pool is configured with a longer lease than one of the coordinators grants.

use crate::api::Api;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::PoolId;
use yard_core::fit::may_use_pool;
use yard_core::state::{Job, State, TaskPhase, TaskStatus};
use yard_present::view::{lease, remark};
use yard_proto::v1;

/// How long an explanation waits for the other coordinators' settings.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);

impl Api {
    /// A warning for each pool whose lease is longer than a coordinator grants, among the pools in
    /// which the task runs or may run.
    pub(super) async fn lease_warnings(
        &self,
        state: &State,
        job: &Job,
        status: &TaskStatus,
    ) -> Vec<v1::Remark> {
        if matches!(status.phase, TaskPhase::Succeeded | TaskPhase::Cancelled) {
            return Vec::new();
        }
        let mut pools = pools_of_task(state, job, status);
        // A `lease_ms` of 0 selects the default lease.
        pools.retain(|id| state.pools[*id].settings.lease_ms > 0);
        if pools.is_empty() {
            return Vec::new();
        }
        let is_local_only = false;
        let statuses =
            match timeout(STATUS_TIMEOUT, self.fetch_member_statuses(is_local_only)).await {
                Ok(statuses) => statuses,
                Err(_) => {
                    // Fall back to the settings of this coordinator alone.
                    let is_local_only = true;
                    self.fetch_member_statuses(is_local_only).await
                }
            };
        let members = statuses.into_iter().map(|(id, result)| v1::Member {
            id: id.0,
            longest_lease_ms: result.ok().and_then(|member_status| member_status.longest_lease_ms),
            ..Default::default()
        });
        let members: Vec<_> = members.collect();
        let warnings = pools.into_iter().filter_map(|id| {
            lease::excessive_lease_finding(
                &state.pools[id].name,
                state.pools[id].settings.lease_ms,
                &members,
            )
        });
        warnings
            .map(|warning| remark::warning(format!("{}; {}", warning.problem, warning.fix)))
            .collect()
    }
}

/// The pools of the task's nodes if the task has an allocation, or else all pools that it may use.
fn pools_of_task(state: &State, job: &Job, status: &TaskStatus) -> BTreeSet<PoolId> {
    if let Some(allocation) = status.phase.allocation().and_then(|id| state.allocations.get(id)) {
        let nodes =
            allocation.assignments.iter().filter_map(|assignment| state.nodes.get(assignment.node));
        return nodes.map(|node| node.pool).collect();
    }
    let queue_pools =
        state.queues.get(job.queue).map_or(&[][..], |queue| &queue.settings.pools[..]);
    let is_allowed = |id: &PoolId| {
        job.compiled.alternatives().any(|shape| may_use_pool(shape, queue_pools, *id))
    };
    state.pools.iter().map(|(id, _)| id).filter(is_allowed).collect()
}
