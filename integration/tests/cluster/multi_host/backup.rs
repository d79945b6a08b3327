//! Backups while a node is unreachable.

use super::hosts::Hosts;
use crate::world::await_true;

#[test]
fn backup_warns_if_an_unreachable_node_may_hold_part_of_an_output() {
    let mut hosts = Hosts::start_with_short_lease(2);
    let command = "if [ $YARD_NODE_NAME = n1 ]; then echo a >$YARD_OUTPUT_M/a; fi";
    hosts.yard_run_command(&format!("nodes: 2\noutputs: [m]\ncommand: {command}")).run_ok();
    await_true("n1's part of the output is copied", || {
        hosts.yard(&["show", "last", "-o", "json"]).run_ok().json()["outputs"][0]["copies"] == 1
    });
    hosts.switch_host_off(2);
    await_true("n2 is unreachable", || !hosts.is_up(2));
    hosts
        .yard(&["cluster", "snapshot", "save", "backup"])
        .run_ok()
        .assert_stderr_has(&["cannot be queried"]);
}
