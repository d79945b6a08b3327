//! Stores one archive on two coordinators. The archive is streamed to both while it is being
//! created, so it takes no space on the node. A coordinator may instead direct the archive to the
//! cluster's bucket. The archive is then streamed there, and the coordinators receive only its
//! stub.

use super::TaskAttempt;
use super::archive_stream::{ArchiveSpec, PIECE_BYTES_MAX, stream_archive};
use super::bucket_upload::{UploadedObject, upload_to_bucket};
use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use crate::cluster::link;
use crate::limits::REPLICA_COUNT;
use crate::session::SessionState;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use yard_agent_base::logs::AttemptLogs;
use yard_agent_sys::wall_ms;
use yard_common::id::MemberId;
use yard_core::agent::coordinators_by_log_replica_preference;
use yard_core::checkpoints::DurableStorage;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{
    AssignmentRef, EvacuatedCopyHeader, OutputHeader, OutputListing, PutOutputRequest,
    PutOutputResponse,
};
use yard_runtime::digest::Hash;
use yard_runtime::shutdown::CancellationToken;

/// How long a coordinator may take to accept a piece, or to answer whether it needs a copy. This
/// must be less than 30 seconds: while one coordinator stalls, the other receives nothing, and a
/// coordinator aborts an upload after 30 seconds without data.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a coordinator may take to respond after the last piece of an upload was queued.
const UPLOAD_RESPONSE_TIMEOUT: Duration = STALL_TIMEOUT.saturating_mul(3);
/// The number of archive pieces that are queued for one coordinator.
const QUEUED_PIECES_MAX: usize = 4;

/// Describes one *copy*, a set of files that the coordinators store as one archive: one output of
/// an attempt, its undeclared files, its logs, a batch's results, or a part of a checkpoint.
pub(super) struct CopySpec {
    pub(super) name: String,
    pub(super) source: CopySource,
    pub(super) size_bytes: u64,
    /// When the files expire.
    pub(super) expires_at_wall_ms: u64,
    /// A hash that changes whenever the copy's files change.
    pub(super) version: Hash,
    /// The allocation of the attempt; 0 if unknown.
    pub(super) allocation_id: u64,
    /// Whether the job wrote no data for this copy, for example because the node was only a spare.
    pub(super) is_empty: bool,
}

/// Where the files of a copy are.
pub(super) enum CopySource {
    /// A directory that is read as the Unix user named `login`, or as the agent's user if `login`
    /// is empty.
    Directory {
        login: String,
        path: PathBuf,
        /// The attempt whose seal the directory must match, if it is a finished output.
        attempt: Option<crate::uncopied_outputs::AttemptKey>,
    },
    Logs(AttemptLogs),
    /// An archive that already exists: a checkpoint part, identified by the hash of its manifest.
    CheckpointArchive(Hash),
}

/// Uploads copies, and caches its connections. An uploader is short-lived: it serves one pass over
/// the node's attempts, one checkpoint part, or one batch worker.
pub(super) struct Uploader<'a> {
    session: &'a SessionState,
    /// The client or the connection error of each coordinator. This uploader does not retry a
    /// coordinator that was unreachable.
    clients: Mutex<BTreeMap<MemberId, Result<link::Client, Status>>>,
}

/// The responses of the coordinators about one copy.
#[derive(Debug, Default)]
struct ResponseTally {
    coordinator_count: usize,
    stored_count: usize,
    /// The number of coordinators that have no record of the attempt. They accept no copy of its
    /// files.
    not_found_count: usize,
    /// Whether a coordinator reported that the job was removed.
    is_job_removed: bool,
    /// Whether a coordinator reported that it stores the copy's data in the bucket.
    is_in_bucket: bool,
    first_problem: Option<EvacuationProblem>,
}

impl ResponseTally {
    /// The number of coordinators that must still store the copy. Those that have no record of the
    /// attempt are not required, but at least one coordinator always is.
    fn missing_replica_count(&self) -> usize {
        let required_replica_count =
            REPLICA_COUNT.min(self.coordinator_count.saturating_sub(self.not_found_count).max(1));
        if self.is_job_removed {
            0
        } else {
            required_replica_count.saturating_sub(self.stored_count)
        }
    }

    fn storage(&self) -> DurableStorage {
        if self.is_in_bucket { DurableStorage::Bucket } else { DurableStorage::Coordinators }
    }

    /// Whether no coordinator has a record of the attempt, which can happen after the cluster was
    /// restored from a backup.
    fn is_attempt_unknown(&self) -> bool {
        self.not_found_count > 0 && self.not_found_count >= self.coordinator_count
    }

