//! Unit tests of the lease holder and the lease grantor. The default lease lasts 3,000 ms.

use super::*;
use crate::lease::holder::TALLIED_MEMBERSHIPS_MAX;
use std::collections::BTreeSet;
use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};

const NODE: NodeId = NodeId(5);
const LEASE: LeaseId = LeaseId(2);
const PROMISE_WAIT_MS: u64 = LeaseTimes::DEFAULT.promise_wait_ms();

fn membership(id: u64, voters: &[u64]) -> Membership {
    Membership::new(MembershipId(LogIndex(id)), voters.iter().copied().map(MemberId))
}

fn joint_membership(id: u64, old_voters: &[u64], new_voters: &[u64]) -> Membership {
    let new_voters: BTreeSet<_> = new_voters.iter().copied().map(MemberId).collect();
    Membership { new_voters: Some(new_voters), ..membership(id, old_voters) }
}

fn ack(member: u64, sent_at_ms: u64, membership: &Membership) -> RenewalAck {
    let membership = membership.clone();
    RenewalAck { member: MemberId(member), node: NODE, lease: LEASE, sent_at_ms, membership }
}

/// A holder that has sent a renewal at each of these times.
fn holder_with_renewals(send_times_ms: &[u64]) -> LeaseHolder {
    let mut holder = LeaseHolder::new(NODE, LEASE, LeaseTimes::DEFAULT);
    for &sent_at_ms in send_times_ms {
        let _ = holder.create_renewal(sent_at_ms);
    }
    holder
}

fn renewal(sent_at_ms: u64) -> Renewal {
    Renewal { node: NODE, lease: LEASE, sent_at_ms, lease_ms: 3_000 }
}

/// The grantor of coordinator 1 of three. It started at time 0, and has applied the node's lease.
fn grantor() -> LeaseGrantor {
    let mut grantor =
        LeaseGrantor::new(MemberId(1), membership(1, &[1, 2, 3]), LeaseTimes::DEFAULT, 0);
    grantor.on_lease_applied(NODE, LEASE);
    grantor
}

fn expect_pending_promise(response: PromiseResponse) -> PendingPromise {
    match response {
        PromiseResponse::MustPersist(pending_promise) => pending_promise,
        other => panic!("no promise to persist: {other:?}"),
    }
}

#[test]
fn the_deadline_is_one_lease_after_the_latest_renewal_that_a_majority_acked() {
    let three_voters = membership(1, &[1, 2, 3]);
    let mut holder = holder_with_renewals(&[1_000, 1_500, 2_000]);
    assert_eq!(holder.state(2_100), LeaseState::Expired);
    assert!(holder.on_ack(&ack(1, 2_000, &three_voters)));
    assert!(!holder.has_valid_lease(2_100), "one of three");
    assert!(holder.on_ack(&ack(2, 1_000, &three_voters)));
    assert_eq!(holder.state(2_100), LeaseState::Held { until_ms: 4_000 });
    assert!(holder.on_ack(&ack(3, 1_500, &three_voters)));
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(4_500));
    assert!(holder.on_ack(&ack(3, 1_000, &three_voters)));
    assert_eq!(
        holder.deadline_ms(DeadlineKind::Strict),
        Some(4_500),
        "a late ack shortens nothing"
    );
    assert!(holder.has_valid_lease(4_499) && !holder.has_valid_lease(4_500));
}

#[test]
fn the_fence_time_depends_on_the_number_of_coordinators() {
    let single_voter = membership(1, &[1]);
    let three_voters = membership(2, &[1, 2, 3]);
    let mut single_voter_holder = holder_with_renewals(&[1_000]);
    single_voter_holder.on_ack(&ack(1, 1_000, &single_voter));
    assert_eq!(single_voter_holder.deadline_ms(DeadlineKind::Fenced), Some(3_601_000));
    let mut three_voter_holder = holder_with_renewals(&[1_000]);
    three_voter_holder.on_ack(&ack(1, 1_000, &three_voters));
    three_voter_holder.on_ack(&ack(2, 1_000, &three_voters));
    assert_eq!(three_voter_holder.deadline_ms(DeadlineKind::Fenced), Some(61_000));
    assert_eq!(three_voter_holder.deadline_ms(DeadlineKind::Tolerant), Some(1_000 + 6 * 3_600_000));
}

