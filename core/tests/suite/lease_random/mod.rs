//! Checks the lease rules under random schedules, with clocks off by up to 0.1 %, links that are
//! cut by phases, delays up to 2.5 s, up to five restarts, lifts, and up to two changes of the
//! membership. The same schedules must find a violation for each weaker rule.

mod chance;
mod run;
mod told;

use run::{Run, Story, Weakening};

/// Plays these schedules by the real rule.
fn holds(seeds: std::ops::Range<u64>) {
    let stories: Vec<(u64, Story)> =
        seeds.map(|seed| (seed, Run::new(seed, None).play())).collect();
    let share = |name: &str, has: fn(&Story) -> bool, percent_min: usize| {
        let count = stories.iter().filter(|(_, story)| has(story)).count();
        println!("{name} {count} of {}", stories.len());
        assert!(100 * count >= percent_min * stories.len(), "{name}: only {count}");
    };
    // A generator whose nodes die early lets every bad rule pass.
    share("held", |story| story.held, 60);
    share("held after a restart or a change", |story| story.held_after_fault, 50);
    share("lost", |story| story.lost, 50);
    share("held, then lost", |story| story.held && story.lost, 35);
    share("lifted", |story| story.lifted, 25);
    share("restarts", |story| story.restarts > 0, 50);
    share("changes", |story| story.changes > 0, 50);
    let bad: Vec<u64> =
        stories.iter().filter(|(_, story)| story.violation).map(|(seed, _)| *seed).collect();
    assert!(bad.is_empty(), "violated by the seeds {bad:?}");
    share("grown from one member", |story| story.grown, 5);
    let late: Vec<u64> =
        stories.iter().filter(|(_, story)| story.late).map(|(seed, _)| *seed).collect();
    assert!(late.is_empty(), "`fenced` ranks live for too long with the seeds {late:?}");
}

/// Plays schedules by a weaker rule until one is violated.
fn fails(weakening: Weakening) {
    let caught = (0..1_500).find(|&seed| Run::new(seed, Some(weakening)).play().violation);
    println!("{weakening:?}: violated by seed {caught:?}");
    assert!(caught.is_some(), "{weakening:?} goes unnoticed");
}

#[test]
fn the_rule_holds_1() {
    holds(0..1_500);
}

#[test]
fn the_rule_holds_2() {
    holds(1_500..3_000);
}

#[test]
fn weaker_rules_fail() {
    for weakening in [
        Weakening::TimeAtReply,
        Weakening::OneAck,
        Weakening::NoRestartWait,
        Weakening::PromiseForgotten,
        Weakening::NoPromise,
        Weakening::MembershipIgnored,
        Weakening::NoMembershipWait,
        Weakening::ShortWait,
    ] {
        fails(weakening);
    }
}
