//! The command line of `yard-sim goodput`.

use super::copies::CopyOptions;
use super::faults::PoissonFaults;
use super::formula;
use super::program::ProgramTiming;
use super::run::{Mechanism, Scenario};
use clap::{Args, value_parser};
use std::path::PathBuf;
use yard_common::spec::time::DurationMs;

/// The size of the job under Poisson failures, unless `--nodes` is given.
pub(super) const POISSON_NODES_DEFAULT: u32 = 2_048;

/// The job, its failures, and the delays of the model.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Compare six cases with the exact formula for Poisson failures. Fails if one differs by more
    /// than 0.002.
    #[arg(long, conflicts_with_all = [
        "trace", "compare", "nodes", "start", "save", "interval", "hang_percent",
        "gpu_fault_percent", "other_jobs", "checkpoint_gb",
    ])]
    pub(super) reference: bool,
    /// Replay this fault trace, in the JSON format of InfiniteHBD-Trace. Implies --compare.
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["failure_rate", "failures", "gpu_fault_percent"])]
    pub(super) trace: Option<PathBuf>,
    /// Add spares, the memory of bad nodes, auto_resume and hang detection one by one, and show the
    /// gain of each.
    #[arg(long)]
    pub(super) compare: bool,
    /// Number of nodes of the job [default: 2048, or 90% of --cluster-nodes with --trace].
    #[arg(long, value_parser = value_parser!(u32).range(2..=9_000))]
    pub(super) nodes: Option<u32>,
    /// Number of nodes of the traced cluster, including those that never fail.
    #[arg(long, requires = "trace", default_value_t = 400)]
    #[arg(value_parser = value_parser!(u32).range(3..=10_000))]
    pub(super) cluster_nodes: u32,
    /// Number of spare nodes of the job.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(..=1_000))]
    pub(super) spares: u32,
    /// Let other users fill the remaining nodes with one-node jobs, for 12 hours of each day.
    #[arg(long)]
    other_jobs: bool,
    /// Failures per 1,000 node-days, including hangs.
    #[arg(long, default_value_t = 6.5, value_parser = parse_failure_rate)]
    failure_rate: f64,
    /// Number of failures in each run.
    #[arg(long, default_value_t = 400, value_parser = value_parser!(u32).range(1..=100_000))]
    failures: u32,
    /// Percentage of the failures that are hangs. With --trace, they are added to its faults.
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u32).range(..=90))]
    pub(super) hang_percent: u32,
    /// Percentage of the other failures that are GPU faults. The rest are lost nodes.
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u32).range(..=100))]
    gpu_fault_percent: u32,
    /// Time from the start of the program to its first step.
    #[arg(long, default_value = "50s", value_parser = parse_duration)]
    start: DurationMs,
    /// Time for which saving a checkpoint blocks the program.
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    save: DurationMs,
    /// The copies of a managed checkpoint.
    #[command(flatten)]
    copies: CopyOptions,
    /// Training time between two checkpoints [default: the optimum, by Young and Daly].
    #[arg(long, value_parser = parse_duration)]
    interval: Option<DurationMs>,
    /// Time from a hang to the watchdog's restart. The default is its wait for a rank that is idle
    /// or spins.
    #[arg(long, default_value = "3m", value_parser = parse_duration)]
    hang_restart: DurationMs,
    /// Time after which a collective fails, if the watchdog has not restarted the hung job.
    #[arg(long, default_value = "10m", value_parser = parse_duration)]
    collective_timeout: DurationMs,
    /// Time until a person submits a failed job again.
    #[arg(long, default_value = "30m", value_parser = parse_duration)]
    resubmit_after: DurationMs,
    /// Number of independent runs, from which the standard error is estimated.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(2..=1_000))]
    pub(super) runs: u64,
    /// Seed of the first run.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub json: bool,
}

impl Options {
    pub(super) fn poisson_faults(&self, node_count: u32) -> PoissonFaults {
        PoissonFaults {
            node_count,
            spare_count: self.spares,
            failures_per_1000_node_days: self.failure_rate,
            failure_count: self.failures,
            hang_percent: self.hang_percent,
            gpu_fault_percent: self.gpu_fault_percent,
        }
    }

    /// The timing of a program that is interrupted every `mean_gap_ms` on average. Each checkpoint
    /// is safe only after its copy, which loses as much work as starting that much later.
    pub(super) fn program_timing(&self, node_count: u32, mean_gap_ms: f64) -> ProgramTiming {
        let copies = self.copies.timing(node_count);
        let save_ms = self.save.ms() + copies.slowdown_ms;
        let interval_ms = self
            .interval
            .map_or_else(|| formula::best_interval_ms(save_ms, mean_gap_ms), DurationMs::ms);
        let start_ms = self.start.ms() + copies.restore_ms + copies.until_safe_ms;
        ProgramTiming { start_ms, save_ms, interval_ms: interval_ms.max(copies.until_safe_ms) }
    }

    /// The scenario in which every recovery [`Mechanism`] is enabled.
    pub(super) fn scenario(
        &self,
        node_count: u32,
        cluster_node_count: u32,
        timing: ProgramTiming,
    ) -> Scenario {
        Scenario {
            node_count,
            spare_count: self.spares,
            cluster_node_count,
            has_other_jobs: self.other_jobs,
            timing,
            hang_restart_ms: self.hang_restart.ms(),
            collective_timeout_ms: self.collective_timeout.ms(),
            resubmit_delay_ms: self.resubmit_after.ms(),
            // This also enables all the mechanisms that precede it.
            last_mechanism: Mechanism::HangDetection,
        }
    }
}

fn parse_failure_rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| (0.1..=100.0).contains(rate));
    rate.ok_or_else(|| "write a number from 0.1 to 100".into())
}

/// Parses a duration. A bare number is in seconds.
fn parse_duration(text: &str) -> Result<DurationMs, String> {
    let duration = DurationMs::parse_with_default_unit(text, "s")?;
    let is_in_range = (1..=7 * super::MS_PER_DAY).contains(&duration.ms());
    is_in_range.then_some(duration).ok_or_else(|| "write a duration from 1ms to 7d".into())
}
