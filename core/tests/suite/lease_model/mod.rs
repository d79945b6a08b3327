//! Checks the lease rules in *every* state of small clusters: a model check whose transitions are
//! made by the real automata. `yard_core::lease` explains the protocol and its terms.
//!
//! The safety property: when the loss of a node is committed, every process that ran under its
//! lease is dead in real time, and that lease is never held again. The node is also called the
//! lease's *holder*.
//!
//! Each test explores a few *worlds*: sets of parameters that allow different events. In all of
//! them, members (coordinators) acknowledge, refuse and promise at any time, and renewals are lost,
//! delayed, duplicated and reordered. Time advances in *steps* of `STEP_MS`. The number of steps is
//! unlimited, since all events that are older than the longest wait are treated as equally old.
//!
//! The model is limited to three members, one membership change (through its joint phase), one
//! loss, and one *lift* of the promises. A lift is the commit of a new lease, which voids the
//! promises about the old one. So "held under a lifted lease" is no violation: it means that the
//! node holds the new, valid lease after a lift.
//!
//! The check takes about ten seconds without optimization. The automata run only once per distinct
//! member state, so most of that time is spent on exploring states.
//!
//! The last two tests weaken one rule at a time, and require the exploration to find a violation.

mod decision_cache;
mod explore;
mod state;
mod world;

use explore::explore;
use world::{AckDelivery, STEP_MS, Weakening, World, membership};
use yard_core::lease::times::DRIFT_PPM;

/// The maximum clock drift per step.
const DRIFT_PER_STEP_MS: i64 = (STEP_MS * DRIFT_PPM / 1_000_000) as i64;

/// Three members that crash and restart, in a membership that never changes. The node's clock is
/// slow, and the members' clocks are fast.
fn fixed_membership_world() -> World {
    World {
        name: "fixed membership",
        lease_steps: 1,
        memberships: vec![membership(0, &[1, 2, 3], None)],
        holder_drift_ms: -DRIFT_PER_STEP_MS,
        member_drift_ms: DRIFT_PER_STEP_MS,
        allows_crashes: true,
        promise_lifts_max: 0,
        ack_delivery: AckDelivery::DelayedOrLost,
        has_instant_disks: false,
        symmetric_member_count: 3,
        weakening: None,
    }
}

/// A change from `old_voters` to `new_voters` through the joint membership, without crashes.
fn membership_change_world(name: &'static str, old_voters: &[u64], new_voters: &[u64]) -> World {
    let memberships = vec![
        membership(0, old_voters, None),
        membership(1, old_voters, Some(new_voters)),
        membership(2, new_voters, None),
    ];
    World {
        name,
        memberships,
        allows_crashes: false,
        ack_delivery: AckDelivery::Immediate,
        symmetric_member_count: 0,
        ..fixed_membership_world()
    }
}

/// Asserts that the safety property holds in `world`, and that the exploration reaches all of
/// `expected_coverage`, which names noteworthy situations, such as a renewal under the old, the
/// joint or the new membership.
fn assert_safe(world: &World, expected_coverage: &[&str]) {
    let exploration = explore(world);
    println!(
        "{}: {} states, {} transitions",
        world.name, exploration.state_count, exploration.transition_count
    );
    assert_eq!(exploration.violation_path, None, "{}", world.name);
    for coverage_point in expected_coverage {
        assert!(
            exploration.coverage_points.contains(coverage_point),
            "{}: never {coverage_point}: {exploration:?}",
            world.name
        );
    }
}

/// Asserts that the exploration finds a violation under the weakened rule.
fn assert_violated(world: World, weakening: Weakening) {
    let world = World { weakening: Some(weakening), ..world };
    let exploration = explore(&world);
    let path_len = exploration.violation_path.map(|path| path.len());
    println!("{weakening:?} in {}: violated after {path_len:?} transitions", world.name);
    assert!(path_len.is_some(), "{weakening:?} is not detected in {}", world.name);
}