#[test]
fn acks_that_match_no_recent_renewal_do_not_count() {
    let single_voter = membership(1, &[1]);
    let mut holder = holder_with_renewals(&[1_000]);
    let valid_ack = ack(1, 1_000, &single_voter);
    for invalid_ack in [
        ack(1, 1_001, &single_voter),
        ack(1, u64::MAX, &single_voter),
        ack(2, 1_000, &single_voter),
        RenewalAck { node: NodeId(6), ..valid_ack.clone() },
        RenewalAck { lease: LeaseId(3), ..valid_ack.clone() },
        RenewalAck { lease: LeaseId(1), ..valid_ack.clone() },
        ack(1, 1_000, &membership(1, &[])),
    ] {
        assert!(!holder.on_ack(&invalid_ack), "{invalid_ack:?}");
    }
    for later_renewal in 1..=times::RENEWALS_PER_LEASE_MAX {
        let _ = holder.create_renewal(1_000 + 500 * later_renewal);
    }
    assert!(!holder.on_ack(&valid_ack), "the renewal is forgotten");
    assert_eq!(holder.deadline_ms(DeadlineKind::Tolerant), None);
}

#[test]
fn majorities_do_not_mix_memberships() {
    let old_membership = membership(1, &[1, 2, 3]);
    let joint = joint_membership(2, &[1, 2, 3], &[3, 4, 5]);
    let new_membership = membership(3, &[3, 4, 5]);
    let mut holder = holder_with_renewals(&[1_000, 1_500]);
    holder.on_ack(&ack(1, 1_000, &old_membership));
    holder.on_ack(&ack(2, 1_000, &joint));
    holder.on_ack(&ack(4, 1_000, &new_membership));
    assert!(!holder.has_valid_lease(1_500));
    holder.on_ack(&ack(3, 1_500, &joint));
    assert!(!holder.has_valid_lease(1_500), "two of the old voters, but only one of the new");
    holder.on_ack(&ack(5, 1_500, &joint));
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(4_000));
}

#[test]
fn a_different_membership_with_the_same_id_is_ignored() {
    let mut holder = holder_with_renewals(&[1_000]);
    holder.on_ack(&ack(1, 1_000, &membership(1, &[1, 2, 3])));
    assert!(!holder.on_ack(&ack(2, 1_000, &membership(1, &[2]))));
    assert!(!holder.has_valid_lease(1_000));
}

#[test]
fn old_memberships_are_dropped_without_losing_a_deadline() {
    let mut holder = holder_with_renewals(&[1_000]);
    holder.on_ack(&ack(1, 1_000, &membership(1, &[1])));
    for id in 2..50 {
        assert!(holder.on_ack(&ack(1, 1_000, &membership(id, &[1, 2, 3]))));
    }
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(4_000));
    assert!(!holder.on_ack(&ack(1, 1_000, &membership(1, &[1]))), "no longer kept");
    let oldest_tallied_id = 50 - TALLIED_MEMBERSHIPS_MAX as u64;
    assert!(holder.on_ack(&ack(2, 1_000, &membership(oldest_tallied_id, &[1, 2, 3]))));
}

#[test]
fn the_next_lease_keeps_earlier_deadlines_and_needs_new_acks() {
    let single_voter = membership(1, &[1]);
    let mut holder = holder_with_renewals(&[1_000]);
    holder.on_ack(&ack(1, 1_000, &single_voter));
    let longer_times = LeaseTimes::new(40_000, 1_000, 200).unwrap();
    holder.switch_lease(LeaseId(3), longer_times);
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(4_000), "not 41,000");
    assert!(!holder.on_ack(&ack(1, 1_000, &single_voter)), "an ack of the old lease");
    let new_renewal = holder.create_renewal(1_200);
    assert_eq!((new_renewal.lease, new_renewal.lease_ms), (LeaseId(3), 40_000));
    assert!(holder.on_ack(&RenewalAck { lease: LeaseId(3), ..ack(1, 1_200, &single_voter) }));
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(41_200));
    holder.switch_lease(LeaseId(2), LeaseTimes::DEFAULT);
    assert_eq!(holder.lease(), LeaseId(3), "an older lease is ignored");
}

