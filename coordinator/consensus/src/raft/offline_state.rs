//! Rebuilds the state of a stopped member from its snapshot and its log.

use super::applied::SharedState;
use super::fatal_error::{FatalError, FatalErrorSlot};
use super::state_machine::{StateMachine, load_snapshot};
use super::types::entry_to_raft;
use crate::env::run_blocking;
use crate::limits::ENTRIES_READ_BYTES_MAX;
use crate::storage::{Log, MembershipConfig, Position, SnapshotStore};
use crate::version::BuildInfo;
use std::sync::Arc;
use yard_common::id::LogIndex;
use yard_core::state::State;

/// The state of a stopped member, with its position in the log.
pub struct OfflineState {
    /// The state after the last entry.
    pub state: State,
    /// The last entry. `None` if there is neither a snapshot nor an entry.
    pub last_applied: Option<Position>,
    /// The membership as of that entry.
    pub membership: MembershipConfig,
}

/// Loads the last snapshot, and applies all later log entries to it. The files do not record which
/// of the last entries were committed, so all are applied: that way, no acknowledged write is lost.
/// `build` describes this program's version.
///
/// # Errors
/// If the snapshot or an entry cannot be read or applied.
pub async fn load_offline_state(
    log: &Log,
    snapshots: SnapshotStore,
    build: BuildInfo,
) -> Result<OfflineState, FatalError> {
    let shared_state = SharedState::new();
    let latest_snapshot = snapshots.latest_at_open().cloned();
    if let Some(snapshot) = latest_snapshot {
        let meta = snapshot.meta().clone();
        let state =
            run_blocking(&**snapshots.env(), move || load_snapshot(&snapshot, &build)).await?;
        shared_state.install_snapshot(state, meta);
    }
    // Applying entries does not use the state machine's current snapshot, so it stays `None`.
    let current_snapshot = Arc::default();
    let fatal_error = FatalErrorSlot::new();
    let state_machine = StateMachine {
        shared_state: shared_state.clone(),
        snapshots,
        current_snapshot,
        build,
        fatal_error,
    };
    let (_, last_position) = log.purged_and_last_positions();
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
    let locked_state = shared_state.lock();
    Ok(OfflineState {
        state: locked_state.state.clone(),
        last_applied: locked_state.last_applied,
        membership: locked_state.membership.clone(),
    })
}
