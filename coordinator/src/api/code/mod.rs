//! Transfers of job code: users upload it, coordinators replicate it, and agents fetch it. A *tree*
//! is the set of files of one upload, identified by its owner and the hash of its manifest (the
//! file list, `list` in the public API). Between coordinators, `report_tree_presence` answers
//! whether a tree is present (the RPC `HoldTree`), and `receive_bundle` accepts a pushed code
//! bundle (`PutPack`).
//!
//! **Invariants.** A user can upload only trees of their own. An agent requests code by job id,
//! never by tree, and only for a job that has an assignment on its node.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::bundles::{BundleError, ContentReader, TreeId, Upload};
use crate::env::run_blocking;
use crate::replication::{QuorumOutcome, code_of_unfinished_jobs, replicate_code};
use crate::sessions::ResponseStream;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{JobId, NodeId, PrincipalId};
use yard_common::limits::{CODE_BYTES_MAX, CODE_FILES_MAX, CODE_MANIFEST_BYTES_MAX};
use yard_core::job::CodeRef;
use yard_core::state::State;
use yard_proto::internal::{self, ContentPiece, put_bundle_request};
use yard_proto::v1::code_service_server::CodeService;
use yard_proto::v1::{self, upload_request, upload_response};
use yard_runtime::archive::{ContentId, Manifest};
use yard_runtime::digest::Hash;

/// How long to wait for the next message of an upload.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum length of the version-control revision that is stored with a job's code.
const REVISION_CHARS_MAX: usize = 64;

#[tonic::async_trait]
impl CodeService for Api {
    type UploadStream = ResponseStream<v1::UploadResponse>;

    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadRequest>>,
    ) -> Result<Response<Self::UploadStream>, Status> {
        let user = ApiCaller::from_request(&request).user()?;
        Ok(Response::new(self.receive_upload(user, request.into_inner())))
    }
}

/// The phase of an upload.
enum UploadState {
    /// The client is sending the manifest.
    ReceivingManifest(Streaming<v1::UploadRequest>),
    /// The client is sending the file contents that this coordinator lacks.
    ReceivingContents(Streaming<v1::UploadRequest>, UploadManifest),
}

/// The manifest of an upload, and which of its file contents this coordinator lacks.
struct UploadManifest {
    /// The manifest as the client sent it.
    encoded: Bytes,
    manifest: Manifest,
    /// The distinct file contents that the manifest refers to.
    contents: Vec<ContentId>,
    /// The indexes into `contents` of the file contents that this coordinator lacks.
    missing_indexes: Vec<u32>,
}

impl UploadManifest {
    fn missing_contents(&self) -> Vec<ContentId> {
        contents_at(&self.contents, &self.missing_indexes)
    }
}

fn contents_at(contents: &[ContentId], indexes: &[u32]) -> Vec<ContentId> {
    indexes.iter().filter_map(|index| contents.get(*index as usize).copied()).collect()
}

impl Api {
    /// Receives an upload. The first response lists the missing file contents, and the second
    /// confirms that the tree is stored.
    fn receive_upload(
        &self,
        user: PrincipalId,
        requests: Streaming<v1::UploadRequest>,
    ) -> ResponseStream<v1::UploadResponse> {
        let initial_state = Some((self.clone(), UploadState::ReceivingManifest(requests)));
        Box::pin(stream::unfold(initial_state, move |upload_state| async move {
            let (api, upload_state) = upload_state?;
            let phase_result = match upload_state {
                UploadState::ReceivingManifest(mut requests) => {
                    api.receive_manifest(user, &mut requests).await.map(|upload_manifest| {
                        let positions = upload_manifest.missing_indexes.clone();
                        let missing = v1::MissingFiles { positions };
                        let next_state =
                            Some((api, UploadState::ReceivingContents(requests, upload_manifest)));
                        (upload_response::What::Missing(missing), next_state)
                    })
                }
                UploadState::ReceivingContents(requests, upload_manifest) => {
                    let result = api.store_upload(user, requests, &upload_manifest).await;
                    result.map(|code| (upload_response::What::Stored(code), None))
                }
            };
            Some(match phase_result {
                Ok((response, next_state)) => {
                    (Ok(v1::UploadResponse { what: Some(response) }), next_state)
                }
                Err(refusal) => (Err(refusal.into()), None),
            })
        }))
    }

