//! The write performance of three coordinators, and the outage that clients see when the leader
//! changes.
//!
//! - Throughput and latency of durable submits at several concurrency levels, compared with puts of
//!   the same size to a three-member etcd on the same machine, over the same TLS code.
//! - The leader is killed repeatedly under a steady load: how long no submit is acknowledged, and
//!   whether any job is lost or duplicated.
//! - The same for leaders that shut down gracefully, and for leadership transfers.

use crate::etcd::Etcd;
use crate::fleet::await_exit;
use crate::harness::{BenchCluster, list_jobs, p50_and_p99_ms, print_percentiles, submit_request};
use crate::latency::time_disk_flushes;
use prost::Message;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};
use yard_client::Client;
use yard_proto::v1;

const NODE_COUNT: u16 = 1;
const COORDINATOR_COUNT: u16 = 3;
/// The numbers of requests in flight that are measured.
const CONCURRENCY_LEVELS: [usize; 4] = [1, 16, 64, 256];
/// How many measurement periods (turns) Trainyard and etcd each get. They alternate, because the
/// machine's speed drifts. A turn spreads its connections over the servers, and each turn starts
/// with the next server. So no result depends on which server is the leader.
const TURN_COUNT: usize = 6;
const TURN_DURATION: Duration = Duration::from_secs(2);
/// Lets the background work of one system finish before the other's turn.
const SETTLING_TIME: Duration = Duration::from_millis(300);
/// Concurrent requests that share a connection, for both Trainyard and etcd.
const REQUESTS_PER_CONNECTION: usize = 16;
/// The steady load during the leader changes.
const SUBMITS_PER_SECOND: u64 = 1_000;
/// The steady load's limit on submits in flight. An outage soon reaches it.
const IN_FLIGHT_MAX: usize = 512;
/// The time between two kills, unless the cluster takes longer to recover.
const KILL_INTERVAL: Duration = Duration::from_secs(10);
/// The number of kills after which the cluster is replaced by a new one. These kills take 5
/// minutes, in which the load submits 300,000 jobs.
const KILLS_PER_CLUSTER: usize = 30;
/// The minimum time between two handovers. A handover is a graceful stop of the leader, or a
/// leadership transfer.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(3);
/// The minimum time until a stopped coordinator is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// An outage is attributed to a fault only if it overlaps this period after the fault.
const FAULT_WINDOW: Duration = Duration::from_secs(1);
/// The number of graceful stops, and also of leadership transfers.
const HANDOVER_COUNT: usize = 20;

/// Runs the benchmark and prints its results. `YARD_HA_KILLS` sets the number of leader kills.
pub(crate) fn run() {
    let kill_count = std::env::var("YARD_HA_KILLS").ok().and_then(|text| text.parse().ok());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime can be created");
    runtime.block_on(measure_writes());
    runtime.block_on(measure_failovers(kill_count.unwrap_or(4 * KILLS_PER_CLUSTER)));
}

