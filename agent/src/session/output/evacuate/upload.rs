//! Stores one archive on two coordinators. The archive is streamed to each while it is being
//! created, so it takes no space on the node. A coordinator may instead direct the archive to the
//! cluster's bucket. The archive is then streamed there, and the coordinators receive only its
//! stub.

use super::TaskAttempt;
use super::archive_stream::{PIECE_BYTES_MAX, stream_archive};
use super::bucket_upload::{UploadedObject, upload_to_bucket};
use super::packers::Packers;
use super::tree_upload::upload_tree;
use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use crate::cluster::link;
use crate::limits::REPLICA_COUNT;
use crate::session::SessionState;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status};
use yard_agent_base::logs::AttemptLogs;
use yard_agent_sys::wall_ms;
use yard_common::id::MemberId;
use yard_core::agent::coordinators_by_log_replica_preference;
use yard_core::checkpoints::DurableStorage;
use yard_proto::internal::SimilarObject;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{
    AssignmentRef, EvacuatedCopyHeader, OutputHeader, OutputListing, PutOutputRequest,
    PutOutputResponse,
};
use yard_runtime::digest::Hash;

/// How long a coordinator may take to answer whether it needs a copy.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it may take to receive and store a stub.
const STUB_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of archive pieces that are queued for one coordinator.
const QUEUED_PIECES_MAX: usize = 4;

/// Describes one *copy*, a set of files that the coordinators store as one archive: one output of
/// an attempt, its undeclared files, its logs, a batch's results, or a part of a checkpoint.
pub(super) struct CopySpec {
    pub(super) name: String,
    pub(super) source: CopySource,
    pub(super) size_bytes: u64,
    /// When the files expire; `u64::MAX` for never.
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
/// the node's attempts, one chain, one checkpoint part, or one batch worker.
pub(super) struct Uploader<'a> {
    session: &'a SessionState,
    /// The client or the connection error of each coordinator. This uploader does not retry a
    /// coordinator that was unreachable.
    clients: Mutex<BTreeMap<MemberId, Result<link::Client, Status>>>,
    packers: Packers,
}

/// The responses of the coordinators about one copy.
#[derive(Debug, Default)]
pub(super) struct ResponseTally {
    pub(super) coordinator_count: usize,
    /// The coordinators that have the copy.
    pub(super) holders: Vec<MemberId>,
    /// The number of coordinators that have no record of the attempt. They accept no copy of its
    /// files.
    pub(super) not_found_count: usize,
    /// Whether a coordinator reported that the job was removed.
    pub(super) is_job_removed: bool,
    /// Whether a coordinator reported that it stores the copy's data in the bucket.
    pub(super) is_in_bucket: bool,
    /// The first problem. `None` once enough coordinators have the copy, or it is not needed.
    pub(super) problem: Option<EvacuationProblem>,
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
            required_replica_count.saturating_sub(self.holders.len())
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
                self.holders.extend(is_stored.then_some(id));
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
        self.problem.get_or_insert(problem);
        false
    }
}

