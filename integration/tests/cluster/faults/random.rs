//! Random faults, on a schedule that a seed determines. See CONTRIBUTING.md.

use super::{CALL_HISTORY_REQUIREMENTS, RECOVERY_TIME_MAX, await_recovery};
use crate::seeded_rng::SeededRng;
use crate::world::clients::ClientLoad;
use crate::world::fault_proxy::{Link, LinkMode, LinkState, links_between, links_of};
use crate::world::trio::{COORDINATOR_IDS, Trio, TrioOptions};
use std::time::{Duration, Instant};

/// The length of the fault schedule, unless `YARD_FAULTS_MS` is set.
const DEFAULT_SCHEDULE_DURATION_MS: u64 = 6_000;
/// The number of calls that must be answered before the faults, and again after them.
const ANSWERS_WITHOUT_FAULTS_MIN: usize = 100;
/// The number of calls that must be answered during the faults.
const ANSWERS_DURING_FAULTS_MIN: usize = 20;
/// The most times that the schedule is run.
const SCHEDULE_PASSES_MAX: usize = 5;

/// The start or the end of a fault.
#[derive(Clone, Debug)]
enum FaultEvent {
    /// Kills a coordinator, or with `None` the current leader.
    Kill(Option<u8>),
    /// Restarts all killed coordinators.
    RestartAll,
    /// Pauses a coordinator with `SIGSTOP`.
    Freeze(u8),
    /// Resumes a paused coordinator.
    Thaw(u8),
    /// Sets the state of these links.
    SetLinks(Vec<Link>, LinkState),
    /// Resets the connections over these links.
    ResetConnections(Vec<Link>),
    /// Asks the current leader to transfer its leadership.
    TransferLeader,
}

/// The fault events in order, each with its time in milliseconds from the start. Two faults
/// sometimes overlap, which can take down a majority. The schedule includes the end of every fault,
/// even if that is after `duration_ms`.
fn fault_schedule(seed: u64, duration_ms: u64) -> Vec<(u64, FaultEvent)> {
    let mut rng = SeededRng::new(seed, "faults");
    let mut schedule = Vec::new();
    let mut at_ms = 300;
    while at_ms < duration_ms {
        let coordinator = rng.choose(&COORDINATOR_IDS).expect("there are coordinators");
        let end_at_ms = at_ms + rng.in_range(100, 2_000);
        let link = links_of(coordinator)[rng.in_range(0, 4) as usize];
        let links = if rng.in_range(0, 2) == 0 { links_of(coordinator) } else { vec![link] };
        let link_state = match rng.in_range(0, 4) {
            0 => LinkState::slow(rng.in_range(1, 40), rng.in_range(1, 60)),
            1 => LinkState::with_mode(LinkMode::Buffer),
            2 => LinkState::with_mode(LinkMode::Discard),
            _ => LinkState::with_mode(LinkMode::StopReading),
        };
        let victim = (rng.in_range(0, 2) == 0).then_some(coordinator);
        match rng.in_range(0, 10) {
            0..3 => schedule
                .extend([(at_ms, FaultEvent::Kill(victim)), (end_at_ms, FaultEvent::RestartAll)]),
            3..5 => schedule.extend([
                (at_ms, FaultEvent::Freeze(coordinator)),
                (end_at_ms, FaultEvent::Thaw(coordinator)),
            ]),
            5..8 => {
                schedule.push((at_ms, FaultEvent::SetLinks(links.clone(), link_state)));
                schedule.push((end_at_ms, FaultEvent::SetLinks(links, LinkState::default())));
            }
            8 => schedule.push((at_ms, FaultEvent::ResetConnections(links))),
            _ => schedule.push((at_ms, FaultEvent::TransferLeader)),
        }
        // One time in four, the next fault does not wait for the end of this one.
        at_ms = match rng.in_range(0, 4) {
            0 => at_ms + rng.in_range(100, 500),
            _ => end_at_ms + rng.in_range(200, 1_000),
        };
    }
    // The sort is stable, so simultaneous events keep their order.
    schedule.sort_by_key(|(at_ms, _)| *at_ms);
    schedule
}

/// Prints how to repeat the run, if the test fails.
struct ReproductionHint {
    seed: u64,
    duration_ms: u64,
}

