//! Isolation between users. Measures how long a normal user waits to submit a job and follow it
//! until it finishes: first alone, and then while a greedy user submits large jobs, watches jobs,
//! follows logs and sends invalid job files as fast as possible. Also reports the memory of
//! coordinators and agents, and whether a node is lost.

use crate::harness::{
    BenchCluster, is_finished, p50_and_p99_ms, print_percentiles, resident_kib, submit_request,
};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;
use yard_client::{Client, ClientError, LogItem, Options, login};
use yard_proto::v1;

/// The number of jobs that are timed in each phase: without and with the greedy user.
const TIMED_JOB_COUNT: usize = 200;
/// The greedy user's total number of submits.
const SUBMITS_MAX: usize = 100_000;
// The greedy user's concurrent calls of each kind.
const SUBMITTER_COUNT: usize = 256;
const WATCHER_COUNT: usize = 2_000;
const LOG_FOLLOWER_COUNT: usize = 200;
const INVALID_SUBMITTER_COUNT: usize = 64;
/// How many concurrent calls share the connections of one client.
const CALLS_PER_CLIENT: usize = 100;
/// The number of arguments of a large job. Together they nearly reach the size limit of a job file.
const ARGUMENT_COUNT: usize = 4;
const ARGUMENT_BYTES: usize = 60_000;
/// The delay before a watch or a log stream is reopened, and between two polls of a job's state.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long the greedy user runs before the measurement starts.
const RAMP_UP_TIME: Duration = Duration::from_secs(20);

/// The counters and the stop flag that the greedy user's Tokio tasks share.
#[derive(Default)]
struct LoadState {
    submits_started: AtomicUsize,
    submits_accepted: AtomicUsize,
    submits_refused: AtomicUsize,
    watches_opened: AtomicUsize,
    followed_bytes: AtomicUsize,
    invalid_jobs_sent: AtomicUsize,
    should_stop: AtomicBool,
}

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let build_runtime = |on_thread_start: fn()| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .enable_all()
            .on_thread_start(on_thread_start)
            .build()
            .expect("a runtime can be created")
    };
    // In reality the greedy user has a separate machine, so its threads get the lowest priority.
    let greedy_runtime = build_runtime(|| {
        rustix::process::nice(19).expect("any process may lower its priority");
    });
    build_runtime(|| {}).block_on(measure(greedy_runtime.handle()));
    greedy_runtime.shutdown_background();
}

async fn measure(greedy_runtime: &Handle) {
    let node_count = 2;
    let coordinator_count = 3;
    let cluster = BenchCluster::start_with_coordinators(node_count, coordinator_count);
    let client = cluster.client();
    let scratch_dir = cluster.scratch_dir();
    let latencies_alone = time_jobs(&client, &scratch_dir).await;
    print_percentiles("alone_submit_to_end", &latencies_alone);
    print_memory(&cluster, "alone");
    let mut greedy_user = GreedyUser::new(&cluster, &client, &scratch_dir, greedy_runtime).await;
    greedy_user.start_load(greedy_runtime);
    sleep(RAMP_UP_TIME).await;
    let latencies_under_load = time_jobs(&client, &scratch_dir).await;
    print_percentiles("loaded_submit_to_end", &latencies_under_load);
    let (_, p99_under_load) = p50_and_p99_ms(&latencies_under_load);
    let (_, p99_alone) = p50_and_p99_ms(&latencies_alone);
    println!("loaded_to_alone_p99 {:.2} ratio", p99_under_load / p99_alone);
    print_memory(&cluster, "loaded");
    greedy_user.stop_and_report().await;
    let nodes = client
        .nodes(v1::ListNodesRequest::default())
        .await
        .expect("the coordinator responds")
        .nodes;
    let up_nodes = nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    println!("nodes_not_up {} count", nodes.len() - up_nodes.count());
}

/// Prints the resident memory of each coordinator and agent.
fn print_memory(cluster: &BenchCluster, phase: &str) {
    for daemon in cluster.coordinator_names().iter().map(String::as_str).chain(["n1", "n2"]) {
        println!("{phase}_memory_{daemon} {} MiB", resident_kib(cluster.pid(daemon)) / 1024);
    }
}

