//! Checks the lease rules under random schedules, with clock drift of up to 0.1 %, network
//! partitions, delays of up to 2.5 s, up to five restarts, lifted promises, and up to two
//! membership changes. As in the sibling test module `lease_model`, the safety property is that a
//! node's ranks are dead by the time it is marked `Lost`. The same schedules must find a violation
//! for each deliberately weakened rule.
//!
//! A *member* is a coordinator. Its *promise* not to renew a lease applies to one lease id. The
//! leader *lifts* the promise by committing a new lease id for the node.

mod random;
mod received_acks;
mod run;

use run::{Run, Summary, Weakening};

/// Runs these seeds under the real rules, and asserts safety and sufficient coverage.
fn assert_safe(seeds: std::ops::Range<u64>) {
    let summaries: Vec<(u64, Summary)> =
        seeds.map(|seed| (seed, Run::new(seed, None).simulate())).collect();
    let assert_coverage =
        |situation: &str, has_occurred: fn(&Summary) -> bool, percent_min: usize| {
            let count = summaries.iter().filter(|(_, summary)| has_occurred(summary)).count();
            println!("{situation} {count} of {}", summaries.len());
            assert!(100 * count >= percent_min * summaries.len(), "{situation}: only {count}");
        };
    // If nodes lost their leases early in most schedules, even unsafe rules would pass. So each
    // situation must occur in a minimum percentage of the schedules: the last argument of each call
    // below.
    assert_coverage("lease held", |summary| summary.was_lease_held, 60);
    assert_coverage("held after a restart or a change", |summary| summary.was_held_after_fault, 50);
    assert_coverage("lost", |summary| summary.was_lost, 50);
    assert_coverage("held, then lost", |summary| summary.was_lease_held && summary.was_lost, 35);
    assert_coverage("promises lifted", |summary| summary.were_promises_lifted, 25);
    assert_coverage("restarts", |summary| summary.restart_count > 0, 50);
    assert_coverage("membership changes", |summary| summary.membership_change_count > 0, 50);
    let violating_seeds: Vec<u64> = summaries
        .iter()
        .filter(|(_, summary)| summary.has_violation)
        .map(|(seed, _)| *seed)
        .collect();
    assert!(violating_seeds.is_empty(), "violated by the seeds {violating_seeds:?}");
    assert_coverage("grown from one member", |summary| summary.has_cluster_grown, 5);
    let late_fencing_seeds: Vec<u64> = summaries
        .iter()
        .filter(|(_, summary)| summary.has_late_fence_deadline)
        .map(|(seed, _)| *seed)
        .collect();
    assert!(
        late_fencing_seeds.is_empty(),
        "`fenced` ranks live for too long with the seeds {late_fencing_seeds:?}"
    );
}

/// Asserts that some seed violates the safety property under the weakened rule.
fn assert_violated(weakening: Weakening) {
    let violating_seed =
        (0..1_500).find(|&seed| Run::new(seed, Some(weakening)).simulate().has_violation);
    println!("{weakening:?}: violated by seed {violating_seed:?}");
    assert!(violating_seed.is_some(), "{weakening:?} is not detected");
}

#[test]
fn leases_are_safe_for_the_first_1500_seeds() {
    assert_safe(0..1_500);
}

#[test]
fn leases_are_safe_for_the_next_1500_seeds() {
    assert_safe(1_500..3_000);
}

#[test]
fn weakened_rules_are_unsafe() {
    for weakening in [
        Weakening::LeaseStartsAtAckArrival,
        Weakening::OneAckSuffices,
        Weakening::NoRestartWait,
        Weakening::PromiseLostOnRestart,
        Weakening::RenewalDespitePromise,
        Weakening::MembershipIgnored,
        Weakening::NoMembershipWait,
        Weakening::ShortWaitBeforePromise,
    ] {
        assert_violated(weakening);
    }
}
