//! Lists and downloads outputs. A download is streamed, and is never displayed by the browser.

use crate::app::Viewer;
use crate::error::{Result, WebError};
use crate::input::segment;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{
    CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::io;
use tokio::sync::mpsc;
use yard_client::{Client, FileBytes};
use yard_proto::v1;
use yard_runtime::download::join;

const PAGE_SIZE: u32 = 500;
/// Pages of a directory that are searched for a symlink. Beyond them, its download is `Forbidden`.
const SEARCHED_PAGES_MAX: usize = 100;
const BLOCK_BYTES: u64 = 512;

/// An error aborts the response, so that an incomplete download never looks complete.
pub(crate) type Sink = mpsc::Sender<io::Result<Bytes>>;

#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FileQuery {
    /// The name of an output, optionally followed by a path inside it.
    pub(crate) path: String,
    /// Required if several nodes have files of the output.
    pub(crate) node: String,
    /// The index of a task; required for an array.
    pub(crate) task: Option<u32>,
    /// By default the latest.
    pub(crate) attempt: u32,
    /// In a listing, the `next` value of the previous page.
    pub(crate) after: String,
}

impl FileQuery {
    async fn place(&self, viewer: &Viewer, job_id: u64) -> Result<v1::FilePlace> {
        let FileQuery { path, mut node, task, attempt, .. } = self.clone();
        let path = path.trim_matches('/').to_string();
        crate::queries::require_task(viewer, job_id, task).await?;
        if node.is_empty() || path.is_empty() {
            let request = v1::ListOutputsRequest { job_id, task, attempt, warnings_only: false };
            let name = path.split('/').next().unwrap_or_default();
            node = only_node(&viewer.client.outputs(request).await?, name, &node)?;
        }
        Ok(v1::FilePlace {
            job_id,
            task,
            attempt,
            node,
            path,
            root: v1::FileRoot::Output.into(),
            ..Default::default()
        })
    }
}

/// The node that has all of the requested files. An empty `output` or `node` stands for any.
fn only_node(all: &v1::ListOutputsResponse, output: &str, node: &str) -> Result<String> {
    let rows = || {
        all.outputs.iter().chain(&all.undeclared).filter(|it| node.is_empty() || it.node == node)
    };
    let may_have = |it: &&v1::JobOutput| {
        it.name.is_empty() || it.files > 0 && (output.is_empty() || it.name == output)
    };
    let nodes: BTreeSet<&str> = rows().filter(may_have).map(|it| &*it.node).collect();
    let names = Vec::from_iter(nodes.clone()).join(", ");
    match rows().find(|it| !it.problem.is_empty()) {
        _ if nodes.len() > 1 => Err(WebError::invalid(
            format!("several nodes have files of this output: {names}"),
            "request each with node=NAME",
        )),
        _ if !output.is_empty() => Ok(names),
        Some(row) => Err(WebError::new(
            StatusCode::CONFLICT,
            format!("the outputs of node {} may be incomplete: {}", row.node, row.problem),
            "request each output with path=NAME",
        )),
        None if nodes.is_empty() => {
            Err(WebError::new(StatusCode::NOT_FOUND, "there are no output files", ""))
        }
        None => Ok(names),
    }
}

pub(crate) async fn list(
    viewer: &Viewer,
    job_id: u64,
    query: &FileQuery,
) -> Result<v1::ListFilesResponse> {
    Ok(viewer
        .client
        .list_files(listing(query.place(viewer, job_id).await?, query.after.clone()))
        .await?)
}

fn listing(place: v1::FilePlace, after_key: String) -> v1::ListFilesRequest {
    v1::ListFilesRequest {
        place: Some(place),
        page: Some(v1::Page { size: PAGE_SIZE, after_key, applied_index: 0 }),
    }
}

/// A file, or a directory as a tar archive.
pub(crate) async fn download(viewer: Viewer, job_id: u64, query: FileQuery) -> Result<Response> {
    let place = query.place(&viewer, job_id).await?;
    let client = viewer.client.clone();
    let name = place.path.rsplit('/').find(|it| !it.is_empty()).unwrap_or("outputs").to_string();
    let error = match client.list_files(listing(place.clone(), String::new())).await {
        Ok(_) => {
            return Ok(attachment(&format!("{name}.tar"), |sink| {
                archive(client, place, name, sink)
            }));
        }
        Err(error) => yard_sdk::Error::from(error),
    };
    if error.kind == yard_sdk::ErrorKind::Denied && crosses_symlink(&client, &place).await {
        return Err(WebError::invalid(error.message, "request its target, or its directory"));
    }
    if error.kind != yard_sdk::ErrorKind::NotFound {
        return Err(error.into());
    }
    let mut file =
        client.read_file(v1::ReadFileRequest { place: Some(place), ..Default::default() });
    let v1::ReadFileResponse { data, size_bytes, .. } = file.next().await?.unwrap_or_default();
    let response = attachment(&name, move |sink| async move {
        let offset = data.len() as u64;
        send(&sink, data).await?;
        copy(file, offset, size_bytes, &sink).await
    });
    Ok(([(CONTENT_LENGTH, size_bytes)], response).into_response())
}

/// Whether a symlink is the reason why a node refuses to open `place`.
async fn crosses_symlink(client: &Client, place: &v1::FilePlace) -> bool {
    let mut path = place.path.as_str();
    // The deepest directory that can be listed has the entry that cannot be opened.
    while let Some((parent, name)) = path.rsplit_once('/') {
        let directory = v1::FilePlace { path: parent.into(), ..place.clone() };
        if let Some(entry) = find_entry(client, directory, name).await {
            return entry.kind() == v1::FileKind::Link;
        }
        path = parent;
    }
    false
}

