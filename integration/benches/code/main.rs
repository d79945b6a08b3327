//! What it takes until many nodes have the files of a job, over links of a stated rate: for one
//! node, and for gangs of up to 64 that ask at once. Nodes and coordinator are namespaces of this
//! machine, and each sends no more than its link carries; so the figures are those of a network,
//! and not of one processor that does the work of all.
//!
//! Prints figures, one per line: `name value unit`. `scripts/bench` runs it.

#![allow(clippy::disallowed_methods)]

// Fixtures of tests, of which this needs a part.
#[allow(dead_code)]
#[path = "../../tests/shared/calls.rs"]
mod calls;
#[allow(dead_code)]
#[path = "../../tests/shared/chance.rs"]
mod chance;
#[allow(dead_code)]
#[path = "../../tests/cluster/multi_host/hosts.rs"]
mod hosts;
#[allow(dead_code)]
#[path = "../../tests/shared/teller.rs"]
mod teller;
#[allow(dead_code, unused_imports)]
#[path = "../../tests/cluster/world/mod.rs"]
mod world;

use hosts::{COORDINATOR, Hosts};
use std::fs;
use std::time::Instant;

/// What each machine sends at most, and how large the files are: two seconds for one copy.
const MBIT: u32 = 40;
const BYTES: usize = 10_000_000;
/// Nodes of each gang.
const GANGS: [u8; 4] = [1, 8, 16, 64];
/// How often the coordinator has sent files to a node, to their end or in part.
const SENT: &str = "yard_code_reads_total{from=\"coordinator\"}";

fn main() {
    // Whoever runs all benchmarks of the workspace starts no hosts by that.
    if !std::env::args().any(|word| word == "code") {
        println!("# give: code");
        return;
    }
    measure("nodes", "", &GANGS);
    // Without a port, no node reads from another one.
    measure("nodes_alone", "listen = \"none\"\n", &GANGS[..2]);
}

fn measure(name: &str, settings: &str, gangs: &[u8]) {
    let count = gangs.iter().max().copied().unwrap_or(1);
    let hosts = Hosts::start_under(1, count, settings);
    for machine in (1..=count).map(|number| hosts.machine(number)).chain([COORDINATOR]) {
        hosts.network.limit(machine, MBIT);
    }
    let mut seed = u64::from(std::process::id()) | 1;
    for nodes in gangs {
        run(&hosts, *nodes, "");
        println!("{name}_{nodes}_without_code {:.0} ms", run(&hosts, *nodes, ""));
        seed = write(&hosts, seed);
        // The upload is no part of it: a job that is held brings the files.
        hosts.yard(&["submit", "--hold", "--code", ".", "--", "true"]).ok();
        let before = hosts.metric(SENT);
        println!("{name}_{nodes} {:.0} ms", run(&hosts, *nodes, "code: .\n"));
        println!("{name}_{nodes}_sent {} copies", hosts.metric(SENT) - before);
        println!("{name}_{nodes}_again {:.0} ms", run(&hosts, *nodes, "code: .\n"));
    }
}

/// Runs a gang to its end; how long that took in milliseconds.
fn run(hosts: &Hosts, nodes: u8, code: &str) -> f64 {
    let job = format!(
        "nodes: {nodes}\nresources: {{cpus: 0.01, memory: 16MiB}}\ncommand: 'true'\n{code}"
    );
    // Beside the files, not among them.
    let file = hosts.home.path("job.yaml");
    let code = hosts.home.work().display().to_string();
    fs::write(&file, job.replace("code: .", &format!("code: {code}"))).expect("there is room");
    let began = Instant::now();
    hosts.yard(&["run", &file.display().to_string()]).ok();
    began.elapsed().as_secs_f64() * 1e3
}

/// Writes a file that no other run has had.
fn write(hosts: &Hosts, seed: u64) -> u64 {
    let mut number = seed;
    let next = |_| {
        number = number.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (number >> 56) as u8
    };
    let bytes: Vec<u8> = (0..BYTES).map(next).collect();
    fs::write(hosts.home.work().join("data"), bytes).expect("there is room");
    number
}
