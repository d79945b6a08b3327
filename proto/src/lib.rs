//! The generated gRPC types, clients and servers. Clients link this crate, so it does not depend on
//! `yard-core`; conversions of core types are in `yard-convert`.
//!
//! - [`v1`] is the public API. The changelog names any call that it loses.
//! - [`internal`] is the protocol among agents, coordinators and services.
//! - [`convert`] converts between messages and the types of `yard-common`, and encodes errors.
//! - [`rpcs`] lists every RPC, so that tests can check that the table of permissions is complete.
//! - [`file_batches`] builds the responses of `FileService`.
//! - [`instance`] has the timeouts and limits of the stream between the leader and a service.
//! - [`unary`] is the shared implementation of all unary calls.
//! - `limits` has the limits that this crate enforces.
//!
//! **Invariants:** no input causes a panic; a field or call that the last release uses never
//! changes (`compatibility` compares them with `published.txt`).
#![forbid(unsafe_code)]

#[cfg(test)]
mod compatibility;
pub mod convert;
mod descriptor;
pub mod file_batches;
pub mod instance;
mod limits;
mod secret;
pub mod unary;

/// The public API.
#[allow(
    missing_docs,
    unreachable_pub,
    rust_2018_idioms,
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used
)]
pub mod v1 {
    tonic::include_proto!("yard.v1");
}

/// The internal protocol among agents, coordinators and services.
pub mod internal {
    pub use v1::*;

    /// The current version of the internal protocol.
    #[allow(
        missing_docs,
        unreachable_pub,
        rust_2018_idioms,
        clippy::all,
        clippy::pedantic,
        clippy::unwrap_used
    )]
    pub mod v1 {
        tonic::include_proto!("yard.internal.v1");
    }
}

/// The name of a header in every response. Its value is the log index of the latest membership
/// change that the responding coordinator knows of.
pub const MEMBERSHIP_INDEX_HEADER: &str = "yard-members-index";

/// The name of a header in every response, including errors. Its value is the incarnation of the
/// responding coordinator's cluster. A caller that has seen a later incarnation ignores responses
/// of earlier ones, because a backup was restored since. Coordinators also send the header in their
/// requests to each other, and serve only coordinators of their own incarnation. On the wire, it
/// keeps the former term for an incarnation, "life".
pub const INCARNATION_HEADER: &str = "yard-life";

/// The name of a header in a `Relay` request. Its value is the id of the target coordinator.
/// Without the header, the target is the leader.
pub const RELAY_TO_HEADER: &str = "yard-relay-to";

/// The output name under which an agent evacuates the logs of an attempt. No real output can have
/// this name.
pub const EVACUATED_LOGS_OUTPUT_NAME: &str = ".logs";
/// The name of the file, among the evacuated logs, that holds the [`internal::EvacuatedLogIndex`].
pub const EVACUATED_LOG_INDEX_FILE: &str = "index";

/// The size of the chunks in which the cluster's bucket stores an archive. It is part of the stored
/// format.
pub const BUCKET_CHUNK_BYTES: u64 = 4 * BUCKET_BLOCK_BYTES;
/// The size of the blocks into which each chunk is divided. Each block has its own checksum.
pub const BUCKET_BLOCK_BYTES: u64 = 4 << 20;

/// The most nodes in a [`v1::CheckBucketRequest`]. A request with more is refused.
pub const BUCKET_CHECK_NODES_MAX: usize = 256;
/// The label with which an administrator's job tests given nodes, without reserving resources.
pub const TEST_JOB_LABEL: &str = "yard-test";
/// The capability of an agent with `create_accounts`. No job requires it.
pub const CREATES_ACCOUNTS_CAPABILITY: &str = "accounts.create";

pub use descriptor::{PUBLIC_DESCRIPTORS, Rpc, rpcs};
