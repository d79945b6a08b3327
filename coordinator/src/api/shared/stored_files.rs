//! Files that coordinators store. Agents send copies of outputs, which are read when the node does
//! not have them. The uploaded code of a job is read in the same way.
//!
//! **Invariant.** An agent brings outputs of attempts that ran on its own node, and of no others:
//! an earlier attempt changes nothing of a later one.

use super::log_replicas::{is_removed, may_be_evacuated, ranks_on};
use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::env::run_blocking;
use crate::limits::{CODE_LIST_BYTES_MAX, EVACUATED_LIST_BYTES_MAX, NAME_BYTES_MAX};
use crate::packs::{FileList, Label};
use crate::sessions::Answers;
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
use tonic::{Code, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, PrincipalId};
use yard_proto::EVACUATED_LOGS;
use yard_proto::internal::{
    self, AssignmentRef, PutOutputRequest, PutOutputResponse, ReadOutputRequest,
    ReadOutputResponse, put_output_request::What,
};
use yard_proto::v1::{self, FileEntry, FileKind};
use yard_runtime::archive::{Kind, Manifest, list_range};
use yard_runtime::digest::Hash;

/// A path in a tree that coordinators store.
pub(crate) struct StoredPath {
    request: ReadOutputRequest,
    /// Relative to the tree.
    path: String,
    /// What is reported if no coordinator has the tree.
    gone: String,
    /// Whether its node was removed, so that having no copy is an error even for the root.
    is_removed: bool,
}

impl StoredPath {
    /// A path among the outputs or logs that an attempt wrote on a node. None: coordinators store
    /// no such files.
    pub(crate) fn of_attempt(
        view: &View,
        (node, node_name): (NodeId, &str),
        at: &AssignmentRef,
        place: &v1::FilePlace,
    ) -> Option<StoredPath> {
        let (name, below) = match place.root() {
            v1::FileRoot::Output => split(&place.path),
            v1::FileRoot::Logs if may_be_evacuated(&view.state, node) => {
                (EVACUATED_LOGS, place.path.trim_matches('/'))
            }
            _ => return None,
        };
        let what = match name {
            EVACUATED_LOGS => "logs",
            "" => "outputs",
            name => name,
        };
        let is_removed = is_removed(&view.state, node);
        let gone = if is_removed {
            format!(
                "node {node_name} was removed, and no coordinator that is up has a copy of its \
                 {what}: the files have expired, or the node was lost before it copied them"
            )
        } else {
            format!("node {node_name} is lost, and no coordinator has a copy of its {what}")
        };
        Some(StoredPath { request: request(node, at, name), path: below.into(), gone, is_removed })
    }

    /// A path in the uploaded code of a job.
    pub(crate) fn code(view: &View, place: &v1::FilePlace) -> Result<StoredPath, Refusal> {
        let (id, job) = view.job(place.job_id)?;
        if job.owner != view.user {
            let message = format!("only the owner of job {id} may read its code");
            return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
        }
        let none = || Refusal::plain(Code::NotFound, format!("job {id} has no uploaded code"));
        let code_tree = job.plan.code.as_ref().ok_or_else(none)?.tree.to_vec().into();
        let request =
            ReadOutputRequest { code_tree, code_owner_id: job.owner.0, ..Default::default() };
        let gone = format!("the code of job {id} has expired: no coordinator has it");
        Ok(StoredPath {
            request,
            path: place.path.trim_matches('/').into(),
            gone,
            is_removed: false,
        })
    }

    fn gone(&self) -> Refusal {
        Refusal::new(Code::NotFound, ErrorCode::NotFound, self.gone.clone())
    }
}

