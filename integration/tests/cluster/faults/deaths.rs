//! Coordinators are killed or frozen under load.

use super::{HEALED, NEEDS, SEED, last, served};
use crate::world::await_some;
use crate::world::clients::{Load, longest_gap_ms};
use crate::world::gate::Gate;
use crate::world::trio::{MEMBERS, Setup, Trio};
use std::time::Duration;
use yard_proto::v1;

/// How long a coordinator stays frozen: longer than any lease that it may have granted.
const STILL: Duration = Duration::from_millis(3_500);
/// The longest allowed time without an acknowledged write after a leader fails. It covers an
/// election on a busy machine.
const OUTAGE_MS: u64 = 15_000;

/// The leader according to the coordinator `member`; `None` if another coordinator answered.
fn leader_of(cluster: &Trio, member: u8) -> Option<u64> {
    let response = cluster.runtime().block_on(async {
        let client = cluster.client_from(usize::from(member) - 1);
        client.status(v1::StatusRequest { brief: true }).await
    });
    let status = response.ok().filter(|status| status.answered_by == u64::from(member))?;
    status.leader.map(|leader| leader.member_id)
}

#[test]
fn leaders_are_killed_under_load() {
    let mut cluster = Trio::start(Setup { node: true, ..Setup::default() });
    let load = Load::start(&cluster, SEED);
    let gate = Gate::at(&cluster.home, "held");
    let job = load.submit(&cluster, &gate.script());
    let rank = gate.only_process(0);
    let mut fault_periods = Vec::new();
    for _ in 0..3 {
        load.await_more(80);
        let leader = cluster.leader();
        let killed_at_ms = load.now_ms();
        cluster.kill(leader);
        served(&load);
        fault_periods.push((killed_at_ms, load.now_ms()));
        cluster.start_again(leader);
        cluster.await_whole();
        assert!(rank.lives(), "killing the leader killed a rank");
    }
    end(&cluster, load, &gate, job, &fault_periods);
}

#[test]
fn members_stand_still_under_load() {
    let cluster = Trio::start(Setup { node: true, ..Setup::default() });
    let load = Load::start(&cluster, SEED);
    let gate = Gate::at(&cluster.home, "held");
    let job = load.submit(&cluster, &gate.script());
    gate.only_process(0);
    load.await_more(80);
    let leader = cluster.leader();
    let leader_frozen_at_ms = load.now_ms();
    cluster.member(leader).freeze();
    let new_leader =
        await_some("another leader", || cluster.leader_now().filter(|current| *current != leader));
    last(STILL);
    let mut fault_periods = vec![(leader_frozen_at_ms, load.now_ms())];
    cluster.member(leader).thaw();
    let followed_leader = await_some("the old leader follows", || {
        leader_of(&cluster, leader).filter(|current| *current != u64::from(leader))
    });
    println!(
        "{new_leader} led while {leader} stood still, and {leader} now follows {followed_leader}"
    );
    cluster.await_whole();

    let leader = cluster.leader();
    let followers: Vec<u8> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    let follower_frozen_at_ms = load.now_ms();
    cluster.member(followers[0]).freeze();
    last(STILL);
    fault_periods.push((follower_frozen_at_ms, load.now_ms()));
    cluster.member(followers[0]).thaw();
    cluster.await_whole();

    // While a majority is frozen, no write may be acknowledged.
    followers.iter().for_each(|member| cluster.member(*member).freeze());
    last(Duration::from_millis(500));
    let outage_start_at_ms = load.now_ms();
    last(STILL);
    let outage_ms = load.now_ms() - outage_start_at_ms;
    followers.iter().for_each(|member| cluster.member(*member).thaw());
    let recovery_time = served(&load);
    println!("served {recovery_time:?} after a majority stood still");
    assert!(recovery_time < HEALED);
    cluster.await_whole();
    let history = end(&cluster, load, &gate, job, &fault_periods);
    assert_eq!(
        longest_gap_ms(&history, outage_start_at_ms, outage_start_at_ms + outage_ms),
        outage_ms
    );
}

/// Checks that the gated job kept its original process, that the history is valid, and that no
/// outage in `fault_periods` was too long.
fn end(
    cluster: &Trio,
    load: Load,
    gate: &Gate,
    job: u64,
    fault_periods: &[(u64, u64)],
) -> yard_integration::history::History {
    gate.only_process(0);
    gate.open(0);
    let job = job.to_string();
    let timeout_flag = ["--timeout", "1m"];
    cluster.yard(&[&["wait", &job][..], &timeout_flag].concat()).ok();
    let job_json = cluster.yard(&["show", &job, "-o", "json"]).ok().json();
    assert_eq!(job_json["attempt"], 1, "{job_json}");
    let history = load.end(cluster, NEEDS);
    let gaps_ms = fault_periods
        .iter()
        .map(|(start_at_ms, end_at_ms)| longest_gap_ms(&history, *start_at_ms, *end_at_ms));
    let gaps_ms: Vec<u64> = gaps_ms.collect();
    println!("no change was answered for {gaps_ms:?} ms");
    assert!(gaps_ms.iter().all(|gap_ms| *gap_ms < OUTAGE_MS), "{gaps_ms:?}");
    history
}