impl<'a> Uploader<'a> {
    pub(super) fn new(session: &'a SessionState) -> Uploader<'a> {
        Uploader { session, clients: Mutex::default(), packers: Packers::default() }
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
        let mut tally = self.store_on_coordinators(attempt, copy, listing).await;
        tally.problem.take().map_or_else(|| Ok(tally.storage()), Err)
    }

    /// Like [`Uploader::store`], but also reports which coordinators have the copy.
    pub(super) async fn store_on_coordinators(
        &self,
        attempt: TaskAttempt,
        copy: &CopySpec,
        listing: Option<OutputListing>,
    ) -> ResponseTally {
        let mut tally = ResponseTally::default();
        tally.problem = self.try_coordinators(attempt, copy, listing, &mut tally).await.err();
        tally
    }

    async fn try_coordinators(
        &self,
        attempt: TaskAttempt,
        copy: &CopySpec,
        listing: Option<OutputListing>,
        tally: &mut ResponseTally,
    ) -> Result<(), EvacuationProblem> {
        let members = self.session.cluster.roster_store.subscribe().borrow().members.clone();
        let preferred_ids =
            coordinators_by_log_replica_preference(attempt.job, members.iter().map(|(id, _)| *id));
        let mut candidates = preferred_ids
            .iter()
            .filter_map(|id| members.iter().find(|(member_id, _)| member_id == id));
        tally.coordinator_count = members.len();
        let header_for = |listing, purpose| build_header_message(attempt, copy, listing, purpose);
        // A coordinator that has chosen the bucket, and the object once it is uploaded.
        let mut bucket_coordinator = None;
        let mut object = None;

        loop {
            let mut targets = Vec::new();
            while targets.len() < tally.missing_replica_count() {
                let Some((id, address)) = candidates.next() else { break };
                let client = self.get_or_connect(*id, address);
                let response =
                    query_coordinator(client.clone(), header_for(None, PutPurpose::Query)).await;

                match &response {
                    Ok(response) if response.uses_bucket => {
                        let similar_objects = response.similar_objects.clone();
                        let client = client.clone().ok();
                        bucket_coordinator =
                            bucket_coordinator.or(client.zip(Some(similar_objects)));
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
                return Ok(());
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
                return Err(tally.problem.take().unwrap_or_else(no_coordinator_problem));
            }

            if let Some(coordinator) = bucket_coordinator.take().filter(|_| object.is_none()) {
                let query_message = header_for(None, PutPurpose::Query);
                object = Some(self.upload_object(copy, coordinator, query_message).await?);
            }
            let header_message = header_for(listing.clone(), PutPurpose::Upload);
            let uploads = targets.into_iter().map(|(id, client)| {
                let upload = self.send(copy, object.as_ref(), client, header_message.clone());
                async move { (id, upload.await) }
            });
            for (id, response) in join_all(uploads).await {
                tally.record_response(id, response?);
            }
        }
    }

    /// Uploads the archive of a copy to the bucket, with URLs from `coordinator`, or from the
    /// others if that one fails.
    async fn upload_object(
        &self,
        copy: &CopySpec,
        (coordinator, similar_objects): (link::Client, Vec<SimilarObject>),
        query_message: PutOutputRequest,
    ) -> Result<UploadedObject, EvacuationProblem> {
        let (piece_tx, piece_rx) = mpsc::channel(QUEUED_PIECES_MAX);
        let permits = &self.session.evacuation.chunk_permits;
        let members = self.session.cluster.roster_store.subscribe().borrow().members.clone();
        let others = members.iter().flat_map(|(id, address)| self.get_or_connect(*id, address));
        let coordinators = [coordinator].into_iter().chain(others).collect();
        let (archive_result, upload_result) = tokio::join!(
            stream_archive(self.session, &self.packers, copy, piece_tx),
            upload_to_bucket(permits, coordinators, (query_message, &similar_objects), piece_rx)
        );
        archive_result.map_err(archive_problem).and(upload_result)
    }

    /// Sends the archive of a copy to a coordinator, or only its stub if it is in the bucket. Fails
    /// if the archive cannot be read.
    async fn send(
        &self,
        copy: &CopySpec,
        object: Option<&UploadedObject>,
        mut client: link::Client,
        header_message: PutOutputRequest,
    ) -> Result<Result<PutOutputResponse, Status>, EvacuationProblem> {
        if let Some(object) = object {
            let pieces = object.stub_data.chunks(PIECE_BYTES_MAX).map(|piece| PutOutputRequest {
                payload: Some(Payload::Data(object.stub_data.slice_ref(piece))),
            });
            let messages: Vec<_> =
                [object.stub_header(header_message)].into_iter().chain(pieces).collect();
            let response =
                timeout(STUB_TIMEOUT, client.put_output(tokio_stream::iter(messages))).await;
            return Ok(response
                .unwrap_or_else(|_| Err(timeout_status()))
                .map(tonic::Response::into_inner));
        }
        let (piece_tx, piece_rx) = mpsc::channel(QUEUED_PIECES_MAX);
        let (archive_result, response) = tokio::join!(
            stream_archive(self.session, &self.packers, copy, piece_tx),
            upload_tree(client, header_message, piece_rx)
        );
        archive_result.map(|()| response).map_err(archive_problem)
    }

    fn lock_clients(&self) -> MutexGuard<'_, BTreeMap<MemberId, Result<link::Client, Status>>> {
        self.clients.lock()
    }

    fn get_or_connect(&self, id: MemberId, address: &str) -> Result<link::Client, Status> {
        let connect = || self.session.cluster.new_client(id, address);
        self.lock_clients().entry(id).or_insert_with(connect).clone()
    }
}

fn archive_problem(error: io::Error) -> EvacuationProblem {
    let problem = EvacuationProblem::temporary(None, UNKNOWN_SIZE, error.to_string());
    EvacuationProblem { is_unreadable: true, ..problem }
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
        timeout(QUERY_TIMEOUT, client.put_output(tokio_stream::once(header_message))).await;
    Ok(response.map_err(|_| timeout_status())??.into_inner())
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
            tally.problem.map(|problem| problem.reason).unwrap_or_default(),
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
