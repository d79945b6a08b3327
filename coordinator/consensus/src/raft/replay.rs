//! Applies committed entries again to a private state, for a subscriber that has missed them.

use super::applied::{AppliedEntry, StateTransition, Update};
use super::fatal_error::FatalError;
use super::state_machine::{apply_commands, commands_to_apply, decode_commands, load_snapshot};
use crate::limits::ENTRIES_READ_BYTES_MAX;
use crate::storage::{Entry, LogView, Snapshot};
use crate::version::BuildInfo;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use yard_common::id::LogIndex;
use yard_core::state::State;

/// A cursor in the log, with the state at that position.
pub struct Replay {
    log: LogView,
    current_snapshot: Arc<Mutex<Option<Snapshot>>>,
    build: BuildInfo,
    index: LogIndex,
    state: Arc<State>,
    /// The entries after `index` that were read ahead.
    read_ahead_entries: VecDeque<Entry>,
}

impl Replay {
    /// Starts before the first entry.
    pub(super) fn new(
        log: LogView,
        current_snapshot: Arc<Mutex<Option<Snapshot>>>,
        build: BuildInfo,
    ) -> Replay {
        let read_ahead_entries = VecDeque::new();
        Replay {
            log,
            current_snapshot,
            build,
            index: LogIndex(0),
            state: Arc::default(),
            read_ahead_entries,
        }
    }

    /// The index of the last entry that the replay has applied.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// The state at that index.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Moves the cursor to `index`. The caller supplies the state at that index.
    pub fn seek(&mut self, index: LogIndex, state: Arc<State>) {
        self.index = index;
        self.state = state;
        self.read_ahead_entries.clear();
    }

    /// Applies the next entry, or loads the snapshot that has replaced it. Blocks.
    ///
    /// No entry after `applied_index` is read. That index must be after the cursor, and name an
    /// entry that this member has applied.
    ///
    /// # Errors
    /// If the log or the snapshot cannot be read.
    pub fn advance(&mut self, applied_index: LogIndex) -> Result<Update, FatalError> {
        if self.read_ahead_entries.is_empty() {
            let next_index = LogIndex(self.index.0 + 1);
            let read_result =
                self.log.read(next_index, LogIndex(applied_index.0 + 1), ENTRIES_READ_BYTES_MAX);
            // The snapshot is checked after the read, because a new one may purge the log at any
            // time. If the snapshot covers the next entry, the entries just read are discarded: a
            // snapshot from the leader may have replaced local entries that were never committed.
            let snapshot = self.current_snapshot.lock().clone();
            if let Some(snapshot) =
                snapshot.filter(|snapshot| snapshot.meta().last_included.index >= next_index)
            {
                let state = load_snapshot(&snapshot, &self.build)?;
                self.seek(snapshot.meta().last_included.index, Arc::new(state));
                return Ok(Update::SnapshotInstalled(self.index));
            }
            self.read_ahead_entries = read_result.map_err(FatalError::Storage)?.into();
        }
        let entry = self
            .read_ahead_entries
            .front()
            .expect("an applied entry is in the log or its snapshot");
        let index = entry.position.index;
        assert_eq!(index.0, self.index.0 + 1, "the log must continue after its snapshot");
        let decode_result = decode_commands(&self.build, entry);
        let commands = commands_to_apply(&self.build, &self.state, entry, decode_result)?;
        let mut state = State::clone(&self.state);
        let should_record_outcomes = true;
        let (_replies, outcomes) =
            apply_commands(commands, should_record_outcomes, |envelope, command| {
                let (result, _violation_message) = state.apply_or_refuse(index, envelope, command);
                result
            });
        self.read_ahead_entries.pop_front();
        self.index = index;
        let state_before = std::mem::replace(&mut self.state, Arc::new(state));
        let transition = StateTransition { before: state_before, after: Arc::clone(&self.state) };
        Ok(Update::Entry(Arc::new(AppliedEntry {
            index,
            commands: outcomes,
            states: Some(transition),
        })))
    }
}
