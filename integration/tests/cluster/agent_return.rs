//! Agents that come back: from a leave, from a machine that went down, from a directory that was
//! put back to an earlier time.

use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Flags of a job that runs on one node alone.
fn only_on(node: &str) -> [String; 2] {
    ["--set".into(), format!("place.only_nodes=[{node}]")]
}

/// The attempts of a job, the first one first: how each ended.
pub(crate) fn causes(cluster: &Cluster, job: u64) -> Vec<String> {
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let items = attempts["items"].as_array().cloned().unwrap_or_default();
    let kind = |item: &serde_json::Value| item["cause"]["kind"].as_str().unwrap_or("").to_string();
    items.iter().rev().map(kind).collect()
}

/// Stops an agent as a service manager does, and waits until it has ended.
pub(crate) fn stop(cluster: &Cluster, node: &str) {
    let agent = cluster.part(node);
    agent.terminate();
    agent.await_end();
}

#[test]
fn the_first_job_after_a_leave_is_not_lost() {
    let cluster = Cluster::start_with_short_lease(1);
    for _ in 0..2 {
        stop(&cluster, "n1");
        // For longer than its lease: the members have promised it away.
        await_true("the node is silent", || {
            cluster.json(&["node", "show", "n1"])["silent_ms"].as_u64() > Some(4_500)
        });
        // Placed the moment at which the node takes work again.
        let job = cluster.submit(&["--", "sleep", "1.5"]);
        cluster.start_again();
        assert_eq!(cluster.wait(job), 0);
        assert_eq!(causes(&cluster, job), ["Exited"]);
    }
}

/// Puts a `systemctl` in front of the machine's, which tests have no systemd for: it answers as
/// that of a machine that is switched off.
pub(crate) fn switch_off(cluster: &Cluster) {
    let folder = cluster.home.programs();
    fs::create_dir_all(&folder).expect("a folder can be made");
    let jobs = "20 shutdown.target start waiting\n17 poweroff.target start waiting";
    let file = folder.join("systemctl");
    fs::write(&file, format!("#!/bin/sh\necho '{jobs}'\n")).expect("a file can be written");
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(&file, mode).expect("it can be made a program");
}

#[test]
fn what_runs_on_a_machine_that_is_switched_off_runs_elsewhere_at_once() {
    let cluster = Cluster::start_with_short_lease(3);
    let gate = Gate::new(&cluster, "gang");
    let job = gate.submit(&cluster, &["--nodes", "2", "--set", "retry.infra=0"]);
    gate.starts(0, 1);
    gate.starts(1, 1);
    let node = cluster.job(job)["nodes_held"][0].as_str().expect("a node").to_string();
    switch_off(&cluster);
    stop(&cluster, &node);
    // It has waited for its ranks, and their whole gang goes on without it.
    gate.starts(0, 2);
    gate.starts(1, 2);
    let held = cluster.job(job)["nodes_held"].clone();
    assert!(!held.as_array().expect("nodes").contains(&node.clone().into()), "{held}");
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["PlannedEvent", "Exited"]);
    // After the boot it is as any other.
    fs::remove_dir_all(cluster.home.programs()).expect("a folder can be removed");
    cluster.start_again();
    let flags = only_on(&node);
    let job = cluster.submit(&[&flags[0], &flags[1], "--", "true"]);
    assert_eq!(cluster.wait(job), 0);
}

/// Copies a running agent's directory. A try fails if the agent removes a file meanwhile.
fn copy(from: &Path, to: &Path) {
    await_true("the directory is copied", || {
        let _ = fs::remove_dir_all(to);
        Command::new("cp").arg("-a").args([from, to]).status().expect("cp can be run").success()
    });
}

#[test]
fn a_directory_of_an_earlier_time_runs_nothing_again_and_holds_up_no_gang() {
    let cluster = Cluster::start(2);
    let flags = only_on("n1");
    // The backup is of a moment at which an array was on its way.
    let log = cluster.home.path("ran");
    let task = format!("echo $YARD_TASK_INDEX >>{}; sleep 0.1", log.display());
    let words = [&flags[0], &flags[1], "--array", "0-19", "--", "bash", "-c", &task];
    let array = cluster.submit(&words);
    let ran = || fs::read_to_string(&log).unwrap_or_default().lines().count();
    await_true("the first task has run", || ran() > 0);
    let directory = cluster.dev("n1");
    let backup = cluster.dev("n1.backup");
    copy(&directory, &backup);
    assert_eq!(cluster.wait(array), 0);
    assert_eq!(ran(), 20);
    // Something runs when it is put back, of which the backup knows nothing.
    let gate = Gate::new(&cluster, "unknown");
    let unknown = gate.submit(&cluster, &[&flags[0], &flags[1]]);
    let rank = gate.only_process(0);
    // Without cgroups, only a report that the backup lacks reveals the restore.
    await_true("the start is reported", || cluster.job(unknown)["state"] == "Running");
    stop(&cluster, "n1");
    fs::remove_dir_all(&directory).expect("a directory can be removed");
    fs::rename(&backup, &directory).expect("a directory can be renamed");
    cluster.start_again();
    // It is ended, and tried again.
    rank.await_end();
    gate.starts(0, 2);
    gate.open(0);
    assert_eq!(cluster.wait(unknown), 0);
    assert_eq!(causes(&cluster, unknown), ["NodeLost", "Exited"]);
    let gang = cluster.submit(&["--nodes", "2", "--", "true"]);
    assert_eq!(cluster.wait(gang), 0);
    assert_eq!(ran(), 20, "tasks that had ended ran again");
    // Once found out, it is as any other: another start of the agent harms nothing.
    let gate = Gate::new(&cluster, "after");
    let job = gate.submit(&cluster, &[&flags[0], &flags[1]]);
    let rank = gate.only_process(0);
    cluster.kill("n1");
    cluster.start_again();
    gate.open(0);
    rank.await_end();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["Exited"]);
}
