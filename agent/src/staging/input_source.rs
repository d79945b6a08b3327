//! Another job's output, or named data, as the source of a download.
//!
//! The files of each node of the producer are read from their stored tree. Without one, and after
//! it has turned out to be lost or damaged, a coordinator lists and reads them by their paths.

use super::input_tree::InputTree;
use crate::checkpoints::download::Progress;
use crate::trees::{CallError, Coordinators};
use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, future};
use std::cell::Cell;
use std::sync::atomic::Ordering;
use yard_proto::internal::{InputLocation, ListInputRequest, ReadInputFilesRequest};
use yard_proto::v1;
use yard_runtime::download::{
    DownloadProgress, FileAttributes, FileContent, FileContents, FileRequest, ListingPage,
    RemoteDirectory, RemoteEntry, RemoteEntryKind, RemoteError,
};

/// The output of one task of the producing job.
pub(super) struct TaskOutput<'a> {
    pub(super) coordinators: &'a Coordinators,
    /// Identifies the input and the task in requests.
    pub(super) location: InputLocation,
    /// The names of the nodes that ran the task.
    pub(super) nodes: Vec<String>,
    /// The tree of each of them, while it is usable.
    pub(super) trees: Vec<Cell<Option<&'a InputTree<'a>>>>,
    pub(super) progress: &'a Progress,
    /// The bytes of the assignment's earlier downloads.
    pub(super) earlier_bytes: u64,
}

impl TaskOutput<'_> {
    fn location_of(&self, node_index: usize, path: &str) -> InputLocation {
        InputLocation {
            node: self.nodes[node_index].clone(),
            path: path.into(),
            ..self.location.clone()
        }
    }

    fn abandon_tree(&self, node_index: usize, error: &CallError) {
        if self.trees[node_index].take().is_some() {
            let (job, cause) = (self.location.job_id, error.cause());
            tracing::warn!(job, cause, "cannot read the stored tree of an input");
        }
    }
}

impl RemoteDirectory for TaskOutput<'_> {
    type Error = CallError;

    fn nodes(&self) -> &[String] {
        &self.nodes
    }

    async fn list(
        &self,
        node_index: usize,
        path: &str,
        after_name: &str,
        entries_max: u32,
    ) -> Result<ListingPage, CallError> {
        if let Some(tree) = self.trees[node_index].get() {
            return tree.list(path, after_name, entries_max);
        }
        let location = Some(self.location_of(node_index, path));
        let request = ListInputRequest { location, after_name: after_name.into(), entries_max };
        let response = self
            .coordinators
            .client
            .call(request, |mut client, request| async move { client.list_input(request).await });
        let response = response.await?;
        let has_more = response.page.is_some_and(|page| !page.next_key.is_empty());
        Ok(ListingPage {
            entries: response.entries.into_iter().map(remote_entry).collect(),
            more: has_more,
        })
    }

    fn read(
        &self,
        node_index: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, CallError>> {
        let (client, location) = (&self.coordinators.client, self.location_of(node_index, path));
        let Some(pieces) = self.trees[node_index].get().and_then(|tree| tree.read(path, offset))
        else {
            return client.read(location, offset);
        };
        // After an error of the tree, the file continues at the same offset.
        let continue_by_path = move |(offset, has_failed): &mut (u64, bool), piece| {
            let pieces = match piece {
                _ if *has_failed => return future::ready(None),
                Err(error) if !CallError::is_unreachable(&error) => {
                    self.abandon_tree(node_index, &error);
                    *has_failed = true;
                    client.read(location.clone(), *offset)
                }
                piece => {
                    *offset += piece.as_ref().map_or(0, Bytes::len) as u64;
                    stream::iter([piece]).boxed_local()
                }
            };
            future::ready(Some(pieces))
        };
        pieces.scan((offset, false), continue_by_path).flatten().boxed_local()
    }

    async fn list_tree(
        &self,
        node_index: usize,
        path: &str,
    ) -> Result<LocalBoxStream<'_, (String, ListingPage)>, CallError> {
        if self.trees[node_index].get().is_some() {
            return Ok(stream::empty().boxed_local());
        }
        let (client, location) = (&self.coordinators.client, self.location_of(node_index, path));
        let responses = client.stream_until_error(location, |mut client, location| async move {
            client.list_input_tree(location).await
        });
        let responses = responses.await?;
        let pages = responses.flat_map(|response| stream::iter(response.pages)).map(|page| {
            let entries = page.entries.into_iter().map(remote_entry).collect();
            (page.path, ListingPage { entries, more: !page.is_last })
        });
        Ok(pages.boxed_local())
    }

    async fn read_files(
        &self,
        node_index: usize,
        files: Vec<FileRequest>,
    ) -> Result<FileContents<'_>, CallError> {
        if let Some(tree) = self.trees[node_index].get() {
            // The download requests the remaining files again.
            let until_error = tree.read_files(&files).scan((), move |(), result| {
                let result = result.inspect_err(|error| self.abandon_tree(node_index, error));
                future::ready(result.ok())
            });
            return Ok(until_error.boxed_local());
        }
        let output_root = "";
        let location = Some(self.location_of(node_index, output_root));
        let files = files.into_iter().map(requested_file).collect();
        let request = ReadInputFilesRequest { location, files };
        let client = &self.coordinators.client;
        let responses = client.stream_until_error(request, |mut client, request| async move {
            client.read_input_files(request).await
        });
        let responses = responses.await?;
        let contents =
            responses.map(|response| response.files.into_iter().map(index_and_content).collect());
        Ok(contents.boxed_local())
    }

    fn report_progress(&self, progress: &DownloadProgress) {
        let Progress { done_bytes, total_bytes } = self.progress;
        total_bytes.store(self.earlier_bytes + progress.total_bytes, Ordering::Relaxed);
        done_bytes.store(self.earlier_bytes + progress.bytes, Ordering::Relaxed);
    }
}

fn requested_file(file: FileRequest) -> v1::RequestedFile {
    let known_sha256 = file.known_sha256.map_or_else(Bytes::new, Bytes::from_owner);
    v1::RequestedFile { path: file.path, known_sha256 }
}

fn index_and_content(file: v1::FileResult) -> (usize, FileContent) {
    let content = match file.outcome() {
        v1::FileOutcome::Read => FileContent::Data(file.data),
        v1::FileOutcome::Unchanged => FileContent::Unchanged,
        v1::FileOutcome::Omitted | v1::FileOutcome::Unspecified => FileContent::Omitted,
    };
    (file.index as usize, content)
}

fn remote_entry(entry: v1::FileEntry) -> RemoteEntry {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => RemoteEntryKind::NotUtf8,
        v1::FileKind::Directory => RemoteEntryKind::Directory,
        v1::FileKind::File => {
            RemoteEntryKind::File { len: entry.size_bytes, executable: entry.executable }
        }
        v1::FileKind::Link => RemoteEntryKind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => RemoteEntryKind::Special,
    };
    let attributes = FileAttributes { mode: entry.mode, modified_wall_ms: entry.modified_wall_ms };
    RemoteEntry { name: entry.name, kind, attributes }
}
