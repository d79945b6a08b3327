//! Data locality: how much copying a node saves a job ([`yard_core::locality`]), and when that
//! outweighs best fit.
//!
//! The best-fitting node is found first, as for any other job. A node that saves more copying
//! replaces it, unless that would occupy an idle node, or put a job without GPUs on a GPU node:
//! gangs wait hours for such nodes. A copy that takes minutes overrides both exceptions, as long as
//! another node stays equally free. So locality never makes a job wait, and costs only a few
//! lookups.

use crate::free_nodes::FreeKey;
use crate::limits::{LOCALITY_CANDIDATES_MAX, LOCALITY_LARGE_BYTES};
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::Round;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId};
use yard_core::locality::{Locality, LocalityKey};
use yard_core::mutant;
use yard_core::state::Job;

/// The nodes that save a job copying and have room for it.
#[derive(Debug, Default)]
pub(crate) struct Savings {
    /// The job's items that nodes may have cached, each with its size in bytes.
    cached_items: Vec<(LocalityKey, u64)>,
    /// The nodes with their savings: largest saving first, and then the fullest node.
    nodes: Vec<NodeSaving>,
}

/// A node, and how many bytes need not be copied to it.
#[derive(Clone, Copy, Debug)]
struct NodeSaving {
    node: NodeId,
    bytes: u64,
}

impl Savings {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The bytes that need not be copied to a node.
    fn of(&self, node: NodeId, locality: &Locality) -> u64 {
        let cached = self.cached_items.iter().filter(|(key, _)| locality.has(*key, node));
        cached.fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes))
    }
}

impl Round<'_> {
    /// Finds the nodes that save a job copying.
    pub(crate) fn find_savings(
        &mut self,
        id: JobId,
        job: &Job,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> Savings {
        let mut savings = Savings::default();
        let locality = &self.policy.locality;
        if locality.is_empty() || mutant!("locality_ignored") {
            return savings;
        }
        // If many nodes have an item, different jobs sample different nodes.
        let from = id.0 % u64::from(self.view.nodes.next_id().0.max(1));
        let from = NodeId(u32::try_from(from).unwrap_or(0));
        let mut nodes = BTreeSet::new();
        let mut steps = 0;
        for key in job.plan.locality_keys() {
            let mut bytes_max = 0;
            for (node, bytes) in locality.nodes_with(key, from).take(LOCALITY_CANDIDATES_MAX) {
                // The size of an item varies slightly between file systems.
                bytes_max = bytes.max(bytes_max);
                nodes.insert(node);
                steps += 1;
            }
            savings.cached_items.push((key, bytes_max));
        }
        self.spend(steps);
        nodes.retain(|node| self.has_unclaimed_room(*node, request, &options.options));
        let ranked = nodes.into_iter().filter_map(|node| {
            let (_, free) = self.ledger.free_on(node)?;
            Some((Reverse(savings.of(node, locality)), free))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        savings.nodes = ranked
            .iter()
            .map(|(Reverse(bytes), free)| NodeSaving { node: free.node, bytes: *bytes })
            .collect();
        savings
    }

    /// Removes from the savings the nodes of the last placement that have no room for another task.
    pub(crate) fn drop_full(&self, request: &mut PlacementRequest<'_>, options: &PoolOptions<'_>) {
        let Some(gang) = self.placements.last() else { return };
        let mut nodes = std::mem::take(&mut request.savings.nodes);
        nodes.retain(|NodeSaving { node: id, .. }| {
            let is_taken = gang.shares.iter().any(|share| share.node == *id);
            !is_taken || self.has_unclaimed_room(*id, request, &options.options)
        });
        request.savings.nodes = nodes;
    }

    /// A node with better locality than `best_fit`, if one is worth using. `fits` returns the GPUs
    /// that a node would grant, and `gang_nodes` is the gang's size so far.
    pub(crate) fn better_locality(
        &self,
        request: &PlacementRequest<'_>,
        best_fit: NodeId,
        gang_nodes: usize,
        fits: impl Fn(NodeId) -> Option<GpuGrant>,
    ) -> Option<(NodeId, GpuGrant)> {
        let savings = &request.savings;
        let best_fit_bytes = savings.of(best_fit, &self.policy.locality);
        let better = savings.nodes.iter().take_while(|saving| saving.bytes > best_fit_bytes);
        let mut worthwhile = better.filter(|NodeSaving { node, bytes }| {
            self.outweighs_fit(
                bytes - best_fit_bytes,
                *node,
                best_fit,
                gang_nodes,
                request.shape.uses_gpus(),
            )
        });
        worthwhile.find_map(|saving| Some((saving.node, fits(saving.node)?)))
    }

    /// Whether saving `bytes` of copying justifies using `node` instead of `best_fit`.
    fn outweighs_fit(
        &self,
        bytes: u64,
        node: NodeId,
        best_fit: NodeId,
        gang_nodes: usize,
        wants_gpus: bool,
    ) -> bool {
        let Some(((kind, free), (best_fit_kind, best_fit_free))) =
            self.ledger.free_on(node).zip(self.ledger.free_on(best_fit))
        else {
            return false;
        };
        let kinds = &self.ledger.kinds;
        let size = |free: FreeKey| (free.gpu_parts, free.cpu_milli);
        let wastes_gpus =
            !wants_gpus && !kinds[kind].gpus.is_empty() && kinds[best_fit_kind].gpus.is_empty();
        let breaks_idle_node =
            self.is_idle(node) && (!self.is_idle(best_fit) || size(free) > size(best_fit_free));
        if !wastes_gpus && !breaks_idle_node {
            return true;
        }
        let equally_free = || kinds[kind].open.range(FreeKey { node: NodeId(0), ..free }..);
        // An equally free node must remain in addition to this one and those of the gang.
        bytes >= LOCALITY_LARGE_BYTES
            && (!breaks_idle_node || equally_free().nth(gang_nodes + 1).is_some())
    }

    /// Whether a node has room for some share of a job, given the holds of jobs ahead.
    fn has_unclaimed_room(
        &self,
        node: NodeId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        options.iter().any(|option| {
            let mut groups = 0..option.demands.len();
            groups.any(|group| {
                self.is_candidate(node, request, option, group)
                    && self.has_room(request, option, group, node)
            })
        })
    }

    fn is_idle(&self, node: NodeId) -> bool {
        let used = self.ledger.get(node);
        used.map_or_else(|| self.view.nodes[node].is_idle(), |used| used.room.idle)
    }
}