impl Api {
    /// Takes what an agent brings.
    pub(crate) async fn receive_output(
        &self,
        node: NodeId,
        mut pieces: Streaming<PutOutputRequest>,
    ) -> Result<PutOutputResponse, Refusal> {
        let Some(What::Head(head)) = next(&mut pieces).await? else {
            return Err(Refusal::invalid("head", "must be the first message"));
        };
        let at = head.assignment.unwrap_or_default();
        let label = label(node, &at, &head.name);
        if let Some(evacuated) = head.evacuated {
            return self.receive_evacuated(label, at.allocation_id, evacuated, pieces).await;
        }
        let owner = self.owner_of_copy(&label)?;
        let state = self.raft.state().1;
        let (list, rest) = read_list(&mut pieces, CODE_LIST_BYTES_MAX).await?;
        let contents = self.manifest(list.clone()).await?.contents();
        self.outputs.set_serving(crate::replication::serving(&state)).await?;
        let mut upload = self.outputs.begin(owner, list, contents, Some(label)).await?;
        upload.write(rest).await?;
        while let Some(data) = next_data(&mut pieces).await? {
            upload.write(data).await?;
        }
        upload.finish().await?;
        Ok(PutOutputResponse::default())
    }

    /// The owner of a copy. Fails unless its attempt ran on its node.
    pub(super) fn owner_of_copy(&self, label: &Label) -> Result<PrincipalId, Refusal> {
        let of = (label.job, label.task, label.attempt);
        let owner = self.raft.state().1.jobs.get(label.job).map(|job| job.owner);
        let owner = owner.filter(|_| !ranks_on(self, label.node, of).is_empty());
        let owner = owner.ok_or_else(|| Refusal::no_such("attempt on this node", label.job))?;
        if label.name.is_empty() || label.name.len() > NAME_BYTES_MAX {
            return Err(Refusal::invalid("name", "not a valid output name"));
        }
        Ok(owner)
    }

    /// A piece of the copy that this member has.
    pub(crate) async fn own_output(&self, request: &ReadOutputRequest) -> ReadOutputResponse {
        if let Ok(after) = minicbor::decode(&request.evacuated_after) {
            // Empty data is not a valid page, so the caller notices a failure.
            let page = self.outputs.evacuated(after).await.ok();
            let data = page.and_then(|page| minicbor::to_vec(page).ok()).unwrap_or_default().into();
            return ReadOutputResponse { data, ..ReadOutputResponse::default() };
        }
        let at = AssignmentRef {
            job_id: request.job_id,
            task_index: request.task_index,
            attempt: request.attempt,
            ..AssignmentRef::default()
        };
        let label = label(NodeId(request.node_id), &at, &request.name);
        let code = Hash::try_from(&request.code_tree[..]).ok();
        if label.name.is_empty() && code.is_none() {
            let listing = self.outputs.listing(label.clone()).await.unwrap_or_default();
            let copies = self.outputs.copies(label.clone()).await.unwrap_or_default();
            let names = self.outputs.names(label).await.unwrap_or_default();
            return ReadOutputResponse { names, copies, listing, ..ReadOutputResponse::default() };
        }
        let found = match code {
            Some(tree) => {
                let reader = self.packs.tree((PrincipalId(request.code_owner_id), tree)).await;
                reader.unwrap_or_default().map(|reader| (tree, Arc::new(reader)))
            }
            None => self.outputs.labelled(label).await.unwrap_or_default(),
        };
        let Some((tree, reader)) = found else { return ReadOutputResponse::default() };
        let data = reader.piece(&*self.env, request.offset).await.unwrap_or_default();
        ReadOutputResponse { data, tree: tree.to_vec().into(), ..ReadOutputResponse::default() }
    }

    /// What a member says of its copy; nothing, if it does not answer.
    async fn ask_copy(&self, id: MemberId, request: ReadOutputRequest) -> ReadOutputResponse {
        if id == self.id {
            return self.own_output(&request).await;
        }
        let Some(peer) = self.raft.peers().get(&id).cloned() else { return Default::default() };
        self.peers.read_output(id, &peer.address, request).await.unwrap_or_default()
    }

    /// Asks all members at the same time. Those that have nothing are left out.
    pub(crate) async fn copies_everywhere(
        &self,
        request: &ReadOutputRequest,
    ) -> Vec<ReadOutputResponse> {
        let asked = self.raft.peers().into_keys().map(|id| self.ask_copy(id, request.clone()));
        let answers: Vec<ReadOutputResponse> = join_all(asked).await;
        answers.into_iter().filter(has_something).collect()
    }

