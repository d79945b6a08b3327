//! The cost of uploading a code directory of 2,000 files and 50 MB, from `yard run` to the exit of
//! a no-op job, compared with a local `rsync` of the same files. Also times jobs that need Python
//! packages or a cached input: the first job, which fills the node's cache, and later ones.
//!
//! Prints one measurement per line: `name value unit`.

use crate::harness::BenchCluster;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

const FILE_COUNT: usize = 2_000;
const FILE_BYTES: usize = 25_000;
/// The `requirements.txt` of a typical small numerical job.
const REQUIREMENTS: &str = "numpy==2.4.6\npandas==3.1.2\n";
/// A line that is added to it later.
const ADDED_REQUIREMENT: &str = "tqdm==4.67.1\n";
/// The size of the input that the node caches.
const INPUT_BYTES: usize = 1_000_000_000;
/// How many times a repeated measurement runs. The median is reported.
const ROUNDS: usize = 5;

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    let node_count = 1;
    let coordinator_count = 3;
    let cluster = BenchCluster::start_with_coordinators(node_count, coordinator_count);
    let code_dir = cluster.scratch_dir().join("code");
    write_random_files(&code_dir);
    let code_arg = code_dir.display().to_string();
    let run_args = ["run", "--code", &code_arg, "--", "true"];
    print_ms("run_first", time_ms(|| drop(cluster.yard(&run_args))));
    // The client always rereads files that were modified in the last two seconds, so let them age.
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.yard(&run_args);
    print_ms("run_unchanged", median_time_ms(|_| drop(cluster.yard(&run_args))));
    let run_after_change = |round: usize| {
        std::fs::write(code_dir.join("d1/f1"), format!("round {round}"))
            .expect("the disk has free space");
        cluster.yard(&run_args);
    };
    print_ms("run_one_changed", median_time_ms(run_after_change));
    print_ms("run_without_code", median_time_ms(|_| drop(cluster.yard(&["run", "--", "true"]))));
    let rsync_target = cluster.scratch_dir().join("copy").display().to_string();
    let rsync = || {
        let rsync_args = ["-a", &format!("{code_arg}/"), &rsync_target];
        let status = Command::new("rsync").args(rsync_args).status();
        assert!(status.is_ok_and(|status| status.success()), "the comparison needs rsync");
    };
    print_ms("rsync_first", time_ms(rsync));
    print_ms("rsync_unchanged", median_time_ms(|_| rsync()));
    measure_packages(&cluster);
    measure_cached_input(&cluster);
}

/// Times jobs that need packages, and `uv` alone with the same packages and an empty cache of its
/// own. Both use the index of uv's own settings.
fn measure_packages(cluster: &BenchCluster) {
    let code_dir = cluster.scratch_dir().join("packages");
    std::fs::create_dir_all(&code_dir).expect("the disk has free space");
    let write_requirements = |text: &str| {
        std::fs::write(code_dir.join("requirements.txt"), text).expect("the disk has free space");
    };
    let code_arg = code_dir.display().to_string();
    let run_args = ["run", "--cpus", "1", "--memory", "2GiB", "--code", &code_arg];
    let python_args = ["--set", "python=requirements.txt", "--", "python", "-c", ""];
    let run_job = || drop(cluster.yard(&[&run_args[..], &python_args].concat()));
    let environment = cluster.scratch_dir().join("uv-environment");
    let uv = |args: &[&str], cache: &str| {
        let mut command = Command::new("uv");
        command.args(args).arg("--quiet").current_dir(&code_dir).env("VIRTUAL_ENV", &environment);
        let status = command.env("UV_CACHE_DIR", cluster.scratch_dir().join(cache)).status();
        assert!(status.is_ok_and(|status| status.success()), "the comparison needs uv");
    };
    let create = |cache| uv(&["venv", "--clear", &environment.display().to_string()], cache);
    let install = |cache| uv(&["pip", "install", "-r", "requirements.txt"], cache);

    // An index that is itself a cache is slower for whoever asks first.
    write_requirements(&format!("{REQUIREMENTS}{ADDED_REQUIREMENT}"));
    create("warm-up");
    install("warm-up");
    write_requirements(REQUIREMENTS);
    sync();
    let create_and_install = || {
        create("uv-cache");
        install("uv-cache");
    };
    print_ms("uv_first", time_ms(create_and_install));
    print_ms("uv_flush", time_ms(sync));
    print_ms("packages_first", time_ms(run_job));
    print_ms("packages_again", median_time_ms(|_| run_job()));
    // The part of those times that is not due to the environment.
    let plain_args = [&run_args[..], &["--", "/usr/bin/python3", "-c", ""]].concat();
    print_ms("packages_none", median_time_ms(|_| drop(cluster.yard(&plain_args))));
    write_requirements(&format!("{REQUIREMENTS}{ADDED_REQUIREMENT}"));
    print_ms("uv_one_more", time_ms(|| install("uv-cache")));
    print_ms("packages_one_more", time_ms(run_job));
}

/// Times jobs that read the same cached input.
fn measure_cached_input(cluster: &BenchCluster) {
    let input_path = cluster.scratch_dir().join("data");
    let job_file = cluster.scratch_dir().join("input.yaml");
    std::fs::write(&input_path, vec![7; INPUT_BYTES]).expect("the disk has free space");
    let job = format!(
        "resources: {{cpus: 1, memory: 256MiB}}\n\
         inputs: {{data: {{path: {input_path:?}, cache: true}}}}\ncommand: 'true'\n"
    );
    std::fs::write(&job_file, job).expect("the disk has free space");
    let job_file = job_file.display().to_string();
    let run_job = || drop(cluster.yard(&["run", &job_file]));
    print_ms("input_first", time_ms(run_job));
    print_ms("input_again", median_time_ms(|_| run_job()));
}

/// Writes pseudo-random files, which neither compress nor match a cache from an earlier run.
fn write_random_files(code_dir: &Path) {
    let mut rng_state = u64::from(std::process::id()) | 1;
    for file_index in 0..FILE_COUNT {
        let directory = code_dir.join(format!("d{}", file_index % 40));
        std::fs::create_dir_all(&directory).expect("the disk has free space");
        let next_byte = |_| {
            // A linear congruential generator, whose high bits are the most random.
            rng_state = rng_state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (rng_state >> 56) as u8
        };
        let bytes: Vec<u8> = (0..FILE_BYTES).map(next_byte).collect();
        std::fs::write(directory.join(format!("f{file_index}")), bytes)
            .expect("the disk has free space");
    }
}

fn sync() {
    assert!(Command::new("sync").status().is_ok_and(|status| status.success()), "sync failed");
}

fn time_ms(action: impl FnOnce()) -> f64 {
    let started_at = Instant::now();
    action();
    started_at.elapsed().as_secs_f64() * 1e3
}

/// Runs `action` `ROUNDS` times, passing it the round's index, and returns the median duration.
fn median_time_ms(mut action: impl FnMut(usize)) -> f64 {
    let mut times_ms: Vec<f64> = (0..ROUNDS).map(|round| time_ms(|| action(round))).collect();
    times_ms.sort_by(f64::total_cmp);
    times_ms[ROUNDS / 2]
}

fn print_ms(name: &str, ms: f64) {
    println!("{name} {ms:.0} ms");
}
