//! Placement of a retry after a job has failed on a node.

use crate::world::Cluster;

#[test]
fn failed_job_is_retried_on_another_node() {
    let cluster = Cluster::start(2);
    let flags = ["--set", "retry.user=1", "--set", "retry.backoff=1s..1s"];
    let args = [&flags[..], &["--", "bash", "-c", "exit $((YARD_ATTEMPT == 1))"]].concat();
    let job = cluster.submit(&args);
    assert_eq!(cluster.wait(job), 0);
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let items = attempts["items"].as_array().expect("attempts").iter();
    // The JSON calls assignments `shares`.
    let nodes: Vec<_> = items.map(|attempt| attempt["shares"][0]["node"].to_string()).collect();
    assert!(nodes.len() == 2 && nodes[0] != nodes[1], "{attempts}");
}