/// Submits jobs one at a time, and times each from its submit to the end of its logs.
async fn time_jobs(client: &Client, scratch_dir: &Path) -> Vec<Duration> {
    let mut latencies = Vec::new();
    for _ in 0..TIMED_JOB_COUNT {
        let spec = r#"{"command":["echo","done"]}"#.to_string();
        let started_at = Instant::now();
        let job_id = client
            .submit(submit_request(spec, scratch_dir))
            .await
            .expect("the job is accepted")
            .job_id;
        let log_bytes = follow_and_count_log_bytes(client, job_id).await;
        latencies.push(started_at.elapsed());
        assert_eq!(log_bytes, "done\n".len(), "job {job_id}");
    }
    latencies
}

/// Follows a job's logs to their end, and returns their size in bytes.
async fn follow_and_count_log_bytes(client: &Client, job_id: u64) -> usize {
    let mut log_bytes = 0;
    loop {
        let request = v1::LogsRequest { job_id, follow: true, ..v1::LogsRequest::default() };
        let mut logs = client.logs(request);
        loop {
            match logs.next().await {
                Ok(Some(LogItem::Chunk(chunk))) => log_bytes += chunk.data.len(),
                Ok(Some(_)) => {}
                Ok(None) => return log_bytes,
                // Y2004: the job has no attempt yet, so the call is retried.
                Err(ClientError::Refused(refusal)) if refusal.code.as_deref() == Some("Y2004") => {
                    break;
                }
                Err(error) => panic!("job {job_id} cannot be followed: {error}"),
            }
        }
        sleep(Duration::from_millis(2)).await;
    }
}

/// The user who generates the load.
struct GreedyUser {
    clients: Vec<Client>,
    /// The id of a job that writes logs until it is cancelled.
    logging_job_id: u64,
    admin_client: Client,
    large_job_request: v1::SubmitRequest,
    state: Arc<LoadState>,
    load_tasks: JoinSet<()>,
}

