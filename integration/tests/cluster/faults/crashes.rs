//! Coordinators of a cluster of three (a `Trio`) are killed or frozen under load. Meanwhile a job
//! keeps running: its rank waits at a `Gate` until the test opens it.

use super::{CALL_HISTORY_REQUIREMENTS, RECOVERY_TIME_MAX, SEED, await_recovery, let_load_run_for};
use crate::world::await_some;
use crate::world::clients::{ClientLoad, longest_write_gap_ms};
use crate::world::gate::Gate;
use crate::world::trio::{COORDINATOR_IDS, Trio, TrioOptions};
use std::time::Duration;
use yard_proto::v1;

/// How long a coordinator stays frozen: longer than any lease that it may have granted.
const FREEZE_DURATION: Duration = Duration::from_millis(3_500);
/// The longest allowed time without an acknowledged write after a leader fails. It covers an
/// election on a busy machine.
const OUTAGE_MAX_MS: u64 = 15_000;

/// The leader according to the coordinator `member`; `None` if that coordinator knows no leader, or
/// was not the one that answered.
fn leader_according_to(cluster: &Trio, member: u8) -> Option<u64> {
    let response = cluster.runtime().block_on(async {
        let client = cluster.client_preferring(usize::from(member) - 1);
        client.status(v1::StatusRequest { brief: true }).await
    });
    let status = response.ok().filter(|status| status.answered_by == u64::from(member))?;
    status.leader.map(|leader| leader.member_id)
}

#[test]
fn leaders_are_killed_under_load() {
    let mut cluster = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let load = ClientLoad::start(&cluster, SEED);
    let gate = Gate::in_home(&cluster.home, "held");
    let job = load.submit_test_job(&cluster, &gate.script());
    let rank = gate.await_process_of_rank(/* rank */ 0);
    let mut fault_periods = Vec::new();
    for _ in 0..3 {
        load.await_more_answers(/* call_count */ 80);
        let leader = cluster.await_leader();
        let killed_at_ms = load.now_ms();
        cluster.kill(leader);
        await_recovery(&load);
        fault_periods.push((killed_at_ms, load.now_ms()));
        cluster.restart(leader);
        cluster.await_caught_up();
        assert!(rank.is_alive(), "the rank must survive the leader");
    }
    finish_and_verify(&cluster, load, &gate, job, &fault_periods);
}

#[test]
fn coordinators_are_frozen_under_load() {
    let cluster = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    let load = ClientLoad::start(&cluster, SEED);
    let gate = Gate::in_home(&cluster.home, "held");
    let job = load.submit_test_job(&cluster, &gate.script());
    gate.await_process_of_rank(/* rank */ 0);
    load.await_more_answers(/* call_count */ 80);
    let leader = cluster.await_leader();
    let leader_frozen_at_ms = load.now_ms();
    cluster.process(leader).freeze();
    let new_leader = await_some("another leader", || {
        cluster.current_leader().filter(|current_leader| *current_leader != leader)
    });
    let_load_run_for(FREEZE_DURATION);
    let mut fault_periods = vec![(leader_frozen_at_ms, load.now_ms())];
    cluster.process(leader).thaw();
    let followed_leader = await_some("the old leader follows", || {
        leader_according_to(&cluster, leader)
            .filter(|current_leader| *current_leader != u64::from(leader))
    });
    println!("{new_leader} led while {leader} was frozen; {leader} now follows {followed_leader}");
    cluster.await_caught_up();

    let leader = cluster.await_leader();
    let followers: Vec<u8> =
        COORDINATOR_IDS.into_iter().filter(|member| *member != leader).collect();
    let follower_frozen_at_ms = load.now_ms();
    cluster.process(followers[0]).freeze();
    let_load_run_for(FREEZE_DURATION);
    fault_periods.push((follower_frozen_at_ms, load.now_ms()));
    cluster.process(followers[0]).thaw();
    cluster.await_caught_up();

    // While a majority is frozen, no write may be acknowledged.
    followers.iter().for_each(|member| cluster.process(*member).freeze());
    let_load_run_for(Duration::from_millis(500));
    let outage_start_at_ms = load.now_ms();
    let_load_run_for(FREEZE_DURATION);
    let outage_ms = load.now_ms() - outage_start_at_ms;
    followers.iter().for_each(|member| cluster.process(*member).thaw());
    let recovery_time = await_recovery(&load);
    println!("recovered {recovery_time:?} after a majority was frozen");
    assert!(recovery_time < RECOVERY_TIME_MAX);
    cluster.await_caught_up();
    let history = finish_and_verify(&cluster, load, &gate, job, &fault_periods);
    // No write was acknowledged during the outage, so the longest gap covers all of it.
    assert_eq!(
        longest_write_gap_ms(&history, outage_start_at_ms, outage_start_at_ms + outage_ms),
        outage_ms
    );
}

/// Opens `gate`, which lets the job exit, and stops the load. Checks that the job succeeded in its
/// first attempt, that the history of the clients' calls is consistent, and that no outage in
/// `fault_periods` was too long. Each period is a pair of start and end times in milliseconds.
fn finish_and_verify(
    cluster: &Trio,
    load: ClientLoad,
    gate: &Gate,
    job: u64,
    fault_periods: &[(u64, u64)],
) -> yard_integration::history::History {
    gate.await_process_of_rank(/* rank */ 0);
    gate.open_with_exit_code(/* exit_code */ 0);
    let job = job.to_string();
    let timeout_flag = ["--timeout", "1m"];
    cluster.yard(&[&["wait", &job][..], &timeout_flag].concat()).run_ok();
    let job_json = cluster.yard(&["show", &job, "-o", "json"]).run_ok().json();
    assert_eq!(job_json["attempt"], 1, "{job_json}");
    let history = load.stop_and_check(cluster, CALL_HISTORY_REQUIREMENTS);
    let gaps_ms = fault_periods
        .iter()
        .map(|(start_at_ms, end_at_ms)| longest_write_gap_ms(&history, *start_at_ms, *end_at_ms));
    let gaps_ms: Vec<u64> = gaps_ms.collect();
    println!("no write was answered for {gaps_ms:?} ms");
    assert!(gaps_ms.iter().all(|gap_ms| *gap_ms < OUTAGE_MAX_MS), "{gaps_ms:?}");
    history
}
