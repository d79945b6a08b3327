//! Benchmarks of the state's size and speed. Prints `name value unit` lines.
//!
//! They measure:
//! - task transitions per second on one core, with and without a clone held for a snapshot
//! - the cost of cloning a state with a million jobs
//! - the memory use and snapshot size of a million jobs, and of arrays of a million tasks with
//!   different failure rates

// A benchmark reads the clock, which `core` itself may not do.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, unused_crate_dependencies)]

use std::time::Instant;
use support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::agent::{AssignmentId, Chain, ChainLink, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::state::State;
use yard_core_support as support;

const MILLION: u32 = 1_000_000;
/// The number of tasks in each chain.
const CHAIN_LEN: u32 = 250;
/// A task goes from queued through preparing and running to succeeded.
const TRANSITIONS_PER_TASK: f64 = 3.0;
const PAGE_BYTES: f64 = 4096.0;

fn main() {
    // Each memory case runs in its own process, since reuse of freed memory would distort the
    // result.
    let case = std::env::args().nth(1).filter(|argument| !argument.starts_with('-'));
    match case.as_deref() {
        Some("array_transitions") => bench_array_transitions(),
        Some("job_transitions") => bench_job_transitions(),
        Some("million_jobs") => bench_million_jobs(),
        Some("untouched") => bench_array_memory("untouched", None),
        Some("one_percent_failed") => bench_array_memory("one_percent_failed", Some(100)),
        Some("every_second_failed") => bench_array_memory("every_second_failed", Some(2)),
        Some(other) => panic!("no such case: {other}"),
        None => {
            bench_array_transitions();
            bench_job_transitions();
            for case in ["million_jobs", "untouched", "one_percent_failed", "every_second_failed"] {
                let program = std::env::current_exe().expect("the path of this program");
                let status = std::process::Command::new(program).arg(case).status();
                assert!(status.is_ok_and(|status| status.success()), "{case} failed");
            }
        }
    }
}

fn print_measurement(name: &str, value: f64, unit: &str) {
    println!("{name} {value:.3} {unit}");
}

/// Resident memory of this process in bytes.
fn resident_bytes() -> f64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: f64 = statm.split(' ').nth(1).and_then(|field| field.parse().ok()).unwrap_or(0.0);
    pages * PAGE_BYTES
}

fn cluster_with_nodes(node_count: u32) -> (TestCluster, Vec<NodeId>) {
    let mut cluster = TestCluster::new();
    cluster.should_check_invariants = false;
    let cpu_count = 64;
    let nodes = (0..node_count)
        .map(|index| cluster.join_node(&format!("n{index}"), cpu_count, &[]))
        .collect();
    (cluster, nodes)
}

/// Simulates snapshots in progress: clones the state periodically, and holds each clone until the
/// next.
#[derive(Default)]
struct SnapshotSimulator {
    /// The number of steps between clones. `None` if no clones are taken.
    interval_steps: Option<u32>,
    held_clone: Option<State>,
    step_count: u32,
}

impl SnapshotSimulator {
    fn step(&mut self, state: &State) {
        self.step_count += 1;
        if self.interval_steps.is_some_and(|interval| self.step_count % interval == 1) {
            self.held_clone = Some(state.clone());
        }
    }
}

/// Runs one chain of an array to its end. Its tasks are reported in ranges of `tasks_per_exit`,
/// with one `Exit` for each range, so 1 is the slowest case. About one in `failure_interval` exits
/// is a failure; 0 means no failures.
fn run_chain(
    cluster: &mut TestCluster,
    job: JobId,
    node: NodeId,
    first_task: u32,
    tasks_per_exit: u32,
    failure_interval: u32,
) {
    /// Knuth's multiplicative hash, which scatters the failures.
    const HASH_MULTIPLIER: u32 = 2_654_435_761;
    let tasks = TaskRange { first: first_task, len: CHAIN_LEN };
    let allocation = cluster.place(job, tasks, &[node]);
    let link = ChainLink { tasks, attempt: AttemptNumber(1) };
    cluster.report(node, allocation, ReportKind::Started(Chain(vec![link])));
    let exits = (first_task..first_task + CHAIN_LEN).step_by(tasks_per_exit as usize).map(
        |exit_first_task| {
            let has_failed = failure_interval > 0
                && exit_first_task.wrapping_mul(HASH_MULTIPLIER) % failure_interval == 0;
            let cause = ExitCause::Exited(i32::from(has_failed));
            let link = ChainLink {
                tasks: TaskRange { first: exit_first_task, len: tasks_per_exit },
                ..link
            };
            Exit { link, cause, actual_status: None, rank: None }
        },
    );
    cluster.report(node, allocation, ReportKind::Exited(exits.collect()));
    cluster.report_reaped(node, allocation);
}

