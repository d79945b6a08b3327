//! Another job's output as the source of a download.

use super::input_chunks::ChunkDownloader;
use super::input_client::{CallError, FailoverClient};
use crate::checkpoints::download::Progress;
use crate::cluster::link;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use std::sync::atomic::Ordering;
use yard_proto::internal::{InputLocation, ListInputRequest, ReadInputFilesRequest};
use yard_proto::v1;
use yard_runtime::download::{
    ChunkedFile, DownloadError, DownloadProgress, FileContent, FileContents, FileRequest,
    ListingPage, RemoteDirectory, RemoteEntryKind,
};

/// The output of one task of the producing job.
pub(super) struct TaskOutput<'a> {
    pub(super) client: &'a FailoverClient,
    /// Identifies the input and the task in requests.
    pub(super) location: InputLocation,
    /// The names of the nodes that ran the task.
    pub(super) nodes: Vec<String>,
    pub(super) chunks: &'a ChunkDownloader,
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
        let location = Some(self.location_of(node_index, path));
        let request = ListInputRequest { location, after_name: after_name.into(), entries_max };
        let list_page = async |mut client: link::Client| client.list_input(request.clone()).await;
        let response = self.client.call(list_page).await?;
        let has_more = response.page.is_some_and(|page| !page.next_key.is_empty());
        Ok(ListingPage {
            entries: response.entries.into_iter().map(name_and_kind).collect(),
            more: has_more,
        })
    }

    fn read(
        &self,
        node_index: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, CallError>> {
        self.client.read(self.location_of(node_index, path), offset)
    }

    async fn list_tree(
        &self,
        node_index: usize,
        path: &str,
    ) -> Result<LocalBoxStream<'_, (String, ListingPage)>, CallError> {
        let location = self.location_of(node_index, path);
        let open = async |mut client: link::Client| client.list_input_tree(location.clone()).await;
        let responses = self.client.stream_until_error(open).await?;
        let pages = responses.flat_map(|response| stream::iter(response.pages)).map(|page| {
            let entries = page.entries.into_iter().map(name_and_kind).collect();
            (page.path, ListingPage { entries, more: !page.is_last })
        });
        Ok(pages.boxed_local())
    }

    async fn read_files(
        &self,
        node_index: usize,
        files: Vec<FileRequest>,
    ) -> Result<FileContents<'_>, CallError> {
        let output_root = "";
        let location = Some(self.location_of(node_index, output_root));
        let files = files.into_iter().map(requested_file).collect();
        let request = ReadInputFilesRequest { location, files };
        let open = async |mut client: link::Client| client.read_input_files(request.clone()).await;
        let responses = self.client.stream_until_error(open).await?;
        let contents =
            responses.map(|response| response.files.into_iter().map(index_and_content).collect());
        Ok(contents.boxed_local())
    }

    async fn write_in_chunks(
        &self,
        file: ChunkedFile<'_>,
    ) -> Result<bool, DownloadError<CallError>> {
        self.chunks.download(self.location_of(file.node, file.path), file).await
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

fn name_and_kind(entry: v1::FileEntry) -> (String, RemoteEntryKind) {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => RemoteEntryKind::NotUtf8,
        v1::FileKind::Directory => RemoteEntryKind::Directory,
        v1::FileKind::File => {
            RemoteEntryKind::File { len: entry.size_bytes, executable: entry.executable }
        }
        v1::FileKind::Link => RemoteEntryKind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => RemoteEntryKind::Special,
    };
    (entry.name, kind)
}
