//! Iterates over the open nodes (those that accept tasks now) of the given [`NodeKind`]s, best fit
//! first.

use crate::free_nodes::{FreeKey, NodeKind};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use yard_common::id::NodeId;
use yard_core::fit::Demand;

/// Yields open nodes from the fullest to the emptiest. Range queries skip the nodes that are too
/// full.
pub(crate) struct Candidates<'s> {
    kinds: &'s [NodeKind],
    need: MinimumFree,
    /// The next node of each kind.
    heads: BinaryHeap<Reverse<Head>>,
}

/// The next node of one kind. The order of the fields is the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    /// Whether the node has GPUs that the job would not use.
    wastes_gpus: bool,
    free: FreeKey,
    kind: usize,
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
    pub(crate) fn of(demand: &Demand<'_>) -> MinimumFree {
        MinimumFree { gpu_parts: demand.gpus.parts(), cpu_milli: demand.amounts.cpu_milli }
    }

    pub(crate) fn fits(&self, free_key: &FreeKey) -> bool {
        self.gpu_parts <= free_key.gpu_parts && self.cpu_milli <= free_key.cpu_milli
    }
}

impl<'s> Candidates<'s> {
    pub(crate) fn new(
        kinds: &'s [NodeKind],
        kind_indexes: impl IntoIterator<Item = usize>,
        minimum_free: MinimumFree,
    ) -> Candidates<'s> {
        let mut candidates = Candidates { kinds, need: minimum_free, heads: BinaryHeap::new() };
        let first_key = FreeKey {
            gpu_parts: minimum_free.gpu_parts,
            cpu_milli: minimum_free.cpu_milli,
            node: NodeId(0),
        };
        for kind_index in kind_indexes {
            candidates.push(kind_index, first_key);
        }
        candidates
    }

    /// Adds the head of a kind: its first node at or after `from` that has enough free CPU. Adds
    /// nothing if the kind has no such node.
    fn push(&mut self, kind_index: usize, mut from: FreeKey) {
        let open_nodes = &self.kinds[kind_index].open;
        while let Some((free_key, ())) = open_nodes.range(from..).next() {
            if free_key.cpu_milli >= self.need.cpu_milli {
                // Jobs without GPUs prefer nodes without GPUs.
                let wastes_gpus =
                    self.need.gpu_parts == 0 && !self.kinds[kind_index].gpus.is_empty();
                self.heads.push(Reverse(Head { wastes_gpus, free: *free_key, kind: kind_index }));
                return;
            }
            // Skip the nodes that have the same free GPUs and too little free CPU.
            from = FreeKey {
                gpu_parts: free_key.gpu_parts,
                cpu_milli: self.need.cpu_milli,
                node: NodeId(0),
            };
        }
    }
}

impl Iterator for Candidates<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        let Reverse(Head { free: free_key, kind: kind_index, .. }) = self.heads.pop()?;
        if let Some(next_node_number) = free_key.node.0.checked_add(1) {
            self.push(kind_index, FreeKey { node: NodeId(next_node_number), ..free_key });
        }
        Some(free_key.node)
    }
}
