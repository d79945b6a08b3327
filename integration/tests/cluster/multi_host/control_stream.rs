//! Nodes that send heartbeats, but whose control stream does not work.

use super::hosts::MultiHostCluster;
use crate::world::await_true;

const CONDITION_METRIC: &str = "yard_conditions{kind=\"ControlStream\"}";

#[test]
fn a_node_whose_stream_keeps_breaking_gets_no_jobs_until_one_lasts() {
    let hosts = MultiHostCluster::start(1);
    let crash_agent = || {
        let agent = hosts.agent(1);
        await_true("the agent has a stream", || hosts.node_details(1)["facts"].is_object());
        agent.kill();
        agent.await_exit();
        await_true("the stream is closed", || !hosts.node_details(1)["facts"].is_object());
    };
    await_true("the node is unhealthy", || {
        crash_agent();
        hosts.metric(CONDITION_METRIC) == 1
    });
    // Keep the agent from recovering while the commands run.
    let agent = hosts.agent(1);
    agent.freeze();
    let job = hosts.yard(&["submit", "--", "true"]).run_ok().stdout;
    hosts.yard(&["node", "ls"]).run_ok().assert_stdout_has(&["ControlStream"]);
    let cause = "the agent's connection to the leader keeps breaking";
    hosts.yard(&["why", job.trim()]).run().assert_stdout_has(&["n1 has ControlStream", cause]);
    assert_eq!(hosts.yard(&["show", job.trim(), "-o", "json"]).run_ok().json()["state"], "Queued");
    agent.thaw();
    hosts.yard(&["wait", job.trim()]).run_ok();
    assert_eq!(hosts.metric(CONDITION_METRIC), 0);
}
