//! The state machine of Raft: it applies what is committed, and makes and takes snapshots.

use super::applied::{AppliedEntry, Inner, Shared};
use super::compaction::CompactionPermit;
use super::fault::{FatalError, Fault, Missing};
use super::types::{Config, Outcomes, RaftEntry, entry_to_ours, position_to_raft, stored_to_raft};
use crate::env::run_blocking;
use crate::storage::{
    Entry, Members, Payload, Position, Snapshot, SnapshotMeta, Snapshots, StorageError,
};
use crate::version::{Build, Commands};
use futures_util::{Stream, TryStreamExt};
use minicbor::decode::Error as DecodeError;
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Actor, Cluster, Command, Envelope, Stamp};
use yard_core::event::Applied;
use yard_core::state::State;

/// The state machine of this member.
pub(super) struct StateMachine {
    pub(super) shared: Shared,
    pub(super) snapshots: Snapshots,
    /// The latest durable snapshot.
    pub(super) current: Arc<Mutex<Option<Snapshot>>>,
    pub(super) build: Build,
    pub(super) fault: Fault,
}

/// Writes one snapshot, of a state that is a clone.
pub(super) struct Builder {
    state: State,
    meta: SnapshotMeta,
    permit: CompactionPermit,
    snapshots: Snapshots,
    current: Arc<Mutex<Option<Snapshot>>>,
    fault: Fault,
}

/// A long replay lets heartbeats and subscribers run after this many entries.
const ENTRIES_PER_TURN: usize = 64;

/// Before the first entry.
const START: Position =
    Position { leader: LeaderId { term: 0, member: MemberId(0) }, index: LogIndex(0) };

/// Remembers what ends the process; openraft gets the text.
fn fail(fault: &Fault, error: FatalError) -> io::Error {
    let text = error.to_string();
    fault.set(error);
    io::Error::other(text)
}

/// What came of an entry: for those who asked, and for those who watch.
type Done = (Outcomes, Vec<(Envelope, Command, Applied)>);

/// Applies the commands of one entry.
pub(super) fn apply_all(
    commands: Commands,
    watched: bool,
    mut apply: impl FnMut(&Envelope, &Command) -> Applied,
) -> Done {
    let mut replies = Vec::with_capacity(commands.len());
    let mut outcomes = Vec::new();
    for (envelope, command) in commands {
        let applied = apply(&envelope, &command);
        replies.push(applied.reply.clone());
        if watched {
            outcomes.push((envelope, command, applied));
        }
    }
    (replies, outcomes)
}

/// The command that a change of the members stands for. It has the time that the state has: who
/// proposed it had no say in its stamp.
fn members_command(state: &State, position: Position, members: &Members) -> (Envelope, Command) {
    let stamp = Stamp { cluster_ms: state.now_ms(), wall_ms: state.clock.wall_ms };
    let leader = position.leader;
    let envelope = Envelope { actor: Actor::Leader, leader, stamp, request: None };
    let voters = members.voters.clone();
    let joint = members.joint.clone();
    (envelope, Command::Cluster(Cluster::Members { voters, joint }))
}

/// Whether a program understands all that may be in a state, and in the log after it.
fn understood(build: &Build, state: &State) -> Result<(), FatalError> {
    let level = state.feature_level;
    let max = build.feature_level_max;
    if level <= max {
        return Ok(());
    }
    let missing = Missing { own: build.version, version: state.level_version.to_string() };
    Err(FatalError::TooOld { level, max, missing })
}

/// The state in a snapshot. Blocks.
pub(super) fn load(snapshot: &Snapshot, build: &Build) -> Result<State, FatalError> {
    let bytes = snapshot.read().map_err(FatalError::Storage)?;
    let state = State::from_bytes(&bytes).map_err(|source| {
        let missing = Missing { own: build.version, version: State::version_of(&bytes) };
        FatalError::UnknownSnapshot { index: snapshot.meta().last.index, missing, source }
    })?;
    understood(build, &state)?;
    Ok(state)
}

