//! Restores one part of a managed checkpoint, archive by archive.

use super::StageContext;
use crate::checkpoints::{CheckpointDirectory, PartReader, SourceError};
use std::io;
use std::path::{Path, PathBuf};
use tokio::io::AsyncWriteExt;
use yard_agent_shim::checkpoints::managed::{PartOwner, Request, UnpackOutcome};
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_core::checkpoints::PartLocation;
use yard_runtime::archive::manifest_byte_range;

/// Why a restore has stopped.
pub(super) enum RestoreError {
    /// No copy of a part can be read now.
    Unreadable(String),
    /// This node cannot write the files.
    Local(io::Error),
}

/// An archive that was unpacked.
struct Unpacked {
    /// A file of which another part has a different version.
    conflict: Option<PathBuf>,
    /// The start of the archive, up to the end of its manifest.
    prefix: Vec<u8>,
}

/// Unpacks a part into `destination`. Returns a file of which another part has a different version,
/// if there is one.
pub(super) async fn unpack_part(
    context: &StageContext,
    directory: &CheckpointDirectory,
    part: &PartLocation,
    (destination, owner): (&Path, PartOwner),
) -> Result<Option<PathBuf>, RestoreError> {
    let request = Request::Unpack(destination.into(), part.hash.0, owner);
    let own = unpack_archive(context, directory, part, &request, &[]).await?;
    for shared in part.archives().filter(|archive| archive.is_shared) {
        let request = Request::UnpackShared(destination.into(), part.hash.0, shared.hash.0);
        unpack_archive(context, directory, &shared, &request, &own.prefix).await?;
    }
    Ok(own.conflict)
}

/// Unpacks an archive from the first source that has an intact copy. The helper receives `preamble`
/// before the archive.
async fn unpack_archive(
    context: &StageContext,
    directory: &CheckpointDirectory,
    archive: &PartLocation,
    request: &Request,
    preamble: &[u8],
) -> Result<Unpacked, RestoreError> {
    let mut reader = PartReader::new(&context.cluster, &context.checkpoints, archive);
    loop {
        reader.check_has_source().map_err(RestoreError::Unreadable)?;
        let mut process =
            directory.start(request, /* archive */ None).await.map_err(RestoreError::Local)?;
        let mut stdin = process.0.stdin.take().expect("its stdin is piped");
        // If the process stops reading, its response gives the cause.
        let _ = stdin.write_all(preamble).await;
        let mut prefix = Vec::new();
        let source_error = loop {
            match reader.next_piece().await {
                Ok(Some(piece)) if stdin.write_all(&piece).await.is_ok() => {
                    extend_prefix(&mut prefix, &piece);
                }
                Ok(_) => break None,
                Err(error) => break Some(error),
            }
        };
        drop(stdin);
        let error = match process.response().await.map_err(RestoreError::Local)? {
            UnpackOutcome::Unpacked { conflict } => return Ok(Unpacked { conflict, prefix }),
            UnpackOutcome::Interrupted => source_error,
            UnpackOutcome::Damaged => None,
        };
        reader.skip_source(error.unwrap_or(SourceError::Lost("its copy is damaged".into()))).await;
    }
}

/// Appends the bytes of `piece` that belong to the archive's header and manifest.
fn extend_prefix(prefix: &mut Vec<u8>, piece: &[u8]) {
    let full_len = |prefix: &[u8]| match manifest_byte_range(prefix, EVACUATED_LIST_BYTES_MAX) {
        Ok(range) => range.map_or(usize::MAX, |range| range.end),
        Err(_) => prefix.len(),
    };
    if prefix.len() < full_len(prefix) {
        prefix.extend_from_slice(piece);
        prefix.truncate(full_len(prefix));
    }
}
