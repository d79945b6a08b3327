//! Reads the files that coordinators store: copies of outputs, named data and code. Each
//! copy and each code bundle is stored as a directory tree, whose *manifest* lists its files. A
//! `FileList` is a parsed manifest, together with the offset of each file's data.
//!
//! **Invariant.** A copy is stored under a *label*: its job, task, attempt, node and output name.
//! An agent can upload outputs and logs only under the labels of attempts that ran on its own node,
//! so an earlier attempt cannot overwrite the files of a later one. Checkpoint parts and the data
//! of batch scoring jobs have their own rules, in the module `evacuated`.

use super::log_replicas::{may_have_evacuated_copies, ranks_on_node};
use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::bundles::{CopyLabel, FileList};
use crate::env::run_blocking;
use crate::limits::{EVACUATED_LIST_BYTES_MAX, NAME_BYTES_MAX};
use crate::lost_nodes::is_removed;
use crate::sessions::ResponseStream;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use tonic::{Code, Status};
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, PrincipalId};
use yard_coordinator_files::bucket::BucketError;
use yard_coordinator_files::bundles::Catalog;
use yard_core::state::State;
use yard_proto::EVACUATED_LOGS_OUTPUT_NAME;
use yard_proto::internal::{AssignmentRef, ReadOutputRequest, ReadOutputResponse};
use yard_proto::v1::{self, FileEntry, FileKind};
use yard_runtime::archive::{Entry, EntryKind, Manifest, manifest_byte_range};
use yard_runtime::digest::Hash;

/// A path in a directory tree that coordinators store: an output, evacuated logs or a code bundle.
pub(crate) struct StoredPath {
    /// The request that reads the tree. This message type serves outputs, logs and code alike.
    pub(super) request: ReadOutputRequest,
    /// Relative to the root of the tree.
    pub(super) path: String,
    /// The error message if no coordinator has the tree.
    missing_message: String,
    /// Whether the node that wrote the tree was removed from the cluster. If so, and there is no
    /// copy, listing the root returns an error instead of an empty list.
    is_node_removed: bool,
}

impl StoredPath {
    /// A path among the outputs or logs that an attempt wrote on a node. Returns `None` for other
    /// kinds of files, and for the logs of a node that cannot have been evacuated.
    pub(crate) fn of_attempt(
        view: &View,
        (node, node_name): (NodeId, &str),
        assignment: &AssignmentRef,
        location: &v1::FilePlace,
    ) -> Option<StoredPath> {
        let (name, relative_path) = match location.root() {
            v1::FileRoot::Output => split_output_path(&location.path),
            v1::FileRoot::Logs if may_have_evacuated_copies(&view.state, node) => {
                (EVACUATED_LOGS_OUTPUT_NAME, location.path.trim_matches('/'))
            }
            _ => return None,
        };
        let description = match name {
            EVACUATED_LOGS_OUTPUT_NAME => "logs",
            "" => "outputs",
            name => name,
        };
        let is_node_removed = is_removed(&view.state, node);
        let missing_message = if is_node_removed {
            format!(
                "node {node_name} was removed, and no coordinator that is up has a copy of its \
                 {description}: the files have expired, or the node was lost before it copied them"
            )
        } else {
            format!("node {node_name} is lost, and no coordinator has a copy of its {description}")
        };
        Some(StoredPath {
            request: output_request(node, assignment, name),
            path: relative_path.into(),
            missing_message,
            is_node_removed,
        })
    }

    /// A path in named data or in a job's code, which only coordinators have; `None` for any other
    /// location.
    pub(crate) fn without_node(
        view: &View,
        location: &v1::FilePlace,
    ) -> Result<Option<StoredPath>, Refusal> {
        if !location.data.is_empty() {
            let workspace = view.data_workspace(&location.workspace)?;
            let (_, version) =
                view.data_version(workspace, &location.data, location.data_version)?;
            let label = CopyLabel::of_data(version.tree.owner, &version.tree.manifest_hash);
            return Ok(Some(StoredPath::in_copy(&label, location.path.trim_matches('/').into())));
        }
        let is_code = location.volume.is_empty() && location.root() == v1::FileRoot::Code;
        is_code.then(|| StoredPath::in_code_bundle(view, location)).transpose()
    }

