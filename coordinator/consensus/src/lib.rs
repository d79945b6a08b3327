//! Consensus among the coordinators: one replicated log, applied to one state. As in Raft, this
//! crate calls a coordinator a *member*.
//!
//! - [`raft`]: the openraft library, with our storage and wire formats.
//! - [`proposer`]: the crate's entry point; batches commands and confirms reads.
//! - `consistency`: members compare hashes of their states.
//! - [`timeouts`]: the timeouts that depend on the round-trip time between members.
//! - [`version`]: the program's version, and the replicated commands that it can apply.
//! - [`limits`]: the limits that this crate enforces.
//!
//! **Invariant:** openraft types stay inside the module `raft`.
#![forbid(unsafe_code)]

mod consistency;
pub mod limits;
pub mod proposer;
pub mod raft;
pub mod timeouts;
pub mod version;

// Imported here so that this crate's modules can refer to them as `crate::env` and so on.
use yard_coordinator_storage::{disk_space, env, storage};
