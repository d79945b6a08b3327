//! Files that coordinators store. Agents send copies of outputs, which are read when the node does
//! not have them. The uploaded code of a job is read in the same way.
//!
//! **Invariant.** An agent brings outputs of attempts that ran on its own node, and of no others:
//! an earlier attempt changes nothing of a later one.

use super::attempt_location::name_of;
use super::log_replicas::ranks_on;
use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::packs::Label;
use crate::sessions::Answers;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use tonic::{Code, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, PrincipalId};
use yard_common::limits::{CODE_LIST_BYTES_MAX, NAME_BYTES_MAX};
use yard_proto::internal::{
    self, AssignmentRef, PutOutputRequest, PutOutputResponse, ReadOutputRequest,
    ReadOutputResponse, put_output_request::What,
};
use yard_proto::v1::{self, FileEntry, FileKind};
use yard_runtime::archive::{Content, Kind, Manifest, list_range};
use yard_runtime::digest::Hash;

/// A path in a tree that coordinators store.
pub(crate) struct StoredPath {
    request: ReadOutputRequest,
    /// Relative to the tree.
    path: String,
    /// What is reported if no coordinator has the tree.
    gone: String,
}

impl StoredPath {
    /// A path among the outputs that an attempt wrote on a node.
    pub(crate) fn output(view: &View, node: NodeId, at: &AssignmentRef, path: &str) -> StoredPath {
        let ((name, below), node_name) = (split(path), name_of(&view.state, node));
        let gone = format!("node {node_name} is lost, and no coordinator has a copy of its {name}");
        StoredPath { request: request(node, at, name), path: below.into(), gone }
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
        Ok(StoredPath { request, path: place.path.trim_matches('/').into(), gone })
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
        let label = label(node, &head.assignment.unwrap_or_default(), &head.name);
        let of = (label.job, label.task, label.attempt);
        let (_, state) = self.raft.state();
        let owner = state.jobs.get(label.job).map(|job| job.owner);
        let owner = owner.filter(|_| !ranks_on(self, node, of).is_empty());
        let owner = owner.ok_or_else(|| Refusal::no_such("attempt on this node", label.job))?;
        if label.name.is_empty() || label.name.len() > NAME_BYTES_MAX {
            return Err(Refusal::invalid("name", "not a valid output name"));
        }
        let (list, rest) = read_list(&mut pieces).await?;
        let contents = self.manifest(list.clone()).await?.contents();
        self.outputs.set_serving(crate::packs::serving(&state)).await?;
        let mut upload = self.outputs.begin(owner, list, contents, Some(label)).await?;
        upload.write(rest).await?;
        while let Some(data) = next_data(&mut pieces).await? {
            upload.write(data).await?;
        }
        upload.finish().await?;
        Ok(PutOutputResponse {})
    }

    /// A piece of the copy that this member has.
    pub(crate) async fn own_output(&self, request: &ReadOutputRequest) -> ReadOutputResponse {
        let at = AssignmentRef {
            job_id: request.job_id,
            task_index: request.task_index,
            attempt: request.attempt,
            ..AssignmentRef::default()
        };
        let label = label(NodeId(request.node_id), &at, &request.name);
        let code = Hash::try_from(&request.code_tree[..]).ok();
        if label.name.is_empty() && code.is_none() {
            let copies = self.outputs.copies(label).await.unwrap_or_default();
            let names = copies.iter().map(|copy| copy.name.clone()).collect();
            return ReadOutputResponse { names, data: Bytes::new(), copies };
        }
        let reader = match code {
            Some(tree) => self.packs.tree((PrincipalId(request.code_owner_id), tree)).await,
            None => self.outputs.labelled(label).await,
        };
        let data = match reader.unwrap_or_default().map(Arc::new) {
            Some(reader) => reader.piece(&*self.env, request.offset).await.unwrap_or_default(),
            None => Bytes::new(),
        };
        ReadOutputResponse { data, ..ReadOutputResponse::default() }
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

    /// Lists a directory, sorted by name.
    pub(crate) async fn list_stored(&self, stored: &StoredPath) -> Result<Vec<FileEntry>, Refusal> {
        let mut reader = CopyReader::new(self, stored.request.clone());
        if stored.request.name.is_empty() && stored.request.code_tree.is_empty() {
            let directory = |name| FileEntry { name, kind: FileKind::Directory.into(), ..empty() };
            return Ok(reader.read(0).await.names.into_iter().map(directory).collect());
        }
        let (_, manifest) = reader.list().await.ok_or_else(|| stored.gone())?;
        entries(&manifest, &stored.path).ok_or_else(|| Refusal::no_such("directory", &stored.path))
    }

    /// Reads `len` bytes of a file; 0: to its end.
    pub(crate) async fn read_stored(
        &self,
        stored: &StoredPath,
        offset: u64,
        len: u64,
    ) -> Result<Answers<v1::ReadFileResponse>, Refusal> {
        let mut reader = CopyReader::new(self, stored.request.clone());
        let (begin, manifest) = reader.list().await.ok_or_else(|| stored.gone())?;
        let (content, file) =
            find(&manifest, &stored.path).ok_or_else(|| Refusal::no_such("file", &stored.path))?;
        let first = begin + file + offset.min(content.len);
        let end = begin + file + content.len;
        let end = if len == 0 { end } else { end.min(first.saturating_add(len)) };
        let (size_bytes, from) = (content.len, begin + file);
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
                let message = "the coordinators no longer have the file";
                return Some((Err(Status::not_found(message)), None));
            }
            let next = at + data.len() as u64;
            Some((Ok(told(data)), Some((next, reader)).filter(|_| next < end)))
        })))
    }
}

