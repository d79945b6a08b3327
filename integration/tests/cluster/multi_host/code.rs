//! Files of a job that several machines need at once.

use super::hosts::{COORDINATOR, Hosts};
use crate::world::await_some;
use std::fs;
use yard_runtime::archive::hash_file;
use yard_runtime::digest::hex;

const HOSTS: u8 = 6;
/// Where agents listen, as `/proc` writes it, with the state of open connections.
const OPEN: (&str, &str) = (":1BBD", "01");
const JOB: &str = "nodes: 6\nranks_per_node: 1\nresources: {cpus: 0.1, memory: 64MiB}\ncode: .\n\
                   command: sha256sum data\n";

/// Writes a file that is new to the cluster; the last word is for what all ranks say of it.
fn write(hosts: &Hosts, seed: u64) -> String {
    let mut number = seed;
    let next = |_| {
        number = number.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (number >> 56) as u8
    };
    let path = hosts.home.work().join("data");
    fs::write(&path, (0..3_000_000).map(next).collect::<Vec<u8>>()).expect("there is room");
    hex(&hash_file(&path).expect("it can be read").sha256)
}

fn reads(hosts: &Hosts) -> [u64; 2] {
    ["coordinator", "node"]
        .map(|from| hosts.metric(&format!("yard_code_reads_total{{from=\"{from}\"}}")))
}

/// A host from which another one reads.
fn giver(hosts: &Hosts) -> u8 {
    let agents: Vec<i32> = hosts.numbers().map(|number| hosts.agent(number).pid).collect();
    await_some("a node reads from another one", || {
        (1..=HOSTS).find(|number| {
            let pid = agents[usize::from(*number) - 1];
            let open = fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap_or_default();
            open.lines().any(|line| {
                let mut words = line.split_whitespace().skip(1);
                let own = words.next().is_some_and(|own| own.ends_with(OPEN.0));
                own && words.nth(1) == Some(OPEN.1)
            })
        })
    })
}

#[test]
fn nodes_get_the_files_of_a_job_from_each_other_also_when_one_of_them_dies() {
    let hosts = Hosts::start(HOSTS);
    // As slow as needed for all to ask before the first has it.
    hosts.network.limit(COORDINATOR, 24);
    let data = write(&hosts, 1);
    let ran = hosts.run(JOB).ok();
    assert_eq!(ran.out.matches(&data).count(), usize::from(HOSTS), "{ran}");
    assert_eq!(reads(&hosts), [2, 4]);

    let data = write(&hosts, 2);
    fs::write(hosts.home.work().join("job.yaml"), JOB).expect("a file can be written");
    let running = hosts.yard(&["run", "job.yaml"]).spawn();
    let agent = hosts.agent(giver(&hosts));
    agent.kill();
    let ran = running.end();
    assert_eq!((ran.code, ran.out.matches(&data).count()), (0, usize::from(HOSTS)), "{ran}");
    let [by_coordinator, by_node] = reads(&hosts);
    // How many turn to the coordinator depends on who had begun to read when the giver died.
    assert!(by_coordinator > 4 && by_node > 4, "{by_coordinator} {by_node}");
}