    /// Why there is no copy of a path. The node's evacuated listing may show that it had no files.
    async fn why_no_copy(&self, stored: &StoredPath) -> Refusal {
        let name = stored.request.name.as_str();
        if name.is_empty() || name == EVACUATED_LOGS {
            return stored.gone();
        }
        let request = ReadOutputRequest { name: String::new(), ..stored.request.clone() };
        let answers = self.copies_everywhere(&request).await;
        let listings: Vec<_> = answers.into_iter().filter_map(|one| one.listing).collect();
        let mut rows = listings.iter().flat_map(|one| one.outputs.iter().chain(&one.undeclared));
        if listings.is_empty() || rows.any(|row| row.name == name && row.files > 0) {
            return stored.gone();
        }
        // Like an agent's answer, it has no error code: that is how clients tell it from a loss.
        Refusal::plain(Code::NotFound, format!("the attempt wrote no {name} on this node"))
    }

    /// Lists a directory, sorted by name.
    pub(crate) async fn list_stored(&self, stored: &StoredPath) -> Result<Vec<FileEntry>, Refusal> {
        if stored.request.name.is_empty() && stored.request.code_tree.is_empty() {
            let directory = |name| FileEntry { name, kind: FileKind::Directory.into(), ..empty() };
            let answers = self.copies_everywhere(&stored.request).await;
            if answers.is_empty() && stored.is_removed {
                return Err(stored.gone());
            }
            let names: BTreeSet<String> = answers.into_iter().flat_map(|one| one.names).collect();
            return Ok(names.into_iter().map(directory).collect());
        }
        let mut reader = CopyReader::new(self, stored.request.clone());
        let Some(list) = reader.list().await else { return Err(self.why_no_copy(stored).await) };
        entries(&list.manifest, &stored.path)
            .ok_or_else(|| Refusal::no_such("directory", &stored.path))
    }

    /// Reads `len` bytes of a file; 0: to its end.
    pub(crate) async fn read_stored(
        &self,
        stored: &StoredPath,
        offset: u64,
        len: u64,
    ) -> Result<Answers<v1::ReadFileResponse>, Refusal> {
        let mut reader = CopyReader::new(self, stored.request.clone());
        let Some(list) = reader.list().await else { return Err(self.why_no_copy(stored).await) };
        let file = list.find(&stored.path).ok_or_else(|| Refusal::no_such("file", &stored.path))?;
        let size_bytes = file.end - file.start;
        let from = file.start;
        let first = from + offset.min(size_bytes);
        let end = if len == 0 { file.end } else { file.end.min(first.saturating_add(len)) };
        Ok(Box::pin(stream::unfold(Some((first, reader)), move |reading| async move {
            let (at, mut reader) = reading?;
            let told = |data| v1::ReadFileResponse { offset: at - from, data, size_bytes };
            if at >= end {
                // Also an empty file has a piece, which tells its size.
                return (at == first).then(|| (Ok(told(Bytes::new())), None));
            }
            let mut data = reader.read(at).await.data;
            data.truncate(usize::try_from(end - at).unwrap_or(usize::MAX));
            if data.is_empty() {
                let message = "the file was removed, or no coordinator has an intact copy of it";
                return Some((Err(Status::not_found(message)), None));
            }
            let next = at + data.len() as u64;
            Some((Ok(told(data)), Some((next, reader)).filter(|_| next < end)))
        })))
    }
}

/// Reads the copy of one output, from whichever member has it.
pub(super) struct CopyReader {
    api: Api,
    request: ReadOutputRequest,
    /// Who had it last. Nobody waits for one that is down.
    holder: Option<MemberId>,
    /// The hash of the copy that is read; empty: unknown. Another version must not be mixed in.
    tree: Bytes,
}

