//! The data that coordinators store outside of the Raft log survives membership changes and
//! outages.
//!
//! In a coordinator's data directory, each kind of data has a *store* with its own subdirectory:
//! `packs` for code bundles, `outputs` for output copies, and `copies` for log replicas. Each job
//! has its own secret: `default/s1`, `default/s2`, and so on. Messages for users call a sealing key
//! an "encryption key".
#![allow(clippy::unwrap_used)]

mod fixture;
mod last_copies;
mod schedules;

use crate::exit_code;
use crate::world::await_true;
use fixture::{Fixture, corrupt_text, files_in};
use std::fs;

/// The size of a file that is identical in the code of all jobs.
const SHARED_FILE_BYTES: usize = 600_000;
/// The size of that file in tests where it does not matter.
const TINY_SHARED_FILE_BYTES: usize = 1;

#[test]
fn data_moves_to_a_replacement_coordinator_and_last_copies_are_kept() {
    let mut fixture = Fixture::start();
    let finished_job = fixture.run_job(SHARED_FILE_BYTES);
    fixture.submit_held_job(SHARED_FILE_BYTES);
    fixture.await_replicated();

    // A learner that cannot store the sealing key does not vote, and the operator sees why.
    let second_id = fixture.join_coordinator();
    fixture.coordinators[&second_id].block_key_dir();
    fixture.start_coordinator_and_await_lease_renewal(second_id);
    let refusal = fixture.yard(&["cluster", "add", "2"]).run_expecting(exit_code::REJECTED);
    refusal.assert_stderr_has(&[
        "cannot vote yet",
        "default/s1, default/s2",
        "cannot store the keys",
    ]);
    let expected_lines = ["under-replicated: 1 encryption key", "coordinator 2 cannot vote until"];
    await_true("the status shows what the learner lacks", || {
        let status = fixture.yard(&["cluster", "status"]).run_ok().stdout;
        expected_lines.iter().all(|line| status.contains(line))
    });
    // Remove the regular file with which `block_key_dir` has replaced the directory.
    fs::remove_file(fixture.coordinators[&second_id].key_dir()).unwrap();
    await_true("the new coordinator votes", || {
        fixture.coordinator_status(second_id).is_some_and(|member| member["role"] == "Follower")
    });
    fixture.await_replicated();

    // The new coordinator has pulled the code of both jobs, and their shared file only once.
    let job_count = 2;
    assert_shared_file_stored_once(&fixture, second_id, job_count);

    // The removal of a coordinator that has the last copy of the key is refused.
    let first_id = 1;
    fixture.coordinators[&second_id].block_key_dir();
    let refusal = fixture.remove_coordinator(first_id, &[]);
    assert_eq!(refusal.exit_code, exit_code::REJECTED, "{refusal}");
    refusal.assert_stderr_has(&[
        "last copy of 1 encryption key (secrets default/s1, default/s2)",
        "--force",
    ]);
    fs::remove_file(fixture.coordinators[&second_id].key_dir()).unwrap();

    // Before a coordinator is removed, the remaining one verifies its copies, and replaces damaged
    // ones with those of the leaving coordinator.
    let text_in_output_and_logs = "CODE-OF-1";
    let text_in_held_job_code = "code-of-2";
    let remaining_coordinator = &fixture.coordinators[&second_id];
    corrupt_text(&remaining_coordinator.bundle_files("outputs"), text_in_output_and_logs);
    corrupt_text(&remaining_coordinator.bundle_files("packs"), text_in_held_job_code);
    corrupt_text(
        &files_in(&remaining_coordinator.directory.join("copies")),
        text_in_output_and_logs,
    );
    let removal = fixture.remove_coordinator(first_id, &[]);
    assert!(removal.exit_code == 0 && !removal.stderr.contains("lost"), "{removal}");
    let (reset_result, _) = fixture.reset_coordinator(first_id);
    reset_result.assert_stderr_has(&["copies of outputs and logs"]);
    let retry_result = fixture.yard(&["retry", &finished_job.to_string()]).run_ok();
    assert_eq!(fixture.cluster.wait(retry_result.stdout.trim().parse().unwrap()), 0);
    fixture.run_held_jobs_and_verify_without_node();

    check_forced_removal_reports_lost_data(&mut fixture, second_id);
}

/// Checks that a coordinator has one code bundle per job, and stores their shared file only once.
fn assert_shared_file_stored_once(fixture: &Fixture, coordinator_id: u64, job_count: usize) {
    let bundles = fixture.coordinators[&coordinator_id].bundle_files("packs");
    let bytes: u64 = bundles.iter().map(|bundle| fs::metadata(bundle).unwrap().len()).sum();
    let shared_file_copies = bytes / SHARED_FILE_BYTES as u64;
    assert_eq!((bundles.len(), shared_file_copies), (job_count, 1), "{bytes} bytes");
}

