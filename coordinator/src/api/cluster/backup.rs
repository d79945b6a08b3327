//! A backup of the cluster, for whoever may have the keys of its CAs.
//!
//! Any member writes it: of the state as it is after everything that was answered before. It is
//! encoded from a clone, one piece ahead of whoever reads it.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::backup::{self, BackupHead, SealedKeys};
use crate::env::run_blocking;
use crate::limits::{BACKUP_PIECES_MAX, BACKUPS_MAX};
use crate::secrets;
use crate::sessions::Answers;
use crate::storage::Position;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;
use yard_common::id::{LeaderId, LogIndex, MemberId};
use yard_core::state::State;
use yard_proto::v1;
use yard_runtime::passphrase::Recipe;
use yard_runtime::seal::SealingKey;

impl Api {
    pub(crate) async fn save_snapshot(
        &self,
        who: &ApiCaller,
        request: v1::SaveSnapshotRequest,
    ) -> Result<Answers<v1::SnapshotPiece>, Refusal> {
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
        let sealed = match &request.seal_keys_with {
            Some(with) => Some(self.sealed_keys(&state, with, &request.seal_recipe).await?),
            None => None,
        };
        let head = self.backup_head(index, &state);
        let head = BackupHead { has_secret_keys: sealed.is_some(), ..head };
        tracing::info!(user = %who.user()?, %index, "sending a cluster backup");
        let (pieces, mut queue) = mpsc::channel::<Bytes>(BACKUP_PIECES_MAX);
        let api = self.clone();
        let write = move || {
            // Held by the thread that writes: whoever asked may be gone long before it notices.
            let _turn = turn;
            let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
            let sink = |piece: Vec<u8>| pieces.blocking_send(piece.into()).map_err(gone);
            let authority = api.authority.as_ref().ok_or(io::ErrorKind::NotFound)?;
            let code = Some(&api.packs).filter(|_| request.with_code);
            backup::write(&head, (authority, sealed.as_ref()), &state, code, sink)
        };
        let env = Arc::clone(&self.env);
        let written = async move { run_blocking::<(), io::Error>(&*env, write).await };
        let failed = stream::once(written.boxed()).filter_map(async |written| {
            let error = written.err()?;
            Some(Err(Status::unavailable(format!("cannot complete the backup: {error}"))))
        });
        let pieces = stream::poll_fn(move |context| queue.poll_recv(context));
        let pieces = pieces.map(|data| Ok(v1::SnapshotPiece { data }));
        let stop = self.stop.clone();
        let ends = async move { stop.cancelled().await };
        let all = stream::select(pieces, failed).take_until(Box::pin(ends));
        Ok(self.while_admitted(who, None, Box::pin(all)))
    }

    /// The keys of secrets, under a key that only whoever asks can make again.
    async fn sealed_keys(
        &self,
        state: &State,
        with: &v1::Secret,
        recipe: &str,
    ) -> Result<SealedKeys, Refusal> {
        let bad = || {
            Refusal::invalid(
                "seal_keys_with",
                "expected a sealing key and its derivation parameters",
            )
        };
        let with = SealingKey::from_text(&with.text).map_err(|_| bad())?;
        recipe.parse::<Recipe>().map_err(|_| bad())?;
        let keys = secrets::all_keys(self, state).await?;
        Ok(SealedKeys::seal(&with, recipe, self.cluster, &keys))
    }

    fn backup_head(&self, index: LogIndex, state: &State) -> BackupHead {
        let none = LeaderId { term: 0, member: MemberId(0) };
        let last = Position { leader: state.leader.unwrap_or(none), index };
        let peers = self.raft.peers().into_iter().map(|(id, peer)| (id, peer.address)).collect();
        BackupHead::of(self.cluster, state, last, self.env.wall_ms(), self.build.version, peers)
    }
}
