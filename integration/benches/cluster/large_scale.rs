//! Benchmarks at large scale: following the logs of 1,000 ranks, following a 10 GB log, and a state
//! with very many jobs.

use crate::fleet::wait_until;
use crate::harness::{
    BenchCluster, new_runtime, peak_resident_kib, print_elapsed, rate_since, resident_kib,
    submit_request,
};
use futures_util::{StreamExt, stream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use yard_client::Client;
use yard_proto::v1;

/// The jobs are divided among users, so that each user stays within the default quota.
const JOBS_PER_USER: usize = 125_000;

pub(crate) fn run(job_count: usize) {
    let many_ranks_args = "--nodes 4 --set ranks_per_node=250 --set launch=plain \
                 --cpus 0.4 --memory 1GiB -- seq 1000";
    // The bytes that `seq 1000` prints.
    let bytes_per_rank = 3_893;
    let node_count = 4;
    measure_follow("ranks", node_count, many_ranks_args, 1_000 * bytes_per_rank);
    let large_log_args = "--cpus 1 --set logs.max_per_rank=16GiB -- head -c 10GB /dev/zero";
    let node_count = 1;
    measure_follow("log", node_count, large_log_args, 10_000_000_000);
    new_runtime().block_on(measure_many_jobs(job_count));
}

/// Submits a job with `arguments`, and times `yard logs --follow` on all its ranks.
fn measure_follow(metric_prefix: &str, node_count: u16, arguments: &str, expected_bytes: u64) {
    let cluster = BenchCluster::start(node_count);
    let started_at = Instant::now();
    cluster.yard(&["submit"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
    let mut command = cluster.command(&["logs", "last", "--follow", "--raw", "--rank", "all"]);
    let mut logs_process = command.stdout(Stdio::piped()).spawn().expect("the process starts");
    let received_bytes =
        std::io::copy(logs_process.stdout.as_mut().expect("a pipe"), &mut std::io::sink());
    assert!(logs_process.wait().is_ok_and(|status| status.success()));
    print_elapsed(&format!("{metric_prefix}_followed"), started_at);
    println!(
        "{metric_prefix}_received {} of_{expected_bytes}_bytes",
        received_bytes.expect("the pipe works")
    );
    for daemon in ["coordinator", "n1"] {
        println!(
            "{metric_prefix}_{daemon}_peak_memory {} MiB",
            peak_resident_kib(cluster.pid(daemon)) >> 10
        );
    }
}

/// Fills the queue with `job_count` jobs, and times the operations that depend on the state's size.
async fn measure_many_jobs(job_count: usize) {
    let cluster = BenchCluster::start(1);
    // These jobs stay queued, because the node has no GPU.
    let request = submit_request(
        r#"{"command":["true"],"resources":{"gpus":1}}"#.into(),
        &cluster.scratch_dir(),
    );
    let longest_submit_ms = Arc::new(AtomicU64::new(0));
    let probe_task = tokio::spawn(probe_submit_latency(
        cluster.client(),
        request.clone(),
        longest_submit_ms.clone(),
    ));
    // Prints an operation's duration. A second later, prints and resets the longest submit latency
    // that `probe_task` has measured.
    let print_timings = async |name: &str, started_at| {
        print_elapsed(name, started_at);
        tokio::time::sleep(Duration::from_secs(1)).await;
        println!("{name}_longest_submit {} ms", longest_submit_ms.swap(0, Ordering::Relaxed));
    };
    let started_at = Instant::now();
    for first_job in (0..job_count).step_by(JOBS_PER_USER) {
        let client = cluster.add_admin_user(&format!("u{first_job}"));
        let submissions = stream::iter(first_job..job_count.min(first_job + JOBS_PER_USER))
            .map(|_| client.submit(request.clone()));
        submissions
            .buffer_unordered(128)
            .for_each(async |response| drop(response.expect("the job is accepted")))
            .await;
    }
    println!("jobs_submitted {:.0} per_second", rate_since(job_count, started_at));
    print_timings("jobs_fill", started_at).await;
    println!("jobs_memory {} MiB", resident_kib(cluster.pid("coordinator")) >> 10);
    let backup_path = cluster.scratch_dir().join("backup").display().to_string();
    for (name, args) in [
        ("ls", &["ls", "--all-users"][..]),
        ("why", &["why", &job_count.to_string()]),
        ("snapshot", &["cluster", "snapshot", "save", &backup_path]),
    ] {
        let started_at = Instant::now();
        cluster.yard(args);
        print_timings(&format!("jobs_{name}"), started_at).await;
    }
    let started_at = Instant::now();
    let client = cluster.client();
    let _new_coordinator = cluster.add_coordinator();
    wait_until("the new coordinator has caught up", async || {
        let members = client
            .status(v1::StatusRequest::default())
            .await
            .expect("the coordinator responds")
            .members;
        members.get(1).and_then(|new_member| new_member.lag_entries).is_some_and(|lag| lag < 10)
    })
    .await;
    print_timings("jobs_new_coordinator", started_at).await;
    println!("jobs_peak_memory {} MiB", peak_resident_kib(cluster.pid("coordinator")) >> 10);
    assert!(!probe_task.is_finished(), "a submission has failed");
    probe_task.abort();
}

/// Submits a job every 20 ms, and records the longest latency of a submit. `client` belongs to a
/// different user than the jobs that fill the queue.
async fn probe_submit_latency(
    client: Client,
    request: v1::SubmitRequest,
    longest_submit_ms: Arc<AtomicU64>,
) {
    loop {
        let started_at = Instant::now();
        client.submit(request.clone()).await.expect("the job is accepted");
        longest_submit_ms.fetch_max(started_at.elapsed().as_millis() as u64, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
