//! The robustness and the resource use of one node's agent.
//!
//! - The startup time of a shim.
//! - The agent is killed 100 times while ranks start, run and exit. The benchmark counts the ranks
//!   that die, do not start exactly once, have a wrongly reported exit status, or have a gap in
//!   their logs. A second run also replaces the `yard` binary after each kill.
//! - The time until all ranks of one job run, and the memory of the agent and the shim, with 500
//!   and 1,000 ranks.
//! - The agent's CPU and memory use while 100 jobs sleep.
//! - The throughput of an array of no-op tasks, relative to the machine's best rate of starting and
//!   reaping processes.

use crate::harness::{
    BenchCluster, cpu_seconds, is_finished, list_jobs, resident_kib, submit_request,
};
use crate::throughput::{measure_array, measure_best_process_rate};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use yard_client::Client;
use yard_proto::v1;

/// How many times the agent is killed.
const KILL_COUNT: u64 = 100;
/// The number of ranks that run throughout all the kills.
const LONG_RUNNING_RANK_COUNT: u64 = 10;
/// How long the idle agent's CPU use is measured.
const IDLE_PERIOD: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const ARRAY_TASK_COUNT: u32 = 100_000;
/// The ways in which ranks exit: the shell command, and the expected kind and code or signal.
const EXIT_CASES: [(&str, v1::ExitKind, i64); 5] = [
    ("exit 0", v1::ExitKind::Exited, 0),
    ("exit 1", v1::ExitKind::Exited, 1),
    ("exit 255", v1::ExitKind::Exited, 255),
    ("kill -SEGV $$", v1::ExitKind::Signaled, 11),
    ("kill -KILL $$", v1::ExitKind::Signaled, 9),
];

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime can be created");
    measure_shim_start();
    for (prefix, should_replace_binary) in [("agent_kills", false), ("agent_replaced", true)] {
        runtime.block_on(measure_agent_kills(prefix, should_replace_binary));
    }
    runtime.block_on(measure_many_ranks(500));
    runtime.block_on(measure_many_ranks(1_000));
    runtime.block_on(measure_idle_jobs());
    let best_process_rate = measure_best_process_rate();
    let cluster = BenchCluster::start(1);
    let (tasks_per_second, _cpu_seconds) =
        runtime.block_on(measure_array(&cluster, ARRAY_TASK_COUNT));
    println!("array_tasks {tasks_per_second:.0} per_second");
    println!(
        "array_relative_rate {:.1} percent_of_machine_processes",
        100.0 * tasks_per_second / best_process_rate
    );
}

/// Times the startup of a standby shim. Its socket to the agent is closed, so it exits as soon as
/// it is ready.
fn measure_shim_start() {
    const RUN_COUNT: u32 = 20;
    let yard = std::env::var_os("YARD_BIN").expect("YARD_BIN names the program to measure");
    let started_at = Instant::now();
    for _ in 0..RUN_COUNT {
        let (agent_socket, shim_socket) =
            std::os::unix::net::UnixStream::pair().expect("a socket pair can be created");
        drop(agent_socket);
        let stdin = Stdio::from(std::os::fd::OwnedFd::from(shim_socket));
        let status = Command::new(&yard).arg("shim").stdin(stdin).stderr(Stdio::null()).status();
        status.expect("the program can be run");
    }
    println!(
        "shim_start {:.2} ms",
        started_at.elapsed().as_secs_f64() * 1e3 / f64::from(RUN_COUNT)
    );
}

