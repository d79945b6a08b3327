//! Raft's state machine: applies committed entries, and builds and installs snapshots.

use super::applied::{AppliedEntry, LockedState, SharedState};
use super::compaction::PendingCompaction;
use super::fatal_error::{FatalError, FatalErrorSlot, UpgradeAdvice};
use super::types::{
    CommandReplies, Config, RaftEntry, entry_from_raft, position_to_raft, stored_membership_to_raft,
};
use crate::env::run_blocking;
use crate::storage::{
    Entry, MembershipConfig, Payload, Position, Snapshot, SnapshotMeta, SnapshotStore, StorageError,
};
use crate::version::{BuildInfo, Commands};
use futures_util::{Stream, TryStreamExt};
use minicbor::decode::Error as DecodeError;
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use parking_lot::Mutex;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::command::{Actor, ClusterCommand, Command, Envelope, Stamp};
use yard_core::event::ApplyResult;
use yard_core::state::State;

/// The state machine of this member.
pub(super) struct StateMachine {
    pub(super) shared_state: SharedState,
    pub(super) snapshots: SnapshotStore,
    /// The latest durable snapshot.
    pub(super) current_snapshot: Arc<Mutex<Option<Snapshot>>>,
    /// The version of this program, and the feature levels and commands that it understands.
    pub(super) build: BuildInfo,
    pub(super) fatal_error: FatalErrorSlot,
}

/// Writes one snapshot from a clone of the state.
pub(super) struct SnapshotBuilder {
    state: State,
    meta: SnapshotMeta,
    pending_compaction: PendingCompaction,
    snapshots: SnapshotStore,
    current_snapshot: Arc<Mutex<Option<Snapshot>>>,
    fatal_error: FatalErrorSlot,
}

/// A long replay yields after this many entries, so that heartbeats and subscribers can run.
const ENTRIES_PER_YIELD: usize = 64;

/// The position before the first entry.
const LOG_START: Position =
    Position { leader: LeaderId { term: 0, member: MemberId(0) }, index: LogIndex(0) };

/// Records a fatal error, and returns its message as an error for openraft.
fn record_fatal_error(slot: &FatalErrorSlot, error: FatalError) -> io::Error {
    let message = error.to_string();
    slot.set_if_first(error);
    io::Error::other(message)
}

/// The results of an entry. The replies are for the callers that proposed its commands. The list is
/// for subscribers, and has each command with its envelope and outcome.
type EntryResults = (CommandReplies, Vec<(Envelope, Command, ApplyResult)>);

/// Applies the commands of one entry. Without `should_record_outcomes`, only the replies are
/// collected.
pub(super) fn apply_commands(
    commands: Commands,
    should_record_outcomes: bool,
    mut apply: impl FnMut(&Envelope, &Command) -> ApplyResult,
) -> EntryResults {
    let mut replies = Vec::with_capacity(commands.len());
    let mut outcomes = Vec::new();
    for (envelope, command) in commands {
        let result = apply(&envelope, &command);
        replies.push(result.reply.clone());
        if should_record_outcomes {
            outcomes.push((envelope, command, result));
        }
    }
    (replies, outcomes)
}

/// The command that represents a membership entry. Such an entry has no timestamp of its own, so
/// the command gets the state's current time.
fn set_voters_command(
    state: &State,
    position: Position,
    membership: &MembershipConfig,
) -> (Envelope, Command) {
    let stamp = Stamp { cluster_ms: state.now_ms(), wall_ms: state.clock.wall_ms };
    let leader = position.leader;
    let envelope = Envelope { actor: Actor::Leader, leader, stamp, request_id: None };
    let voters = membership.voters.clone();
    let new_voters = membership.new_voters.clone();
    (envelope, Command::Cluster(ClusterCommand::SetVoters { voters, new_voters }))
}

