//! Machines that are needed for something else: drains, suspended jobs, and notices of clouds from
//! a metadata service that each test has for itself.

#[path = "../../../agent/tests/support/metadata_server.rs"]
mod server;

use crate::agent_return::{causes, stop, switch_off};
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use server::*;
use std::fs;

/// Starts the agent of n1 anew, with these settings and this metadata service.
fn follow(cluster: &Cluster, server: &MetadataServer, settings: &str) {
    stop(cluster, "n1");
    let file = cluster.dev("n1.toml");
    let before = fs::read_to_string(&file).expect("it has settings");
    let before = before.lines().filter(|line| !line.starts_with("cloud"));
    let before: String = before.map(|line| format!("{line}\n")).collect();
    let text = format!("cloud_endpoint = \"{}\"\n{settings}\n{before}", server.address);
    fs::write(file, text).expect("a file can be written");
    cluster.start_again();
    await_true("the agent is back", || conditions(cluster).is_empty());
}

fn azure() -> MetadataServer {
    MetadataServer::start(&[(AZURE_NAME, "vm"), (AZURE_EVENTS, &azure_events(&[]))])
}

fn conditions(cluster: &Cluster) -> Vec<serde_json::Value> {
    cluster.json(&["node", "show", "n1"])["conditions"].as_array().cloned().unwrap_or_default()
}

fn prints(cluster: &Cluster, words: &[&str], parts: &[&str]) {
    let ran = cluster.yard(words).ok();
    assert!(parts.iter().all(|part| ran.out.contains(part)), "{parts:?} is not in {ran}");
}

/// A job that runs on n1, and may run on any node afterwards.
fn on_n1(cluster: &Cluster, gate: &Gate, before: &str, flags: &[&str]) -> u64 {
    cluster.yard(&["node", "drain", "n2"]).ok();
    let script = format!("{before}{}", gate.script());
    let job =
        cluster.submit(&[flags, &["--set", "retry.infra=0", "--", "bash", "-c", &script]].concat());
    gate.starts(0, 1);
    cluster.yard(&["node", "undrain", "n2"]).ok();
    job
}

/// Waits until the agent has asked so often more: it has then acted on what it heard before.
fn await_questions(server: &MetadataServer, more: usize) {
    let before = server.requests("GET").len();
    await_true("the agent asks on", || server.requests("GET").len() >= before + more);
}

#[test]
fn jobs_are_suspended_requeued_and_moved_off_a_node() {
    let cluster = Cluster::start(2);
    let gate = Gate::new(&cluster, "job");
    let job = on_n1(&cluster, &gate, "", &[]);
    let id = &*job.to_string();
    let drain = |words: &[&str]| cluster.yard(&[&["node", "drain", "n1"], words].concat());
    drain(&["--at", "2020-01-01T08:00Z"]).exits(64).says(&["2020-01-01T08:00:00Z is in the past"]);
    drain(&["--at", "8am"]).exits(64).says(&["such as 2027-01-31T08:00Z"]);
    let since = std::time::UNIX_EPOCH.elapsed().expect("it is later").as_secs();
    let at = yard_common::spec::time::format_rfc3339((since + 7_199) * 1_000);
    drain(&["--at", &at, "--evict", "--reason", "disk"])
        .ok()
        .says(&[&format!("job {id}: will be stopped")]);
    for words in [&["node", "show", "n1"][..], &["show", id], &["why", id]] {
        prints(&cluster, words, &["n1 is to be drained in 2h (disk); jobs that still"]);
    }
    let limited = |limit| {
        cluster.submit(&["--set", "place.only_nodes=[n1]", "--time-limit", limit, "--", "true"])
    };
    let long = limited("3h");
    let short = limited("1h");
    assert_eq!(cluster.wait(short), 0);
    prints(&cluster, &["why", &long.to_string()], &["PlannedDrain", "n1 is to be drained"]);
    gate.only_process(0);
    drain(&["--evict", "--wait"]).ok().says(&["n1: empty"]);
    gate.starts(0, 2);
    assert_eq!(cluster.job(job)["nodes_held"][0], "n2");
    cluster.yard(&["node", "undrain", "n1"]).ok();
    assert_eq!(cluster.wait(long), 0);

    cluster.yard(&["requeue", id]).ok().says(&["1 task stopped and requeued"]);
    gate.starts(0, 3);
    cluster.yard(&["resume", id]).exits(1).says(&["not suspended"]);
    cluster.yard(&["suspend", id, "--reason", "demo"]).ok();
    await_true("it has stopped", || cluster.job(job)["state"] == "Queued");
    prints(&cluster, &["why", id], &["suspended: demo"]);
    gate.open(0);
    cluster.yard(&["resume", id]).ok();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["Drained", "Requeued", "Suspended", "Exited"]);
    cluster.yard(&["requeue", id]).exits(1).says(&["yard retry"]);
}