    /// A path in the uploaded code of a job.
    fn in_code_bundle(view: &View, location: &v1::FilePlace) -> Result<StoredPath, Refusal> {
        let (id, job) = view.job(location.job_id)?;
        if job.owner != view.user {
            let message = format!("only the owner of job {id} may read its code");
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let no_code_error = || {
            Refusal::without_error_code(Code::NotFound, format!("job {id} has no uploaded code"))
        };
        let manifest_hash =
            job.compiled.code.as_ref().ok_or_else(no_code_error)?.manifest_sha256.to_vec().into();
        let request = ReadOutputRequest {
            code_manifest_hash: manifest_hash,
            code_owner_id: job.owner.0,
            ..Default::default()
        };
        let missing_message = format!("the code of job {id} has expired: no coordinator has it");
        Ok(StoredPath {
            request,
            path: location.path.trim_matches('/').into(),
            missing_message,
            is_node_removed: false,
        })
    }

    /// A path in the copy with this label.
    pub(crate) fn in_copy(label: &CopyLabel, path: String) -> StoredPath {
        let assignment = AssignmentRef {
            job_id: label.job.0,
            task_index: label.task,
            attempt: label.attempt.0,
            ..AssignmentRef::default()
        };
        StoredPath {
            request: output_request(label.node, &assignment, &label.name),
            path,
            missing_message: "no coordinator that is up has a copy".into(),
            is_node_removed: false,
        }
    }

    /// The label of the tree, unless it is code.
    pub(crate) fn label(&self) -> CopyLabel {
        label_in(&self.request)
    }

    fn missing_error(&self) -> Refusal {
        Refusal::new(Code::NotFound, ErrorCode::NotFound, self.missing_message.clone())
    }
}

impl Api {
    /// Validates the label of an uploaded copy. Returns the owner of its job, and the lowest rank
    /// on the label's node. Fails unless the attempt ran there.
    pub(super) async fn authorize_copy_of_attempt(
        &self,
        label: &CopyLabel,
    ) -> Result<(PrincipalId, Option<u32>), Refusal> {
        if label.name.is_empty() || label.name.len() > NAME_BYTES_MAX {
            return Err(Refusal::invalid("name", "not a valid output name"));
        }
        // An old attempt may have left the attempt history.
        if let Ok(Some((owner, retention, _))) =
            self.output_copies.describe_copy(label.clone()).await
        {
            return Ok((owner, retention.and_then(|retention| retention.first_rank)));
        }
        let attempt_key = (label.job, label.task, label.attempt);
        let first_rank = || ranks_on_node(self, label.node, attempt_key).into_iter().min();
        let is_known = |state: &State| state.jobs.contains(label.job) && first_rank().is_some();
        let state = self.local_or_fresh_state(is_known).await?;
        let job = state.jobs.get(label.job).filter(|_| is_known(&state));
        let job = job.ok_or_else(|| Refusal::not_found("attempt on this node", label.job))?;
        Ok((job.owner, first_rank()))
    }

    /// The catalog that `request` selects, from each coordinator that is up.
    pub(crate) async fn catalogs(&self, request: ReadOutputRequest) -> Vec<Catalog> {
        let request = ReadOutputRequest { lists_catalog: true, ..request };
        let responses = self.query_all_coordinators(&request).await;
        responses.iter().filter_map(|response| minicbor::decode(&response.catalog).ok()).collect()
    }