/// Fails if the state's feature level is above this program's, since the state and later entries
/// may then contain data that it cannot interpret.
fn check_feature_level(build: &BuildInfo, state: &State) -> Result<(), FatalError> {
    let level = state.feature_level;
    let level_max = build.feature_level_max;
    if level <= level_max {
        return Ok(());
    }
    let advice = UpgradeAdvice {
        running_version: build.version,
        required_version: state.feature_level_version.to_string(),
    };
    Err(FatalError::ProgramTooOld { level, level_max, advice })
}

/// Reads and decodes the state in a snapshot. Blocks.
pub(super) fn load_snapshot(snapshot: &Snapshot, build: &BuildInfo) -> Result<State, FatalError> {
    let bytes = snapshot.read().map_err(FatalError::Storage)?;
    let state = State::from_bytes(&bytes).map_err(|source| {
        let advice = UpgradeAdvice {
            running_version: build.version,
            required_version: State::read_feature_level_version(&bytes),
        };
        FatalError::UnknownSnapshot { index: snapshot.meta().last_included.index, advice, source }
    })?;
    check_feature_level(build, &state)?;
    Ok(state)
}

/// Decodes the commands in an entry's payload. Blank and membership entries have none.
pub(super) fn decode_commands(build: &BuildInfo, entry: &Entry) -> Result<Commands, DecodeError> {
    match &entry.payload {
        Payload::Blank | Payload::Membership(_) => Ok(Vec::new()),
        Payload::Commands(bytes) => (build.codec.decode_entry)(bytes),
    }
}

/// The commands to apply to `state` for an entry: those in `decode_result`, or the command that
/// represents a membership entry.
pub(super) fn commands_to_apply(
    build: &BuildInfo,
    state: &State,
    entry: &Entry,
    decode_result: Result<Commands, DecodeError>,
) -> Result<Commands, FatalError> {
    let mut commands = decode_result.map_err(|source| {
        let advice = UpgradeAdvice {
            running_version: build.version,
            required_version: state.feature_level_version.to_string(),
        };
        FatalError::UnknownEntry { index: entry.position.index, advice, source }
    })?;
    if let Payload::Membership(membership) = &entry.payload {
        commands.push(set_voters_command(state, entry.position, membership));
    }
    Ok(commands)
}

impl StateMachine {
    /// Recovers from an entry that violated an invariant of the state. Rolls the state back, and
    /// applies the entry again: the offending commands are rejected, and the others take effect.
    fn roll_back_and_reapply(
        &self,
        locked_state: &mut LockedState,
        entry: &Entry,
        should_record_outcomes: bool,
    ) -> Result<EntryResults, FatalError> {
        let replay_earlier_entry = |mut state: State, entry: &Entry| {
            let commands =
                commands_to_apply(&self.build, &state, entry, decode_commands(&self.build, entry))?;
            let index = entry.position.index;
            // This closure replays earlier entries, whose outcomes subscribers have already
            // received.
            let should_record_earlier_outcomes = false;
            apply_commands(commands, should_record_earlier_outcomes, |envelope, command| {
                state.apply(index, envelope, command)
            });
            Ok::<_, FatalError>(state)
        };
        locked_state.state = locked_state.rollback.rebuild_state(replay_earlier_entry)?;
        let index = entry.position.index;
        let decode_result = decode_commands(&self.build, entry);
        let commands = commands_to_apply(&self.build, &locked_state.state, entry, decode_result)?;
        let results = apply_commands(commands, should_record_outcomes, |envelope, command| {
            let (result, violated_rule) =
                locked_state.state.apply_or_refuse(index, envelope, command);
            if let Some(rule) = violated_rule {
                tracing::error!(%index, rule, reply = ?result.reply, "a log entry breaks a rule");
                locked_state.last_invariant_violation = Some((index, rule));
            }
            result
        });
        Ok(results)
    }

