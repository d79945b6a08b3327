//! Simulates three complete coordinators in one thread, with the real Raft, gRPC and TLS, on the
//! simulated network of the `turmoil` crate. The network, disks and clocks fail at random. The
//! clients' history is then replayed against the Raft log, and checked for linearizability.
//!
//! A seed determines the run, message for message. `YARD_SEED` selects one seed, and
//! `YARD_SEEDS=first..end` a range.
#![allow(clippy::unwrap_used)]

mod agent;
mod catch_up;
mod client;
mod env;
mod faults;
mod initial_cluster;
mod member;
mod net;
mod run;
mod shared_state;

use faults::FaultEvent;
use initial_cluster::MEMBER_COUNT;
use run::{run_schedule, run_seed};
use std::prelude::v1::test;
use yard_coordinator::env::Crash;

#[test]
fn random_faults_of_seed_1_keep_the_history_consistent() {
    run_seed(1);
}

/// A schedule in which all coordinators lose power together, and restart. A schedule lists faults
/// with their times in milliseconds.
fn power_loss_schedule() -> Vec<(u64, FaultEvent)> {
    let kill_at_ms = 3_000;
    let restart_at_ms = 3_100;
    let kills = (1..=MEMBER_COUNT)
        .map(|member| (kill_at_ms, FaultEvent::Kill(member, Crash::LoseUnflushed)));
    let restarts = (1..=MEMBER_COUNT).map(|member| (restart_at_ms, FaultEvent::Restart(member)));
    kills.chain(restarts).collect()
}

/// With disks that ignore flushes (syncs), the power loss erases acknowledged entries. The
/// simulation's consistency checks must detect that.
#[test]
#[should_panic(expected = "applied another entry")]
fn disks_that_ignore_flushes_are_detected() {
    let seed = 5;
    run_schedule(seed, power_loss_schedule(), |cluster| {
        cluster.disks.iter().for_each(|disk| disk.ignore_syncs())
    });
}

/// The same power loss, with disks that honor flushes.
#[test]
fn power_loss_loses_no_acknowledged_write() {
    let seed = 5;
    run_schedule(seed, power_loss_schedule(), |_| ());
}

/// A coordinator soon closes and reopens a connection that has lost messages, instead of waiting
/// for those messages.
#[test]
fn coordinators_converge_soon_after_a_partition_heals() {
    let seed = 6;
    for peer in [2, 3] {
        let schedule =
            vec![(2_000, FaultEvent::Partition(1, peer)), (3_500, FaultEvent::Heal(1, peer))];
        let result = run_schedule(seed, schedule, |_| ());
        assert!(result.convergence_duration_ms < 4_000, "{} ms", result.convergence_duration_ms);
    }
}

/// Six leaders in a row are killed, alternately by a power loss and by a process crash.
#[test]
fn writes_resume_within_a_second_after_the_leader_dies() {
    let crash = |round| if round % 2 == 0 { Crash::Process } else { Crash::LoseUnflushed };
    let kills = (1..7).map(|round| (round * 2_500, FaultEvent::KillLeader(crash(round))));
    let restarts = (1..7).map(|round| (round * 2_500 + 2_000, FaultEvent::RestartStopped));
    let mut schedule: Vec<_> = kills.chain(restarts).collect();
    schedule.sort_by_key(|(at_ms, _)| *at_ms);
    let seed = 8;
    let result = run_schedule(seed, schedule, |_| ());
    let outages_ms =
        result.leader_kills_at_ms.iter().map(|killed_at_ms| result.write_outage_ms(*killed_at_ms));
    let outages_ms: Vec<u64> = outages_ms.collect();
    println!("write outages after the leader kills: {outages_ms:?} ms");
    assert_eq!(outages_ms.len(), 6, "every kill found a leader");
    assert!(outages_ms.iter().all(|outage_ms| *outage_ms < 1_000), "{outages_ms:?}");
}

#[test]
fn same_seed_produces_an_identical_run() {
    let seed = 7;
    let first_run = run_seed(seed);
    let second_run = run_seed(seed);
    let first_difference =
        first_run.messages.iter().zip(&second_run.messages).position(|(left, right)| left != right);
    if let Some(index) = first_difference {
        panic!(
            "message {index}: {:?}, then {:?}",
            first_run.messages[index], second_run.messages[index]
        );
    }
    assert_eq!(first_run.messages.len(), second_run.messages.len());
    assert!(first_run == second_run, "the histories and the final states must be equal");
}

/// Runs seed 2, or `YARD_SEED`, or the range `YARD_SEEDS`: see CONTRIBUTING.md.
#[test]
#[ignore = "slow: runs a further seed, or those in YARD_SEED or YARD_SEEDS"]
fn selected_seeds_keep_the_history_consistent() {
    let parse_seed = |text: &str| text.parse::<u64>().expect("seeds are numbers");
    let seeds = match std::env::var("YARD_SEEDS") {
        Ok(range) => {
            let (first_seed, end_seed) =
                range.split_once("..").expect("a range of seeds such as 1..100");
            (parse_seed(first_seed)..parse_seed(end_seed)).collect()
        }
        Err(_) => vec![std::env::var("YARD_SEED").map_or(2, |seed| parse_seed(&seed))],
    };
    assert!(!seeds.is_empty(), "YARD_SEEDS is an empty range");
    seeds.into_iter().for_each(run_and_print_summary);
}

fn run_and_print_summary(seed: u64) {
    let result = run_seed(seed);
    let answered_count = result.history.answered_count();
    let unknown_outcome_count = result.history.unknown_outcome_count();
    let gpu_event_count = result.gpu_events.len();
    let message_count = result.messages.len();
    let recovery_ms = result.recovery_duration_ms;
    let convergence_ms = result.convergence_duration_ms;
    println!(
        "seed {seed}: {answered_count} calls answered, {unknown_outcome_count} unknown, \
         {gpu_event_count} GPU events, {message_count} messages, recovered {recovery_ms} ms and \
         converged {convergence_ms} ms after the last fault"
    );
}