    /// Answers a request without asking the other coordinators. Depending on the request,
    /// returns a page of the list of evacuated copies, a listing of an attempt's outputs on one
    /// node, or a chunk of an output or of a code bundle.
    pub(crate) async fn answer_from_local_storage(
        &self,
        request: &ReadOutputRequest,
    ) -> ReadOutputResponse {
        // Only a request for the list of evacuated copies has a page cursor.
        if let Ok(page_cursor) = minicbor::decode(&request.evacuated_page_cursor) {
            // On a failure the data is empty. That is not a valid page, so the caller notices.
            let page = self.output_copies.list_evacuated(page_cursor).await.ok();
            let data = page.and_then(|page| minicbor::to_vec(page).ok()).unwrap_or_default().into();
            return ReadOutputResponse { data, ..ReadOutputResponse::default() };
        }
        let label = label_in(request);
        if request.lists_catalog {
            let catalog = match request.catalog_owner_id {
                Some(owner) => self.output_copies.catalog_of_owner(PrincipalId(owner)).await,
                None => self.output_copies.catalog_of_attempt(label).await,
            };
            let catalog = minicbor::to_vec(catalog.unwrap_or_default()).unwrap_or_default().into();
            return ReadOutputResponse { catalog, ..ReadOutputResponse::default() };
        }
        let code_manifest_hash = Hash::try_from(&request.code_manifest_hash[..]).ok();
        if label.name.is_empty() && code_manifest_hash.is_none() {
            let listing =
                self.output_copies.evacuated_listing(label.clone()).await.unwrap_or_default();
            let copies =
                self.output_copies.list_output_copies(label.clone()).await.unwrap_or_default();
            let names = self.output_copies.output_names(label).await.unwrap_or_default();
            return ReadOutputResponse {
                names,
                copies,
                evacuated_listing: listing,
                ..ReadOutputResponse::default()
            };
        }
        let hash_and_reader = match code_manifest_hash {
            Some(manifest_hash) => {
                let reader = self
                    .code_bundles
                    .open_tree((PrincipalId(request.code_owner_id), manifest_hash))
                    .await;
                reader.unwrap_or_default().map(|reader| (manifest_hash, Arc::new(reader)))
            }
            // If the copy is in the bucket, `open_bundle_of_copy` reads only its local stub,
            // whereas `open_copy` follows the stub to the bucket.
            None if request.reads_stub => {
                self.output_copies.open_bundle_of_copy(label).await.unwrap_or_default()
            }
            None => self.output_copies.open_copy(label).await.unwrap_or_default(),
        };
        let Some((manifest_hash, reader)) = hash_and_reader else {
            return ReadOutputResponse::default();
        };
        let piece = reader.read_piece(&*self.env, request.offset).await;
        let bucket_problem = piece.as_ref().err().and_then(BucketError::access_error_of);
        ReadOutputResponse {
            bucket_problem: bucket_problem.map(ToString::to_string).unwrap_or_default(),
            data: piece.unwrap_or_default(),
            manifest_hash: manifest_hash.to_vec().into(),
            ..ReadOutputResponse::default()
        }
    }

    /// Sends a request to one coordinator. The response is empty if that coordinator is
    /// unreachable.
    async fn query_coordinator(
        &self,
        coordinator: MemberId,
        request: ReadOutputRequest,
    ) -> ReadOutputResponse {
        if coordinator == self.id {
            return self.answer_from_local_storage(&request).await;
        }
        let Some(peer) = self.raft.peers().get(&coordinator).cloned() else {
            return Default::default();
        };
        self.peers.read_output(coordinator, &peer.address, request).await.unwrap_or_default()
    }

    /// Sends a request to all coordinators concurrently, and returns the non-empty responses.
    pub(crate) async fn query_all_coordinators(
        &self,
        request: &ReadOutputRequest,
    ) -> Vec<ReadOutputResponse> {
        let calls =
            self.raft.peers().into_keys().map(|id| self.query_coordinator(id, request.clone()));
        let responses: Vec<ReadOutputResponse> = join_all(calls).await;
        responses.into_iter().filter(is_non_empty).collect()
    }

    /// The error for a path that has no copy. The node uploads a listing of its outputs when it
    /// evacuates. That listing may show that the output had no files, in which case nothing was
    /// lost.
    pub(super) async fn no_copy_error(&self, stored_path: &StoredPath) -> Refusal {
        let name = stored_path.request.name.as_str();
        if name.is_empty() || name == EVACUATED_LOGS_OUTPUT_NAME {
            return stored_path.missing_error();
        }
        let request = ReadOutputRequest { name: String::new(), ..stored_path.request.clone() };
        let responses = self.query_all_coordinators(&request).await;
        let listings: Vec<_> =
            responses.into_iter().filter_map(|response| response.evacuated_listing).collect();
        let mut listed_outputs =
            listings.iter().flat_map(|listing| listing.outputs.iter().chain(&listing.undeclared));
        if listings.is_empty()
            || listed_outputs.any(|output| output.name == name && output.file_count > 0)
        {
            return stored_path.missing_error();
        }
        // Omit the stable error code, as an agent does in this case. That is how clients
        // distinguish an empty output from a lost one.
        Refusal::without_error_code(
            Code::NotFound,
            format!("the attempt wrote no {name} on this node"),
        )
    }

