//! How soon jobs resume after a fault, and whether two attempts of a job ever overlap. It repeats
//! the fault trials in `tests/cluster/multi_host/trials`; docs/benchmarks/resume.md describes the
//! method.
//!
//! Prints one measurement per line: `name value unit`. Each run is also described on stderr.
//! `scripts/bench` runs this program.

#![allow(clippy::disallowed_methods)]

// Test fixtures. This benchmark uses only some of their items.
#[allow(dead_code)]
#[path = "../../tests/shared/calls.rs"]
mod calls;
#[allow(dead_code)]
#[path = "../../tests/shared/chance.rs"]
mod chance;
#[allow(dead_code)]
#[path = "../../tests/cluster/multi_host/hosts.rs"]
mod hosts;
#[allow(dead_code)]
#[path = "../../tests/shared/teller.rs"]
mod teller;
#[allow(dead_code)]
#[path = "../../tests/cluster/multi_host/trials/mod.rs"]
mod trials;
#[allow(dead_code, unused_imports)]
#[path = "../../tests/cluster/world/mod.rs"]
mod world;

use chance::Chance;
use std::time::Duration;
use trials::fault::{Also, Fault, Old, Outcome, Trial};
use trials::stop::{Stop, steps_lost};
use trials::{FENCE_S, Fleet, calm};

const PARTS: [(&str, fn()); 7] = [
    ("off", off),
    ("gang", gang),
    ("stops", stops),
    ("strict", strict),
    ("fenced", fenced),
    ("noise", noise),
    ("outage", outage),
];
/// The kinds of network partition.
const CUTS: [Fault; 4] = [Fault::Cut, Fault::Deaf, Fault::Mute, Fault::Unled];
/// Hosts that are partitioned together, each with its own job. They must be a minority of the
/// fleet, and too few to trigger the eviction limit, which would delay the new attempts until the
/// old ones have exited.
const AT_ONCE: usize = 2;
const FLEET: u8 = 5;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let is_selected = |name: &str| args.iter().any(|arg| arg == name || arg == "resume");
    let selected: Vec<fn()> =
        PARTS.iter().filter(|(name, _)| is_selected(name)).map(|(_, scenario)| *scenario).collect();
    // A plain `cargo bench` on the workspace must not start hosts.
    if selected.is_empty() {
        println!("# give: resume, or of it {}", PARTS.map(|(name, _)| name).join(", "));
    }
    for scenario in selected {
        // Each scenario needs a new thread, which permanently enters its fleet's network namespace.
        std::thread::spawn(scenario).join().expect("the scenario does not panic");
    }
}

/// Runs the trials, each with its fault at a random point between two lease renewals.
fn run(fleet: &mut Fleet, trials: impl Iterator<Item = Trial>) -> Vec<(Trial, Outcome)> {
    let mut rng = Chance::new(1, "phase");
    let mut results = Vec::new();
    for trial in trials {
        let trial = Trial { phase_ms: rng.within(0, 500), ..trial };
        for outcome in trial.run(fleet) {
            let Trial { fault, also, old, .. } = trial;
            let Outcome { resumed_ms, lingered_ms, overlap_ms, wrongs, .. } = &outcome;
            eprintln!(
                "{fault:?} {also:?} {old:?}: resumed {resumed_ms:.0} ms, lingered \
                 {lingered_ms:.0} ms, overlap {overlap_ms:.0} ms {}",
                wrongs.join("; ")
            );
            results.push((trial, outcome));
        }
    }
    results
}

fn spread(name: &str, times_ms: impl Iterator<Item = f64>) {
    let mut sorted_ms: Vec<f64> = times_ms.collect();
    sorted_ms.sort_by(f64::total_cmp);
    println!("{name}_least {:.0} ms", sorted_ms[0]);
    println!("{name}_median {:.0} ms", sorted_ms[sorted_ms.len() / 2]);
    println!("{name}_most {:.0} ms", sorted_ms[sorted_ms.len() - 1]);
}

/// Prints the measurements that all fault scenarios share.
fn tell(name: &str, results: &[(Trial, Outcome)]) {
    let count = |predicate: fn(&Outcome) -> bool| {
        results.iter().filter(|(_, outcome)| predicate(outcome)).count()
    };
    println!("{name}_runs {} runs", results.len());
    spread(&format!("{name}_resumed"), results.iter().map(|(_, outcome)| outcome.resumed_ms));
    println!("{name}_overlaps {} runs", count(|outcome| outcome.overlap_ms > 0.0));
    println!("{name}_wrong_effects {} runs", count(|outcome| !outcome.wrongs.is_empty()));
}

