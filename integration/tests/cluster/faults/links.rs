//! Faulty links between coordinators: links that are slow, that buffer data and release it in a
//! burst, that discard data, that stop reading, and whose connections are reset.

use super::{CALL_HISTORY_REQUIREMENTS, RECOVERY_TIME_MAX, SEED, await_recovery, let_load_run_for};
use crate::world::clients::{ClientLoad, longest_write_gap_ms};
use crate::world::fault_proxy::{LinkMode, LinkState, links_between, links_of};
use crate::world::trio::{COORDINATOR_IDS, Trio, TrioOptions};
use std::time::{Duration, Instant};
use yard_integration::replay::HistoryRequirements;

/// How long a link stays faulty after clients get answers again: longer than an election.
const FAULT_DURATION: Duration = Duration::from_millis(1_500);

fn current_term(cluster: &Trio) -> u64 {
    let status = cluster.status().expect("the coordinator responds");
    status.leader.expect("there is a leader").term
}

/// The test raises the setting `round_trip_ms`, as an operator would for slow links.
#[test]
fn slow_links_keep_their_leader() {
    let settings = "round_trip_ms = 300\n";
    let mut cluster = Trio::start(TrioOptions {
        proxy_seed: Some(SEED),
        extra_config: settings,
        ..TrioOptions::default()
    });
    let load = ClientLoad::start(&cluster, SEED);
    load.await_more_answers(40);
    let delay_ms = 100;
    let jitter_ms = 30;
    cluster
        .proxy()
        .set_link_state(&links_between(&COORDINATOR_IDS), LinkState::slow(delay_ms, jitter_ms));
    await_recovery(&load);
    let initial_term = current_term(&cluster);
    let steady_start_at_ms = load.now_ms();
    let_load_run_for(Duration::from_secs(3));
    assert_eq!(current_term(&cluster), initial_term, "slow links must not cause an election");
    let steady_duration_ms = load.now_ms() - steady_start_at_ms;
    let leader = cluster.await_leader();
    let killed_at_ms = load.now_ms();
    cluster.kill(leader);
    await_recovery(&load);
    let recovery_ms = load.now_ms() - killed_at_ms;
    cluster.proxy().set_link_state(&links_between(&COORDINATOR_IDS), LinkState::default());
    cluster.restart(leader);
    // Fewer calls are answered than usual, because each waits for one or two slow round trips.
    let history = load.stop_and_check(
        &cluster,
        HistoryRequirements { answered_calls_min: 60, ..CALL_HISTORY_REQUIREMENTS },
    );
    let steady_gap_ms =
        longest_write_gap_ms(&history, steady_start_at_ms, steady_start_at_ms + steady_duration_ms);
    let failover_gap_ms = longest_write_gap_ms(&history, killed_at_ms, killed_at_ms + recovery_ms);
    println!(
        "no write was answered for {steady_gap_ms} ms while nothing failed, \
         {failover_gap_ms} ms after the leader was killed"
    );
    assert!(
        steady_gap_ms < 8_000 && failover_gap_ms < 15_000,
        "{steady_gap_ms} ms, {failover_gap_ms} ms"
    );
}

#[test]
fn cluster_recovers_from_stalled_lossy_and_reset_links() {
    let cluster = Trio::start(TrioOptions { proxy_seed: Some(SEED), ..TrioOptions::default() });
    let load = ClientLoad::start(&cluster, SEED);
    load.await_more_answers(100);
    let all_links = links_between(&COORDINATOR_IDS);
    for link_fault in [LinkMode::Buffer, LinkMode::Discard, LinkMode::StopReading] {
        // The fault affects the leader's links first, and then a follower's.
        for should_fail_leader in [true, false] {
            let leader = cluster.await_leader();
            let follower = leader % 3 + 1;
            let member = if should_fail_leader { leader } else { follower };
            cluster.proxy().set_link_state(&links_of(member), LinkState::with_mode(link_fault));
            let recovery_time = await_recovery(&load);
            let_load_run_for(FAULT_DURATION);
            cluster.proxy().set_link_state(&all_links, LinkState::default());
            let healed_at = Instant::now();
            await_recovery(&load);
            cluster.await_caught_up();
            let catch_up_time = healed_at.elapsed();
            println!(
                "{link_fault:?} at {member} under leader {leader}: \
                 recovered in {recovery_time:?}, caught up in {catch_up_time:?}"
            );
            assert!(
                recovery_time < RECOVERY_TIME_MAX && catch_up_time < RECOVERY_TIME_MAX,
                "{link_fault:?} at {member}"
            );
        }
    }
    for _ in 0..20 {
        cluster.proxy().reset_connections(&all_links);
        let_load_run_for(Duration::from_millis(50));
    }
    let recovery_time = await_recovery(&load);
    println!("recovered {recovery_time:?} after the last of many resets");
    assert!(recovery_time < RECOVERY_TIME_MAX);
    load.stop_and_check(&cluster, CALL_HISTORY_REQUIREMENTS);
}