#[test]
fn a_machine_of_azure_is_emptied_and_approves_only_what_is_its_own() {
    let cluster = Cluster::start(2);
    let server = azure();
    follow(&cluster, &server, "");
    let gate = Gate::new(&cluster, "job");
    let job = on_n1(&cluster, &gate, "", &[]);
    assert_eq!(server.requests(""), [""; 0], "cloud is not set");
    follow(&cluster, &server, "cloud = \"azure\"");
    let announce = |what, machines: &[&str]| {
        server.put(AZURE_EVENTS, &azure_events(&[azure_event(what, machines, "22:10:00", -1)]));
    };
    announce("Reboot", &["vm", "other"]);
    gate.starts(0, 2);
    assert_eq!(cluster.job(job)["nodes_held"][0], "n2");
    for words in [&["node", "show", "n1"][..], &["why", &job.to_string()]] {
        prints(&cluster, words, &["n1 goes down in ", "(Azure Reboot id-Reboot)"]);
    }
    // No answer is no news.
    await_questions(&server, 2);
    server.put(AZURE_EVENTS, "<html>");
    await_questions(&server, 2);
    assert_eq!((conditions(&cluster), server.requests("POST")), (vec!["Notice".into()], vec![]));
    announce("Redeploy", &["vm"]);
    await_true("it is approved", || !server.requests("POST").is_empty());
    server.put(AZURE_EVENTS, &azure_events(&[]));
    assert_eq!(cluster.wait(cluster.submit(&["--set", "place.only_nodes=[n1]", "--", "true"])), 0);
    let approval =
        format!(r#"POST {AZURE_EVENTS} {{"StartRequests":[{{"EventId":"id-Redeploy"}}]}}"#);
    assert_eq!(server.requests("POST"), [approval]);
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["PlannedEvent", "Exited"]);
}

#[test]
fn a_strict_job_sits_out_a_freeze_that_is_longer_than_its_lease() {
    let cluster = Cluster::start_with_short_lease(2);
    let server = azure();
    follow(&cluster, &server, "cloud = \"azure\"");
    let gate = Gate::new(&cluster, "job");
    let job = on_n1(&cluster, &gate, "", &["--set", "isolation={class: strict, lease: 3s}"]);
    server.put(AZURE_EVENTS, &azure_events(&[azure_event("Freeze", &["vm"], "22:00:10", 9)]));
    let node = || cluster.json(&["node", "show", "n1"]);
    await_true("the cluster knows", || node()["notice"]["kind"] == "Freeze");
    let agent = cluster.part("n1");
    agent.freeze();
    await_true("its lease is over", || node()["silent_ms"].as_u64() > Some(5_000));
    agent.thaw();
    await_true("it works again", || conditions(&cluster).is_empty());
    gate.only_process(0);
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["Exited"]);
}

#[test]
fn a_job_that_does_not_stop_is_killed_before_its_spot_instance_is_taken() {
    let cluster = Cluster::start(2);
    let server = MetadataServer::start(&[(EC2_TOKEN, "t")]);
    follow(&cluster, &server, "cloud = \"ec2\"");
    let gate = Gate::new(&cluster, "job");
    let job = on_n1(&cluster, &gate, "trap '' TERM; ", &["--set", "stop.grace=10m"]);
    server.put(EC2_SPOT, r#"{"action": "terminate", "time": "2022-04-11T22:00:04Z"}"#);
    gate.starts(0, 2);
    // The service may die before its machine does.
    server.put(EC2_SPOT, HANGS);
    prints(&cluster, &["node", "ls"], &["Notice: EC2 spot terminate"]);
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(causes(&cluster, job), ["PlannedEvent", "Exited"]);
}

#[test]
fn a_shutdown_that_comes_with_its_notice_is_known_by_it() {
    let server = MetadataServer::start(&[(GCP_PREEMPTED, "FALSE"), (GCP_MAINTENANCE, "NONE")]);
    let cluster = Cluster::start(1);
    follow(&cluster, &server, "cloud = \"gcp\"");
    switch_off(&cluster);
    await_questions(&server, 1);
    server.put(GCP_PREEMPTED, "TRUE");
    stop(&cluster, "n1");
    prints(&cluster, &["node", "show", "n1"], &["n1 is reclaimed in ", "(GCP preemption)"]);
}