#[test]
fn a_coordinator_promises_only_after_its_wait() {
    let mut grantor = grantor();
    let renewal_ack = grantor.on_renewal(&renewal(77), 10_000).unwrap();
    assert_eq!((renewal_ack.sent_at_ms, renewal_ack.member), (77, MemberId(1)));
    let response = grantor.on_promise_request(NODE, LEASE, 10_000 + PROMISE_WAIT_MS);
    assert_eq!(
        response,
        PromiseResponse::Waiting { heartbeat_age_ms: PROMISE_WAIT_MS, remaining_wait_ms: 1 }
    );
    let pending_promise =
        expect_pending_promise(grantor.on_promise_request(NODE, LEASE, 10_001 + PROMISE_WAIT_MS));
    assert_eq!(pending_promise.record(), PromiseRecord { node: NODE, lease: LEASE });
}

#[test]
fn renewals_are_refused_before_the_promise_is_durable() {
    let mut grantor = grantor();
    let pending_promise = expect_pending_promise(grantor.on_promise_request(NODE, LEASE, 10_000));
    assert_eq!(grantor.on_renewal(&renewal(1), 10_001), Err(RenewalRefusal::Promised));
    assert_eq!(grantor.on_promise_request(NODE, LEASE, 10_002), PromiseResponse::Persisting);
    let promise = grantor.confirm_durable(pending_promise);
    assert_eq!(promise.lease, LEASE);
    assert_eq!(grantor.on_promise_request(NODE, LEASE, 10_003), PromiseResponse::Promised(promise));
    assert_eq!(grantor.on_renewal(&renewal(1), 10_004), Err(RenewalRefusal::Promised));
    assert_eq!(
        grantor.adjusted_heartbeat_age_ms(NODE, 10_005),
        1,
        "a refused renewal is still a heartbeat"
    );
}

#[test]
fn a_promise_does_not_cover_the_next_committed_lease() {
    let mut grantor = grantor();
    let pending_promise = expect_pending_promise(grantor.on_promise_request(NODE, LEASE, 10_000));
    let _ = grantor.confirm_durable(pending_promise);
    let next_lease_renewal = Renewal { lease: LeaseId(3), ..renewal(1) };
    let not_applied_refusal = RenewalRefusal::OtherLease { current: LEASE };
    assert_eq!(
        grantor.on_renewal(&next_lease_renewal, 10_001),
        Err(not_applied_refusal),
        "not committed here yet"
    );
    grantor.on_lease_applied(NODE, LeaseId(3));
    assert!(grantor.on_renewal(&next_lease_renewal, 10_002).is_ok());
    let superseded_refusal = RenewalRefusal::OtherLease { current: LeaseId(3) };
    assert_eq!(grantor.on_renewal(&renewal(1), 10_003), Err(superseded_refusal));
    let response_for_old_lease = grantor.on_promise_request(NODE, LEASE, 20_000);
    assert_eq!(response_for_old_lease, PromiseResponse::OtherLease { current: Some(LeaseId(3)) });
}

#[test]
fn a_restart_keeps_promises_and_repeats_the_wait() {
    let mut grantor = grantor();
    let records = [
        PromiseRecord { node: NODE, lease: LEASE },
        PromiseRecord { node: NODE, lease: LeaseId(1) },
    ];
    grantor.load_promises(records);
    assert_eq!(grantor.on_renewal(&renewal(1), 1), Err(RenewalRefusal::Promised));
    let response = grantor.on_promise_request(NODE, LEASE, PROMISE_WAIT_MS);
    assert_eq!(
        response,
        PromiseResponse::Waiting { heartbeat_age_ms: PROMISE_WAIT_MS - 1, remaining_wait_ms: 1 }
    );
    assert!(matches!(
        grantor.on_promise_request(NODE, LEASE, PROMISE_WAIT_MS + 1),
        PromiseResponse::Promised(_)
    ));
}

#[test]
fn a_promise_loaded_from_disk_is_reported_only_after_the_nodes_lease_is_applied() {
    let mut grantor = LeaseGrantor::new(MemberId(1), membership(1, &[1]), LeaseTimes::DEFAULT, 0);
    grantor.load_promises([PromiseRecord { node: NODE, lease: LEASE }]);
    assert_eq!(grantor.on_renewal(&renewal(1), 1), Err(RenewalRefusal::UnknownNode));
    assert_eq!(
        grantor.on_promise_request(NODE, LEASE, 9_000),
        PromiseResponse::OtherLease { current: None }
    );
    grantor.on_lease_applied(NODE, LEASE);
    assert_eq!(grantor.on_renewal(&renewal(1), 1), Err(RenewalRefusal::Promised));
}

