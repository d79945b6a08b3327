//! How soon jobs go on after a fault, and whether one ever runs twice at once: the trials of
//! `tests/cluster/multi_host/trials`, many times. docs/benchmarks/resume.md has the method.
//!
//! Prints figures, one per line: `name value unit`, and each run on standard error.
//! `scripts/bench` runs it.

#![allow(clippy::disallowed_methods)]

// Fixtures of tests, of which this needs a part.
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
const CUTS: [Fault; 4] = [Fault::Cut, Fault::Deaf, Fault::Mute, Fault::Unled];
/// Hosts that are cut at once, each with a job of its own. They are fewer than half of a fleet, and
/// too few for the eviction limit, under which old attempts would end before new ones begin.
const AT_ONCE: usize = 2;
const FLEET: u8 = 5;

fn main() {
    let words: Vec<String> = std::env::args().collect();
    let is_asked = |name: &str| words.iter().any(|word| word == name || word == "resume");
    let asked: Vec<fn()> = PARTS.iter().filter(|it| is_asked(it.0)).map(|it| it.1).collect();
    // Whoever runs all benchmarks of the workspace starts no hosts by that.
    if asked.is_empty() {
        println!("# give: resume, or of it {}", PARTS.map(|(name, _)| name).join(", "));
    }
    for part in asked {
        // A thread moves into the network of its fleet for good.
        std::thread::spawn(part).join().expect("it came to its end");
    }
}

/// Runs trials, each at another moment between two renewals.
fn run(fleet: &mut Fleet, trials: impl Iterator<Item = Trial>) -> Vec<(Trial, Outcome)> {
    let mut chance = Chance::new(1, "phase");
    let mut all = Vec::new();
    for trial in trials {
        let trial = Trial { phase_ms: chance.within(0, 500), ..trial };
        for outcome in trial.run(fleet) {
            let Trial { fault, also, old, .. } = trial;
            let Outcome { resumed_ms, lingered_ms, overlap_ms, wrongs, .. } = &outcome;
            eprintln!(
                "{fault:?} {also:?} {old:?}: resumed {resumed_ms:.0} ms, lingered \
                 {lingered_ms:.0} ms, overlap {overlap_ms:.0} ms {}",
                wrongs.join("; ")
            );
            all.push((trial, outcome));
        }
    }
    all
}

fn spread(name: &str, times_ms: impl Iterator<Item = f64>) {
    let mut all: Vec<f64> = times_ms.collect();
    all.sort_by(f64::total_cmp);
    println!("{name}_least {:.0} ms", all[0]);
    println!("{name}_median {:.0} ms", all[all.len() / 2]);
    println!("{name}_most {:.0} ms", all[all.len() - 1]);
}

/// What is told of all trials with a fault.
fn tell(name: &str, all: &[(Trial, Outcome)]) {
    let count = |is: fn(&Outcome) -> bool| all.iter().filter(|(_, outcome)| is(outcome)).count();
    println!("{name}_runs {} runs", all.len());
    spread(&format!("{name}_resumed"), all.iter().map(|(_, outcome)| outcome.resumed_ms));
    println!("{name}_overlaps {} runs", count(|outcome| outcome.overlap_ms > 0.0));
    println!("{name}_wrong_effects {} runs", count(|outcome| !outcome.wrongs.is_empty()));
}

fn off() {
    let deaths = [Also::Nothing, Also::Leader];
    let trials = deaths.iter().cycle().take(50).map(|also| Trial::of(Fault::Off, *also));
    let all = run(&mut Fleet::start(3), trials);
    tell("off", &all);
    for (name, also) in ["off_alone_resumed", "off_with_leader_resumed"].into_iter().zip(deaths) {
        spread(name, all.iter().filter(|it| it.0.also == also).map(|it| it.1.resumed_ms));
    }
}

fn gang() {
    let trial = Trial { gang: (4, 2), ..Trial::of(Fault::Off, Also::Nothing) };
    // More hosts than it needs, so that the survivors are not the only choice.
    let all = run(&mut Fleet::start(8), std::iter::repeat_n(trial, 20));
    tell("gang", &all);
    let kept = all.iter().filter(|(_, outcome)| outcome.survivors_kept() == 2);
    println!("gang_on_both_survivors {} runs", kept.count());
}

fn stops() {
    let fleet = Fleet::start(2);
    let mut chance = Chance::new(1, "phase");
    for (name, stop) in [("drain", Stop::Drain), ("time_limit", Stop::TimeLimit)] {
        let run = |_| steps_lost(&fleet, stop, Duration::from_millis(chance.within(0, 500)));
        let lost: Vec<u64> = (0..20).map(run).collect();
        println!("{name}_runs {} runs", lost.len());
        println!("{name}_lost_most {} steps", lost.iter().max().unwrap_or(&0));
    }
}

fn strict() {
    let deaths = [Also::Nothing, Also::Agent, Also::Shim, Also::Leader, Also::LeaderOff];
    // Four kinds and five deaths: every pair comes in turn.
    let trials = CUTS.into_iter().cycle().zip(deaths.into_iter().cycle());
    let trial =
        |(fault, also)| Trial { isolation: "strict", jobs: AT_ONCE, ..Trial::of(fault, also) };
    let all = run(&mut Fleet::start(FLEET), trials.map(trial).take(200 / AT_ONCE));
    tell("strict", &all);
    spread("strict_margin", all.iter().map(|(_, it)| it.new[0].first_ms - it.old[0].last_ms));
}

fn fenced() {
    let olds = [Old::Stays, Old::Exits, Old::Stays, Old::Returns, Old::Stays];
    let trials = CUTS.into_iter().cycle().zip(olds.into_iter().cycle());
    let trial = |(fault, old)| Trial { old, jobs: AT_ONCE, ..Trial::of(fault, Also::Nothing) };
    let mut fleet = Fleet::start_with_short_fence(FLEET);
    let all = run(&mut fleet, trials.map(trial).take(100 / AT_ONCE));
    tell("fenced", &all);
    let stayed = || all.iter().filter(|it| it.0.old == Old::Stays).map(|it| &it.1);
    println!("fenced_bound {} ms", FENCE_S * 1_000);
    spread("fenced_old_lingered", stayed().map(|outcome| outcome.lingered_ms));
    spread("fenced_overlap", stayed().map(|outcome| outcome.overlap_ms));
    let late = all.iter().filter(|it| it.1.lingered_ms > f64::from(FENCE_S) * 1e3);
    println!("fenced_beyond_bound {} runs", late.count());
}

fn tell_calm(name: &str, calm: &calm::Calm) {
    println!("{name}_ranks {} ranks", calm.ranks);
    println!("{name}_disturbed {} ranks", calm.disturbed);
    println!("{name}_longest_pause {:.0} ms", calm.pause_ms);
    println!("{name}_suspected {} times", calm.suspected);
    println!("{name}_lost {} times", calm.lost);
}

fn noise() {
    let (calm, freezes) = calm::noise(&Fleet::start(20), 5, 10);
    println!("noise_freezes {} freezes", freezes.len());
    spread("noise_freeze", freezes.into_iter());
    tell_calm("noise", &calm);
}

fn outage() {
    tell_calm("outage", &calm::outage(&mut Fleet::start(5), Duration::from_secs(30 * 60)));
}
