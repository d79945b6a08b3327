//! The nodes of a gang communicate through their agents while it starts. These tests start gangs
//! under network and process faults.

use super::hosts::MultiHostCluster;
use crate::exit_code;
use crate::world::await_true;
use std::process::Command;

/// Each rank prints its host. `mpirun` starts its daemons on the other hosts through the agents.
const PRINT_HOSTS_JOB_YAML: &str = "nodes: 4\nranks_per_node: 1\n\
    resources: {cpus: 0.1, memory: 64MiB}\n\
    launch: mpi\ncommand: echo rank $YARD_RANK on $(hostname)\n";

/// Fails the test with installation advice if `mpirun` is missing, rather than passing silently.
fn require_mpi() {
    let version_output = Command::new("mpirun").arg("--version").output();
    let is_installed = version_output.is_ok_and(|output| output.status.success());
    assert!(is_installed, "mpirun is missing, and this test runs it: apt-get install openmpi-bin");
}

fn assert_gang_runs_on_all_hosts(hosts: &MultiHostCluster) {
    let result = hosts.yard_run_command(PRINT_HOSTS_JOB_YAML).run_ok();
    let mut lines: Vec<&str> = result.stdout.lines().collect();
    lines.sort_unstable();
    let expected = (0..4).map(|rank| format!("[r{rank}] rank {rank} on n{}", rank + 1));
    assert_eq!(lines, expected.collect::<Vec<String>>(), "{result}");
}

#[test]
fn gang_starts_on_four_hosts_before_and_after_an_agent_restart() {
    require_mpi();
    let hosts = MultiHostCluster::start(4);
    assert_gang_runs_on_all_hosts(&hosts);
    let agent = hosts.agent(2);
    agent.kill();
    agent.await_exit();
    // The host restarts its agent automatically.
    assert_gang_runs_on_all_hosts(&hosts);
}

#[test]
fn gang_starts_through_the_coordinator_if_the_agent_port_is_blocked() {
    require_mpi();
    let hosts = MultiHostCluster::start(4);
    // 7101 is the port on which agents accept connections from other agents.
    hosts.drop_packets(1, "iif eth0 ipproto tcp dport 7101");
    assert_gang_runs_on_all_hosts(&hosts);
}

/// In the *preflight*, the nodes test their connections to each other before the ranks start.
#[test]
fn preflight_names_the_pair_of_nodes_that_cannot_connect() {
    let hosts = MultiHostCluster::start(4);
    // Without a Python on its PATH, the preflight is the same whether or not PyTorch is installed.
    let job_yaml = "nodes: 4\nresources: {cpus: 0.1, memory: 64MiB}\nlaunch: torch\n\
                    preflight: true\nretry: {infra: 0}\nenv: {PATH: /nonexistent}\n\
                    command: [/bin/echo, ran]\n";
    assert_eq!(hosts.yard_run_command(job_yaml).run_ok().stdout.matches("ran").count(), 4);
    // Make n3 drop TCP packets from n2 (10.77.0.4) to high ports, which include those of the
    // preflight.
    hosts.drop_packets(3, "from 10.77.0.4 ipproto tcp dport 20000-65000");
    let result = hosts.yard_run_command(job_yaml).run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    result.assert_stderr_has(&["PrepareFailed(Barrier)"]);
    // The rule also drops n2's replies to n3, so the check fails on both nodes, and either may
    // report first.
    let possible_errors = ["n2 cannot reach n3 at 10.77.0.5:", "n3 cannot reach n2 at 10.77.0.4:"];
    assert!(possible_errors.iter().any(|error| result.stderr.contains(error)), "{result}");
}

#[test]
fn gang_starts_even_if_the_coordinator_restarts_during_prepare() {
    require_mpi();
    let mut hosts = MultiHostCluster::start(2);
    let workdir = hosts.home.work_dir().to_path_buf();
    let job_yaml = "nodes: 2\nranks_per_node: 1\nresources: {cpus: 0.1, memory: 64MiB}\n\
                    launch: mpi\n\
                    prepare: touch on-$(hostname); while [ ! -e go ]; do sleep 0.1; done\n\
                    command: echo rank $YARD_RANK on $(hostname)\n";
    std::fs::write(workdir.join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    await_true("both nodes prepare", || {
        ["on-n1", "on-n2"].iter().all(|name| workdir.join(name).exists())
    });
    hosts.kill_coordinator(1);
    std::fs::write(workdir.join("go"), "").expect("a file can be written");
    hosts.start_coordinator(1);
    await_true("the coordinator leads", || hosts.yard(&["cluster", "status"]).run().exit_code == 0);
    hosts.yard(&["wait", &job]).run_ok();
    let stdout = hosts.yard(&["logs", &job]).run_ok().stdout;
    assert!(stdout.contains("rank 0 on n1") && stdout.contains("rank 1 on n2"), "{stdout}");
}
