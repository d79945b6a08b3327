//! An attempt on a partitioned host stops writing to shared storage before the next one starts.

use super::hosts::{COORDINATOR_MACHINE, MultiHostCluster};
use crate::world::await_true;
use std::fs;

/// Submits a job that appends its attempt's number to a shared file until the file `done` exists,
/// and waits until it runs. Returns its id, and a function that reads the numbers.
fn start_writer(hosts: &MultiHostCluster) -> (String, impl Fn() -> Vec<String> + use<>) {
    let directory = hosts.home.work_dir();
    let job_yaml = "command: until [ -e done ]; do echo $YARD_ATTEMPT >>steps; sleep 0.05; done";
    fs::write(directory.join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    let steps = move || {
        let text = fs::read_to_string(directory.join("steps")).unwrap_or_default();
        text.lines().map(String::from).collect::<Vec<_>>()
    };
    await_true("the job runs", || !steps().is_empty());
    (job, steps)
}

fn finish(hosts: &MultiHostCluster, job: &str) {
    fs::write(hosts.home.work_dir().join("done"), "").expect("a file can be written");
    hosts.yard(&["wait", job]).run_ok();
}

#[test]
fn a_partitioned_attempt_never_writes_after_its_successor_has_started() {
    let hosts = MultiHostCluster::start_with_short_lease(2);
    let (job, steps) = start_writer(&hosts);
    let details = hosts.yard(&["show", &job, "-o", "json"]).run_ok().json();
    let host = if details["nodes_held"][0] == "n1" { 1 } else { 2 };
    let machine = [hosts.host_machine(host)];
    let cluster = [COORDINATOR_MACHINE];
    hosts.network.set_partitions(&[(&machine, &cluster), (&cluster, &machine)]);
    await_true("the next attempt runs", || steps().iter().filter(|it| *it == "2").count() > 10);
    // The frozen ranks must not resume when their node gets a new lease.
    hosts.network.set_partitions(&[]);
    await_true("the old ranks are gone", || {
        hosts.is_up(host) && hosts.node_details(host)["used"]["cpu_milli"] == 0
    });
    finish(&hosts, &job);
    assert!(steps().is_sorted(), "{}", steps().concat());
}

#[test]
fn ranks_that_an_outage_has_frozen_continue_afterwards() {
    // Without other nodes, an outage looks like a partition.
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let (job, steps) = start_writer(&hosts);
    hosts.kill_coordinator(1);
    let mut last_change = (0, std::time::Instant::now());
    await_true("the ranks are frozen", || {
        if steps().len() != last_change.0 {
            last_change = (steps().len(), std::time::Instant::now());
        }
        last_change.1.elapsed().as_secs() >= 2
    });
    hosts.start_coordinator(1);
    await_true("the ranks continue", || steps().len() > last_change.0);
    finish(&hosts, &job);
    assert!(steps().iter().all(|attempt| attempt == "1"));
}