/// Measures the transitions per second of array tasks.
fn bench_array_transitions() {
    for (name, tasks_per_exit, clone_interval) in [
        ("apply_array_tasks_one_by_one", 1, None),
        ("apply_array_tasks_one_by_one_clone_held", 1, Some(1_000)),
        ("apply_array_tasks_in_ranges", CHAIN_LEN, None),
    ] {
        let (mut cluster, nodes) = cluster_with_nodes(1_000);
        let job = cluster.submit(array_of(MILLION));
        let mut snapshots =
            SnapshotSimulator { interval_steps: clone_interval, ..SnapshotSimulator::default() };
        let started_at = Instant::now();
        let no_failures = 0;
        for (chain_index, first_task) in (0..MILLION).step_by(CHAIN_LEN as usize).enumerate() {
            let node = nodes[chain_index % nodes.len()];
            run_chain(&mut cluster, job, node, first_task, tasks_per_exit, no_failures);
            snapshots.step(&cluster.state);
        }
        let seconds = started_at.elapsed().as_secs_f64();
        print_measurement(
            name,
            TRANSITIONS_PER_TASK * f64::from(MILLION) / seconds,
            "transitions/s",
        );
    }
}

/// Measures the transitions per second of separate jobs. For each batch of jobs, one plan places
/// them on a node, and one command reports that they started, exited and were reaped.
fn bench_job_transitions() {
    for (name, batch_len, clone_interval) in [
        ("apply_separate_jobs_one_by_one", 1, None),
        ("apply_separate_jobs_in_batches", 64, None),
        ("apply_separate_jobs_in_batches_clone_held", 64, Some(50)),
    ] {
        let (mut cluster, nodes) = cluster_with_nodes(1_000);
        let job_count = 200_000;
        let jobs: Vec<_> = (0..job_count).map(|_| cluster.submit(single_task_job())).collect();
        let mut snapshots =
            SnapshotSimulator { interval_steps: clone_interval, ..SnapshotSimulator::default() };
        let started_at = Instant::now();
        let mut command_count = 0;
        for (batch_index, jobs) in jobs.chunks(batch_len).enumerate() {
            run_batch(&mut cluster, jobs, nodes[batch_index % nodes.len()]);
            // One plan and one report.
            command_count += 2;
            snapshots.step(&cluster.state);
        }
        let seconds = started_at.elapsed().as_secs_f64();
        print_measurement(
            name,
            TRANSITIONS_PER_TASK * f64::from(job_count) / seconds,
            "transitions/s",
        );
        print_measurement(
            &format!("{name}_commands"),
            f64::from(command_count) / seconds,
            "commands/s",
        );
    }
}

/// Places jobs on one node, and reports their start, exit and reaping in one command.
fn run_batch(cluster: &mut TestCluster, jobs: &[JobId], node: NodeId) {
    let first_allocation = cluster.state.allocations.next_id().0;
    let assignment_choice = AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE };
    let placement = |job: &JobId| Placement {
        job: *job,
        tasks: vec![TaskRange::one(0)],
        assignments: vec![assignment_choice],
    };
    let plan = Plan { placements: jobs.iter().map(placement).collect(), ..Plan::default() };
    cluster.apply_ok(Actor::Leader, Command::Plan(plan));
    let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(0), actual_status: None, rank: None };
    let mut reports = Vec::with_capacity(3 * jobs.len());
    for allocation in (first_allocation..).take(jobs.len()) {
        let assignment = AssignmentId { allocation: AllocationId(allocation), group_index: 0 };
        for kind in [
            ReportKind::Started(Chain(vec![link])),
            ReportKind::Exited(vec![exit]),
            ReportKind::Reaped,
        ] {
            reports.push(Report { sequence: cluster.next_report_sequence(node), assignment, kind });
        }
    }
    cluster.apply_ok(Actor::Node(node), Command::Report(NodeReportBatch { node, reports }));
}

