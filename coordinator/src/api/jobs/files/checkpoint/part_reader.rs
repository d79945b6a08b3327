//! Reads a range of the archive of a checkpoint's part, from durable storage or from a node.
//!
//! Each source verifies a file's data before sending it: a stored copy by its checksums, and a node
//! by the hash of the file or of its chunk. So a read can continue with the next source where the
//! previous one failed. If the caller names no file that contains the range, a node sends the data
//! unverified, and the caller must verify it.

use crate::api::Api;
use crate::api::jobs::files::{AGENT_MESSAGE_TIMEOUT, response_stream};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_batches::ChunkReader;
use crate::api::shared::stored_files::{StoredPath, StoredTreeReader};
use crate::bundles::{CopyLabel, FileList};
use crate::checkpoint_tree::{ArchivedFile, CheckpointTree};
use crate::env::run_blocking;
use crate::limits::{EVACUATED_LIST_BYTES_MAX, LOG_READ_BYTES_MAX};
use crate::sessions::{ResponseStream, call_agent, call_agent_for_small_response};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tonic::{Code, Status};
use yard_common::ErrorCode;
use yard_common::id::{NodeId, PrincipalId};
use yard_core::checkpoints::{Holder, PartLocation, SharedArchiveId};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{ReadCheckpointArchiveRequest, ReadOutputResponse};
use yard_runtime::archive::manifest_byte_range;

/// How much of an archive is read first. That covers the manifest of most parts.
const FIRST_READ_BYTES: u64 = 64 << 10;
/// A node sends an archive in pieces of at most this size.
const PIECE_BYTES_MAX: usize = LOG_READ_BYTES_MAX;

/// Reads one range, from the first source that can deliver it.
pub(super) struct PartReader {
    api: Api,
    user: PrincipalId,
    part: PartLocation,
    /// The bytes that remain to be read.
    range: Range<u64>,
    /// The file that contains the range; `None` if the caller verifies the data itself.
    file: Option<(Arc<CheckpointTree>, ArchivedFile)>,
    /// The sources that have not failed, starting with the current one.
    sources: VecDeque<Source>,
    stored_copy: StoredTreeReader,
    /// The response of the current source, if that is a node.
    node_pieces: Option<ResponseStream<Bytes>>,
    /// The offset at which that response ends.
    node_response_end: u64,
    /// Why each earlier source failed.
    failures: Vec<String>,
    /// Whether one of those sources may deliver the data later.
    has_transient_failure: bool,
}

#[derive(Clone)]
enum Source {
    DurableStorage,
    Node(Holder),
}

impl ChunkReader for PartReader {
    const NEEDS_VERIFICATION: bool = true;

    async fn read_chunk(&mut self, offset: u64) -> ReadOutputResponse {
        self.seek(offset..offset.saturating_add(PIECE_BYTES_MAX as u64), /* file */ None);
        let data = self.next_piece().await.ok().flatten().unwrap_or_default();
        ReadOutputResponse { data, ..ReadOutputResponse::default() }
    }
}

/// The label of an archive's durable copy.
pub(super) fn label_of(part: &PartLocation) -> CopyLabel {
    if part.is_shared {
        CopyLabel::of_shared_archive(SharedArchiveId::new(part.id.task, part.hash))
    } else {
        CopyLabel::of_checkpoint_part(part.id, part.origin)
    }
}

impl PartReader {
    pub(super) fn new(api: &Api, user: PrincipalId, part: &PartLocation) -> PartReader {
        // The first entry of `holders` is normally the node that saved the part. Try that node
        // last, since it may be training.
        let mut sources: VecDeque<_> =
            part.holders.iter().rev().cloned().map(Source::Node).collect();
        // Durable storage is the first choice for a durable part. Otherwise it is the last resort:
        // the part may become durable during the read, and its holders then delete their copies.
        sources.insert(if part.is_durable { 0 } else { sources.len() }, Source::DurableStorage);
        let stored_path = StoredPath::in_copy(&label_of(part), String::new());
        PartReader {
            stored_copy: StoredTreeReader::of(api, &stored_path),
            api: api.clone(),
            user,
            part: part.clone(),
            range: 0..0,
            file: None,
            sources,
            node_pieces: None,
            node_response_end: 0,
            failures: Vec::new(),
            has_transient_failure: false,
        }
    }

    /// Selects the range to read, up to the end of the archive, and the file that contains it.
    pub(super) fn seek(
        &mut self,
        range: Range<u64>,
        file: Option<(Arc<CheckpointTree>, ArchivedFile)>,
    ) {
        self.range = range.start..range.end.min(self.part.size_bytes);
        (self.file, self.node_pieces) = (file, None);
    }

    /// Reads the manifest of the part, and verifies its hash.
    pub(super) async fn read_manifest(mut self) -> Result<FileList, Refusal> {
        loop {
            if let Some(manifest) = self.read_manifest_once().await? {
                return Ok(manifest);
            }
            self.skip_source(&Status::not_found("its copy is damaged"));
        }
    }

