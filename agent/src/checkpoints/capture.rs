//! Writes an assignment's part of a checkpoint to an archive.

use super::CheckpointDirectory;
use crate::checkpoint_store::NewArchives;
use std::io;
use std::time::{Duration, SystemTime};
use yard_agent_shim::checkpoints::managed::{CaptureInput, CaptureOutcome, Request, Scope};
use yard_common::image::Digest;
use yard_core::checkpoints::{Archive, CaptureRequest, SharedArchive};
use yard_runtime::digest::Hash;

/// Where and how a capture writes.
#[derive(Clone, Copy)]
pub(crate) struct CaptureDestination<'a> {
    pub(crate) archives: &'a NewArchives,
    /// Whether large files may get shared archives.
    pub(crate) may_share: bool,
    /// Whether they may be borrowed instead of being copied.
    pub(crate) may_borrow: bool,
    /// The shared archives that the node has, and that need not be written again.
    pub(crate) reusable_hashes: &'a [Hash],
}

/// The result of one try to capture a part.
pub(crate) enum TryResult {
    /// An archive was written, from files with this fingerprint. It is not in the store yet.
    Captured(Archive, Hash),
    /// The files are the same as at the last capture.
    Unchanged,
    /// A file is still being written. The text says which.
    NotReady(String),
    /// The job has deleted or overwritten the checkpoint.
    Superseded,
}

/// Tries once to capture a part, unless its files still have `known_fingerprint`.
pub(crate) async fn try_capture(
    destination: CaptureDestination<'_>,
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
    known_fingerprint: Option<Hash>,
) -> io::Result<TryResult> {
    let report = request.report.as_ref();
    let checkpoint = report.map(|report| (&*report.path, report.step));
    // The time of the job's report is best known on the reporting node, whose shim accepted it. The
    // other nodes only know the later time at which the coordinators committed it.
    let committed_wall_ms = report.map_or(0, |report| report.wall_ms);
    // Round up to the end of that millisecond, since the times of files are more precise.
    let committed_at = SystemTime::UNIX_EPOCH + Duration::from_millis(committed_wall_ms + 1);
    let own_report = report.filter(|_| request.is_reporter);
    let accepted_at = own_report.and_then(|report| directory.report_accepted_at(report.step));
    let CaptureDestination { archives, may_share, may_borrow, reusable_hashes } = destination;
    // All agents that can verify chunks can also restore shared archives.
    let shared_count_max = if may_share && directory.uses_chunks() {
        SharedArchive::count_max(directory.node_count())
    } else {
        0
    };
    let input = CaptureInput {
        scope: Scope {
            has_succeeded: request.has_succeeded,
            ..directory.scope_of_save_directory(checkpoint)
        },
        is_reporter: request.is_reporter,
        node_count: directory.node_count(),
        reported_at: accepted_at.unwrap_or(committed_at),
        known_fingerprint,
        kept_steps: request.kept_steps.clone().unwrap_or_default(),
        uses_chunks: directory.uses_chunks(),
        may_borrow,
        shared_count_max,
        reusable_hashes: reusable_hashes.into(),
    };
    // The helper `yard checkpoint-archive` checks the free space, since only that process can see
    // the size of the files.
    let captured = match directory.run(&Request::Capture(input), Some(&archives.handle)).await? {
        CaptureOutcome::Captured(captured) => captured,
        CaptureOutcome::Unchanged => return Ok(TryResult::Unchanged),
        CaptureOutcome::NotReady(cause) => return Ok(TryResult::NotReady(cause)),
        CaptureOutcome::Superseded => return Ok(TryResult::Superseded),
    };
    let to_shared =
        |&(hash, size_bytes): &(Hash, u64)| SharedArchive { hash: Digest(hash), size_bytes };
    let shared: Vec<SharedArchive> = captured.shared.iter().map(to_shared).collect();
    let archive = Archive {
        hash: Digest(captured.manifest_hash),
        size_bytes: captured.size_bytes,
        entry_count: captured.entry_count,
        rank_file_count: captured.rank_file_count,
        required_rank_file_count: captured.required_rank_file_count,
        shared: Some(shared).filter(|shared| !shared.is_empty()),
    };
    Ok(TryResult::Captured(archive, captured.fingerprint))
}
