//! A coordinator's durable storage: its Raft vote, log and snapshots, and its lease promises.
//!
//! The directory contains:
//! - `lock`: locked by the process that uses the directory;
//! - `meta`: the cluster, incarnation and coordinator that the directory belongs to. It is created
//!   last, so a directory without it is uninitialized;
//! - `log-<number>`: the log's segments, with votes and entries in the order in which they became
//!   durable;
//! - `snapshot-<index>-<term>-<member>`: the whole state, which replaces the log up to `<index>`;
//! - `promises`: the node leases that this coordinator has promised not to renew;
//! - `reserve`: a file of zeros, which becomes a log segment when the disk is full.
//!
//! **Invariants.** Files are append-only, in frames that are flushed one at a time. A file that is
//! written in one piece is flushed before it is renamed to its final name. Damaged data is
//! rejected, never repaired by dropping it. After a failed write or flush, nothing more is written
//! and the process exits, because the kernel may have dropped the data that it could not write.
//! Only a write that fails cleanly on a full disk may be retried: see
//! [`StorageError::is_disk_full`].

mod error;
mod frame;
mod index;
mod log;
mod open;
mod promises;
mod record;
mod replay;
mod reserved_space;
mod restore;
mod segment;
mod snapshot;
mod writer;

#[cfg(test)]
mod tests;

pub use error::StorageError;
pub use log::{FlushCallback, Log, LogView};
pub use open::{Store, TEMPORARY_FILE_NAMES};
pub use promises::Promises;
pub use record::{
    Entry, MembershipConfig, Payload, Peer, Position, SnapshotMeta, StorageIdentity, Vote,
};
pub use reserved_space::ReserveFile;
pub use restore::initialize_from_state;
pub use snapshot::{Snapshot, SnapshotStore, SnapshotWriter};
