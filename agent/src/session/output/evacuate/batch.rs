//! Uploads the data of a batch worker, which the coordinators store like evacuated outputs.

use super::upload::{CopySource, CopySpec, Uploader};
use super::{TaskAttempt, UploadFailure};
use crate::session::SessionState;
use std::path::PathBuf;
use yard_common::id::{AllocationId, AttemptNumber, TaskId};

/// A request to store one of a worker's directories.
pub(crate) struct BatchUpload {
    pub(crate) task: TaskId,
    pub(crate) attempt: AttemptNumber,
    pub(crate) allocation: AllocationId,
    /// The name of the copy.
    pub(crate) name: String,
    /// The Unix user who reads the directory; empty for the agent's own user.
    pub(crate) login: String,
    pub(crate) directory: PathBuf,
    pub(crate) size_bytes: u64,
    pub(crate) expires_at_wall_ms: u64,
}

/// Uploads the directories of one worker. Until an upload fails, the uploader reuses its
/// connections, and skips the coordinators that were unreachable.
pub(crate) struct BatchUploader<'a> {
    session: &'a SessionState,
    uploader: Uploader<'a>,
}

impl<'a> BatchUploader<'a> {
    pub(crate) fn new(session: &'a SessionState) -> BatchUploader<'a> {
        BatchUploader { session, uploader: Uploader::new(session) }
    }

    /// Succeeds once enough coordinators have the directory's current files.
    pub(crate) async fn store(&mut self, upload: BatchUpload) -> Result<(), UploadFailure> {
        let TaskId { job, index: task } = upload.task;
        let copy = CopySpec {
            name: upload.name,
            source: CopySource::Directory {
                login: upload.login,
                path: upload.directory,
                attempt: None,
            },
            size_bytes: upload.size_bytes,
            expires_at_wall_ms: upload.expires_at_wall_ms,
            // The agent does not know whether the files have changed, so each upload is new.
            version: rand::random(),
            allocation_id: upload.allocation.0,
            is_empty: false,
        };
        let attempt = TaskAttempt { job, task, number: upload.attempt };
        let output_listing = None;
        let Err(problem) = self.uploader.store(attempt, &copy, output_listing).await else {
            return Ok(());
        };
        self.uploader = Uploader::new(self.session);
        // A permanent problem usually means that the storage or the owner's quota is full.
        Err(UploadFailure { is_full: !problem.is_temporary, cause: problem.reason })
    }
}
