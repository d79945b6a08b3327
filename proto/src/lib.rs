//! The generated gRPC types, clients and servers. Clients link this crate, so it does not depend on
//! `yard-core`; conversions of core types are in `yard-convert`.
//!
//! - [`v1`] is the public API: stable, fields are only ever added.
//! - [`internal`] is the protocol among agents and coordinators.
//! - [`convert`] converts between messages and the types of `yard-common`, and encodes errors.
//! - [`rpcs`] lists every call, for tables that must name each of them.
//! - `unary`: the one implementation of all unary calls.
//! - `limits`: the limits that this crate enforces.
//!
//! **Invariants:** no input causes a panic; a published field or call never changes
//! (`compatibility` checks this against `published.txt`).
#![forbid(unsafe_code)]

#[cfg(test)]
mod compatibility;
pub mod convert;
mod descriptor;
pub mod instance;
mod limits;
mod secret;
mod unary;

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

/// What agents and members say to each other.
pub mod internal {
    pub use v1::*;

    /// The version that is spoken.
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

/// Of every answer: the position of the list of members in the log, as whoever answers knows it.
pub const MEMBERS_INDEX: &str = "yard-members-index";

/// Of every answer, refusals among them: the life of the cluster that the member is of, as a
/// number. Whoever has heard of a later one believes nothing of an earlier one: a backup was
/// restored since. Members name theirs in questions as well, and answer those of their own life
/// alone.
pub const INCARNATION: &str = "yard-life";

/// Of a `Relay`: the member that the connection goes to, as a number. Without it, the leader.
pub const RELAY_TO: &str = "yard-relay-to";

/// The name under which an agent evacuates the logs of an attempt. No output can have it.
pub const EVACUATED_LOGS: &str = ".logs";

/// The file with the [`internal::LogIndex`] among those logs.
pub const EVACUATED_LOG_INDEX: &str = "index";

pub use descriptor::{PUBLIC_DESCRIPTORS, Rpc, rpcs};
