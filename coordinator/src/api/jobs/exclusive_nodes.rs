//! Counts the GPUs that an exclusive job gets with its nodes, whether or not it requests them.

use super::unsatisfiable::could_ever_fit;
use std::collections::BTreeMap;
use std::iter;
use yard_core::job::{CompiledJob, TaskShape};
use yard_core::state::{Queue, State};
use yard_scheduler::candidate_shapes;

/// A number of GPUs of one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GpusOfModel<'a> {
    /// `None` for nodes without GPUs.
    pub(super) model: Option<&'a str>,
    pub(super) count: u64,
}

/// For each GPU model on which a task of an exclusive job could run, a lower bound on the GPUs of
/// its nodes. Empty if too few nodes are suitable, or if the resources of a managed pool's machines
/// are not known yet.
pub(super) fn minimum_gpus_by_model<'a>(
    state: &'a State,
    queue: &Queue,
    job: &CompiledJob,
    shape: &TaskShape,
) -> Vec<GpusOfModel<'a>> {
    let node_count = shape.groups.iter().map(|group| group.nodes_min as usize).sum();
    let mut gpus_per_node = Vec::new();
    for (_, node) in state.nodes.iter() {
        if shape.groups.iter().any(|group| could_ever_fit(state, queue, shape, group, node)) {
            gpus_per_node.push(GpusOfModel {
                model: node.grantable_devices().next().map(|(_, device)| device.model.as_str()),
                count: node.grantable_devices().count() as u64,
            });
        }
    }
    for candidate in candidate_shapes(state, job, &queue.settings.pools) {
        let pool = state.managed_pools.get(&candidate.pool);
        let Some(resources) = pool.and_then(|pool| pool.resources(&candidate.shape_choice.name))
        else {
            return Vec::new();
        };
        let machine_gpus = GpusOfModel {
            model: (resources.gpu_count > 0).then_some(&*resources.gpu_model),
            count: resources.gpu_count.into(),
        };
        let machine_count = usize::min(node_count, candidate.machines_max as usize);
        gpus_per_node.extend(iter::repeat_n(machine_gpus, machine_count));
    }
    sum_smallest_by_model(&gpus_per_node, node_count)
}

/// For each model that at least `node_count` nodes have, the GPUs of the `node_count` nodes with
/// the fewest. All nodes of an exclusive gang have the same model.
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