    /// Applies one entry atomically: readers see none of its effects until all are applied.
    pub(super) fn apply_entry(&self, entry: RaftEntry) -> Result<CommandReplies, FatalError> {
        let entry = entry_from_raft(entry);
        let position = entry.position;
        let index = entry.position.index;
        // Decode before taking the lock, so that other users of the lock do not wait for the
        // decoding.
        let decode_result = decode_commands(&self.build, &entry);
        let has_subscribers = self.shared_state.has_subscribers();
        let mut locked_state = self.shared_state.lock();
        let commands = commands_to_apply(&self.build, &locked_state.state, &entry, decode_result)?;
        if let Payload::Membership(membership) = &entry.payload {
            locked_state.membership = membership.clone();
            locked_state.membership_position = Some(position);
        }
        let state = &mut locked_state.state;
        let apply = AssertUnwindSafe(|| {
            apply_commands(commands, has_subscribers, |envelope, command| {
                state.apply(index, envelope, command)
            })
        });
        // A command that violates an invariant panics. Catch that, and apply the entry again, this
        // time rejecting the offending commands.
        let first_try = catch_unwind(apply);
        let is_reapplied = first_try.is_err();
        let (replies, outcomes) = match first_try {
            Ok(results) => results,
            Err(_) => {
                let recover = AssertUnwindSafe(|| {
                    self.roll_back_and_reapply(&mut locked_state, &entry, has_subscribers)
                });
                catch_unwind(recover).map_err(|_| FatalError::UnrecoverableEntry { index })??
            }
        };
        // Check before publishing: if the entry raised the feature level beyond this program's,
        // this program may have applied the entry incompletely.
        check_feature_level(&self.build, &locked_state.state)?;
        locked_state.last_applied = Some(position);
        if is_reapplied {
            locked_state.record_reapplied();
        } else {
            locked_state.record_applied(entry);
        }
        self.shared_state
            .observe_applied_time(locked_state.state.now_ms(), self.snapshots.env().monotonic_ms());
        self.shared_state.publish_or_defer_entry(
            &mut locked_state,
            AppliedEntry { index, commands: outcomes, states: None },
        );
        Ok(replies)
    }

    async fn install_received_snapshot(&self, snapshot: Snapshot) -> Result<(), FatalError> {
        let meta = snapshot.meta().clone();
        let snapshot_clone = snapshot.clone();
        // A large state takes seconds to decode.
        let build = self.build;
        let state =
            run_blocking(&**self.snapshots.env(), move || load_snapshot(&snapshot_clone, &build))
                .await?;
        let store_result = make_current(&self.snapshots, &self.current_snapshot, snapshot).await;
        store_result.map_err(FatalError::Storage)?;
        self.shared_state.observe_applied_time(state.now_ms(), self.snapshots.env().monotonic_ms());
        self.shared_state.install_snapshot(state, meta);
        Ok(())
    }
}

/// Makes `snapshot` the current one, on disk and in memory, unless a newer one has arrived from the
/// leader.
async fn make_current(
    snapshots: &SnapshotStore,
    current_snapshot: &Mutex<Option<Snapshot>>,
    snapshot: Snapshot,
) -> Result<(), StorageError> {
    let snapshots_clone = snapshots.clone();
    let snapshot_clone = snapshot.clone();
    run_blocking(&**snapshots.env(), move || snapshots_clone.commit(&snapshot_clone)).await?;
    let mut current_snapshot = current_snapshot.lock();
    let is_not_newer = |existing: &Snapshot| {
        existing.meta().last_included.index <= snapshot.meta().last_included.index
    };
    if current_snapshot.as_ref().is_none_or(is_not_newer) {
        *current_snapshot = Some(snapshot);
    }
    Ok(())
}

/// Converts a snapshot into openraft's type.
pub(super) fn snapshot_to_raft(snapshot: Snapshot) -> SnapshotOf<Config, Snapshot> {
    let meta = snapshot.meta();
    let meta = SnapshotMetaOf::<Config> {
        last_log_id: (meta.last_included > LOG_START).then(|| position_to_raft(meta.last_included)),
        last_membership: stored_membership_to_raft(&meta.membership, meta.membership_position),
    };
    SnapshotOf::<Config, Snapshot> { meta, snapshot }
}

