//! Rebuilds the state of a stopped member from its snapshot and its log.

use super::applied::Shared;
use super::fault::{FatalError, Fault};
use super::state_machine::{StateMachine, load};
use super::types::entry_to_raft;
use crate::env::run_blocking;
use crate::limits::ENTRIES_READ_BYTES_MAX;
use crate::storage::{Log, Members, Position, Snapshots};
use crate::version::Build;
use std::sync::Arc;
use yard_common::id::LogIndex;
use yard_core::state::State;

/// The state of a stopped member, with its position in the log.
pub struct Held {
    /// The state after the last entry.
    pub state: State,
    /// The last entry. `None` if there is neither a snapshot nor an entry.
    pub last: Option<Position>,
    /// The membership as of that entry.
    pub members: Members,
}

/// Loads the last snapshot and applies the whole log to it. The files do not record which of the
/// last entries were committed. All are applied, because they include every acknowledged write.
///
/// # Errors
/// If the snapshot or an entry cannot be read or applied.
pub async fn held(log: &Log, snapshots: Snapshots, build: Build) -> Result<Held, FatalError> {
    let shared_state = Shared::new();
    let latest_snapshot = snapshots.found().cloned();
    if let Some(snapshot) = latest_snapshot {
        let meta = snapshot.meta().clone();
        let state = run_blocking(&**snapshots.env(), move || load(&snapshot, &build)).await?;
        shared_state.install(state, meta);
    }
    let current_snapshot = Arc::default();
    let fatal_error = Fault::new();
    let state_machine = StateMachine {
        shared: shared_state.clone(),
        snapshots,
        current: current_snapshot,
        build,
        fault: fatal_error,
    };
    let (_, last_position) = log.ends();
    let end_index = last_position.map_or(0, |position| position.index.0 + 1);
    loop {
        let (applied_index, _) = shared_state.state();
        let next_index = LogIndex(applied_index.0 + 1);
        let read_result = log.read(next_index, LogIndex(end_index), ENTRIES_READ_BYTES_MAX).await;
        let entries = read_result.map_err(FatalError::Storage)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            state_machine.apply_entry(entry_to_raft(entry))?;
        }
    }
    let inner = shared_state.lock();
    Ok(Held { state: inner.state.clone(), last: inner.last, members: inner.members.clone() })
}
