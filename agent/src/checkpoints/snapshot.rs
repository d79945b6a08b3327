//! Watches a job's `checkpoint.path`, and captures this node's parts of its snapshots
//! (docs/adr/checkpoints.md). The helper `yard checkpoint-archive` makes all decisions about the
//! files.

use super::{CheckpointDirectory, NodeCheckpoints, report};
use crate::cluster::Cluster;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_shim::checkpoints::snapshot::{News, SnapshotCapture, SnapshotRequest};
use yard_common::limits::CHECKPOINT_URI_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{Archive, CaptureRequest, CheckpointEvent};
use yard_runtime::digest::Hash;

/// The delay after a scan has failed, for example because the disk is full.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often the files of a part are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an unchanged capture is reported again. The cluster stops waiting for the other nodes'
/// saves only when it receives an event.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a save may be in progress before the capture fails. The save is announced again when it
/// has settled.
const READY_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Announces each save of an assignment, until its ranks have exited.
pub(crate) async fn watch(cluster: &Cluster, directory: &CheckpointDirectory, id: AssignmentId) {
    let mut has_warned = false;
    let mut known_sequence = 0;
    loop {
        match directory.run_snapshot::<News>(SnapshotRequest::Watch { known_sequence }, None).await
        {
            Ok(news) => {
                known_sequence = news.sequence.unwrap_or(known_sequence);
                if announce(cluster, directory, id, news).await.has_exited {
                    return;
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    directory.warn(&format!(
                        "cannot scan checkpoint.path, so no snapshot is taken: {error}"
                    ));
                }
                sleep(WATCH_RETRY_DELAY).await;
            }
        }
    }
}

/// Prints the notes of a scan, and reports its save.
pub(crate) async fn announce(
    cluster: &Cluster,
    directory: &CheckpointDirectory,
    assignment: AssignmentId,
    news: News,
) -> News {
    news.notes.iter().for_each(|note| directory.report(note));
    if let Some(sequence) = news.sequence {
        let has_exited = news.has_exited;
        directory.record_save();
        report(cluster, CheckpointEvent::SaveSettled { assignment, sequence, has_exited }).await;
    }
    news
}

/// Captures and reports a part each time that the node's files settle. Returns `Ok` only if the
/// ranks have exited during a save, before the first capture.
pub(crate) async fn capture_repeatedly(
    cluster: &Cluster,
    checkpoints: &NodeCheckpoints,
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
) -> io::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut last_capture: Option<(Archive, u64, Instant)> = None;
    loop {
        let have_ranks_exited = checkpoints.have_ranks_exited(request.part);
        let mut earlier_hashes = checkpoints.shared_archives_before(request.part);
        earlier_hashes.extend(last_capture.iter().flat_map(|(archive, ..)| hashes_of(archive)));
        let helper_request = SnapshotRequest::Capture {
            known_sequence: last_capture.as_ref().map(|(_, sequence, _)| *sequence),
            has_succeeded: request.has_succeeded,
            obsolete_directories: request.obsolete_directories.clone().unwrap_or_default(),
            reusable_hashes: checkpoints.store.reserve(request.part, earlier_hashes),
            uses_chunks: directory.uses_chunks(),
            may_borrow: checkpoints.store.may_borrow(request.part.task),
        };
        // The helper checks the free space, since only that process can see the size of the files.
        let new_archives = checkpoints.store.create_directory()?;
        let response: Vec<u8> =
            directory.run_snapshot(helper_request, Some(&new_archives.handle)).await?;
        let capture = match (minicbor::decode(&response).map_err(io::Error::other)?, &last_capture)
        {
            (SnapshotCapture::Captured(archive, part_save), _) => {
                let hashes = hashes_of(&archive);
                if !checkpoints.store.add_captures(request.part, new_archives, hashes).await? {
                    continue;
                }
                Some((archive, part_save))
            }
            (SnapshotCapture::Unchanged(part_save), Some((archive, _, reported_at))) => {
                (reported_at.elapsed() >= REPEAT_INTERVAL).then(|| (archive.clone(), part_save))
            }
            (SnapshotCapture::NotReady(_), None) if have_ranks_exited => return Ok(()),
            (SnapshotCapture::NotReady(cause), None) if Instant::now() > deadline => {
                return Err(io::Error::other(cause));
            }
            (SnapshotCapture::NotReady(_) | SnapshotCapture::Unchanged(_), _) => None,
        };
        if let Some((archive, part_save)) = capture {
            if !part_save.is_within_limits() {
                let message = format!("its path has more than {CHECKPOINT_URI_BYTES_MAX} bytes");
                return Err(io::Error::other(message));
            }
            last_capture = Some((archive.clone(), part_save.sequence, Instant::now()));
            report(cluster, CheckpointEvent::SnapshotCaptured(request.part, archive, part_save))
                .await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn hashes_of(archive: &Archive) -> Vec<Hash> {
    archive.hashes().map(|hash| hash.0).collect()
}