    /// Records a response. Returns whether the coordinator lacks the copy, and is ready for an
    /// upload.
    fn record_response(
        &mut self,
        id: MemberId,
        response: Result<PutOutputResponse, Status>,
    ) -> bool {
        // A tally knows neither the copy's job nor its size, so each `EvacuationProblem` below has
        // `None` and `UNKNOWN_SIZE` for them.
        let problem = match response {
            Ok(PutOutputResponse { is_stored, is_job_removed, uses_bucket, .. }) => {
                self.is_in_bucket |= is_stored && uses_bucket;
                self.stored_count += usize::from(is_stored);
                self.is_job_removed |= is_job_removed;
                return !is_stored && !is_job_removed;
            }
            Err(status) if status.code() == Code::NotFound => {
                self.not_found_count += 1;
                return false;
            }
            Err(status) if status.code() == Code::ResourceExhausted => {
                let reason = format!("coordinator {id} has no space: {}", status.message());
                EvacuationProblem::permanent(None, UNKNOWN_SIZE, reason)
            }
            Err(status) if is_unreachable(&status) => {
                let reason = format!("cannot reach coordinator {id}: {}", status.message());
                EvacuationProblem::temporary(None, UNKNOWN_SIZE, reason)
            }
            Err(status) => EvacuationProblem::temporary(
                None,
                UNKNOWN_SIZE,
                format!("coordinator {id}: {}", status.message()),
            ),
        };
        self.first_problem.get_or_insert(problem);
        false
    }
}

impl<'a> Uploader<'a> {
    pub(super) fn new(session: &'a SessionState) -> Uploader<'a> {
        Uploader { session, clients: Mutex::default() }
    }

    /// Stores a copy. Succeeds when enough coordinators have it on their disks, or when it is not
    /// needed: its job was removed, or it is empty and no coordinator knows its attempt. `listing`,
    /// the attempt's list of outputs, is stored with the copy.
    pub(super) async fn store(
        &self,
        attempt: TaskAttempt,
        copy: &CopySpec,
        listing: Option<OutputListing>,
    ) -> Result<DurableStorage, EvacuationProblem> {
        let members = self.session.cluster.roster_store.subscribe().borrow().members.clone();
        let preferred_ids =
            coordinators_by_log_replica_preference(attempt.job, members.iter().map(|(id, _)| *id));
        let mut candidates = preferred_ids
            .iter()
            .filter_map(|id| members.iter().find(|(member_id, _)| member_id == id));
        let mut tally =
            ResponseTally { coordinator_count: members.len(), ..ResponseTally::default() };
        let header_for = |listing, purpose| build_header_message(attempt, copy, listing, purpose);
        // A coordinator that has chosen the bucket, and the object once it is uploaded.
        let mut bucket_coordinator = None;
        let mut object = None;
        // The first answer decides, so that all coordinators get the same archive.
        let mut accepts_chunks = None;
        loop {
            let mut targets = Vec::new();
            while targets.len() < tally.missing_replica_count() {
                let Some((id, address)) = candidates.next() else { break };
                let client = self.get_or_connect(*id, address);
                let response =
                    query_coordinator(client.clone(), header_for(None, PutPurpose::Query)).await;
                if let Ok(response) = &response {
                    accepts_chunks.get_or_insert(response.accepts_chunks);
                }
                match &response {
                    Ok(response) if response.uses_bucket => {
                        bucket_coordinator = client.clone().ok();
                    }
                    Err(status) if is_unreachable(status) => {
                        self.lock_clients().insert(*id, Err(status.clone()));
                    }
                    Ok(_) | Err(_) => {}
                }
                if tally.record_response(*id, response) {
                    targets.extend(client.map(|client| (*id, client)));
                }
            }
            if tally.missing_replica_count() == 0 || (tally.is_attempt_unknown() && copy.is_empty) {
                return Ok(tally.storage());
            }
            if tally.is_attempt_unknown() {
                let reason = format!(
                    "the coordinators have no record of its attempt, as after a restore; copy the \
                     files of all such jobs from {} on the machine, then remove it with --force",
                    self.session.paths.logs_root().display()
                );
                return Err(EvacuationProblem::permanent(None, UNKNOWN_SIZE, reason));
            }
            if targets.is_empty() {
                let no_coordinator_problem = || {
                    EvacuationProblem::temporary(
                        None,
                        UNKNOWN_SIZE,
                        "no coordinator is known".into(),
                    )
                };
                return Err(tally.first_problem.unwrap_or_else(no_coordinator_problem));
            }
            let archive = ArchiveSpec { copy, uses_chunks: accepts_chunks == Some(true) };
            if let Some(coordinator) = bucket_coordinator.take().filter(|_| object.is_none()) {
                let query_message = header_for(None, PutPurpose::Query);
                object = Some(self.upload_object(archive, coordinator, query_message).await?);
            }
            let header_message = header_for(listing.clone(), PutPurpose::Upload);
            for (id, response) in
                self.send(archive, object.as_ref(), targets, header_message).await?
            {
                tally.record_response(id, response);
            }
        }
    }

    /// Uploads the archive of a copy to the bucket, with URLs from `coordinator`, or from the
    /// others if that one fails.
    async fn upload_object(
        &self,
        archive: ArchiveSpec<'_>,
        coordinator: link::Client,
        query_message: PutOutputRequest,
    ) -> Result<UploadedObject, EvacuationProblem> {
        let (piece_tx, piece_rx) = mpsc::channel(QUEUED_PIECES_MAX);
        let permits = &self.session.evacuation.chunk_permits;
        let members = self.session.cluster.roster_store.subscribe().borrow().members.clone();
        let others = members.iter().flat_map(|(id, address)| self.get_or_connect(*id, address));
        let coordinators = [coordinator].into_iter().chain(others).collect();
        let (archive_result, upload_result) = tokio::join!(
            stream_archive(self.session, archive, piece_tx),
            upload_to_bucket(permits, coordinators, query_message, piece_rx)
        );
        archive_result.map_err(archive_problem).and(upload_result)
    }

    /// Sends the archive of a copy to coordinators, or only its stub if it is in the bucket.
    async fn send(
        &self,
        archive: ArchiveSpec<'_>,
        object: Option<&UploadedObject>,
        targets: Vec<(MemberId, link::Client)>,
        mut header_message: PutOutputRequest,
    ) -> Result<Vec<(MemberId, Result<PutOutputResponse, Status>)>, EvacuationProblem> {
        let (piece_tx, piece_rx) = mpsc::channel(QUEUED_PIECES_MAX);
        if let Some(object) = object {
            header_message = object.stub_header(header_message);
        }
        let produce_pieces = async move {
            let Some(object) = object else {
                return stream_archive(self.session, archive, piece_tx).await;
            };
            for piece in object.stub_data.chunks(PIECE_BYTES_MAX) {
                // If all uploads have failed, their responses give the cause.
                let _ = piece_tx.send(object.stub_data.slice_ref(piece)).await;
            }
            Ok(())
        };
        let (archive_result, responses) =
            tokio::join!(produce_pieces, send_to_all(targets, header_message, piece_rx));
        archive_result.map(|()| responses).map_err(archive_problem)
    }

    fn lock_clients(&self) -> MutexGuard<'_, BTreeMap<MemberId, Result<link::Client, Status>>> {
        self.clients.lock()
    }

