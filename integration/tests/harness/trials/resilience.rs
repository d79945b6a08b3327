//! Injects faults that must not disturb any job: an outage of all coordinators, or packet loss with
//! short freezes of machines. Each such experiment is a *trial*. The ranks run `yard-witness`,
//! which keeps writing timestamps, and so shows when each rank really ran.

use super::Fleet;
use super::witness::{RankRecord, now_ms};
use crate::world::await_some;
use std::time::{Duration, Instant};

/// How long each freeze of a machine lasts.
const FREEZE_DURATION: Duration = Duration::from_secs(2);
/// The time between two freezes of the same machine.
const FREEZE_INTERVAL: Duration = Duration::from_secs(60);

/// The effects that an outage or a packet-loss trial had on jobs and nodes.
#[derive(Debug)]
pub struct DisturbanceReport {
    pub rank_count: usize,
    /// The number of ranks in disturbed jobs. A job is disturbed if one of its ranks died or was
    /// replaced, or if its first attempt did not succeed.
    pub disturbed_rank_count: usize,
    /// The longest pause of any rank: the time between two consecutive timestamps that it wrote.
    pub pause_ms_max: f64,
    /// How often a node was marked `Lost`.
    pub marked_lost_count: usize,
    /// How often a node was marked `Suspect`.
    pub marked_suspect_count: usize,
}

/// Switches all coordinator machines off for `duration`, while every host runs a job.
pub fn run_coordinator_outage(fleet: &mut Fleet, duration: Duration) -> DisturbanceReport {
    // One job has two nodes, and each of the remaining hosts has a single-node job.
    let single_node_job_count = fleet.hosts.host_numbers().len() - 2;
    let gang_sizes: Vec<usize> = [2].into_iter().chain(vec![1; single_node_job_count]).collect();
    let jobs = start_jobs(fleet, &gang_sizes);
    fleet
        .hosts
        .coordinator_ids()
        .for_each(|coordinator| fleet.hosts.switch_coordinator_off(coordinator));
    std::thread::sleep(duration);
    fleet
        .hosts
        .coordinator_ids()
        .for_each(|coordinator| fleet.hosts.switch_coordinator_on(coordinator));
    finish_jobs(fleet, &jobs)
}

/// Drops 1% of all packets for `minutes`. In each minute, it also freezes every host and every
/// coordinator once, one after another. Returns the report, and the duration of each freeze in
/// milliseconds.
pub fn run_packet_loss_and_freezes(
    fleet: &Fleet,
    job_count: usize,
    minutes: u32,
) -> (DisturbanceReport, Vec<f64>) {
    let jobs = start_jobs(fleet, &vec![1; job_count]);
    let hosts = &fleet.hosts;
    let coordinator_machines =
        hosts.coordinator_ids().map(|coordinator| hosts.coordinator_machine(coordinator));
    let machines: Vec<u8> = hosts
        .host_numbers()
        .map(|host| hosts.host_machine(host))
        .chain(coordinator_machines)
        .collect();
    let freeze_spacing = FREEZE_INTERVAL / machines.len() as u32;
    let loss_percent = 1;
    hosts.network.set_packet_loss(loss_percent);
    let started_at = Instant::now();
    let mut freeze_durations_ms = Vec::new();
    for (freeze_count, machine) in (1..).zip((0..minutes).flat_map(|_| &machines)) {
        let frozen_at = Instant::now();
        let frozen_at_ms = now_ms();
        hosts.freeze_machine(*machine);
        std::thread::sleep(FREEZE_DURATION.saturating_sub(frozen_at.elapsed()));
        hosts.thaw_machine(*machine);
        freeze_durations_ms.push(now_ms() - frozen_at_ms);
        std::thread::sleep((freeze_spacing * freeze_count).saturating_sub(started_at.elapsed()));
    }
    hosts.network.set_packet_loss(0);
    (finish_jobs(fleet, &jobs), freeze_durations_ms)
}

/// Starts one job for each gang size, and returns each job's id with its ranks. The ranks do not
/// ignore SIGTERM, so the trial notices if the cluster tries to stop them.
fn start_jobs(fleet: &Fleet, gang_sizes: &[usize]) -> Vec<(u64, Vec<RankRecord>)> {
    fleet.undrain_and_await_healthy();
    let should_ignore_sigterm = false;
    let start_job = |node_count: &usize| {
        let job =
            fleet.submit_witness_job(&format!("nodes: {node_count}\n"), should_ignore_sigterm);
        (job, fleet.await_running(job, *node_count))
    };
    gang_sizes.iter().map(start_job).collect()
}

/// Lets the jobs finish, and reports whether they or their nodes were disturbed.
fn finish_jobs(fleet: &Fleet, jobs: &[(u64, Vec<RankRecord>)]) -> DisturbanceReport {
    fleet.hosts.await_coordinators();
    // If a new leader receives no heartbeats from a node, the report must show it. So wait long
    // enough for that leader to mark the node `Lost`.
    std::thread::sleep(Duration::from_secs(5));
    let mut report = DisturbanceReport {
        rank_count: 0,
        disturbed_rank_count: 0,
        pause_ms_max: 0.0,
        marked_lost_count: 0,
        marked_suspect_count: 0,
    };
    for (job, initial_ranks) in jobs {
        let ranks = fleet.witness.all_ranks(*job);
        let has_same_ranks =
            ranks.len() == initial_ranks.len() && ranks.iter().all(|rank| rank.is_alive);
        let latest_attempt = ranks.last().map_or(1, |rank| rank.attempt);
        let success_code = 0;
        let job_exit_code = fleet.finish_job(*job, latest_attempt, success_code);
        let is_first_attempt_successful =
            job_exit_code == success_code && fleet.job_details(*job)["attempt"] == 1;
        report.rank_count += initial_ranks.len();
        report.disturbed_rank_count +=
            if has_same_ranks && is_first_attempt_successful { 0 } else { initial_ranks.len() };
        report.pause_ms_max =
            ranks.iter().map(|rank| rank.pause_ms_max).fold(report.pause_ms_max, f64::max);
    }
    let events = await_some("`yard events` succeeds", || {
        Some(fleet.hosts.yard(&["events", "--from", "1"]).run())
            .filter(|result| result.exit_code == 0)
    });
    // Skip the events before the first placement of a job, which is shown as "granted". A node can
    // also be `Suspect` between its join and the start of its agent.
    let lines_since_first_job =
        || events.stdout.lines().skip_while(|line| !line.contains(" granted "));
    let count_events =
        |suffix: &str| lines_since_first_job().filter(|line| line.ends_with(suffix)).count();
    DisturbanceReport {
        marked_lost_count: count_events(" is Lost"),
        marked_suspect_count: count_events(" is Suspect"),
        ..report
    }
}
