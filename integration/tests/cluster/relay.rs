//! A node that reaches only some coordinators, which relay its traffic to the others. Each test
//! uses a [`Trio`], a cluster of three coordinators, and must be run as root.

use crate::world::SMALL_JOB;
use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::trio::{COORDINATOR_IDS, COORDINATOR_PORT, NODE_MACHINE, Trio, TrioOptions};
use std::time::{Duration, Instant};

/// How long a test keeps a partition to show that the node is not marked `Lost`. Without relaying,
/// that would happen after about 3 seconds, the default lease.
const PARTITION_DURATION: Duration = Duration::from_secs(8);

/// Runs a job to completion, and reads its logs through the given coordinator.
fn run_job_and_read_logs(trio: &Trio, coordinator: u8) {
    let started_at = Instant::now();
    let args = [&["submit"][..], &SMALL_JOB, &["--", "echo", "hello"]].concat();
    let job = trio.yard(&args).run_ok().stdout.trim().to_string();
    trio.yard(&["wait", &job, "--timeout", "1m"]).run_ok();
    let address = format!("{}:{COORDINATOR_PORT}", Network::address(coordinator));
    let result = trio.yard(&["logs", &job, "--address", &address]).run_ok();
    assert_eq!(result.stdout, "hello\n", "{result}");
    println!("a job and its output took {:?}", started_at.elapsed());
}

/// Starts a job that runs until the test opens its [`Gate`]. Returns the job's id and the gate.
fn start_gated_job(trio: &Trio) -> (String, Gate) {
    let gate = Gate::in_home(&trio.home, "partition");
    let script = gate.script();
    let args = [&["submit"][..], &SMALL_JOB, &["--", "bash", "-c", &script]].concat();
    let job = trio.yard(&args).run_ok().stdout.trim().to_string();
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);
    (job, gate)
}

fn finish_and_assert_one_attempt(trio: &Trio, (job, gate): &(String, Gate)) {
    let exit_code = 0;
    gate.open_with_exit_code(exit_code);
    trio.yard(&["wait", job, "--timeout", "1m"]).run_ok();
    let job_details = trio.yard(&["show", job, "-o", "json"]).run_ok().json();
    assert_eq!(job_details["attempts"].as_array().map(Vec::len), Some(1), "{job_details}");
}

/// Partitions the node from one coordinator, in both directions.
fn partition_node_from(trio: &Trio, coordinator: u8) {
    trio.network.block_one_way(NODE_MACHINE, coordinator);
    trio.network.block_one_way(coordinator, NODE_MACHINE);
}

#[test]
fn node_that_reaches_only_the_leader_keeps_its_lease_as_root() {
    let trio = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let gated_job = start_gated_job(&trio);
    let leader = trio.await_leader();
    let followers: Vec<u8> =
        COORDINATOR_IDS.into_iter().filter(|coordinator| *coordinator != leader).collect();
    followers.iter().for_each(|coordinator| partition_node_from(&trio, *coordinator));
    let partitioned_at = Instant::now();
    while partitioned_at.elapsed() < PARTITION_DURATION {
        run_job_and_read_logs(&trio, leader);
    }
    run_job_and_read_logs(&trio, followers[0]);
    finish_and_assert_one_attempt(&trio, &gated_job);
    // Transfer leadership to a coordinator that the node cannot reach.
    trio.yard(&["cluster", "transfer-leader", &followers[1].to_string()]).run_ok();
    run_job_and_read_logs(&trio, followers[0]);
}

#[test]
fn node_that_reaches_any_coordinator_keeps_its_lease_and_gets_jobs_as_root() {
    let trio = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let gated_job = start_gated_job(&trio);
    let leader = trio.await_leader();
    let followers: Vec<u8> =
        COORDINATOR_IDS.into_iter().filter(|coordinator| *coordinator != leader).collect();
    partition_node_from(&trio, leader);
    run_job_and_read_logs(&trio, leader);
    finish_and_assert_one_attempt(&trio, &gated_job);
    // The node now reaches only one follower directly. That follower relays its traffic to the
    // leader, and forms a majority with the leader.
    partition_node_from(&trio, followers[0]);
    run_job_and_read_logs(&trio, leader);
    assert_eq!(trio.await_leader(), leader, "partitioning the node must cause no election");
    // Reconnect the node to the other two coordinators, and partition it from the follower that was
    // relaying.
    for coordinator in [leader, followers[0]] {
        trio.network.unblock_one_way(NODE_MACHINE, coordinator);
        trio.network.unblock_one_way(coordinator, NODE_MACHINE);
    }
    partition_node_from(&trio, followers[1]);
    run_job_and_read_logs(&trio, leader);
}
