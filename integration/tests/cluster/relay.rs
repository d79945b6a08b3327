//! A node that reaches only some coordinators, which relay its traffic to the others.

use crate::world::SMALL;
use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::trio::{MEMBERS, NODE, PORT, Setup, Trio};
use std::time::{Duration, Instant};

/// The time within which a node without heartbeats at a majority would be marked `Lost`.
const GIVEN_UP: Duration = Duration::from_secs(8);

/// Runs a job to completion, and reads its logs through the coordinator `member`.
fn runs_a_job(trio: &Trio, member: u8) {
    let started_at = Instant::now();
    let args = [&["submit"][..], &SMALL, &["--", "echo", "there"]].concat();
    let job = trio.yard(&args).ok().out.trim().to_string();
    trio.yard(&["wait", &job, "--timeout", "1m"]).ok();
    let address = format!("{}:{PORT}", Network::address(member));
    let result = trio.yard(&["logs", &job, "--address", &address]).ok();
    assert_eq!(result.out, "there\n", "{result}");
    println!("a job and its output took {:?}", started_at.elapsed());
}

/// Starts a job that runs until its gate opens. Returns its id and the gate.
fn begins_a_job(trio: &Trio) -> (String, Gate) {
    let gate = Gate::at(&trio.home, "cut");
    let script = gate.script();
    let args = [&["submit"][..], &SMALL, &["--", "bash", "-c", &script]].concat();
    let job = trio.yard(&args).ok().out.trim().to_string();
    gate.starts(0, 1);
    (job, gate)
}

fn ends_with_its_first_attempt(trio: &Trio, (job, gate): &(String, Gate)) {
    gate.open(0);
    trio.yard(&["wait", job, "--timeout", "1m"]).ok();
    let job_details = trio.yard(&["show", job, "-o", "json"]).ok().json();
    assert_eq!(job_details["attempts"].as_array().map(Vec::len), Some(1), "{job_details}");
}

/// Partitions the node from one coordinator, in both directions.
fn cut(trio: &Trio, member: u8) {
    trio.network.cut(NODE, member);
    trio.network.cut(member, NODE);
}

#[test]
fn a_machine_that_reaches_the_leader_alone_keeps_its_lease_as_root() {
    let trio = Trio::start(Setup { node: true, ..Setup::default() });
    let gated_job = begins_a_job(&trio);
    let leader = trio.leader();
    let followers: Vec<u8> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    followers.iter().for_each(|member| cut(&trio, *member));
    let partitioned_at = Instant::now();
    while partitioned_at.elapsed() < GIVEN_UP {
        runs_a_job(&trio, leader);
    }
    runs_a_job(&trio, followers[0]);
    ends_with_its_first_attempt(&trio, &gated_job);
    // Transfer leadership to a coordinator that the node cannot reach.
    trio.yard(&["cluster", "transfer-leader", &followers[1].to_string()]).ok();
    runs_a_job(&trio, followers[0]);
}

#[test]
fn a_node_that_any_member_reaches_keeps_its_lease_and_gets_its_orders_as_root() {
    let trio = Trio::start(Setup { node: true, ..Setup::default() });
    let gated_job = begins_a_job(&trio);
    let leader = trio.leader();
    let followers: Vec<u8> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    cut(&trio, leader);
    runs_a_job(&trio, leader);
    ends_with_its_first_attempt(&trio, &gated_job);
    // The node now reaches only one follower directly. With the leader, to which that follower
    // relays, this is a majority.
    cut(&trio, followers[0]);
    runs_a_job(&trio, leader);
    assert_eq!(trio.leader(), leader, "the node's partitions caused an election");
    // Heal the other two links, and partition the node from the follower that was relaying.
    for member in [leader, followers[0]] {
        trio.network.heal(NODE, member);
        trio.network.heal(member, NODE);
    }
    cut(&trio, followers[1]);
    runs_a_job(&trio, leader);
}
