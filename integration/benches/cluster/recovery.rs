//! How fast coordinators restart and catch up, and how long snapshots stall them.
//!
//! - All coordinators of a cluster with many jobs are killed and restarted: the time until a submit
//!   is acknowledged.
//! - A new coordinator joins a loaded cluster with many tasks: the time until it has caught up.
//! - The longest gap between two acknowledged submits while a snapshot is written, compared with
//!   the longest gap at other times.

use crate::harness::{BenchCluster, list_jobs, print_percentiles, submit_request};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;
use yard_proto::v1;

/// The number of nodes in each cluster.
const NODE_COUNT: u16 = 1;
/// The initial number of coordinators in the measurements of catching up and of snapshots.
const COORDINATOR_COUNT: u16 = 3;
/// The number of jobs in the state when the coordinators restart or a new one joins.
const JOB_COUNT: usize = 100_000;
/// Enough jobs for the Raft log to trigger several snapshots.
const JOB_COUNT_FOR_SNAPSHOTS: usize = 500_000;
/// The number of arrays in the state when a new coordinator joins.
const ARRAY_COUNT: usize = 10;
const TASKS_PER_ARRAY: usize = 100_000;
/// A new coordinator has caught up once it lags behind the leader by fewer log entries than this.
const CAUGHT_UP_LAG_ENTRIES: u64 = 100;
const CONCURRENT_SUBMITS: usize = 64;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime can be created");
    for coordinator_count in [1, 3] {
        runtime.block_on(measure_cold_start(coordinator_count));
    }
    runtime.block_on(measure_catch_up());
    runtime.block_on(measure_snapshot_stalls());
}