    /// Lists a directory, sorted by name.
    pub(crate) async fn list_stored_directory(
        &self,
        stored_path: &StoredPath,
    ) -> Result<Vec<FileEntry>, Refusal> {
        let is_root_of_all_outputs = stored_path.request.name.is_empty()
            && stored_path.request.code_manifest_hash.is_empty();
        if is_root_of_all_outputs {
            let directory =
                |name| FileEntry { name, kind: FileKind::Directory.into(), ..FileEntry::default() };
            let responses = self.query_all_coordinators(&stored_path.request).await;
            if responses.is_empty() && stored_path.is_node_removed {
                return Err(stored_path.missing_error());
            }
            let names: BTreeSet<String> =
                responses.into_iter().flat_map(|response| response.names).collect();
            return Ok(names.into_iter().map(directory).collect());
        }
        let mut reader = StoredTreeReader::of(self, stored_path);
        let Some(list) = reader.file_list().await else {
            return Err(self.no_copy_error(stored_path).await);
        };
        directory_entries(&list.manifest, &stored_path.path)
            .ok_or_else(|| Refusal::not_found("directory", &stored_path.path))
    }

    /// Streams `len` bytes of a file from `offset` on. A length of 0 reads to the end of the file.
    pub(crate) async fn read_stored_file(
        &self,
        stored_path: &StoredPath,
        offset: u64,
        len: u64,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let mut reader = StoredTreeReader::of(self, stored_path);
        let Some(list) = reader.file_list().await else {
            return Err(self.no_copy_error(stored_path).await);
        };
        let file_range = list
            .byte_range(&stored_path.path)
            .ok_or_else(|| Refusal::not_found("file", &stored_path.path))?;
        let size_bytes = file_range.end - file_range.start;
        let file_start = file_range.start;
        let read_start = file_start + offset.min(size_bytes);
        let read_end = if len == 0 {
            file_range.end
        } else {
            file_range.end.min(read_start.saturating_add(len))
        };
        Ok(Box::pin(stream::unfold(Some((read_start, reader)), move |stream_state| async move {
            let (position, mut reader) = stream_state?;
            let response =
                |data| v1::ReadFileResponse { offset: position - file_start, data, size_bytes };
            if position >= read_end {
                // Even an empty range gets one message, which carries the file's size.
                return (position == read_start).then(|| (Ok(response(Bytes::new())), None));
            }
            let ReadOutputResponse { mut data, bucket_problem, .. } =
                reader.read_chunk(position).await;
            if !bucket_problem.is_empty() {
                // Avoid `Unavailable`, which would make a client reopen the stream forever.
                return Some((Err(Status::failed_precondition(bucket_problem)), None));
            }
            data.truncate(usize::try_from(read_end - position).unwrap_or(usize::MAX));
            if data.is_empty() {
                let message = "the file was removed, or no coordinator has an intact copy of it";
                return Some((Err(Status::not_found(message)), None));
            }
            let next_position = position + data.len() as u64;
            Some((
                Ok(response(data)),
                Some((next_position, reader)).filter(|_| next_position < read_end),
            ))
        })))
    }
}

/// Reads one stored tree from whichever coordinator has it. A tree is stored as one byte stream:
/// the list of its files, followed by their contents.
#[derive(Clone)]
pub(crate) struct StoredTreeReader {
    api: Api,
    request: ReadOutputRequest,
    /// The coordinator that served the last chunk. It is tried first, so that reads do not query
    /// all coordinators.
    last_source: Option<MemberId>,
    /// The manifest hash of the version of the tree that is being read; empty until it is known.
    /// Chunks of another version are ignored.
    manifest_hash: Bytes,
}

impl StoredTreeReader {
    pub(crate) fn of(api: &Api, stored_path: &StoredPath) -> StoredTreeReader {
        StoredTreeReader::new(api, stored_path.request.clone())
    }

    pub(crate) fn new(api: &Api, request: ReadOutputRequest) -> StoredTreeReader {
        StoredTreeReader {
            api: api.clone(),
            request,
            last_source: Some(api.id),
            manifest_hash: Bytes::new(),
        }
    }

