//! Log export to the user's own directory, `logs.dir`.

use super::{assert_counting_log_is_complete, await_log_file, counting_script};
use crate::exit_code;
use crate::world::{Cluster, await_true};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// The value of `logs.max_per_rank` for the job that floods its log.
const LOG_BYTES_MAX: u64 = 1 << 20;

#[test]
fn export_is_complete_despite_the_size_limit_and_an_agent_crash() {
    let cluster = Cluster::start(1);
    let export_directory = cluster.home.path("share");
    let logs_dir_field = format!("logs.dir={}", export_directory.display());
    let read_export = |job: u64, name: &str| {
        fs::read_to_string(export_directory.join(format!("{job}/attempt-1/{name}")))
            .unwrap_or_default()
    };
    let stop_file = cluster.home.path("stop");
    let counting_job = cluster.submit(&[
        "--set",
        &logs_dir_field,
        "--",
        "bash",
        "-c",
        &counting_script(&stop_file),
    ]);
    await_true("the export has started", || !read_export(counting_job, "0.out").is_empty());
    let log_file = await_log_file(&cluster, "n1", counting_job, "0.out");
    let size_on_node = || log_file.metadata().expect("the path exists").len();
    cluster.kill("n1");
    let size_at_crash = size_on_node();
    await_true("the rank keeps writing", || size_on_node() > size_at_crash + 100_000);
    cluster.start_stopped_daemons();

    // A second job floods its log with 3,000,000 lines. They take 23 MB, far more than its limit.
    let size_limit = "logs.max_per_rank=1MiB";
    let script = "seq 3000000; echo warning >&2";
    let flood_job = cluster.submit(&[
        "--set",
        &logs_dir_field,
        "--set",
        size_limit,
        "--",
        "bash",
        "-c",
        script,
    ]);
    assert_eq!(cluster.wait(flood_job), 0);
    fs::write(&stop_file, "").expect("a file can be written");
    assert_eq!(cluster.wait(counting_job), 0);
    let full_log: String = (1..=3_000_000).map(|line| format!("{line}\n")).collect();
    await_true("stdout is exported completely", || {
        read_export(flood_job, "0.out").len() >= full_log.len()
    });
    assert!(read_export(flood_job, "0.out") == full_log, "the export must equal the rank's stdout");
    await_true("stderr is exported", || read_export(flood_job, "0.err") == "warning\n");
    await_true("the last line is exported", || {
        read_export(counting_job, "0.out")
            .lines()
            .last()
            .is_some_and(|line| line.starts_with("end "))
    });
    assert_counting_log_is_complete(&read_export(counting_job, "0.out"));
    // The node's own copy still obeys the size limit, and `yard logs` reads that copy.
    let flood_log_file = await_log_file(&cluster, "n1", flood_job, "0.out");
    let allocated_bytes = || flood_log_file.metadata().expect("the log file exists").blocks() * 512;
    await_true("the log's disk usage is within the limit", || allocated_bytes() <= LOG_BYTES_MAX);
    let last_line = cluster.yard(&["logs", &flood_job.to_string(), "--tail", "1"]).run_ok();
    assert_eq!(last_line.stdout, "3000000\n");
}

#[test]
fn missing_export_directory_is_reported_and_filled_when_it_returns() {
    let cluster = Cluster::start(1);
    let [export_directory, moved_directory, print_trigger_file, exit_trigger_file] =
        ["share", "away", "go", "end"].map(|name| cluster.home.path(name));
    let logs_dir_field = format!("logs.dir={}", export_directory.display());
    let wait_for_file =
        |path: &std::path::Path| format!("until [ -e {} ]; do sleep 0.1; done", path.display());
    let script = format!(
        "{}; echo hello; {}",
        wait_for_file(&print_trigger_file),
        wait_for_file(&exit_trigger_file)
    );
    let job = cluster.submit(&["--set", &logs_dir_field, "--", "bash", "-c", &script]);
    await_true("the job runs", || cluster.job(job)["state"] == "Running");
    fs::rename(&export_directory, &moved_directory).expect("a directory can be renamed");
    fs::write(&export_directory, "something else").expect("a file can be written");
    fs::write(&print_trigger_file, "").expect("a file can be written");
    let job_id = job.to_string();
    await_true("the export error is reported", || {
        let result = cluster.yard(&["logs", &job_id, "--prepare"]).run();
        result.exit_code == 0 && result.stderr.contains("cannot write logs to")
    });
    // The rank is unaffected, and its logs are read from the node.
    assert_eq!(cluster.yard(&["logs", &job_id]).run_ok().stdout, "hello\n");
    fs::write(&exit_trigger_file, "").expect("a file can be written");
    assert_eq!(cluster.wait(job), 0);
    fs::remove_file(&export_directory).expect("a file can be removed");
    fs::rename(&moved_directory, &export_directory).expect("a directory can be renamed");
    let exported_stdout = export_directory.join(format!("{job_id}/attempt-1/0.out"));
    await_true("stdout is exported", || {
        fs::read(&exported_stdout).is_ok_and(|text| text == b"hello\n")
    });
    let exported_warnings = export_directory.join(format!("{job_id}/attempt-1/prepare-n1.err"));
    await_true("the warning is exported too", || exported_warnings.exists());
}

