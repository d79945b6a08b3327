//! The history of real coordinators whose database stalls, is damaged or is lost.

use super::{items, run};
use crate::world::trio::{MEMBERS, Setup, Trio};
use crate::world::yard::Ran;
use crate::world::{Cluster, SMALL, await_true};
use futures_util::future::join_all;
use rusqlite::Connection;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use yard_proto::v1::SubmitRequest;

fn open(data_directory: &Path) -> Connection {
    Connection::open(data_directory.join("history/history.db")).unwrap()
}

/// Holds the write lock of a database until the connection is dropped.
fn stall(data_directory: &Path) -> Connection {
    let connection = open(data_directory);
    connection.execute_batch("BEGIN IMMEDIATE").unwrap();
    connection
}

/// Flips one bit in each record that meets a condition. Returns their number.
fn flip_bits(data_directory: &Path, condition: &str) -> usize {
    let connection = open(data_directory);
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

/// Submits held jobs with specs of this size, from a few clients.
fn submit_held(trio: &Trio, count: usize, padding_bytes: usize) -> BTreeSet<String> {
    let value = "x".repeat(padding_bytes / 4 + 1);
    let env = format!("{{A: {value}, B: {value}, C: {value}, D: {value}}}");
    let spec = format!("{{command: [/bin/true], hold: true, workdir: /, env: {env}}}");
    let submit = async |first: usize| {
        let client = trio.client_from(first);
        let mut objects = Vec::new();
        for _ in (first..count).step_by(2) {
            let request = SubmitRequest { spec: spec.clone(), ..SubmitRequest::default() };
            objects.push(format!("job {}", client.submit(request).await.unwrap().job_id));
        }
        objects
    };
    trio.runtime().block_on(join_all([0, 1].map(submit))).into_iter().flatten().collect()
}

/// Waits until a coordinator's audit log has no warning, and compares its submissions.
fn assert_audited(trio: &Trio, member: u8, submitted: &BTreeSet<String>) {
    let audit = || trio.ask(member, "audit --limit 100000 -o json").run();
    await_true("the audit log has no warning", || {
        let shown = audit();
        shown.code == 0 && !shown.err.contains("warning")
    });
    let records = audit().json();
    let submissions = records["items"].as_array().unwrap().iter();
    let submissions = submissions.filter(|record| record["action"] == "submit");
    let objects: Vec<&str> = submissions.map(|record| record["object"].as_str().unwrap()).collect();
    assert_eq!(objects.len(), submitted.len(), "coordinator {member}");
    assert!(BTreeSet::from_iter(objects).iter().eq(submitted), "coordinator {member}");
}

fn has_snapshot(trio: &Trio, member: u8) -> bool {
    let files = fs::read_dir(trio.folder(member).join("data")).unwrap();
    files.flatten().any(|file| file.file_name().to_string_lossy().starts_with("snapshot-00"))
}

fn small_history() -> Trio {
    Trio::start(Setup { settings: "history_mib = 1\n", ..Setup::default() })
}

fn stall_all(trio: &Trio) -> [Connection; 3] {
    MEMBERS.map(|member| {
        trio.ask(member, "audit").ok();
        stall(&trio.folder(member))
    })
}

#[test]
fn a_stall_of_all_recorders_is_reported_and_loses_nothing_as_root() {
    let mut trio = small_history();
    let locks = stall_all(&trio);
    let submitted = submit_held(&trio, 100, 0);
    trio.kill(3);
    trio.start_again(3);
    trio.ask(1, "audit").ok().says(&["lacks the latest changes"]);
    drop(locks);
    MEMBERS.into_iter().for_each(|member| assert_audited(&trio, member, &submitted));
}

#[test]
#[ignore = "slow: submits 10,000 jobs, and enough bytes for a snapshot"]
fn ten_thousand_submissions_survive_a_stall_crashes_and_compaction_as_root() {
    let mut trio = small_history();
    let locks = stall_all(&trio);
    // The third coordinator will need the leader's snapshot.
    trio.kill(3);
    let mut submitted = submit_held(&trio, 9_600, 0);
    submitted.extend(submit_held(&trio, 350, 220_000));
    trio.kill(2);
    trio.start_again(2);
    submitted.extend(submit_held(&trio, 50, 0));
    assert_eq!(submitted.len(), 10_000);

    // The second coordinator is unlocked alone, so it has only its own log to recover from.
    let [first, second, third] = locks;
    drop(second);
    assert_audited(&trio, 2, &submitted);
    drop((first, third));
    assert_audited(&trio, 1, &submitted);
    await_true("the logs are compacted", || has_snapshot(&trio, 1) && has_snapshot(&trio, 2));
    trio.start_again(3);
    assert_audited(&trio, 3, &submitted);
    assert!(has_snapshot(&trio, 3));
    await_true("the status reports the size", || {
        trio.ask(1, "cluster status").ok().out.contains("audit and usage records are never evicted")
    });
}

#[test]
#[ignore = "slow: submits enough bytes for a snapshot"]
fn a_gap_stays_until_a_coordinator_with_its_records_returns_as_root() {
    let mut trio = Trio::start(Setup::default());
    let submitted = submit_held(&trio, 350, 220_000);
    await_true("the logs are compacted", || MEMBERS.iter().all(|id| has_snapshot(&trio, *id)));
    MEMBERS.into_iter().for_each(|member| trio.kill(member));
    for member in [1, 2] {
        fs::remove_dir_all(trio.folder(member).join("history")).unwrap();
        trio.start_again(member);
    }
    let has_gap =
        |trio: &Trio| trio.ask(1, "audit").run().err.contains("lacks the audit and usage");
    await_true("the coordinators have copied from each other", || {
        let sql = "SELECT count(*) FROM cursors WHERE member = 2";
        has_gap(&trio) && open(&trio.folder(1)).query_row(sql, [], |row| row.get(0)) == Ok(1)
    });
    trio.kill(1);
    trio.start_again(1);
    await_true("the gap is known after a restart", || has_gap(&trio));
    trio.start_again(3);
    assert_audited(&trio, 1, &submitted);
    assert_audited(&trio, 2, &submitted);
}

#[test]
#[ignore = "slow: fills and frees the disks of three coordinators"]
fn records_wait_in_the_log_while_the_disks_are_full_as_root() {
    let settings = "disk_floor_mib = 2\ndisk_reserve_mib = 2\n";
    let trio = Trio::start(Setup { disk_mib: Some(96), settings, ..Setup::default() });
    let mut submitted = submit_held(&trio, 10, 0);
    assert_audited(&trio, 1, &submitted);
    let fillers = MEMBERS.map(|member| trio.disk(member).join("filler"));
    fillers.iter().for_each(|path| fs::write(path, vec![1; 64 << 20]).unwrap());
    submitted.extend(submit_held(&trio, 300, 0));
    trio.ask(1, "audit").ok().says(&["MiB of the disk are free"]);
    fillers.iter().for_each(|path| fs::remove_file(path).unwrap());
    MEMBERS.into_iter().for_each(|member| assert_audited(&trio, member, &submitted));
}

#[test]
fn a_damaged_record_without_another_copy_is_skipped_and_reported() {
    let cluster = Cluster::start(1);
    let job = run(&cluster, "", "true");
    let before = items(&cluster, &["audit"]).len();
    let first_audit = "seq = (SELECT min(seq) FROM audit)";
    assert_eq!(flip_bits(&cluster.dev("coordinator"), first_audit), 1);

    let audit = cluster.yard(&["audit", "-o", "json"]).ok();
    let listed = audit.says(&["1 damaged record"]).json();
    assert_eq!(listed["items"].as_array().unwrap().len(), before - 1);
    for command in [&["cluster", "status"][..], &["doctor"]] {
        let shown = cluster.yard(command).run();
        assert!(shown.out.contains("1 damaged record"), "{shown}");
    }
    cluster.yard(&["cluster", "snapshot", "save", "backup"]).ok().says(&["1 damaged record"]);
    assert_eq!(items(&cluster, &["audit", "job", &job]).len(), 1);
}

#[test]
fn damaged_records_are_fetched_from_another_coordinator_as_root() {
    let mut trio = Trio::start(Setup { node: true, ..Setup::default() });
    let command = [&["run"][..], &SMALL, &["--", "yard", "report", "loss=1"]].concat();
    trio.yard(&command).ok();
    let follower = trio.leader() % 3 + 1;
    let read = |trio: &Trio| -> [Ran; 3] {
        ["audit -o csv", "metrics last -o csv", "usage -o csv"]
            .map(|line| trio.ask(follower, line).run())
    };
    await_true("the follower has the metrics", || read(&trio)[1].out.contains("loss"));
    let intact = read(&trio).map(|shown| shown.out);
    trio.kill(follower);
    assert!(flip_bits(&trio.folder(follower), "true") >= 4);
    trio.start_again(follower);
    await_true("the records are repaired", || {
        let shown = read(&trio);
        shown.iter().all(|shown| !shown.err.contains("warning"))
            && shown.map(|shown| shown.out) == intact
    });
    assert!(!trio.ask(follower, "cluster status").ok().out.contains("damaged"));
}
