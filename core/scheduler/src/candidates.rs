//! Iterates over the open nodes (those that accept tasks now) of the given [`NodeKind`]s, best fit
//! first. The nodes of a kind have the same pool, zone, GPUs, drain time and reservations. They are
//! sorted by [`FreeResourcesKey`]: their free GPUs, their free CPUs and their id.

use crate::node_index::{FreeResourcesKey, NodeKind};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use yard_common::id::NodeId;
use yard_core::fit::Demand;

/// Yields open nodes from the fullest to the emptiest; for a job without GPUs, the nodes with GPUs
/// come last. Range queries skip the nodes that are too full.
pub(crate) struct Candidates<'s> {
    kinds: &'s [NodeKind],
    minimum_free: MinimumFree,
    /// The *head* of each kind: its next node. The heap merges the kinds in order of preference.
    heads: BinaryHeap<Reverse<KindHead>>,
}

/// The next node of one kind. The derived ordering compares the fields from top to bottom, and the
/// smallest head is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KindHead {
    /// Whether the node has GPUs, and the job needs none.
    wastes_gpus: bool,
    free_key: FreeResourcesKey,
    kind_index: usize,
}

/// The free resources that a node needs to be a candidate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinimumFree {
    /// GPUs, in ten-thousandths.
    pub(crate) gpu_parts: u64,
    /// CPUs, in thousandths.
    pub(crate) cpu_milli: u64,
}

impl MinimumFree {
    pub(crate) fn for_demand(demand: &Demand<'_>) -> MinimumFree {
        MinimumFree { gpu_parts: demand.gpus.parts(), cpu_milli: demand.amounts.cpu_milli }
    }

    pub(crate) fn is_met_by(&self, free_key: &FreeResourcesKey) -> bool {
        self.gpu_parts <= free_key.gpu_parts && self.cpu_milli <= free_key.cpu_milli
    }
}

impl<'s> Candidates<'s> {
    pub(crate) fn new(
        kinds: &'s [NodeKind],
        kind_indexes: impl IntoIterator<Item = usize>,
        minimum_free: MinimumFree,
    ) -> Candidates<'s> {
        let mut candidates = Candidates { kinds, minimum_free, heads: BinaryHeap::new() };
        let first_key = FreeResourcesKey {
            gpu_parts: minimum_free.gpu_parts,
            cpu_milli: minimum_free.cpu_milli,
            node: NodeId(0),
        };
        for kind_index in kind_indexes {
            candidates.push_next_head(kind_index, first_key);
        }
        candidates
    }

    /// Adds the head of a kind: its first node at or after `start_key` that has enough free CPU.
    /// Adds nothing if the kind has no such node.
    fn push_next_head(&mut self, kind_index: usize, mut start_key: FreeResourcesKey) {
        let open_nodes = &self.kinds[kind_index].open_nodes;
        while let Some((free_key, ())) = open_nodes.range(start_key..).next() {
            if free_key.cpu_milli >= self.minimum_free.cpu_milli {
                // Jobs without GPUs prefer nodes without GPUs.
                let wastes_gpus =
                    self.minimum_free.gpu_parts == 0 && !self.kinds[kind_index].gpus.is_empty();
                self.heads.push(Reverse(KindHead { wastes_gpus, free_key: *free_key, kind_index }));
                return;
            }
            // Skip the nodes that have the same free GPUs and too little free CPU.
            start_key = FreeResourcesKey {
                gpu_parts: free_key.gpu_parts,
                cpu_milli: self.minimum_free.cpu_milli,
                node: NodeId(0),
            };
        }
    }
}

impl Iterator for Candidates<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        let Reverse(KindHead { free_key, kind_index, .. }) = self.heads.pop()?;
        if let Some(next_node_id) = free_key.node.0.checked_add(1) {
            self.push_next_head(
                kind_index,
                FreeResourcesKey { node: NodeId(next_node_id), ..free_key },
            );
        }
        Some(free_key.node)
    }
}
