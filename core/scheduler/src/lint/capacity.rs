//! Checks that a task follows its queue's capacity order. Only single-node tasks without a quota
//! are checked, since a quota may allow one pool and not another.

use super::{Linter, Rule};
use crate::placement_request::capacity_rank;
use yard_core::command::Placement;
use yard_core::state::{Job, State};

impl Linter<'_> {
    /// Must run before the placement's resources are subtracted.
    pub(super) fn check_capacity_order(&mut self, job: &Job, placement: &Placement) {
        let view = self.view;
        let shape = self.shape(job);
        let keys = State::payers(job).keys();
        let has_quota = keys.iter().any(|(_, scope, _)| self.holdings.limit(*scope).is_some());
        let is_plain = shape.is_single_node() && job.failures.is_none() && !has_quota;
        let chosen = placement.shares.first().and_then(|share| view.nodes.get(share.node));
        let Some(chosen) = chosen.filter(|_| is_plain && !view.managed_pools.is_empty()) else {
            return;
        };
        let order = view.queues[job.queue].set.capacity_order.unwrap_or_default();
        let rank = |pool| capacity_rank(view, order, pool);
        let lacking = view.lacking(job);
        let mut earlier = self.domains(shape);
        earlier.retain(|domain| rank(domain.pool) < rank(chosen.pool));
        let skipped = earlier.iter().find_map(|domain| {
            let demand = self.demand(shape, 0, domain.pool);
            view.nodes.iter().find(|(id, node)| {
                self.could_fit(job, &demand, domain, node)
                    && self.fits_now(job, &demand, domain, *id)
                    && lacking.iter().all(|(lacking_id, _)| lacking_id != id)
            })
        });
        if let Some((id, _)) = skipped {
            self.report(placement.job, Rule::CapacityOrder(id));
        }
    }
}
