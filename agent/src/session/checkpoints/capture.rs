//! Captures this node's part of a checkpoint.

use crate::checkpoints::late_files::CapturedPart;
use crate::checkpoints::{
    CaptureDestination, CheckpointDirectory, TryResult, report_part_event, snapshot, to_cause,
    try_capture,
};
use crate::session::SessionState;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};
use yard_core::checkpoints::{CaptureRequest, PartEvent};

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the ranks of this node may take to finish their files after the report.
const READY_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How far the times of files may lag behind the clock: the kernel updates them once per tick.
const FILE_TIME_LAG_MAX: Duration = Duration::from_millis(20);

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
    if directory.first_snapshot_name.is_some() {
        let SessionState { cluster, checkpoints, .. } = session;
        return snapshot::capture_repeatedly(cluster, checkpoints, directory, request).await;
    }
    let deadline = Instant::now() + READY_TIMEOUT;
    let store = &session.checkpoints.store;
    let mut known_fingerprint = None;
    let mut earlier_hashes = session.checkpoints.shared_archives_before(request.part);
    loop {
        let have_ranks_exited = session.checkpoints.have_ranks_exited(request.part);
        let started_at = SystemTime::now();
        let new_archives = store.create_directory()?;
        let may_borrow = store.may_borrow(request.part.task);
        let reusable_hashes = &store.reserve(request.part, earlier_hashes.clone());
        let destination = CaptureDestination {
            archives: &new_archives,
            may_share: true,
            may_borrow,
            reusable_hashes,
        };
        match try_capture(destination, directory, request, known_fingerprint).await? {
            TryResult::Captured(archive, fingerprint) => {
                let hashes = archive.hashes().map(|hash| hash.0).collect();
                if !store.add_captures(request.part, new_archives, hashes).await? {
                    continue;
                }
                let checkpoint = request.report.as_ref().map(|report| (&*report.path, report.step));
                directory.record_capture(started_at - FILE_TIME_LAG_MAX, checkpoint);
                if let Some((path, step)) = checkpoint {
                    directory.record_captured_part(&CapturedPart {
                        path: path.into(),
                        step,
                        started_at: started_at - FILE_TIME_LAG_MAX,
                        finished_at: SystemTime::now(),
                        fingerprint,
                        archive_hash: (archive.entry_count > 0).then_some(archive.hash.0),
                    });
                }
                known_fingerprint = Some(fingerprint);
                earlier_hashes = archive.hashes().map(|hash| hash.0).collect();
                report_part_event(&session.cluster, request.part, PartEvent::Captured(archive))
                    .await;
            }
            TryResult::Unchanged => {}
            // The part is already captured, and its archive stays valid without the files.
            TryResult::Superseded if known_fingerprint.is_some() => {
                drop(new_archives);
                std::future::pending::<()>().await;
            }
            TryResult::Superseded => return Ok(()),
            TryResult::NotReady(cause) if have_ranks_exited || Instant::now() > deadline => {
                return Err(io::Error::other(cause));
            }
            TryResult::NotReady(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}