#[test]
fn nothing_is_acked_or_promised_while_the_membership_changes() {
    let old_membership = membership(1, &[1, 2, 3]);
    let new_membership = membership(9, &[1, 2]);
    let mut grantor = grantor();
    grantor.on_membership_appended(new_membership.id);
    assert_eq!(grantor.on_renewal(&renewal(1), 10_000), Err(RenewalRefusal::MembershipChanging));
    assert!(matches!(
        grantor.on_promise_request(NODE, LEASE, 10_000),
        PromiseResponse::Waiting { .. }
    ));
    grantor.on_membership_appended(old_membership.id);
    assert!(grantor.on_renewal(&renewal(1), 10_001).is_ok(), "the entry was truncated");
    grantor.on_membership_appended(new_membership.id);
    grantor.on_membership_applied(new_membership.clone(), 20_000);
    assert_eq!(grantor.on_renewal(&renewal(1), 10_002).unwrap().membership, new_membership);
    let response = grantor.on_promise_request(NODE, LEASE, 20_000 + PROMISE_WAIT_MS);
    assert!(
        matches!(response, PromiseResponse::Waiting { remaining_wait_ms: 1, .. }),
        "{response:?}"
    );
    let pending_promise =
        expect_pending_promise(grantor.on_promise_request(NODE, LEASE, 20_001 + PROMISE_WAIT_MS));
    assert_eq!(grantor.confirm_durable(pending_promise).membership, new_membership.id);
}

#[test]
fn the_wait_covers_the_lease_duration_that_the_holder_requested() {
    let longest_times = LeaseTimes::new(40_000, 1_000, 200).unwrap();
    let mut grantor = LeaseGrantor::new(MemberId(1), membership(1, &[1]), longest_times, 0);
    grantor.on_lease_applied(NODE, LEASE);
    let long_renewal = Renewal { lease_ms: 40_000, ..renewal(1) };
    assert!(grantor.on_renewal(&long_renewal, 100_000).is_ok());
    assert!(grantor.on_renewal(&renewal(1), 100_500).is_ok());
    let response =
        grantor.on_promise_request(NODE, LEASE, 100_000 + longest_times.promise_wait_ms());
    assert!(
        matches!(response, PromiseResponse::Waiting { remaining_wait_ms: 1, .. }),
        "{response:?}"
    );
    let too_long_renewal = Renewal { lease_ms: 40_001, ..renewal(1) };
    let refusal = RenewalRefusal::TooLong { lease_ms_max: 40_000 };
    assert_eq!(grantor.on_renewal(&too_long_renewal, 100_000), Err(refusal));
}

#[test]
fn a_refused_renewal_of_the_old_lease_delays_a_promise_for_the_new_one() {
    let mut grantor = grantor();
    let pending_promise =
        expect_pending_promise(grantor.on_promise_request(NODE, LEASE, PROMISE_WAIT_MS + 1));
    grantor.confirm_durable(pending_promise);
    assert_eq!(grantor.on_renewal(&renewal(9_000), 9_000), Err(RenewalRefusal::Promised));
    grantor.on_lease_applied(NODE, LeaseId(3));
    // The grantor waits for one lease duration from the refused renewal at 9,000 ms.
    let response = grantor.on_promise_request(NODE, LeaseId(3), 12_000);
    assert_eq!(
        response,
        PromiseResponse::Waiting { heartbeat_age_ms: 3_000, remaining_wait_ms: 1 }
    );
    assert!(
        matches!(
            grantor.on_promise_request(NODE, LeaseId(3), 12_001),
            PromiseResponse::MustPersist(_)
        ),
        "the wait is over"
    );
}

#[test]
fn a_removed_node_is_unknown() {
    let mut grantor = grantor();
    grantor.forget_node(NODE);
    assert_eq!(grantor.on_renewal(&renewal(1), 1), Err(RenewalRefusal::UnknownNode));
}

#[test]
#[should_panic(expected = "the committed lease of node 5 fell")]
fn a_committed_lease_never_decreases() {
    grantor().on_lease_applied(NODE, LeaseId(1));
}