impl GreedyUser {
    async fn new(
        cluster: &BenchCluster,
        admin_client: &Client,
        scratch_dir: &Path,
        runtime: &Handle,
    ) -> GreedyUser {
        cluster.yard(&["user", "add", "greedy"]);
        let token = cluster.yard(&["user", "invite", "greedy"]);
        let identity = login(&cluster.addresses()[0], token.trim())
            .await
            .expect("the token is unused")
            .identity;
        let client_count =
            (WATCHER_COUNT + LOG_FOLLOWER_COUNT + SUBMITTER_COUNT + INVALID_SUBMITTER_COUNT)
                / CALLS_PER_CLIENT
                + 1;
        let connect = |client_index: usize| {
            let mut addresses = cluster.addresses().to_vec();
            addresses.rotate_left(client_index % cluster.addresses().len());
            Client::connect(&Options::new(addresses, identity.clone()))
                .expect("the client options are valid")
        };
        let logging_spec =
            r#"{"command":["sh","-c","while sleep 0.1; do date; done"]}"#.to_string();
        let logging_job_id = admin_client
            .submit(submit_request(logging_spec, scratch_dir))
            .await
            .expect("the job is accepted")
            .job_id;
        while job_state(admin_client, logging_job_id).await != i32::from(v1::JobState::Running) {
            sleep(RETRY_DELAY).await;
        }
        let arguments = vec!["x".repeat(ARGUMENT_BYTES); ARGUMENT_COUNT].join(r#"",""#);
        let large_spec = format!(r#"{{"command":["/bin/true","{arguments}"],"hold":true}}"#);
        // A connection runs on the Tokio runtime in which it is created.
        let clients = {
            let _runtime_guard = runtime.enter();
            (0..client_count).map(connect).collect()
        };
        GreedyUser {
            clients,
            logging_job_id,
            admin_client: admin_client.clone(),
            large_job_request: submit_request(large_spec, scratch_dir),
            state: Arc::default(),
            load_tasks: JoinSet::new(),
        }
    }

    fn start_load(&mut self, runtime: &Handle) {
        let state = &self.state;
        let client_for_call =
            |call_index: usize| self.clients[call_index / CALLS_PER_CLIENT].clone();
        let mut call_indexes = 0..;
        let mut next_client = || client_for_call(call_indexes.next().unwrap_or_default());
        for _ in 0..SUBMITTER_COUNT {
            self.load_tasks.spawn_on(
                submit_repeatedly(next_client(), self.large_job_request.clone(), Arc::clone(state)),
                runtime,
            );
        }
        for _ in 0..WATCHER_COUNT {
            self.load_tasks.spawn_on(watch_repeatedly(next_client(), Arc::clone(state)), runtime);
        }
        for _ in 0..LOG_FOLLOWER_COUNT {
            self.load_tasks.spawn_on(
                follow_repeatedly(next_client(), self.logging_job_id, Arc::clone(state)),
                runtime,
            );
        }
        for _ in 0..INVALID_SUBMITTER_COUNT {
            self.load_tasks
                .spawn_on(submit_invalid_jobs(next_client(), Arc::clone(state)), runtime);
        }
    }

    /// Stops the load, prints its counters, and cancels the logging job.
    async fn stop_and_report(mut self) {
        self.state.should_stop.store(true, Ordering::Relaxed);
        self.load_tasks.shutdown().await;
        let LoadState {
            submits_accepted,
            submits_refused,
            watches_opened,
            followed_bytes,
            invalid_jobs_sent,
            ..
        } = &*self.state;
        let print_count = |name: &str, count: &AtomicUsize, unit: &str| {
            println!("greedy_{name} {} {unit}", count.load(Ordering::Relaxed));
        };
        print_count("submits_accepted", submits_accepted, "count");
        print_count("submits_refused", submits_refused, "count");
        print_count("watches", watches_opened, "count");
        print_count("followed", followed_bytes, "bytes");
        print_count("invalid_jobs", invalid_jobs_sent, "count");
        let cancel = v1::CancelRequest { job_id: self.logging_job_id, ..Default::default() };
        self.admin_client.cancel(cancel).await.expect("the job is running");
        while !is_finished(job_state(&self.admin_client, self.logging_job_id).await) {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn job_state(client: &Client, job_id: u64) -> i32 {
    let job = client.job(v1::GetJobRequest { job_id }).await.expect("the job exists").job;
    job.unwrap_or_default().state
}

async fn submit_repeatedly(
    client: Client,
    large_job_request: v1::SubmitRequest,
    state: Arc<LoadState>,
) {
    while state.submits_started.fetch_add(1, Ordering::Relaxed) < SUBMITS_MAX {
        match client.submit(large_job_request.clone()).await {
            Ok(_) => state.submits_accepted.fetch_add(1, Ordering::Relaxed),
            Err(_) => state.submits_refused.fetch_add(1, Ordering::Relaxed),
        };
    }
}

async fn watch_repeatedly(client: Client, state: Arc<LoadState>) {
    while !state.should_stop.load(Ordering::Relaxed) {
        let mut watch = client.watch_jobs(v1::WatchJobsRequest::default());
        if matches!(watch.next().await, Ok(Some(_))) {
            state.watches_opened.fetch_add(1, Ordering::Relaxed);
            while let Ok(Some(_)) = watch.next().await {}
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn follow_repeatedly(client: Client, job_id: u64, state: Arc<LoadState>) {
    while !state.should_stop.load(Ordering::Relaxed) {
        let request = v1::LogsRequest { job_id, follow: true, ..v1::LogsRequest::default() };
        let mut logs = client.logs(request);
        while let Ok(Some(item)) = logs.next().await {
            if let LogItem::Chunk(chunk) = item {
                state.followed_bytes.fetch_add(chunk.data.len(), Ordering::Relaxed);
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Repeatedly submits a very long job file whose last line is a syntax error.
async fn submit_invalid_jobs(client: Client, state: Arc<LoadState>) {
    let mut spec = "- {a: 1, b: [2, 3]}\n".repeat(10_000);
    spec.insert_str(0, "array:\n each:\n");
    spec.push_str("}\n");
    while !state.should_stop.load(Ordering::Relaxed) {
        let request = v1::SubmitRequest { spec: spec.clone(), ..v1::SubmitRequest::default() };
        assert!(client.submit(request).await.is_err(), "the job file is invalid");
        state.invalid_jobs_sent.fetch_add(1, Ordering::Relaxed);
    }
}
