//! Saves the last checkpoint of an attempt that a restore of the cluster has interrupted
//! (docs/adr/backups.md). The job may have saved it while no coordinator was running.
//!
//! **Invariant.** An assignment's [`SIGNED_ATTEMPT_FILE`] exists until its part is among the node's
//! survivors, or is released. The restored jobs wait while any node has such a file.

use super::{StageContext, StagedAssignment};
use crate::checkpoint_store::NewArchives;
use crate::checkpoints::{CheckpointDirectory, NewSurvivor, to_cause};
use crate::cluster::link;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use yard_agent_base::shim_dir::SIGNED_ATTEMPT_FILE;
use yard_agent_shim::checkpoints::{CaptureInput, CaptureOutcome};
use yard_common::id::Incarnation;
use yard_convert::wire::Payload;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{
    Archive, CaptureRequest, NodeWork, OfferReply, PartOffer, PartRecord, SignedAttempt,
};
use yard_proto::internal::OfferInterruptedPartRequest;

/// How often an offer is repeated.
const OFFER_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node waits for the offers of the other nodes. This is less than the time for which
/// the restored jobs wait for a node.
const GANG_OFFER_TIMEOUT: Duration = Duration::from_secs(90);

/// Stores the proof that this node runs the attempt, in the assignment's shim directory.
pub(super) fn store_signed_attempt(shim_dir: &Path, attempt: &SignedAttempt) -> io::Result<()> {
    let bytes = minicbor::to_vec(attempt).map_err(io::Error::other)?;
    fs::write(shim_dir.join(SIGNED_ATTEMPT_FILE), bytes)
}

/// Waits until the node follows a cluster that was restored after an assignment was made.
pub(super) async fn wait_for_restore(staged: &StagedAssignment) {
    let id = staged.shim_input.id;
    let mut work_rx = staged.context.checkpoints.work.subscribe();
    let _ = work_rx.wait_for(|work| restored_incarnation(work.as_ref(), id).is_some()).await;
}

/// Offers the part of an assignment whose ranks have exited, if a restore has interrupted it.
pub(super) async fn save(staged: &StagedAssignment) {
    let context = &staged.context;
    let id = staged.shim_input.id;
    let restored = restored_incarnation(context.checkpoints.work.borrow().as_ref(), id);
    let Some(restored) = restored else { return };
    let Ok(directory) = &CheckpointDirectory::of(&context.paths, id, &context.agent_executable)
    else {
        return;
    };
    let path = staged.shim_dir.join(SIGNED_ATTEMPT_FILE);
    let Ok(attempt) = minicbor::decode::<SignedAttempt>(&fs::read(&path).unwrap_or_default())
    else {
        tracing::warn!(
            assignment = %id,
            "cannot save the last checkpoint from before the restore: the node has no proof \
             of the attempt"
        );
        directory.warn(
            "the cluster was restored. If this attempt saved a checkpoint while no coordinator was \
             running, that one is lost, because the node has no proof of the attempt",
        );
        return;
    };
    if directory.first_snapshot_name.is_some() {
        directory.warn(
            "the cluster was restored. The job resumes from its last snapshot, which lacks any \
             save that it made while no coordinator was running",
        );
        let _ = fs::remove_file(path);
        return;
    }
    let offer = PartOffer {
        attempt,
        position: staged.shim_input.assignment.node_rank,
        report: directory.last_report(attempt.node),
        archive: None,
        failure: None,
    };
    if let Some((record, archive)) = repeat_offer(staged, directory, restored, offer).await {
        let (done_tx, done_rx) = oneshot::channel();
        let survivor = NewSurvivor { record, archive, done_tx };
        let _ = context.checkpoints.new_survivor_tx.send(survivor).await;
        let _ = done_rx.await;
    }
    let _ = fs::remove_file(path);
}

fn restored_incarnation(work: Option<&NodeWork>, id: AssignmentId) -> Option<Incarnation> {
    work?.incarnation.filter(|incarnation| id.allocation.0 < incarnation.first_number())
}

/// Follows the leader's replies. Returns the part if the node must keep it.
async fn repeat_offer(
    staged: &StagedAssignment,
    directory: &CheckpointDirectory,
    restored: Incarnation,
    mut offer: PartOffer,
) -> Option<(PartRecord, NewArchives)> {
    let context = &staged.context;
    let deadline = Instant::now() + GANG_OFFER_TIMEOUT;
    let mut file = None;
    loop {
        let reply = send_offer(context, &offer).await.unwrap_or_else(|cause| {
            tracing::warn!(cause, "cannot offer a checkpoint from before the restore");
            OfferReply::Wait
        });
        let failure = match reply {
            OfferReply::Keep(record) => return Some((*record, file?)),
            OfferReply::Release => return None,
            _ if offer.failure.is_some() => return None,
            OfferReply::Wait if file.is_none() && Instant::now() > deadline => {
                "the other nodes did not return in time".to_string()
            }
            OfferReply::Wait => {
                sleep(OFFER_INTERVAL).await;
                continue;
            }
            OfferReply::Capture(report) => {
                let request = CaptureRequest {
                    part: offer.part_id(restored),
                    assignment: staged.shim_input.id,
                    is_reporter: offer.report.as_ref() == Some(&report),
                    report: Some(report),
                    have_ranks_exited: true,
                    has_succeeded: false,
                    obsolete_directories: None,
                    kept_steps: None,
                };
                match capture(context, directory, &request).await {
                    Ok((new_file, archive)) => {
                        (file, offer.archive) = (Some(new_file), Some(archive));
                        continue;
                    }
                    Err(error) => format!("node {} cannot copy it: {error}", context.node_name),
                }
            }
        };
        tracing::warn!(failure, "cannot save the last checkpoint from before the restore");
        offer.failure = Some(to_cause(&failure));
    }
}

async fn capture(
    context: &StageContext,
    directory: &CheckpointDirectory,
    request: &CaptureRequest,
) -> io::Result<(NewArchives, Archive)> {
    let file = context.checkpoints.store.create_directory()?;
    let input = CaptureInput { shared_count_max: 0, ..directory.capture_input(request) };
    match directory.capture(input, &file.handle).await? {
        CaptureOutcome::Captured(archive, _) => Ok((file, archive)),
        CaptureOutcome::NotReady(cause) => Err(io::Error::other(cause)),
        CaptureOutcome::Superseded | CaptureOutcome::Unchanged(_) => {
            Err(io::Error::other("the job had begun to overwrite or delete it"))
        }
    }
}

async fn send_offer(context: &StageContext, offer: &PartOffer) -> Result<OfferReply, String> {
    let offer = offer.to_payload().map_err(|error| error.to_string())?;
    let call = |mut client: link::Client| {
        let request = OfferInterruptedPartRequest { offer: offer.clone() };
        async move { client.offer_interrupted_part(request).await }
    };
    let response = link::call_any_coordinator_leader_first(&context.cluster, &call).await?;
    OfferReply::from_payload(&response.reply).map_err(|error| error.to_string())
}