#[test]
fn extreme_times_do_not_overflow() {
    let mut grantor = grantor();
    let latest_possible_renewal = Renewal { sent_at_ms: u64::MAX, ..renewal(1) };
    assert!(grantor.on_renewal(&latest_possible_renewal, u64::MAX).is_ok());
    assert!(matches!(
        grantor.on_promise_request(NODE, LEASE, u64::MAX),
        PromiseResponse::Waiting { .. }
    ));
    let mut holder = holder_with_renewals(&[u64::MAX - 1]);
    holder.on_ack(&ack(1, u64::MAX - 1, &membership(1, &[1])));
    assert_eq!(holder.deadline_ms(DeadlineKind::Strict), Some(u64::MAX));
}

#[test]
fn a_stalled_coordinator_does_not_mistake_its_stall_for_missed_heartbeats() {
    let mut grantor = grantor();
    for now_ms in (0..=10_000).step_by(250) {
        grantor.record_own_liveness(now_ms);
        assert!(grantor.on_renewal(&renewal(now_ms), now_ms).is_ok());
    }
    // The coordinator was stopped for a minute, and read none of the node's renewals.
    let resumed_at_ms = 70_000;
    grantor.record_own_liveness(resumed_at_ms);
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, resumed_at_ms), 0);
    let is_waiting = |response| matches!(response, PromiseResponse::Waiting { .. });
    assert!(is_waiting(grantor.on_promise_request(NODE, LEASE, resumed_at_ms)));
    for now_ms in (resumed_at_ms..=resumed_at_ms + PROMISE_WAIT_MS).step_by(250) {
        grantor.record_own_liveness(now_ms);
        assert!(is_waiting(grantor.on_promise_request(NODE, LEASE, now_ms)), "at {now_ms}");
    }
    // A node that sends nothing after the stall is unreachable.
    let wait_ends_at_ms = resumed_at_ms + PROMISE_WAIT_MS + 1;
    grantor.record_own_liveness(wait_ends_at_ms);
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, wait_ends_at_ms), PROMISE_WAIT_MS + 1);
    let _ = expect_pending_promise(grantor.on_promise_request(NODE, LEASE, wait_ends_at_ms));
}

#[test]
fn short_coordinator_pauses_do_not_hide_missed_heartbeats() {
    let mut grantor = grantor();
    assert!(grantor.on_renewal(&renewal(0), 0).is_ok());
    for now_ms in (0..=PROMISE_WAIT_MS + 1).step_by(grantor::STALL_THRESHOLD_MS as usize) {
        grantor.record_own_liveness(now_ms);
    }
    grantor.record_own_liveness(PROMISE_WAIT_MS + 1);
    let _ = expect_pending_promise(grantor.on_promise_request(NODE, LEASE, PROMISE_WAIT_MS + 1));
}

#[test]
fn after_a_stall_a_coordinator_waits_for_each_nodes_own_lease_duration() {
    let longest_times = LeaseTimes::new(60_000, 10_000, 200).unwrap();
    let mut grantor = LeaseGrantor::new(MemberId(1), membership(1, &[1, 2, 3]), longest_times, 0);
    grantor.on_lease_applied(NODE, LEASE);
    for now_ms in (0..=70_000).step_by(500) {
        grantor.record_own_liveness(now_ms);
        assert!(grantor.on_renewal(&renewal(now_ms), now_ms).is_ok());
    }
    // The wait depends on this node's lease, not on the longest allowed one.
    let resumed_at_ms = 80_000;
    grantor.record_own_liveness(resumed_at_ms);
    let wait_ends_at_ms = resumed_at_ms + longest_times.promise_wait_ms_for(3_000);
    let response = grantor.on_promise_request(NODE, LEASE, wait_ends_at_ms);
    assert!(
        matches!(response, PromiseResponse::Waiting { remaining_wait_ms: 1, .. }),
        "{response:?}"
    );
    let _ = expect_pending_promise(grantor.on_promise_request(NODE, LEASE, wait_ends_at_ms + 1));
}

#[test]
fn a_coordinator_stall_does_not_make_an_unreachable_node_reachable() {
    let mut grantor = grantor();
    assert!(grantor.on_renewal(&renewal(0), 0).is_ok());
    for now_ms in (0..=2_000).step_by(250) {
        grantor.record_own_liveness(now_ms);
    }
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, 2_000), 2_000);
    // The node's last heartbeat was already older than `SUSPECT_AFTER_MS` when the stall began, so
    // the stall does not reset that age. But the promise waits until the node has had time to
    // renew.
    grantor.record_own_liveness(9_000);
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, 9_000), 9_000);
    assert!(matches!(
        grantor.on_promise_request(NODE, LEASE, 9_000),
        PromiseResponse::Waiting { .. }
    ));
    assert!(grantor.on_renewal(&renewal(9_100), 9_100).is_ok());
    grantor.record_own_liveness(9_100);
    // Two stalls in a row, with no time for a heartbeat in between.
    grantor.record_own_liveness(20_000);
    grantor.record_own_liveness(20_100);
    grantor.record_own_liveness(40_000);
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, 40_000), 0);
}

