//! Checks that a task follows its queue's capacity order: the queue's preference among pools of
//! reserved, dedicated and spot machines. Only single-node tasks are checked. Jobs with a quota are
//! skipped, since a quota may allow one pool and not another. So are jobs that have failed on some
//! node, since the scheduler avoids such nodes.

use super::{Linter, ViolationKind};
use crate::placement_request::{FIRST_GROUP, capacity_preference_index};
use yard_core::command::Placement;
use yard_core::state::{Job, State};

impl Linter<'_> {
    /// Checks one placement. Must run before the placement's resources are subtracted.
    pub(super) fn check_capacity_order(&mut self, job: &Job, placement: &Placement) {
        let state = self.view;
        let task_shape = self.task_shape(job);
        let quota_keys = State::quota_subjects(job).applicable_quotas();
        let has_quota = quota_keys.iter().any(|(_, scope, _)| self.quotas.quota(*scope).is_some());
        let has_failed_on_nodes = job.failures_by_node.is_some();
        let should_check = task_shape.is_single_node() && !has_failed_on_nodes && !has_quota;
        let chosen_node =
            placement.assignments.first().and_then(|assignment| state.nodes.get(assignment.node));
        let Some(chosen_node) =
            chosen_node.filter(|_| should_check && !state.managed_pools.is_empty())
        else {
            return;
        };
        let capacity_order = state.queues[job.queue].settings.capacity_order.unwrap_or_default();
        // A pool with a lower index is preferred.
        let preference_index_of = |pool| capacity_preference_index(state, capacity_order, pool);
        let nodes_lacking_paths = state.nodes_lacking_paths(job);
        // A domain is a combination of pool, zone, GPU model and topology domain that the task
        // might use.
        let mut preferred_domains = self.placement_domains(task_shape);
        preferred_domains.retain(|domain| {
            preference_index_of(domain.pool) < preference_index_of(chosen_node.pool)
        });
        let skipped_node = preferred_domains.iter().find_map(|domain| {
            let demand = self.demand(task_shape, FIRST_GROUP, domain.pool);
            state.nodes.iter().find(|(node_id, node)| {
                self.could_fit_eventually(job, &demand, domain, node)
                    && self.fits_now(job, &demand, domain, *node_id)
                    && nodes_lacking_paths.iter().all(|(lacking_id, _)| lacking_id != node_id)
            })
        });
        if let Some((node_id, _)) = skipped_node {
            self.report(placement.job, ViolationKind::IgnoresCapacityOrder(node_id));
        }
    }
}
