//! Runs the main benchmarks on an old and a new `yard` binary. The two alternate, so that noise on
//! the machine affects both equally.

use crate::harness::{BenchCluster, new_runtime, p50_and_p99_ms, rate_since};
use crate::{latency, throughput};
use std::path::Path;
use std::time::Instant;

/// How many times each of the two binaries is measured.
const ROUNDS: usize = 3;
/// The number of uploaded files in `array_tasks_500_files`.
const CODE_FILE_COUNT: usize = 500;
/// The name and unit of each measurement, in the order in which `measure` returns them.
const MEASUREMENTS: [(&str, &str); 5] = [
    ("array_tasks", "per_second"),
    ("array_tasks_500_files", "per_second"),
    ("command_submit_wait", "ms"),
    ("command_submits", "per_second"),
    ("durable_submits_64_clients", "per_second"),
];

/// Runs the benchmark. `programs` holds the old binary, and then the new one.
pub(crate) fn run(programs: [&Path; 2]) {
    // This prints the machine's own rate of process starts, as a baseline.
    throughput::measure_best_process_rate();
    let results_by_round = [(); ROUNDS].map(|()| programs.map(measure));
    for (index, (name, unit)) in MEASUREMENTS.into_iter().enumerate() {
        let median_over_rounds = |value_of_round: fn(f64, f64) -> f64| {
            let mut values =
                results_by_round.map(|[old, new]| value_of_round(old[index], new[index]));
            values.sort_by(f64::total_cmp);
            values[ROUNDS / 2]
        };
        println!("{name}_old {:.1} {unit}", median_over_rounds(|old, _| old));
        println!("{name}_new {:.1} {unit}", median_over_rounds(|_, new| new));
        println!("{name}_ratio {:.2} new_per_old", median_over_rounds(|old, new| new / old));
    }
}

fn measure(program: &Path) -> [f64; MEASUREMENTS.len()] {
    let node_count = 1;
    let coordinator_count = 1;
    let cluster = BenchCluster::start_with_program(program.into(), node_count, coordinator_count);
    let runtime = new_runtime();
    let (submit_wait_ms, _p99_ms) =
        p50_and_p99_ms(&latency::time_cli_runs(&cluster, &["submit", "--wait", "--", "true"]));
    let task_count = 10_000;
    let (tasks_per_second, _cpu_seconds) =
        runtime.block_on(throughput::measure_array(&cluster, task_count));
    let tasks_with_code_per_second = measure_array_with_code(&cluster, task_count as usize);
    let started_at = Instant::now();
    let command_count = latency::time_cli_runs(&cluster, &["submit", "--", "true"]).len();
    let commands_per_second = rate_since(command_count, started_at);
    let client_count = 64;
    let submits_per_second =
        runtime.block_on(throughput::measure_submit_rate(&cluster, client_count));
    [
        tasks_per_second,
        tasks_with_code_per_second,
        submit_wait_ms,
        commands_per_second,
        submits_per_second,
    ]
}

/// The tasks per second of an array whose no-op tasks run in uploaded code.
fn measure_array_with_code(cluster: &BenchCluster, task_count: usize) -> f64 {
    let code_dir = cluster.scratch_dir().join("code");
    for index in 0..CODE_FILE_COUNT {
        let directory = code_dir.join(format!("package{}", index % 20));
        std::fs::create_dir_all(&directory).expect("the disk has free space");
        std::fs::write(directory.join(format!("module{index}.py")), format!("VALUE = {index}\n"))
            .expect("the disk has free space");
    }
    let code_arg = code_dir.display().to_string();
    let run_array = |indices: &str| {
        cluster.yard(&["submit", "--wait", "--code", &code_arg, "--array", indices, "--", "true"])
    };
    // The first job uploads the code.
    run_array("0");
    let started_at = Instant::now();
    run_array(&format!("0-{}", task_count - 1));
    rate_since(task_count, started_at)
}
