//! Replicates everything that coordinators store outside the Raft log (docs/adr/storage.md).
//!
//! An *item* is a sealing key, an attempt record, a code bundle, an output copy or a log replica.
//! The parts of managed checkpoints are stored as output copies. A coordinator's *inventory* lists
//! its items. A *survey* compares the items that the state needs with the inventories of all
//! coordinators. The *replication plan* assigns each missing copy to a coordinator. In a *repair*,
//! a coordinator makes one pass over its assigned items, and *pulls* each from another coordinator.
//! These terms are unrelated to the scheduler's plans and to the repair of a gang.
//!
//! | module | purpose |
//! |---|---|
//! | `item` | the kinds of items, and how many copies each needs |
//! | `inventory` | listing a coordinator's items |
//! | `survey`, `plan` | combining all inventories in one table; choosing the copies to add |
//! | `pull`, `source` | copying one item from another coordinator |
//! | `keys` | storing a sealing key, and fetching it from another coordinator |
//! | `repair` | executing the plan: after a start, a change or damage, and periodically |
//! | `uncopied`, `recopy` | finding data that only nodes have; requesting lost copies from nodes |
//! | `relabel` | storing named data on two coordinators before it is acknowledged |
//! | `quorum` | storing a new item on a majority before it is acknowledged |
//! | `promotion`, `removal` | the checks before a coordinator gains or loses its vote |
//! | `report` | the summary for `yard cluster status` |
//!
//! To add a kind, add it to [`ItemKind`] and [`Item`]. The compiler then requires its number of
//! copies in `item`, its listing in `inventory`, and its transfer in `pull`.
//!
//! **Invariants.** Replication only adds copies; deleting and evicting them is up to the stores. A
//! copy keeps the age of its original. A coordinator pulls at most one item of each kind at a time.

mod inventory;
mod item;
mod keys;
mod plan;
mod promotion;
mod pull;
mod quorum;
mod recopy;
mod relabel;
mod removal;
mod repair;
mod report;
mod source;
mod survey;
mod uncopied;

pub(crate) use inventory::serve_inventory;
pub(crate) use item::{EVACUATED_COPY_VERSION, Item, ItemKind, code_of_unfinished_jobs};
pub(crate) use keys::{fetch_and_store_key, request_key_from_peers, store_key};
pub(crate) use promotion::PromotionChecks;
pub(crate) use pull::merge_attempts;
pub(crate) use quorum::{QuorumOutcome, replicate_code, replicate_key};
pub(crate) use relabel::{copy_tree, find_holders, store_twice};
pub(crate) use removal::{DrainOutcome, DrainStatus};
pub(crate) use repair::{run, serve_repair};
pub(crate) use report::{replication_status, summarize_affected_jobs};
pub(crate) use source::{Chunk, RetentionCache, fetch_evacuated_page, read_chunk};
pub(crate) use survey::{Survey, SurveyedItem, survey};
pub(crate) use uncopied::{uncopied_on_node, uncopied_outputs};

use crate::bundles::BundleError;
use crate::peers::PeerError;
use crate::sealing_keys::SecretError;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use thiserror::Error;
use tokio::sync::Notify;
use yard_common::id::MemberId;

/// Why an item cannot be listed, read or stored.
#[derive(Debug, Error)]
pub(crate) enum ReplicationError {
    /// The local store of code or outputs failed.
    #[error(transparent)]
    Store(#[from] BundleError),
    /// A sealing key cannot be fetched or stored.
    #[error(transparent)]
    Key(#[from] SecretError),
    /// The local disk failed.
    #[error("cannot access the stored files: {0}")]
    Disk(#[from] io::Error),
    /// A call to another coordinator failed.
    #[error("coordinator {0}: {1}")]
    Peer(MemberId, PeerError),
    /// The coordinator lacks the item, or sent invalid data.
    #[error("coordinator {0} has no intact copy")]
    NoCopy(MemberId),
    /// The coordinator is not part of the cluster.
    #[error("coordinator {0} was removed")]
    Removed(MemberId),
    /// The coordinator's state is too old to determine which items are needed.
    #[error("coordinator {0} has not caught up with the log")]
    NotCaughtUp(MemberId),
    /// The coordinators that may have a required item cannot be queried.
    #[error("a majority of the voting coordinators is unreachable")]
    NoQuorum,
    /// A failure that is known only by its message, such as that of a repair on another
    /// coordinator.
    #[error("{0}")]
    Message(String),
}

/// The replication state of one coordinator. All of it is derived, and lost at a restart.
#[derive(Default)]
pub(crate) struct Replication {
    /// Notified to start a background repair.
    repair_requested: Notify,
    /// Signals to [`recopy`] that an output copy was found damaged.
    damage_found: Notify,
    /// One lock per item kind, held while an item of that kind is pulled.
    pull_locks: [tokio::sync::Mutex<()>; ItemKind::ALL.len()],
    /// For each item kind whose last repair failed on this coordinator, the error message.
    repair_errors: Mutex<BTreeMap<ItemKind, String>>,
    survey_cache: Mutex<survey::SurveyCache>,
    /// Serializes the pushes of one user's code bundles to one coordinator.
    push_locks: quorum::PushLocks,
    status_cache: report::StatusCache,
    /// On the leader: the drain that prepares the removal of a coordinator, if one is in progress.
    pub(crate) removal: tokio::sync::Mutex<removal::DrainSlot>,
}
