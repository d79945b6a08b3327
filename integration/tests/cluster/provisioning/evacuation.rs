//! Evacuation: outputs and logs outlive the machines that a pool deletes.

use super::{await_machines, create_local_pool, local_agent, local_vms, machines};
use crate::world::yard::CommandResult;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// Returns the stdout of `seq COUNT`.
fn seq_output(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

/// Runs a script in the pool `p`, asserts that it succeeds, and returns the job id.
fn run_in_pool(cluster: &Cluster, flags: &[&str], script: &str) -> String {
    run_in_pool_with_exit_code(cluster, flags, script, /* expected_code */ 0)
}

/// Runs a script in the pool `p`, asserts its exit code, and returns the job id.
fn run_in_pool_with_exit_code(
    cluster: &Cluster,
    flags: &[&str],
    script: &str,
    expected_code: i32,
) -> String {
    let job = cluster.submit(&[&["--pool", "p"], flags, &["--", "bash", "-ec", script]].concat());
    assert_eq!(cluster.wait(job), expected_code, "{script}");
    job.to_string()
}

fn assert_prints(result: &CommandResult, parts: &[&str]) {
    for part in parts {
        assert!(result.stdout.contains(part), "{part:?} is not on the standard output of {result}");
    }
}

fn await_empty_pool(cluster: &Cluster) {
    await_true("the pool is empty", || machines(cluster, "p").is_empty());
    assert!(local_vms(cluster).is_empty());
}

/// Lists the bundles of outputs and logs on a coordinator.
fn stored_copies(cluster: &Cluster, coordinator: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.dev_path(coordinator).join("outputs")).into_iter().flatten();
    let files = files.flatten().map(|file| file.path());
    files.filter(|file| file.extension().is_some_and(|actual| actual == "pack")).collect()
}

/// How many items of a kind the coordinators store. Full logs count as `outputs`.
fn stored_count(cluster: &Cluster, kind: &str) -> u64 {
    let status = cluster.json(&["cluster", "status"]);
    status["replication"]["kinds"][kind]["items"].as_u64().unwrap_or_default()
}

#[test]
fn results_outlive_their_machines() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--max", "2", "--idle", "1s"]);
    fs::write(cluster.home.work_dir().join("README"), "code").expect("a file can be written");
    // Equal files are stored once, so the test stays fast. The log has 4.8 MB, which is more than a
    // log replica holds.
    let script = "cd $YARD_OUTPUT_MODEL
        if [ $YARD_NODE_RANK = 0 ]; then
            mkdir shards; seq 700000 | tee weights
            for n in $(seq 60); do ln weights shards/$n; done
            echo notes > $YARD_CODE_DIR/notes.txt
        else echo second; fi";
    let job = run_in_pool(&cluster, &["--nodes", "2", "--outputs", "model", "--code", "."], script);
    await_empty_pool(&cluster);

    let expected_text = seq_output(700_000);
    let logs = cluster.yard(&["logs", &job, "--raw", "--rank", "0"]).run_ok();
    assert!(logs.stdout == expected_text && logs.stderr.is_empty(), "{}", logs.stderr);
    assert_eq!(
        cluster.yard(&["logs", &job, "--raw", "--rank", "0", "--tail", "1"]).run_ok().stdout,
        "700000\n"
    );
    assert_eq!(cluster.yard(&["logs", &job, "--raw", "--rank", "1"]).run_ok().stdout, "second\n");
    cluster.yard(&["files", "get", &format!("{job}:model/shards/7"), "shard"]).run_ok();
    assert!(
        fs::read(cluster.home.work_dir().join("shard"))
            .is_ok_and(|bytes| bytes == expected_text.as_bytes())
    );
    let notes = cluster.yard(&["files", "cat", &format!("{job}:workdir/notes.txt")]).run_ok();
    assert_eq!(notes.stdout, "notes\n");
    // The second node wrote no undeclared files, which is not a loss.
    let download = cluster.yard(&["files", "get", &format!("{job}:workdir")]).run_ok();
    assert!(
        !download.stderr.contains("missing") && !notes.stderr.contains("not searched"),
        "{download}\n{notes}"
    );
    let show_result = cluster.yard(&["show", &job]).run_ok();
    // The names of the pool's machines start with `p-`.
    assert_prints(
        &show_result,
        &["61 files, on 1 coordinator, moved from p-", "empty on p-", "notes.txt"],
    );
    // The goodput is unknown, because the job reports no progress. Nothing else may be unknown.
    let shown = show_result.stdout.replace("goodput unknown", "");
    assert!(!shown.contains("unknown") && !shown.contains("unreachable"), "{show_result}");

    let input = format!("inputs={{weights: \"{job}:model/weights\"}}");
    let script = "echo last line: $(tail -1 $YARD_INPUT_WEIGHTS) >&2; exit 3";
    let failed_job = run_in_pool_with_exit_code(&cluster, &["--set", &input], script, 3);
    await_empty_pool(&cluster);
    // The copies and the names of the deleted nodes survive a coordinator restart.
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    assert_prints(&cluster.yard(&["why", &failed_job]).run_ok(), &["last line: 700000", " p-"]);

    cluster.yard(&["rm", &job, &failed_job, "--yes"]).run_ok();
    await_true("the copies are deleted", || stored_copies(&cluster, COORDINATOR).is_empty());
}

