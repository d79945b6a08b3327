//! Encodes core types as payloads of internal messages: CBOR with numbered fields. Each type has a
//! size limit, which applies to both encoding and decoding.
//!
//! Received bytes are validated before use: first their length, then that they hold exactly one
//! value, then the limits of the type itself. No input causes a panic.

use crate::limits::{
    LAUNCH_BYTES_MAX, LOCALITY_KEYS_MAX, NODES_MAX, PAYLOAD_BYTES_MAX, REPORTS_IN_FLIGHT_MAX,
    SMALL_PAYLOAD_BYTES_MAX,
};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use yard_common::id::{LeaderId, LeaseId, LogIndex, MemberId, NodeId, RequestId};
use yard_core::agent::{DesiredSet, Fence, Report};
use yard_core::checkpoints::{
    CheckpointEvent, NodeWork, OfferReply, PartId, PartOffer, PartRecord, ResumePlan,
};
use yard_core::command::{Actor, Command, Inventory, PathCheck, Rejection, Reply};
use yard_core::launch::LaunchSpec;
use yard_core::lease::{
    ArbiterTerms, ArbiterTermsAck, LeaseVote, Renewal, RenewalAck, RenewalRefusal, VouchQuery,
};
use yard_core::locality::CacheEntry;

/// Why a payload cannot be decoded or encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload exceeds the size limit of its type.
    #[error("{payload_name}: {size_bytes} bytes, at most {limit_bytes} are allowed")]
    TooLong {
        /// The payload type's [`Payload::NAME`].
        payload_name: &'static str,
        /// The payload's size.
        size_bytes: usize,
        /// The size limit.
        limit_bytes: usize,
    },
    /// The bytes are not a valid encoding of the type.
    #[error("cannot decode {payload_name}: {reason}")]
    Malformed {
        /// The payload type's [`Payload::NAME`].
        payload_name: &'static str,
        /// The error message of the CBOR library.
        reason: String,
    },
    /// Further bytes follow the value.
    #[error("{payload_name}: {extra_bytes} trailing bytes after the value")]
    TrailingBytes {
        /// The payload type's [`Payload::NAME`].
        payload_name: &'static str,
        /// The number of bytes after the value.
        extra_bytes: usize,
    },
    /// The value was decoded, but violates a limit of its type.
    #[error("{payload_name}: {reason}")]
    Invalid {
        /// The payload type's [`Payload::NAME`].
        payload_name: &'static str,
        /// A description of the violated limit.
        reason: String,
    },
}

/// A value that is sent as CBOR within an internal message.
pub trait Payload: Encode<()> + for<'b> Decode<'b, ()> {
    /// The name of the payload type in error messages.
    const NAME: &'static str;
    /// The maximum encoded size.
    const BYTES_MAX: usize;

    /// Checks a decoded value against the limits of its type.
    ///
    /// # Errors
    /// A message that describes the first violated limit.
    fn validate(&self) -> Result<(), String> {
        Ok(())
    }

    /// Encodes the value.
    ///
    /// # Errors
    /// If the encoding exceeds `BYTES_MAX`.
    fn to_payload(&self) -> Result<Bytes, PayloadError> {
        let bytes = minicbor::to_vec(self).map_err(|error| malformed_error::<Self>(&error))?;
        check_size::<Self>(&bytes)?;
        Ok(bytes.into())
    }

    /// Decodes and validates a value.
    ///
    /// # Errors
    /// If `bytes` exceeds `BYTES_MAX` or is not exactly one value, or if the value violates a
    /// limit.
    fn from_payload(bytes: &[u8]) -> Result<Self, PayloadError> {
        check_size::<Self>(bytes)?;
        let mut decoder = minicbor::Decoder::new(bytes);
        let value: Self = decoder.decode().map_err(|error| malformed_error::<Self>(&error))?;
        let extra_bytes = bytes.len() - decoder.position();
        if extra_bytes > 0 {
            return Err(PayloadError::TrailingBytes { payload_name: Self::NAME, extra_bytes });
        }
        value
            .validate()
            .map_err(|reason| PayloadError::Invalid { payload_name: Self::NAME, reason })?;
        Ok(value)
    }
}

fn check_size<T: Payload>(bytes: &[u8]) -> Result<(), PayloadError> {
    if bytes.len() > T::BYTES_MAX {
        return Err(PayloadError::TooLong {
            payload_name: T::NAME,
            size_bytes: bytes.len(),
            limit_bytes: T::BYTES_MAX,
        });
    }
    Ok(())
}

fn malformed_error<T: Payload>(error: &dyn std::fmt::Display) -> PayloadError {
    PayloadError::Malformed { payload_name: T::NAME, reason: error.to_string() }
}

/// Implements [`Payload`] for types whose only limit is their encoded size.
macro_rules! payloads {
    ($($payload:ty = $name:literal, $limit:expr;)+) => {
        $(impl Payload for $payload {
            const NAME: &'static str = $name;
            const BYTES_MAX: usize = $limit;
        })+
    };
}

