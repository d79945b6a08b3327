//! The data that coordinators store outside of the log survives changes of the coordinators.
#![allow(clippy::unwrap_used)]

mod fixture;
mod last_copies;
mod schedules;

use crate::world::await_true;
use fixture::{Site, corrupt_text, files_in};
use std::fs;

/// The size of a file that the code of all jobs has.
const SHARED_BYTES: usize = 600_000;

#[test]
fn data_follows_a_replaced_coordinator_and_last_copies_are_not_dropped() {
    let mut site = Site::start();
    let finished = site.submit(false, SHARED_BYTES);
    site.submit(true, SHARED_BYTES);
    site.await_replicated();

    // A learner that cannot store the key does not vote, and the operator sees why.
    let second = site.join();
    site.coordinators[&second].block_keys();
    site.run(second);
    let refused = site.yard(&["cluster", "add", "2"]).exits(1);
    refused.says(&["cannot vote yet", "default/s1, default/s2", "cannot store the keys"]);
    let lines = ["under-replicated: 1 encryption key", "coordinator 2 cannot vote until"];
    await_true("the status shows what the learner lacks", || {
        let status = site.yard(&["cluster", "status"]).ok().out;
        lines.iter().all(|line| status.contains(line))
    });
    fs::remove_file(site.coordinators[&second].keys()).unwrap();
    await_true("it votes", || site.member(second).is_some_and(|it| it["role"] == "Follower"));
    site.await_replicated();

    // It has pulled the code of both jobs, and their shared file only once.
    let packs = site.coordinators[&second].packs("packs");
    let bytes: u64 = packs.iter().map(|pack| fs::metadata(pack).unwrap().len()).sum();
    assert_eq!((packs.len(), bytes / SHARED_BYTES as u64), (2, 1), "{bytes} bytes");

    // A removal keeps the last copy of the key.
    site.coordinators[&second].block_keys();
    let refused = site.remove(1, &[]);
    assert_eq!(refused.code, 1, "{refused}");
    refused.says(&["last copy of 1 encryption key (secrets default/s1, default/s2)", "--force"]);
    fs::remove_file(site.coordinators[&second].keys()).unwrap();

    // It also finds damage in the remaining copies while the intact ones still exist.
    corrupt_text(&site.coordinators[&second].packs("outputs"), "CODE-OF-1");
    corrupt_text(&site.coordinators[&second].packs("packs"), "code-of-2");
    corrupt_text(&files_in(&site.coordinators[&second].directory.join("copies")), "CODE-OF-1");
    let removed = site.remove(1, &[]);
    assert!(removed.code == 0 && !removed.err.contains("lost"), "{removed}");
    site.reset(1).0.says(&["copies of outputs and logs"]);
    let retried = site.yard(&["retry", &finished.to_string()]).ok();
    assert_eq!(site.cluster.wait(retried.out.trim().parse().unwrap()), 0);
    site.verify();

    a_forced_removal_names_what_it_loses(&mut site, second);
}

fn a_forced_removal_names_what_it_loses(site: &mut Site, leaving: u64) {
    let third = site.join();
    site.start_coordinator(third);
    site.yard(&["cluster", "add", &third.to_string()]).ok();
    site.coordinators[&third].block_keys();
    let removed = site.remove(leaving, &["--force"]);
    assert_eq!(removed.code, 0, "{removed}");
    removed.says(&["lost: the last copy of 1 encryption key (secrets default/s1, default/s2)"]);
    let status = site.cluster.json(&["cluster", "status"]);
    let kinds = &status["replication"]["kinds"];
    assert_eq!(kinds["keys"]["lost"]["secret_names"][0], "default/s1", "{status}");
    assert_eq!(kinds["outputs"]["items"], 3, "everything else was moved: {status}");
    site.read_all();
}

#[test]
fn a_job_waits_for_a_lost_key_until_its_file_is_copied_back() {
    let mut site = Site::start();
    let job = site.submit(true, 1);
    let id = job.to_string();
    site.kill(1);
    let keys = site.coordinators[&1].keys();
    let saved = site.cluster.home.path("saved-keys");
    fs::rename(&keys, &saved).unwrap();
    site.start_coordinator(1);

    site.yard(&["release", &id]).ok();
    await_true("the job is retried because of the key", || {
        let why = site.yard(&["why", &id]).ok().out;
        why.contains("PrepareFailed(SecretKey)") && why.contains("retried until then")
    });
    let doctor = site.yard(&["doctor"]).exits(1);
    assert!(doctor.out.contains("lost: 1 encryption key (secret default/s1)"), "{doctor}");

    fs::rename(&saved, &keys).unwrap();
    let status = site.cluster.json(&["cluster", "status"]);
    assert_eq!(status["replication"]["kinds"]["keys"]["lost"]["items"], 0, "{status}");
    assert_eq!(site.cluster.wait(job), 0);
}

#[test]
fn a_coordinator_needs_a_working_store_to_vote_and_pulls_a_shared_file_once_after_an_outage() {
    let mut site = Site::start();
    site.submit(true, 1);

    let backup = site.cluster.home.path("backup").display().to_string();
    let second = site.join();
    let third = site.join();
    let [code, logs] = ["packs", "copies"].map(|it| site.coordinators[&third].directory.join(it));
    fs::write(&code, "").unwrap();
    fs::write(&logs, "").unwrap();
    site.start_coordinator(second);
    site.start_coordinator(third);
    let is_learner = |site: &Site| site.member(third).map(|it| it["role"] == "Learner");
    await_true("the leader holds back the vote", || {
        let log = fs::read_to_string(site.cluster.dev("coordinator.log")).unwrap();
        log.lines().any(|line| line.contains("cannot vote") && line.contains("cannot access"))
    });
    assert_ne!(is_learner(&site), Some(false));
    fs::remove_file(&code).unwrap();
    await_true("it votes", || is_learner(&site) == Some(false));

    // A backup does not take an unreadable store for an empty one.
    let address = site.coordinators[&third].address.as_str();
    let saved = site.yard(&["--address", address, "cluster", "snapshot", "save", &backup]);
    saved.exits(1).says(&["Y3012", "cannot list them"]);
    fs::remove_file(&logs).unwrap();

    site.kill(third);
    for _ in 0..3 {
        site.submit(true, SHARED_BYTES);
    }
    site.start_coordinator(third);
    site.await_replicated();
    let packs = site.coordinators[&third].packs("packs");
    let bytes: u64 = packs.iter().map(|pack| fs::metadata(pack).unwrap().len()).sum();
    assert_eq!((packs.len(), bytes / SHARED_BYTES as u64), (4, 1), "{bytes} bytes");
}
