//! Durable submits per second, and no-op array tasks per second, compared with the rate at which
//! the machine starts and reaps the same program.

use crate::harness::{BenchCluster, cpu_seconds, is_finished, rate_since, submit_request};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use yard_client::WatchItem;
use yard_proto::v1;
use yard_proto::v1::event::What as EventPayload;

/// How long each rate of submits or of process starts is measured.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(5);
/// The program of every job and task.
const NO_OP_PROGRAM: &str = "/bin/true";

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime can be created");
    for client_count in [1, 64] {
        let cluster = BenchCluster::start(1);
        let submits_per_second = runtime.block_on(measure_submit_rate(&cluster, client_count));
        println!("durable_submits_{client_count}_clients {submits_per_second:.0} per_second");
    }
    let best_process_rate = measure_best_process_rate();
    for task_count in [10_000, 100_000] {
        let cluster = BenchCluster::start(1);
        let (tasks_per_second, cpu_seconds_by_daemon) =
            runtime.block_on(measure_array(&cluster, task_count));
        println!("array_tasks_of_{task_count} {tasks_per_second:.0} per_second");
        println!(
            "array_share_of_{task_count} {:.1} percent_of_machine_processes",
            100.0 * tasks_per_second / best_process_rate
        );
        for (daemon, seconds) in cpu_seconds_by_daemon {
            let micros = seconds * 1e6 / f64::from(task_count);
            println!("array_cpu_of_{task_count}_{daemon} {micros:.0} us_per_task");
        }
    }
}

/// Measures how many processes per second the machine starts and reaps, from 1, 2 and 8 threads.
/// Prints each rate, and returns the best. Also prints the rate of a variant in which each process
/// gets a log file.
pub(crate) fn measure_best_process_rate() -> f64 {
    let mut best_rate = 0.0f64;
    for thread_count in [1, 2, 8] {
        let per_second = measure_process_rate(thread_count, None);
        println!("machine_processes_{thread_count}_threads {per_second:.0} per_second");
        best_rate = best_rate.max(per_second);
    }
    let logs_dir = tempfile::tempdir().expect("the disk has free space");
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    println!(
        "machine_processes_with_logs {:.0} per_second",
        measure_process_rate(core_count, Some(logs_dir.path()))
    );
    best_rate
}

/// Measures durable submits per second. The jobs are held, so none is scheduled or run.
pub(crate) async fn measure_submit_rate(cluster: &BenchCluster, client_count: usize) -> f64 {
    let directory = cluster.scratch_dir();
    let started_at = Instant::now();
    let mut submitters = JoinSet::new();
    for _ in 0..client_count {
        let client = cluster.client();
        let directory = directory.clone();
        submitters.spawn(async move {
            let mut count = 0;
            while started_at.elapsed() < MEASUREMENT_PERIOD {
                let spec = format!(r#"{{"command":["{NO_OP_PROGRAM}"],"hold":true}}"#);
                client.submit(submit_request(spec, &directory)).await.expect("the job is accepted");
                count += 1;
            }
            count
        });
    }
    let counts = submitters.join_all().await;
    rate_since(counts.iter().sum(), started_at)
}

/// Measures runs of a no-op program per second. With `logs_dir`, each run first creates a directory
/// and an empty log file there, as a task does.
fn measure_process_rate(thread_count: usize, logs_dir: Option<&Path>) -> f64 {
    let started_at = Instant::now();
    let run_repeatedly = |thread_index| {
        let mut count = 0;
        while started_at.elapsed() < MEASUREMENT_PERIOD {
            if let Some(directory) =
                logs_dir.map(|parent| parent.join(format!("{thread_index}.{count}")))
            {
                std::fs::create_dir(&directory).expect("the disk has free space");
                std::fs::write(directory.join("0.out"), "").expect("the disk has free space");
            }
            let status = Command::new(NO_OP_PROGRAM).stdin(Stdio::null()).status();
            assert!(status.expect("the process starts").success());
            count += 1;
        }
        count
    };
    let count = std::thread::scope(|scope| {
        let handles: Vec<_> =
            (0..thread_count).map(|index| scope.spawn(move || run_repeatedly(index))).collect();
        handles.into_iter().map(|handle| handle.join().expect("the thread does not panic")).sum()
    });
    rate_since(count, started_at)
}

/// Runs one array of no-op tasks. Returns the tasks per second, from the submit until the client
/// knows that the job has finished, and the CPU seconds that each daemon used in that time.
pub(crate) async fn measure_array(
    cluster: &BenchCluster,
    task_count: u32,
) -> (f64, Vec<(&'static str, f64)>) {
    let client = cluster.client();
    let mut watch = client.events(v1::EventsRequest::default());
    let directory = cluster.scratch_dir();
    let agent_name = "n1";
    let daemons = ["coordinator", agent_name];
    let cpu_seconds_before = daemons.map(|daemon| cpu_seconds(cluster.pid(daemon)));
    let started_at = Instant::now();
    let last_index = task_count - 1;
    let spec = format!(r#"{{"command":["{NO_OP_PROGRAM}"],"array":"0-{last_index}"}}"#);
    let response =
        client.submit(submit_request(spec, &directory)).await.expect("the job is accepted");
    loop {
        let item = watch.next().await.expect("the cluster responds");
        match item {
            Some(WatchItem::Event(v1::Event {
                what: Some(EventPayload::Job(job_event)), ..
            })) if job_event.job_id == response.job_id && is_finished(job_event.state) => {
                assert_eq!(job_event.state, i32::from(v1::JobState::Succeeded));
                break;
            }
            // The watch fell behind, and older events were discarded. Resume at the oldest
            // remaining one.
            Some(WatchItem::Compacted { first_index }) => {
                let from_index = first_index;
                watch = client.events(v1::EventsRequest { from_index, ..Default::default() });
            }
            _ => {}
        }
    }
    let tasks_per_second = rate_since(task_count as usize, started_at);
    let cpu_seconds_used = daemons.iter().zip(cpu_seconds_before);
    let cpu_seconds_used = cpu_seconds_used.map(|(daemon, cpu_seconds_before)| {
        (*daemon, cpu_seconds(cluster.pid(daemon)) - cpu_seconds_before)
    });
    (tasks_per_second, cpu_seconds_used.collect())
}
