//! Agents that restart: after a graceful stop, after a power-off, and from an old backup of their
//! data directory.
//!
//! The ranks of a job that is submitted through a [`Gate`] wait until the test opens that gate.

use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// The exit code with which a gate lets its waiting ranks exit.
const EXIT_SUCCESS: u8 = 0;

/// The flags that restrict a job to `node`.
fn only_on_node_flags(node: &str) -> [String; 2] {
    ["--set".into(), format!("place.only_nodes=[{node}]")]
}

/// The kind of each attempt's exit cause, such as `Exited` or `NodeLost`, oldest attempt first.
pub(crate) fn attempt_cause_kinds(cluster: &Cluster, job: u64) -> Vec<String> {
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let items = attempts["items"].as_array().cloned().unwrap_or_default();
    let cause_kind =
        |item: &serde_json::Value| item["cause"]["kind"].as_str().unwrap_or("").to_string();
    items.iter().rev().map(cause_kind).collect()
}

/// Stops an agent with `SIGTERM`, as a service manager does, and waits for its exit.
pub(crate) fn terminate_agent(cluster: &Cluster, node: &str) {
    let agent = cluster.daemon(node);
    agent.terminate();
    agent.await_exit();
}

#[test]
fn first_job_after_a_graceful_restart_is_not_lost() {
    let cluster = Cluster::start_with_short_lease(1);
    for _ in 0..2 {
        terminate_agent(&cluster, "n1");
        // The outage must exceed the lease, so that the coordinators have promised not to renew it.
        // `silent_ms` is the age of the node's last heartbeat.
        await_true("the node's lease has expired", || {
            cluster.json(&["node", "show", "n1"])["silent_ms"].as_u64() > Some(4_500)
        });
        // The job is placed as soon as the node accepts work again.
        let job = cluster.submit(&["--", "sleep", "1.5"]);
        cluster.start_stopped_daemons();
        assert_eq!(cluster.wait(job), 0);
        assert_eq!(attempt_cause_kinds(&cluster, job), ["Exited"]);
    }
}

/// Installs a fake `systemctl` that reports that the machine is powering off. It comes first on
/// `PATH`.
pub(crate) fn fake_power_off_in_progress(cluster: &Cluster) {
    let directory = cluster.home.program_overrides_dir();
    fs::create_dir_all(&directory).expect("a directory can be created");
    let systemd_jobs = "20 shutdown.target start waiting\n17 poweroff.target start waiting";
    let file = directory.join("systemctl");
    fs::write(&file, format!("#!/bin/sh\necho '{systemd_jobs}'\n")).expect("a file can be written");
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(&file, mode).expect("the file can be made executable");
}

#[test]
fn gang_moves_immediately_when_its_node_powers_off() {
    let cluster = Cluster::start_with_short_lease(3);
    let gate = Gate::new(&cluster, "gang");
    // The job has no infrastructure retries, to show that a power-off uses none.
    let job = gate.submit(&cluster, &["--nodes", "2", "--set", "retry.infra=0"]);
    let await_starts_of_both_ranks = |start_count| {
        for rank in [0, 1] {
            gate.await_rank_starts(rank, start_count);
        }
    };
    await_starts_of_both_ranks(1);
    let node = cluster.job(job)["nodes_held"][0].as_str().expect("a node").to_string();
    fake_power_off_in_progress(&cluster);
    terminate_agent(&cluster, &node);
    // The agent stopped its ranks before it exited. The whole gang restarts without that node.
    await_starts_of_both_ranks(2);
    let allocated_nodes = cluster.job(job)["nodes_held"].clone();
    assert!(
        !allocated_nodes.as_array().expect("nodes").contains(&node.clone().into()),
        "{allocated_nodes}"
    );
    gate.open_with_exit_code(EXIT_SUCCESS);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["PlannedEvent", "Exited"]);
    // After the next boot, the node accepts jobs again.
    fs::remove_dir_all(cluster.home.program_overrides_dir()).expect("a directory can be removed");
    cluster.start_stopped_daemons();
    let node_flags = only_on_node_flags(&node);
    let job = cluster.submit(&[&node_flags[0], &node_flags[1], "--", "true"]);
    assert_eq!(cluster.wait(job), 0);
}

/// Copies a running agent's directory. `cp` fails if the agent removes a file meanwhile, so the
/// copy is retried.
fn copy_directory(from: &Path, to: &Path) {
    await_true("the directory is copied", || {
        let _ = fs::remove_dir_all(to);
        Command::new("cp").arg("-a").args([from, to]).status().expect("cp can be run").success()
    });
}

#[test]
fn restored_data_directory_repeats_no_task_and_blocks_no_gang() {
    let cluster = Cluster::start(2);
    let node_flags = only_on_node_flags("n1");
    // The backup is taken while an array is running.
    let task_log = cluster.home.path("ran");
    let script = format!("echo $YARD_TASK_INDEX >>{}; sleep 0.1", task_log.display());
    let args = [&node_flags[0], &node_flags[1], "--array", "0-19", "--", "bash", "-c", &script];
    let array_job = cluster.submit(&args);
    let started_task_count = || fs::read_to_string(&task_log).unwrap_or_default().lines().count();
    await_true("the first task has run", || started_task_count() > 0);
    let data_dir = cluster.dev_path("n1");
    let backup_dir = cluster.dev_path("n1.backup");
    copy_directory(&data_dir, &backup_dir);
    assert_eq!(cluster.wait(array_job), 0);
    assert_eq!(started_task_count(), 20);
    // Start another job after the backup, and restore the directory while that job is running.
    let gate = Gate::new(&cluster, "unknown");
    let newer_job = gate.submit(&cluster, &[&node_flags[0], &node_flags[1]]);
    let rank = gate.await_process_of_rank(0);
    // Without cgroups, the agent detects the restore only because the coordinator has received a
    // report that the restored directory lacks. So the test waits until the start is reported.
    await_true("the start is reported", || cluster.job(newer_job)["state"] == "Running");
    terminate_agent(&cluster, "n1");
    fs::remove_dir_all(&data_dir).expect("a directory can be removed");
    fs::rename(&backup_dir, &data_dir).expect("a directory can be renamed");
    cluster.start_stopped_daemons();
    // The agent kills that job's rank, and the job is retried.
    rank.await_exit();
    gate.await_rank_starts(0, 2);
    gate.open_with_exit_code(EXIT_SUCCESS);
    assert_eq!(cluster.wait(newer_job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, newer_job), ["NodeLost", "Exited"]);
    let gang_job = cluster.submit(&["--nodes", "2", "--", "true"]);
    assert_eq!(cluster.wait(gang_job), 0);
    assert_eq!(started_task_count(), 20, "finished tasks must not run again");
    // The restore is detected only once: another restart of the agent disturbs no job.
    let gate = Gate::new(&cluster, "after");
    let job = gate.submit(&cluster, &[&node_flags[0], &node_flags[1]]);
    let rank = gate.await_process_of_rank(0);
    cluster.kill("n1");
    cluster.start_stopped_daemons();
    gate.open_with_exit_code(EXIT_SUCCESS);
    rank.await_exit();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(attempt_cause_kinds(&cluster, job), ["Exited"]);
}
