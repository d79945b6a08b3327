//! Counts the GPUs that an exclusive job gets with its nodes, whether or not it requests them.

use super::requirements::{could_ever_fit, first_excess_on_model, minimum_resources};
use std::collections::BTreeMap;
use std::iter;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::QueueId;
use yard_core::job::{CompiledJob, TaskShape};
use yard_core::state::{QuotaExcess, QuotaSubjects, QuotaTable, QuotaUsage, State};
use yard_scheduler::candidate_shapes;

/// The fewest GPUs that a task of an exclusive job could get with its nodes, for each GPU model.
pub(super) struct ExclusiveNodes<'a> {
    state: &'a State,
    task_shape: &'a TaskShape,
    /// For each GPU model with enough nodes, a lower bound on the GPUs of the task's nodes.
    gpus_by_model: Vec<GpusOfModel<'a>>,
}

/// A number of GPUs of one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GpusOfModel<'a> {
    /// `None` for nodes without GPUs.
    model: Option<&'a str>,
    count: u64,
}

impl<'a> ExclusiveNodes<'a> {
    /// Scans all nodes, and the machines that managed pools could add. `None` if `task_shape` is
    /// not exclusive, if too few nodes suit it, or if the resources of a managed pool's machines
    /// are not known yet.
    pub(super) fn find(
        state: &'a State,
        queue: QueueId,
        job: &CompiledJob,
        task_shape: &'a TaskShape,
    ) -> Option<ExclusiveNodes<'a>> {
        let queue = state.queues.get(queue).filter(|_| task_shape.is_exclusive)?;
        let node_count = task_shape.nodes_min() as usize;
        let mut gpus_per_node = Vec::new();
        for (_, node) in state.nodes.iter() {
            if task_shape
                .groups
                .iter()
                .any(|group| could_ever_fit(state, queue, task_shape, group, node))
            {
                gpus_per_node.push(GpusOfModel {
                    model: node.grantable_devices().next().map(|(_, device)| device.model.as_str()),
                    count: node.grantable_devices().count() as u64,
                });
            }
        }
        for candidate in candidate_shapes(state, job, &queue.settings.pools) {
            let pool = state.managed_pools.get(&candidate.pool)?;
            let resources = pool.resources(&candidate.shape_choice.name)?;
            let machine_gpus = GpusOfModel {
                model: (resources.gpu_count > 0).then_some(&*resources.gpu_model),
                count: resources.gpu_count.into(),
            };
            let machine_count = usize::min(node_count, candidate.machines_max as usize);
            gpus_per_node.extend(iter::repeat_n(machine_gpus, machine_count));
        }
        let gpus_by_model = sum_smallest_by_model(&gpus_per_node, node_count);
        (gpus_per_node.len() >= node_count).then_some(ExclusiveNodes {
            state,
            task_shape,
            gpus_by_model,
        })
    }

    /// Whether there are enough suitable nodes in total, but too few of any one GPU model.
    pub(super) fn need_mixed_models(&self) -> bool {
        self.gpus_by_model.is_empty()
    }

    /// If the task would exceed one of `quotas` on every GPU model, returns the excess with the
    /// smallest requested amount. `None` if the task stays within the quotas on some model.
    pub(super) fn unavoidable_excess(
        &self,
        quotas: &QuotaTable,
        subjects: &QuotaSubjects,
    ) -> Option<QuotaExcess> {
        let mut excesses = Vec::new();
        for gpus in &self.gpus_by_model {
            let gpu_parts = gpus.count * u64::from(WHOLE_GPU_PARTS);
            let usage = QuotaUsage { gpu_parts, ..minimum_resources(self.task_shape) };
            excesses.push(first_excess_on_model(self.state, quotas, subjects, gpus.model, usage)?);
        }
        excesses.into_iter().min_by_key(|excess| excess.requested)
    }
}

/// For each GPU model, sums the GPUs of the `node_count` nodes that have the fewest GPUs. Omits a
/// model with fewer nodes than that, since all nodes of an exclusive gang have the same model.
fn sum_smallest_by_model<'a>(
    gpus_per_node: &[GpusOfModel<'a>],
    node_count: usize,
) -> Vec<GpusOfModel<'a>> {
    let mut counts_by_model: BTreeMap<Option<&str>, Vec<u64>> = BTreeMap::new();
    for gpus in gpus_per_node {
        counts_by_model.entry(gpus.model).or_default().push(gpus.count);
    }
    let totals = counts_by_model.into_iter().filter_map(|(model, mut counts)| {
        counts.sort_unstable();
        Some(GpusOfModel { model, count: counts.get(..node_count)?.iter().sum() })
    });
    totals.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gang_counts_the_smallest_nodes_of_each_model_that_has_enough() {
        let h100 = |count| GpusOfModel { model: Some("h100"), count };
        let no_gpus = GpusOfModel { model: None, count: 0 };
        let nodes = [h100(8), no_gpus, h100(2), h100(4)];
        assert_eq!(sum_smallest_by_model(&nodes, 1), [no_gpus, h100(2)]);
        assert_eq!(sum_smallest_by_model(&nodes, 2), [h100(6)]);
        assert_eq!(sum_smallest_by_model(&nodes, 4), []);
    }
}
