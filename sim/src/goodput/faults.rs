//! The faults of a run, and their generation as a Poisson process.

use super::MS_PER_DAY;
use crate::rng::Rng;
use yard_common::id::NodeId;

/// The time to repair a node under Poisson failures. It is the median repair time in
/// InfiniteHBD-Trace, a public data set of the faults of GPU servers.
const REPAIR_MS: u64 = 20 * 3_600_000;

/// All faults of one run. Times count from the submission of the job.
#[derive(Clone, Debug)]
pub(super) struct FaultSchedule {
    pub(super) faults: Vec<Fault>,
    /// The length of the run.
    pub(super) duration_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) at_ms: u64,
    pub(super) target: Target,
    pub(super) kind: FaultKind,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// This node, whatever it runs.
    Node(NodeId),
    /// A node of the job's latest attempt that is not broken, chosen by this random number.
    NodeOfJob(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    /// The node is unusable until its repair, which takes `repair_ms`.
    Outage { symptom: Symptom, repair_ms: u64 },
    /// A rank on the node stops making progress. A restart cures that.
    Hang,
}

/// How the cluster notices an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    /// The node stops responding.
    NodeLost,
    /// The GPU driver reports a fatal error.
    GpuError,
}

/// Failures that hit the nodes of a job independently, at a constant rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct PoissonFaults {
    pub(super) node_count: u32,
    pub(super) spare_count: u32,
    pub(super) failures_per_1000_node_days: f64,
    pub(super) failure_count: u32,
    /// The share of hangs among all failures.
    pub(super) hang_percent: u32,
    /// The share of GPU faults among the outages.
    pub(super) gpu_fault_percent: u32,
}

impl PoissonFaults {
    /// The mean time between two failures of the job.
    pub(super) fn mean_gap_ms(&self) -> f64 {
        let failures_per_day = f64::from(self.node_count) * self.failures_per_1000_node_days / 1e3;
        MS_PER_DAY as f64 / failures_per_day
    }

    /// The size of a cluster that practically always has a replacement for a failed node.
    pub(super) fn cluster_node_count(&self) -> u32 {
        let mean_count_in_repair = REPAIR_MS as f64 / self.mean_gap_ms();
        self.node_count + self.spare_count + 16 + (2.0 * mean_count_in_repair) as u32
    }

    /// Draws the faults of one run by *stratified sampling*: the exponential distribution is
    /// divided into as many equally likely ranges as there are failures, and each range gives one
    /// gap between failures. Each kind of fault occurs with exactly its percentage. The gaps and
    /// the kinds are then shuffled. So each gap is still exponential, but with n failures, the
    /// error of the goodput shrinks as 1/n instead of 1/sqrt(n).
    pub(super) fn draw(&self, seed: u64) -> FaultSchedule {
        let rng_stream = 1;
        let mut rng = Rng::new(seed, rng_stream);
        let draw_gap_ms = |stratum: u32| {
            let quantile = (f64::from(stratum) + rng.fraction()) / f64::from(self.failure_count);
            (-(1.0 - quantile).max(f64::EPSILON).ln() * self.mean_gap_ms()) as u64
        };
        let mut gaps_ms: Vec<u64> = (0..self.failure_count).map(draw_gap_ms).collect();
        rng.shuffle(&mut gaps_ms);
        let mut kinds = self.kinds();
        rng.shuffle(&mut kinds);
        let mut at_ms = 0;
        let mut faults = Vec::new();
        for (gap_ms, kind) in gaps_ms.into_iter().zip(kinds) {
            at_ms += gap_ms;
            faults.push(Fault { at_ms, target: Target::NodeOfJob(rng.next_u64()), kind });
        }
        FaultSchedule { faults, duration_ms: at_ms }
    }

    /// The kind of each failure: first the hangs, then the GPU errors, and then the lost nodes.
    fn kinds(&self) -> Vec<FaultKind> {
        let hang_count = (self.failure_count * self.hang_percent).div_ceil(100);
        let gpu_fault_count = (self.failure_count - hang_count) * self.gpu_fault_percent / 100;
        let kind_at = |index: u32| match index.checked_sub(hang_count) {
            None => FaultKind::Hang,
            Some(outage_index) => {
                let is_gpu_fault = outage_index < gpu_fault_count;
                let symptom = if is_gpu_fault { Symptom::GpuError } else { Symptom::NodeLost };
                FaultKind::Outage { symptom, repair_ms: REPAIR_MS }
            }
        };
        (0..self.failure_count).map(kind_at).collect()
    }
}
