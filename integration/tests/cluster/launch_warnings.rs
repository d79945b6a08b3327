//! Warnings about multi-node jobs whose nodes do not work together, and about a checkpoint signal
//! that no process handles.

use crate::world::yard::Yard;
use crate::world::{Cluster, SMALL};

const UNCONNECTED: &str = "warning: the 2 nodes never connected to each other";

fn run(cluster: &Cluster, args: &[&str]) -> Yard {
    cluster.yard(&[&["run"][..], &SMALL, args].concat())
}

#[test]
fn nodes_that_never_connect_are_reported_by_run_show_and_why() {
    let cluster = Cluster::start(2);
    let result = run(&cluster, &["--nodes", "2", "--launch", "torch", "--", "true"]).ok();
    assert!(result.err.contains(UNCONNECTED) && result.err.contains("num_nodes"), "{result}");
    assert!(!result.err.contains("[r"), "the findings of single nodes are not logs: {result}");
    for command in ["show", "why"] {
        let details = cluster.yard(&[command, "last"]).ok();
        assert!(details.out.contains(UNCONNECTED), "{details}");
    }
}

#[test]
fn a_script_that_leaves_nodes_idle_is_reported_at_submission_and_at_the_end() {
    let cluster = Cluster::start(2);
    let script = cluster.home.path("idle.sh");
    std::fs::write(&script, "#!/bin/bash\ntrue\n").expect("a file can be written");
    let script = script.to_string_lossy();
    let result = run(&cluster, &["--nodes", "2", &script]).ok();
    assert!(result.err.contains("the script runs once"), "{result}");
    assert!(result.err.contains("warning: only the first of 2 nodes ran anything"), "{result}");
    let script_using_both_nodes = "for host in n1 n2; do $YARD_RSH $host true; done";
    let result =
        run(&cluster, &["--nodes", "2", "--launch", "custom", "--", script_using_both_nodes]).ok();
    assert!(!result.err.contains("first of 2 nodes"), "{result}");
}

#[test]
fn a_checkpoint_signal_that_was_never_delivered_is_reported_by_show() {
    let cluster = Cluster::start(1);
    let checkpoint = "checkpoint={dir: /c, signal: USR1, notice: 599s}";
    let wait_for_request = "until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done";
    run(&cluster, &["--set", checkpoint, "--time-limit", "10m", "--", wait_for_request]).ok();
    let result = cluster.yard(&["show", "last"]).ok();
    assert!(result.out.contains("warning: no process of the job handles"), "{result}");
}