/// None if the directory cannot be listed, or its first pages lack the name.
async fn find_entry(
    client: &Client,
    directory: v1::FilePlace,
    name: &str,
) -> Option<v1::FileEntry> {
    let mut after_key = String::new();
    for _ in 0..SEARCHED_PAGES_MAX {
        let answer = client.list_files(listing(directory.clone(), after_key)).await.ok()?;
        if let Some(entry) = answer.entries.into_iter().find(|entry| entry.name == name) {
            return Some(entry);
        }
        after_key = answer.page.map(|page| page.next_key).filter(|key| !key.is_empty())?;
    }
    None
}

/// A download of what `write` sends.
pub(crate) fn attachment<F>(name: &str, write: impl FnOnce(Sink) -> F) -> Response
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let (sink, mut source) = mpsc::channel(2);
    let writing = write(sink.clone());
    tokio::spawn(async move {
        let result = tokio::select! { result = writing => result, () = sink.closed() => Ok(()) };
        if let Err(error) = result {
            tracing::warn!(%error, "download aborted");
            let _ = sink.send(Err(error)).await;
        }
    });
    let disposition = format!("attachment; filename*=UTF-8''{}", segment(name));
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, &disposition),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
    ];
    (headers, Body::from_stream(stream::poll_fn(move |context| source.poll_recv(context))))
        .into_response()
}

pub(crate) async fn send(sink: &Sink, bytes: impl Into<Bytes>) -> io::Result<()> {
    sink.send(Ok(bytes.into())).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

/// Sends a file up to `len`, even if it has grown since.
async fn copy(mut file: FileBytes, mut offset: u64, len: u64, sink: &Sink) -> io::Result<()> {
    while offset < len {
        let piece =
            file.next().await.map_err(io::Error::other)?.filter(|piece| piece.offset == offset);
        let mut data =
            piece.ok_or_else(|| io::Error::other("a file changed during the download"))?.data;
        data.truncate((len - offset) as usize);
        offset += data.len() as u64;
        send(sink, data).await?;
    }
    Ok(())
}

async fn archive(client: Client, root: v1::FilePlace, name: String, sink: Sink) -> io::Result<()> {
    let place = |path: &str| v1::FilePlace { path: join(&root.path, path), ..root.clone() };
    let mut pending = vec![(String::new(), String::new())];
    while let Some((directory, after)) = pending.pop() {
        let page =
            client.list_files(listing(place(&directory), after)).await.map_err(io::Error::other)?;
        pending.extend(
            page.page
                .filter(|it| !it.next_key.is_empty())
                .map(|it| (directory.clone(), it.next_key)),
        );
        for entry in page.entries {
            let path = join(&directory, &entry.name);
            let len = entry.size_bytes;
            send(&sink, header(&join(&name, &path), &entry)?).await?;
            match entry.kind() {
                v1::FileKind::Directory if !entry.not_utf8 => pending.push((path, String::new())),
                v1::FileKind::File if !entry.not_utf8 => {
                    copy(
                        client.read_file(v1::ReadFileRequest {
                            place: Some(place(&path)),
                            ..Default::default()
                        }),
                        0,
                        len,
                        &sink,
                    )
                    .await?;
                    send(&sink, vec![0; (len.next_multiple_of(BLOCK_BYTES) - len) as usize])
                        .await?;
                }
                _ => {}
            }
        }
    }
    send(&sink, vec![0; 2 * BLOCK_BYTES as usize]).await
}

/// The header of an archive entry, or a note in place of an entry that cannot be read.
fn header(path: &str, entry: &v1::FileEntry) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mtime(entry.modified_wall_ms / 1_000);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header.set_mode(if entry.executable() || entry.kind() == v1::FileKind::Directory {
        0o755
    } else {
        0o644
    });
    match (entry.kind(), entry.not_utf8) {
        (v1::FileKind::File, false) => {
            header.set_size(entry.size_bytes);
            archive.append_data(&mut header, path, io::empty())?;
        }
        (v1::FileKind::Directory, false) => {
            header.set_entry_type(tar::EntryType::Directory);
            archive.append_data(&mut header, path, io::empty())?;
        }
        (v1::FileKind::Link, false) if !entry.link_target.is_empty() => {
            header.set_entry_type(tar::EntryType::Symlink);
            archive.append_link(&mut header, path, &entry.link_target)?;
        }
        _ => {
            let note = "Not downloaded: this is no regular file, or its name is not UTF-8.\n";
            header.set_size(note.len() as u64);
            archive.append_data(&mut header, format!("{path}.MISSING.txt"), note.as_bytes())?;
        }
    }
    Ok(std::mem::take(archive.get_mut()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copies_of_a_lost_node_are_not_presented_as_all_of_its_outputs() {
        let copy =
            v1::JobOutput { name: "m".into(), node: "n".into(), files: 1, ..Default::default() };
        let unknown =
            v1::JobOutput { node: "n".into(), problem: "lost".into(), ..Default::default() };
        let all = v1::ListOutputsResponse { outputs: vec![copy, unknown], ..Default::default() };
        assert_eq!(only_node(&all, "m", "").unwrap(), "n");
        assert_eq!(only_node(&all, "", "n").unwrap_err().status, StatusCode::CONFLICT);
        assert_eq!(only_node(&all, "", "other").unwrap_err().status, StatusCode::NOT_FOUND);
    }
}
