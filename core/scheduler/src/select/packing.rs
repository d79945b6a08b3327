//! Packing against GPU fragmentation.
//!
//! A free GPU is **stranded** if its node lacks that GPU's proportion of CPUs or memory. Of the
//! nodes that fit best, a task takes the one where it strands least. This simplifies the idea of
//! fragmentation gradient descent (Weng et al., USENIX ATC 2023), and needs no workload statistics.

use crate::limits::PACKING_CANDIDATES_MAX;
use crate::placement_request::PlacementRequest;
use crate::round::Round;
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuGrant};
use yard_common::id::NodeId;
use yard_core::fit::Demand;

/// A node that has room for a share.
#[derive(Clone, Copy)]
pub(super) struct Fit {
    pub(super) node: NodeId,
    pub(super) gpus: GpuGrant,
    /// The GPU parts that the share would strand.
    pub(super) stranded: u64,
}

/// Whether `stranded` is less than `than` by more than a rounding error.
pub(super) fn is_better(stranded: u64, than: u64) -> bool {
    stranded + u64::from(GPU_PARTS) / 100 < than
}

impl Round<'_> {
    /// For a single-node task, the one of the next fits that strands least. For a gang, the next
    /// fit.
    pub(super) fn least_stranding(
        &self,
        request: &PlacementRequest<'_>,
        demand: &Demand<'_>,
        mut fits: impl Iterator<Item = Fit>,
    ) -> Option<Fit> {
        let is_reserved = || self.ledger.kinds.iter().any(|kind| request.has_reserved(kind));
        if !request.job_shape.is_single_node()
            || demand.exclusive
            || !request.preferred.is_empty()
            || is_reserved()
        {
            return fits.next();
        }
        let rate = |fit: Fit| Fit { stranded: self.strands(fit.node, demand).unwrap_or(0), ..fit };
        let mut fits = fits.take(PACKING_CANDIDATES_MAX).map(rate);
        let mut best = fits.next()?;
        while is_better(0, best.stranded)
            && let Some(next) = fits.next()
        {
            best = if is_better(next.stranded, best.stranded) { next } else { best };
        }
        Some(best)
    }

    fn strands(&self, id: NodeId, demand: &Demand<'_>) -> Option<u64> {
        let (kind, free) = self.ledger.free_on(id).filter(|(_, free)| free.gpu_parts > 0)?;
        let node = &self.view.nodes[id];
        let all_parts = self.ledger.kinds[kind].gpus.len() as u64 * u64::from(GPU_PARTS);
        let served = |unused: u64, total: u64| unused.saturating_mul(all_parts) / total.max(1);
        let stranded = |gpu_parts: u64, unused: Amounts| {
            let by_cpus = served(unused.cpu_milli, node.facts.amounts.cpu_milli);
            let by_memory = served(unused.memory_bytes, node.facts.amounts.memory_bytes);
            gpu_parts.saturating_sub(by_cpus.min(by_memory))
        };
        let unused = self.ledger.get(id).map_or_else(|| node.free(), |entry| entry.room.amounts);
        let after =
            stranded(free.gpu_parts - demand.gpus.parts(), unused.checked_sub(&demand.amounts)?);
        after.checked_sub(stranded(free.gpu_parts, unused))
    }
}
