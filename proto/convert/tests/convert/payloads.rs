//! Tests that payloads of internal messages round-trip, and that invalid bytes are rejected.

use proptest::prelude::*;
use prost::Message;
use yard_common::id::*;
use yard_common::limits::{AGENT_SENDS_MAX, NODES_MAX, SMALL_PAYLOAD_BYTES_MAX};
use yard_common::{Amounts, ExitCause};
use yard_convert::wire::{Forward, Forwarded, Payload, PayloadError, Sweep, Swept};
use yard_core::agent::*;
use yard_core::command::{Actor, Cluster, Command, Detail, Inventory, Object, Rejection, Reply};
use yard_core::lease::{Ack, LeaseVote, Membership, MembershipId, Promise, Refusal, Renewal};
use yard_proto::{internal, v1};

/// Asserts that `value` round-trips, and that its encoding is rejected if extended or truncated.
fn comes_back<T: Payload + PartialEq + std::fmt::Debug>(value: &T) {
    let bytes = value.to_payload().unwrap();
    assert_eq!(T::from_payload(&bytes).as_ref(), Ok(value));
    let mut extended = bytes.to_vec();
    extended.push(0);
    let trailing_error = PayloadError::Trailing { what: T::NAME, extra: 1 };
    assert_eq!(T::from_payload(&extended), Err(trailing_error));
    for len in 0..bytes.len() {
        assert!(T::from_payload(&bytes[..len]).is_err(), "{} truncated to {len} bytes", T::NAME);
    }
}

fn desired(assignment_count: u64) -> Desired {
    let new_assignment = |allocation| DesiredAssignment {
        id: AssignmentId { allocation: AllocationId(allocation), group: 0 },
        job: JobId(1),
        chain: Chain::one(0, AttemptNumber(1)),
        keep: 1,
        phase: DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 30_000 },
        isolation: Isolation::Fenced,
        time_limit_ms: None,
        lease_extra_ms: None,
        checkpoint_ms: None,
        permit: None,
    };
    let fence = Fence { incarnation: Incarnation(1), generation: Generation(9) };
    let assignments = (0..assignment_count).map(new_assignment).collect();
    Desired { fence, lease: LeaseId(1), assignments, check: 0 }
}

fn report(sequence: u64) -> Report {
    let assignment = AssignmentId { allocation: AllocationId(7), group: 1 };
    Report { sequence: Sequence(sequence), assignment, what: ReportKind::Ready }
}

#[test]
fn every_payload_comes_back() {
    let node = NodeId(3);
    let lease = LeaseId(8);
    let membership = Membership::of(MembershipId(LogIndex(4)), [MemberId(1), MemberId(2)]);
    comes_back(&Renewal { node, lease, sent_ms: 99, lease_ms: 3_000 });
    comes_back(&Ack { member: MemberId(1), node, lease, sent_ms: 99, membership });
    comes_back(&Refusal::UnknownNode);
    comes_back(&Refusal::OtherLease { current: lease });
    comes_back(&Refusal::Promised);
    comes_back(&Refusal::Unsettled);
    comes_back(&Refusal::TooLong { longest_ms: 5 });
    comes_back(&Fence::NONE);
    comes_back(&desired(3));
    comes_back(&vec![report(1), report(2)]);
    let inventory = Inventory {
        boot: BootId::from_u128(5),
        amounts: Amounts { cpu_milli: 8_000, memory_bytes: 1 << 30, disk_bytes: 0 },
        devices: Vec::new(),
        labels: vec![("rack".into(), "r1".into())],
        address: "n1".into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: None,
    };
    comes_back(&inventory);
    let command = Command::Cluster(Cluster::Tick);
    let request = Some(RequestId::from_u128(6));
    comes_back(&Forward { actor: Actor::User(PrincipalId(2)), request, command });
    let not_found = Rejection::NotFound(Object::Job(JobId(9)));
    comes_back(&Forwarded::new(LogIndex(4), Err(not_found)));
    comes_back(&Forwarded::new(LogIndex(5), Ok(Reply::Job(JobId(9)))));
    let leader = LeaderId { term: 2, member: MemberId(1) };
    comes_back(&Sweep { leader, asks: vec![(node, lease)] });
    let membership = MembershipId(LogIndex(4));
    let promise = Promise { member: MemberId(2), node, lease, membership };
    let votes = vec![LeaseVote::Promised(promise), LeaseVote::Heard { node, silent_ms: 12 }];
    comes_back(&Swept { leader, member: MemberId(2), silent_ms: vec![(node, 12)], said: votes });
}