    async fn receive_manifest(
        &self,
        user: PrincipalId,
        requests: &mut Streaming<v1::UploadRequest>,
    ) -> Result<UploadManifest, Refusal> {
        let mut bytes = BytesMut::new();
        loop {
            match next_upload_message(requests).await?.and_then(|request| request.what) {
                Some(upload_request::What::List(piece)) => {
                    if bytes.len() + piece.len() > CODE_MANIFEST_BYTES_MAX {
                        let problem =
                            format!("the file list exceeds {CODE_MANIFEST_BYTES_MAX} bytes");
                        return Err(Refusal::invalid("list", &problem));
                    }
                    bytes.extend_from_slice(&piece);
                }
                Some(upload_request::What::ListEnd(_)) => break,
                Some(upload_request::What::Data(_)) | None => {
                    return Err(Refusal::invalid("list", "must come first, and end with list_end"));
                }
            }
        }
        let bytes = bytes.freeze();
        let manifest = self.parse_manifest(bytes.clone()).await?;
        let contents = manifest.contents();
        let missing_indexes =
            self.code_bundles.verify_and_find_missing(user, contents.clone()).await?;
        Ok(UploadManifest { encoded: bytes, manifest, contents, missing_indexes })
    }

    /// Parses a manifest and checks its limits. Parsing a long manifest is slow, so it runs on a
    /// blocking thread.
    pub(crate) async fn parse_manifest(&self, bytes: Bytes) -> Result<Manifest, Refusal> {
        let parse = move || Ok::<_, io::Error>(Manifest::from_bytes(&bytes));
        let manifest = run_blocking(&*self.env, parse).await.map_err(BundleError::from)?;
        let manifest = manifest.map_err(|error| Refusal::invalid("list", &error.to_string()))?;
        let file_count = manifest.entries().len();
        let size_bytes = manifest.total_file_bytes();
        if file_count > CODE_FILES_MAX || size_bytes > CODE_BYTES_MAX {
            let problem = format!(
                "the upload has {file_count} files and {size_bytes} bytes; the limits are \
                 {CODE_FILES_MAX} files and {CODE_BYTES_MAX} bytes"
            );
            return Err(Refusal::invalid("list", &problem));
        }
        Ok(manifest)
    }

    /// Receives the missing file contents, and replicates the tree to a majority of the
    /// coordinators.
    async fn store_upload(
        &self,
        user: PrincipalId,
        mut requests: Streaming<v1::UploadRequest>,
        upload_manifest: &UploadManifest,
    ) -> Result<v1::CodeRef, Refusal> {
        let tree_hash = Manifest::hash_of(&upload_manifest.encoded);
        let tree = (user, tree_hash);
        if self.code_bundles.touch_and_read_file_list(tree).await?.is_none() {
            let mut upload = self.begin_upload(user, upload_manifest).await?;
            while let Some(request) = next_upload_message(&mut requests).await? {
                let Some(upload_request::What::Data(data)) = request.what else {
                    return Err(Refusal::invalid("data", "only data may follow the list"));
                };
                upload.write(data).await?;
            }
            upload.finish().await?;
        }
        match replicate_code(self, tree).await? {
            QuorumOutcome::OnMajority => {}
            QuorumOutcome::Missing => return Err(code_missing_error()),
            QuorumOutcome::OnMinority(reason) => return Err(too_few_replicas_error(&reason)),
        }
        Ok(v1::CodeRef {
            tree: tree_hash.to_vec().into(),
            bytes: upload_manifest.manifest.total_file_bytes(),
            files: u32::try_from(upload_manifest.manifest.entries().len()).unwrap_or(u32::MAX),
            revision: String::new(),
        })
    }

