//! Large outputs as the inputs of a gang: which bytes pass through the coordinator.

use super::hosts::{COORDINATOR_MACHINE, MultiHostCluster};
use crate::world::await_some;
use std::fs;

/// The size of the output. Its largest file has three chunks.
const OUTPUT_MIB: f64 = 22.0;
const PRODUCER_YAML: &str = "name: train\nresources: {cpus: 0.1, memory: 64MiB}\noutputs: [model]\n\
    command: cd $YARD_OUTPUT_MODEL; head -c 20M /dev/urandom > a; head -c 2M /dev/urandom > b; \
    md5sum a b > sums\n";

fn consumer_yaml(node_count: u8, fields: &str) -> String {
    format!(
        "name: use\nnodes: {node_count}\nresources: {{cpus: 0.1, memory: 64MiB}}\n{fields}\n\
         inputs: {{model: \"train:model\"}}\ncommand: cd $YARD_INPUT_MODEL; md5sum -c sums\n"
    )
}

/// Runs a producer, and then a consumer on all hosts. Returns how many copies of the output the
/// coordinator has sent.
fn copies_sent_for_gang(hosts: &MultiHostCluster, node_count: u8) -> f64 {
    hosts.yard_run_command(PRODUCER_YAML).run_ok();
    let mib_before = hosts.sent_mib(COORDINATOR_MACHINE);
    let result = hosts.yard_run_command(&consumer_yaml(node_count, "")).run_ok();
    assert_eq!(result.stdout.matches(": OK").count(), usize::from(2 * node_count), "{result}");
    (hosts.sent_mib(COORDINATOR_MACHINE) - mib_before) / OUTPUT_MIB
}

#[test]
fn a_gang_reads_a_large_output_from_the_coordinator_once() {
    let hosts = MultiHostCluster::start(3);
    let copies = copies_sent_for_gang(&hosts, 3);
    assert!((1.0..1.2).contains(&copies), "{copies}");

    for host in hosts.host_numbers() {
        hosts.drop_packets(host, "ipproto tcp dport 7101");
    }
    let copies = copies_sent_for_gang(&hosts, 3);
    assert!((3.0..3.5).contains(&copies), "nodes that cannot reach each other got {copies}");
}

#[test]
#[ignore = "slow: the download takes longer than the shortest prepare_timeout"]
fn a_slow_input_shows_progress_survives_its_coordinator_and_does_not_time_out() {
    let mut hosts = MultiHostCluster::start(2);
    let producer_yaml = PRODUCER_YAML.replace("20M", "300M");
    hosts.yard_run_command(&producer_yaml).run_ok();
    hosts.network.limit_bandwidth(COORDINATOR_MACHINE, 24);
    let job_file = hosts.home.work_dir().join("use.yaml");
    fs::write(job_file, consumer_yaml(2, "prepare_timeout: 1s")).expect("the disk has free space");
    hosts.yard(&["submit", "use.yaml"]).run_ok();
    let line = await_some("the download shows its rate", || {
        let why = hosts.yard(&["why", "use"]).run_ok().stdout;
        why.lines().find(|line| line.contains("/s") && line.contains(" left")).map(String::from)
    });
    assert!(line.contains("inputs [") && line.contains("of 302MiB"), "{line}");
    for mib in [60.0, 120.0, 180.0, 240.0, 300.0] {
        await_some("the download advances", || {
            (hosts.sent_mib(COORDINATOR_MACHINE) > mib).then_some(())
        });
        if mib < 100.0 {
            hosts.kill_coordinator(1);
            hosts.start_coordinator(1);
        }
    }
    hosts.yard(&["wait", "use"]).run_ok();
    assert_eq!(hosts.yard(&["show", "use", "-o", "json"]).run_ok().json()["attempt"], 1);
    assert_eq!(hosts.yard(&["logs", "use"]).run_ok().stdout.matches(": OK").count(), 4);
    let mib = hosts.sent_mib(COORDINATOR_MACHINE);
    assert!(mib < 350.0, "{mib} MiB");
}
