//! Streams a backup to an administrator.
//!
//! Any coordinator can write a backup, from a state that includes every acknowledged change.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::backup::{self, BackupScope, EncryptedSealingKeys, Losses, PreparedBackup};
use crate::limits::{BACKUP_BUFFERED_CHUNKS_MAX, BACKUP_ERROR_BYTES_MAX, CONCURRENT_BACKUPS_MAX};
use crate::secrets;
use crate::sessions::ResponseStream;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::{Code, Status};
use yard_common::ErrorCode;
use yard_common::id::LogIndex;
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::passphrase::KdfParams;
use yard_runtime::seal::SealingKey;

type PieceSender = mpsc::Sender<Result<v1::BackupPiece, Status>>;

impl Api {
    /// Streams a backup that includes job code and the copies of outputs and logs, unless the
    /// request omits them.
    pub(crate) async fn save_backup(
        &self,
        caller: &ApiCaller,
        request: v1::SaveBackupRequest,
    ) -> Result<ResponseStream<v1::BackupPiece>, Refusal> {
        let scope = BackupScope {
            includes_code: !request.omit_code,
            includes_copies: !request.omit_copies,
            allows_incomplete: request.allow_incomplete,
            ..BackupScope::default()
        };
        let kdf_params = request.seal_recipe;
        self.stream_backup(caller, scope, request.seal_keys_with, kdf_params).await
    }

    /// Starts a backup in the background, and returns the stream of its pieces. With
    /// `wrapping_key`, the backup includes the cluster's sealing keys, encrypted with that key.
    /// `kdf_params` holds the parameters with which the client derived `wrapping_key` from a
    /// passphrase.
    async fn stream_backup(
        &self,
        caller: &ApiCaller,
        mut scope: BackupScope,
        wrapping_key: Option<v1::Secret>,
        kdf_params: String,
    ) -> Result<ResponseStream<v1::BackupPiece>, Refusal> {
        // Every backup contains the keys of the certificate authority, so fail early if this
        // coordinator lacks them.
        self.authority()?;
        let permit = Arc::clone(&self.backup_permits).try_acquire_owned().map_err(|_| {
            let message = format!(
                "this coordinator is already writing a backup (limit: {CONCURRENT_BACKUPS_MAX}); \
                 try again later"
            );
            Refusal::unavailable(message)
        })?;
        // Wait until the local state includes every acknowledged change.
        let no_additional_min_index = LogIndex(0);
        self.fresh_state(no_additional_min_index).await?;
        let (index, state) = self.raft.state();
        let mut encrypted_sealing_keys = None;
        if let Some(wrapping_key) = &wrapping_key {
            let (keys, key_ids) = self.wrap_sealing_keys(&state, wrapping_key, &kdf_params).await?;
            encrypted_sealing_keys = Some(keys);
            scope.key_ids = Some(key_ids);
        }
        tracing::info!(user = %caller.user()?, %index, "sending a cluster backup");
        let (piece_tx, mut piece_rx) = mpsc::channel(BACKUP_BUFFERED_CHUNKS_MAX);
        let api = self.clone();
        let prepared = PreparedBackup {
            index,
            state,
            scope,
            encrypted_sealing_keys,
            public_key: None,
            permit: Some(permit),
        };
        // Write in a separate Tokio task. Otherwise a slow client would stall the fetches from
        // other coordinators until they time out.
        tokio::spawn(async move {
            tokio::select! {
                () = piece_tx.closed() => {}
                result = api.write_backup(prepared, piece_tx.clone()) => {
                    if let Err(refusal) = result {
                        tracing::warn!(error = refusal.message(), "cannot write a backup");
                        let _ = piece_tx.send(Err(refusal.into())).await;
                    }
                }
            }
        });
        let pieces = stream::poll_fn(move |context| piece_rx.poll_recv(context));
        let stop = self.stop.clone();
        let shutdown = async move { stop.cancelled().await };
        let pieces = pieces.take_until(Box::pin(shutdown));
        Ok(self.while_authorized(caller, /* job */ None, Box::pin(pieces)))
    }

    async fn write_backup(
        &self,
        prepared: PreparedBackup,
        piece_tx: PieceSender,
    ) -> Result<(), Refusal> {
        let send_piece = move |piece| piece_tx.blocking_send(Ok(piece)).is_ok();
        let outcome = backup::write_backup(self, prepared, send_piece).await;
        let outcome =
            outcome.map_err(|error| Refusal::unavailable(format!("the backup failed: {error}")))?;
        outcome.map(drop).map_err(|losses| incomplete_backup_error(&losses))
    }

    /// Encrypts the cluster's sealing keys with `wrapping_key`, which only the client can derive
    /// again. Also returns the ids of the encrypted keys.
    async fn wrap_sealing_keys(
        &self,
        state: &State,
        wrapping_key: &v1::Secret,
        kdf_params: &str,
    ) -> Result<(EncryptedSealingKeys, BTreeSet<u64>), Refusal> {
        let invalid_key = || {
            Refusal::invalid(
                "seal_keys_with",
                "expected a sealing key and its derivation parameters",
            )
        };
        let wrapping_key = SealingKey::from_text(&wrapping_key.text).map_err(|_| invalid_key())?;
        kdf_params.parse::<KdfParams>().map_err(|_| invalid_key())?;
        // If a key cannot be fetched, the backup lists its secrets as missing.
        let keys = secrets::export_keys(self, state).await;
        let keys = keys.unwrap_or_else(|_| self.sealing_keys.to_text());
        Ok((
            EncryptedSealingKeys::encrypt(&wrapping_key, kdf_params, self.cluster, &keys),
            backup::sealing_key_ids(&keys),
        ))
    }
}

/// The error for an incomplete backup. It lists as much of the missing data as fits in a gRPC
/// status.
fn incomplete_backup_error(losses: &Losses) -> Refusal {
    let mut loss_list: String = losses.iter().map(|loss| format!("\n  {loss}")).collect();
    if loss_list.len() > BACKUP_ERROR_BYTES_MAX {
        loss_list.truncate(loss_list.floor_char_boundary(BACKUP_ERROR_BYTES_MAX));
        loss_list.push_str("... (and more)");
    }
    let message = format!("the backup would be incomplete. These are missing:{loss_list}");
    Refusal::new(Code::DataLoss, ErrorCode::IncompleteBackup, message)
}
