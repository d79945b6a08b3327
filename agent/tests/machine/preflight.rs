//! The preflight of a gang: whether it runs the all-reduce, and on which port.

use crate::machine::gangs::{nodes, start};
use crate::machine::harness::id;
use std::os::unix::fs::PermissionsExt;
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_core::launch::PORTS;

/// The first node's preflight log, with this shell script as `python3`; `None` for no `python3`.
async fn preflight_log(python: Option<&str>) -> String {
    let tools = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if let Some(script) = python {
        let path = tools.path().join("python3");
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let (_shared_dir, mut nodes) = nodes(2).await;
    let path = tools.path().display();
    let yaml = format!("nodes: 2\npreflight: true\nenv: {{PATH: {path}}}\ncommand: [/bin/true]");
    start(&mut nodes, &yaml, 1).await;
    for node in &mut nodes {
        node.wait_until(|received| received.is_reaped(id(1))).await;
        assert_eq!(node.received.causes(id(1)), [ExitCause::Exited(0)]);
    }
    [Kind::Out, Kind::Err].map(|kind| nodes[0].output(0, Writer::Prepare, kind)).concat()
}

#[tokio::test]
async fn the_all_reduce_runs_if_python_finds_torch_and_takes_no_port_of_an_allocation() {
    let log = preflight_log(Some("[ $# = 2 ] || echo port $6")).await;
    let port = log.lines().find_map(|line| line.strip_prefix("port "));
    assert!(port.is_some_and(|port| !PORTS.contains(&port.parse().unwrap())), "{log}");
    assert!(!log.contains("skipped"), "{log}");
}

#[tokio::test]
async fn a_skipped_all_reduce_is_reported_with_the_nodes_that_lack_torch() {
    let log = preflight_log(Some("[ $YARD_NODE_RANK = 0 ]")).await;
    assert!(log.contains("skipped the all-reduce") && log.contains("on yard-node-1\n"), "{log}");
    let log = preflight_log(None).await;
    assert!(log.contains("PyTorch on yard-node-0, yard-node-1\n"), "{log}");
}
