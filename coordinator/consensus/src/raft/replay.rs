//! Applies committed entries again on a private state, for a subscriber that has missed them.

use super::applied::{AppliedEntry, Transition, Update};
use super::fault::FatalError;
use super::state_machine::{apply_all, commands_of, load, read_commands};
use crate::limits::ENTRIES_READ_BYTES_MAX;
use crate::storage::{Entry, Gauge, Snapshot};
use crate::version::Build;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use yard_common::id::LogIndex;
use yard_core::state::State;

/// A position in the log, with the state at that position.
pub struct Replay {
    log: Gauge,
    snapshot: Arc<Mutex<Option<Snapshot>>>,
    build: Build,
    index: LogIndex,
    state: Arc<State>,
    /// The entries after `index` that were read ahead.
    entries: VecDeque<Entry>,
}

impl Replay {
    /// Starts before the first entry.
    pub(super) fn new(log: Gauge, snapshot: Arc<Mutex<Option<Snapshot>>>, build: Build) -> Replay {
        let entries = VecDeque::new();
        Replay { log, snapshot, build, index: LogIndex(0), state: Arc::default(), entries }
    }

    /// The last entry that its state includes.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// The state at its position.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Moves to an entry whose resulting state is known.
    pub fn seek(&mut self, index: LogIndex, state: Arc<State>) {
        self.index = index;
        self.state = state;
        self.entries.clear();
    }

    /// Applies the next entry, or loads the snapshot that has replaced it. Blocks. `applied` is a
    /// later entry that this coordinator has applied.
    ///
    /// # Errors
    /// If the log or the snapshot cannot be read.
    pub fn advance(&mut self, applied: LogIndex) -> Result<Update, FatalError> {
        if self.entries.is_empty() {
            let next = LogIndex(self.index.0 + 1);
            let entries = self.log.read(next, LogIndex(applied.0 + 1), ENTRIES_READ_BYTES_MAX);
            // Checked after the read, because a new snapshot may purge the log at any time. Entries
            // that a leader's snapshot has replaced may never have been committed.
            let snapshot = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if let Some(snapshot) = snapshot.filter(|found| found.meta().last.index >= next) {
                let state = load(&snapshot, &self.build)?;
                self.seek(snapshot.meta().last.index, Arc::new(state));
                return Ok(Update::Replaced(self.index));
            }
            self.entries = entries.map_err(FatalError::Storage)?.into();
        }
        let entry = self.entries.front().expect("an applied entry is in the log or its snapshot");
        let index = entry.position.index;
        assert_eq!(index.0, self.index.0 + 1, "the log must continue after its snapshot");
        let read = read_commands(&self.build, entry);
        let commands = commands_of(&self.build, &self.state, entry, read)?;
        let mut state = State::clone(&self.state);
        let (_, outcomes) = apply_all(commands, true, |envelope, command| {
            state.apply_or_refuse(index, envelope, command).0
        });
        self.entries.pop_front();
        self.index = index;
        let before = std::mem::replace(&mut self.state, Arc::new(state));
        let states = Some(Transition { before, after: Arc::clone(&self.state) });
        Ok(Update::Entry(Arc::new(AppliedEntry { index, outcomes, states })))
    }
}
