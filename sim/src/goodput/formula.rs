//! The exact goodput under Poisson failures, and the cases that the simulation is checked with.

/// The most that a simulated goodput may differ from the exact one.
pub(super) const FORMULA_DIFFERENCE_MAX: f64 = 0.002;

/// A job whose restarts all take the same time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReferenceCase {
    pub(super) node_count: u32,
    /// The time from a fault to the first step after it.
    pub(super) restart_ms: u64,
    /// The time for which saving a checkpoint blocks the training.
    pub(super) save_ms: u64,
    /// The training time between two saves.
    pub(super) interval_ms: u64,
}

/// Small and large jobs, with slow and fast restarts and saves. Each interval is the best one for
/// 6.5 failures per 1,000 node-days.
pub(super) const REFERENCE_CASES: [ReferenceCase; 6] = [
    // Nodes, and the seconds of a restart, a save and the interval.
    case(128, 600, 60, 3_530),
    case(512, 300, 300, 3_947),
    case(2_048, 600, 60, 883),
    case(2_048, 60, 60, 883),
    case(2_048, 600, 2, 161),
    case(2_048, 60, 2, 161),
];

const fn case(node_count: u32, restart_s: u64, save_s: u64, interval_s: u64) -> ReferenceCase {
    ReferenceCase {
        node_count,
        restart_ms: restart_s * 1_000,
        save_ms: save_s * 1_000,
        interval_ms: interval_s * 1_000,
    }
}

impl ReferenceCase {
    pub(super) fn describe(&self) -> String {
        let restart_s = self.restart_ms / 1_000;
        let save_s = self.save_ms / 1_000;
        format!("{} nodes, restart {restart_s} s, save {save_s} s", self.node_count)
    }
}

/// The expected goodput if failures also hit saves and restarts (Daly 2006, "A higher order
/// estimate of the optimum checkpoint interval for restart dumps"). `mean_gap_ms` is the mean time
/// between two failures of the job.
pub(super) fn exact_goodput(case: &ReferenceCase, mean_gap_ms: f64) -> f64 {
    let expected_failures = |duration_ms: u64| duration_ms as f64 / mean_gap_ms;
    let restart_factor = expected_failures(case.restart_ms).exp();
    let cycle_failures = expected_failures(case.interval_ms + case.save_ms).exp_m1();
    expected_failures(case.interval_ms) / (restart_factor * cycle_failures)
}

/// The checkpoint interval that wastes the least time, to first order (Young 1974).
pub(super) fn best_interval_ms(save_ms: u64, mean_gap_ms: f64) -> u64 {
    ((2.0 * save_ms as f64 * mean_gap_ms).sqrt() as u64).max(1)
}