impl RaftStateMachine<Config> for StateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<Config>>, StoredMembershipOf<Config>), io::Error> {
        let locked_state = self.shared_state.lock();
        let membership =
            stored_membership_to_raft(&locked_state.membership, locked_state.membership_position);
        Ok((locked_state.last_applied.map(position_to_raft), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Config>, io::Error>> + Unpin + OptionalSend,
    {
        // `apply_entry` usually publishes its entry to readers and subscribers, but may defer that
        // so as to publish several entries together. Publish any deferred entries before replying,
        // yielding or returning.
        let mut applied_count = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            let replies = self
                .apply_entry(entry)
                .map_err(|error| record_fatal_error(&self.fatal_error, error))?;
            if let Some(responder) = responder {
                self.shared_state.publish_deferred_entries(&mut self.shared_state.lock());
                responder.send(replies);
            }
            applied_count += 1;
            if applied_count % ENTRIES_PER_YIELD == 0 {
                self.shared_state.publish_deferred_entries(&mut self.shared_state.lock());
                tokio::task::yield_now().await;
            }
        }
        self.shared_state.publish_deferred_entries(&mut self.shared_state.lock());
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let locked_state = self.shared_state.lock();
        let meta = SnapshotMeta {
            last_included: locked_state.last_applied.unwrap_or(LOG_START),
            membership: locked_state.membership.clone(),
            membership_position: locked_state.membership_position,
        };
        SnapshotBuilder {
            state: locked_state.state.clone(),
            pending_compaction: self
                .shared_state
                .compaction_delay
                .request_compaction(meta.last_included.index),
            meta,
            snapshots: self.snapshots.clone(),
            current_snapshot: Arc::clone(&self.current_snapshot),
            fatal_error: self.fatal_error.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMetaOf<Config>,
        snapshot: Snapshot,
    ) -> Result<(), io::Error> {
        self.install_received_snapshot(snapshot)
            .await
            .map_err(|error| record_fatal_error(&self.fatal_error, error))
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<Config, Snapshot>>, io::Error> {
        let current_snapshot = self.current_snapshot.lock();
        Ok(current_snapshot.clone().map(snapshot_to_raft))
    }
}

impl RaftSnapshotBuilder<Config> for SnapshotBuilder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Config, Snapshot>, io::Error> {
        let meta = self.meta.clone();
        // Move the state into the closure, so that its memory is freed before this function waits
        // until the log may be compacted.
        let state = std::mem::take(&mut self.state);
        let snapshots = self.snapshots.clone();
        let write_snapshot = move || {
            let mut writer = snapshots.create(meta)?;
            match minicbor::encode(&state, &mut writer) {
                Ok(()) => writer.finish(),
                Err(error) => Err(error.into_write().expect("encoding fails only on write errors")),
            }
        };
        let write_result = run_blocking(&**self.snapshots.env(), write_snapshot).await;
        if write_result.is_ok() && !self.pending_compaction.wait_until_allowed().await {
            return Err(io::Error::other("the coordinator has stopped"));
        }
        let store_result = match write_result {
            Ok(snapshot) => make_current(&self.snapshots, &self.current_snapshot, snapshot.clone())
                .await
                .map(|()| snapshot),
            Err(error) => Err(error),
        };
        let current_snapshot = self.current_snapshot.lock().clone();
        let result = match (store_result, current_snapshot) {
            // A full disk is not fatal: the previous snapshot and the log after it are intact.
            (Err(error), Some(previous_snapshot)) if error.is_disk_full() => {
                tracing::warn!(%error, "cannot write a snapshot: the disk is full");
                Ok(previous_snapshot)
            }
            (store_result, _) => store_result,
        };
        // openraft purges the log up to the returned snapshot. That is safe even if a newer
        // snapshot has become the current one.
        result
            .map(snapshot_to_raft)
            .map_err(|error| record_fatal_error(&self.fatal_error, FatalError::Storage(error)))
    }
}
