//! Tests of real coordinators whose history database stalls, is damaged or is lost.
//!
//! A test whose name ends in `_as_root` needs root privileges.

use super::{json_items, run_script_job};
use crate::world::trio::{COORDINATOR_IDS, Trio, TrioOptions};
use crate::world::yard::CommandResult;
use crate::world::{Cluster, SMALL_JOB, await_true};
use futures_util::future::join_all;
use rusqlite::Connection;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use yard_proto::v1::SubmitRequest;

/// `LARGE_JOB_COUNT` jobs, each padded by `LARGE_JOB_PADDING_BYTES`, make the Raft log large enough
/// for a snapshot.
const LARGE_JOB_COUNT: usize = 350;
const LARGE_JOB_PADDING_BYTES: usize = 220_000;
const NO_PADDING: usize = 0;

fn open_database(data_directory: &Path) -> Connection {
    Connection::open(data_directory.join("history/history.db")).unwrap()
}

/// Holds the write lock of a database until the connection is dropped.
fn lock_database(data_directory: &Path) -> Connection {
    let connection = open_database(data_directory);
    connection.execute_batch("BEGIN IMMEDIATE").unwrap();
    connection
}

/// Flips one bit in each record that matches the SQL `condition`. Returns the number of records.
fn corrupt_records(data_directory: &Path, condition: &str) -> usize {
    let connection = open_database(data_directory);
    let mut query =
        connection.prepare(&format!("SELECT seq, body FROM records WHERE {condition}")).unwrap();
    let rows = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
    let rows: Vec<(i64, Vec<u8>)> = rows.map(Result::unwrap).collect();
    for (seq, mut body) in rows.clone() {
        body[8] ^= 1;
        connection.execute("UPDATE records SET body = ? WHERE seq = ?", (body, seq)).unwrap();
    }
    rows.len()
}

/// Submits `count` held jobs from two concurrent clients, each spec padded by `padding_bytes`.
/// Returns the jobs as the audit log names them: `job ID`.
fn submit_held_jobs(trio: &Trio, count: usize, padding_bytes: usize) -> BTreeSet<String> {
    let padding = "x".repeat(padding_bytes / 4 + 1);
    let env = format!("{{A: {padding}, B: {padding}, C: {padding}, D: {padding}}}");
    let spec = format!("{{command: [/bin/true], hold: true, workdir: /, env: {env}}}");
    let submit_half = async |client_index: usize| {
        let client = trio.client_preferring(client_index);
        let mut audit_objects = Vec::new();
        for _ in (client_index..count).step_by(2) {
            let request = SubmitRequest { spec: spec.clone(), ..SubmitRequest::default() };
            audit_objects.push(format!("job {}", client.submit(request).await.unwrap().job_id));
        }
        audit_objects
    };
    trio.runtime().block_on(join_all([0, 1].map(submit_half))).into_iter().flatten().collect()
}

/// Waits until `yard audit` prints no warning on a coordinator, and asserts that it lists each job
/// in `submitted_jobs` exactly once, and no other.
fn assert_audited(trio: &Trio, coordinator_id: u8, submitted_jobs: &BTreeSet<String>) {
    let read_audit_log = || trio.yard_at(coordinator_id, "audit --limit 100000 -o json").run();
    await_true("`yard audit` prints no warning", || {
        let result = read_audit_log();
        result.exit_code == 0 && !result.stderr.contains("warning")
    });
    let records = read_audit_log().json();
    let submissions = records["items"].as_array().unwrap().iter();
    let submissions = submissions.filter(|record| record["action"] == "submit");
    let objects: Vec<&str> = submissions.map(|record| record["object"].as_str().unwrap()).collect();
    assert_eq!(objects.len(), submitted_jobs.len(), "coordinator {coordinator_id}");
    assert!(BTreeSet::from_iter(objects).iter().eq(submitted_jobs), "coordinator {coordinator_id}");
}

fn has_snapshot(trio: &Trio, coordinator_id: u8) -> bool {
    let files = fs::read_dir(trio.data_dir(coordinator_id).join("data")).unwrap();
    files.flatten().any(|file| file.file_name().to_string_lossy().starts_with("snapshot-00"))
}

