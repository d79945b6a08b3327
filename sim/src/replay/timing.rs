//! The time of one decision of the autoscaler, on a pool of up to 1,000 machines.

use super::TraceJob;
use super::cluster::{Cluster, GPUS};
use std::time::{Duration, Instant};
use yard_autoscaler::decide;

const MACHINES: u32 = 1_000;
const BOOT_MS: u64 = 180_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// The calls of which the fastest counts.
const CALLS: u32 = 10;

/// Times [`decide`] on several states, each with its name.
#[must_use]
pub fn time_decisions() -> Vec<(&'static str, Duration)> {
    let job = |gpus| TraceJob { submit_ms: 0, duration_ms: DAY_MS, nodes: 1, gpus };
    let mut times = Vec::new();

    let mut cluster = Cluster::new(BOOT_MS, DAY_MS, 0, MACHINES);
    cluster.submit(&job(0), 1_000_000, None);
    times.push(("ordering_for_a_million_tasks", time(&cluster)));
    cluster.run_until(cluster.core.now_ms);
    times.push(("booting_for_a_million_tasks", time(&cluster)));

    let mut cluster = Cluster::new(BOOT_MS, DAY_MS, 0, MACHINES);
    cluster.submit(&job(GPUS), MACHINES, None);
    cluster.run_until(cluster.core.now_ms + BOOT_MS);
    times.push(("full_with_nothing_waiting", time(&cluster)));
    cluster.submit(&job(1), 1_000_000, None);
    times.push(("full_with_a_million_tasks", time(&cluster)));
    for number in 0..100_000 {
        // The time limit tells 200 classes apart.
        cluster.core.now_ms += 10;
        cluster.submit(&job(1), 1, Some(DAY_MS + number % 200));
    }
    times.push(("full_with_100000_more_jobs", time(&cluster)));
    times
}

fn time(cluster: &Cluster) -> Duration {
    let call = |_| {
        let begin = Instant::now();
        drop(std::hint::black_box(decide(&cluster.core.state, cluster.core.now_ms)));
        begin.elapsed()
    };
    (0..CALLS).map(call).min().unwrap_or_default()
}