/// Reads the copy of one output, from whichever member has it.
struct CopyReader {
    api: Api,
    request: ReadOutputRequest,
    /// Who had it last. Nobody waits for one that is down.
    holder: Option<MemberId>,
}

impl CopyReader {
    fn new(api: &Api, request: ReadOutputRequest) -> CopyReader {
        CopyReader { api: api.clone(), request, holder: None }
    }

    /// The piece at an offset; empty: nobody has one.
    async fn read(&mut self, offset: u64) -> ReadOutputResponse {
        let request = ReadOutputRequest { offset, ..self.request.clone() };
        if let Some(holder) = self.holder {
            let answer = self.api.ask_copy(holder, request.clone()).await;
            if has_something(&answer) {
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
            if has_something(&answer) {
                self.holder = Some(id);
                return answer;
            }
        }
        ReadOutputResponse::default()
    }

    /// The list of the files, and where their contents begin after it; none: there is no copy.
    async fn list(&mut self) -> Option<(u64, Manifest)> {
        let mut bytes = BytesMut::new();
        loop {
            let range = list_range(&bytes, CODE_LIST_BYTES_MAX).ok()?;
            if let Some(Range { start, end }) = range.filter(|range| range.end <= bytes.len()) {
                return Some((end as u64, Manifest::from_bytes(&bytes[start..end]).ok()?));
            }
            let data = self.read(bytes.len() as u64).await.data;
            if data.is_empty() {
                return None;
            }
            bytes.extend_from_slice(&data);
        }
    }
}

fn has_something(answer: &ReadOutputResponse) -> bool {
    !answer.names.is_empty() || !answer.data.is_empty()
}

fn label(node: NodeId, at: &AssignmentRef, name: &str) -> Label {
    let (job, task, attempt) = (JobId(at.job_id), at.task_index, AttemptNumber(at.attempt));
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
    let below = Path::new(below);
    let path = |path: &[u8]| Path::new(OsStr::from_bytes(path)).to_path_buf();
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

/// The content of a file, and where it lies behind the list.
fn find(manifest: &Manifest, path: &str) -> Option<(Content, u64)> {
    let (_, wanted) = manifest.files().find(|(entry, _)| entry.path == path.as_bytes())?;
    let contents = manifest.contents();
    let before = contents.iter().take_while(|content| content.sha256 != wanted.sha256);
    Some((wanted, before.map(|content| content.len).sum()))
}

/// The list with which a stream begins, and what came behind it.
async fn read_list(pieces: &mut Streaming<PutOutputRequest>) -> Result<(Bytes, Bytes), Refusal> {
    let mut bytes = BytesMut::new();
    loop {
        let range = list_range(&bytes, CODE_LIST_BYTES_MAX);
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

async fn next_data(pieces: &mut Streaming<PutOutputRequest>) -> Result<Option<Bytes>, Refusal> {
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
    use yard_runtime::archive::Entry;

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
        let at = |path| find(&manifest, path).map(|(content, at)| (content.len, at));
        // Two files of one content are in the stream once.
        assert_eq!((at("a/x"), at("a/y"), at("b")), (Some((5, 0)), Some((5, 0)), Some((7, 5))));
        assert_eq!(at("a"), None);
        assert_eq!(split("/model/a/b/"), ("model", "a/b"));
    }
}
