//! The kinds of stored items, how the state uses each item, and how many copies each needs.

use super::survey::Scope;
use crate::batch_copies;
use crate::bundles::{CopyLabel, TreeId};
use crate::checkpoint_copies;
use crate::env::run_blocking;
use crate::limits::REPLICATION_COPIES;
use crate::log_replicas::StreamId;
use crate::member::LocalCoordinator;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PrincipalId, TaskIndex};
use yard_common::state::NodeState;
use yard_coordinator_files::backup::submitted_secret_key_ids;
use yard_core::state::State;
use yard_runtime::digest::Hash;
use yard_runtime::seal::sealing_key_id_of;

/// The version (see `InventoryEntry::version`) of an evacuated output copy. Such a copy replaces an
/// ordinary one, whose version is 0.
pub(crate) const EVACUATED_COPY_VERSION: u64 = 1;

/// The kind of an [`Item`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ItemKind {
    Key,
    Attempt,
    Code,
    Output,
    Checkpoint,
    Log,
}

impl ItemKind {
    pub(crate) const ALL: [ItemKind; 6] = [
        ItemKind::Key,
        ItemKind::Attempt,
        ItemKind::Code,
        ItemKind::Output,
        ItemKind::Checkpoint,
        ItemKind::Log,
    ];

    /// The kind's stable name in the API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ItemKind::Key => "keys",
            ItemKind::Attempt => "attempts",
            ItemKind::Code => "code",
            ItemKind::Output => "outputs",
            ItemKind::Checkpoint => "checkpoints",
            ItemKind::Log => "logs",
        }
    }

    /// The singular noun for this kind in messages. Callers add an "s" for the plural.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            ItemKind::Key => "encryption key",
            ItemKind::Attempt => "attempt record",
            ItemKind::Code => "code bundle",
            ItemKind::Output => "output",
            ItemKind::Checkpoint => "checkpoint part",
            ItemKind::Log => "log stream",
        }
    }
}

