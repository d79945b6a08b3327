//! Tests that payloads of internal messages round-trip, and that invalid bytes are rejected.

use proptest::prelude::*;
use prost::Message;
use yard_common::id::*;
use yard_common::limits::{NODES_MAX, REPORTS_IN_FLIGHT_MAX, SMALL_PAYLOAD_BYTES_MAX};
use yard_common::{Amounts, ExitCause};
use yard_convert::wire::{
    ForwardedCommand, ForwardedCommandReply, LeaseSweep, LeaseSweepReply, Payload, PayloadError,
};
use yard_core::agent::*;
use yard_core::command::{
    Actor, ClusterCommand, Command, Detail, Inventory, Object, Rejection, Reply,
};
use yard_core::lease::{
    LeaseVote, Membership, MembershipId, Promise, Renewal, RenewalAck, RenewalRefusal,
};
use yard_proto::{internal, v1};

/// Asserts that `value` round-trips, and that its encoding is rejected if extended or truncated.
fn assert_round_trips<T: Payload + PartialEq + std::fmt::Debug>(value: &T) {
    let bytes = value.to_payload().unwrap();
    assert_eq!(T::from_payload(&bytes).as_ref(), Ok(value));
    let mut extended_bytes = bytes.to_vec();
    extended_bytes.push(0);
    let trailing_error = PayloadError::TrailingBytes { payload_name: T::NAME, extra_bytes: 1 };
    assert_eq!(T::from_payload(&extended_bytes), Err(trailing_error));
    for len in 0..bytes.len() {
        assert!(T::from_payload(&bytes[..len]).is_err(), "{} truncated to {len} bytes", T::NAME);
    }
}

fn desired_set(assignment_count: u64) -> DesiredSet {
    let new_assignment = |allocation| DesiredAssignment {
        id: AssignmentId { allocation: AllocationId(allocation), group_index: 0 },
        job: JobId(1),
        chain: Chain::of_one_task(0, AttemptNumber(1)),
        startable_task_count: 1,
        phase: DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 30_000 },
        isolation: Isolation::Fenced,
        time_limit_ms: None,
        lease_excess_ms: None,
        checkpoint_timeout_ms: None,
        permit: None,
    };
    let fence = Fence { incarnation: Incarnation(1), generation: Generation(9) };
    let assignments = (0..assignment_count).map(new_assignment).collect();
    DesiredSet { fence, lease: LeaseId(1), assignments, health_check_number: 0 }
}

fn ready_report(sequence: u64) -> Report {
    let assignment = AssignmentId { allocation: AllocationId(7), group_index: 1 };
    Report { sequence: Sequence(sequence), assignment, kind: ReportKind::Ready }
}

#[test]
fn lease_report_and_command_payloads_round_trip() {
    let node = NodeId(3);
    let lease = LeaseId(8);
    let membership = Membership::new(MembershipId(LogIndex(4)), [MemberId(1), MemberId(2)]);
    assert_round_trips(&Renewal { node, lease, sent_at_ms: 99, lease_ms: 3_000 });
    assert_round_trips(&RenewalAck {
        member: MemberId(1),
        node,
        lease,
        sent_at_ms: 99,
        membership,
    });
    assert_round_trips(&RenewalRefusal::UnknownNode);
    assert_round_trips(&RenewalRefusal::OtherLease { current: lease });
    assert_round_trips(&RenewalRefusal::Promised);
    assert_round_trips(&RenewalRefusal::MembershipChanging);
    assert_round_trips(&RenewalRefusal::TooLong { lease_ms_max: 5 });
    assert_round_trips(&Fence::NONE);
    assert_round_trips(&desired_set(3));
    assert_round_trips(&vec![ready_report(1), ready_report(2)]);
    let inventory = Inventory {
        boot_id: BootId::from_u128(5),
        amounts: Amounts { cpu_milli: 8_000, memory_bytes: 1 << 30, disk_bytes: 0 },
        devices: Vec::new(),
        labels: vec![("rack".into(), "r1".into())],
        address: "n1".into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    };
    assert_round_trips(&inventory);
    let command = Command::Cluster(ClusterCommand::Tick);
    let request_id = Some(RequestId::from_u128(6));
    assert_round_trips(&ForwardedCommand {
        actor: Actor::User(PrincipalId(2)),
        request_id,
        command,
    });
    let not_found = Rejection::NotFound(Object::Job(JobId(9)));
    assert_round_trips(&ForwardedCommandReply::new(LogIndex(4), Err(not_found)));
    assert_round_trips(&ForwardedCommandReply::new(LogIndex(5), Ok(Reply::Job(JobId(9)))));
    // In a `LeaseSweep`, the leader asks a coordinator for heartbeat ages and lease promises.
    let leader = LeaderId { term: 2, member: MemberId(1) };
    assert_round_trips(&LeaseSweep { leader, promise_requests: vec![(node, lease)] });
    let membership_id = MembershipId(LogIndex(4));
    let promise = Promise { member: MemberId(2), node, lease, membership: membership_id };
    let votes =
        vec![LeaseVote::Promised(promise), LeaseVote::NotPromised { node, heartbeat_age_ms: 12 }];
    assert_round_trips(&LeaseSweepReply {
        leader,
        member: MemberId(2),
        heartbeat_ages_ms: vec![(node, 12)],
        lease_votes: votes,
    });
}