    /// The chunk at `offset`. Its data is empty if no coordinator can read the chunk, either from
    /// its disk or from the bucket.
    pub(crate) async fn read_chunk(&mut self, offset: u64) -> ReadOutputResponse {
        let request = ReadOutputRequest { offset, ..self.request.clone() };
        let expected_hash = self.manifest_hash.clone();
        let is_usable = |response: &ReadOutputResponse| {
            let is_same_version = expected_hash.is_empty()
                || response.manifest_hash.is_empty()
                || response.manifest_hash == expected_hash;
            is_same_version && !response.data.is_empty()
        };
        if let Some(last_source) = self.last_source {
            let response = self.api.query_coordinator(last_source, request.clone()).await;
            if is_usable(&response) {
                self.manifest_hash = response.manifest_hash.clone();
                return response;
            }
        }
        let api = &self.api;
        let query = |id| {
            let request = request.clone();
            async move { (id, api.query_coordinator(id, request).await) }
        };
        let mut responses: FuturesUnordered<_> = api.raft.peers().into_keys().map(query).collect();
        let mut bucket_problem = String::new();
        while let Some((id, response)) = responses.next().await {
            if is_usable(&response) {
                self.last_source = Some(id);
                self.manifest_hash = response.manifest_hash.clone();
                return response;
            }
            if bucket_problem.is_empty() {
                bucket_problem = response.bucket_problem;
            }
        }
        ReadOutputResponse { bucket_problem, ..ReadOutputResponse::default() }
    }

    /// Reads a range of the byte stream. Returns `None` if part of it is unavailable.
    pub(crate) async fn read_range(&mut self, range: Range<u64>) -> Option<Bytes> {
        let len = usize::try_from(range.end.saturating_sub(range.start)).ok()?;
        let mut bytes = BytesMut::new();
        while bytes.len() < len {
            let data = self.read_chunk(range.start + bytes.len() as u64).await.data;
            if data.is_empty() {
                return None;
            }
            bytes.extend_from_slice(&data[..data.len().min(len - bytes.len())]);
        }
        Some(bytes.freeze())
    }

