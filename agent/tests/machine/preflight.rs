//! The preflight check, in which the nodes of a gang test their connections before the ranks start:
//! whether it runs its all-reduce test, and on which port.

use crate::machine::gangs::{start_gang, start_nodes};
use crate::machine::harness::{FIRST_TASK, assignment_id};
use std::os::unix::fs::PermissionsExt;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_common::ExitCause;
use yard_core::launch::RENDEZVOUS_PORTS;

/// Runs a gang of two nodes, and returns the first node's prepare log, to which the preflight check
/// writes. `fake_python_script` is a shell script that is installed as `python3`; with `None`,
/// there is no `python3`.
async fn run_preflight(fake_python_script: Option<&str>) -> String {
    let bin_dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if let Some(script) = fake_python_script {
        let python_path = bin_dir.path().join("python3");
        std::fs::write(&python_path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&python_path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let (_shared_dir, mut nodes) = start_nodes(2).await;
    let search_path = bin_dir.path().display();
    let yaml =
        format!("nodes: 2\npreflight: true\nenv: {{PATH: {search_path}}}\ncommand: [/bin/true]");
    let ranks_per_node = 1;
    start_gang(&mut nodes, &yaml, ranks_per_node).await;
    let allocation_id = 1;
    let assignment = assignment_id(allocation_id);
    for node in &mut nodes {
        node.wait_until(|reports| reports.is_reaped(assignment)).await;
        assert_eq!(node.report_log.exit_causes(assignment), [ExitCause::Exited(0)]);
    }
    [StreamKind::Stdout, StreamKind::Stderr]
        .map(|kind| nodes[0].read_log(FIRST_TASK, WriterId::Prepare, kind))
        .concat()
}

#[tokio::test]
async fn the_all_reduce_runs_if_torch_is_installed_and_avoids_the_rendezvous_ports() {
    // The fake `python3` is called twice: with two arguments to check for PyTorch, and with more to
    // run the all-reduce, whose sixth argument is its port.
    let log = run_preflight(Some("[ $# = 2 ] || echo port $6")).await;
    let port = log.lines().find_map(|line| line.strip_prefix("port "));
    assert!(port.is_some_and(|port| !RENDEZVOUS_PORTS.contains(&port.parse().unwrap())), "{log}");
    assert!(!log.contains("skipped"), "{log}");
}

#[tokio::test]
async fn a_skipped_all_reduce_is_reported_with_the_nodes_that_lack_torch() {
    // Only the first node has PyTorch.
    let log = run_preflight(Some("[ $YARD_NODE_RANK = 0 ]")).await;
    assert!(log.contains("skipped the all-reduce") && log.contains("on yard-node-1\n"), "{log}");
    let log = run_preflight(None).await;
    assert!(log.contains("PyTorch on yard-node-0, yard-node-1\n"), "{log}");
}
