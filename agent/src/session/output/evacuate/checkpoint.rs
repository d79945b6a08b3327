//! Uploads the parts of managed checkpoints to durable storage, in the same way as evacuated
//! outputs. A machine is not deleted while it holds a part that has no durable copy.

use super::TaskAttempt;
use super::unsaved::EvacuationProblem;
use super::upload::{CopySource, CopySpec, Uploader};
use crate::session::SessionState;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::time::Duration;
use tokio::time::timeout;
use yard_core::checkpoints::{DurableStorage, NodeWork, PartLocation};

/// How long one round of an evacuation waits for the uploads of checkpoints.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How many shared archives of a part are uploaded concurrently. A small one has too few chunks to
/// fill the link.
const CONCURRENT_ARCHIVES: usize = 4;

/// Why a checkpoint part, or a directory of a batch worker, was not uploaded.
pub(crate) struct UploadFailure {
    /// Whether the failure is permanent. Callers handle every permanent failure as if the storage
    /// or the owner's quota were full.
    pub(crate) is_full: bool,
    pub(crate) cause: String,
}

/// Uploads this node's copy of a part, and returns where it is stored.
pub(crate) async fn upload_checkpoint_part(
    session: &SessionState,
    location: &PartLocation,
) -> Result<DurableStorage, UploadFailure> {
    let id = location.id;
    let attempt = TaskAttempt { job: id.task.job, task: id.task.index, number: id.attempt };
    let uploader = Uploader::new(session);
    let upload = |archive: PartLocation| {
        let uploader = &uploader;
        async move {
            let copy = CopySpec {
                name: id.copy_name(),
                source: CopySource::CheckpointArchive(archive.hash.0),
                size_bytes: archive.size_bytes,
                // A part does not expire: the coordinators keep it while its checkpoint is needed.
                expires_at_wall_ms: 0,
                version: archive.hash.0,
                allocation_id: 0,
                is_empty: false,
            };
            uploader.store(attempt, &copy, /* listing */ None).await.map_err(|problem| {
                UploadFailure { is_full: !problem.is_temporary, cause: problem.reason }
            })
        }
    };
    let mut uploads: Vec<_> = location.archives().map(upload).collect();
    // The part's own archive comes last, so that no stored part lacks a shared archive.
    let own_upload = uploads.remove(0);
    let mut storages: Vec<DurableStorage> =
        stream::iter(uploads).buffer_unordered(CONCURRENT_ARCHIVES).try_collect().await?;
    storages.push(own_upload.await?);
    // The coordinators also serve the archives that are in the bucket.
    let is_in_bucket = storages.iter().all(|storage| *storage == DurableStorage::Bucket);
    Ok(if is_in_bucket { DurableStorage::Bucket } else { DurableStorage::Coordinators })
}

/// Waits until each part that blocks the machine's deletion is uploaded or has a failed upload, for
/// at most `UPLOAD_TIMEOUT`. Returns a problem if such a part still has no durable copy.
pub(super) async fn wait_for_uploads(session: &SessionState) -> Option<EvacuationProblem> {
    let is_settled = |work: &Option<NodeWork>| {
        let mut archives = work.iter().flat_map(|work| &work.archives);
        archives.all(|archive| !archive.blocks_vm_deletion || archive.has_failed_upload)
    };
    let _ =
        timeout(UPLOAD_TIMEOUT, session.checkpoints.work.subscribe().wait_for(is_settled)).await;
    let part = session.checkpoints.part_blocking_deletion()?;
    let job = part.id.task.job;
    let reason = format!(
        "a checkpoint of job {job} has no durable copy yet; `yard show {job}` gives the cause"
    );
    let size_bytes = part.archives().map(|archive| archive.size_bytes).sum();
    Some(EvacuationProblem::permanent(Some(job), size_bytes, reason))
}
