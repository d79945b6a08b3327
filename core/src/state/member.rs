//! Records of coordinators that have joined, or are to be removed.
//!
//! The actual voters are in the Raft log and in `State::membership`. These records describe the
//! desired membership: the leader adds joined coordinators as learners, promotes them to voters,
//! and removes those that are marked for removal. *Member* is Raft's term for a coordinator.

use minicbor::{Decode, Encode};
use yard_common::id::TokenId;

/// A coordinator that has joined, or is marked for removal.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Member {
    /// The host and port at which the coordinator is reachable; empty if `join_record` is `None`.
    #[n(0)]
    pub address: Box<str>,
    /// The credentials with which the coordinator joined; `None` if it never joined, because the
    /// cluster started with it.
    #[n(1)]
    pub join_record: Option<JoinRecord>,
    /// Whether an operator requested the coordinator's promotion to a voter, even if that makes the
    /// number of voters even.
    #[n(2)]
    pub is_promotion_requested: bool,
    /// Whether the coordinator is marked for removal. The record is deleted once the coordinator
    /// has left the Raft membership.
    #[n(3)]
    pub is_leaving: bool,
}

/// The credentials with which a coordinator joined. A caller that presents all of them again is the
/// same coordinator.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinRecord {
    /// The id of the join token, which is public.
    #[n(0)]
    pub token: TokenId,
    /// The SHA-256 of the token's secret.
    #[n(1)]
    pub secret_sha256: [u8; 32],
    /// The SHA-256 of the coordinator's public key.
    #[n(2)]
    pub key_sha256: [u8; 32],
    /// When the token would have expired, in cluster time. After that, the join cannot be repeated.
    #[n(3)]
    pub expires_at_ms: u64,
}

impl std::fmt::Debug for JoinRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Joined({}, ends {})", self.token, self.expires_at_ms)
    }
}

impl JoinRecord {
    /// Whether the token, the hash of its secret and the hash of the key all match. Compares the
    /// hashes in constant time.
    #[must_use]
    pub fn matches(&self, token: TokenId, secret_sha256: &[u8; 32], key_sha256: &[u8; 32]) -> bool {
        let secret_byte_pairs = self.secret_sha256.iter().zip(secret_sha256);
        let key_byte_pairs = self.key_sha256.iter().zip(key_sha256);
        let difference = secret_byte_pairs
            .chain(key_byte_pairs)
            .fold(0, |difference, (stored, presented)| difference | (stored ^ presented));
        self.token == token && difference == 0
    }
}
