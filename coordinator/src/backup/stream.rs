//! Produces the bytes of a backup. A blocking thread encodes and hashes the backup, while a Tokio
//! task fetches the stored files for that thread.

use super::{
    Backup, BackupHeader, BackupScope, EncryptedSealingKeys, FetchError, FetchedChunk, ItemKey,
    Losses, PublicKey, fetch_chunk, plan_backup,
};
use crate::env::run_blocking;
use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::member::LocalCoordinator;
use crate::storage::Position;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::seal::SealingKey;

/// The inputs of a backup that has passed all checks, and can be written.
pub(crate) struct PreparedBackup {
    /// The last log entry that `state` includes.
    pub(crate) index: LogIndex,
    pub(crate) state: Arc<State>,
    pub(crate) scope: BackupScope,
    pub(crate) encrypted_sealing_keys: Option<EncryptedSealingKeys>,
    /// If set, the whole file is encrypted to this key.
    pub(crate) public_key: Option<PublicKey>,
    /// Limits the concurrent backups of clients. Held until the blocking thread exits, which can be
    /// long after the client has disconnected.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// The ids of the sealing keys in a text that has one per line.
pub(crate) fn sealing_key_ids(keys_text: &str) -> BTreeSet<u64> {
    keys_text.lines().filter_map(|line| Some(SealingKey::from_text(line).ok()?.id())).collect()
}

/// Writes a backup in pieces that are not empty. `send_piece` may block, and returns false to
/// cancel the backup. The inner result is that of [`Backup::write`].
pub(crate) async fn write_backup(
    coordinator: &Arc<LocalCoordinator>,
    prepared: PreparedBackup,
    send_piece: impl FnMut(v1::BackupPiece) -> bool + Send + 'static,
) -> io::Result<Result<Losses, Losses>> {
    let PreparedBackup { index, state, scope, encrypted_sealing_keys, public_key, permit } =
        prepared;
    let has_sealing_keys = encrypted_sealing_keys.is_some();
    let header = BackupHeader { has_sealing_keys, ..backup_header(coordinator, index, &state) };
    let plan = plan_backup(coordinator, &state, &scope).await;
    let mut plan = plan.map_err(|error| io::Error::other(error.to_string()))?;
    let mut unreachable_coordinators = std::mem::take(&mut plan.unreachable_coordinators);
    let (fetch_tx, mut fetch_rx) = mpsc::channel(1);
    let thread_coordinator = Arc::clone(coordinator);
    let write = move || {
        let _permit = permit;
        let total_count = (plan.code.len() + plan.outputs_and_logs.len()) as u64;
        let done_count = Cell::new(0);
        let mut pieces = PieceWriter { send_piece, done_count: &done_count, total_count };
        let mut fetch = |key: &ItemKey, source: MemberId, offset: u64| {
            let (reply_tx, reply_rx) = oneshot::channel::<Result<FetchedChunk, FetchError>>();
            let send_result = fetch_tx.blocking_send((key.clone(), source, offset, reply_tx));
            send_result
                .ok()
                .and_then(|()| reply_rx.blocking_recv().ok())
                .ok_or(FetchError::Cancelled)?
        };
        let backup = Backup {
            header: &header,
            authority: thread_coordinator.authority.as_ref().ok_or(io::ErrorKind::NotFound)?,
            encrypted_sealing_keys: encrypted_sealing_keys.as_ref(),
            state: &state,
            plan,
        };
        let on_item_done = || done_count.set(done_count.get() + 1);
        let Some(public_key) = public_key else {
            return backup.write(&mut fetch, &mut |bytes| pieces.write_all(&bytes), &on_item_done);
        };
        let mut encryptor = public_key.encrypt_to(pieces)?;
        let mut sink = |bytes: Vec<u8>| encryptor.write_all(&bytes);
        let outcome = backup.write(&mut fetch, &mut sink, &on_item_done)?;
        encryptor.finish().map(|_| outcome)
    };
    let serve_fetches = async {
        while let Some((key, source, offset, reply_tx)) = fetch_rx.recv().await {
            let unreachable = &mut unreachable_coordinators;
            let _ =
                reply_tx.send(fetch_chunk(coordinator, &key, source, offset, unreachable).await);
        }
    };
    let (result, ()) =
        tokio::join!(run_blocking::<_, io::Error>(&*coordinator.env, write), serve_fetches);
    result
}

/// Splits the bytes of a backup into pieces, each with the progress.
struct PieceWriter<'a, F> {
    send_piece: F,
    done_count: &'a Cell<u64>,
    total_count: u64,
}

impl<F: FnMut(v1::BackupPiece) -> bool> Write for PieceWriter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(SNAPSHOT_CHUNK_BYTES);
        let piece = v1::BackupPiece {
            data: Bytes::copy_from_slice(&bytes[..len]),
            items_done: self.done_count.get(),
            items_total: self.total_count,
        };
        let is_accepted = len == 0 || (self.send_piece)(piece);
        if is_accepted { Ok(len) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn backup_header(coordinator: &LocalCoordinator, index: LogIndex, state: &State) -> BackupHeader {
    let no_leader = LeaderId { term: 0, member: MemberId(0) };
    let last_applied = Position { leader: state.leader.unwrap_or(no_leader), index };
    let peers = coordinator.raft.peers().into_iter().map(|(id, peer)| (id, peer.address)).collect();
    BackupHeader::from_state(
        coordinator.cluster,
        state,
        last_applied,
        coordinator.env.wall_ms(),
        coordinator.build.version,
        peers,
    )
}
