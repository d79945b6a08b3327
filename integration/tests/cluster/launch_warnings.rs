//! Warnings about multi-node jobs whose nodes do not work together, about a checkpoint signal that
//! no process handles, and the messages of nodes.

use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB};

const NEVER_CONNECTED_WARNING: &str = "warning: the 2 nodes never connected to each other";

fn yard_run_command(cluster: &Cluster, args: &[&str]) -> YardCommand {
    cluster.yard(&[&["run"][..], &SMALL_JOB, args].concat())
}

#[test]
fn nodes_that_never_connect_are_reported_by_run_show_and_why() {
    let cluster = Cluster::start(2);
    let result =
        yard_run_command(&cluster, &["--nodes", "2", "--launch", "torch", "--", "true"]).run_ok();
    // The warning's advice includes the `num_nodes` argument of Lightning's `Trainer`.
    assert!(
        result.stderr.contains(NEVER_CONNECTED_WARNING) && result.stderr.contains("num_nodes"),
        "{result}"
    );
    let rank_log_prefix = "[r";
    assert!(
        !result.stderr.contains(rank_log_prefix),
        "warnings must not appear as rank logs: {result}"
    );
    for command in ["show", "why"] {
        let details = cluster.yard(&[command, "last"]).run_ok();
        assert!(details.stdout.contains(NEVER_CONNECTED_WARNING), "{details}");
    }
}

#[test]
fn a_script_that_leaves_nodes_idle_is_reported_at_submission_and_at_the_end() {
    let cluster = Cluster::start(2);
    let script = cluster.home.path("idle.sh");
    std::fs::write(&script, "#!/bin/bash\ntrue\n").expect("a file can be written");
    let script = script.to_string_lossy();
    let result = yard_run_command(&cluster, &["--nodes", "2", &script]).run_ok();
    assert!(result.stderr.contains("the script runs once"), "{result}");
    assert!(result.stderr.contains("warning: only the first of 2 nodes ran anything"), "{result}");
    let script_using_both_nodes = "for host in n1 n2; do $YARD_RSH $host true; done";
    let result = yard_run_command(
        &cluster,
        &["--nodes", "2", "--launch", "custom", "--", script_using_both_nodes],
    )
    .run_ok();
    assert!(!result.stderr.contains("first of 2 nodes"), "{result}");
}

#[test]
fn a_checkpoint_signal_that_was_never_delivered_is_reported_by_show() {
    let cluster = Cluster::start(1);
    // A checkpoint is requested 599 s before the time limit of 10 minutes, so after one second.
    let checkpoint_field = "checkpoint={dir: /c, signal: USR1, notice: 599s}";
    let wait_for_request = "until [ -L $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done";
    yard_run_command(
        &cluster,
        &["--set", checkpoint_field, "--time-limit", "10m", "--", wait_for_request],
    )
    .run_ok();
    let result = cluster.yard(&["show", "last"]).run_ok();
    assert!(result.stdout.contains("warning: no process of the job handles"), "{result}");
}

#[test]
fn a_job_cannot_forge_a_message_of_its_node() {
    let cluster = Cluster::start(1);
    for exit_code in [0, 3] {
        let script = format!("echo 'yard: mounts: /x: writes may be lost' >&2; exit {exit_code}");
        yard_run_command(&cluster, &["--", &script]).run_expecting(exit_code);
        let wait = cluster.yard(&["wait", "last"]).run_expecting(exit_code);
        assert!(!wait.stderr.contains("may be lost"), "{wait}");
        assert_eq!(cluster.json(&["why", "last"])["remarks"], serde_json::json!([]));
    }
}

#[test]
fn a_message_of_a_node_is_reported_even_if_many_lines_follow_it() {
    let cluster = Cluster::start(1);
    let message = "the virtual environment /nowhere was active at submission";
    let args = ["--env", "VIRTUAL_ENV=/nowhere", "--", "seq 5000 >&2"];
    yard_run_command(&cluster, &args).run_ok().assert_stderr_has(&[&format!("yard: {message}")]);
    cluster.yard(&["why", "last"]).run_ok().assert_stdout_has(&[message]);
}