#[test]
fn leases_are_safe_with_three_crashing_members() {
    let expected_coverage = [
        "held while a member has promised",
        "renewed while a member restarts",
        "lost while a member still answers",
    ];
    assert_safe(&fixed_membership_world(), &expected_coverage);
    let fast_node_clock = World {
        name: "fixed membership, fast node clock",
        holder_drift_ms: DRIFT_PER_STEP_MS,
        member_drift_ms: -DRIFT_PER_STEP_MS,
        ..fixed_membership_world()
    };
    assert_safe(&fast_node_clock, &expected_coverage);
    // A lease of two steps allows more distinct ages, so the acks within a majority can differ in
    // age.
    let two_step_lease = World {
        name: "fixed membership, two-step lease",
        lease_steps: 2,
        ack_delivery: AckDelivery::Immediate,
        ..fixed_membership_world()
    };
    assert_safe(&two_step_lease, &expected_coverage);
}

#[test]
fn leases_are_safe_when_promises_are_lifted() {
    let world = World {
        name: "lift",
        promise_lifts_max: 1,
        ack_delivery: AckDelivery::ImmediateOrLost,
        has_instant_disks: true,
        ..fixed_membership_world()
    };
    assert_safe(
        &world,
        &[
            "held under a lifted lease",
            "held while a member has promised",
            "lost under a lease that the holder never received",
        ],
    );
}

#[test]
fn leases_are_safe_when_the_only_member_is_replaced() {
    let expected_coverage =
        ["under old", "under joint", "under new", "a loss overtaken by a change"];
    assert_safe(&membership_change_world("1 to 2", &[1], &[2]), &expected_coverage);
    let with_crashes = World {
        allows_crashes: true,
        has_instant_disks: true,
        ..membership_change_world("1 to 2, crashes", &[1], &[2])
    };
    assert_safe(&with_crashes, &expected_coverage);
    let with_lift = World {
        promise_lifts_max: 1,
        has_instant_disks: true,
        ..membership_change_world("1 to 2, lift", &[1], &[2])
    };
    assert_safe(&with_lift, &["held under a lifted lease", "under joint", "under new"]);
}

#[test]
fn leases_are_safe_when_a_member_is_added_or_removed() {
    let expected_coverage =
        ["under old", "under joint", "under new", "held while a member has promised"];
    assert_safe(&membership_change_world("1 to 1, 2", &[1], &[1, 2]), &expected_coverage);
    assert_safe(&membership_change_world("1, 2 to 2", &[1, 2], &[2]), &expected_coverage);
}

#[test]
fn leases_are_safe_when_a_majority_is_removed() {
    let world = World {
        has_instant_disks: true,
        symmetric_member_count: 2,
        ..membership_change_world("1, 2 to 3", &[1, 2], &[3])
    };
    assert_safe(
        &world,
        &["under old", "under joint", "under new", "lost while a member still answers"],
    );
}

#[test]
fn weakened_rules_are_unsafe_with_a_fixed_membership() {
    let world = World {
        ack_delivery: AckDelivery::Immediate,
        has_instant_disks: true,
        ..fixed_membership_world()
    };
    // `LeaseStartsAtAckArrival` is unsafe only with delayed acks.
    assert_violated(
        World { has_instant_disks: true, ..fixed_membership_world() },
        Weakening::LeaseStartsAtAckArrival,
    );
    assert_violated(world.clone(), Weakening::OneAckSuffices);
    assert_violated(world.clone(), Weakening::NoRestartWait);
    assert_violated(world.clone(), Weakening::PromiseLostOnRestart);
    assert_violated(world.clone(), Weakening::RenewalDespitePromise);
    assert_violated(world, Weakening::ShortWaitBeforePromise);
}

#[test]
fn weakened_rules_are_unsafe_in_a_membership_change() {
    let world = World {
        has_instant_disks: true,
        symmetric_member_count: 2,
        ..membership_change_world("1, 2 to 3", &[1, 2], &[3])
    };
    assert_violated(world.clone(), Weakening::MembershipIgnored);
    assert_violated(world, Weakening::NoMembershipWait);
    assert_violated(
        membership_change_world("1 to 2", &[1], &[2]),
        Weakening::AcksUnderUnappliedMembership,
    );
}