#[test]
fn payloads_that_exceed_a_limit_or_repeat_an_id_are_rejected() {
    let oversized_bytes = vec![0; SMALL_PAYLOAD_BYTES_MAX + 1];
    let error = Renewal::from_payload(&oversized_bytes).unwrap_err();
    assert_eq!(error.to_string(), "renewal: 262145 bytes, at most 262144 are allowed");
    let reports: Vec<Report> = (1..=REPORTS_IN_FLIGHT_MAX + 1).map(ready_report).collect();
    let bytes = reports.to_payload().unwrap();
    let error = Vec::<Report>::from_payload(&bytes).unwrap_err();
    assert_eq!(error.to_string(), "reports: 257 reports, at most 256 are allowed");
    let mut set_with_duplicate_id = desired_set(2);
    set_with_duplicate_id.assignments[1].id = set_with_duplicate_id.assignments[0].id;
    let bytes = set_with_duplicate_id.to_payload().unwrap();
    assert!(matches!(DesiredSet::from_payload(&bytes), Err(PayloadError::Invalid { .. })));
    let leader = LeaderId { term: 2, member: MemberId(1) };
    let promise_requests = vec![(NodeId(1), LeaseId(1)); NODES_MAX + 1];
    let bytes = LeaseSweep { leader, promise_requests }.to_payload().unwrap();
    assert!(matches!(LeaseSweep::from_payload(&bytes), Err(PayloadError::Invalid { .. })));
}

proptest! {
    /// Arbitrary input is decoded or rejected, and never causes a panic.
    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = Renewal::from_payload(&bytes);
        let _ = RenewalAck::from_payload(&bytes);
        let _ = RenewalRefusal::from_payload(&bytes);
        let _ = Fence::from_payload(&bytes);
        let _ = Inventory::from_payload(&bytes);
        let _ = DesiredSet::from_payload(&bytes);
        let _ = Vec::<Report>::from_payload(&bytes);
        let _ = ForwardedCommand::from_payload(&bytes);
        let _ = ForwardedCommandReply::from_payload(&bytes);
        let _ = LeaseSweep::from_payload(&bytes);
        let _ = LeaseSweepReply::from_payload(&bytes);
        let _ = internal::AgentMessage::decode(&*bytes);
        let _ = internal::CoordinatorMessage::decode(&*bytes);
        let _ = internal::AgentDataMessage::decode(&*bytes);
        let _ = internal::ForwardRequest::decode(&*bytes);
        let _ = v1::SubmitRequest::decode(&*bytes);
        let _ = v1::SetQueueRequest::decode(&*bytes);
        let status = tonic::Status::with_details(tonic::Code::Internal, "", bytes.into());
        let _decoded_error = yard_proto::convert::error::ErrorStatus::from_status(&status);
    }

    /// Nearly valid input exercises more of the decoders than random bytes do.
    #[test]
    fn one_corrupt_byte_causes_no_panic(
        index in any::<prop::sample::Index>(), byte in any::<u8>(),
    ) {
        let mut bytes = desired_set(4).to_payload().unwrap().to_vec();
        let offset = index.index(bytes.len());
        bytes[offset] = byte;
        let _ = DesiredSet::from_payload(&bytes);
        let mut bytes = vec![ready_report(1), ready_report(2)].to_payload().unwrap().to_vec();
        let offset = offset % bytes.len();
        bytes[offset] = byte;
        let _ = Vec::<Report>::from_payload(&bytes);
    }
}

#[test]
fn a_forwarded_rejection_keeps_its_message() {
    let mut reason = Detail::from_key("key");
    reason.set_message("message");
    let outcome = Err(Rejection::DoesNotFit(reason));
    let payload = ForwardedCommandReply::new(LogIndex(4), outcome).to_payload().unwrap();
    let received = ForwardedCommandReply::from_payload(&payload).unwrap().into_outcome();
    assert!(received.unwrap_err().to_string().ends_with("message"));
}
