//! Checks the lease rules under random schedules, with clock drift of up to 0.1 %, network
//! partitions, delays of up to 2.5 s, up to five restarts, lifts, and up to two membership changes.
//! The same schedules must find a violation for each weaker rule.

mod chance;
mod run;
mod told;

use run::{Run, Summary, Weakening};

/// Runs these seeds under the real rules, and asserts safety and sufficient coverage.
fn assert_safe(seeds: std::ops::Range<u64>) {
    let summaries: Vec<(u64, Summary)> =
        seeds.map(|seed| (seed, Run::new(seed, None).play())).collect();
    let assert_share = |name: &str, predicate: fn(&Summary) -> bool, percent_min: usize| {
        let count = summaries.iter().filter(|(_, summary)| predicate(summary)).count();
        println!("{name} {count} of {}", summaries.len());
        assert!(100 * count >= percent_min * summaries.len(), "{name}: only {count}");
    };
    // A generator whose nodes die early lets every bad rule pass.
    assert_share("held", |summary| summary.held, 60);
    assert_share("held after a restart or a change", |summary| summary.held_after_fault, 50);
    assert_share("lost", |summary| summary.lost, 50);
    assert_share("held, then lost", |summary| summary.held && summary.lost, 35);
    assert_share("lifted", |summary| summary.lifted, 25);
    assert_share("restarts", |summary| summary.restarts > 0, 50);
    assert_share("changes", |summary| summary.changes > 0, 50);
    let bad: Vec<u64> =
        summaries.iter().filter(|(_, summary)| summary.violation).map(|(seed, _)| *seed).collect();
    assert!(bad.is_empty(), "violated by the seeds {bad:?}");
    assert_share("grown from one member", |summary| summary.grown, 5);
    let late: Vec<u64> =
        summaries.iter().filter(|(_, summary)| summary.late).map(|(seed, _)| *seed).collect();
    assert!(late.is_empty(), "`fenced` ranks live for too long with the seeds {late:?}");
}

/// Asserts that some seed violates the property under the weakened rule.
fn assert_violated(weakening: Weakening) {
    let caught = (0..1_500).find(|&seed| Run::new(seed, Some(weakening)).play().violation);
    println!("{weakening:?}: violated by seed {caught:?}");
    assert!(caught.is_some(), "{weakening:?} goes unnoticed");
}

#[test]
fn the_property_holds_for_the_first_1500_seeds() {
    assert_safe(0..1_500);
}

#[test]
fn the_property_holds_for_the_next_1500_seeds() {
    assert_safe(1_500..3_000);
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
        assert_violated(weakening);
    }
}
