//! Checks the lease rules in *every* state of small clusters: a model check whose transitions are
//! made by the real automata.
//!
//! The property: when `Lost` is committed, every process that ran under the lease is dead in real
//! time, and that lease is never held again. The worlds below allow different events. In all of
//! them, members acknowledge, refuse and promise at any time, and renewals are lost, delayed,
//! duplicated and reordered. Time is unlimited, since all ages that no longer matter are treated as
//! equal. The model is limited to three members, one membership change (through its joint phase),
//! one lift and one loss.
//!
//! Takes about ten seconds without optimization. The automata run once per distinct member state,
//! and the search takes the remaining time.
//!
//! The same search must find a violation for each weaker rule.

mod explore;
mod oracle;
mod state;
mod world;

use explore::explore;
use world::{Acks, STEP_MS, Weakening, World, membership};
use yard_core::lease::times::DRIFT_PPM;

/// The maximum clock drift per step.
const DRIFT_MS: i64 = (STEP_MS * DRIFT_PPM / 1_000_000) as i64;

/// Three members that crash and restart. The node's clock is slow, and the members' are fast.
fn steady() -> World {
    World {
        name: "steady",
        lease_steps: 1,
        configs: vec![membership(0, &[1, 2, 3], None)],
        holder_drift_ms: -DRIFT_MS,
        member_drift_ms: DRIFT_MS,
        crashes: true,
        lifts: 0,
        acks: Acks::DelayedOrLost,
        instant_disks: false,
        symmetric_members: 3,
        weakening: None,
    }
}

/// A change of the membership, without crashes.
fn membership_change(name: &'static str, old: &[u64], new: &[u64]) -> World {
    let configs =
        vec![membership(0, old, None), membership(1, old, Some(new)), membership(2, new, None)];
    World { name, configs, crashes: false, acks: Acks::Immediate, symmetric_members: 0, ..steady() }
}

/// Asserts that the property holds in `world`, and that all states named in `reached` occur.
fn assert_safe(world: &World, reached: &[&str]) {
    let report = explore(world);
    println!("{}: {} states, {} transitions", world.name, report.states, report.transitions);
    assert_eq!(report.violation, None, "{}", world.name);
    for point in reached {
        assert!(report.reached.contains(point), "{}: never {point}: {report:?}", world.name);
    }
}

/// Asserts that the search finds a violation under the weakened rule.
fn assert_violated(world: World, weakening: Weakening) {
    let world = World { weakening: Some(weakening), ..world };
    let report = explore(&world);
    let steps = report.violation.map(|steps| steps.len());
    println!("{weakening:?} in {}: violated after {steps:?} steps", world.name);
    assert!(steps.is_some(), "{weakening:?} goes unnoticed in {}", world.name);
}

#[test]
fn the_property_holds_with_three_crashing_members() {
    let reached = [
        "held while a member has promised",
        "renewed while a member restarts",
        "lost while a member still answers",
    ];
    assert_safe(&steady(), &reached);
    let fast = World {
        name: "steady, fast node",
        holder_drift_ms: DRIFT_MS,
        member_drift_ms: -DRIFT_MS,
        ..steady()
    };
    assert_safe(&fast, &reached);
    // Twice as many ages, so that majorities have members of differing ages.
    let fine = World { name: "steady, fine", lease_steps: 2, acks: Acks::Immediate, ..steady() };
    assert_safe(&fine, &reached);
}

#[test]
fn the_property_holds_when_promises_are_lifted() {
    let world = World {
        name: "lift",
        lifts: 1,
        acks: Acks::ImmediateOrLost,
        instant_disks: true,
        ..steady()
    };
    assert_safe(
        &world,
        &[
            "held under a lifted lease",
            "held while a member has promised",
            "lost under a lease that the holder never heard of",
        ],
    );
}

#[test]
fn the_property_holds_when_the_only_member_is_replaced() {
    let expected_states = ["under old", "under joint", "under new", "a loss overtaken by a change"];
    assert_safe(&membership_change("1 to 2", &[1], &[2]), &expected_states);
    let crashes = World {
        crashes: true,
        instant_disks: true,
        ..membership_change("1 to 2, crashes", &[1], &[2])
    };
    assert_safe(&crashes, &expected_states);
    let lift =
        World { lifts: 1, instant_disks: true, ..membership_change("1 to 2, lift", &[1], &[2]) };
    assert_safe(&lift, &["held under a lifted lease", "under joint", "under new"]);
}

#[test]
fn the_property_holds_when_a_member_is_added_or_removed() {
    let expected_states =
        ["under old", "under joint", "under new", "held while a member has promised"];
    assert_safe(&membership_change("1 to 1, 2", &[1], &[1, 2]), &expected_states);
    assert_safe(&membership_change("1, 2 to 2", &[1, 2], &[2]), &expected_states);
}

#[test]
fn the_property_holds_when_a_majority_is_removed() {
    let world = World {
        instant_disks: true,
        symmetric_members: 2,
        ..membership_change("1, 2 to 3", &[1, 2], &[3])
    };
    assert_safe(
        &world,
        &["under old", "under joint", "under new", "lost while a member still answers"],
    );
}

#[test]
fn weaker_rules_fail_without_a_change() {
    let world = World { acks: Acks::Immediate, instant_disks: true, ..steady() };
    // `TimeAtReply` is unsafe only with delayed acks.
    assert_violated(World { instant_disks: true, ..steady() }, Weakening::TimeAtReply);
    assert_violated(world.clone(), Weakening::OneAck);
    assert_violated(world.clone(), Weakening::NoRestartWait);
    assert_violated(world.clone(), Weakening::PromiseForgotten);
    assert_violated(world.clone(), Weakening::NoPromise);
    assert_violated(world, Weakening::ShortWait);
}

#[test]
fn weaker_rules_fail_in_a_change() {
    let world = World {
        instant_disks: true,
        symmetric_members: 2,
        ..membership_change("1, 2 to 3", &[1, 2], &[3])
    };
    assert_violated(world.clone(), Weakening::MembershipIgnored);
    assert_violated(world, Weakening::NoMembershipWait);
    assert_violated(membership_change("1 to 2", &[1], &[2]), Weakening::AnswersUnapplied);
}
