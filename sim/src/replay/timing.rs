//! A benchmark of one autoscaler decision, on a pool of up to 1,000 machines.
//!
//! The state and the simulated clock are those of an *instant cluster*, whose commands commit
//! immediately.

use super::TraceJob;
use super::cluster::{GPUS_PER_MACHINE, ReplayCluster};
use std::time::{Duration, Instant};
use yard_autoscaler::decide;

const POOL_SIZE_MAX: u32 = 1_000;
const BOOT_DURATION_MS: u64 = 180_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// How many times each decision is timed. The fastest time counts.
const REPETITIONS: u32 = 10;

/// Times [`decide`] on several states. Returns each state's name, and the duration of a decision on
/// it.
#[must_use]
pub fn time_decisions() -> Vec<(&'static str, Duration)> {
    let job_with_gpus = |gpus_per_node| TraceJob {
        submit_at_ms: 0,
        duration_ms: DAY_MS,
        node_count: 1,
        gpus_per_node,
    };
    let idle_timeout_ms = DAY_MS;
    let machines_min = 0;
    let new_cluster =
        || ReplayCluster::new(BOOT_DURATION_MS, idle_timeout_ms, machines_min, POOL_SIZE_MAX);
    let million_tasks = 1_000_000;
    let no_time_limit = None;
    let mut decision_durations = Vec::new();

    let mut cluster = new_cluster();
    cluster.submit(&job_with_gpus(0), million_tasks, no_time_limit);
    decision_durations.push(("ordering_for_a_million_tasks", time_decision(&cluster)));
    // Let the autoscaler order its machines, without advancing the time.
    cluster.run_until(cluster.instant_cluster.now_ms);
    decision_durations.push(("booting_for_a_million_tasks", time_decision(&cluster)));

    let mut cluster = new_cluster();
    cluster.submit(&job_with_gpus(GPUS_PER_MACHINE), POOL_SIZE_MAX, no_time_limit);
    cluster.run_until(cluster.instant_cluster.now_ms + BOOT_DURATION_MS);
    decision_durations.push(("full_with_nothing_waiting", time_decision(&cluster)));
    cluster.submit(&job_with_gpus(1), million_tasks, no_time_limit);
    decision_durations.push(("full_with_a_million_tasks", time_decision(&cluster)));
    for job_number in 0..100_000 {
        // Distinct time limits put the jobs into 200 job classes.
        cluster.instant_cluster.now_ms += 10;
        let task_count = 1;
        let time_limit_ms = DAY_MS + job_number % 200;
        cluster.submit(&job_with_gpus(1), task_count, Some(time_limit_ms));
    }
    decision_durations.push(("full_with_100000_more_jobs", time_decision(&cluster)));
    decision_durations
}

fn time_decision(cluster: &ReplayCluster) -> Duration {
    let time_once = |_| {
        let started_at = Instant::now();
        drop(std::hint::black_box(decide(
            &cluster.instant_cluster.state,
            cluster.instant_cluster.now_ms,
        )));
        started_at.elapsed()
    };
    (0..REPETITIONS).map(time_once).min().unwrap_or_default()
}
