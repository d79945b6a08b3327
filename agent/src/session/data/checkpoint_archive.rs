//! Serves the files of a managed checkpoint from this node's archive, for downloads of a checkpoint
//! that has no durable copy.
//!
//! In the error messages, "it" is this node. The coordinator puts the node's name before them.
//!
//! **Invariant.** If a request has a file's hash, no byte is sent before the whole file is
//! verified. An error after the first bytes would come too late: a client resumes an interrupted
//! download, and so would keep the damaged bytes.

use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use yard_common::limits::LOG_READ_BYTES_MAX;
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
    let archive = Arc::new(archive);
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

fn piece_ranges(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    let piece_at =
        move |start: u64| start..end.min(start.saturating_add(LOG_READ_BYTES_MAX as u64));
    range.step_by(LOG_READ_BYTES_MAX).map(piece_at)
}

async fn read_piece(archive: &Arc<File>, range: Range<u64>) -> Result<Bytes, DataError> {
    let archive = Arc::clone(archive);
    run_blocking(move || {
        let mut data = vec![0; (range.end - range.start) as usize];
        archive.read_exact_at(&mut data, range.start).map_err(read_error)?;
        Ok(data.into())
    })
    .await
}

fn read_error(error: io::Error) -> DataError {
    match error.kind() {
        io::ErrorKind::NotFound => DataError::not_found("it has no copy"),
        io::ErrorKind::UnexpectedEof => DataError::not_found("its copy is truncated"),
        _ => DataError::io(format!("cannot read its copy: {error}")),
    }
}
