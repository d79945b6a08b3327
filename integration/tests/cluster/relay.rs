//! A machine that does not reach the leader, and reaches others.

use crate::world::SMALL;
use crate::world::gate::Gate;
use crate::world::network::Network;
use crate::world::trio::{MEMBERS, NODE, PORT, Setup, Trio};
use std::time::{Duration, Instant};

/// A node that no majority hears is given up by then.
const GIVEN_UP: Duration = Duration::from_secs(8);

/// Runs a job to its end, and reads its output at a member.
fn runs_a_job(trio: &Trio, member: u8) {
    let began = Instant::now();
    let words = [&["submit"][..], &SMALL, &["--", "echo", "there"]].concat();
    let job = trio.yard(&words).ok().out.trim().to_string();
    trio.yard(&["wait", &job, "--timeout", "1m"]).ok();
    let at = format!("{}:{PORT}", Network::address(member));
    let ran = trio.yard(&["logs", &job, "--address", &at]).ok();
    assert_eq!(ran.out, "there\n", "{ran}");
    println!("a job and its output took {:?}", began.elapsed());
}

/// Begins a job that runs until its gate opens.
fn begins_a_job(trio: &Trio) -> (String, Gate) {
    let gate = Gate::at(&trio.home, "cut");
    let script = gate.script();
    let words = [&["submit"][..], &SMALL, &["--", "bash", "-c", &script]].concat();
    let job = trio.yard(&words).ok().out.trim().to_string();
    gate.starts(0, 1);
    (job, gate)
}

fn ends_with_its_first_attempt(trio: &Trio, (job, gate): &(String, Gate)) {
    gate.open(0);
    trio.yard(&["wait", job, "--timeout", "1m"]).ok();
    let shown = trio.yard(&["show", job, "-o", "json"]).ok().json();
    assert_eq!(shown["attempts"].as_array().map(Vec::len), Some(1), "{shown}");
}

fn cut(trio: &Trio, member: u8) {
    trio.network.cut(NODE, member);
    trio.network.cut(member, NODE);
}

#[test]
fn a_machine_that_reaches_the_leader_alone_keeps_its_lease_as_root() {
    let trio = Trio::start(Setup { node: true, ..Setup::default() });
    let begun = begins_a_job(&trio);
    let leader = trio.leader();
    let others: Vec<u8> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    others.iter().for_each(|member| cut(&trio, *member));
    let began = Instant::now();
    while began.elapsed() < GIVEN_UP {
        runs_a_job(&trio, leader);
    }
    runs_a_job(&trio, others[0]);
    ends_with_its_first_attempt(&trio, &begun);
    // One leads that the machine does not reach.
    trio.yard(&["cluster", "transfer-leader", &others[1].to_string()]).ok();
    runs_a_job(&trio, others[0]);
}

#[test]
fn a_node_that_any_member_reaches_keeps_its_lease_and_gets_its_orders_as_root() {
    let trio = Trio::start(Setup { node: true, ..Setup::default() });
    let begun = begins_a_job(&trio);
    let leader = trio.leader();
    let others: Vec<u8> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    let cut = |member| cut(&trio, member);
    cut(leader);
    runs_a_job(&trio, leader);
    ends_with_its_first_attempt(&trio, &begun);
    // Only one member is left that hears it by itself. With the leader that is a majority.
    cut(others[0]);
    runs_a_job(&trio, leader);
    assert_eq!(trio.leader(), leader, "nothing that happened is a reason for another one");
    // The link to the leader is back, and that of the member between is cut.
    for member in [leader, others[0]] {
        trio.network.heal(NODE, member);
        trio.network.heal(member, NODE);
    }
    cut(others[1]);
    runs_a_job(&trio, leader);
}