    /// Reads and parses the tree's manifest. Returns `None` if there is no copy.
    pub(crate) async fn file_list(&mut self) -> Option<Arc<FileList>> {
        let first_chunk = self.read_chunk(0).await.data;
        // The tree may be an evacuated copy, so use the size limit for the manifest of such a copy,
        // which is the highest.
        let Range { start, end } =
            manifest_byte_range(&first_chunk, EVACUATED_LIST_BYTES_MAX).ok()??;
        if let Some(list) = self.api.output_copies.file_list_cache.get(&self.manifest_hash) {
            return Some(list);
        }
        let bytes = if end <= first_chunk.len() {
            first_chunk.slice(start..end)
        } else {
            self.read_range(start as u64..end as u64).await?
        };
        let parse = move || Ok::<_, io::Error>(FileList::parse(&bytes, end as u64));
        let list = run_blocking(&*self.api.env, parse).await.ok()??;
        Some(self.api.output_copies.file_list_cache.insert(list.hash(), list))
    }
}

fn is_non_empty(response: &ReadOutputResponse) -> bool {
    !response.names.is_empty()
        || !response.data.is_empty()
        || response.evacuated_listing.is_some()
        || !response.catalog.is_empty()
}

fn label_in(request: &ReadOutputRequest) -> CopyLabel {
    CopyLabel {
        job: JobId(request.job_id),
        task: request.task_index,
        attempt: AttemptNumber(request.attempt),
        node: NodeId(request.node_id),
        name: request.name.as_str().into(),
    }
}

pub(super) fn copy_label(node: NodeId, assignment: &AssignmentRef, name: &str) -> CopyLabel {
    let job = JobId(assignment.job_id);
    let task = assignment.task_index;
    let attempt = AttemptNumber(assignment.attempt);
    CopyLabel { job, task, attempt, node, name: name.into() }
}

/// A request for the copy of the output `name` that an assignment wrote on `node`.
pub(crate) fn output_request(
    node: NodeId,
    assignment: &AssignmentRef,
    name: &str,
) -> ReadOutputRequest {
    ReadOutputRequest {
        job_id: assignment.job_id,
        task_index: assignment.task_index,
        attempt: assignment.attempt,
        node_id: node.0,
        name: name.into(),
        ..ReadOutputRequest::default()
    }
}

/// Splits a path into the name of an output and the path within that output.
fn split_output_path(path: &str) -> (&str, &str) {
    let path = path.trim_matches('/');
    path.split_once('/').unwrap_or((path, ""))
}

/// The entries of a directory in a manifest, sorted by name. Returns `None` if there is no such
/// directory.
pub(crate) fn directory_entries(manifest: &Manifest, directory: &str) -> Option<Vec<FileEntry>> {
    fn as_path(bytes: &[u8]) -> &Path {
        Path::new(OsStr::from_bytes(bytes))
    }
    let directory = Path::new(directory);
    let is_requested_directory =
        |entry: &Entry| entry.kind == EntryKind::Directory && as_path(&entry.path) == directory;
    if !directory.as_os_str().is_empty() && !manifest.entries().iter().any(is_requested_directory) {
        return None;
    }
    let is_child =
        |index: &usize| as_path(&manifest.entries()[*index].path).parent() == Some(directory);
    let indexes = (0..manifest.entries().len()).filter(is_child);
    let mut children: Vec<FileEntry> =
        indexes.map(|index| describe_stored_entry(manifest, index)).collect();
    children.sort_by(|a, b| a.name.cmp(&b.name));
    Some(children)
}

/// An entry of a manifest as an entry of its directory's listing.
pub(super) fn describe_stored_entry(manifest: &Manifest, index: usize) -> FileEntry {
    let entry = &manifest.entries()[index];
    let raw_name = Path::new(OsStr::from_bytes(&entry.path)).file_name().unwrap_or_default();
    let escaped = || raw_name.as_bytes().escape_ascii().to_string();
    let name = raw_name.to_str().map_or_else(escaped, String::from);
    let mut child =
        FileEntry { name, not_utf8: raw_name.to_str().is_none(), ..FileEntry::default() };
    if let Some(attributes) = manifest.attributes(index) {
        child.modified_wall_ms = attributes.modified_wall_ms;
        child.mode = Some(attributes.mode.into());
    }
    match &entry.kind {
        EntryKind::Directory => child.set_kind(FileKind::Directory),
        EntryKind::File { content, executable } => {
            child.set_kind(FileKind::File);
            child.size_bytes = content.len;
            child.executable = Some(*executable);
        }
        EntryKind::Link(target) => {
            child.set_kind(FileKind::Link);
            child.link_target = String::from_utf8(target.clone()).unwrap_or_default();
            child.not_utf8 |= child.link_target.is_empty();
        }
    }
    child
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_runtime::archive::ContentId;

    #[test]
    fn file_list_resolves_directories_and_file_ranges() {
        let file = |path: &str, hash_byte: u8, len| Entry {
            path: path.into(),
            kind: EntryKind::File {
                content: ContentId { sha256: [hash_byte; 32], len },
                executable: false,
            },
        };
        let directory = |path: &str| Entry { path: path.into(), kind: EntryKind::Directory };
        let all_entries =
            vec![directory("a"), file("a/x", 1, 5), file("a/y", 1, 5), file("b", 2, 7)];
        let manifest = Manifest::new(all_entries).unwrap();
        let names = |path_in_tree: &str| {
            let children = directory_entries(&manifest, path_in_tree)?;
            Some(children.into_iter().map(|entry| entry.name).collect::<Vec<_>>())
        };
        assert_eq!(names("").unwrap(), ["a", "b"]);
        assert_eq!(names("a").unwrap(), ["x", "y"]);
        assert_eq!((names("b"), names("c")), (None, None));
        let list = FileList::parse(&manifest.to_bytes(), 0).unwrap();
        let len_and_offset =
            |path| list.byte_range(path).map(|file| (file.end - file.start, file.start));
        // Files with identical content are stored once.
        assert_eq!(
            (len_and_offset("a/x"), len_and_offset("a/y"), len_and_offset("b")),
            (Some((5, 0)), Some((5, 0)), Some((7, 5)))
        );
        assert_eq!(len_and_offset("a"), None);
        assert_eq!(split_output_path("/model/a/b/"), ("model", "a/b"));
    }
}
