//! Checks that a task does not copy data which is cached on another node that is in use anyway and
//! has room. Only single-node tasks are checked: for a gang, the choice depends on its other nodes.

use super::waiting::Domain;
use super::{Linter, Rule};
use crate::limits::LOCALITY_CANDIDATES_MAX;
use yard_common::gpu::GpuCount;
use yard_common::id::NodeId;
use yard_core::command::Placement;
use yard_core::fit;
use yard_core::locality::LocalityKey;
use yard_core::state::{Failures, Job};

impl Linter<'_> {
    /// Must run before the placement's resources are subtracted.
    pub(super) fn check_locality(&mut self, job: &Job, placement: &Placement) {
        let shape = self.shape(job);
        let ([group], [share]) = (&shape.groups[..], &placement.shares[..]) else { return };
        let view = self.view;
        let locality = &self.policy.locality;
        let Some(chosen) = view.nodes.get(share.node) else { return };
        if locality.is_empty() || group.nodes_max > 1 || shape.exclusive {
            return;
        }
        let mut cached_items: Vec<(LocalityKey, u64)> = Vec::new();
        for key in job.plan.locality_keys() {
            let cached_on: Vec<_> = locality.nodes_with(key, NodeId(0)).collect();
            if cached_on.len() > LOCALITY_CANDIDATES_MAX {
                // The planner examines only a sample of these nodes.
                return;
            }
            cached_items.push((key, cached_on.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0)));
        }
        let saved_bytes = |id: NodeId| -> u64 {
            let cached_here = cached_items.iter().filter(|(key, _)| locality.has(*key, id));
            cached_here.map(|(_, bytes)| bytes).sum()
        };
        let demand = self.demand(shape, 0, chosen.pool);
        let model = fit::model_of(chosen, &share.gpus);
        let level = shape.place.within.as_ref().and_then(|level| fit::label_of(chosen, level));
        let domain = Domain { pool: chosen.pool, zone: None, model, value: level };
        let avoided: Vec<NodeId> =
            job.failures.iter().flat_map(Failures::all).map(|failure| failure.node).collect();
        let lacking = view.lacking(job);
        let wastes_gpus = |id: NodeId| {
            let is_cpu_only = group.gpus.count == GpuCount::None && chosen.healthy().count() == 0;
            is_cpu_only && view.nodes[id].healthy().count() > 0
        };
        let is_better = |id: &NodeId| {
            saved_bytes(*id) > saved_bytes(share.node)
                && !self.room(*id, &view.nodes[*id]).free.idle
                && !wastes_gpus(*id)
                && !avoided.contains(id)
                && !lacking.iter().any(|(lacking_id, _)| lacking_id == id)
                && self.could_fit(job, &demand, &domain, &view.nodes[*id])
                && self.fits_now(job, &demand, &domain, *id)
        };
        let better = view.nodes.iter().map(|(id, _)| id).find(is_better);
        if let Some(better) = better {
            self.report(placement.job, Rule::Copies(better));
        }
    }
}
