//! Packing against GPU fragmentation.
//!
//! A free GPU is **stranded** if its node lacks a proportional amount of free CPUs or memory for
//! it. Of the nodes that fit best, a task takes the one where it strands the fewest GPUs. This
//! simplifies the idea of fragmentation gradient descent (Weng et al., USENIX ATC 2023), and needs
//! no workload statistics. A GPU **part** is a ten-thousandth of a GPU.

use crate::limits::PACKING_CANDIDATES_MAX;
use crate::placement_request::PlacementRequest;
use crate::round::Round;
use yard_common::Amounts;
use yard_common::gpu::{GpuGrant, WHOLE_GPU_PARTS};
use yard_common::id::NodeId;
use yard_core::fit::Demand;

/// A node on which an assignment fits, with the GPUs that it would get.
#[derive(Clone, Copy)]
pub(super) struct NodeFit {
    pub(super) node: NodeId,
    pub(super) gpus: GpuGrant,
    /// The GPU parts that the assignment would strand. Only `least_stranding_fit` computes this,
    /// and only if it compares nodes. Otherwise the value is 0.
    pub(super) stranded_gpu_parts: u64,
}

/// The difference in stranded GPU parts that is ignored as a rounding error: 1% of a GPU.
const TOLERANCE_GPU_PARTS: u64 = WHOLE_GPU_PARTS as u64 / 100;

/// Whether `stranded_parts` is less than `other_parts` by more than a rounding error.
pub(super) fn strands_less(stranded_parts: u64, other_parts: u64) -> bool {
    stranded_parts + TOLERANCE_GPU_PARTS < other_parts
}

impl Round<'_> {
    /// Chooses among `node_fits`, which are sorted by best fit. A single-node task compares the
    /// first few, and takes the one that strands the fewest GPUs. A multi-node task, an exclusive
    /// task, and a task with preferred or reserved nodes take the first.
    pub(super) fn least_stranding_fit(
        &self,
        request: &PlacementRequest<'_>,
        demand: &Demand<'_>,
        mut node_fits: impl Iterator<Item = NodeFit>,
    ) -> Option<NodeFit> {
        let has_reserved_nodes = || {
            self.ledger.node_kinds.iter().any(|node_kind| request.is_reserved_for_job(node_kind))
        };
        if !request.full_shape.is_single_node()
            || demand.is_exclusive
            || !request.preferred_nodes.is_empty()
            || has_reserved_nodes()
        {
            return node_fits.next();
        }
        let with_stranded_parts = |fit: NodeFit| NodeFit {
            stranded_gpu_parts: self.newly_stranded_parts(fit.node, demand).unwrap_or(0),
            ..fit
        };
        let mut node_fits = node_fits.take(PACKING_CANDIDATES_MAX).map(with_stranded_parts);
        let mut best_fit = node_fits.next()?;
        // Stop early once the best candidate so far strands nothing.
        while strands_less(0, best_fit.stranded_gpu_parts)
            && let Some(next_fit) = node_fits.next()
        {
            if strands_less(next_fit.stranded_gpu_parts, best_fit.stranded_gpu_parts) {
                best_fit = next_fit;
            }
        }
        Some(best_fit)
    }

    /// How many more GPU parts would be stranded on a node after placing `demand` there; `None` if
    /// it has no free GPUs, or if fewer would be stranded.
    fn newly_stranded_parts(&self, node_id: NodeId, demand: &Demand<'_>) -> Option<u64> {
        let (node_kind_index, free_gpu_parts) = self
            .ledger
            .kind_and_free_resources_key(node_id)
            .map(|(kind_index, sort_key)| (kind_index, sort_key.gpu_parts))
            .filter(|(_, free_gpu_parts)| *free_gpu_parts > 0)?;
        let node = &self.view.nodes[node_id];
        // A node kind is a set of similar nodes, which all have the same GPUs.
        let total_gpu_parts =
            self.ledger.node_kinds[node_kind_index].gpus.len() as u64 * u64::from(WHOLE_GPU_PARTS);
        // The GPU parts that a free amount of CPUs or memory can serve. For example, half of the
        // node's CPUs serve half of its GPU parts.
        let proportional_gpu_parts = |free_amount: u64, total_amount: u64| {
            free_amount.saturating_mul(total_gpu_parts) / total_amount.max(1)
        };
        let stranded_parts = |gpu_parts: u64, free_amounts: Amounts| {
            let parts_with_enough_cpus =
                proportional_gpu_parts(free_amounts.cpu_milli, node.inventory.amounts.cpu_milli);
            let parts_with_enough_memory = proportional_gpu_parts(
                free_amounts.memory_bytes,
                node.inventory.amounts.memory_bytes,
            );
            gpu_parts.saturating_sub(parts_with_enough_cpus.min(parts_with_enough_memory))
        };
        let free_amounts = self
            .ledger
            .get(node_id)
            .map_or_else(|| node.free_amounts(), |entry| entry.free_resources.amounts);
        let stranded_after = stranded_parts(
            free_gpu_parts - demand.gpus.parts(),
            free_amounts.checked_sub(&demand.amounts)?,
        );
        stranded_after.checked_sub(stranded_parts(free_gpu_parts, free_amounts))
    }
}