#[test]
fn what_is_too_long_or_too_much_is_refused() {
    let oversized = vec![0; SMALL_PAYLOAD_BYTES_MAX + 1];
    let error = Renewal::from_payload(&oversized).unwrap_err();
    assert_eq!(error.to_string(), "renewal: 262145 bytes, at most 262144 are allowed");
    let reports: Vec<Report> = (1..=AGENT_SENDS_MAX + 1).map(report).collect();
    let bytes = reports.to_payload().unwrap();
    let error = Vec::<Report>::from_payload(&bytes).unwrap_err();
    assert_eq!(error.to_string(), "reports: 257 reports, at most 256 are allowed");
    let mut with_duplicate_id = desired(2);
    with_duplicate_id.assignments[1].id = with_duplicate_id.assignments[0].id;
    let bytes = with_duplicate_id.to_payload().unwrap();
    assert!(matches!(Desired::from_payload(&bytes), Err(PayloadError::OutOfBounds { .. })));
    let leader = LeaderId { term: 2, member: MemberId(1) };
    let promise_requests = vec![(NodeId(1), LeaseId(1)); NODES_MAX + 1];
    let bytes = Sweep { leader, asks: promise_requests }.to_payload().unwrap();
    assert!(matches!(Sweep::from_payload(&bytes), Err(PayloadError::OutOfBounds { .. })));
}

proptest! {
    /// Arbitrary input is decoded or rejected, and never causes a panic.
    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = Renewal::from_payload(&bytes);
        let _ = Ack::from_payload(&bytes);
        let _ = Refusal::from_payload(&bytes);
        let _ = Fence::from_payload(&bytes);
        let _ = Inventory::from_payload(&bytes);
        let _ = Desired::from_payload(&bytes);
        let _ = Vec::<Report>::from_payload(&bytes);
        let _ = Forward::from_payload(&bytes);
        let _ = Forwarded::from_payload(&bytes);
        let _ = Sweep::from_payload(&bytes);
        let _ = Swept::from_payload(&bytes);
        let _ = internal::AgentMessage::decode(&*bytes);
        let _ = internal::CoordinatorMessage::decode(&*bytes);
        let _ = internal::AgentData::decode(&*bytes);
        let _ = internal::ForwardRequest::decode(&*bytes);
        let _ = v1::SubmitRequest::decode(&*bytes);
        let _ = v1::SetQueueRequest::decode(&*bytes);
        let status = tonic::Status::with_details(tonic::Code::Internal, "", bytes.into());
        let _ = yard_proto::convert::error::Refused::read(&status);
    }

    /// Nearly valid input reaches deeper into the decoders than random bytes do.
    #[test]
fn no_damaged_bytes_panic(index in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = desired(4).to_payload().unwrap().to_vec();
        let offset = index.index(bytes.len());
        bytes[offset] = byte;
        let _ = Desired::from_payload(&bytes);
        let mut bytes = vec![report(1), report(2)].to_payload().unwrap().to_vec();
        let offset = offset % bytes.len();
        bytes[offset] = byte;
        let _ = Vec::<Report>::from_payload(&bytes);
    }
}

#[test]
fn a_forwarded_rejection_keeps_its_message_and_works_across_versions() {
    let mut detail = Detail::from_key("key");
    detail.set_message("message");
    let index = LogIndex(4);
    let outcome = Err(Rejection::DoesNotFit(detail));
    let rejection_text = |bytes: &[u8]| {
        Forwarded::from_payload(bytes).unwrap().into_outcome().unwrap_err().to_string()
    };
    let current_payload = Forwarded::new(index, outcome.clone()).to_payload().unwrap();
    assert!(rejection_text(&current_payload).ends_with("message"));

    /// `ForwardedCommandReply` as version 0.2.0 declares it.
    #[derive(minicbor::Encode, minicbor::Decode)]
    struct Released(#[n(0)] LogIndex, #[n(1)] Result<Reply, Rejection>);
    let Released(_, legacy_outcome) = minicbor::decode::<Released>(&current_payload).unwrap();
    assert_eq!(legacy_outcome, outcome);
    let legacy_payload = minicbor::to_vec(Released(index, outcome)).unwrap();
    assert!(rejection_text(&legacy_payload).ends_with("key"));
}
