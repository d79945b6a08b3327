//! Trials in which nothing may happen to any job: the coordinators are away, or the network and the
//! machines are merely bad.

use super::Fleet;
use super::witness::{Life, now_ms};
use crate::world::await_some;
use std::time::{Duration, Instant};

/// How long a machine stands still, and how often.
const FREEZE: Duration = Duration::from_secs(2);
const FREEZE_EVERY: Duration = Duration::from_secs(60);

/// What came of such a trial.
#[derive(Debug)]
pub(crate) struct Calm {
    pub(crate) ranks: usize,
    /// Ranks that ended or were replaced, or whose job did not end as they did.
    pub(crate) disturbed: usize,
    /// The longest time between two stamps of a rank.
    pub(crate) pause_ms: f64,
    /// How often the cluster gave a machine up, and how often it missed one.
    pub(crate) lost: usize,
    pub(crate) suspected: usize,
}

/// Switches the machines of all coordinators off for so long, with a job on each host.
pub(crate) fn outage(fleet: &mut Fleet, length: Duration) -> Calm {
    let singles = fleet.hosts.numbers().len() - 2;
    let gangs: Vec<usize> = [2].into_iter().chain(vec![1; singles]).collect();
    let jobs = begin(fleet, &gangs);
    fleet.hosts.members().for_each(|member| fleet.hosts.switch_coordinator_off(member));
    std::thread::sleep(length);
    fleet.hosts.members().for_each(|member| fleet.hosts.switch_coordinator_on(member));
    end(fleet, &jobs)
}

/// Loses one packet in a hundred for so many minutes, and in each of them freezes every host and
/// every coordinator once, in turns. Also tells how long each freeze was, in milliseconds.
pub(crate) fn noise(fleet: &Fleet, jobs: usize, minutes: u32) -> (Calm, Vec<f64>) {
    let jobs = begin(fleet, &vec![1; jobs]);
    let hosts = &fleet.hosts;
    let members = hosts.members().map(|member| hosts.member_machine(member));
    let machines: Vec<u8> = hosts.numbers().map(|at| hosts.machine(at)).chain(members).collect();
    let turn = FREEZE_EVERY / machines.len() as u32;
    hosts.network.switch_loses(1);
    let began = Instant::now();
    let mut freezes = Vec::new();
    for (nth, machine) in (1..).zip((0..minutes).flat_map(|_| &machines)) {
        let from = Instant::now();
        let from_ms = now_ms();
        hosts.freeze(*machine);
        std::thread::sleep(FREEZE.saturating_sub(from.elapsed()));
        hosts.thaw(*machine);
        freezes.push(now_ms() - from_ms);
        std::thread::sleep((turn * nth).saturating_sub(began.elapsed()));
    }
    hosts.network.switch_loses(0);
    (end(fleet, &jobs), freezes)
}

/// Starts jobs of so many nodes. They end by any signal.
fn begin(fleet: &Fleet, gangs: &[usize]) -> Vec<(u64, Vec<Life>)> {
    fleet.await_whole();
    let start = |nodes: &usize| {
        let job = fleet.submit(&format!("nodes: {nodes}\n"), false);
        (job, fleet.await_running(job, *nodes))
    };
    gangs.iter().map(start).collect()
}

fn end(fleet: &Fleet, jobs: &[(u64, Vec<Life>)]) -> Calm {
    fleet.hosts.await_coordinators();
    // A new leader gives up whom it has not heard by then.
    std::thread::sleep(Duration::from_secs(5));
    let mut calm = Calm { ranks: 0, disturbed: 0, pause_ms: 0.0, lost: 0, suspected: 0 };
    for (job, before) in jobs {
        let lives = fleet.witness.lives(*job);
        let are_the_same = lives.len() == before.len() && lives.iter().all(|life| life.lives);
        let latest = lives.last().map_or(1, |life| life.attempt);
        let is_well = fleet.finish(*job, latest, 0) == 0 && fleet.job(*job)["attempt"] == 1;
        calm.ranks += before.len();
        calm.disturbed += if are_the_same && is_well { 0 } else { before.len() };
        calm.pause_ms = lives.iter().map(|life| life.pause_ms).fold(calm.pause_ms, f64::max);
    }
    let events = await_some("the events are told", || {
        Some(fleet.hosts.yard(&["events", "--from", "1"]).run()).filter(|ran| ran.code == 0)
    });
    // A machine is also missed between joining and the start of its agent.
    let since_jobs = || events.out.lines().skip_while(|line| !line.contains(" granted "));
    let count = |end: &str| since_jobs().filter(|line| line.ends_with(end)).count();
    Calm { lost: count(" is Lost"), suspected: count(" is Suspect"), ..calm }
}
