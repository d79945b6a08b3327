//! The latency of a single job on an idle one-node cluster: from its submit until it is
//! acknowledged, until its first instruction runs, and until the client knows of its exit. The
//! baselines are the machine's times for a flush, a process start and a loopback call.
//!
//! In the first series, each job is submitted as soon as the previous one's exit is known, so it
//! overlaps that job's cleanup. The second series pauses between jobs, which lets the CPUs enter
//! sleep states. A third series counts flushes. The benchmark also times a few `yard` commands.

use crate::flush_counter::FlushTracer;
use crate::harness::{BenchCluster, is_finished, print_percentiles, submit_request};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use yard_client::{Client, Watch, WatchItem};
use yard_proto::v1;
use yard_proto::v1::event::What;

/// The number of samples in each measurement.
const SAMPLE_COUNT: usize = 200;
/// Keeps the cleanup of one job from being attributed to the next.
const PAUSE_BETWEEN_JOBS: Duration = Duration::from_millis(50);
/// The number of jobs whose flushes are counted.
const TRACED_JOB_COUNT: usize = 50;
/// The subcommand of this benchmark program that runs [`write_start_time`].
const WRITE_START_TIME_COMMAND: &str = "stamp";

/// The program of each job: writes the time at which its `main` started to a file in `directory`.
pub(crate) fn write_start_time(start_time: Duration, directory: &Path) {
    let job_id = std::env::var_os("YARD_JOB_ID").unwrap_or("none".into());
    std::fs::write(directory.join(job_id), start_time.as_nanos().to_string())
        .expect("the file can be written");
}

/// The CLI commands that are timed from start to exit, each with its measurement's name.
const COMMANDS: &[(&str, &[&str])] = &[
    ("command_version", &["--version"]),
    ("command_ls", &["ls"]),
    ("command_submit_wait", &["submit", "--wait", "--", "true"]),
];

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let cluster = BenchCluster::start(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime can be created").block_on(measure(&cluster));
}

/// The time since the Unix epoch, which is comparable between processes.
pub(crate) fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970")
}

/// The wall times of one job's milestones.
struct JobTimeline {
    submitted_at: Duration,
    acked_at: Duration,
    first_instruction_at: Duration,
    exit_known_at: Duration,
}

async fn measure(cluster: &BenchCluster) {
    let client = cluster.client();
    let mut event_watch = client.events(v1::EventsRequest::default());
    let scratch_dir = cluster.scratch_dir();
    // Warm-up: the first jobs pay for cold caches and for opening the watch.
    for _ in 0..5 {
        run_job(&client, &mut event_watch, &scratch_dir).await;
    }
    for (name, pause) in [("submit", Duration::ZERO), ("after_a_pause_submit", PAUSE_BETWEEN_JOBS)]
    {
        let mut timelines = Vec::new();
        for _ in 0..SAMPLE_COUNT {
            tokio::time::sleep(pause).await;
            timelines.push(run_job(&client, &mut event_watch, &scratch_dir).await);
        }
        let since_submit = |milestone: fn(&JobTimeline) -> Duration| -> Vec<Duration> {
            timelines
                .iter()
                .map(|timeline| milestone(timeline).saturating_sub(timeline.submitted_at))
                .collect()
        };
        print_percentiles(
            &format!("{name}_to_acknowledged"),
            &since_submit(|timeline| timeline.acked_at),
        );
        print_percentiles(
            &format!("{name}_to_first_instruction"),
            &since_submit(|timeline| timeline.first_instruction_at),
        );
        print_percentiles(
            &format!("{name}_to_exit_known"),
            &since_submit(|timeline| timeline.exit_known_at),
        );
    }
    print_percentiles("machine_flush", &time_disk_flushes(&cluster.dev_dir()));
    print_percentiles("machine_process", &time_process_runs(&scratch_dir));
    print_percentiles("machine_call", &time_status_calls(&client).await);
    for (name, args) in COMMANDS {
        print_percentiles(name, &time_cli_runs(cluster, args));
    }
    match count_flushes_per_job(cluster, &client, &mut event_watch, &scratch_dir).await {
        Ok((flushes_before_start, flushes_before_exit)) => {
            println!("flushes_before_first_instruction {flushes_before_start:.2} per_job");
            println!("flushes_before_exit_known {flushes_before_exit:.2} per_job");
        }
        Err(error) => println!("# flushes are not counted: {error}"),
    }
}

