//! Checks quotas against the whole nodes of an exclusive gang, before those nodes are chosen.
//!
//! Such a gang gets all GPUs of its nodes, however few it requests. The check uses the smallest
//! suitable nodes, so the nodes that are chosen later may still exceed a quota.
//!
//! An *option* is a pool, a zone and a GPU model that the gang could use. A *kind* is a set of
//! similar nodes, which all have the same GPUs.

use crate::node_index::NodeKind;
use crate::placement_request::{
    OverQuota, PlacementRequest, PoolOption, PoolOptions, min_quota_usage,
};
use std::iter;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_core::fit::Demand;
use yard_core::state::{Node, QuotaTable, QuotaUsage, State};

impl PlacementRequest<'_> {
    /// Removes the options in which even the smallest nodes exceed a quota.
    ///
    /// Of all such options, the one that needs the fewest GPUs is reported in `options.over_quota`.
    /// It replaces the caller's value, which counts only the requested amounts, and so understates
    /// what the gang needs.
    pub(crate) fn retain_whole_nodes_within_quota(
        &self,
        options: &mut PoolOptions<'_>,
        view: &State,
        kinds: &[NodeKind],
        quotas: &QuotaTable,
    ) {
        let over_quota_in = |option: &PoolOption<'_>| {
            let whole_node_usage = self.min_whole_node_usage(view, kinds, option)?;
            let excess = quotas.first_excess(&self.quota_subjects, &whole_node_usage)?;
            Some(OverQuota { excess, requested: whole_node_usage })
        };
        options.allowed.retain(|option| over_quota_in(option).is_none());
        let no_quotas = QuotaTable::default();
        let all_options = self.options_for_requested_amounts(view, kinds, &no_quotas).allowed;
        let smallest_over_quota = all_options
            .iter()
            .filter_map(over_quota_in)
            .min_by_key(|over_quota| over_quota.requested.gpu_parts);
        options.over_quota = smallest_over_quota.or(options.over_quota);
    }

    /// A lower bound on the gang's quota usage in an option; `None` if the option has too few
    /// nodes, or if its pool can order machines whose resources are not known yet.
    fn min_whole_node_usage(
        &self,
        view: &State,
        kinds: &[NodeKind],
        option: &PoolOption<'_>,
    ) -> Option<QuotaUsage> {
        let node_count = self.shape.nodes_min() as usize;
        let mut gpu_counts = Vec::new();
        for kind in kinds.iter().filter(|kind| option.includes(kind)) {
            let nodes = self.suitable_nodes_of_kind(view, kind, option);
            gpu_counts.extend(nodes.take(node_count).map(|_| kind.gpus.len() as u64));
        }
        for gpu_count in orderable_gpu_counts(view, option)? {
            gpu_counts.extend(iter::repeat_n(gpu_count, node_count));
        }
        gpu_counts.sort_unstable();
        let gpu_count: u64 = gpu_counts.get(..node_count)?.iter().sum();
        let requested = min_quota_usage(self.shape, &option.demands);
        let gpu_parts = requested.gpu_parts.max(gpu_count * u64::from(WHOLE_GPU_PARTS));
        Some(option.charge.applied_to(QuotaUsage { gpu_parts, ..requested }))
    }

    /// The nodes of a kind that suit any group. Drains, reservations and the job's failures are
    /// ignored, since they only delay the gang.
    fn suitable_nodes_of_kind<'r>(
        &'r self,
        view: &'r State,
        kind: &'r NodeKind,
        option: &'r PoolOption<'_>,
    ) -> impl Iterator<Item = &'r Node> {
        let has_gpus = |demand: &&Demand<'_>| kind.has_gpus(demand, option.gpu_model.as_deref());
        let demands: Vec<&Demand<'_>> = option.demands.iter().filter(has_gpus).collect();
        let node_ids = (!demands.is_empty()).then(|| kind.schedulable_nodes.iter());
        let nodes = node_ids.into_iter().flatten().map(|(node_id, ())| &view.nodes[*node_id]);
        nodes.filter(move |node| {
            demands.iter().any(|demand| demand.amounts.fits_in(&node.inventory.amounts))
                && (!self.has_node_selector
                    || view.check_node_allowed(self.shape, self.queue_pools, node).is_ok())
        })
    }
}

/// The GPU count of each machine shape that the option's pool can order, and that has the option's
/// GPU model and enough GPUs for some group. `None` if the resources of a shape are unknown.
fn orderable_gpu_counts(view: &State, option: &PoolOption<'_>) -> Option<Vec<u64>> {
    let Some(pool) = view.managed_pools.get(&option.pool) else { return Some(Vec::new()) };
    let mut gpu_counts = Vec::new();
    for choice in &pool.settings.shapes {
        let resources = pool.resources(&choice.name)?;
        let gpu_count = u64::from(resources.gpu_count);
        let gpu_model = (gpu_count > 0).then_some(&*resources.gpu_model);
        let has_enough_gpus =
            |demand: &Demand<'_>| demand.gpus.parts() <= gpu_count * u64::from(WHOLE_GPU_PARTS);
        if gpu_model == option.gpu_model.as_deref() && option.demands.iter().any(has_enough_gpus) {
            gpu_counts.push(gpu_count);
        }
    }
    Some(gpu_counts)
}
