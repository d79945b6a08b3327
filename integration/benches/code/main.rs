//! The time to distribute a job's code to gangs of 1 to 64 nodes, which all fetch it concurrently.
//! The nodes and the coordinator are namespaces on this machine with rate-limited links, so the
//! results reflect a network rather than the CPU that they share.
//!
//! Prints one measurement per line: `name value unit`. `scripts/bench` runs this program.

#![allow(clippy::disallowed_methods)]

use std::fs;
use std::time::Instant;
use yard_harness::hosts::{COORDINATOR_MACHINE, MultiHostCluster};

/// The egress rate of each host.
const LINK_MBIT_PER_SECOND: u32 = 40;
/// The size of the code. Sending one copy takes two seconds.
const CODE_BYTES: usize = 10_000_000;
/// The node counts of the gangs.
const GANG_SIZES: [u8; 4] = [1, 8, 16, 64];
// The `code` line of a job file.
const WITH_CODE: &str = "code: .\n";
const WITHOUT_CODE: &str = "";
/// The metric that counts complete or partial code transfers from the coordinator to a node.
const COORDINATOR_TRANSFERS_METRIC: &str = "yard_code_reads_total{from=\"coordinator\"}";

fn main() {
    // A plain `cargo bench` on the workspace must not start hosts. Without the argument `code`, the
    // name of this benchmark, only print a hint to pass it.
    if !std::env::args().any(|arg| arg == "code") {
        println!("# give: code");
        return;
    }
    let default_agent_settings = "";
    measure("nodes", default_agent_settings, &GANG_SIZES);
    // In the run `nodes_alone`, the agents do not listen, so each node must fetch the code from the
    // coordinator.
    measure("nodes_alone", "listen = \"none\"\n", &GANG_SIZES[..2]);
}

/// Starts a cluster, and prints four results for each gang size: the time without code
/// (`_without_code`), with new code (no suffix) and with cached code (`_again`), and the number of
/// transfers from the coordinator (`_sent`).
fn measure(result_prefix: &str, agent_settings: &str, gang_sizes: &[u8]) {
    let host_count = gang_sizes.iter().max().copied().unwrap_or(1);
    let coordinator_count = 1;
    let cluster =
        MultiHostCluster::start_with_coordinators(coordinator_count, host_count, agent_settings);
    // The virtual network has one machine for each agent, and one for the coordinator.
    for machine in
        (1..=host_count).map(|number| cluster.host_machine(number)).chain([COORDINATOR_MACHINE])
    {
        cluster.network.limit_bandwidth(machine, LINK_MBIT_PER_SECOND);
    }
    // The process id makes the code differ between runs.
    let mut seed = u64::from(std::process::id()) | 1;
    for node_count in gang_sizes {
        // Warm-up.
        time_gang_ms(&cluster, *node_count, WITHOUT_CODE);
        println!(
            "{result_prefix}_{node_count}_without_code {:.0} ms",
            time_gang_ms(&cluster, *node_count, WITHOUT_CODE)
        );
        seed = write_random_code(&cluster, seed);
        // Upload the code first, with a job that never starts, so that the upload is not measured.
        cluster.yard(&["submit", "--hold", "--code", ".", "--", "true"]).run_ok();
        let transfers_before = cluster.metric(COORDINATOR_TRANSFERS_METRIC);
        println!(
            "{result_prefix}_{node_count} {:.0} ms",
            time_gang_ms(&cluster, *node_count, WITH_CODE)
        );
        println!(
            "{result_prefix}_{node_count}_sent {} copies",
            cluster.metric(COORDINATOR_TRANSFERS_METRIC) - transfers_before
        );
        println!(
            "{result_prefix}_{node_count}_again {:.0} ms",
            time_gang_ms(&cluster, *node_count, WITH_CODE)
        );
    }
}

/// Runs a gang to completion, and returns the duration in milliseconds. `code_field` is `WITH_CODE`
/// or `WITHOUT_CODE`.
fn time_gang_ms(cluster: &MultiHostCluster, node_count: u8, code_field: &str) -> f64 {
    let job_text = format!(
        "nodes: {node_count}\nresources: {{cpus: 0.01, memory: 16MiB}}\n\
         command: 'true'\n{code_field}"
    );
    // The job file must be outside the code directory.
    let job_file = cluster.home.path("job.yaml");
    let code_dir = cluster.home.work_dir().display().to_string();
    fs::write(&job_file, job_text.replace("code: .", &format!("code: {code_dir}")))
        .expect("the disk has free space");
    let started_at = Instant::now();
    cluster.yard(&["run", &job_file.display().to_string()]).run_ok();
    started_at.elapsed().as_secs_f64() * 1e3
}

/// Writes a pseudo-random file that no node has cached. Returns the seed for the next call.
fn write_random_code(cluster: &MultiHostCluster, seed: u64) -> u64 {
    let mut rng_state = seed;
    let next_byte = |_| {
        // A linear congruential generator, whose high bits are the most random.
        rng_state = rng_state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (rng_state >> 56) as u8
    };
    let bytes: Vec<u8> = (0..CODE_BYTES).map(next_byte).collect();
    fs::write(cluster.home.work_dir().join("data"), bytes).expect("the disk has free space");
    rng_state
}
