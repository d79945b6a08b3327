//! How a job's isolation class is chosen, and how unreachable nodes are reported to the user.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::yard::CommandResult;
use crate::world::{Cluster, await_some, await_true};
use serde_json::json;

fn assert_stdout_contains(result: &CommandResult, parts: &[&str]) {
    assert!(
        parts.iter().all(|part| result.stdout.contains(part)),
        "{parts:?} are not all in {result}"
    );
}

#[test]
fn isolation_settings_are_inherited_from_the_pool_overridden_and_validated() {
    let cluster = Cluster::start_with_short_lease(1);
    // Submits a job, and returns its isolation class and its `cut_off_ms`: how long its ranks
    // outlive a partition.
    let submit_and_get_isolation = |flags: &[&str]| {
        let job = cluster.job(cluster.submit(&[flags, &["--", "true"]].concat()));
        json!([job["isolation"], job["cut_off_ms"]])
    };
    assert_eq!(submit_and_get_isolation(&[]), json!(["Fenced", 3_600_000]));
    cluster.yard(&["pool", "set", "default", "--isolation", "tolerant", "--fence", "20s"]).run_ok();
    assert_stdout_contains(
        &cluster.yard(&["pool", "show", "default"]).run_ok(),
        &["are tolerant", "killed within 20s"],
    );
    assert_eq!(submit_and_get_isolation(&[]), json!(["Tolerant", 6 * 3_600_000]));
    assert_eq!(submit_and_get_isolation(&["--set", "isolation=fenced"]), json!(["Fenced", 20_000]));
    // A lease of 13 s exceeds the default of 3 s by 10 s, which the ranks get in addition.
    assert_eq!(
        submit_and_get_isolation(&["--set", "isolation.lease=13s"]),
        json!(["Tolerant", 6 * 3_600_000 + 10_000])
    );
    let lease_and_class = ["--set", "isolation.lease=3s", "--set", "isolation.class=fenced"];
    assert_eq!(submit_and_get_isolation(&lease_and_class), json!(["Fenced", 20_000]));
    assert_stdout_contains(
        &cluster.yard(&["show", "last"]).run_ok(),
        &["fenced; on a partitioned node", "20s"],
    );

    // With only one coordinator, a `strict` job is refused unless it sets its own lease duration.
    let run_strict_args = ["run", "--set", "isolation.class=strict"];
    let rejection = cluster.yard(&[&run_strict_args[..], &["--", "true"]].concat()).run();
    rejection.assert_stderr_has(&["this cluster has only one", "lease: 1m"]);
    cluster
        .yard(&[&run_strict_args[..], &["--set", "isolation.lease=1m", "--", "true"]].concat())
        .run_ok();
    // A pool's fence time must be at least 10 s.
    cluster
        .yard(&["pool", "set", "default", "--fence", "1s"])
        .run()
        .assert_stderr_has(&["--fence", "10s"]);
}

/// The suffix `_as_root` marks a test that needs root.
#[test]
fn job_is_requeued_only_after_confirm_dead_if_most_nodes_are_unreachable_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(3);
    // A node has stored the arbiter set once its file holds the addresses of both other nodes. The
    // address of every host begins with `10.77.`.
    let has_arbiters = |host: u8| {
        let file = hosts.home.path(&format!("n{host}/agent/identity/arbiters"));
        let bytes = std::fs::read(file).unwrap_or_default();
        bytes.windows(6).filter(|window| window == b"10.77.").count() == 2
    };
    await_true("each node has two arbiters", || (1..=3).all(has_arbiters));
    let submit_args = ["submit", "--nodes", "2", "--cpus", "0.1", "--memory", "64MiB"];
    let selector_and_command = ["--set", "place.only_nodes=n2,n3", "--", "sleep", "1000"];
    hosts.yard(&[&submit_args[..], &selector_and_command].concat()).run_ok();
    let job_state = |hosts: &MultiHostCluster| {
        hosts.yard(&["show", "last", "-o", "json"]).run_ok().json()["state"].clone()
    };
    await_true("the job runs", || job_state(&hosts) == "Running");
    hosts.switch_host_off(2);
    hosts.switch_host_off(3);
    let unreachable_nodes = await_some("both nodes are reported as unreachable", || {
        let why = hosts.yard(&["why", "last", "-o", "json"]).run_ok().json();
        // `progress.unheard` describes the job's unreachable nodes.
        Some(why["progress"]["unheard"].clone())
            .filter(|unreachable_nodes| unreachable_nodes["count"] == 2)
    });
    assert_eq!(unreachable_nodes["waits_for"], "Confirmation");
    let why = hosts.yard(&["why", "last"]).run_ok();
    assert_stdout_contains(&why, &["2 of 3 nodes are unreachable", "yard node confirm-dead n2 n3"]);
    hosts.yard(&["node", "confirm-dead", "--yes", "n2", "n3"]).run_ok();
    assert_eq!(job_state(&hosts), "Queued");
}