// Each line gives a type, its name in error messages, and its size limit.
payloads! {
    Renewal = "renewal", SMALL_PAYLOAD_BYTES_MAX;
    RenewalAck = "ack", SMALL_PAYLOAD_BYTES_MAX;
    RenewalRefusal = "refusal", SMALL_PAYLOAD_BYTES_MAX;
    VouchQuery = "vouch query", SMALL_PAYLOAD_BYTES_MAX;
    Fence = "fence", SMALL_PAYLOAD_BYTES_MAX;
    Inventory = "inventory", SMALL_PAYLOAD_BYTES_MAX;
    Vec<PathCheck> = "path checks", SMALL_PAYLOAD_BYTES_MAX;
    LaunchSpec = "launch spec", LAUNCH_BYTES_MAX;
    CheckpointEvent = "checkpoint event", SMALL_PAYLOAD_BYTES_MAX;
    PartId = "checkpoint part", SMALL_PAYLOAD_BYTES_MAX;
    Vec<PartId> = "checkpoint parts", PAYLOAD_BYTES_MAX;
    Vec<PartRecord> = "surviving parts", PAYLOAD_BYTES_MAX;
    PartOffer = "offer of a part", SMALL_PAYLOAD_BYTES_MAX;
    OfferReply = "reply to an offer", SMALL_PAYLOAD_BYTES_MAX;
    NodeWork = "checkpoint work", PAYLOAD_BYTES_MAX;
    ResumePlan = "resume plan", PAYLOAD_BYTES_MAX;
    ForwardedCommand = "forwarded command", PAYLOAD_BYTES_MAX;
    ForwardedCommandReply = "reply to a forwarded command", PAYLOAD_BYTES_MAX;
}

impl Payload for DesiredSet {
    const NAME: &'static str = "desired set";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        DesiredSet::validate(self).map_err(|error| error.to_string())
    }
}

// The "terms" are the arbiter and fencing settings that the leader sends to a node, and are
// unrelated to Raft's terms.
impl Payload for ArbiterTerms {
    const NAME: &'static str = "terms of an arbiter";
    const BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        ArbiterTerms::check_limits(self)
    }
}

impl Payload for ArbiterTermsAck {
    const NAME: &'static str = "ack of arbiter terms";
    const BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        ArbiterTermsAck::check_limits(self)
    }
}

impl Payload for Vec<CacheEntry> {
    const NAME: &'static str = "cached items";
    const BYTES_MAX: usize = SMALL_PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        check_count("cache entries", self.len(), LOCALITY_KEYS_MAX)
    }
}

impl Payload for Vec<Report> {
    const NAME: &'static str = "reports";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        check_count(
            "reports",
            self.len(),
            usize::try_from(REPORTS_IN_FLIGHT_MAX).unwrap_or(usize::MAX),
        )
    }
}

fn check_count(items_name: &str, count: usize, limit: usize) -> Result<(), String> {
    if count > limit {
        return Err(format!("{count} {items_name}, at most {limit} are allowed"));
    }
    Ok(())
}

/// A client's command, which the coordinator that received it forwards to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ForwardedCommand {
    /// The caller, whom the forwarding coordinator has authenticated.
    #[n(0)]
    pub actor: Actor,
    /// The id that makes retries of the request idempotent.
    #[n(1)]
    pub request_id: Option<RequestId>,
    /// The command to propose.
    #[n(2)]
    pub command: Command,
}

/// The leader's reply to a [`ForwardedCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ForwardedCommandReply {
    /// The command's log index. A coordinator that has applied this index sees the command's
    /// effect.
    #[n(0)]
    pub index: LogIndex,
    /// The result of applying the command.
    #[n(1)]
    pub outcome: Result<Reply, Rejection>,
    /// The human-readable message of a rejection's detail (its specific cause). It is sent
    /// separately, because the encoding of a detail holds only a stable key.
    #[n(2)]
    rejection_message: Option<String>,
}

impl ForwardedCommandReply {
    /// Builds the reply for the command at log index `index`.
    #[must_use]
    pub fn new(index: LogIndex, mut outcome: Result<Reply, Rejection>) -> ForwardedCommandReply {
        let detail = outcome.as_mut().err().and_then(Rejection::detail_mut);
        let rejection_message = detail.map(|detail| detail.to_string());
        ForwardedCommandReply { index, outcome, rejection_message }
    }

    /// Returns the outcome, with the leader's message restored in a rejection.
    ///
    /// # Errors
    /// The rejection, if the command was rejected.
    pub fn into_outcome(self) -> Result<Reply, Rejection> {
        self.outcome.map_err(|mut rejection| {
            if let (Some(detail), Some(message)) = (rejection.detail_mut(), &self.rejection_message)
            {
                detail.set_message(message);
            }
            rejection
        })
    }
}

/// A *sweep*: the leader's periodic request to a coordinator for the heartbeat age of every node.
/// It may also ask the coordinator to promise not to renew certain leases.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LeaseSweep {
    /// The requesting leader. A coordinator that has voted for a later leader ignores the request.
    #[n(0)]
    pub leader: LeaderId,
    /// The leases that the coordinator is asked to promise never to renew. It promises only for
    /// nodes whose last heartbeat is old enough.
    #[n(1)]
    pub promise_requests: Vec<(NodeId, LeaseId)>,
}

impl Payload for LeaseSweep {
    const NAME: &'static str = "sweep";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        check_count("nodes", self.promise_requests.len(), NODES_MAX)
    }
}

/// A coordinator's reply to a [`LeaseSweep`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LeaseSweepReply {
    /// The leader that sent the request.
    #[n(0)]
    pub leader: LeaderId,
    /// The replying coordinator.
    #[n(1)]
    pub member: MemberId,
    /// The time since each node's last heartbeat.
    #[n(2)]
    pub heartbeat_ages_ms: Vec<(NodeId, u64)>,
    /// The coordinator's vote on each requested lease: whether it has promised not to renew it.
    /// Promises that it is still persisting are omitted.
    #[n(3)]
    pub lease_votes: Vec<LeaseVote>,
}

impl Payload for LeaseSweepReply {
    const NAME: &'static str = "lease sweep reply";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;

    fn validate(&self) -> Result<(), String> {
        check_count("nodes", self.heartbeat_ages_ms.len(), NODES_MAX)?;
        check_count("votes", self.lease_votes.len(), NODES_MAX)
    }
}
