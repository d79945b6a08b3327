//! The interface for sending requests between members. Message bodies are opaque to the transport.

use crate::storage::Peer;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::time::Duration;
use thiserror::Error;
use yard_common::id::MemberId;

/// The kind of a request. The receiver passes it unchanged to `RaftHandle::handle_rpc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcKind {
    /// Raft's `AppendEntries`, which is also the heartbeat.
    Append,
    /// Raft's `RequestVote`.
    Vote,
    /// Asks whether the receiver would grant its vote.
    PreVote,
    /// One chunk of a snapshot.
    Snapshot,
    /// A leadership transfer.
    LeadershipTransfer,
    /// A consistency check: requests the hashes of the receiver's state.
    ConsistencyCheck,
}

/// A class of traffic with a connection of its own. Lanes must not block each other: a heartbeat
/// that waits behind a snapshot chunk could cost the leader its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small, urgent messages, such as votes and heartbeats.
    Control,
    /// Log entries.
    Log,
    /// Snapshot chunks.
    Snapshot,
}

/// A request to another member.
#[derive(Clone, Debug)]
pub struct OutboundRpc {
    /// The recipient.
    pub recipient: MemberId,
    /// The recipient's address.
    pub recipient_address: Peer,
    /// The lane to send it on.
    pub lane: Lane,
    /// The kind of the request.
    pub kind: RpcKind,
    /// The encoded request.
    pub body: Bytes,
    /// How long to wait for the reply.
    pub timeout: Duration,
}

/// Why a request got no reply.
#[derive(Clone, Debug, Error)]
pub enum TransportError {
    /// There is no connection. The caller should wait before it retries.
    #[error("coordinator {0} cannot be reached: {1}")]
    Unreachable(MemberId, String),
    /// The timeout expired.
    #[error("coordinator {0} did not answer in time")]
    Timeout(MemberId),
    /// The recipient refused the request or failed to handle it. The next request may succeed.
    #[error("the request to coordinator {0} failed: {1}")]
    Failed(MemberId, String),
}

/// Carries requests between members. An implementation must authenticate the recipient, and enforce
/// the request's timeout.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request, and returns the encoded reply.
    fn send_rpc(&self, request: OutboundRpc) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Whether the given follower has client calls that cannot finish until it learns that an entry
    /// is committed. If so, the leader sends it each new commit index without delay.
    fn is_awaiting_commits(&self, _follower: MemberId) -> bool {
        true
    }
}