/// A unit of data that coordinators store outside the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum Item {
    /// The sealing key with this id.
    #[n(0)]
    Key(#[n(0)] u64),
    /// The record of where an allocation ran, and how it ended.
    #[n(1)]
    Attempt(#[n(0)] JobId, #[n(1)] AllocationId),
    /// A user's uploaded code, by the hash of its file list.
    #[n(2)]
    Code(#[n(0)] PrincipalId, #[cbor(n(1), with = "minicbor::bytes")] Hash),
    /// The copy of an output, of named data, of a part of a checkpoint, or of evacuated logs.
    #[n(3)]
    Output(#[n(0)] CopyLabel),
    /// The replica of a rank's stdout or stderr.
    #[n(4)]
    Log(#[n(0)] StreamId),
}

impl Item {
    pub(crate) fn kind(&self) -> ItemKind {
        match self {
            Item::Key(_) => ItemKind::Key,
            Item::Attempt(..) => ItemKind::Attempt,
            Item::Code(..) => ItemKind::Code,
            Item::Output(label) if label.is_of_checkpoint() => ItemKind::Checkpoint,
            Item::Output(_) => ItemKind::Output,
            Item::Log(_) => ItemKind::Log,
        }
    }
}

/// How the state uses an item: the item's owner, and whether jobs depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ItemUsage {
    /// The user whose quota the item counts toward. Keys and attempt records have none.
    pub(crate) owner: Option<PrincipalId>,
    /// The jobs that the item belongs to, in id order. A key has none, and only code has several.
    pub(crate) jobs: Vec<JobId>,
    /// For a key, the secrets that it decrypts, as `workspace/name`.
    pub(crate) secrets: Vec<String>,
    /// Whether the item is *required*, which means that jobs cannot start without it. A required
    /// item counts as lost if no coordinator has it, and a learner must have it before it votes.
    pub(crate) is_required: bool,
    /// Whether the item's attempt is still running, so that its copies may differ briefly.
    pub(crate) is_attempt_running: bool,
    /// The item's size; 0 if the state does not record it.
    pub(crate) size_bytes: u64,
}

/// How many coordinators should have an item; `None` means all of them.
pub(super) fn target_copy_count(kind: ItemKind, usage: &ItemUsage) -> Option<usize> {
    match kind {
        ItemKind::Key | ItemKind::Attempt => None,
        ItemKind::Code if usage.is_required => None,
        ItemKind::Code | ItemKind::Output | ItemKind::Checkpoint | ItemKind::Log => {
            Some(REPLICATION_COPIES)
        }
    }
}

/// The items that the state references directly: keys and code. With `Scope::Required`, only the
/// required ones. This scans all jobs, on a blocking thread.
pub(super) async fn scan_referenced_items(
    coordinator: &LocalCoordinator,
    state: Arc<State>,
    scope: Scope,
) -> io::Result<BTreeMap<Item, ItemUsage>> {
    let scan_state = move || {
        let mut items = referenced_items(&state);
        items.retain(|_, usage| scope == Scope::All || usage.is_required);
        Ok::<_, io::Error>(items)
    };
    run_blocking(&*coordinator.env, scan_state).await
}

fn referenced_items(state: &State) -> BTreeMap<Item, ItemUsage> {
    let mut items: BTreeMap<Item, ItemUsage> = BTreeMap::new();
    for (name, secret) in state.secrets.iter() {
        let Ok(id) = sealing_key_id_of(&secret.ciphertext) else { continue };
        let usage = items.entry(Item::Key(id)).or_default();
        usage.secrets.push(state.qualified_secret_name(name));
        usage.is_required = true;
    }
    for (id, job) in state.jobs.iter() {
        for key_id in submitted_secret_key_ids(job) {
            let usage = items.entry(Item::Key(key_id)).or_default();
            usage.jobs.push(id);
            usage.is_required = true;
        }
        let Some(code) = &job.compiled.code else { continue };
        let usage = items.entry(Item::Code(job.owner, code.manifest_sha256)).or_default();
        usage.owner = Some(job.owner);
        usage.jobs.push(id);
        usage.is_required |= !job.state.is_terminal();
        usage.size_bytes = code.total_bytes;
    }
    items
}

/// The usage of an item that [`scan_referenced_items`] does not list, derived from the item's job.
/// Returns `None` if the state has no use for the item.
pub(super) fn derive_usage(state: &State, item: &Item) -> Option<ItemUsage> {
    let (job, is_attempt_running) = match item {
        Item::Key(_) | Item::Code(..) => return None,
        Item::Attempt(job, id) => {
            // An id that this state has not issued yet belongs to an attempt that has only just
            // started.
            (*job, *id >= state.allocations.next_id() || state.allocations.get(*id).is_some())
        }
        Item::Output(label) if checkpoint_copies::is_dropped(state, label) => return None,
        Item::Output(label) if batch_copies::is_of_finished_job(state, label) => return None,
        Item::Output(label) if label.is_data() => {
            let owner = Some(crate::stored_trees::owner_of(state, label)?);
            return Some(ItemUsage { owner, ..ItemUsage::default() });
        }
        Item::Output(label) => (label.job, is_running(state, label.job, label.task, label.attempt)),
        Item::Log(stream) => {
            (stream.job, is_running(state, stream.job, stream.task, stream.attempt))
        }
    };
    let owner = Some(state.jobs.get(job)?.owner).filter(|_| item.kind() != ItemKind::Attempt);
    Some(ItemUsage { owner, jobs: vec![job], is_attempt_running, ..ItemUsage::default() })
}

fn is_running(state: &State, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> bool {
    let status = state.jobs.get(job).and_then(|job| job.tasks.get(task));
    status.is_some_and(|status| status.attempt == attempt && status.phase.allocation().is_some())
}

/// The code bundles of all unfinished jobs. Each holds a directory tree, whose [`TreeId`] is its
/// owner and the hash of its file list.
pub(crate) fn code_of_unfinished_jobs(state: &State) -> BTreeSet<TreeId> {
    let unfinished_jobs = state.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
    unfinished_jobs
        .filter_map(|(_, job)| Some((job.owner, job.compiled.code.as_ref()?.manifest_sha256)))
        .collect()
}

/// The nodes that are up, and from which outputs can therefore be downloaded.
pub(crate) fn serving_nodes(state: &State) -> BTreeSet<NodeId> {
    let nodes = state.nodes.iter().filter(|(_, node)| node.state == NodeState::Up);
    nodes.map(|(id, _)| id).collect()
}