/// What is written in an entry.
pub(super) fn read_commands(build: &Build, entry: &Entry) -> Result<Commands, DecodeError> {
    match &entry.payload {
        Payload::Blank | Payload::Members(_) => Ok(Vec::new()),
        Payload::Commands(bytes) => (build.commands.read)(bytes),
    }
}

/// The commands of an entry that was read, for the state that they are applied to.
pub(super) fn commands_of(
    build: &Build,
    state: &State,
    entry: &Entry,
    read: Result<Commands, DecodeError>,
) -> Result<Commands, FatalError> {
    let mut commands = read.map_err(|source| {
        let missing = Missing { own: build.version, version: state.level_version.to_string() };
        FatalError::UnknownEntry { index: entry.position.index, missing, source }
    })?;
    if let Payload::Members(members) = &entry.payload {
        commands.push(members_command(state, entry.position, members));
    }
    Ok(commands)
}

impl StateMachine {
    /// Applies an entry anew that broke a rule of the state: what breaks one is refused, the rest
    /// of the entry holds.
    fn apply_with_care(
        &self,
        inner: &mut Inner,
        entry: &Entry,
        watched: bool,
    ) -> Result<Done, FatalError> {
        let again = |mut state: State, entry: &Entry| {
            let commands =
                commands_of(&self.build, &state, entry, read_commands(&self.build, entry))?;
            let index = entry.position.index;
            apply_all(commands, false, |envelope, command| state.apply(index, envelope, command));
            Ok::<_, FatalError>(state)
        };
        inner.state = inner.rollback.state(again)?;
        let index = entry.position.index;
        let read = read_commands(&self.build, entry);
        let commands = commands_of(&self.build, &inner.state, entry, read)?;
        let done = apply_all(commands, watched, |envelope, command| {
            let (applied, broken) = inner.state.apply_or_refuse(index, envelope, command);
            if let Some(rule) = broken {
                tracing::error!(%index, rule, reply = ?applied.reply, "a log entry breaks a rule");
                inner.broken = Some((index, rule));
            }
            applied
        });
        // What was refused would not be refused by applying it again.
        inner.rollback.begin(&inner.state);
        Ok(done)
    }

    /// Applies one entry; none of it is seen before all of it is applied.
    pub(super) fn apply_entry(&self, entry: RaftEntry) -> Result<Outcomes, FatalError> {
        let entry = entry_to_ours(entry);
        let position = entry.position;
        let index = entry.position.index;
        // Nobody waits for the lock meanwhile.
        let read = read_commands(&self.build, &entry);
        let watched = self.shared.is_watched();
        let mut inner = self.shared.lock();
        let commands = commands_of(&self.build, &inner.state, &entry, read)?;
        if let Payload::Members(members) = &entry.payload {
            (inner.members, inner.members_at) = (members.clone(), Some(position));
        }
        let state = &mut inner.state;
        let apply = AssertUnwindSafe(|| {
            apply_all(commands, watched, |envelope, command| state.apply(index, envelope, command))
        });
        let (replies, outcomes) = match catch_unwind(apply) {
            Ok(done) => done,
            Err(_) => {
                let care = AssertUnwindSafe(|| self.apply_with_care(&mut inner, &entry, watched));
                catch_unwind(care).map_err(|_| FatalError::Broken { index })??
            }
        };
        // What came of it is seen by nobody: this member may have understood half of it.
        understood(&self.build, &inner.state)?;
        inner.last = Some(position);
        inner.note(entry);
        self.shared.hear_time(inner.state.now_ms(), self.snapshots.env().boot_ms());
        self.shared.publish_entry(&mut inner, AppliedEntry { index, outcomes, states: None });
        Ok(replies)
    }

    async fn install(&self, snapshot: Snapshot) -> Result<(), FatalError> {
        let meta = snapshot.meta().clone();
        let read = snapshot.clone();
        // A large state takes seconds to decode.
        let build = self.build;
        let state = run_blocking(&**self.snapshots.env(), move || load(&read, &build)).await?;
        let kept = keep(&self.snapshots, &self.current, snapshot).await;
        kept.map_err(FatalError::Storage)?;
        self.shared.hear_time(state.now_ms(), self.snapshots.env().boot_ms());
        self.shared.install(state, meta);
        Ok(())
    }
}

