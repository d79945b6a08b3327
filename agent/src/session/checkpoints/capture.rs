//! Captures this node's part of a checkpoint.

use crate::checkpoints::{CheckpointDirectory, report, report_part_event, to_cause};
use crate::session::SessionState;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_shim::checkpoints::{CaptureInput, CaptureOutcome};
use yard_common::limits::CHECKPOINT_URI_BYTES_MAX;
use yard_core::checkpoints::{Archive, CaptureRequest, CheckpointEvent, PartEvent, PartSave};

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the ranks of this node may take to finish their files.
const READY_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// How often an unchanged part of a snapshot is reported again. The cluster stops waiting for the
/// other nodes' saves only when it receives an event.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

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
            |report| match report.snapshot {
                Some(_) => format!("snapshot {}", report.step),
                None => format!("step {}", report.step),
            },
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
    let SessionState { cluster, checkpoints, .. } = session;
    let (store, part) = (&checkpoints.store, request.part);
    let is_snapshot = directory.first_snapshot_name.is_some();
    let hashes_of = |archive: &Archive| archive.hashes().map(|hash| hash.0).collect::<Vec<_>>();
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut last: Option<(Archive, u64, Instant)> = None;
    loop {
        let have_ranks_exited = checkpoints.have_ranks_exited(part);
        let mut earlier_hashes = checkpoints.shared_archives_before(part);
        earlier_hashes.extend(last.iter().flat_map(|(archive, ..)| hashes_of(archive)));
        let input = CaptureInput {
            known_sequence: last.as_ref().map(|(_, sequence, _)| *sequence),
            reusable_hashes: store.reserve(part, earlier_hashes),
            may_borrow: store.may_borrow(part.task),
            ..directory.capture_input(request)
        };
        let new_archives = store.create_directory()?;
        let captured = match (directory.capture(input, &new_archives.handle).await?, &last) {
            (CaptureOutcome::Captured(archive, part_save), _) => {
                if !store.add_captures(part, new_archives, hashes_of(&archive)).await? {
                    continue;
                }
                Some((archive, part_save))
            }
            (CaptureOutcome::Unchanged(part_save), Some((archive, _, reported_at))) => {
                let is_due = is_snapshot && reported_at.elapsed() >= REPEAT_INTERVAL;
                is_due.then(|| (archive.clone(), part_save))
            }
            // The part is already captured, and its archive stays valid without the files.
            (CaptureOutcome::Superseded, Some(_)) => {
                drop(new_archives);
                std::future::pending().await
            }
            (CaptureOutcome::Superseded, None) => return Ok(()),
            (CaptureOutcome::NotReady(_), None) if is_snapshot && have_ranks_exited => {
                return Ok(());
            }
            (CaptureOutcome::NotReady(cause), _)
                if (have_ranks_exited || Instant::now() > deadline)
                    && !(is_snapshot && last.is_some()) =>
            {
                return Err(io::Error::other(cause));
            }
            (CaptureOutcome::NotReady(_) | CaptureOutcome::Unchanged(_), _) => None,
        };
        if let Some((archive, part_save)) = captured {
            last = Some((archive.clone(), part_save.sequence, Instant::now()));
            report(cluster, event_of(directory, request, archive, part_save)?).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The event that reports a capture. Also records that of a reported checkpoint.
fn event_of(
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
    archive: Archive,
    part_save: PartSave,
) -> io::Result<CheckpointEvent> {
    if !part_save.is_within_limits() {
        let message = format!("its path has more than {CHECKPOINT_URI_BYTES_MAX} bytes");
        return Err(io::Error::other(message));
    }
    if directory.first_snapshot_name.is_some() {
        return Ok(CheckpointEvent::SnapshotCaptured(request.part, archive, part_save));
    }
    if let Some(report) = &request.report {
        let hash = (archive.entry_count > 0).then_some(archive.hash.0);
        directory.record_captured_part(report.step, hash);
    }
    Ok(CheckpointEvent::Part(request.part, PartEvent::Captured(archive)))
}