fn bench_million_jobs() {
    let baseline_bytes = resident_bytes();
    let (mut cluster, _) = cluster_with_nodes(10);
    // By default, a user may have far fewer unfinished jobs.
    let quota = QuotaLimits {
        jobs: Some(2 * u64::from(MILLION)),
        job_bytes: Some(16 << 30),
        ..QuotaLimits::default()
    };
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Owner(cluster.admin), Some(quota));
    cluster.apply_ok(cluster.admin_actor(), Command::Config(set_quota));
    let started_at = Instant::now();
    for seed in 0..MILLION {
        let mut job = single_task_job();
        job.name = format!("job-{seed}").into();
        let request_id = cluster.next_request_id();
        let mut submission = cluster.submission(job);
        submission.spec = format!(
            "{{\"name\":\"job-{seed}\",\"command\":\"python3 train.py --seed {seed}\",\
             \"time_limit\":\"2h\"}}"
        )
        .into();
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        let reply = cluster.apply(cluster.admin_actor(), Some(request_id), command).reply;
        assert!(reply.is_ok(), "job {seed} was rejected: {reply:?}");
    }
    print_measurement(
        "submit_separate_jobs",
        f64::from(MILLION) / started_at.elapsed().as_secs_f64(),
        "jobs/s",
    );
    // Drop the result of the last command, so that only the state is measured.
    cluster.last_result = None;
    print_measurement(
        "memory_million_jobs",
        (resident_bytes() - baseline_bytes) / f64::from(1 << 20),
        "MiB",
    );
    let started_at = Instant::now();
    let clone_count = 1_000;
    let clones: Vec<_> = (0..clone_count).map(|_| cluster.state.clone()).collect();
    print_measurement(
        "clone_million_jobs",
        started_at.elapsed().as_secs_f64() * 1e3 / f64::from(clone_count),
        "ms",
    );
    drop(clones);
    let held_clone = cluster.state.clone();
    let started_at = Instant::now();
    cluster.submit(single_task_job());
    print_measurement("first_submit_after_clone", started_at.elapsed().as_secs_f64() * 1e3, "ms");
    drop(held_clone);
    bench_snapshot("million_jobs", &cluster.state);
}

fn bench_snapshot(name: &str, state: &State) {
    let started_at = Instant::now();
    let bytes = state.to_bytes();
    let seconds = started_at.elapsed().as_secs_f64();
    print_measurement(&format!("snapshot_{name}"), bytes.len() as f64 / f64::from(1 << 20), "MiB");
    print_measurement(&format!("snapshot_{name}_write"), seconds * 1e3, "ms");
    let started_at = Instant::now();
    let decoded_job_count = State::from_bytes(&bytes).map(|state| state.jobs.len());
    assert_eq!(decoded_job_count.ok(), Some(state.jobs.len()));
    print_measurement(
        &format!("snapshot_{name}_read"),
        started_at.elapsed().as_secs_f64() * 1e3,
        "ms",
    );
}

/// Measures an array of a million tasks. About one in `failure_interval` tasks has failed, and the
/// others have succeeded. With `None`, no task has run.
fn bench_array_memory(name: &str, failure_interval: Option<u32>) {
    let (mut cluster, nodes) = cluster_with_nodes(100);
    let baseline_bytes = resident_bytes();
    let job = cluster.submit(array_of(MILLION));
    if let Some(failure_interval) = failure_interval {
        let tasks_per_exit = 1;
        for (chain_index, first_task) in (0..MILLION).step_by(CHAIN_LEN as usize).enumerate() {
            let node = nodes[chain_index % nodes.len()];
            run_chain(&mut cluster, job, node, first_task, tasks_per_exit, failure_interval);
        }
    }
    // Drop the result of the last command, so that only the state is measured.
    cluster.last_result = None;
    let range_count = cluster.state.jobs[job].tasks.range_count();
    print_measurement(
        &format!("memory_array_{name}"),
        (resident_bytes() - baseline_bytes) / f64::from(1 << 20),
        "MiB",
    );
    // The output calls a range of tasks with the same status a "run".
    print_measurement(&format!("runs_array_{name}"), range_count as f64, "runs");
    bench_snapshot(&format!("array_{name}"), &cluster.state);
}
