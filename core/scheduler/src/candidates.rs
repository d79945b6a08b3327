//! Iterates over the open nodes of the given kinds, best fit first.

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
    /// In ten-thousandths.
    pub(crate) gpu_parts: u64,
    /// In thousandths.
    pub(crate) cpu_milli: u64,
}

impl MinimumFree {
    pub(crate) fn of(demand: &Demand<'_>) -> MinimumFree {
        MinimumFree { gpu_parts: demand.gpus.parts(), cpu_milli: demand.amounts.cpu_milli }
    }

    pub(crate) fn fits(&self, free: &FreeKey) -> bool {
        self.gpu_parts <= free.gpu_parts && self.cpu_milli <= free.cpu_milli
    }
}

impl<'s> Candidates<'s> {
    pub(crate) fn new(
        kinds: &'s [NodeKind],
        kind_indexes: impl IntoIterator<Item = usize>,
        need: MinimumFree,
    ) -> Candidates<'s> {
        let mut candidates = Candidates { kinds, need, heads: BinaryHeap::new() };
        let start =
            FreeKey { gpu_parts: need.gpu_parts, cpu_milli: need.cpu_milli, node: NodeId(0) };
        for kind in kind_indexes {
            candidates.push(kind, start);
        }
        candidates
    }

    /// Adds the head of a kind: its first node at or after `from` that has enough free CPU.
    fn push(&mut self, kind: usize, mut from: FreeKey) {
        let open = &self.kinds[kind].open;
        while let Some((free, ())) = open.range(from..).next() {
            if free.cpu_milli >= self.need.cpu_milli {
                // Jobs without GPUs prefer nodes without GPUs.
                let wastes_gpus = self.need.gpu_parts == 0 && !self.kinds[kind].gpus.is_empty();
                self.heads.push(Reverse(Head { wastes_gpus, free: *free, kind }));
                return;
            }
            from = FreeKey { gpu_parts: free.gpu_parts, cpu_milli: self.need.cpu_milli, ..from };
            from.node = NodeId(0);
        }
    }
}

impl Iterator for Candidates<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        let Reverse(Head { free, kind, .. }) = self.heads.pop()?;
        if let Some(next) = free.node.0.checked_add(1) {
            self.push(kind, FreeKey { node: NodeId(next), ..free });
        }
        Some(free.node)
    }
}