impl CopyReader {
    pub(super) fn new(api: &Api, request: ReadOutputRequest) -> CopyReader {
        CopyReader { api: api.clone(), request, holder: None, tree: Bytes::new() }
    }

    /// The piece at an offset; empty: nobody has one.
    pub(super) async fn read(&mut self, offset: u64) -> ReadOutputResponse {
        let request = ReadOutputRequest { offset, ..self.request.clone() };
        let tree = self.tree.clone();
        let is_usable = |answer: &ReadOutputResponse| {
            let is_same = tree.is_empty() || answer.tree.is_empty() || answer.tree == tree;
            is_same && !answer.data.is_empty()
        };
        if let Some(holder) = self.holder {
            let answer = self.api.ask_copy(holder, request.clone()).await;
            if is_usable(&answer) {
                return answer;
            }
        }
        let api = &self.api;
        let ask = |id| {
            let request = request.clone();
            async move { (id, api.ask_copy(id, request).await) }
        };
        let mut asked: FuturesUnordered<_> = api.raft.peers().into_keys().map(ask).collect();
        while let Some((id, answer)) = asked.next().await {
            if is_usable(&answer) {
                (self.holder, self.tree) = (Some(id), answer.tree.clone());
                return answer;
            }
        }
        ReadOutputResponse::default()
    }

    /// A range of the stream; none: no coordinator delivers all of it.
    pub(super) async fn read_range(&mut self, range: Range<u64>) -> Option<Bytes> {
        let len = usize::try_from(range.end.saturating_sub(range.start)).ok()?;
        let mut bytes = BytesMut::new();
        while bytes.len() < len {
            let data = self.read(range.start + bytes.len() as u64).await.data;
            if data.is_empty() {
                return None;
            }
            bytes.extend_from_slice(&data[..data.len().min(len - bytes.len())]);
        }
        Some(bytes.freeze())
    }

    /// The list of the files; none: there is no copy.
    pub(super) async fn list(&mut self) -> Option<Arc<FileList>> {
        let first = self.read(0).await.data;
        let Range { start, end } = list_range(&first, EVACUATED_LIST_BYTES_MAX).ok()??;
        if let Some(list) = self.api.outputs.file_lists.get(&self.tree) {
            return Some(list);
        }
        let bytes = if end <= first.len() {
            first.slice(start..end)
        } else {
            self.read_range(start as u64..end as u64).await?
        };
        let parse = move || Ok::<_, io::Error>(FileList::parse(&bytes, end as u64));
        let list = run_blocking(&*self.api.env, parse).await.ok()??;
        Some(self.api.outputs.file_lists.insert(list))
    }
}

fn has_something(answer: &ReadOutputResponse) -> bool {
    !answer.names.is_empty() || !answer.data.is_empty() || answer.listing.is_some()
}

fn label(node: NodeId, at: &AssignmentRef, name: &str) -> Label {
    let job = JobId(at.job_id);
    let task = at.task_index;
    let attempt = AttemptNumber(at.attempt);
    Label { job, task, attempt, node, name: name.into() }
}

pub(crate) fn request(node: NodeId, at: &AssignmentRef, name: &str) -> ReadOutputRequest {
    ReadOutputRequest {
        job_id: at.job_id,
        task_index: at.task_index,
        attempt: at.attempt,
        node_id: node.0,
        name: name.into(),
        ..ReadOutputRequest::default()
    }
}

/// The name of an output, and a path below it.
fn split(path: &str) -> (&str, &str) {
    let path = path.trim_matches('/');
    path.split_once('/').unwrap_or((path, ""))
}

fn empty() -> FileEntry {
    FileEntry::default()
}

