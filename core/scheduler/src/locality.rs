//! Data locality: a job that starts on a node which has cached its data ([`yard_core::locality`])
//! need not copy that data. This module decides when that saving outweighs best fit.
//!
//! The best-fitting node is found first, as for any other job. A node with a larger saving is used
//! instead, with two exceptions. They keep idle nodes and GPU nodes free for gangs, which may wait
//! hours for such nodes:
//!
//! - The node with the saving is idle, and the best-fitting node is busy or smaller.
//! - The node with the saving has GPUs, the best-fitting node has none, and the job needs none.
//!
//! The exceptions are waived if the copy would take minutes. The first is waived only if, in
//! addition, another node of the same *kind* remains that is at least as free. Nodes of one kind
//! have the same pool, zone and GPUs. Locality never makes a job wait, and costs only a few
//! lookups.
//!
//! An *option* is a pool, zone and GPU model that a gang could use. A [`FreeResourcesKey`] sorts
//! nodes by their free resources, least first.

use crate::limits::{LOCALITY_CANDIDATES_MAX, SLOW_COPY_BYTES_MIN};
use crate::node_index::FreeResourcesKey;
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId};
use yard_core::locality::{LocalityIndex, LocalityKey};
use yard_core::mutant;
use yard_core::state::Job;

/// The nodes that have cached some of a job's data, and on which the job fits.
#[derive(Debug, Default)]
pub(crate) struct LocalitySavings {
    /// The locality keys of the job's data (inputs, packages, image, code), each with the size of
    /// that data in bytes.
    keys_and_sizes: Vec<(LocalityKey, u64)>,
    /// The nodes with their savings, largest saving first. Among equal savings, the node with the
    /// least free resources comes first.
    nodes: Vec<NodeSaving>,
}

/// A node, and how many bytes need not be copied to it.
#[derive(Clone, Copy, Debug)]
struct NodeSaving {
    node: NodeId,
    saved_bytes: u64,
}

impl LocalitySavings {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The bytes that need not be copied to a node.
    fn saved_bytes_on(&self, node_id: NodeId, locality: &LocalityIndex) -> u64 {
        let cached_on_node =
            self.keys_and_sizes.iter().filter(|(key, _)| locality.is_cached_on(*key, node_id));
        cached_on_node.fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes))
    }
}

