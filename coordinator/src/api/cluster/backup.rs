//! Streams a backup to an administrator.
//!
//! Any coordinator writes it, from a state that has every acknowledged change. A blocking thread
//! encodes and hashes it, a few pieces ahead of the client, and a task fetches the stored files.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::backup::{self, Backup, BackupHead, Losses, Scope, SealedKeys};
use crate::env::run_blocking;
use crate::limits::{BACKUP_ERROR_BYTES_MAX, BACKUP_PIECES_MAX, BACKUPS_MAX, SNAPSHOT_CHUNK_BYTES};
use crate::secrets;
use crate::sessions::Answers;
use crate::storage::Position;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tonic::{Code, Status};
use yard_common::ErrorCode;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_coordinator_files::backup::{Fetched, Key, Unread};
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::passphrase::Recipe;
use yard_runtime::seal::SealingKey;

type Pieces = mpsc::Sender<Result<v1::BackupPiece, Status>>;

/// A backup that was admitted.
struct Admitted {
    head: BackupHead,
    sealed: Option<SealedKeys>,
    state: Arc<State>,
    scope: Scope,
    /// Held until the thread exits, which can be long after the client has left.
    turn: OwnedSemaphorePermit,
}

impl Api {
    /// Streams a backup in a format that the clients of earlier versions can verify.
    pub(crate) async fn save_snapshot(
        &self,
        who: &ApiCaller,
        request: v1::SaveSnapshotRequest,
    ) -> Result<Answers<v1::SnapshotPiece>, Refusal> {
        // Such a client cannot print a warning.
        tracing::warn!(
            "saving a backup without outputs, logs and attempt history: upgrade the client"
        );
        let scope = Scope { is_legacy: true, code: request.with_code, ..Scope::default() };
        let pieces = self.stream_backup(who, scope, request.seal_keys_with, request.seal_recipe);
        let data = |piece: v1::BackupPiece| v1::SnapshotPiece { data: piece.data };
        Ok(Box::pin(pieces.await?.map(move |piece| piece.map(data))))
    }

    pub(crate) async fn save_backup(
        &self,
        who: &ApiCaller,
        request: v1::SaveBackupRequest,
    ) -> Result<Answers<v1::BackupPiece>, Refusal> {
        let scope = Scope {
            code: !request.omit_code,
            copies: !request.omit_copies,
            allows_incomplete: request.allow_incomplete,
            ..Scope::default()
        };
        self.stream_backup(who, scope, request.seal_keys_with, request.seal_recipe).await
    }

    async fn stream_backup(
        &self,
        who: &ApiCaller,
        mut scope: Scope,
        seal_with: Option<v1::Secret>,
        recipe: String,
    ) -> Result<Answers<v1::BackupPiece>, Refusal> {
        self.authority()?;
        let turn = Arc::clone(&self.backups).try_acquire_owned().map_err(|_| {
            let message = format!(
                "this coordinator is already writing a backup (limit: {BACKUPS_MAX}); try \
                 again later"
            );
            Refusal::unavailable(message)
        })?;
        self.fresh(LogIndex(0)).await?;
        let (index, state) = self.raft.state();
        let mut sealed = None;
        if let Some(with) = &seal_with {
            let (keys, ids) = self.sealed_keys(&state, with, &recipe).await?;
            (sealed, scope.key_ids) = (Some(keys), Some(ids));
        }
        let head = self.backup_head(index, &state);
        let head = BackupHead { has_secret_keys: sealed.is_some(), ..head };
        tracing::info!(user = %who.user()?, %index, "sending a cluster backup");
        let (pieces, mut queue) = mpsc::channel(BACKUP_PIECES_MAX);
        let api = self.clone();
        let admitted = Admitted { head, sealed, state, scope, turn };
        // A task of its own, so that a slow client cannot make a call to a peer time out.
        tokio::spawn(async move {
            tokio::select! {
                () = pieces.closed() => {}
                written = api.write_backup(admitted, pieces.clone()) => {
                    if let Err(refusal) = written {
                        tracing::warn!(error = refusal.message(), "cannot write a backup");
                        let _ = pieces.send(Err(refusal.into())).await;
                    }
                }
            }
        });
        let pieces = stream::poll_fn(move |context| queue.poll_recv(context));
        let stop = self.stop.clone();
        let ends = async move { stop.cancelled().await };
        Ok(self.while_admitted(who, None, Box::pin(pieces.take_until(Box::pin(ends)))))
    }

