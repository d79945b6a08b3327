//! Serves an entry of an account's package cache, for a node that cannot install the same packages.

use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use crate::session::output::Packers;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use yard_agent_base::account::{encode_account_argument, resolve_account};
use yard_agent_base::cache;
use yard_proto::internal::{FileData, ReadPackagesRequest};

/// How long the files may be hashed before the first piece.
const READ_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Sends the entry's archive, which a process of that account reads.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    ReadPackagesRequest { unix_login: login, name }: ReadPackagesRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let (paths, policy) = (session.paths.clone(), session.temporary_mounts.account_policy.clone());
    let argument = encode_account_argument(&login, &policy.dropped_groups);
    let entry = run_blocking(move || {
        let account = resolve_account(Some(&*login).filter(|login| !login.is_empty()), &policy);
        let entry = account.ok().and_then(|it| cache::find_packages(&paths, it.uid, &name));
        entry.ok_or_else(|| DataError::not_found("the node does not have these packages"))
    })
    .await?;
    replies.send(Reply::File(FileData::default())).await?;
    let (packers, (piece_tx, mut piece_rx)) = (Packers::default(), mpsc::channel(1));
    let pack = packers.pack(&session.agent_executable, argument, &entry, READ_TIMEOUT, piece_tx);
    let send = async move {
        while let Some(data) = piece_rx.recv().await
            && replies.send(Reply::File(FileData { data, ..FileData::default() })).await.is_ok()
        {
        }
    };
    Ok(tokio::join!(pack, send).0.map_err(|error| DataError::io(error.to_string()))?)
}