/// A request for a job that runs a shell command with minimal resources.
fn shell_job_request(command: &str, rank_count: usize, directory: &Path) -> v1::SubmitRequest {
    let command = serde_json::to_string(command).expect("a string can be serialized");
    let memory_mib = 64 + 4 * rank_count;
    let resources = format!(r#"{{"cpus":0.001,"memory":"{memory_mib}MiB"}}"#);
    let spec =
        format!(r#"{{"command":{command},"ranks_per_node":{rank_count},"resources":{resources}}}"#);
    submit_request(spec, directory)
}

async fn submit_job(client: &Client, request: v1::SubmitRequest) -> u64 {
    client.submit(request).await.expect("the job is accepted").job_id
}

/// The lines of a file, or none if the file does not exist yet.
fn read_lines(path: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().map(String::from).collect()
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all jobs have finished, and returns them by id.
async fn await_all_finished(client: &Client) -> BTreeMap<u64, v1::Job> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let current_jobs = list_jobs(client).await;
        if current_jobs.iter().all(|job| is_finished(job.state)) {
            return current_jobs.into_iter().map(|job| (job.id, job)).collect();
        }
        assert!(Instant::now() < deadline, "some jobs did not finish");
        sleep(POLL_INTERVAL).await;
    }
}

/// A submitted job and its expected outcome.
struct TrackedJob {
    job_id: u64,
    /// The rank appends its pid to this file each time it starts.
    pid_file: PathBuf,
    /// The kind of exit, and the exit code or signal number.
    expected_exit: (v1::ExitKind, i64),
}

/// Repeatedly kills and restarts the agent, and submits a job after each restart. The names of the
/// printed results start with `prefix`.
async fn measure_agent_kills(prefix: &str, should_replace_binary: bool) {
    let cluster = BenchCluster::start(1);
    let client = cluster.client();
    let directory = cluster.scratch_dir();
    let gate_file = directory.join("gate");
    let mut tracked_jobs = Vec::new();
    for job_index in 0..KILL_COUNT + LONG_RUNNING_RANK_COUNT {
        if job_index >= LONG_RUNNING_RANK_COUNT {
            // The delay grows with each kill, so that the kills hit every phase of the previous
            // job, from its start to its exit.
            sleep(Duration::from_micros((job_index - LONG_RUNNING_RANK_COUNT) * 400)).await;
            cluster.signal(cluster.pid("n1"), "KILL");
            let agent_pid = cluster.pid("n1");
            wait_until("the agent is dead", || {
                !Path::new(&format!("/proc/{agent_pid}/exe")).exists()
            })
            .await;
            if should_replace_binary {
                cluster.replace_program();
            }
            cluster.start_stopped_daemons();
        }
        let (exit_command, kind, code) = EXIT_CASES[job_index as usize % EXIT_CASES.len()];
        let pid_file = directory.join(format!("pids.{job_index}"));
        // The long-running ranks print a counter until the gate file exists. The others exit
        // immediately.
        let wait_loop = format!(
            "i=0; while [ ! -e {} ]; do echo $i; i=$((i+1)); sleep 0.01; done;",
            gate_file.display()
        );
        let wait_loop = if job_index < LONG_RUNNING_RANK_COUNT { wait_loop.as_str() } else { "" };
        let command = format!("echo $$ >>{}; {wait_loop} {exit_command}", pid_file.display());
        let job_id = submit_job(&client, shell_job_request(&command, 1, &directory)).await;
        if job_index < LONG_RUNNING_RANK_COUNT {
            wait_until("the rank runs", || read_lines(&pid_file).len() == 1).await;
        }
        tracked_jobs.push(TrackedJob { job_id, pid_file, expected_exit: (kind, code) });
    }
    let first_pid =
        |tracked: &TrackedJob| read_lines(&tracked.pid_file).first().cloned().unwrap_or_default();
    let is_alive =
        |tracked: &&TrackedJob| Path::new(&format!("/proc/{}", first_pid(tracked))).exists();
    let survivor_count =
        tracked_jobs.iter().take(LONG_RUNNING_RANK_COUNT as usize).filter(is_alive).count();
    std::fs::write(&gate_file, "").expect("the disk has free space");
    let finished_jobs = await_all_finished(&client).await;
    let not_started_once_count =
        tracked_jobs.iter().filter(|tracked| read_lines(&tracked.pid_file).len() != 1).count();
    let has_expected_exit = |tracked: &&TrackedJob| {
        let cause = finished_jobs[&tracked.job_id].cause.unwrap_or_default();
        let (kind, number) = tracked.expected_exit;
        (cause.kind, cause.number) == (kind.into(), number)
    };
    let wrong_exit_count =
        tracked_jobs.len() - tracked_jobs.iter().filter(has_expected_exit).count();
    let jobs_with_log_gaps =
        tracked_jobs.iter().take(LONG_RUNNING_RANK_COUNT as usize).filter(|tracked| {
            // This is the stdout of task 0, attempt 1, rank 0.
            let log_file = cluster.dev_dir().join(format!("n1/logs/{}/0.1/0.out", tracked.job_id));
            let log_lines = read_lines(&log_file);
            log_lines.is_empty()
                || log_lines.iter().enumerate().any(|(index, line)| *line != index.to_string())
        });
    println!("{prefix} {KILL_COUNT} times");
    println!(
        "{prefix}_dead_ranks {} of_{LONG_RUNNING_RANK_COUNT}",
        LONG_RUNNING_RANK_COUNT as usize - survivor_count
    );
    println!("{prefix}_not_started_once {not_started_once_count} of_{}", tracked_jobs.len());
    println!("{prefix}_wrong_exits {wrong_exit_count} of_{}", tracked_jobs.len());
    println!("{prefix}_logs_with_gaps {} of_{LONG_RUNNING_RANK_COUNT}", jobs_with_log_gaps.count());
}

/// Runs one job with `rank_count` ranks. Prints the time until all run, and the memory use at that
/// point.
async fn measure_many_ranks(rank_count: usize) {
    let cluster = BenchCluster::start(1);
    let client = cluster.client();
    let directory = cluster.scratch_dir();
    let started_at = Instant::now();
    let command = r#"echo >"$YARD_JOB_TEMP/$YARD_RANK"; exec sleep 1000"#;
    let job_id = submit_job(&client, shell_job_request(command, rank_count, &directory)).await;
    let job_dir = cluster.dev_dir().join(format!("n1/jobs/{job_id}"));
    let all_ranks_run = || {
        let attempt_dir = std::fs::read_dir(&job_dir).into_iter().flatten().flatten().next();
        let entries = attempt_dir.and_then(|entry| std::fs::read_dir(entry.path()).ok());
        // Each rank creates one file. The directory has one entry in addition to these, the job's
        // `$TMPDIR`.
        entries.into_iter().flatten().count() > rank_count
    };
    wait_until("all ranks run", all_ranks_run).await;
    println!("ranks_{rank_count}_started {:.0} ms", started_at.elapsed().as_secs_f64() * 1e3);
    print_memory(&cluster, &format!("ranks_{rank_count}"));
}

/// Prints the agent's resident memory, and the mean private memory of its shims.
fn print_memory(cluster: &BenchCluster, prefix: &str) {
    let agent_pid = cluster.pid("n1");
    println!("{prefix}_memory_agent {:.1} MiB", resident_kib(agent_pid) as f64 / 1024.0);
    let private_kib_per_shim: Vec<u64> =
        shim_pids(agent_pid).into_iter().filter_map(private_kib).collect();
    let mean_kib =
        private_kib_per_shim.iter().sum::<u64>() as f64 / private_kib_per_shim.len().max(1) as f64;
    println!("{prefix}_memory_of_a_shim {:.2} MiB", mean_kib / 1024.0);
}

fn shim_pids(agent_pid: u32) -> Vec<u32> {
    let threads =
        std::fs::read_dir(format!("/proc/{agent_pid}/task")).into_iter().flatten().flatten();
    let child_lists =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
    let child_lists: Vec<String> = child_lists.collect();
    child_lists
        .iter()
        .flat_map(|list| list.split_whitespace())
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

/// The memory that a process shares with no other process, in KiB.
fn private_kib(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let field_kib = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    Some(field_kib("Private_Clean:")? + field_kib("Private_Dirty:")?)
}

/// Prints the agent's CPU and memory use while 100 jobs sleep.
async fn measure_idle_jobs() {
    const JOB_COUNT: usize = 100;
    let cluster = BenchCluster::start(1);
    let client = cluster.client();
    let directory = cluster.scratch_dir();
    for _ in 0..JOB_COUNT {
        submit_job(&client, shell_job_request("exec sleep 1000", 1, &directory)).await;
    }
    let running_state: i32 = v1::JobState::Running.into();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while list_jobs(&client).await.iter().filter(|job| job.state == running_state).count()
        < JOB_COUNT
    {
        assert!(Instant::now() < deadline, "not all jobs are running");
        sleep(POLL_INTERVAL).await;
    }
    let agent_pid = cluster.pid("n1");
    let cpu_seconds_before = cpu_seconds(agent_pid);
    sleep(IDLE_PERIOD).await;
    let cpu_percent =
        100.0 * (cpu_seconds(agent_pid) - cpu_seconds_before) / IDLE_PERIOD.as_secs_f64();
    println!("jobs_{JOB_COUNT}_idle_cpu_agent {cpu_percent:.2} percent_of_a_core");
    print_memory(&cluster, &format!("jobs_{JOB_COUNT}"));
}
