//! The kinds of stored items, and what the state needs of each.

use super::survey::Scope;
use crate::env::run_blocking;
use crate::limits::REPLICATION_COPIES;
use crate::log_replicas::StreamId;
use crate::member::Member;
use crate::packs::{Label, TreeId};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PrincipalId, TaskIndex};
use yard_common::state::NodeState;
use yard_core::state::{SecretName, State};
use yard_runtime::digest::Hash;
use yard_runtime::seal::sealing_key_of;

/// The version of an evacuated output copy. It replaces an ordinary copy, whose version is 0.
pub(crate) const EVACUATED: u64 = 1;

/// A kind of item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Key,
    Attempt,
    Code,
    Output,
    Log,
}

impl Kind {
    pub(crate) const ALL: [Kind; 5] =
        [Kind::Key, Kind::Attempt, Kind::Code, Kind::Output, Kind::Log];

    /// Its stable name in the API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Key => "keys",
            Kind::Attempt => "attempts",
            Kind::Code => "code",
            Kind::Output => "outputs",
            Kind::Log => "logs",
        }
    }

    /// What one item is called in messages. The plural adds an s.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Kind::Key => "encryption key",
            Kind::Attempt => "attempt record",
            Kind::Code => "code bundle",
            Kind::Output => "output",
            Kind::Log => "log stream",
        }
    }
}

/// Something that coordinators store outside of the log.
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
    /// The copy of an output, or of the evacuated logs of an attempt.
    #[n(3)]
    Output(#[n(0)] Label),
    /// The replica of a rank's stdout or stderr.
    #[n(4)]
    Log(#[n(0)] StreamId),
}

impl Item {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Item::Key(_) => Kind::Key,
            Item::Attempt(..) => Kind::Attempt,
            Item::Code(..) => Kind::Code,
            Item::Output(_) => Kind::Output,
            Item::Log(_) => Kind::Log,
        }
    }
}

/// What the state needs of an item.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    /// The user who is charged for it. Keys and attempt records have none.
    pub(crate) owner: Option<PrincipalId>,
    /// The jobs that it belongs to, in order.
    pub(crate) jobs: Vec<JobId>,
    /// The secrets that it decrypts, as `workspace/name`.
    pub(crate) secrets: Vec<String>,
    /// Jobs cannot start without it. It counts as lost if no coordinator has it, and a learner
    /// needs it before it votes.
    pub(crate) is_required: bool,
    /// Its attempt is running, so the copies differ for a moment whenever it changes.
    pub(crate) is_changing: bool,
    /// Its size, if the state has it.
    pub(crate) bytes: u64,
}

/// How many coordinators must have an item; none: all of them.
pub(super) fn copies(kind: Kind, need: &Need) -> Option<usize> {
    match kind {
        Kind::Key | Kind::Attempt => None,
        Kind::Code if need.is_required => None,
        Kind::Code | Kind::Output | Kind::Log => Some(REPLICATION_COPIES),
    }
}

/// The items that the state itself names: keys and code. This scans all jobs, on a thread that may
/// block.
pub(super) async fn scan(
    member: &Member,
    state: Arc<State>,
    scope: Scope,
) -> io::Result<BTreeMap<Item, Need>> {
    let scan = move || {
        let mut named = named(&state);
        named.retain(|_, need| scope == Scope::All || need.is_required);
        Ok::<_, io::Error>(named)
    };
    run_blocking(&*member.env, scan).await
}

fn named(state: &State) -> BTreeMap<Item, Need> {
    let mut named: BTreeMap<Item, Need> = BTreeMap::new();
    for (name, secret) in state.secrets.iter() {
        let Ok(id) = sealing_key_of(&secret.ciphertext) else { continue };
        let need = named.entry(Item::Key(id)).or_default();
        need.secrets.push(secret_name(state, name));
        need.is_required = true;
    }
    for (id, job) in state.jobs.iter() {
        let Some(code) = &job.plan.code else { continue };
        let need = named.entry(Item::Code(job.owner, code.tree)).or_default();
        need.owner = Some(job.owner);
        need.jobs.push(id);
        need.is_required |= !job.state.is_terminal();
        need.bytes = code.bytes;
    }
    named
}

/// The need for an item that [`scan`] does not list. None: the state has no use for it.
pub(super) fn derived(state: &State, item: &Item) -> Option<Need> {
    let (job, is_changing) = match item {
        Item::Key(_) | Item::Code(..) => return None,
        Item::Attempt(job, id) => {
            (*job, *id >= state.allocations.next_id() || state.allocations.get(*id).is_some())
        }
        Item::Output(of) => (of.job, is_running(state, of.job, of.task, of.attempt)),
        Item::Log(of) => (of.job, is_running(state, of.job, of.task, of.attempt)),
    };
    let owner = Some(state.jobs.get(job)?.owner).filter(|_| item.kind() != Kind::Attempt);
    Some(Need { owner, jobs: vec![job], is_changing, ..Need::default() })
}

fn is_running(state: &State, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> bool {
    let status = state.jobs.get(job).and_then(|job| job.tasks.get(task));
    status.is_some_and(|status| status.attempt == attempt && status.phase.allocation().is_some())
}

fn secret_name(state: &State, secret: &SecretName) -> String {
    match state.workspaces.get(secret.workspace) {
        Some(workspace) => format!("{}/{}", workspace.name, secret.name),
        None => secret.name.to_string(),
    }
}

/// The code of all unfinished jobs.
pub(crate) fn live_code(state: &State) -> BTreeSet<TreeId> {
    let live = state.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
    live.filter_map(|(_, job)| Some((job.owner, job.plan.code.as_ref()?.tree))).collect()
}

/// The nodes from which outputs can be downloaded.
pub(crate) fn serving(state: &State) -> BTreeSet<NodeId> {
    let nodes = state.nodes.iter().filter(|(_, node)| node.state == NodeState::Up);
    nodes.map(|(id, _)| id).collect()
}