fn start_with_small_history() -> Trio {
    Trio::start(TrioOptions { extra_config: "history_mib = 1\n", ..TrioOptions::default() })
}

/// Stalls the history recorders of all coordinators until the connections are dropped.
fn lock_all_databases(trio: &Trio) -> [Connection; 3] {
    COORDINATOR_IDS.map(|coordinator_id| {
        // Reading the audit log waits until the recorder has caught up, so it is idle afterwards.
        trio.yard_at(coordinator_id, "audit").run_ok();
        lock_database(&trio.data_dir(coordinator_id))
    })
}

#[test]
fn a_stall_of_all_history_recorders_is_reported_and_loses_nothing_as_root() {
    let mut trio = start_with_small_history();
    let locks = lock_all_databases(&trio);
    let submitted_jobs = submit_held_jobs(&trio, 100, NO_PADDING);
    trio.kill(3);
    trio.restart(3);
    trio.yard_at(1, "audit").run_ok().assert_stderr_has(&["lacks the latest changes"]);
    drop(locks);
    COORDINATOR_IDS.into_iter().for_each(|id| assert_audited(&trio, id, &submitted_jobs));
}

#[test]
#[ignore = "slow: submits 10,000 jobs, and enough bytes for a snapshot"]
fn ten_thousand_submissions_survive_a_stall_crashes_and_compaction_as_root() {
    let mut trio = start_with_small_history();
    let locks = lock_all_databases(&trio);
    // The third coordinator will need the leader's snapshot.
    trio.kill(3);
    let mut submitted_jobs = submit_held_jobs(&trio, 9_600, NO_PADDING);
    submitted_jobs.extend(submit_held_jobs(&trio, LARGE_JOB_COUNT, LARGE_JOB_PADDING_BYTES));
    trio.kill(2);
    trio.restart(2);
    submitted_jobs.extend(submit_held_jobs(&trio, 50, NO_PADDING));
    assert_eq!(submitted_jobs.len(), 10_000);

    // Unlock only the second coordinator's database. That coordinator must then recover from its
    // own log.
    let [first_lock, second_lock, third_lock] = locks;
    drop(second_lock);
    assert_audited(&trio, 2, &submitted_jobs);
    drop((first_lock, third_lock));
    assert_audited(&trio, 1, &submitted_jobs);
    await_true("the logs are compacted", || has_snapshot(&trio, 1) && has_snapshot(&trio, 2));
    trio.restart(3);
    assert_audited(&trio, 3, &submitted_jobs);
    assert!(has_snapshot(&trio, 3));
    await_true("the status reports that the history is over its size limit", || {
        trio.yard_at(1, "cluster status")
            .run_ok()
            .stdout
            .contains("audit and usage records are never evicted")
    });
}

#[test]
#[ignore = "slow: submits enough bytes for a snapshot"]
fn a_gap_stays_until_a_coordinator_with_its_records_returns_as_root() {
    let mut trio = Trio::start(TrioOptions::default());
    let submitted_jobs = submit_held_jobs(&trio, LARGE_JOB_COUNT, LARGE_JOB_PADDING_BYTES);
    await_true("the logs are compacted", || {
        COORDINATOR_IDS.iter().all(|id| has_snapshot(&trio, *id))
    });
    COORDINATOR_IDS.into_iter().for_each(|id| trio.kill(id));
    for id in [1, 2] {
        fs::remove_dir_all(trio.data_dir(id).join("history")).unwrap();
        trio.restart(id);
    }
    let has_gap =
        |trio: &Trio| trio.yard_at(1, "audit").run().stderr.contains("lacks the audit and usage");
    await_true("the coordinators have copied from each other", || {
        // A row in `cursors` shows that a database has copied from that coordinator.
        let sql = "SELECT count(*) FROM cursors WHERE member = 2";
        has_gap(&trio)
            && open_database(&trio.data_dir(1)).query_row(sql, [], |row| row.get(0)) == Ok(1)
    });
    trio.kill(1);
    trio.restart(1);
    await_true("the gap is known after a restart", || has_gap(&trio));
    // Only the third coordinator still has the records.
    trio.restart(3);
    assert_audited(&trio, 1, &submitted_jobs);
    assert_audited(&trio, 2, &submitted_jobs);
}