    /// Starts to store an upload. If the store is full, collects its garbage and tries again. The
    /// store cannot do that automatically: it evicts nothing until it is given the list of trees
    /// that unfinished jobs need.
    async fn begin_upload(
        &self,
        user: PrincipalId,
        upload_manifest: &UploadManifest,
    ) -> Result<Upload, BundleError> {
        let begin = || {
            self.code_bundles.begin_upload(
                user,
                upload_manifest.encoded.clone(),
                upload_manifest.missing_contents(),
            )
        };
        match begin().await {
            // Collect garbage only once this coordinator has caught up. Before that, its state may
            // lack some unfinished jobs, whose code would then be evicted.
            Err(BundleError::Full(_)) if self.catch_up.is_done() => {}
            result => return result,
        }
        let (_, state) = self.raft.state();
        let find_needed_code = move || Ok::<_, io::Error>(code_of_unfinished_jobs(&state));
        self.code_bundles
            .collect_garbage(run_blocking(&*self.env, find_needed_code).await?)
            .await?;
        begin().await
    }

    /// Ensures that a majority of the coordinators store the code of a new job, and will retain it.
    pub(crate) async fn ensure_code_replicated(
        &self,
        owner: PrincipalId,
        code: &CodeRef,
    ) -> Result<(), Refusal> {
        // A client uploads its code only if the code is reported as missing, so a damaged copy must
        // be detected now.
        self.code_bundles.verify_tree_unless_recent((owner, code.manifest_sha256)).await?;
        match replicate_code(self, (owner, code.manifest_sha256)).await? {
            QuorumOutcome::OnMajority => Ok(()),
            QuorumOutcome::Missing => Err(code_missing_error()),
            QuorumOutcome::OnMinority(reason) => Err(too_few_replicas_error(&reason)),
        }
    }

    /// Reports to another coordinator whether this one has a tree. If it does not, and the request
    /// includes the manifest, also reports which file contents it lacks.
    pub(crate) async fn report_tree_presence(
        &self,
        request: internal::MissingCodeRequest,
    ) -> Result<internal::MissingCodeResponse, Refusal> {
        let owner = PrincipalId(request.owner_id);
        let tree: TreeId = (owner, parse_tree_hash(&request.manifest_sha256)?);
        if self.code_bundles.touch_and_read_file_list(tree).await?.is_some() {
            return Ok(internal::MissingCodeResponse {
                has_all_files: true,
                missing_indexes: Vec::new(),
            });
        }
        let missing_indexes = if request.manifest.is_empty() {
            Vec::new()
        } else {
            let contents = self.parse_manifest(request.manifest).await?.contents();
            self.code_bundles.verify_and_find_missing(owner, contents).await?
        };
        Ok(internal::MissingCodeResponse { has_all_files: false, missing_indexes })
    }

    /// Stores a code bundle that another coordinator pushes.
    pub(crate) async fn receive_bundle(
        &self,
        mut pieces: Streaming<internal::PutBundleRequest>,
    ) -> Result<internal::PutBundleResponse, Refusal> {
        let first_message = next_upload_message(&mut pieces).await?.and_then(|piece| piece.payload);
        let Some(put_bundle_request::Payload::Head(head)) = first_message else {
            return Err(Refusal::invalid("head", "must be the first message"));
        };
        let contents = self.parse_manifest(head.manifest.clone()).await?.contents();
        let contents = contents_at(&contents, &head.content_indexes);

        let mut upload = self
            .code_bundles
            .begin_upload(PrincipalId(head.owner_id), head.manifest, contents)
            .await?;
        while let Some(piece) = next_upload_message(&mut pieces).await? {
            let Some(put_bundle_request::Payload::Data(data)) = piece.payload else {
                return Err(Refusal::invalid("data", "only data may follow the head"));
            };
            upload.write(data).await?;
        }
        upload.finish().await?;
        Ok(internal::PutBundleResponse {})
    }