#[test]
fn export_does_not_write_through_symlinks_or_special_files() {
    let cluster = Cluster::start(1);
    let [export_directory, outside_file] = ["share", "outside"].map(|name| cluster.home.path(name));
    fs::write(&outside_file, "kept").expect("a file can be written");
    let logs_dir_field = format!("logs.dir={}", export_directory.display());
    let attempt_directory_in_shell =
        format!("{}/$YARD_JOB_ID/attempt-1", export_directory.display());
    let script = format!(
        "cd {attempt_directory_in_shell}; ln -s {} 0.out; mkfifo 1.out; mkdir 2.out",
        outside_file.display()
    );
    let prepare_field = format!("prepare={script}");
    let ranks_field = "ranks_per_node=4";
    let flags = ["--set", &logs_dir_field, "--set", &prepare_field, "--set", ranks_field];
    let echo_args = ["--", "bash", "-c", "echo rank $YARD_RANK"];
    let job = cluster.submit(&[&flags[..], &echo_args[..]].concat());
    assert_eq!(cluster.wait(job), 0);
    let attempt_directory = export_directory.join(format!("{job}/attempt-1"));
    let read_export =
        |name: &str| fs::read_to_string(attempt_directory.join(name)).unwrap_or_default();
    await_true("the unobstructed log is exported", || read_export("3.out") == "rank 3\n");
    let job_id = job.to_string();
    let expected_warning =
        format!("{}/0.out: the file or its directory was replaced", attempt_directory.display());
    await_true("the export error is reported", || {
        cluster.yard(&["logs", &job_id, "--prepare"]).run().stderr.contains(&expected_warning)
    });
    let node_details = || cluster.json(&["node", "show", "n1"]);
    // `facts.late` lists the node's log exports that are behind.
    await_true("the node lists the delayed export", || {
        node_details()["facts"]["late"][0]["job_id"] == job
    });
    assert_eq!(fs::read(&outside_file).expect("the path exists"), b"kept");
    for name in ["0.out", "1.out"] {
        fs::remove_file(attempt_directory.join(name)).expect("the path exists");
    }
    fs::remove_dir(attempt_directory.join("2.out")).expect("the directory is empty");
    for rank in 0..3 {
        let text = format!("rank {rank}\n");
        await_true("the remaining logs are exported", || {
            read_export(&format!("{rank}.out")) == text
        });
    }
    await_true("no export is delayed", || {
        node_details()["facts"]["late"] == Value::Array(Vec::new())
    });
}

#[test]
fn prepare_logs_and_export_setup_errors_are_shown() {
    let cluster = Cluster::start(1);
    let prepare_field = "prepare=echo prepares; echo loudly >&2";
    let job = cluster.submit(&["--set", prepare_field, "--", "echo", "ran"]).to_string();
    cluster.yard(&["wait", &job, "--timeout", "1m"]).run_ok();
    let result = cluster.yard(&["logs", &job, "--prepare"]).run_ok();
    assert_eq!((result.stdout.as_str(), result.stderr.as_str()), ("prepares\n", "loudly\n"));
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "ran\n");
    // If the export directory cannot be created, the job fails, and `yard logs` prints the reason.
    let file = cluster.home.path("file");
    fs::write(&file, "").expect("a file can be written");
    let logs_dir_field = format!("logs.dir={}/logs", file.display());
    let job = cluster.submit(&["--set", &logs_dir_field, "--", "echo", "ran"]).to_string();
    cluster
        .yard(&["wait", &job, "--timeout", "1m"])
        .run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    let job_details = cluster.json(&["show", &job]);
    assert_eq!(job_details["cause"]["text"], "PrepareFailed(LogDir)", "{job_details}");
    cluster
        .yard(&["logs", &job])
        .run_ok()
        .assert_stderr_has(&["on node n1: Not a directory", "writable by user"]);
}