#[test]
fn machine_is_not_deleted_while_its_results_exceed_the_evacuation_limit() {
    let cluster = Cluster::start(1);
    let settings =
        fs::read_to_string(cluster.dev_path("coordinator.toml")).expect("the path exists");
    let settings = format!("{settings}evacuated_mib = 1\n");
    fs::write(cluster.dev_path("coordinator.toml"), settings).expect("a file can be written");
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    create_local_pool(&cluster, "p", &["--max", "1", "--idle", "1s"]);
    let await_machine_with_unsaved_data = || {
        await_some("the machine is kept", || {
            let machine =
                machines(&cluster, "p").pop().filter(|machine| machine["unsaved"].is_object())?;
            machine["name"].as_str().map(String::from)
        })
    };
    let job = run_in_pool(&cluster, &[], "seq 300000");
    await_machine_with_unsaved_data();
    let expected_reason = format!("cannot copy the logs of job {job}");
    let pool_details = cluster.yard(&["pool", "show", "p"]).run_ok();
    assert_prints(&pool_details, &["is kept", &expected_reason, "evacuated_mib = 1"]);
    assert_eq!(cluster.yard(&["logs", &job, "--tail", "1"]).run_ok().stdout, "300000\n");
    cluster.yard(&["rm", &job, "--yes"]).run_ok();
    await_empty_pool(&cluster);

    // If an operator forces the deletion, the results are reported as lost. The log has 4.8 MB,
    // which is more than a log replica holds.
    let script = "truncate -s 300M $YARD_OUTPUT_MODEL/weights; seq 700000";
    let job = run_in_pool(&cluster, &["--outputs", "model"], script);
    let machine = await_machine_with_unsaved_data();
    cluster.yard(&["machine", "rm", &machine, "--force", "--yes", "--wait"]).run_ok();
    let download = cluster.yard(&["files", "get", &format!("{job}:model")]).run();
    assert_ne!(download.assert_stderr_has(&[&format!("node {machine} was removed")]).exit_code, 0);
    assert_prints(&cluster.yard(&["show", &job]).run_ok(), &[&machine, "the node was removed"]);
    cluster.yard(&["logs", &job]).run_ok().assert_stderr_has(&["the node was removed"]);
}

