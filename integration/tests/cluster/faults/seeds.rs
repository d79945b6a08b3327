//! Random faults, on a schedule that a seed determines. See CONTRIBUTING.md.

use super::{HEALED, NEEDS, served};
use crate::chance::Chance;
use crate::world::clients::Load;
use crate::world::trio::{MEMBERS, Setup, Trio};
use crate::world::wires::{Gate, Way, Weather, ways_between, ways_of};
use std::time::{Duration, Instant};

/// The length of the fault schedule, unless `YARD_FAULTS_MS` is set.
const SHORT_MS: u64 = 6_000;
/// Calls that must be answered before the faults, and again after them.
const ENOUGH: usize = 100;
/// Calls that must be answered during the faults.
const MEANWHILE: usize = 20;

/// The start or the end of a fault.
#[derive(Clone, Debug)]
enum Fault {
    /// Kills a coordinator, or with `None` the current leader.
    Kill(Option<u8>),
    /// Restarts all killed coordinators.
    StartAll,
    /// Pauses a coordinator with `SIGSTOP`.
    Freeze(u8),
    /// Resumes a paused coordinator.
    Thaw(u8),
    /// Sets the condition of these links.
    Ways(Vec<Way>, Weather),
    /// Resets the connections over these links.
    Reset(Vec<Way>),
    /// Asks the current leader to transfer its leadership.
    HandOver,
}

/// The fault events in order, each with its time in milliseconds from the start. Two faults
/// sometimes overlap, which can take down a majority. Every fault ends within the schedule.
fn plan(seed: u64, duration_ms: u64) -> Vec<(u64, Fault)> {
    let mut rng = Chance::new(seed, "faults");
    let mut schedule = Vec::new();
    let mut at_ms = 300;
    while at_ms < duration_ms {
        let member = rng.of(&MEMBERS).expect("there are coordinators");
        let end_at_ms = at_ms + rng.within(100, 2_000);
        let link = ways_of(member)[rng.within(0, 4) as usize];
        let links = if rng.within(0, 2) == 0 { ways_of(member) } else { vec![link] };
        let condition = match rng.within(0, 4) {
            0 => Weather::slow(rng.within(1, 40), rng.within(1, 60)),
            1 => Weather::gate(Gate::Held),
            2 => Weather::gate(Gate::Swallows),
            _ => Weather::gate(Gate::Deaf),
        };
        let victim = (rng.within(0, 2) == 0).then_some(member);
        match rng.within(0, 10) {
            0..3 => schedule.extend([(at_ms, Fault::Kill(victim)), (end_at_ms, Fault::StartAll)]),
            3..5 => {
                schedule.extend([(at_ms, Fault::Freeze(member)), (end_at_ms, Fault::Thaw(member))])
            }
            5..8 => {
                schedule.push((at_ms, Fault::Ways(links.clone(), condition)));
                schedule.push((end_at_ms, Fault::Ways(links, Weather::default())));
            }
            8 => schedule.push((at_ms, Fault::Reset(links))),
            _ => schedule.push((at_ms, Fault::HandOver)),
        }
        at_ms = match rng.within(0, 4) {
            0 => at_ms + rng.within(100, 500),
            _ => end_at_ms + rng.within(200, 1_000),
        };
    }
    // The sort is stable, so simultaneous events keep their order.
    schedule.sort_by_key(|(at_ms, _)| *at_ms);
    schedule
}

/// Prints how to repeat the run, if the test fails.
struct Telltale {
    seed: u64,
    duration_ms: u64,
}

impl Drop for Telltale {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Telltale { seed, duration_ms } = self;
            eprintln!(
                "to run it again: YARD_SEED={seed} YARD_FAULTS_MS={duration_ms} cargo test \
                 -p yard-integration --test cluster faults_by_chance -- --nocapture"
            );
        }
    }
}

/// `YARD_SEED` selects another schedule, and `YARD_FAULTS_MS` sets its length.
#[test]
fn faults_by_chance_lose_nothing() {
    let env_number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("the variable is a number"))
    };
    let seed = env_number("YARD_SEED", 1);
    let duration_ms = env_number("YARD_FAULTS_MS", SHORT_MS);
    let _hint = Telltale { seed, duration_ms };
    let mut cluster = Trio::start(Setup { wired: Some(seed), node: true, ..Setup::default() });
    let load = Load::start(&cluster, seed);
    load.await_more(ENOUGH);
    let answered_before = load.answered();
    let mut killed = Vec::new();
    // The schedule is repeated if needed, because a busy machine answers too few calls in one pass.
    for _ in (0..5).take_while(|_| load.answered() - answered_before < MEANWHILE) {
        let started_at = Instant::now();
        for (at_ms, fault) in plan(seed, duration_ms) {
            let due_at = started_at + Duration::from_millis(at_ms);
            std::thread::sleep(due_at.saturating_duration_since(Instant::now()));
            println!("at {} ms: {fault:?}", load.now_ms());
            inject(&mut cluster, &mut killed, fault);
        }
    }
    let answered_during_faults = load.answered() - answered_before;
    let faults_ended_at = Instant::now();
    served(&load);
    cluster.await_whole();
    let recovery_time = faults_ended_at.elapsed();
    println!(
        "seed {seed}: {answered_during_faults} answered, \
         whole {recovery_time:?} after the last fault"
    );
    assert!(recovery_time < HEALED, "{recovery_time:?}");
    assert!(
        answered_during_faults >= MEANWHILE,
        "{answered_during_faults} calls were answered while things went wrong"
    );
    load.await_more(ENOUGH);
    cluster.wires().set(&ways_between(&MEMBERS), Weather::default());
    load.end(&cluster, NEEDS);
}

fn inject(cluster: &mut Trio, killed: &mut Vec<u8>, fault: Fault) {
    match fault {
        Fault::Kill(victim) => {
            let victim = victim.or_else(|| cluster.leader_now());
            if let Some(member) = victim.filter(|member| !killed.contains(member)) {
                cluster.kill(member);
                killed.push(member);
            }
        }
        Fault::StartAll => killed.drain(..).for_each(|member| cluster.start_again(member)),
        Fault::Freeze(member) if !killed.contains(&member) => cluster.member(member).freeze(),
        Fault::Thaw(member) if !killed.contains(&member) => cluster.member(member).thaw(),
        Fault::Freeze(_) | Fault::Thaw(_) => {}
        Fault::Ways(links, condition) => cluster.wires().set(&links, condition),
        Fault::Reset(links) => cluster.wires().reset(&links),
        Fault::HandOver => {
            // The transfer may fail or be delayed by other faults, which is acceptable.
            let _ = cluster.yard(&["cluster", "transfer-leader"]).run();
        }
    }
}
