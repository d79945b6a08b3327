//! Isolation as people choose it, and what they are told while machines are not heard.

use crate::multi_host::hosts::Hosts;
use crate::world::yard::Ran;
use crate::world::{Cluster, await_some, await_true};
use serde_json::json;

fn shows(ran: &Ran, parts: &[&str]) {
    assert!(parts.iter().all(|part| ran.out.contains(part)), "{parts:?} are not all in {ran}");
}

#[test]
fn a_job_has_the_isolation_that_it_names_or_that_of_its_pool() {
    let cluster = Cluster::start_with_short_lease(1);
    let of = |more: &[&str]| {
        let job = cluster.job(cluster.submit(&[more, &["--", "true"]].concat()));
        json!([job["isolation"], job["cut_off_ms"]])
    };
    assert_eq!(of(&[]), json!(["Fenced", 3_600_000]));
    cluster.yard(&["pool", "set", "default", "--isolation", "tolerant", "--fence", "20s"]).ok();
    shows(&cluster.yard(&["pool", "show", "default"]).ok(), &["are tolerant", "killed within 20s"]);
    assert_eq!(of(&[]), json!(["Tolerant", 6 * 3_600_000]));
    assert_eq!(of(&["--set", "isolation=fenced"]), json!(["Fenced", 20_000]));
    assert_eq!(of(&["--set", "isolation.lease=13s"]), json!(["Tolerant", 6 * 3_600_000 + 10_000]));
    let both = ["--set", "isolation.lease=3s", "--set", "isolation.class=fenced"];
    assert_eq!(of(&both), json!(["Fenced", 20_000]));
    shows(&cluster.yard(&["show", "last"]).ok(), &["fenced; on a partitioned node", "20s"]);

    let strict = ["run", "--set", "isolation.class=strict"];
    let refused = cluster.yard(&[&strict[..], &["--", "true"]].concat()).run();
    refused.says(&["this cluster has only one", "lease: 1m"]);
    cluster.yard(&[&strict[..], &["--set", "isolation.lease=1m", "--", "true"]].concat()).ok();
    cluster.yard(&["pool", "set", "default", "--fence", "1s"]).run().says(&["fence_ms", "10s"]);
}

#[test]
fn work_on_most_of_a_fleet_stays_there_until_somebody_says_that_it_is_off_as_root() {
    let mut hosts = Hosts::start_with_short_lease(3);
    // All have written down a roll of three when the next one is the same.
    let has_arbiters = |number: u8| {
        let file = hosts.home.path(&format!("n{number}/agent/identity/arbiters"));
        let bytes = std::fs::read(file).unwrap_or_default();
        bytes.windows(6).filter(|part| part == b"10.77.").count() == 2
    };
    await_true("each node has two arbiters", || (1..=3).all(has_arbiters));
    let words = ["submit", "--nodes", "2", "--cpus", "0.1", "--memory", "64MiB"];
    let place = ["--set", "place.only_nodes=n2,n3", "--", "sleep", "1000"];
    hosts.yard(&[&words[..], &place].concat()).ok();
    let state =
        |hosts: &Hosts| hosts.yard(&["show", "last", "-o", "json"]).ok().json()["state"].clone();
    await_true("it runs", || state(&hosts) == "Running");
    hosts.switch_off(2);
    hosts.switch_off(3);
    let unheard = await_some("it waits for a word", || {
        let why = hosts.yard(&["why", "last", "-o", "json"]).ok().json();
        Some(why["progress"]["unheard"].clone()).filter(|unheard| unheard["count"] == 2)
    });
    assert_eq!(unheard["waits_for"], "Confirmation");
    let why = hosts.yard(&["why", "last"]).ok();
    shows(&why, &["2 of 3 nodes are unreachable", "yard node confirm-dead n2 n3"]);
    hosts.yard(&["node", "confirm-dead", "--yes", "n2", "n3"]).ok();
    assert_eq!(state(&hosts), "Queued");
}