/// Runs one job, and returns the times of its milestones.
async fn run_job(client: &Client, event_watch: &mut Watch, scratch_dir: &Path) -> JobTimeline {
    let this_program = std::env::current_exe().expect("this program has a path");
    let directory = scratch_dir.display();
    let spec = format!(
        r#"{{"command":["{}","{WRITE_START_TIME_COMMAND}","{directory}"]}}"#,
        this_program.display()
    );
    let submitted_at = wall_time();
    let response =
        client.submit(submit_request(spec, scratch_dir)).await.expect("the job is accepted");
    let acked_at = wall_time();
    let state = loop {
        let item = event_watch.next().await.expect("the cluster responds");
        let Some(WatchItem::Event(v1::Event { what: Some(What::Job(job_event)), .. })) = item
        else {
            continue;
        };
        if job_event.job_id == response.job_id && is_finished(job_event.state) {
            break job_event.state;
        }
    };
    let exit_known_at = wall_time();
    assert_eq!(state, i32::from(v1::JobState::Succeeded), "job {}", response.job_id);
    let start_time_text = std::fs::read_to_string(scratch_dir.join(response.job_id.to_string()));
    let start_nanos =
        start_time_text.expect("the job wrote its start time").parse().expect("a number");
    JobTimeline {
        submitted_at,
        acked_at,
        first_instruction_at: Duration::from_nanos(start_nanos),
        exit_known_at,
    }
}

/// Times short appends to a file, each followed by a flush.
pub(crate) fn time_disk_flushes(directory: &Path) -> Vec<Duration> {
    let mut file = std::fs::File::create(directory.join("flush")).expect("the disk has free space");
    let time_flush = |_| {
        let started_at = Instant::now();
        file.write_all(&[1; 512]).expect("the disk has free space");
        file.sync_data().expect("the disk works");
        started_at.elapsed()
    };
    (0..SAMPLE_COUNT).map(time_flush).collect()
}

/// Times runs of the jobs' program without a cluster.
fn time_process_runs(scratch_dir: &Path) -> Vec<Duration> {
    let this_program = std::env::current_exe().expect("this program has a path");
    let time_run = |_| {
        let started_at = Instant::now();
        let status =
            Command::new(&this_program).arg(WRITE_START_TIME_COMMAND).arg(scratch_dir).status();
        assert!(status.expect("the process starts").success());
        started_at.elapsed()
    };
    (0..SAMPLE_COUNT).map(time_run).collect()
}

/// Times runs of `yard` with `args`.
pub(crate) fn time_cli_runs(cluster: &BenchCluster, args: &[&str]) -> Vec<Duration> {
    let time_run = |_| {
        let started_at = Instant::now();
        let output = cluster.command(args).output().expect("the process starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        started_at.elapsed()
    };
    (0..SAMPLE_COUNT).map(time_run).collect()
}

/// Times a read-only RPC.
async fn time_status_calls(client: &Client) -> Vec<Duration> {
    let mut latencies = Vec::new();
    for _ in 0..SAMPLE_COUNT {
        let started_at = Instant::now();
        client.status(v1::StatusRequest::default()).await.expect("the cluster responds");
        latencies.push(started_at.elapsed());
    }
    latencies
}

/// The mean number of flushes per job: before its first instruction, and before its exit is known.
async fn count_flushes_per_job(
    cluster: &BenchCluster,
    client: &Client,
    event_watch: &mut Watch,
    scratch_dir: &Path,
) -> std::io::Result<(f64, f64)> {
    let tracer = FlushTracer::start(&[cluster.pid("coordinator"), cluster.pid("n1")])?;
    let mut timelines = Vec::new();
    for _ in 0..TRACED_JOB_COUNT {
        timelines.push(run_job(client, event_watch, scratch_dir).await);
        tokio::time::sleep(PAUSE_BETWEEN_JOBS).await;
    }
    let flush_times = tracer.into_flush_times()?;
    let mean_flushes_until = |milestone: fn(&JobTimeline) -> Duration| {
        let count_flushes = |timeline: &JobTimeline| {
            let period = timeline.submitted_at..=milestone(timeline);
            flush_times.iter().filter(|flushed_at| period.contains(*flushed_at)).count()
        };
        timelines.iter().map(count_flushes).sum::<usize>() as f64 / timelines.len() as f64
    };
    Ok((
        mean_flushes_until(|timeline| timeline.first_instruction_at),
        mean_flushes_until(|timeline| timeline.exit_known_at),
    ))
}