    fn get_or_connect(&self, id: MemberId, address: &str) -> Result<link::Client, Status> {
        let cluster = &self.session.cluster;
        let connect = || {
            let relay = cluster.relay_address_for(address);
            let client = link::client_for_member(relay.as_deref(), id, address, &cluster.tls);
            client.map_err(|error| Status::unavailable(error.to_string()))
        };
        self.lock_clients().entry(id).or_insert_with(connect).clone()
    }
}

fn archive_problem(error: io::Error) -> EvacuationProblem {
    EvacuationProblem::temporary(None, UNKNOWN_SIZE, error.to_string())
}

fn is_unreachable(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    matches!(status.code(), Unavailable | Unknown | Cancelled | DeadlineExceeded)
}

/// The purpose of a `put_output` call: to ask whether a copy is needed, or to upload it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PutPurpose {
    Query,
    Upload,
}

/// The first message of a `put_output` call, which describes the copy.
fn build_header_message(
    attempt: TaskAttempt,
    copy: &CopySpec,
    listing: Option<OutputListing>,
    purpose: PutPurpose,
) -> PutOutputRequest {
    let evacuated = EvacuatedCopyHeader {
        expires_wall_ms: copy.expires_at_wall_ms,
        remaining_ms: copy.expires_at_wall_ms.saturating_sub(wall_ms()),
        version: copy.version.to_vec().into(),
        size_bytes: copy.size_bytes,
        is_probe: purpose == PutPurpose::Query,
        listing,
        supports_bucket: true,
        bucket_upload: None,
    };
    let assignment = Some(AssignmentRef {
        allocation_id: copy.allocation_id,
        group_index: 0,
        job_id: attempt.job.0,
        task_index: attempt.task,
        attempt: attempt.number.0,
    });
    let header = OutputHeader { assignment, name: copy.name.clone(), evacuated: Some(evacuated) };
    PutOutputRequest { payload: Some(Payload::Header(header)) }
}

fn timeout_status() -> Status {
    Status::deadline_exceeded("it does not respond")
}