/// A request for a held job. The job never runs, so only its submission is measured.
fn held_job_request(cluster: &BenchCluster, name: &str) -> v1::SubmitRequest {
    let spec = format!(r#"{{"name":"{name}","command":["/bin/true"],"hold":true}}"#);
    submit_request(spec, &cluster.scratch_dir())
}

async fn measure_writes() {
    let cluster = BenchCluster::start_with_coordinators(NODE_COUNT, COORDINATOR_COUNT);
    cluster.raise_job_quota().await;
    let request = held_job_request(&cluster, "write");
    // The client adds a request id of 16 bytes.
    let request_bytes = request.encoded_len() + 16;
    println!("request_size {request_bytes} bytes");
    let etcd = Etcd::start().await;
    for concurrency in CONCURRENCY_LEVELS {
        let mut submit_samples = Samples::default();
        let mut put_samples = Samples::default();
        for turn in 0..TURN_COUNT {
            let clients =
                open_connections(concurrency, |index| cluster.client_preferring(turn + index));
            let submit_turn = run_turn(&mut submit_samples, concurrency, |index| {
                let client = clients[index % clients.len()].clone();
                let request = request.clone();
                async move { drop(client.submit(request).await.expect("the job is accepted")) }
            });
            submit_turn.await;
            let Ok(etcd) = &etcd else { continue };
            let clients = open_connections(concurrency, |index| etcd.client_for(turn + index));
            let put_turn = run_turn(&mut put_samples, concurrency, |index| {
                let client = clients[index % clients.len()].clone();
                async move { client.put(vec![b'x'; request_bytes]).await }
            });
            put_turn.await;
        }
        submit_samples.print("submit", concurrency);
        if etcd.is_ok() {
            put_samples.print("etcd_put", concurrency);
        }
    }
    if let Err(error) = etcd {
        println!("# no etcd to compare with: {error}");
    }
    print_percentiles("machine_flush", &time_disk_flushes(&cluster.dev_dir()));
}

/// Opens enough connections for `concurrency` requests.
fn open_connections<T>(concurrency: usize, connect: impl Fn(usize) -> T) -> Vec<T> {
    (0..concurrency.div_ceil(REQUESTS_PER_CONNECTION)).map(connect).collect()
}

#[derive(Default)]
struct Samples {
    elapsed: Duration,
    latencies: Vec<Duration>,
}

impl Samples {
    fn print(&self, operation: &str, concurrency: usize) {
        let per_second = self.latencies.len() as f64 / self.elapsed.as_secs_f64();
        println!("{operation}s_{concurrency}_in_flight {per_second:.0} per_second");
        print_percentiles(&format!("{operation}_{concurrency}_in_flight"), &self.latencies);
    }
}

/// Repeats a request for one turn, with `concurrency` requests in flight.
async fn run_turn<F, Fut>(samples: &mut Samples, concurrency: usize, send_request: F)
where
    F: Fn(usize) -> Fut,
    Fut: Future<Output = ()> + Send + 'static,
{
    // Establishes the connections before the timing starts.
    for slot in 0..concurrency {
        send_request(slot).await;
    }
    let started_at = Instant::now();
    let mut in_flight = JoinSet::new();
    let timed_request = |slot| {
        let request = send_request(slot);
        async move {
            let sent_at = Instant::now();
            request.await;
            (slot, sent_at.elapsed())
        }
    };
    for slot in 0..concurrency {
        in_flight.spawn(timed_request(slot));
    }
    while let Some(result) = in_flight.join_next().await {
        let (slot, latency) = result.expect("the request does not panic");
        samples.latencies.push(latency);
        if started_at.elapsed() < TURN_DURATION {
            in_flight.spawn(timed_request(slot));
        }
    }
    samples.elapsed += started_at.elapsed();
    sleep(SETTLING_TIME).await;
}

/// A submit that was acknowledged.
struct AckedSubmit {
    /// The submit's sequence number, which is part of the job's name.
    sequence_number: u64,
    job_id: u64,
    acked_at: Instant,
}

/// The results of all leader changes, accumulated over all clusters.
#[derive(Default)]
struct FailoverResults {
    kill_outages: Vec<Duration>,
    stop_outages: Vec<Duration>,
    transfer_outages: Vec<Duration>,
    submits_sent: u64,
    submits_acked: usize,
    jobs_lost: usize,
    jobs_duplicated: usize,
    ranks_started: usize,
    ranks_survived: usize,
}

async fn measure_failovers(kill_count: usize) {
    let mut results = FailoverResults::default();
    let mut remaining_kill_count = kill_count;
    while remaining_kill_count > 0 {
        let cluster_kill_count = remaining_kill_count.min(KILLS_PER_CLUSTER);
        remaining_kill_count -= cluster_kill_count;
        let is_last_cluster = remaining_kill_count == 0;
        run_failovers(cluster_kill_count, is_last_cluster, &mut results).await;
        println!("# {} leaders killed so far", results.kill_outages.len());
    }
    print_outages("leader_killed", &mut results.kill_outages);
    print_outages("leader_stopped", &mut results.stop_outages);
    // Despite its name, this measurement covers only the leadership transfers.
    print_outages("leader_handed_over", &mut results.transfer_outages);
    println!("submits_asked {} count", results.submits_sent);
    println!("submits_acknowledged {} count", results.submits_acked);
    println!("acknowledged_jobs_lost {} count", results.jobs_lost);
    println!("jobs_doubled {} count", results.jobs_duplicated);
    println!("running_ranks_untouched {} of_{}", results.ranks_survived, results.ranks_started);
}

/// Starts a cluster, and kills its leader `kill_count` times under load. With
/// `should_include_handovers`, it then also stops leaders gracefully and transfers the leadership.
async fn run_failovers(
    kill_count: usize,
    should_include_handovers: bool,
    results: &mut FailoverResults,
) {
    let cluster = Arc::new(BenchCluster::start_with_coordinators(NODE_COUNT, COORDINATOR_COUNT));
    let client = cluster.client();
    // The load exceeds a user's default quota after 200 seconds.
    cluster.raise_job_quota().await;
    let rank_pid = start_long_running_rank(&cluster, &client).await;
    let next_sequence_number = Arc::new(AtomicU64::new(0));
    let should_stop = Arc::new(AtomicBool::new(false));
    let load_task = tokio::spawn(generate_load(
        Arc::clone(&cluster),
        Arc::clone(&next_sequence_number),
        Arc::clone(&should_stop),
    ));
    let kill_times = signal_leaders(&cluster, &client, "KILL", kill_count, KILL_INTERVAL).await;
    let mut stop_times = Vec::new();
    let mut transfer_times = Vec::new();
    if should_include_handovers {
        stop_times =
            signal_leaders(&cluster, &client, "TERM", HANDOVER_COUNT, HANDOVER_INTERVAL).await;
        for _ in 0..HANDOVER_COUNT {
            transfer_times.push(Instant::now());
            // With member id 0, the leader chooses its successor.
            let transfer = client.transfer_leader(v1::TransferLeaderRequest { member_id: 0 });
            transfer.await.expect("another coordinator takes over");
            sleep(HANDOVER_INTERVAL).await;
        }
    }
    should_stop.store(true, Ordering::Relaxed);
    let acked_submits = load_task.await.expect("the load does not panic");
    results.submits_sent += next_sequence_number.load(Ordering::Relaxed);
    results.submits_acked += acked_submits.len();
    let mut ack_times: Vec<Instant> = acked_submits.iter().map(|submit| submit.acked_at).collect();
    ack_times.sort_unstable();
    let outages = |fault_times: Vec<Instant>| {
        fault_times.into_iter().map(|fault_at| outage_after(&ack_times, fault_at))
    };
    results.kill_outages.extend(outages(kill_times));
    results.stop_outages.extend(outages(stop_times));
    results.transfer_outages.extend(outages(transfer_times));
    record_lost_and_duplicated_jobs(&client, &acked_submits, results).await;
    results.ranks_started += 1;
    results.ranks_survived +=
        usize::from(std::path::Path::new(&format!("/proc/{rank_pid}")).exists());
    print_percentiles("machine_flush", &time_disk_flushes(&cluster.dev_dir()));
}

/// Starts a job that outlasts the benchmark, and returns the pid of its rank.
async fn start_long_running_rank(cluster: &BenchCluster, client: &Client) -> u32 {
    let pid_file = cluster.scratch_dir().join("pid");
    let script =
        format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 100000", pid_file.display());
    let spec = serde_json::json!({"name": "long-running", "command": script}).to_string();
    client.submit(submit_request(spec, &cluster.scratch_dir())).await.expect("the job is accepted");
    loop {
        let text = std::fs::read_to_string(&pid_file).unwrap_or_default();
        if let Ok(pid) = text.trim().parse() {
            return pid;
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Submits jobs at a steady rate until `should_stop` is set.
async fn generate_load(
    cluster: Arc<BenchCluster>,
    next_sequence_number: Arc<AtomicU64>,
    should_stop: Arc<AtomicBool>,
) -> Vec<AckedSubmit> {
    let started_at = tokio::time::Instant::now();
    let clients = open_connections(IN_FLIGHT_MAX, |index| cluster.client_preferring(index));
    let mut workers = JoinSet::new();
    for index in 0..IN_FLIGHT_MAX {
        let next_sequence_number = Arc::clone(&next_sequence_number);
        let should_stop = Arc::clone(&should_stop);
        let cluster = Arc::clone(&cluster);
        let client = clients[index % clients.len()].clone();
        workers.spawn(async move {
            let mut acked = Vec::new();
            loop {
                let sequence_number = next_sequence_number.fetch_add(1, Ordering::Relaxed);
                sleep_until(
                    started_at
                        + Duration::from_micros(sequence_number * 1_000_000 / SUBMITS_PER_SECOND),
                )
                .await;
                if should_stop.load(Ordering::Relaxed) {
                    // This number is not used, so it must not count as a sent submit.
                    next_sequence_number.fetch_sub(1, Ordering::Relaxed);
                    return acked;
                }
                let request = held_job_request(&cluster, &format!("n{sequence_number}"));
                let response = client.submit(request).await.expect("a retry eventually succeeds");
                acked.push(AckedSubmit {
                    sequence_number,
                    job_id: response.job_id,
                    acked_at: Instant::now(),
                });
            }
        });
    }
    workers.join_all().await.into_iter().flatten().collect()
}

/// The pid of the current leader. Waits until there is one.
pub(crate) async fn leader_pid(cluster: &BenchCluster, client: &Client) -> u32 {
    loop {
        let status = client.status(v1::StatusRequest { brief: true }).await;
        match status.expect("the coordinator responds").leader.map(|leader| leader.member_id) {
            Some(1) => return cluster.pid("coordinator"),
            Some(member_id) => return cluster.pid(&format!("coordinator-{member_id}")),
            None => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Sends `signal` to the current leader and restarts it, `count` times. Returns the time of each
/// signal.
async fn signal_leaders(
    cluster: &Arc<BenchCluster>,
    client: &Client,
    signal: &str,
    count: usize,
    interval: Duration,
) -> Vec<Instant> {
    let mut signal_times = Vec::new();
    let mut next_signal_at = tokio::time::Instant::now() + interval;
    for _ in 0..count {
        sleep_until(next_signal_at).await;
        let pid = leader_pid(cluster, client).await;
        next_signal_at = tokio::time::Instant::now() + interval;
        signal_times.push(Instant::now());
        cluster.signal(pid, signal);
        sleep(RESTART_DELAY).await;
        await_exit(pid).await;
        let cluster = Arc::clone(cluster);
        let restart = tokio::task::spawn_blocking(move || cluster.start_stopped_daemons());
        restart.await.expect("the coordinator restarts");
        await_caught_up(client).await;
    }
    sleep(HANDOVER_INTERVAL).await;
    signal_times
}

/// Waits until all three coordinators have applied the entries that are committed now. A restarted
/// coordinator receives the log long before it has replayed it, and cannot lead until then.
pub(crate) async fn await_caught_up(client: &Client) {
    let applied_indexes = async || -> Vec<u64> {
        let status = client.status(v1::StatusRequest::default()).await;
        let members = status.map(|status| status.members).unwrap_or_default();
        members.iter().filter_map(|member| member.applied_index).collect()
    };
    let mut target_index = None;
    loop {
        let indexes = applied_indexes().await;
        target_index = target_index.or(indexes.iter().copied().max());
        if indexes.len() == usize::from(COORDINATOR_COUNT)
            && indexes.iter().all(|index| Some(*index) >= target_index)
        {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

fn print_outages(name: &str, outages: &mut [Duration]) {
    if outages.is_empty() {
        return;
    }
    outages.sort_unstable();
    let (p50, p99) = p50_and_p99_ms(outages);
    let longest_ms = outages.last().map_or(0.0, |outage| outage.as_secs_f64() * 1e3);
    let fault_count = outages.len();
    println!("{name}_times {fault_count} count");
    println!("{name}_outage_p50 {p50:.0} ms");
    println!("{name}_outage_p99 {p99:.0} ms");
    println!("{name}_outage_max {longest_ms:.0} ms");
}

/// The outage that a fault caused: the longest gap between two consecutive acknowledgements. A gap
/// is considered only if it overlaps the `FAULT_WINDOW` that follows `fault_at`.
fn outage_after(ack_times: &[Instant], fault_at: Instant) -> Duration {
    let last_before_fault =
        ack_times.partition_point(|acked_at| *acked_at < fault_at).saturating_sub(1);
    let pairs = ack_times[last_before_fault..]
        .windows(2)
        .take_while(|pair| pair[0] < fault_at + FAULT_WINDOW);
    pairs.map(|pair| pair[1].duration_since(pair[0])).max().unwrap_or(FAULT_WINDOW)
}

/// Adds to `results` the number of acknowledged jobs that the cluster has lost, and the number of
/// submits that created more than one job.
async fn record_lost_and_duplicated_jobs(
    client: &Client,
    acked_submits: &[AckedSubmit],
    results: &mut FailoverResults,
) {
    let mut ids_by_name: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for job in list_jobs(client).await {
        ids_by_name.entry(job.name).or_default().push(job.id);
    }
    let job_exists = |submit: &&AckedSubmit| {
        let job_ids = ids_by_name.get(&format!("n{}", submit.sequence_number));
        job_ids.is_some_and(|job_ids| job_ids.contains(&submit.job_id))
    };
    results.jobs_lost += acked_submits.len() - acked_submits.iter().filter(job_exists).count();
    results.jobs_duplicated += ids_by_name.values().filter(|job_ids| job_ids.len() > 1).count();
}