/// This snapshot is the current one now, unless a leader's came in that is newer.
async fn keep(
    snapshots: &Snapshots,
    current: &Mutex<Option<Snapshot>>,
    snapshot: Snapshot,
) -> Result<(), StorageError> {
    let keeping = snapshots.clone();
    let kept = snapshot.clone();
    run_blocking(&**snapshots.env(), move || keeping.keep(&kept)).await?;
    let mut current = current.lock().unwrap_or_else(PoisonError::into_inner);
    let overtakes = |known: &Snapshot| known.meta().last.index <= snapshot.meta().last.index;
    if current.as_ref().is_none_or(overtakes) {
        *current = Some(snapshot);
    }
    Ok(())
}

/// A snapshot as openraft sees it.
pub(super) fn to_raft(snapshot: Snapshot) -> SnapshotOf<Config, Snapshot> {
    let meta = snapshot.meta();
    let meta = SnapshotMetaOf::<Config> {
        last_log_id: (meta.last > START).then(|| position_to_raft(meta.last)),
        last_membership: stored_to_raft(&meta.members, meta.members_at),
    };
    SnapshotOf::<Config, Snapshot> { meta, snapshot }
}

impl RaftStateMachine<Config> for StateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<Config>>, StoredMembershipOf<Config>), io::Error> {
        let inner = self.shared.lock();
        let members = stored_to_raft(&inner.members, inner.members_at);
        Ok((inner.last.map(position_to_raft), members))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Config>, io::Error>> + Unpin + OptionalSend,
    {
        let mut applied = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcomes = self.apply_entry(entry).map_err(|error| fail(&self.fault, error))?;
            if let Some(responder) = responder {
                self.shared.publish_batch(&mut self.shared.lock());
                responder.send(outcomes);
            }
            applied += 1;
            if applied % ENTRIES_PER_TURN == 0 {
                self.shared.publish_batch(&mut self.shared.lock());
                tokio::task::yield_now().await;
            }
        }
        self.shared.publish_batch(&mut self.shared.lock());
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let inner = self.shared.lock();
        let meta = SnapshotMeta {
            last: inner.last.unwrap_or(START),
            members: inner.members.clone(),
            members_at: inner.members_at,
        };
        Builder {
            state: inner.state.clone(),
            permit: self.shared.hold.request(meta.last.index),
            meta,
            snapshots: self.snapshots.clone(),
            current: Arc::clone(&self.current),
            fault: self.fault.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMetaOf<Config>,
        snapshot: Snapshot,
    ) -> Result<(), io::Error> {
        self.install(snapshot).await.map_err(|error| fail(&self.fault, error))
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<Config, Snapshot>>, io::Error> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(current.clone().map(to_raft))
    }
}

impl RaftSnapshotBuilder<Config> for Builder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Config, Snapshot>, io::Error> {
        let meta = self.meta.clone();
        // The state is freed before the wait for the permit.
        let state = std::mem::take(&mut self.state);
        let snapshots = self.snapshots.clone();
        let write = move || {
            let mut writer = snapshots.create(meta)?;
            match minicbor::encode(&state, &mut writer) {
                Ok(()) => writer.finish(),
                Err(error) => Err(error.into_write().expect("encoding fails only on write errors")),
            }
        };
        let built = run_blocking(&**self.snapshots.env(), write).await;
        if built.is_ok() && !self.permit.granted().await {
            return Err(io::Error::other("the coordinator has stopped"));
        }
        let kept = match built {
            Ok(built) => keep(&self.snapshots, &self.current, built.clone()).await.map(|()| built),
            Err(error) => Err(error),
        };
        let last = self.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let kept = match (kept, last) {
            // The log is as long as it was, and the one before is as good as it was.
            (Err(error), Some(last)) if error.is_full() => {
                tracing::warn!(%error, "cannot write a snapshot: the disk is full");
                Ok(last)
            }
            (kept, _) => kept,
        };
        // openraft purges the log before it, which is safe for a newer one too.
        kept.map(to_raft).map_err(|error| fail(&self.fault, FatalError::Storage(error)))
    }
}
