//! Makes one scheduled backup at a destination, and thins the earlier ones there.
//!
//! **Invariants.** Only ciphertext leaves the coordinator. An earlier backup is deleted only after
//! a new one is stored. Data that is damaged or too large is left out and reported, so that it does
//! not stop the backups of everything else.

use super::destination::Destination;
use super::stream::{PreparedBackup, sealing_key_ids, write_backup};
use super::{BackupScope, EncryptedSealingKeys, Losses, PublicKey, StoredBackup, obsolete_backups};
use crate::limits::BACKUP_BUFFERED_CHUNKS_MAX;
use crate::member::LocalCoordinator;
use crate::secrets;
use std::sync::Arc;
use tokio::sync::mpsc;
use yard_present::text;
use yard_proto::v1;

/// A backup that was stored.
pub(super) struct Outcome {
    pub(super) backup: v1::LastBackup,
    /// What the backup lacks, and what else has failed.
    pub(super) problems: Vec<String>,
}

enum StoreError {
    TooLarge,
    Other(String),
}

/// The properties of one try.
#[derive(Clone, Copy)]
struct Request<'a> {
    public_key: &'a PublicKey,
    bytes_max: u64,
    includes_copies: bool,
}

pub(super) async fn back_up(
    coordinator: &Arc<LocalCoordinator>,
    destination: Destination<'_>,
    public_key: &PublicKey,
) -> Result<Outcome, String> {
    let mut contents = destination.list(coordinator).await?;
    let bytes_max = contents.next_backup_bytes_max;
    let space = text::bytes(bytes_max);
    let request = Request { public_key, bytes_max, includes_copies: true };
    let mut problems = Vec::new();
    let mut result = store(coordinator, destination, request).await;
    if matches!(result, Err(StoreError::TooLarge)) {
        problems.push(format!(
            "the last backup lacks the copies of outputs, checkpoints and logs, because they \
             exceed the {space} that it may take"
        ));
        let request = Request { includes_copies: false, ..request };
        result = store(coordinator, destination, request).await;
    }
    let (backup, missing) = result.map_err(|error| match error {
        StoreError::TooLarge => format!("the backup exceeds the {space} that it may take"),
        StoreError::Other(cause) => cause,
    })?;
    problems.extend(missing.iter().map(|loss| format!("the last backup lacks {loss}")));
    contents.backups.push(backup);
    let now_wall_ms = coordinator.env.wall_ms();
    let total_bytes_max = contents.total_bytes_max;
    for obsolete in
        obsolete_backups(&contents.backups, coordinator.incarnation, total_bytes_max, now_wall_ms)
    {
        if let Err(error) = destination.delete(coordinator, &obsolete).await {
            problems.push(format!("cannot delete an old backup: {error}"));
            break;
        }
    }
    Ok(Outcome { backup: destination.describe(coordinator, &backup), problems })
}

/// Returns the backup, and the data that is missing from it.
async fn store(
    coordinator: &Arc<LocalCoordinator>,
    destination: Destination<'_>,
    request: Request<'_>,
) -> Result<(StoredBackup, Losses), StoreError> {
    let made_wall_ms = coordinator.env.wall_ms() / 1_000 * 1_000;
    let prepared = prepare(coordinator, request, made_wall_ms).await.map_err(StoreError::Other)?;
    let incarnation = Some(coordinator.incarnation);
    let mut backup = StoredBackup { made_wall_ms, size_bytes: 0, incarnation };
    let mut upload = destination.upload(coordinator, &backup).await.map_err(StoreError::Other)?;
    let (piece_tx, mut piece_rx) = mpsc::channel(BACKUP_BUFFERED_CHUNKS_MAX);
    let write = async {
        let send_piece = move |piece: v1::BackupPiece| piece_tx.blocking_send(piece.data).is_ok();
        let outcome = write_backup(coordinator, prepared, send_piece).await;
        let (Ok(missing) | Err(missing)) =
            outcome.map_err(|error| StoreError::Other(error.to_string()))?;
        Ok(missing)
    };
    let forward = async {
        while let Some(data) = piece_rx.recv().await {
            backup.size_bytes += data.len() as u64;
            if backup.size_bytes > request.bytes_max {
                return Err(StoreError::TooLarge);
            }
            upload.write(data).await.map_err(StoreError::Other)?;
        }
        Ok(())
    };
    let result = match futures_util::future::try_join(write, forward).await {
        Ok((missing, ())) => upload.finish().await.map(|()| missing).map_err(StoreError::Other),
        Err(error) => Err(error),
    };
    if result.is_err() {
        upload.abort().await;
    }
    result.map(|missing| (backup, missing))
}

async fn prepare(
    coordinator: &LocalCoordinator,
    request: Request<'_>,
    made_wall_ms: u64,
) -> Result<PreparedBackup, String> {
    // Wait until the local state includes every acknowledged change.
    let read_index = coordinator.read_index.fetch().await.map_err(|error| error.to_string())?;
    if !coordinator.wait_until_applied(read_index).await {
        return Err("the coordinator is stopping".into());
    }
    let (index, state) = coordinator.raft.state();
    // If a key cannot be fetched, the backup lists its secrets as missing.
    let keys_text = secrets::export_keys(coordinator, &state).await;
    let keys_text = keys_text.unwrap_or_else(|_| coordinator.sealing_keys.to_text());
    let scope = BackupScope {
        includes_code: true,
        includes_copies: request.includes_copies,
        allows_incomplete: true,
        key_ids: Some(sealing_key_ids(&keys_text)),
        scheduled_wall_ms: Some(made_wall_ms),
    };
    Ok(PreparedBackup {
        index,
        state,
        scope,
        encrypted_sealing_keys: Some(EncryptedSealingKeys::without_passphrase(&keys_text)),
        public_key: Some(request.public_key.clone()),
        // The schedule must not cause the refusal of a backup that an administrator requests.
        permit: None,
    })
}