fn check_forced_removal_reports_lost_data(fixture: &mut Fixture, removed_id: u64) {
    let third_id = fixture.join_coordinator();
    fixture.start_coordinator(third_id);
    fixture.yard(&["cluster", "add", &third_id.to_string()]).run_ok();
    fixture.coordinators[&third_id].block_key_dir();
    let removal = fixture.remove_coordinator(removed_id, &["--force"]);
    assert_eq!(removal.exit_code, 0, "{removal}");
    removal.assert_stderr_has(&[
        "lost: the last copy of 1 encryption key (secrets default/s1, default/s2)",
    ]);
    let status = fixture.cluster.json(&["cluster", "status"]);
    let kinds = &status["replication"]["kinds"];
    assert_eq!(kinds["keys"]["lost"]["secret_names"][0], "default/s1", "{status}");
    // Three outputs, and the three full logs that `node rm` has moved.
    assert_eq!(kinds["outputs"]["items"], 6, "everything else was moved: {status}");
    fixture.assert_all_readable();
}

#[test]
fn a_job_waits_for_a_lost_key_until_its_file_is_copied_back() {
    let mut fixture = Fixture::start();
    let job = fixture.submit_held_job(TINY_SHARED_FILE_BYTES);
    let job_arg = job.to_string();
    let coordinator_id = 1;
    fixture.kill_coordinator(coordinator_id);
    let key_dir = fixture.coordinators[&coordinator_id].key_dir();
    let saved_key_dir = fixture.cluster.home.path("saved-keys");
    fs::rename(&key_dir, &saved_key_dir).unwrap();
    fixture.start_coordinator(coordinator_id);

    fixture.yard(&["release", &job_arg]).run_ok();
    await_true("the job is retried because of the key", || {
        let why = fixture.yard(&["why", &job_arg]).run_ok().stdout;
        why.contains("PrepareFailed(SecretKey)") && why.contains("retried until then")
    });
    let doctor = fixture.yard(&["doctor"]).run_expecting(exit_code::REJECTED);
    assert!(doctor.stdout.contains("lost: 1 encryption key (secret default/s1)"), "{doctor}");

    fs::rename(&saved_key_dir, &key_dir).unwrap();
    let status = fixture.cluster.json(&["cluster", "status"]);
    assert_eq!(status["replication"]["kinds"]["keys"]["lost"]["items"], 0, "{status}");
    assert_eq!(fixture.cluster.wait(job), 0);
}

#[test]
fn a_coordinator_needs_its_code_store_to_vote_and_pulls_a_shared_file_once_after_an_outage() {
    let mut fixture = Fixture::start();
    fixture.submit_held_job(TINY_SHARED_FILE_BYTES);

    let backup = fixture.cluster.home.path("backup").display().to_string();
    let second_id = fixture.join_coordinator();
    let third_id = fixture.join_coordinator();
    // A regular file in place of a store's directory makes the store inaccessible.
    let third_dir = &fixture.coordinators[&third_id].directory;
    let code_store = third_dir.join("packs");
    let log_store = third_dir.join("copies");
    fs::write(&code_store, "").unwrap();
    fs::write(&log_store, "").unwrap();
    fixture.start_coordinator(second_id);
    fixture.start_coordinator(third_id);
    let is_learner = |fixture: &Fixture| {
        fixture.coordinator_status(third_id).map(|member| member["role"] == "Learner")
    };
    await_true("the leader refuses to promote the learner", || {
        let log = fs::read_to_string(fixture.cluster.dev_path("coordinator.log")).unwrap();
        log.lines().any(|line| line.contains("cannot vote") && line.contains("cannot access"))
    });
    assert_ne!(is_learner(&fixture), Some(false), "the new coordinator must not vote yet");
    fs::remove_file(&code_store).unwrap();
    await_true("the new coordinator votes", || is_learner(&fixture) == Some(false));

    // A backup fails on an unreadable store, instead of treating it as empty.
    let address = fixture.coordinators[&third_id].address.as_str();
    let save_command =
        fixture.yard(&["--address", address, "cluster", "snapshot", "save", &backup]);
    save_command
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["Y3012", "cannot list them"]);
    fs::remove_file(&log_store).unwrap();

    fixture.kill_coordinator(third_id);
    for _ in 0..3 {
        fixture.submit_held_job(SHARED_FILE_BYTES);
    }
    fixture.start_coordinator(third_id);
    fixture.await_replicated();
    let job_count = 4;
    assert_shared_file_stored_once(&fixture, third_id, job_count);
}