impl Drop for ReproductionHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let ReproductionHint { seed, duration_ms } = self;
            eprintln!(
                "to run it again: YARD_SEED={seed} YARD_FAULTS_MS={duration_ms} cargo test \
                 -p yard-integration --test cluster random_faults -- --include-ignored --nocapture"
            );
        }
    }
}

/// `YARD_SEED` selects another schedule, and `YARD_FAULTS_MS` sets its length.
#[test]
fn random_faults_lose_no_acknowledged_write() {
    let env_number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("the variable is a number"))
    };
    let seed = env_number("YARD_SEED", 1);
    let duration_ms = env_number("YARD_FAULTS_MS", DEFAULT_SCHEDULE_DURATION_MS);
    let _hint = ReproductionHint { seed, duration_ms };
    let mut cluster = Trio::start(TrioOptions {
        proxy_seed: Some(seed),
        has_node: true,
        ..TrioOptions::default()
    });
    let load = ClientLoad::start(&cluster, seed);
    load.await_more_answers(ANSWERS_WITHOUT_FAULTS_MIN);
    let answer_count_before = load.answered_count();
    let mut killed_coordinators = Vec::new();
    // The schedule is repeated if needed, because on a busy machine the cluster may answer too few
    // calls in one pass.
    for _ in (0..SCHEDULE_PASSES_MAX)
        .take_while(|_| load.answered_count() - answer_count_before < ANSWERS_DURING_FAULTS_MIN)
    {
        let started_at = Instant::now();
        for (at_ms, fault) in fault_schedule(seed, duration_ms) {
            let due_at = started_at + Duration::from_millis(at_ms);
            std::thread::sleep(due_at.saturating_duration_since(Instant::now()));
            println!("at {} ms: {fault:?}", load.now_ms());
            apply_fault_event(&mut cluster, &mut killed_coordinators, fault);
        }
    }
    let answered_during_faults = load.answered_count() - answer_count_before;
    let faults_ended_at = Instant::now();
    await_recovery(&load);
    cluster.await_caught_up();
    let recovery_time = faults_ended_at.elapsed();
    println!(
        "seed {seed}: {answered_during_faults} answered, \
         recovered {recovery_time:?} after the last fault"
    );
    assert!(recovery_time < RECOVERY_TIME_MAX, "{recovery_time:?}");
    assert!(
        answered_during_faults >= ANSWERS_DURING_FAULTS_MIN,
        "{answered_during_faults} calls were answered during the faults"
    );
    load.await_more_answers(ANSWERS_WITHOUT_FAULTS_MIN);
    cluster.proxy().set_link_state(&links_between(&COORDINATOR_IDS), LinkState::default());
    // Check the history of the clients' calls and their answers.
    load.stop_and_check(&cluster, CALL_HISTORY_REQUIREMENTS);
}

fn apply_fault_event(cluster: &mut Trio, killed_coordinators: &mut Vec<u8>, event: FaultEvent) {
    match event {
        FaultEvent::Kill(victim) => {
            let victim = victim.or_else(|| cluster.current_leader());
            if let Some(coordinator) =
                victim.filter(|coordinator| !killed_coordinators.contains(coordinator))
            {
                cluster.kill(coordinator);
                killed_coordinators.push(coordinator);
            }
        }
        FaultEvent::RestartAll => {
            killed_coordinators.drain(..).for_each(|coordinator| cluster.restart(coordinator))
        }
        FaultEvent::Freeze(coordinator) if !killed_coordinators.contains(&coordinator) => {
            cluster.process(coordinator).freeze()
        }
        FaultEvent::Thaw(coordinator) if !killed_coordinators.contains(&coordinator) => {
            cluster.process(coordinator).thaw()
        }
        FaultEvent::Freeze(_) | FaultEvent::Thaw(_) => {}
        FaultEvent::SetLinks(links, link_state) => {
            cluster.proxy().set_link_state(&links, link_state)
        }
        FaultEvent::ResetConnections(links) => cluster.proxy().reset_connections(&links),
        FaultEvent::TransferLeader => {
            // The transfer may fail or be delayed by other faults, which is acceptable.
            let _ = cluster.yard(&["cluster", "transfer-leader"]).run();
        }
    }
}
