//! Distribution of a job's code to several nodes that need it at the same time.

use super::hosts::{COORDINATOR_MACHINE, MultiHostCluster};
use crate::world::await_some;
use crate::world::process::Process;
use std::collections::BTreeSet;
use std::fs;
use yard_runtime::archive::hash_file;
use yard_runtime::digest::hex;

const HOST_COUNT: u8 = 6;
/// The agents' port, 7101, as `/proc/net/tcp` prints it.
const AGENT_PORT_SUFFIX: &str = ":1BBD";
/// The state of an open connection in `/proc/net/tcp`.
const TCP_ESTABLISHED: &str = "01";
const CHECKSUM_JOB_YAML: &str = "nodes: 6\nranks_per_node: 1\n\
    resources: {cpus: 0.1, memory: 64MiB}\ncode: .\n\
                   command: sha256sum data\n";

/// Writes a file of pseudo-random bytes into the job's code, and returns its SHA-256 hash.
fn write_random_file(cluster: &MultiHostCluster, seed: u64) -> String {
    let mut rng_state = seed;
    let next_byte = |_| {
        // A linear congruential generator, whose high bits are the most random.
        rng_state = rng_state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (rng_state >> 56) as u8
    };
    let path = cluster.home.work_dir().join("data");
    fs::write(&path, (0..3_000_000).map(next_byte).collect::<Vec<u8>>())
        .expect("the disk has space");
    hex(&hash_file(&path).expect("the file can be read").sha256)
}

/// Returns how many code downloads the coordinator has served, and how many the nodes have served
/// to each other.
fn download_counts(cluster: &MultiHostCluster) -> [u64; 2] {
    ["coordinator", "node"]
        .map(|source| cluster.metric(&format!("yard_code_reads_total{{from=\"{source}\"}}")))
}

/// The remote addresses of the open connections from other nodes to an agent.
fn peer_connections(agent: &Process) -> BTreeSet<String> {
    let tcp_table = fs::read_to_string(format!("/proc/{}/net/tcp", agent.pid)).unwrap_or_default();
    let peer_address = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local_address, remote_address, state, ..] = columns[..] else { return None };
        (local_address.ends_with(AGENT_PORT_SUFFIX) && state == TCP_ESTABLISHED)
            .then(|| remote_address.to_string())
    };
    tcp_table.lines().filter_map(peer_address).collect()
}

#[test]
fn nodes_fetch_code_from_each_other_even_if_a_serving_agent_dies() {
    let cluster = MultiHostCluster::start(HOST_COUNT);
    // Throttle the coordinator to 24 Mbit/s, so that all nodes request the code before any has it.
    cluster.network.limit_bandwidth(COORDINATOR_MACHINE, 24);
    let checksum = write_random_file(&cluster, 1);
    let result = cluster.yard_run_command(CHECKSUM_JOB_YAML).run_ok();
    assert_eq!(result.stdout.matches(&checksum).count(), usize::from(HOST_COUNT), "{result}");
    // The coordinator serves one node, and the other five download from nodes.
    assert_eq!(download_counts(&cluster), [1, 5]);

    let checksum = write_random_file(&cluster, 2);
    fs::write(cluster.home.work_dir().join("job.yaml"), CHECKSUM_JOB_YAML)
        .expect("a file can be written");
    // An agent that serves the code must be killed while it is still downloading that code itself.
    // Finding the agents' processes is slow on a busy machine, so find them in advance. Until the
    // kill, throttle the coordinator so that its download would take 6 seconds.
    let agents: Vec<Process> = cluster.host_numbers().map(|host| cluster.agent(host)).collect();
    let old_connections: BTreeSet<String> = agents.iter().flat_map(peer_connections).collect();
    cluster.network.limit_bandwidth(COORDINATOR_MACHINE, 4);
    let yard_run_process = cluster.yard(&["run", "job.yaml"]).spawn();
    let serving_agent = await_some("a node reads from another one", || {
        agents.iter().find(|agent| !peer_connections(agent).is_subset(&old_connections)).copied()
    });
    serving_agent.kill();
    cluster.network.limit_bandwidth(COORDINATOR_MACHINE, 24);
    let result = yard_run_process.wait();
    assert_eq!(
        (result.exit_code, result.stdout.matches(&checksum).count()),
        (0, usize::from(HOST_COUNT)),
        "{result}"
    );
    // The nodes that read from the dead agent continue with the coordinator or with other nodes.
    let [_, from_nodes] = download_counts(&cluster);
    assert!(from_nodes > 5, "{from_nodes}");
}