    /// Opens the code of a job for one of its nodes.
    pub(crate) async fn open_job_code(
        &self,
        node: NodeId,
        job: JobId,
    ) -> Result<(TreeId, Arc<ContentReader>), Refusal> {
        let (_, state) = self.raft.state();
        // This coordinator may not have applied the assignment yet, or may lack files that another
        // coordinator has, so both errors are retryable.
        let try_another_coordinator =
            |problem: &str| Refusal::unavailable(format!("{problem}; ask another coordinator"));
        let tree = assigned_job_tree(&state, node, job).ok_or_else(|| {
            try_another_coordinator(
                "this coordinator has no assignment of the job's code to the node",
            )
        })?;
        if let Some(reader) = self.code_bundles.open_tree(tree).await? {
            return Ok((tree, Arc::new(reader)));
        }
        if self.is_tree_lost(tree).await {
            tracing::error!(%job, "no coordinator has the code of a job");
            let message = "no coordinator has it any more: it was damaged, or lost with a \
                           coordinator or in a restore; submit the job again";
            return Err(Refusal::new(Code::DataLoss, ErrorCode::CodeMissing, message));
        }
        Err(try_another_coordinator("this coordinator does not have the job's code"))
    }

    /// Streams the archive of a job's code from `offset` to its end.
    pub(crate) fn read_code(
        &self,
        reader: Arc<ContentReader>,
        offset: u64,
    ) -> ResponseStream<Bytes> {
        let to_status = |error| Status::unavailable(format!("cannot read the job's code: {error}"));
        Box::pin(self.stream_archive(reader, offset..u64::MAX).map_err(to_status))
    }

    /// Streams a range of an archive on this coordinator, up to the archive's end.
    pub(crate) fn stream_archive(
        &self,
        reader: Arc<ContentReader>,
        range: Range<u64>,
    ) -> stream::BoxStream<'static, std::io::Result<Bytes>> {
        let end = range.end;
        let read_piece = move |(api, reader, offset): (Api, Arc<ContentReader>, u64)| async move {
            if offset >= end {
                return Ok(None);
            }
            let mut data = reader.read_piece(&*api.env, offset).await?;
            data.truncate(usize::try_from(end - offset).unwrap_or(usize::MAX));
            let next_offset = offset + data.len() as u64;
            Ok((!data.is_empty()).then_some((data, (api, reader, next_offset))))
        };
        Box::pin(stream::try_unfold((self.clone(), reader, range.start), read_piece))
    }

    /// Streams a job's code to an agent of 0.26.0.
    pub(crate) async fn fetch_job_code(
        &self,
        node: NodeId,
        request: internal::FetchTreeRequest,
    ) -> Result<ResponseStream<ContentPiece>, Refusal> {
        let (_, reader) = self.open_job_code(node, JobId(request.job_id)).await?;
        self.counters.count_job_code_request("coordinator");
        let (api, size_bytes) = (self.clone(), reader.len());
        // Serve a few nodes at full speed rather than all slowly, so that none times out.
        let permit = stream::once(self.code_bundles.read_permits().acquire_owned());
        Ok(Box::pin(permit.flat_map(move |permit| {
            api.read_code(Arc::clone(&reader), request.offset).map(move |data| {
                let _permit = &permit;
                data.map(|data| ContentPiece { data, size_bytes })
            })
        })))
    }

    /// Whether all coordinators report that they lack a tree. False if a coordinator does not
    /// respond, since that coordinator may still have the tree.
    async fn is_tree_lost(&self, (owner, tree_hash): TreeId) -> bool {
        let request = internal::MissingCodeRequest {
            owner_id: owner.0,
            manifest_sha256: tree_hash.to_vec().into(),
            manifest: Bytes::new(),
        };
        let other_peers = self.raft.peers().into_iter().filter(|(id, _)| *id != self.id);
        let requests = other_peers.map(|(id, peer)| {
            let request = request.clone();
            async move { self.peers.query_missing_code(id, &peer.address, request).await }
        });
        let responses = join_all(requests).await;
        // Check locally again: a repair may have copied the tree here in the meantime.
        responses.into_iter().all(|response| response.is_ok_and(|response| !response.has_all_files))
            && self
                .code_bundles
                .has_tree((owner, tree_hash))
                .await
                .is_ok_and(|is_present| !is_present)
    }
}