/// Sends a header without data (`is_probe` in the protocol), to ask a coordinator whether it
/// already has the copy and, if not, whether it has space for it. No file is read for this.
pub(super) async fn query_coordinator(
    client: Result<link::Client, Status>,
    header_message: PutOutputRequest,
) -> Result<PutOutputResponse, Status> {
    let mut client = client?;
    let response =
        timeout(STALL_TIMEOUT, client.put_output(tokio_stream::once(header_message))).await;
    Ok(response.map_err(|_| timeout_status())??.into_inner())
}

/// Sends the pieces to all targets. A target that fails or stalls does not stop the others.
async fn send_to_all(
    targets: Vec<(MemberId, link::Client)>,
    header_message: PutOutputRequest,
    mut pieces: mpsc::Receiver<Bytes>,
) -> Vec<(MemberId, Result<PutOutputResponse, Status>)> {
    // Start the calls only once the first piece is ready: a coordinator would time out while the
    // files are being hashed.
    let Some(first_piece) = pieces.recv().await else { return Vec::new() };
    // The token serves as a one-time event: it is cancelled once there is nothing more to send.
    let all_sent_token = &CancellationToken::new();
    let mut queues = Vec::new();
    let mut calls = Vec::new();
    for (id, mut client) in targets {
        let (queue, request_rx) = mpsc::channel(QUEUED_PIECES_MAX);
        let _ = queue.try_send(header_message.clone());
        queues.push(queue);
        calls.push(async move {
            let timeout_after_send = async {
                all_sent_token.cancelled().await;
                sleep(UPLOAD_RESPONSE_TIMEOUT).await;
            };
            tokio::select! {
                response = client.put_output(ReceiverStream::new(request_rx)) => {
                    (id, response.map(tonic::Response::into_inner))
                }
                () = timeout_after_send => (id, Err(timeout_status())),
            }
        });
    }
    let feed_queues = async move {
        let mut next_piece = Some(first_piece);
        while let Some(data) = next_piece.filter(|_| !queues.is_empty()) {
            for queue in std::mem::take(&mut queues) {
                let request = PutOutputRequest { payload: Some(Payload::Data(data.clone())) };
                if queue.send_timeout(request, STALL_TIMEOUT).await.is_ok() {
                    queues.push(queue);
                }
            }
            next_piece = pieces.recv().await;
        }
        // Dropping the queues completes the uploads. Dropping `pieces` stops the archive writer if
        // all uploads have failed.
        drop((queues, pieces));
        all_sent_token.cancel();
    };
    let ((), responses) = tokio::join!(feed_queues, join_all(calls));
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many coordinators must still store the copy after these responses, and the first
    /// problem's reason. The response `ready` means that the coordinator lacks the copy, and would
    /// accept it.
    fn missing_and_reason_after(coordinator_count: usize, responses: &[&str]) -> (usize, String) {
        let mut tally = ResponseTally { coordinator_count, ..ResponseTally::default() };
        for (id, response) in (1..).zip(responses) {
            let is_stored = *response == "stored";
            let is_job_removed = *response == "removed";
            let response = match *response {
                "down" => Err(Status::unavailable("refused")),
                "full" => Err(Status::resource_exhausted("quota")),
                "not found" => Err(Status::not_found("attempt")),
                _ => Ok(PutOutputResponse { is_stored, is_job_removed, ..Default::default() }),
            };
            tally.record_response(MemberId(id), response);
        }
        (
            tally.missing_replica_count(),
            tally.first_problem.map(|problem| problem.reason).unwrap_or_default(),
        )
    }

    fn missing_count_after(coordinator_count: usize, responses: &[&str]) -> usize {
        let (missing_count, _reason) = missing_and_reason_after(coordinator_count, responses);
        missing_count
    }

    #[test]
    fn a_copy_is_durable_on_two_coordinators_or_on_the_only_one() {
        assert_eq!(missing_count_after(1, &["stored"]), 0);
        assert_eq!(missing_count_after(3, &["stored", "ready"]), 1);
        assert_eq!(missing_count_after(3, &["down", "stored", "stored"]), 0);
        let reason = "coordinator 2 has no space: quota".to_string();
        assert_eq!(missing_and_reason_after(3, &["stored", "full", "down"]), (1, reason));
        assert_eq!(missing_count_after(0, &[]), 1, "an empty roster saves nothing");
    }

    #[test]
    fn files_are_abandoned_only_if_their_job_was_removed() {
        assert_eq!(missing_count_after(3, &["down", "removed"]), 0);
        assert_eq!(missing_count_after(3, &["not found", "not found", "not found"]), 1);
        assert_eq!(missing_count_after(3, &["not found", "not found", "stored"]), 0);
        assert_eq!(missing_count_after(3, &["not found", "not found", "down"]), 1);
    }
}