    /// The next piece of data; `None` at the end of the range. While a node verifies a large file,
    /// it sends empty pieces as keepalives.
    pub(super) async fn next_piece(&mut self) -> Result<Option<Bytes>, Refusal> {
        while !self.range.is_empty() {
            let piece = match self.sources.front().cloned() {
                Some(Source::DurableStorage) => self.read_stored_copy().await,
                Some(Source::Node(holder)) => self.read_on_node(holder.node).await,
                None => return Err(self.no_source_error()),
            };
            match piece {
                Ok(mut data) => {
                    let remaining_bytes = self.range.end - self.range.start;
                    data.truncate(usize::try_from(remaining_bytes).unwrap_or(usize::MAX));
                    self.range.start += data.len() as u64;
                    return Ok(Some(data));
                }
                Err(status) => self.skip_source(&status),
            }
        }
        Ok(None)
    }

    /// Reads the manifest from the start. Returns `None` if it is damaged.
    async fn read_manifest_once(&mut self) -> Result<Option<FileList>, Refusal> {
        let mut prefix = BytesMut::new();
        self.extend_prefix(&mut prefix, FIRST_READ_BYTES).await?;
        let Ok(Some(range)) = manifest_byte_range(&prefix, EVACUATED_LIST_BYTES_MAX) else {
            return Ok(None);
        };
        let data_offset = range.end as u64;
        self.extend_prefix(&mut prefix, data_offset).await?;
        let parse = move || prefix.get(range).and_then(|bytes| FileList::parse(bytes, data_offset));
        let list = run_blocking(&*self.api.env, move || Ok::<_, io::Error>(parse())).await;
        Ok(list.ok().flatten().filter(|list| list.hash() == self.part.hash.0))
    }

    /// Reads until `prefix` has the first `len` bytes of the archive, or the whole archive.
    async fn extend_prefix(&mut self, prefix: &mut BytesMut, len: u64) -> Result<(), Refusal> {
        self.seek(prefix.len() as u64..len, /* file */ None);
        while let Some(piece) = self.next_piece().await? {
            prefix.extend_from_slice(&piece);
        }
        Ok(())
    }

    async fn read_stored_copy(&mut self) -> Result<Bytes, Status> {
        let chunk = self.stored_copy.read_chunk(self.range.start).await;
        if !chunk.bucket_problem.is_empty() {
            return Err(Status::unavailable(chunk.bucket_problem));
        }
        if chunk.data.is_empty() || *chunk.manifest_hash != self.part.hash.0 {
            return Err(Status::not_found("no intact copy is reachable"));
        }
        Ok(chunk.data)
    }

    async fn read_on_node(&mut self, node: NodeId) -> Result<Bytes, Status> {
        let pieces = match self.node_pieces.take() {
            Some(pieces) if self.range.start < self.node_response_end => pieces,
            Some(_) | None => {
                let request = self.node_request();
                self.node_response_end = request.end;
                open_on_node(&self.api, node, self.user, request).await?
            }
        };
        let piece = self.node_pieces.insert(pieces).next().await;
        piece.unwrap_or_else(|| Err(Status::unavailable("its response ended early")))
    }

    fn node_request(&self) -> ReadCheckpointArchiveRequest {
        let mut request = ReadCheckpointArchiveRequest {
            manifest_hash: self.part.hash.0.to_vec().into(),
            start: self.range.start,
            end: self.range.end,
            ..ReadCheckpointArchiveRequest::default()
        };
        if let Some((tree, file)) = &self.file {
            let (range, hash) = tree.hashed_range_at(file, self.range.start);
            request.file_hash = hash.to_vec().into();
            request.file_start = range.start;
            request.file_end = range.end;
            request.end = request.end.min(range.end);
        }
        request
    }

    fn skip_source(&mut self, status: &Status) {
        self.node_pieces = None;
        let source_name = match self.sources.pop_front() {
            Some(Source::Node(holder)) => format!("node {}", holder.name),
            Some(Source::DurableStorage) if self.part.is_durable => "durable storage".into(),
            Some(Source::DurableStorage) | None => return,
        };
        self.has_transient_failure |=
            matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
        self.failures.push(format!("{source_name}: {}", status.message()));
    }

    fn no_source_error(&self) -> Refusal {
        let (_, state) = self.api.raft.state();
        let is_dropped = state.checkpoints.part(self.part.id).is_none();
        let cause =
            if is_dropped { "it is no longer kept".into() } else { self.failures.join("; ") };
        let step = self.part.step.map(|step| format!(" of step {step}")).unwrap_or_default();
        let message = format!("cannot read the checkpoint{step}: {cause}");
        if self.has_transient_failure && !is_dropped {
            Refusal::unavailable(message)
        } else {
            Refusal::new(Code::NotFound, ErrorCode::NotFound, message)
        }
    }
}

async fn open_on_node(
    api: &Api,
    node: NodeId,
    user: PrincipalId,
    request: ReadCheckpointArchiveRequest,
) -> Result<ResponseStream<Bytes>, Refusal> {
    let is_one_piece = request.end - request.start <= PIECE_BYTES_MAX as u64;
    let request = Request::CheckpointArchive(request);
    let agent_stream = if is_one_piece {
        call_agent_for_small_response(api, node, Some(user), request).await?
    } else {
        call_agent(api, node, Some(user), request).await?
    };
    let extract_data = |message| match message {
        AgentPayload::File(file) => Some(file.data),
        _ => None,
    };
    Ok(response_stream(agent_stream, Some(AGENT_MESSAGE_TIMEOUT), extract_data))
}
