//! The interface of the consensus crate: proposes commands and confirms reads.
//!
//! [`Service`] is this coordinator's running Raft member, and [`RaftHandle`] gives the rest of the
//! coordinator access to it. Commands wait in one queue of limited size. The leader stamps them
//! with its id and the time as it dequeues them, batches them into log entries, and keeps a few
//! entries in flight at a time.
//!
//! **Invariants.** A new leader first proposes the command `LeaderStarted`, and proposes no other
//! until it has applied that one. Each queued proposal gets exactly one result: the command's
//! outcome, an error that guarantees that it had no effect, or an error that says that the outcome
//! is unknown.

mod batch;
mod disk_monitor;
mod handle;
mod lead;
mod level_raises;
mod read_index;
mod service;
mod watchdog;

pub use handle::{DiskReport, ProposeError, RaftHandle, Subscription, SubscriptionError};
pub use lead::Leadership;
pub use read_index::ReadError;
pub use service::{DEFAULT_ROUND_TRIP_MS, DiskOptions, Options, Service, StartError};
