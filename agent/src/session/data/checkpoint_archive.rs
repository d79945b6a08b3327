//! Serves the files of a managed checkpoint from this node's archive, for downloads of a checkpoint
//! that has no durable copy.
//!
//! In the error messages, "it" is this node. The coordinator puts the node's name before them.
//!
//! **Invariant.** If a request has a file's hash, no byte is sent before the whole file is
//! verified. An error after the first bytes would come too late: a client resumes an interrupted
//! download, and so would keep the damaged bytes.

use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::checkpoint_store::{StoredArchive, piece_ranges};
use crate::session::SessionState;
use bytes::Bytes;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use yard_proto::internal::{FileData, ReadCheckpointArchiveRequest};
use yard_runtime::archive::ContentHasher;
use yard_runtime::digest::Hash;

/// How often an empty piece is sent while a large file is verified, so that no reader times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Sends a range of an archive.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: ReadCheckpointArchiveRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let manifest_hash = parse_hash(&request.manifest_hash)?;
    let archive = session.checkpoints.store.open(&manifest_hash).map_err(read_error)?;
    if !request.file_hash.is_empty() {
        let file_hash = parse_hash(&request.file_hash)?;
        let mut hasher = ContentHasher::default();
        let mut last_reply_at = Instant::now();
        for range in piece_ranges(request.file_start..request.file_end) {
            hasher.update(&file_hash, &read_piece(&archive, range).await?);
            if last_reply_at.elapsed() > KEEPALIVE_INTERVAL {
                replies.send(Reply::File(FileData::default())).await?;
                last_reply_at = Instant::now();
            }
        }
        if !hasher.verify(&file_hash) {
            return Err(DataError::not_found("its copy is damaged").into());
        }
    }
    for range in piece_ranges(request.start..request.end) {
        let data = read_piece(&archive, range).await?;
        replies.send(Reply::File(FileData { data, ..FileData::default() })).await?;
    }
    Ok(())
}

fn parse_hash(bytes: &[u8]) -> Result<Hash, DataError> {
    Hash::try_from(bytes).map_err(|_| DataError::not_allowed("a hash must be 32 bytes long"))
}

async fn read_piece(archive: &Arc<StoredArchive>, range: Range<u64>) -> Result<Bytes, DataError> {
    let archive = Arc::clone(archive);
    run_blocking(move || Ok(archive.read(range).map_err(read_error)?.into())).await
}

fn read_error(error: io::Error) -> DataError {
    match error.kind() {
        io::ErrorKind::NotFound => DataError::not_found("it has no copy"),
        io::ErrorKind::UnexpectedEof => DataError::not_found("its copy is truncated"),
        _ => DataError::io(format!("cannot read its copy: {error}")),
    }
}
