//! Initializes a coordinator's storage when a backup is restored: it starts from the backup's
//! state, not from an empty log.

use super::StorageError;
use super::open::Store;
use super::record::{
    Entry, MembershipConfig, Payload, Position, SnapshotMeta, StorageIdentity, Vote,
};
use crate::env::{Env, run_blocking};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::oneshot;
use yard_common::id::{LeaderId, LogIndex};

/// Initializes an empty directory with a snapshot of `state`, followed by a log entry that sets the
/// membership to `members`. `last_included` is the last entry that the state includes.
///
/// # Errors
/// File system errors, or if the directory already holds data that conflicts with the new log.
pub async fn initialize_from_state(
    env: &Arc<dyn Env>,
    path: &Path,
    identity: StorageIdentity,
    (last_included, state): (Position, Vec<u8>),
    members: MembershipConfig,
) -> Result<(), StorageError> {
    let Store { log, snapshots, writer_exit, lock_guard, .. } =
        Store::open(env, path, identity).await?;
    let meta = SnapshotMeta {
        last_included,
        membership: members.clone(),
        membership_position: Some(last_included),
    };
    let snapshot_write = run_blocking(&**env, move || {
        let mut writer = snapshots.create(meta)?;
        writer.write(&state)?;
        let snapshot = writer.finish()?;
        snapshots.commit(&snapshot)
    });
    snapshot_write.await?;
    // The new log starts in the term after that of the snapshot. Save a vote for the new term,
    // because the term of a Raft member's vote must never be lower than the term of its snapshot.
    let leader = LeaderId { term: last_included.leader.term + 1, member: identity.member };
    log.save_vote(Vote { leader, is_committed: false }).await?;
    log.purge(last_included).await?;
    let position = Position { leader, index: LogIndex(last_included.index.0 + 1) };
    let entry = Entry { position, payload: Payload::Membership(members) };
    let (result_tx, result_rx) = oneshot::channel();
    let on_flushed = move |result| {
        // The receiver is awaited below, unless this future is dropped.
        let _ = result_tx.send(result);
    };
    log.append(vec![entry], Box::new(on_flushed)).await?;
    let append_result = result_rx.await.unwrap_or(Err(StorageError::Closed));
    drop(log);
    writer_exit.await;
    drop(lock_guard);
    append_result
}
