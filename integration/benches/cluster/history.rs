//! `yard ls --all` and `yard usage` over a generated year of 1,000,000 jobs.

use crate::harness::{self, BenchCluster};
use std::time::{Duration, Instant};
use yard_coordinator_history::{DAY_MS, Database, Quotas, jobs};
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{HistoryRecord, JobRecord, UsageLine, UsageRecord};
use yard_proto::v1;

const JOB_COUNT: u64 = 1_000_000;
const JOBS_PER_TRANSACTION: u64 = 10_000;

/// Each measurement's name and command line. The first command does not read the history, so it
/// shows the cost of starting `yard` and connecting.
const COMMANDS: [(&str, &str); 11] = [
    ("ls_without_history", "ls"),
    ("ls_all", "ls --all -a"),
    ("ls_owner", "ls --all --owner u7"),
    ("ls_owner_state", "ls --all --owner u7 --state failed"),
    ("ls_label", "ls --all -a --label model=m3"),
    ("ls_experiment", "ls --all -a --experiment e77"),
    ("ls_period", "ls -a --since 300d --until 290d"),
    ("ls_no_match", "ls --all --owner u7 --label model=m3 --state cancelled"),
    ("usage_owner", "usage --since 366d --by owner"),
    ("usage_pool", "usage --since 366d --by pool"),
    ("usage_experiment", "usage --since 366d --by experiment"),
];

pub(crate) fn run() {
    let cluster = BenchCluster::start(1);
    cluster.yard(&["dev", "stop"]);
    let directory = cluster.dev_dir().join("coordinator/history");
    let database_id = 1;
    let database = Database::open(Some(&directory), database_id, Quotas::default())
        .expect("the database opens");
    let started_at = Instant::now();
    let now_wall_ms = yard_sdk::now_wall_ms();
    for first_id in (0..JOB_COUNT).step_by(JOBS_PER_TRANSACTION as usize) {
        let batch: Vec<_> = (first_id..first_id + JOBS_PER_TRANSACTION)
            .flat_map(|id| job_and_usage_records(id, now_wall_ms))
            .collect();
        database.write(|db| db.put(&batch)).expect("the disk has space");
    }
    println!("insert {:.0} jobs/s", harness::rate_since(JOB_COUNT as usize, started_at));
    println!(
        "database {} MiB",
        database.read(|db| db.used_bytes()).expect("the database is open") >> 20
    );
    drop(database);
    cluster.start_stopped_daemons();
    for (name, command_line) in COMMANDS {
        let limit_flag = command_line.starts_with("ls").then_some("--limit=100");
        let arguments: Vec<&str> = command_line.split(' ').chain(limit_flag).collect();
        println!("{name}_rows {} rows", cluster.yard(&arguments).lines().count() - 1);
        let time_command = |_| {
            let started_at = Instant::now();
            cluster.yard(&arguments);
            started_at.elapsed()
        };
        harness::print_percentiles(name, &(0..20).map(time_command).collect::<Vec<Duration>>());
    }
    println!("coordinator_memory {} MiB", harness::resident_kib(cluster.pid("coordinator")) >> 10);
}

/// The job record and the usage record of one generated job. The jobs are spread over 199 owners, 3
/// GPU models, 5 pools, 23 values of the label `model`, and 10,000 experiments.
fn job_and_usage_records(id: u64, now_wall_ms: u64) -> [HistoryRecord; 2] {
    let ended_wall_ms = now_wall_ms - (JOB_COUNT - id) * 365 * DAY_MS / JOB_COUNT;
    let workspace_id_and_name = String::from("0/default");
    let owner = format!("u{}", id % 199);
    let queue = String::from("default");
    let experiment = format!("e{}", id / 100);
    let job = v1::Job {
        id,
        name: format!("train-{}", id % 1_000),
        owner: owner.clone(),
        queue: queue.clone(),
        experiment: experiment.clone(),
        state: if id.is_multiple_of(10) { v1::JobState::Failed } else { v1::JobState::Succeeded }
            .into(),
        ended: Some(v1::Stamp { cluster_ms: 0, wall_ms: ended_wall_ms }),
        ..Default::default()
    };
    let spec = format!("{{\"command\":\"{}\"}}", "x".repeat(500));
    let job_record = JobRecord {
        scope: workspace_id_and_name.clone(),
        details: Some(v1::GetJobResponse { job: Some(job), spec, ..Default::default() }.into()),
        labels: vec![format!("model=m{}", id % 23)],
        ..Default::default()
    };
    let usage_line = UsageLine {
        day: (ended_wall_ms / DAY_MS) as u32,
        pool: format!("p{}", id % 5),
        gpu_model: format!("g{}", id % 3),
        amounts: Some(v1::UsageAmounts { gpu_hours: 1.5, cpu_hours: 12.0, ..Default::default() }),
        start_ms: (ended_wall_ms % DAY_MS) as u32,
        duration_ms: 1,
        ..Default::default()
    };
    let usage = Some(Payload::Usage(UsageRecord {
        scope: workspace_id_and_name,
        owner,
        queue,
        experiment,
        lines: vec![usage_line],
    }));
    [
        jobs::finished_job_record(job_record),
        HistoryRecord { key: format!("usage/{id}"), payload: usage, ..Default::default() },
    ]
}