/// A job's host is powered off. In half of the runs, the leader is killed too.
fn off() {
    let extra_faults = [Also::Nothing, Also::Leader];
    let trials =
        extra_faults.iter().cycle().take(50).map(|extra_fault| Trial::of(Fault::Off, *extra_fault));
    let results = run(&mut Fleet::start(3), trials);
    tell("off", &results);
    for (name, extra_fault) in
        ["off_alone_resumed", "off_with_leader_resumed"].into_iter().zip(extra_faults)
    {
        let matching = results.iter().filter(|(trial, _)| trial.also == extra_fault);
        spread(name, matching.map(|(_, outcome)| outcome.resumed_ms));
    }
}

/// Two of a gang's four hosts are powered off.
fn gang() {
    let trial = Trial { gang: (4, 2), ..Trial::of(Fault::Off, Also::Nothing) };
    // The fleet has more hosts than the gang needs, so the surviving ones are not the only choice.
    let results = run(&mut Fleet::start(8), std::iter::repeat_n(trial, 20));
    tell("gang", &results);
    let runs_on_survivors = results.iter().filter(|(_, outcome)| outcome.survivors_kept() == 2);
    println!("gang_on_both_survivors {} runs", runs_on_survivors.count());
}

/// Counts the training steps that planned stops lose.
fn stops() {
    let fleet = Fleet::start(2);
    let mut rng = Chance::new(1, "phase");
    for (name, stop) in [("drain", Stop::Drain), ("time_limit", Stop::TimeLimit)] {
        let run_once = |_| steps_lost(&fleet, stop, Duration::from_millis(rng.within(0, 500)));
        let lost_steps: Vec<u64> = (0..20).map(run_once).collect();
        println!("{name}_runs {} runs", lost_steps.len());
        println!("{name}_lost_most {} steps", lost_steps.iter().max().unwrap_or(&0));
    }
}

/// Partitions the hosts of jobs with `strict` isolation.
fn strict() {
    let extra_faults = [Also::Nothing, Also::Agent, Also::Shim, Also::Leader, Also::LeaderOff];
    // 4 kinds of partition and 5 extra faults are coprime, so the cycles produce every combination.
    let trials = CUTS.into_iter().cycle().zip(extra_faults.into_iter().cycle());
    let to_trial = |(fault, extra_fault)| Trial {
        isolation: "strict",
        jobs: AT_ONCE,
        ..Trial::of(fault, extra_fault)
    };
    let results = run(&mut Fleet::start(FLEET), trials.map(to_trial).take(200 / AT_ONCE));
    tell("strict", &results);
    spread(
        "strict_margin",
        results.iter().map(|(_, outcome)| outcome.new[0].first_ms - outcome.old[0].last_ms),
    );
}

/// Partitions the hosts of jobs with `fenced` isolation.
fn fenced() {
    let old_attempt_fates = [Old::Stays, Old::Exits, Old::Stays, Old::Returns, Old::Stays];
    let trials = CUTS.into_iter().cycle().zip(old_attempt_fates.into_iter().cycle());
    let to_trial = |(fault, old)| Trial { old, jobs: AT_ONCE, ..Trial::of(fault, Also::Nothing) };
    let mut fleet = Fleet::start_with_short_fence(FLEET);
    let results = run(&mut fleet, trials.map(to_trial).take(100 / AT_ONCE));
    tell("fenced", &results);
    // The outcomes of the runs in which the old attempt kept running until it was fenced.
    let fenced_outcomes =
        || results.iter().filter(|(trial, _)| trial.old == Old::Stays).map(|(_, outcome)| outcome);
    println!("fenced_bound {} ms", FENCE_S * 1_000);
    spread("fenced_old_lingered", fenced_outcomes().map(|outcome| outcome.lingered_ms));
    spread("fenced_overlap", fenced_outcomes().map(|outcome| outcome.overlap_ms));
    let late_runs =
        results.iter().filter(|(_, outcome)| outcome.lingered_ms > f64::from(FENCE_S) * 1e3);
    println!("fenced_beyond_bound {} runs", late_runs.count());
}

/// Prints the results of a scenario in which no job should be disturbed.
fn tell_calm(name: &str, report: &calm::Calm) {
    println!("{name}_ranks {} ranks", report.ranks);
    println!("{name}_disturbed {} ranks", report.disturbed);
    println!("{name}_longest_pause {:.0} ms", report.pause_ms);
    println!("{name}_suspected {} times", report.suspected);
    println!("{name}_lost {} times", report.lost);
}

/// Hosts are frozen briefly.
fn noise() {
    let (report, freeze_times_ms) = calm::noise(&Fleet::start(20), 5, 10);
    println!("noise_freezes {} freezes", freeze_times_ms.len());
    spread("noise_freeze", freeze_times_ms.into_iter());
    tell_calm("noise", &report);
}

/// The coordinators are down for 30 minutes.
fn outage() {
    tell_calm("outage", &calm::outage(&mut Fleet::start(5), Duration::from_secs(30 * 60)));
}
