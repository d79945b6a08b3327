//! Answers the batched calls of `FileService` with a separate request for each directory page or
//! file. This is needed for the root directory of a job's outputs, which no single source can
//! serve.

use crate::api::Api;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::sessions::ResponseStream;
use bytes::BytesMut;
use futures_util::{StreamExt, stream};
use std::sync::Arc;
use tonic::Status;
use yard_common::limits::{BATCHED_FILE_BYTES_MAX, TRANSFER_DEPTH_MAX, TRANSFER_FILES_MAX};
use yard_proto::v1;
use yard_runtime::digest::Sha256;
use yard_runtime::download::join_relative;

/// The most files of one call that are read concurrently. A node serves only a limited number of
/// concurrent requests for one user.
const CONCURRENT_FILES_MAX: usize = 4;
/// The number of entries that are requested for each page of a listing.
const PAGE_ENTRIES: u32 = 500;
/// The most directories that wait to be listed. Further ones are omitted, and left to the client.
const PENDING_PAGES_MAX: usize = 4_096;

/// The requested directory, and the user who reads it.
struct Directory {
    api: Api,
    view: View,
    location: v1::FilePlace,
}

/// A page of a listing that has not been requested yet.
#[derive(Default)]
struct PendingPage {
    path: String,
    after_name: String,
    depth: usize,
}

/// Lists a directory recursively. Fails if that directory itself cannot be listed.
pub(super) async fn list_tree(
    api: &Api,
    view: &View,
    location: &v1::FilePlace,
) -> Result<ResponseStream<v1::ListTreeResponse>, Refusal> {
    let directory = Directory::new(api, view, location);
    let mut pending_pages = Vec::new();
    let first_page = directory.list(PendingPage::default(), &mut pending_pages).await?;
    let state = (directory, pending_pages, first_page.entries.len());
    let later_pages =
        stream::unfold(state, |(directory, mut pending_pages, entry_count)| async move {
            let pending_page = pending_pages.pop().filter(|_| entry_count <= TRANSFER_FILES_MAX)?;
            let (response, page_len) = match directory.list(pending_page, &mut pending_pages).await
            {
                Ok(page) => {
                    let page_len = page.entries.len();
                    (Ok(v1::ListTreeResponse { pages: vec![page] }), page_len)
                }
                Err(refusal) if refusal.is_unavailable() => (Err(Status::from(refusal)), 0),
                // After any other error, omit this page and continue with the others.
                Err(_) => (Ok(v1::ListTreeResponse::default()), 0),
            };
            Some((response, (directory, pending_pages, entry_count + page_len)))
        });
    let first_response = Ok(v1::ListTreeResponse { pages: vec![first_page] });
    Ok(Box::pin(stream::iter([first_response]).chain(later_pages)))
}

/// Reads files below a directory. A file larger than `BATCHED_FILE_BYTES_MAX` is reported as
/// omitted, even if the caller already has it unchanged.
pub(super) fn read_files(
    api: &Api,
    view: &View,
    location: &v1::FilePlace,
    files: Vec<v1::RequestedFile>,
) -> ResponseStream<v1::ReadFilesResponse> {
    let directory = Arc::new(Directory::new(api, view, location));
    let read = move |(index, file): (u32, v1::RequestedFile)| {
        let directory = Arc::clone(&directory);
        async move {
            let result = directory.read(index, file).await;
            result.map(|file| v1::ReadFilesResponse { files: vec![file] }).map_err(Status::from)
        }
    };
    Box::pin(stream::iter((0..).zip(files)).map(read).buffer_unordered(CONCURRENT_FILES_MAX))
}

impl Directory {
    fn new(api: &Api, view: &View, location: &v1::FilePlace) -> Directory {
        let view = api.view_from_state(Arc::clone(&view.state), view.user);
        Directory { api: api.clone(), view, location: location.clone() }
    }

    fn location_of(&self, path: &str) -> v1::FilePlace {
        let path = join_relative(self.location.path.trim_end_matches('/'), path);
        v1::FilePlace { path, ..self.location.clone() }
    }

    /// Lists one page. Adds its subdirectories, and the directory's next page, to `pending_pages`.
    async fn list(
        &self,
        page: PendingPage,
        pending_pages: &mut Vec<PendingPage>,
    ) -> Result<v1::DirectoryPage, Refusal> {
        let PendingPage { path, after_name, depth } = page;
        let page = v1::Page { size: PAGE_ENTRIES, after_key: after_name, ..v1::Page::default() };
        let response =
            self.api.list_directory_at(&self.view, self.location_of(&path), Some(page)).await?;
        for entry in &response.entries {
            if entry.kind() == v1::FileKind::Directory
                && !entry.not_utf8
                && depth < TRANSFER_DEPTH_MAX
                && pending_pages.len() < PENDING_PAGES_MAX
            {
                let path = join_relative(&path, &entry.name);
                pending_pages.push(PendingPage {
                    path,
                    after_name: String::new(),
                    depth: depth + 1,
                });
            }
        }
        let after_name = response.page.unwrap_or_default().next_key;
        let is_last = after_name.is_empty();
        if !is_last {
            pending_pages.push(PendingPage { path: path.clone(), after_name, depth });
        }
        Ok(v1::DirectoryPage { path, entries: response.entries, is_last })
    }

    /// Reads one file. Fails only if the source is unavailable when the file is opened, since the
    /// other files would then fail too. After any other error, including any error during the
    /// transfer, the file is reported as omitted.
    async fn read(&self, index: u32, file: v1::RequestedFile) -> Result<v1::FileResult, Refusal> {
        let request = v1::ReadFileRequest {
            place: Some(self.location_of(&file.path)),
            // The extra byte reveals a file that is too large.
            len: BATCHED_FILE_BYTES_MAX as u64 + 1,
            ..v1::ReadFileRequest::default()
        };
        let mut chunks = match self.api.read_file_at(&self.view, request).await {
            Ok(chunks) => chunks,
            Err(refusal) if refusal.is_unavailable() => return Err(refusal),
            Err(_) => return Ok(v1::FileResult::omitted(index)),
        };
        let mut data = BytesMut::new();
        while let Some(chunk) = chunks.next().await {
            match chunk {
                Ok(chunk) if data.len() + chunk.data.len() <= BATCHED_FILE_BYTES_MAX => {
                    data.extend_from_slice(&chunk.data);
                }
                Ok(_) | Err(_) => return Ok(v1::FileResult::omitted(index)),
            }
        }
        let mut hasher = Sha256::default();
        hasher.update(&data);
        Ok(if hasher.finish()[..] == file.known_sha256[..] {
            v1::FileResult::unchanged(index)
        } else {
            v1::FileResult::read(index, data.freeze())
        })
    }
}
