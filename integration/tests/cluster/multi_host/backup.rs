//! Backups while a node is unreachable.

use super::hosts::MultiHostCluster;
use crate::world::await_true;

#[test]
fn backup_warns_if_an_unreachable_node_may_hold_part_of_an_output() {
    let mut hosts = MultiHostCluster::start_with_short_lease(2);
    // The job runs on both nodes, but only n1 writes to the output.
    let command = "if [ $YARD_NODE_NAME = n1 ]; then echo a >$YARD_OUTPUT_MODEL/a; fi";
    let job_yaml = format!("nodes: 2\noutputs: [model]\ncommand: {command}");
    hosts.yard_run_command(&job_yaml).run_ok();

    let n2_host = 2;
    hosts.switch_host_off(n2_host);
    hosts.kill_coordinator(1);
    std::fs::remove_dir_all(hosts.home.path("m1/coordinator/outputs")).expect("there are copies");
    hosts.start_coordinator(1);
    await_true("n2 is lost", || hosts.node_details(n2_host)["state"] == "Lost");
    hosts
        .yard(&["cluster", "snapshot", "save", "backup"])
        .run_ok()
        .assert_stderr_has(&["cannot be queried"]);
}