#[test]
#[ignore = "slow: fills and frees the disks of three coordinators"]
fn records_are_written_from_the_log_once_full_disks_have_space_as_root() {
    let settings = "disk_floor_mib = 2\ndisk_reserve_mib = 2\n";
    let trio = Trio::start(TrioOptions {
        disk_mib: Some(96),
        extra_config: settings,
        ..TrioOptions::default()
    });
    let mut submitted_jobs = submit_held_jobs(&trio, 10, NO_PADDING);
    assert_audited(&trio, 1, &submitted_jobs);
    let filler_files = COORDINATOR_IDS.map(|id| trio.disk_path(id).join("filler"));
    filler_files.iter().for_each(|path| fs::write(path, vec![1; 64 << 20]).unwrap());
    submitted_jobs.extend(submit_held_jobs(&trio, 300, NO_PADDING));
    trio.yard_at(1, "audit").run_ok().assert_stderr_has(&["MiB of the disk are free"]);
    filler_files.iter().for_each(|path| fs::remove_file(path).unwrap());
    COORDINATOR_IDS.into_iter().for_each(|id| assert_audited(&trio, id, &submitted_jobs));
}

#[test]
fn a_damaged_record_without_another_copy_is_skipped_and_reported() {
    let cluster = Cluster::start(1);
    let job = run_script_job(&cluster, "", "true");
    let record_count_before = json_items(&cluster, &["audit"]).len();
    let first_audit_condition = "seq = (SELECT min(seq) FROM audit)";
    assert_eq!(corrupt_records(&cluster.dev_path("coordinator"), first_audit_condition), 1);

    let audit = cluster.yard(&["audit", "-o", "json"]).run_ok();
    let records = audit.assert_stderr_has(&["1 damaged record"]).json();
    assert_eq!(records["items"].as_array().unwrap().len(), record_count_before - 1);
    for command in [&["cluster", "status"][..], &["doctor"]] {
        let result = cluster.yard(command).run();
        assert!(result.stdout.contains("1 damaged record"), "{result}");
    }
    cluster
        .yard(&["cluster", "snapshot", "save", "backup"])
        .run_ok()
        .assert_stderr_has(&["1 damaged record"]);
    assert_eq!(json_items(&cluster, &["audit", "job", &job]).len(), 1);
}

#[test]
fn damaged_records_are_fetched_from_another_coordinator_as_root() {
    let mut trio = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let command = [&["run"][..], &SMALL_JOB, &["--", "yard", "report", "loss=1"]].concat();
    trio.yard(&command).run_ok();
    // The next coordinator after the leader; the ids are 1, 2 and 3.
    let follower = trio.await_leader() % 3 + 1;
    // The period is part of the CSV, so it must not depend on the time of the query.
    let until = yard_common::spec::time::format_rfc3339(yard_sdk::now_wall_ms());
    let usage_command = format!("usage -o csv --since 2020-01-01 --until {until}");
    let run_history_queries = |trio: &Trio| -> [CommandResult; 3] {
        ["audit -o csv", "metrics last -o csv", usage_command.as_str()]
            .map(|line| trio.yard_at(follower, line).run())
    };
    await_true("the follower has the metrics", || {
        let [_audit, metrics, _usage] = run_history_queries(&trio);
        metrics.stdout.contains("loss")
    });
    let intact_stdouts = run_history_queries(&trio).map(|result| result.stdout);
    trio.kill(follower);
    let all_records_condition = "true";
    assert!(corrupt_records(&trio.data_dir(follower), all_records_condition) >= 4);
    trio.restart(follower);
    await_true("the records are repaired", || {
        let results = run_history_queries(&trio);
        results.iter().all(|result| !result.stderr.contains("warning"))
            && results.map(|result| result.stdout) == intact_stdouts
    });
    assert!(!trio.yard_at(follower, "cluster status").run_ok().stdout.contains("damaged"));
}