/// A request for a job with `hold: true`, which is not scheduled until it is released.
/// `extra_fields` is JSON text that is empty or starts with a comma.
fn held_job_request(cluster: &BenchCluster, extra_fields: &str) -> v1::SubmitRequest {
    let spec = format!(r#"{{"command":["/bin/true"],"hold":true{extra_fields}}}"#);
    submit_request(spec, &cluster.scratch_dir())
}

/// Submits `count` jobs, and returns the sorted times of their acknowledgements.
async fn submit_many(cluster: &Arc<BenchCluster>, count: usize) -> Vec<Instant> {
    let mut workers = JoinSet::new();
    for worker_index in 0..CONCURRENT_SUBMITS {
        let client = cluster.client_preferring(worker_index);
        let request = held_job_request(cluster, "");
        workers.spawn(async move {
            let mut ack_times = Vec::new();
            for _ in (worker_index..count).step_by(CONCURRENT_SUBMITS) {
                client.submit(request.clone()).await.expect("the job is accepted");
                ack_times.push(Instant::now());
            }
            ack_times
        });
    }
    let mut ack_times: Vec<Instant> = workers.join_all().await.into_iter().flatten().collect();
    ack_times.sort_unstable();
    ack_times
}

async fn measure_cold_start(coordinator_count: u16) {
    let cluster = Arc::new(BenchCluster::start_with_coordinators(NODE_COUNT, coordinator_count));
    submit_many(&cluster, JOB_COUNT).await;
    let pids: Vec<u32> = cluster.coordinator_names().iter().map(|name| cluster.pid(name)).collect();
    for pid in &pids {
        cluster.signal(*pid, "KILL");
    }
    while pids.iter().any(|pid| is_alive(*pid)) {
        sleep(POLL_INTERVAL).await;
    }
    let started_at = Instant::now();
    let shared_cluster = Arc::clone(&cluster);
    let restart = tokio::task::spawn_blocking(move || shared_cluster.start_stopped_daemons());
    let client = cluster.client();
    while client.submit(held_job_request(&cluster, "")).await.is_err() {
        assert!(started_at.elapsed() < START_TIMEOUT, "no submit is accepted");
    }
    println!(
        "cold_start_{JOB_COUNT}_jobs_{coordinator_count}_members {:.2} s",
        started_at.elapsed().as_secs_f64()
    );
    restart.await.expect("the coordinators restart");
    println!("cold_start_jobs_recovered {} count", list_jobs(&client).await.len());
}

/// Submits enough jobs to trigger snapshots, and prints the stalls that they cause.
async fn measure_snapshot_stalls() {
    let cluster = Arc::new(BenchCluster::start_with_coordinators(NODE_COUNT, COORDINATOR_COUNT));
    cluster.raise_job_quota().await;
    let should_poll = Arc::new(AtomicBool::new(true));
    let poller_should_poll = Arc::clone(&should_poll);
    let cluster_dir = cluster.dev_dir();
    let poller =
        std::thread::spawn(move || poll_snapshot_periods(&cluster_dir, &poller_should_poll));
    let ack_times = submit_many(&cluster, JOB_COUNT_FOR_SNAPSHOTS).await;
    should_poll.store(false, Ordering::Relaxed);
    print_stalls(&ack_times, &poller.join().expect("the poller does not panic"));
}

/// Whether a process exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    text.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Polls for temporary snapshot files, and returns when each was first and last seen.
fn poll_snapshot_periods(cluster_dir: &Path, should_poll: &AtomicBool) -> Vec<(Instant, Instant)> {
    let mut periods: BTreeMap<PathBuf, (Instant, Instant)> = BTreeMap::new();
    while should_poll.load(Ordering::Relaxed) {
        let now = Instant::now();
        for file in unfinished_snapshots(cluster_dir) {
            let (_, last_seen_at) = periods.entry(file).or_insert((now, now));
            *last_seen_at = now;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    periods.into_values().collect()
}

fn unfinished_snapshots(cluster_dir: &Path) -> Vec<PathBuf> {
    let list_dir = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let coordinator_dirs = list_dir(cluster_dir.into()).filter(|entry| {
        let name = entry.file_name();
        name.to_string_lossy().starts_with("coordinator") && entry.path().is_dir()
    });
    let files = coordinator_dirs.flat_map(|entry| list_dir(entry.path().join("data")));
    let is_unfinished = |name: &str| name.starts_with("snapshot-") && name.ends_with(".tmp");
    let unfinished = files.filter(|file| is_unfinished(&file.file_name().to_string_lossy()));
    unfinished.map(|file| file.path()).collect()
}

/// Prints the longest gap between two acknowledgements: during snapshots, and at other times.
fn print_stalls(ack_times: &[Instant], snapshot_periods: &[(Instant, Instant)]) {
    let overlaps_snapshot = |pair: &[Instant]| {
        snapshot_periods.iter().any(|(first_seen_at, last_seen_at)| {
            pair[0] <= *last_seen_at + POLL_INTERVAL && pair[1] + POLL_INTERVAL >= *first_seen_at
        })
    };
    let longest_gap = |is_during_snapshot: bool| {
        let pairs =
            ack_times.windows(2).filter(|pair| overlaps_snapshot(pair) == is_during_snapshot);
        let mut gaps: Vec<Duration> = pairs.map(|pair| pair[1] - pair[0]).collect();
        gaps.sort_unstable();
        gaps.pop()
    };
    println!("snapshots_written {} count", snapshot_periods.len());
    let total_write_time: Duration = snapshot_periods
        .iter()
        .map(|(first_seen_at, last_seen_at)| *last_seen_at - *first_seen_at)
        .sum();
    println!("snapshots_took {:.2} s", total_write_time.as_secs_f64());
    for (name, is_during_snapshot) in [("while_a_snapshot_was_written", true), ("otherwise", false)]
    {
        if let Some(longest) = longest_gap(is_during_snapshot) {
            let ms = longest.as_secs_f64() * 1e3;
            println!("longest_without_acknowledgement_{name} {ms:.1} ms");
        }
    }
}

async fn measure_catch_up() {
    let cluster = Arc::new(BenchCluster::start_with_coordinators(NODE_COUNT, COORDINATOR_COUNT));
    submit_many(&cluster, JOB_COUNT).await;
    let client = cluster.client();
    let array_field = format!(r#","array":"0-{}""#, TASKS_PER_ARRAY - 1);
    for _ in 0..ARRAY_COUNT {
        client.submit(held_job_request(&cluster, &array_field)).await.expect("the job is accepted");
    }
    let should_stop = Arc::new(AtomicBool::new(false));
    let cluster_for_load = Arc::clone(&cluster);
    let load_should_stop = Arc::clone(&should_stop);
    let load_task = tokio::spawn(async move {
        let client = cluster_for_load.client();
        let mut latencies = Vec::new();
        while !load_should_stop.load(Ordering::Relaxed) {
            let started_at = Instant::now();
            client
                .submit(held_job_request(&cluster_for_load, ""))
                .await
                .expect("the job is accepted");
            latencies.push(started_at.elapsed());
        }
        latencies
    });
    let cluster_for_join = Arc::clone(&cluster);
    let join_task = tokio::task::spawn_blocking(move || cluster_for_join.add_coordinator());
    let started_at = Instant::now();
    let new_coordinator = join_task.await.expect("the coordinator joins");
    loop {
        let status =
            client.status(v1::StatusRequest::default()).await.expect("the coordinator responds");
        let newest_member = status.members.iter().max_by_key(|member| member.id);
        if status.members.len() == usize::from(COORDINATOR_COUNT) + 1
            && newest_member
                .and_then(|member| member.lag_entries)
                .is_some_and(|lag| lag < CAUGHT_UP_LAG_ENTRIES)
        {
            break;
        }
        sleep(Duration::from_millis(20)).await;
    }
    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "newcomer_caught_up_on_{}_tasks {seconds:.2} s",
        ARRAY_COUNT * TASKS_PER_ARRAY + JOB_COUNT
    );
    should_stop.store(true, Ordering::Relaxed);
    let latencies = load_task.await.expect("the load does not panic");
    print_percentiles("submit_meanwhile", &latencies);
    drop(new_coordinator);
}
