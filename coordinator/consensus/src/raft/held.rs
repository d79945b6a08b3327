//! The state of a member that does not run.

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

/// A state and what it stands for.
pub struct Held {
    /// The state after the last entry.
    pub state: State,
    /// The last entry; none: there is nothing.
    pub last: Option<Position>,
    /// The members there.
    pub members: Members,
}

/// The last snapshot with the whole log applied to it. Nothing here tells which of the last entries
/// a majority had: all of them count, since whatever was answered is among them.
///
/// # Errors
/// If the snapshot or an entry cannot be read or applied.
pub async fn held(log: &Log, snapshots: Snapshots, build: Build) -> Result<Held, FatalError> {
    let shared = Shared::new();
    let found = snapshots.found().cloned();
    if let Some(snapshot) = found {
        let meta = snapshot.meta().clone();
        let state = run_blocking(&**snapshots.env(), move || load(&snapshot, &build)).await?;
        shared.install(state, meta);
    }
    let current = Arc::default();
    let fault = Fault::new();
    let machine = StateMachine { shared: shared.clone(), snapshots, current, build, fault };
    let end = log.ends().1.map_or(0, |last| last.index.0 + 1);
    loop {
        let next = LogIndex(shared.state().0.0 + 1);
        let read = log.read(next, LogIndex(end), ENTRIES_READ_BYTES_MAX).await;
        let entries = read.map_err(FatalError::Storage)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            machine.apply_entry(entry_to_raft(entry))?;
        }
    }
    let inner = shared.lock();
    Ok(Held { state: inner.state.clone(), last: inner.last, members: inner.members.clone() })
}