impl Round<'_> {
    /// Finds the nodes that have cached some of a job's data, and on which the job fits.
    pub(crate) fn find_locality_savings(
        &mut self,
        job_id: JobId,
        job: &Job,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> LocalitySavings {
        let mut savings = LocalitySavings::default();
        let locality = &self.inputs.locality;
        if locality.is_empty() || mutant!("locality_ignored") {
            return savings;
        }
        // If many nodes have the data, only a sample is examined. Different jobs sample different
        // nodes.
        let sample_start = job_id.0 % u64::from(self.view.nodes.next_id().0.max(1));
        let sample_start = NodeId(u32::try_from(sample_start).unwrap_or(0));
        let mut nodes = BTreeSet::new();
        let mut examined_count = 0;
        for key in job.compiled.locality_keys() {
            let mut bytes_max = 0;
            for (node_id, bytes) in
                locality.nodes_with(key, sample_start).take(LOCALITY_CANDIDATES_MAX)
            {
                // The size of the same data varies slightly between file systems.
                bytes_max = bytes.max(bytes_max);
                nodes.insert(node_id);
                examined_count += 1;
            }
            savings.keys_and_sizes.push((key, bytes_max));
        }
        self.spend_work_budget(examined_count);
        nodes.retain(|node_id| self.fits_any_group(*node_id, request, &options.allowed));
        let ranked_nodes = nodes.into_iter().filter_map(|node_id| {
            let (_, free_key) = self.ledger.kind_and_free_resources_key(node_id)?;
            Some((Reverse(savings.saved_bytes_on(node_id, locality)), free_key))
        });
        let mut ranked_nodes: Vec<_> = ranked_nodes.collect();
        ranked_nodes.sort_unstable();
        savings.nodes = ranked_nodes
            .iter()
            .map(|(Reverse(bytes), free_key)| NodeSaving {
                node: free_key.node,
                saved_bytes: *bytes,
            })
            .collect();
        savings
    }

    /// Removes the nodes of the last placement from the request's savings if no further task fits
    /// on them.
    pub(crate) fn drop_full_nodes_from_savings(
        &self,
        request: &mut PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) {
        let Some(placement) = self.placements.last() else { return };
        let mut nodes = std::mem::take(&mut request.locality_savings.nodes);
        nodes.retain(|NodeSaving { node: node_id, .. }| {
            let is_in_placement =
                placement.assignments.iter().any(|assignment| assignment.node == *node_id);
            !is_in_placement || self.fits_any_group(*node_id, request, &options.allowed)
        });
        request.locality_savings.nodes = nodes;
    }

    /// A node that saves enough copying to be used instead of `best_fit`, with the GPUs that it
    /// would grant. `gpu_grant_on` returns those GPUs for a node, or `None` if the assignment does
    /// not fit there. `chosen_node_count` is the number of nodes that the gang has so far.
    pub(crate) fn find_better_locality(
        &self,
        request: &PlacementRequest<'_>,
        best_fit: NodeId,
        chosen_node_count: usize,
        gpu_grant_on: impl Fn(NodeId) -> Option<GpuGrant>,
    ) -> Option<(NodeId, GpuGrant)> {
        let savings = &request.locality_savings;
        let bytes_saved_by_best_fit = savings.saved_bytes_on(best_fit, &self.inputs.locality);
        let better_nodes =
            savings.nodes.iter().take_while(|saving| saving.saved_bytes > bytes_saved_by_best_fit);
        let mut worthwhile_nodes =
            better_nodes.filter(|NodeSaving { node: node_id, saved_bytes }| {
                self.outweighs_best_fit(
                    saved_bytes - bytes_saved_by_best_fit,
                    *node_id,
                    best_fit,
                    chosen_node_count,
                    request.shape.uses_gpus(),
                )
            });
        worthwhile_nodes.find_map(|saving| Some((saving.node, gpu_grant_on(saving.node)?)))
    }

    /// Whether saving `saved_bytes` of copying justifies using `node_id` instead of `best_fit`.
    fn outweighs_best_fit(
        &self,
        saved_bytes: u64,
        node_id: NodeId,
        best_fit: NodeId,
        chosen_node_count: usize,
        uses_gpus: bool,
    ) -> bool {
        let Some(((kind_index, free_key), (best_fit_kind_index, best_fit_key))) = self
            .ledger
            .kind_and_free_resources_key(node_id)
            .zip(self.ledger.kind_and_free_resources_key(best_fit))
        else {
            return false;
        };
        let kinds = &self.ledger.node_kinds;
        let free_amounts = |free_key: FreeResourcesKey| (free_key.gpu_parts, free_key.cpu_milli);
        let wastes_gpus = !uses_gpus
            && !kinds[kind_index].gpus.is_empty()
            && kinds[best_fit_kind_index].gpus.is_empty();
        let wastes_idle_node = self.is_idle(node_id)
            && (!self.is_idle(best_fit) || free_amounts(free_key) > free_amounts(best_fit_key));
        if !wastes_gpus && !wastes_idle_node {
            return true;
        }
        let nodes_at_least_as_free = || {
            kinds[kind_index].open_nodes.range(FreeResourcesKey { node: NodeId(0), ..free_key }..)
        };
        // To use an idle node, another node that is at least as free must remain after the gang has
        // taken `node_id` and the nodes that it has chosen so far.
        saved_bytes >= SLOW_COPY_BYTES_MIN
            && (!wastes_idle_node || nodes_at_least_as_free().nth(chosen_node_count + 1).is_some())
    }

    /// Whether an assignment of some group fits on a node now, given the holds of jobs ahead.
    fn fits_any_group(
        &self,
        node_id: NodeId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        options.iter().any(|option| {
            let mut group_indexes = 0..option.demands.len();
            group_indexes.any(|group_index| {
                self.is_candidate(node_id, request, option, group_index)
                    && self.fits_now(request, option, group_index, node_id)
            })
        })
    }

    fn is_idle(&self, node_id: NodeId) -> bool {
        let entry = self.ledger.get(node_id);
        entry.map_or_else(
            || self.view.nodes[node_id].is_vacant(),
            |entry| entry.free_resources.is_idle,
        )
    }
}
