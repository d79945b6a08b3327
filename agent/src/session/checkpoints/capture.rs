//! Captures this node's part of a checkpoint.

use crate::checkpoints::{CheckpointDirectory, report_part_event, to_cause};
use crate::session::SessionState;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use yard_agent_shim::checkpoints::managed::{CaptureInput, CaptureOutcome, Request, Scope};
use yard_common::image::Digest;
use yard_core::checkpoints::{Archive, CaptureRequest, PartEvent};
use yard_runtime::digest::Hash;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the ranks of this node may take to finish their files after the report.
const READY_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How far the times of files may lag behind the clock: the kernel updates them once per tick.
const FILE_TIME_LAG_MAX: Duration = Duration::from_millis(20);

/// The result of one try to capture the part.
enum TryResult {
    /// An archive was written, from files with this fingerprint.
    Captured(Archive, Hash),
    /// The files are the same as at the last capture.
    Unchanged,
    /// A file is still being written. The text says which.
    NotReady(String),
    /// The job has deleted or overwritten the checkpoint.
    Superseded,
}

/// Captures a part, and captures it again whenever its files change: a rank on this node may finish
/// after the rank that reported the checkpoint. This Tokio task is aborted once the cluster has
/// recorded the captures of all parts of the checkpoint.
pub(super) async fn run(session: Arc<SessionState>, request: CaptureRequest) {
    let directory =
        CheckpointDirectory::of(&session.paths, request.assignment, &session.agent_executable);
    let cause = match &directory {
        Ok(directory) => match capture_repeatedly(&session, directory, &request).await {
            Ok(()) => {
                return report_part_event(&session.cluster, request.part, PartEvent::Superseded)
                    .await;
            }
            Err(error) => error.to_string(),
        },
        Err(error) => format!("cannot find the checkpoint directory: {error}"),
    };
    let cause = format!("node {}: {cause}", session.node_name);
    tracing::warn!(task = %request.part.task, cause, "cannot capture a checkpoint");
    if let Ok(directory) = directory {
        let subject = request.report.as_ref().map_or_else(
            || "the files in the checkpoint directory".to_string(),
            |report| format!("step {}", report.step),
        );
        directory.warn(&format!("cannot copy {subject}: {cause}"));
    }
    let event = PartEvent::CaptureFailed(to_cause(&cause));
    report_part_event(&session.cluster, request.part, event).await;
}

/// Captures and reports the part each time that its files change. Returns `Ok` only if the job has
/// deleted or overwritten the checkpoint before the first capture.
async fn capture_repeatedly(
    session: &SessionState,
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
) -> io::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut known_fingerprint = None;
    loop {
        let have_ranks_exited = session.checkpoints.have_ranks_exited(request.part);
        match capture_once(session, directory, request, known_fingerprint).await? {
            TryResult::Captured(archive, fingerprint) => {
                known_fingerprint = Some(fingerprint);
                report_part_event(&session.cluster, request.part, PartEvent::Captured(archive))
                    .await;
            }
            TryResult::Unchanged => {}
            // The part is already captured, and its archive stays valid without the files.
            TryResult::Superseded if known_fingerprint.is_some() => std::future::pending().await,
            TryResult::Superseded => return Ok(()),
            TryResult::NotReady(cause) if have_ranks_exited || Instant::now() > deadline => {
                return Err(io::Error::other(cause));
            }
            TryResult::NotReady(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn capture_once(
    session: &SessionState,
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
    known_fingerprint: Option<Hash>,
) -> io::Result<TryResult> {
    let started_at = SystemTime::now();
    let report = request.report.as_ref();
    let checkpoint = report.map(|report| (&*report.path, report.step));
    // The time of the job's report is best known on the reporting node, whose shim accepted it. The
    // other nodes only know the later time at which the coordinators committed it.
    let committed_wall_ms = report.map_or(0, |report| report.wall_ms);
    // Round up to the end of that millisecond, since the times of files are more precise.
    let committed_at = SystemTime::UNIX_EPOCH + Duration::from_millis(committed_wall_ms + 1);
    let own_report = report.filter(|_| request.is_reporter);
    let accepted_at = own_report.and_then(|report| directory.report_accepted_at(report.step));
    let input = CaptureInput {
        scope: Scope {
            has_succeeded: request.has_succeeded,
            ..directory.scope_of_save_directory(checkpoint)
        },
        is_reporter: request.is_reporter,
        node_count: directory.node_count(),
        reported_at: accepted_at.unwrap_or(committed_at),
        known_fingerprint,
    };
    let store = &session.checkpoints.store;
    // The helper `yard checkpoint-archive` checks the free space, since only that process can see
    // the size of the files.
    let required_free_bytes = 0;
    let new_archive = store.create(required_free_bytes)?;
    let captured = match directory.run(&Request::Capture(input), Some(&new_archive.file)).await? {
        CaptureOutcome::Captured(captured) => captured,
        CaptureOutcome::Unchanged => return Ok(TryResult::Unchanged),
        CaptureOutcome::NotReady(cause) => return Ok(TryResult::NotReady(cause)),
        CaptureOutcome::Superseded => return Ok(TryResult::Superseded),
    };
    let archive = Archive {
        hash: Digest(captured.manifest_hash),
        size_bytes: new_archive.file.metadata()?.len(),
        entry_count: captured.entry_count,
        rank_file_count: captured.rank_file_count,
        required_rank_file_count: captured.required_rank_file_count,
    };
    store.add_capture(request.part, new_archive, captured.manifest_hash)?;
    directory.record_capture(started_at - FILE_TIME_LAG_MAX, checkpoint);
    Ok(TryResult::Captured(archive, captured.fingerprint))
}