/// What a directory of a list has; none: there is no such directory.
fn entries(manifest: &Manifest, below: &str) -> Option<Vec<FileEntry>> {
    fn path(path: &[u8]) -> &Path {
        Path::new(OsStr::from_bytes(path))
    }
    let below = Path::new(below);
    let is_it = |entry: &yard_runtime::archive::Entry| {
        entry.kind == Kind::Directory && path(&entry.path) == below
    };
    if !below.as_os_str().is_empty() && !manifest.entries().iter().any(is_it) {
        return None;
    }
    let found = manifest.entries().iter().filter_map(|entry| {
        let path = path(&entry.path);
        let raw = path.file_name().filter(|_| path.parent() == Some(below))?;
        let escaped = || raw.as_bytes().escape_ascii().to_string();
        let name = raw.to_str().map_or_else(escaped, String::from);
        let mut found = FileEntry { name, not_utf8: raw.to_str().is_none(), ..empty() };
        match &entry.kind {
            Kind::Directory => found.set_kind(FileKind::Directory),
            Kind::File { content, executable } => {
                found.set_kind(FileKind::File);
                (found.size_bytes, found.executable) = (content.len, Some(*executable));
            }
            Kind::Link(target) => {
                found.set_kind(FileKind::Link);
                found.link_target = String::from_utf8(target.clone()).unwrap_or_default();
                found.not_utf8 |= found.link_target.is_empty();
            }
        }
        Some(found)
    });
    let mut found: Vec<FileEntry> = found.collect();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Some(found)
}

/// The list with which a stream begins, and what came behind it.
pub(super) async fn read_list(
    pieces: &mut Streaming<PutOutputRequest>,
    bytes_max: usize,
) -> Result<(Bytes, Bytes), Refusal> {
    let mut bytes = BytesMut::new();
    loop {
        let range = list_range(&bytes, bytes_max);
        let range = range.map_err(|error| Refusal::invalid("data", &error.to_string()))?;
        if let Some(range) = range.filter(|range| range.end <= bytes.len()) {
            let bytes = bytes.freeze();
            return Ok((bytes.slice(range.clone()), bytes.slice(range.end..)));
        }
        let short = || Refusal::invalid("data", "the stream ends within the file list");
        let data = next_data(pieces).await?.ok_or_else(short)?;
        bytes.extend_from_slice(&data);
    }
}

pub(super) async fn next_data(
    pieces: &mut Streaming<PutOutputRequest>,
) -> Result<Option<Bytes>, Refusal> {
    match next(pieces).await? {
        Some(What::Data(data)) => Ok(Some(data)),
        Some(What::Head(_)) => Err(Refusal::invalid("head", "must be sent only once")),
        None => Ok(None),
    }
}

async fn next(pieces: &mut Streaming<PutOutputRequest>) -> Result<Option<What>, Refusal> {
    let piece: Option<internal::PutOutputRequest> = crate::api::code::next(pieces).await?;
    let none =
        || Refusal::plain(Code::InvalidArgument, "the stream has a message of an unknown type");
    piece.map(|piece| piece.what.ok_or_else(none)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_runtime::archive::{Content, Entry};

    #[test]
    fn files_are_found_in_a_list() {
        let file = |path: &str, byte: u8, len| Entry {
            path: path.into(),
            kind: Kind::File { content: Content { sha256: [byte; 32], len }, executable: false },
        };
        let directory = |path: &str| Entry { path: path.into(), kind: Kind::Directory };
        let all = vec![directory("a"), file("a/x", 1, 5), file("a/y", 1, 5), file("b", 2, 7)];
        let manifest = Manifest::new(all).unwrap();
        let names = |below: &str| {
            let found = entries(&manifest, below)?;
            Some(found.into_iter().map(|entry| entry.name).collect::<Vec<_>>())
        };
        assert_eq!(names("").unwrap(), ["a", "b"]);
        assert_eq!(names("a").unwrap(), ["x", "y"]);
        assert_eq!((names("b"), names("c")), (None, None));
        let list = FileList::parse(&manifest.to_bytes(), 0).unwrap();
        let at = |path| list.find(path).map(|file| (file.end - file.start, file.start));
        // Two files of one content are in the stream once.
        assert_eq!((at("a/x"), at("a/y"), at("b")), (Some((5, 0)), Some((5, 0)), Some((7, 5))));
        assert_eq!(at("a"), None);
        assert_eq!(split("/model/a/b/"), ("model", "a/b"));
    }
}