/// The tree of a job, if the job has code and `node` is one of its nodes or spares.
fn assigned_job_tree(state: &State, node: NodeId, job_id: JobId) -> Option<TreeId> {
    let job = state.jobs.get(job_id)?;
    let allocations = state.nodes.get(node)?.allocations.iter().map(|(id, ())| *id);
    // A spare prefetches the code.
    let mut allocations = allocations.chain(state.spares_on(node).map(|(id, _)| id));
    let is_assigned = allocations.any(|allocation_id| {
        state.allocations.get(allocation_id).is_some_and(|allocation| allocation.job == job_id)
    });
    let code = job.compiled.code.as_ref().filter(|_| is_assigned)?;
    Some((job.owner, code.manifest_sha256))
}

/// Converts a request's code reference to its stored form, with a sanitized revision.
pub(crate) fn code_ref_from_proto(code: &v1::CodeRef) -> Result<CodeRef, Refusal> {
    let revision: String =
        code.revision.chars().filter(|c| !c.is_control()).take(REVISION_CHARS_MAX).collect();
    Ok(CodeRef {
        manifest_sha256: parse_tree_hash(&code.tree)?,
        total_bytes: code.bytes,
        file_count: code.files,
        revision: (!revision.is_empty()).then(|| revision.into()),
    })
}

/// Converts a stored code reference to its API message.
pub(crate) fn code_ref_to_proto(code: &CodeRef) -> v1::CodeRef {
    v1::CodeRef {
        tree: code.manifest_sha256.to_vec().into(),
        bytes: code.total_bytes,
        files: code.file_count,
        revision: code.revision.as_deref().unwrap_or_default().into(),
    }
}

fn parse_tree_hash(bytes: &[u8]) -> Result<Hash, Refusal> {
    let wrong_length =
        || Refusal::invalid("code.tree", &format!("expected 32 bytes, found {}", bytes.len()));
    bytes.try_into().map_err(|_| wrong_length())
}

/// Receives the next message of an upload, with a timeout. `None` at the end of the stream.
pub(crate) async fn next_upload_message<T>(
    messages: &mut Streaming<T>,
) -> Result<Option<T>, Refusal> {
    let stalled = |_| Refusal::without_error_code(Code::DeadlineExceeded, "the upload stalled");
    let interrupted = |status: Status| {
        Refusal::unavailable(format!("the upload was interrupted: {}", status.message()))
    };
    timeout(UPLOAD_IDLE_TIMEOUT, messages.message()).await.map_err(stalled)?.map_err(interrupted)
}

fn code_missing_error() -> Refusal {
    let message = "the job's code has expired, or the job's owner has not uploaded it: uploaded \
                   code is private to each user; submit the job again from its source directory";
    Refusal::new(Code::FailedPrecondition, ErrorCode::CodeMissing, message)
}

fn too_few_replicas_error(reason: &str) -> Refusal {
    Refusal::unavailable(format!(
        "cannot replicate the job's code to a quorum of coordinators: {reason}"
    ))
}

impl From<BundleError> for Refusal {
    fn from(error: BundleError) -> Refusal {
        match &error {
            BundleError::Disk(disk) if disk.kind() != io::ErrorKind::StorageFull => {
                tracing::error!(%disk, "cannot read or write job code");
                Refusal::without_error_code(
                    Code::Internal,
                    "cannot store the job's code; see the coordinator's log",
                )
            }
            BundleError::Disk(_) | BundleError::Full(_) => {
                Refusal::new(Code::ResourceExhausted, ErrorCode::LimitReached, error.to_string())
            }
            BundleError::Damaged(_) | BundleError::LengthMismatch => Refusal::invalid(
                "data",
                &format!("{error}; did a file change during the upload? Submit again"),
            ),
        }
    }
}
