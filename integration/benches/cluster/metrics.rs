//! Job metrics: the cost of a report to a training loop, the delay until a value is visible, and
//! the load of 200 tasks that report concurrently.

use crate::harness::{self, BenchCluster};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::{Duration, Instant};
use yard_proto::v1;

const TASK_COUNT: u32 = 200;
/// Each task reports this many metrics, ten times a second.
const METRICS_PER_TASK: usize = 10;
const LOAD_DURATION: Duration = Duration::from_secs(600);

/// Times the metrics client from docs/metrics.md, compared with appending the same line to a file.
/// It then kills the agent, whose pid is its argument, and times the client again.
const REPORT_COST_SCRIPT: &str = "import json, os, socket, sys, time
channel = socket.socket(socket.AF_UNIX)
channel.connect(os.environ['YARD_METRICS_SOCKET'])
channel.setblocking(False)
file = open(os.environ['TMPDIR'] + '/lines', 'ab', buffering=0)
def measure(name, write):
    micros = []
    for step in range(5000):
        started = time.perf_counter()
        write(json.dumps({'step': step, 'loss': 1 / (step + 1)}).encode() + b'\\n')
        micros.append((time.perf_counter() - started) * 1e6)
        while time.perf_counter() < started + 0.0005: pass
    micros.sort()
    print(f'{name}_p50 {micros[2500]:.1f} us\\n{name}_p99 {micros[4950]:.1f} us')
measure('file_append', file.write)
measure('report', channel.send)
os.kill(int(sys.argv[1]), 9)
measure('report_without_agent', channel.send)";

pub(crate) fn run() {
    measure_report_cost();
    measure_load();
}

fn measure_report_cost() {
    let cluster = BenchCluster::start(1);
    let agent_pid = cluster.pid("n1").to_string();
    let job_id = cluster.yard(&[
        "submit",
        "--set=isolation=tolerant",
        "--cpus=2",
        "--",
        "python3",
        "-c",
        REPORT_COST_SCRIPT,
        &agent_pid,
    ]);
    // Wait until the script has killed the agent and finished, and then restart the agent.
    sleep(Duration::from_secs(10));
    cluster.start_stopped_daemons();
    cluster.yard(&["wait", job_id.trim()]);
    print!("{}", cluster.yard(&["logs", job_id.trim()]));
}

/// The program of each task in `measure_load`.
pub(crate) fn report_forever() {
    let path = std::env::var("YARD_METRICS_SOCKET").expect("this program runs as a job");
    let mut socket = UnixStream::connect(path).expect("the shim listens");
    let started_at = Instant::now();
    for step in 0u32.. {
        let values: String = (0..METRICS_PER_TASK)
            .map(|metric_index| format!(",\"m{metric_index}\":{}", f64::from(step).sin()))
            .collect();
        socket
            .write_all(format!("{{\"step\":{step}{values}}}\n").as_bytes())
            .expect("the shim reads");
        sleep((Duration::from_millis(100) * step).saturating_sub(started_at.elapsed()));
    }
}

/// How far the reporting job and the Raft log have advanced.
struct LoadSnapshot {
    reporting_task_count: usize,
    /// The sum of the latest steps of all tasks.
    total_steps: u64,
    applied_index: u64,
}

fn measure_load() {
    let node_count = 2;
    let coordinator_count = 3;
    let cluster = BenchCluster::start_with_coordinators(node_count, coordinator_count);
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    let client = runtime.block_on(async { cluster.client() });
    let job_id = submit_reporting_array(&cluster);
    let take_snapshot = || {
        let request =
            v1::LatestMetricsRequest { job_ids: vec![job_id], page: None, training: false };
        let response =
            runtime.block_on(client.latest_metrics(request)).expect("the coordinator responds");
        LoadSnapshot {
            reporting_task_count: response.tasks.len(),
            total_steps: response.tasks.iter().map(|task| task.step).sum(),
            applied_index: response.page.unwrap_or_default().applied_index,
        }
    };
    let submitted_at = Instant::now();
    while take_snapshot().reporting_task_count < TASK_COUNT as usize {
        assert!(submitted_at.elapsed() < Duration::from_secs(120), "not all tasks report");
        sleep(Duration::from_secs(1));
    }
    let daemons = [("coordinator", cluster.pid("coordinator")), ("agent", cluster.pid("n1"))];
    let snapshot_before = take_snapshot();
    let cpu_seconds_before = daemons.map(|(_, pid)| harness::cpu_seconds(pid));
    let started_at = Instant::now();
    let mut newest_value_ages = Vec::new();
    let mut peak_kib_by_daemon = [0; 2];
    for task_index in (0..TASK_COUNT).cycle().take_while(|_| started_at.elapsed() < LOAD_DURATION) {
        let tasks = Some(v1::TaskRange { first: task_index, len: 1 });
        let names = vec!["m0".into()];
        let request =
            v1::ReadMetricsRequest { job_id, tasks, names, points_max: 5, ..Default::default() };
        let response = runtime.block_on(client.metrics(request)).expect("the coordinator responds");
        let newest_wall_ms = response.series[0].points.last().expect("a series has points").wall_ms;
        newest_value_ages
            .push(Duration::from_millis(yard_sdk::now_wall_ms().saturating_sub(newest_wall_ms)));
        for (peak, (_, pid)) in peak_kib_by_daemon.iter_mut().zip(daemons) {
            *peak = harness::resident_kib(pid).max(*peak);
        }
        sleep(Duration::from_millis(330));
    }
    let snapshot_after = take_snapshot();
    let value_count =
        (snapshot_after.total_steps - snapshot_before.total_steps) as usize * METRICS_PER_TASK;
    println!("values {:.0} 1/s", harness::rate_since(value_count, started_at));
    println!(
        "raft_entries {} entries",
        snapshot_after.applied_index - snapshot_before.applied_index
    );
    harness::print_percentiles("age_of_newest_visible", &newest_value_ages);
    println!(
        "age_of_newest_visible_max {} ms",
        newest_value_ages.iter().max().map_or(0, Duration::as_millis)
    );
    for (index, (name, pid)) in daemons.into_iter().enumerate() {
        println!(
            "{name}_cpu {:.3} cores",
            (harness::cpu_seconds(pid) - cpu_seconds_before[index]) / LOAD_DURATION.as_secs_f64()
        );
        println!("{name}_memory_max {} MiB", peak_kib_by_daemon[index] >> 10);
    }
    println!("disk {} MiB", history_bytes(&cluster) >> 20);
}

/// Submits an array whose tasks run `report_forever`, and returns the job's id.
fn submit_reporting_array(cluster: &BenchCluster) -> u64 {
    let program = std::env::current_exe().expect("this program has a path").display().to_string();
    let array_flag = format!("--array=0-{}", TASK_COUNT - 1);
    let args = ["submit", &array_flag, "--cpus=0.02", "--memory=16MiB", "--", &program, "report"];
    cluster.yard(&args).trim().parse().expect("the output is a job id")
}

/// The size of the first coordinator's history database on disk.
fn history_bytes(cluster: &BenchCluster) -> u64 {
    let history_dir = cluster.dev_dir().join("coordinator/history");
    let files = std::fs::read_dir(history_dir).expect("the directory exists").flatten();
    files.flat_map(|file| file.metadata()).map(|metadata| metadata.len()).sum()
}