    async fn write_backup(&self, admitted: Admitted, pieces: Pieces) -> Result<(), Refusal> {
        let Admitted { head, sealed, state, scope, turn } = admitted;
        let failed = |error: String| Refusal::unavailable(format!("the backup failed: {error}"));
        let plan = backup::plan(self, &state, &scope).await;
        let mut plan = plan.map_err(|error| failed(error.to_string()))?;
        let mut down = std::mem::take(&mut plan.unreachable);
        let (requests, mut queue) = mpsc::channel(1);
        let api = self.clone();
        let write = move || {
            let _turn = turn;
            let items_total = (plan.code.len() + plan.copies.len()) as u64;
            let done = Cell::new(0);
            let mut sink = |bytes: Vec<u8>| -> io::Result<()> {
                let mut bytes = Bytes::from(bytes);
                while !bytes.is_empty() {
                    let data = bytes.split_to(bytes.len().min(SNAPSHOT_CHUNK_BYTES));
                    let piece = v1::BackupPiece { data, items_done: done.get(), items_total };
                    pieces.blocking_send(Ok(piece)).map_err(|_| io::ErrorKind::BrokenPipe)?;
                }
                Ok(())
            };
            let mut fetch = |key: &Key, from: MemberId, offset: u64| {
                let (reply, answer) = oneshot::channel::<Result<Fetched, Unread>>();
                let sent = requests.blocking_send((key.clone(), from, offset, reply));
                sent.ok().and_then(|()| answer.blocking_recv().ok()).ok_or(Unread::Cancelled)?
            };
            let authority = api.authority.as_ref().ok_or(io::ErrorKind::NotFound)?;
            let head = &head;
            let sealed = sealed.as_ref();
            let state = &state;
            let backup = Backup { head, authority, sealed, state, plan };
            backup.write(&mut fetch, &mut sink, &|| done.set(done.get() + 1))
        };
        let serve = async {
            while let Some((key, from, offset, reply)) = queue.recv().await {
                let _ = reply.send(backup::fetch(self, &key, from, offset, &mut down).await);
            }
        };
        let (written, ()) = tokio::join!(run_blocking::<_, io::Error>(&*self.env, write), serve);
        let written = written.map_err(|error| failed(error.to_string()))?;
        written.map_err(|missing| incomplete(&missing, scope.is_legacy))
    }

    /// The keys of secrets under a key that only the client can derive again, and their ids.
    async fn sealed_keys(
        &self,
        state: &State,
        with: &v1::Secret,
        recipe: &str,
    ) -> Result<(SealedKeys, BTreeSet<u64>), Refusal> {
        let bad = || {
            Refusal::invalid(
                "seal_keys_with",
                "expected a sealing key and its derivation parameters",
            )
        };
        let with = SealingKey::from_text(&with.text).map_err(|_| bad())?;
        recipe.parse::<Recipe>().map_err(|_| bad())?;
        let keys = secrets::all_keys(self, state).await?;
        let ids = keys.lines().filter_map(|line| Some(SealingKey::from_text(line).ok()?.id()));
        Ok((SealedKeys::seal(&with, recipe, self.cluster, &keys), ids.collect()))
    }

    fn backup_head(&self, index: LogIndex, state: &State) -> BackupHead {
        let none = LeaderId { term: 0, member: MemberId(0) };
        let last = Position { leader: state.leader.unwrap_or(none), index };
        let peers = self.raft.peers().into_iter().map(|(id, peer)| (id, peer.address)).collect();
        BackupHead::of(self.cluster, state, last, self.env.wall_ms(), self.build.version, peers)
    }
}

/// Names the missing data, as far as a gRPC status has space for it.
fn incomplete(missing: &Losses, is_legacy: bool) -> Refusal {
    let mut list: String = missing.iter().map(|loss| format!("\n  {loss}")).collect();
    if list.len() > BACKUP_ERROR_BYTES_MAX {
        list.truncate(list.floor_char_boundary(BACKUP_ERROR_BYTES_MAX));
        list.push_str("... (and more)");
    }
    if is_legacy {
        list.push_str("\npass --no-code, or upgrade this client and pass --allow-incomplete");
    }
    let message = format!("the backup would be incomplete. These are missing:{list}");
    Refusal::new(Code::DataLoss, ErrorCode::IncompleteBackup, message)
}