#[test]
#[ignore = "slow: copies 300 MiB several times"]
fn a_job_on_a_spot_machine_succeeds_only_when_its_large_output_is_copied() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--max", "1", "--idle", "1h", "--spot"]);
    let script = "cd $YARD_OUTPUT_MODEL; head -c 300M /dev/urandom > weights; sha256sum weights";
    let job = run_in_pool(&cluster, &["--outputs", "model"], script);
    assert_eq!(stored_count(&cluster, "outputs"), 1);
    await_true("the log has a replica", || stored_count(&cluster, "logs") == 1);
    local_agent(&cluster, &await_machines(&cluster, "p", 1, "Idle")[0]).kill();
    await_empty_pool(&cluster);
    assert_output_matches_logged_checksum(&cluster, &job);
}

#[test]
fn a_spot_machine_evacuates_long_logs_and_undeclared_files_but_not_short_logs() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--max", "1", "--idle", "1h", "--spot"]);
    fs::write(cluster.home.work_dir().join("README"), "code").expect("a file can be written");
    let tiny_job = run_in_pool(&cluster, &["--code", "."], "echo tiny");
    // The log has 4.8 MB, which is more than a log replica holds.
    let log_job = run_in_pool(&cluster, &[], "seq 700000");
    let notes_job = run_in_pool(&cluster, &["--code", "."], "echo notes > ../notes.txt");
    // Three copies are expected: the logs of `log_job`, and the logs and undeclared files of
    // `notes_job`. Copies are made in the order of the jobs. So if `tiny_job` were copied, it would
    // be among the first three, and the checks below would find a copy too many or one missing.
    await_true("both jobs are copied", || stored_count(&cluster, "outputs") >= 3);
    local_agent(&cluster, &await_machines(&cluster, "p", 1, "Idle")[0]).kill();
    await_empty_pool(&cluster);
    assert_eq!(stored_count(&cluster, "outputs"), 3);
    // This log was not evacuated. It is read from its log replica.
    assert_eq!(cluster.yard(&["logs", &tiny_job]).run_ok().stdout, "tiny\n");
    let logs = cluster.yard(&["logs", &log_job, "--raw"]).run_ok();
    assert!(logs.stdout == seq_output(700_000), "{}", logs.stderr);
    // The prefix `_up1_` marks a file from the parent of the working directory.
    let notes =
        cluster.yard(&["files", "cat", &format!("{notes_job}:workdir/_up1_notes.txt")]).run_ok();
    assert_eq!(notes.stdout, "notes\n");
}

#[test]
#[ignore = "slow: needs three coordinators"]
fn evacuated_copies_outlive_the_coordinator_that_received_them() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--max", "1", "--idle", "1s"]);
    let script = "cd $YARD_OUTPUT_MODEL; seq 20000 > weights; sha256sum weights";
    let job = run_in_pool(&cluster, &["--outputs", "model"], script);
    await_empty_pool(&cluster);
    cluster.yard(&["dev", "--coordinators", "3", "--detach"]).run_ok();
    await_true("a new coordinator has both copies", || {
        let copy_counts = ["coordinator-2", "coordinator-3"]
            .map(|coordinator| stored_copies(&cluster, coordinator).len());
        // The two copies are the job's output and its logs.
        copy_counts.contains(&2)
    });
    cluster.kill(COORDINATOR);
    assert_output_matches_logged_checksum(&cluster, &job);
    assert_prints(&cluster.yard(&["show", &job]).run_ok(), &["moved from p-"]);
}

/// Downloads a job's output, and compares its checksum with the one in the job's log.
fn assert_output_matches_logged_checksum(cluster: &Cluster, job: &str) {
    let download = cluster.yard(&["files", "get", &format!("{job}:model")]);
    download.timeout(Duration::from_secs(600)).run_ok();
    let file = cluster.home.work_dir().join("model/weights");
    let digest = yard_runtime::archive::hash_file(&file).expect("the file was downloaded");
    let expected = format!("{}  weights\n", yard_runtime::digest::hex(&digest.sha256));
    assert_eq!(cluster.yard(&["logs", job]).run_ok().stdout, expected);
}
