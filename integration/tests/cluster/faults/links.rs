//! Faulty links between coordinators: links that are slow, that buffer data and release it in a
//! burst, that discard data, that stop reading, and whose connections are reset.

use super::{HEALED, NEEDS, SEED, last, served};
use crate::world::clients::{Load, longest_gap_ms};
use crate::world::trio::{MEMBERS, Setup, Trio};
use crate::world::wires::{Gate, Weather, ways_between, ways_of};
use std::time::{Duration, Instant};
use yard_integration::replay::Needs;

/// How long a link stays faulty: longer than an election.
const LONG: Duration = Duration::from_millis(1_500);

fn term(cluster: &Trio) -> u64 {
    let status = cluster.status().expect("the coordinator responds");
    status.leader.expect("there is a leader").term
}

/// `round_trip_ms` is raised, as an operator would do for such links.
#[test]
fn slow_links_keep_their_leader() {
    let settings = "round_trip_ms = 300\n";
    let mut cluster = Trio::start(Setup { wired: Some(SEED), settings, ..Setup::default() });
    let load = Load::start(&cluster, SEED);
    load.await_more(40);
    cluster.wires().set(&ways_between(&MEMBERS), Weather::slow(100, 30));
    served(&load);
    let initial_term = term(&cluster);
    let steady_start_at_ms = load.now_ms();
    last(Duration::from_secs(3));
    assert_eq!(term(&cluster), initial_term, "the leader was deposed though nothing had failed");
    let steady_ms = load.now_ms() - steady_start_at_ms;
    let leader = cluster.leader();
    let killed_at_ms = load.now_ms();
    cluster.kill(leader);
    served(&load);
    let recovery_ms = load.now_ms() - killed_at_ms;
    cluster.wires().set(&ways_between(&MEMBERS), Weather::default());
    cluster.start_again(leader);
    // Fewer calls are answered than usual, because each waits for one or two slow round trips.
    let history = load.end(&cluster, Needs { answered_min: 60, ..NEEDS });
    let steady_gap_ms =
        longest_gap_ms(&history, steady_start_at_ms, steady_start_at_ms + steady_ms);
    let failover_gap_ms = longest_gap_ms(&history, killed_at_ms, killed_at_ms + recovery_ms);
    println!(
        "no change was answered for {steady_gap_ms} ms while nothing failed, \
         {failover_gap_ms} ms when one died"
    );
    assert!(
        steady_gap_ms < 8_000 && failover_gap_ms < 15_000,
        "{steady_gap_ms} ms, {failover_gap_ms} ms"
    );
}

#[test]
fn links_that_hold_swallow_and_break_heal() {
    let cluster = Trio::start(Setup { wired: Some(SEED), ..Setup::default() });
    let load = Load::start(&cluster, SEED);
    load.await_more(100);
    let all_links = ways_between(&MEMBERS);
    for link_fault in [Gate::Held, Gate::Swallows, Gate::Deaf] {
        // The fault affects the leader's links first, and then a follower's.
        for is_leader in [true, false] {
            let leader = cluster.leader();
            let member = if is_leader { leader } else { leader % 3 + 1 };
            cluster.wires().set(&ways_of(member), Weather::gate(link_fault));
            let failover_time = served(&load);
            last(LONG);
            cluster.wires().set(&all_links, Weather::default());
            let healed_at = Instant::now();
            served(&load);
            cluster.await_whole();
            let catch_up_time = healed_at.elapsed();
            println!(
                "{link_fault:?} at {member} when {leader} led: \
                 served {failover_time:?}, whole {catch_up_time:?}"
            );
            assert!(failover_time < HEALED && catch_up_time < HEALED, "{link_fault:?} at {member}");
        }
    }
    for _ in 0..20 {
        cluster.wires().reset(&all_links);
        last(Duration::from_millis(50));
    }
    let recovery_time = served(&load);
    println!("served {recovery_time:?} after the last of many resets");
    assert!(recovery_time < HEALED);
    load.end(&cluster, NEEDS);
}
