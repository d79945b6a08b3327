//! Fault trials that must not disturb any job: an outage of all coordinators, or packet loss with
//! short freezes of machines.

use super::Fleet;
use super::witness::{Life, now_ms};
use crate::world::await_some;
use std::time::{Duration, Instant};

/// How long each freeze of a machine lasts.
const FREEZE: Duration = Duration::from_secs(2);
/// The time between two freezes of the same machine.
const FREEZE_EVERY: Duration = Duration::from_secs(60);

/// The effects that such a trial had on jobs and nodes.
#[derive(Debug)]
pub(crate) struct Calm {
    pub(crate) ranks: usize,
    /// The ranks of those jobs in which a rank died or was replaced, or that did not succeed in
    /// their first attempt.
    pub(crate) disturbed: usize,
    /// The longest time between two consecutive timestamps of any rank.
    pub(crate) pause_ms: f64,
    /// How often a node was marked `Lost`.
    pub(crate) lost: usize,
    /// How often a node was marked `Suspect`.
    pub(crate) suspected: usize,
}

/// Switches all coordinator machines off for `duration`, while every host runs a job.
pub(crate) fn outage(fleet: &mut Fleet, duration: Duration) -> Calm {
    // One job has two nodes, and each of the remaining hosts has a single-node job.
    let single_node_job_count = fleet.hosts.numbers().len() - 2;
    let gang_sizes: Vec<usize> = [2].into_iter().chain(vec![1; single_node_job_count]).collect();
    let jobs = begin(fleet, &gang_sizes);
    fleet.hosts.members().for_each(|coordinator| fleet.hosts.switch_coordinator_off(coordinator));
    std::thread::sleep(duration);
    fleet.hosts.members().for_each(|coordinator| fleet.hosts.switch_coordinator_on(coordinator));
    end(fleet, &jobs)
}

/// Drops 1% of all packets for `minutes`. In each minute, it also freezes every host and every
/// coordinator once, one after another. Also returns the duration of each freeze, in milliseconds.
pub(crate) fn noise(fleet: &Fleet, job_count: usize, minutes: u32) -> (Calm, Vec<f64>) {
    let jobs = begin(fleet, &vec![1; job_count]);
    let hosts = &fleet.hosts;
    let coordinator_machines = hosts.members().map(|coordinator| hosts.member_machine(coordinator));
    let machines: Vec<u8> =
        hosts.numbers().map(|host| hosts.machine(host)).chain(coordinator_machines).collect();
    let freeze_spacing = FREEZE_EVERY / machines.len() as u32;
    hosts.network.switch_loses(1);
    let started_at = Instant::now();
    let mut freezes_ms = Vec::new();
    for (freeze_count, machine) in (1..).zip((0..minutes).flat_map(|_| &machines)) {
        let frozen_at = Instant::now();
        let frozen_at_ms = now_ms();
        hosts.freeze(*machine);
        std::thread::sleep(FREEZE.saturating_sub(frozen_at.elapsed()));
        hosts.thaw(*machine);
        freezes_ms.push(now_ms() - frozen_at_ms);
        std::thread::sleep((freeze_spacing * freeze_count).saturating_sub(started_at.elapsed()));
    }
    hosts.network.switch_loses(0);
    (end(fleet, &jobs), freezes_ms)
}

/// Starts one job for each gang size, and returns each job's id with its ranks. The ranks do not
/// ignore SIGTERM, so any attempt to stop them is noticed.
fn begin(fleet: &Fleet, gang_sizes: &[usize]) -> Vec<(u64, Vec<Life>)> {
    fleet.await_whole();
    let ignores_sigterm = false;
    let start_job = |nodes: &usize| {
        let job = fleet.submit(&format!("nodes: {nodes}\n"), ignores_sigterm);
        (job, fleet.await_running(job, *nodes))
    };
    gang_sizes.iter().map(start_job).collect()
}

/// Lets the jobs finish, and reports whether they or their nodes were disturbed.
fn end(fleet: &Fleet, jobs: &[(u64, Vec<Life>)]) -> Calm {
    fleet.hosts.await_coordinators();
    // Give a new leader enough time to mark nodes `Lost` from which it has had no heartbeat.
    std::thread::sleep(Duration::from_secs(5));
    let mut report = Calm { ranks: 0, disturbed: 0, pause_ms: 0.0, lost: 0, suspected: 0 };
    for (job, initial_ranks) in jobs {
        let ranks = fleet.witness.lives(*job);
        let has_same_ranks =
            ranks.len() == initial_ranks.len() && ranks.iter().all(|rank| rank.lives);
        let latest_attempt = ranks.last().map_or(1, |rank| rank.attempt);
        let is_first_attempt_successful =
            fleet.finish(*job, latest_attempt, 0) == 0 && fleet.job(*job)["attempt"] == 1;
        report.ranks += initial_ranks.len();
        report.disturbed +=
            if has_same_ranks && is_first_attempt_successful { 0 } else { initial_ranks.len() };
        report.pause_ms = ranks.iter().map(|rank| rank.pause_ms).fold(report.pause_ms, f64::max);
    }
    let events = await_some("`yard events` succeeds", || {
        Some(fleet.hosts.yard(&["events", "--from", "1"]).run()).filter(|result| result.code == 0)
    });
    // Skip the events before the first job: a node can also be `Suspect` between its join and the
    // start of its agent.
    let lines_since_first_job =
        || events.out.lines().skip_while(|line| !line.contains(" granted "));
    let count_events =
        |suffix: &str| lines_since_first_job().filter(|line| line.ends_with(suffix)).count();
    Calm { lost: count_events(" is Lost"), suspected: count_events(" is Suspect"), ..report }
}