#[test]
fn acks_of_an_old_renewal_extend_the_fenced_deadline_although_its_lease_has_expired() {
    let three_voters = membership(1, &[1, 2, 3]);
    let mut holder = holder_with_renewals(&[1_000, 9_000]);
    assert!(holder.on_ack(&ack(1, 1_000, &three_voters)));
    assert!(holder.on_ack(&ack(2, 1_000, &three_voters)));
    assert!(!holder.has_valid_lease(9_000));
    assert_eq!(holder.deadline_ms(DeadlineKind::Fenced), Some(61_000));
}

/// The first time at which the grantor promises, if the leader asks every 250 ms from `start_ms`
/// on. For each of those times, `delay_at` returns how long the coordinator's work has waited
/// because of overload.
fn first_promise_at_ms(
    grantor: &mut LeaseGrantor,
    start_ms: u64,
    delay_at: impl Fn(u64) -> u64,
) -> u64 {
    let is_promised = |now_ms: &u64| {
        grantor.record_own_delay(delay_at(*now_ms), *now_ms);
        matches!(grantor.on_promise_request(NODE, LEASE, *now_ms), PromiseResponse::MustPersist(_))
    };
    (start_ms..).step_by(250).find(is_promised).unwrap()
}

#[test]
fn overload_delays_a_promise_but_does_not_prevent_it() {
    let wait_ms = |delay_at: fn(u64) -> u64| {
        let mut grantor = grantor();
        grantor.on_renewal(&renewal(0), 100_000).unwrap();
        first_promise_at_ms(&mut grantor, 100_000, delay_at) - 100_000
    };
    assert_eq!(wait_ms(|_| 0), 3_250);
    assert_eq!(wait_ms(|now_ms| if now_ms == 101_000 { 300 } else { 0 }), 4_750);
    assert_eq!(wait_ms(|_| 1_000), 32_250);
}

#[test]
fn the_adjusted_heartbeat_age_excludes_the_coordinators_overload() {
    let mut grantor = grantor();
    grantor.on_renewal(&renewal(0), 10_000).unwrap();
    grantor.record_own_delay(5_000, 15_500);
    assert_eq!(grantor.heartbeat_age_ms(NODE, 16_000), 6_000);
    assert_eq!(grantor.adjusted_heartbeat_age_ms(NODE, 16_000), 500);
}

#[test]
fn late_heartbeats_of_many_other_nodes_excuse_a_missing_one() {
    let mut grantor = grantor();
    grantor.on_renewal(&renewal(0), 500).unwrap();
    for node in (100..110).map(NodeId) {
        grantor.on_lease_applied(node, LEASE);
        grantor.on_renewal(&Renewal { node, ..renewal(0) }, 2_500).unwrap();
    }
    assert_eq!(first_promise_at_ms(&mut grantor, 2_500, |_| 0), 8_750);
}

#[test]
fn a_raised_limit_allows_longer_leases_and_extends_the_wait_after_a_restart() {
    let long_renewal = Renewal { lease_ms: 16_000, ..renewal(0) };
    let mut raised_grantor = grantor();
    assert!(raised_grantor.clone().on_renewal(&long_renewal, 0).is_err());
    raised_grantor.raise_lease_limit(LeaseTimes::for_lease(16_000).unwrap());
    raised_grantor.raise_lease_limit(LeaseTimes::DEFAULT);
    assert!(raised_grantor.clone().on_renewal(&long_renewal, 0).is_ok(), "the limit never falls");
    assert_eq!(first_promise_at_ms(&mut raised_grantor, 0, |_| 0), 16_250);
}

#[test]
fn the_time_to_catch_up_after_a_restart_does_not_count_as_missed_heartbeats() {
    let mut grantor = grantor();
    grantor.record_not_serving(25_000);
    assert_eq!(grantor.heartbeat_age_ms(NODE, 25_500), 500);
    assert_eq!(first_promise_at_ms(&mut grantor, 25_000, |_| 0), 28_250);
    assert!(!grantor.has_seen(NODE));
}
