//! Lists and downloads outputs. A download is streamed, and is never displayed by the browser.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::input::encode_segment;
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
use yard_client::{Client, FileStream};
use yard_common::spec::producer::split_output_and_path;
use yard_proto::v1;
use yard_runtime::download::join_relative;
use yard_sdk::files::checkpoint;

const PAGE_SIZE: u32 = 500;
/// The most pages of a directory listing that are read to find a symlink. If the symlink is on a
/// later page, a download through it fails with `Forbidden` instead of a more helpful error.
const SYMLINK_LOOKUP_PAGES_MAX: usize = 100;
const TAR_BLOCK_BYTES: u64 = 512;

/// Sends the body of a download. Sending an error aborts the response, so that an incomplete
/// download never looks complete.
pub(crate) type BodySender = mpsc::Sender<io::Result<Bytes>>;

#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FileQuery {
    /// The name of an output, optionally followed by a path inside it.
    pub(crate) path: String,
    /// Required if several nodes have files of the output.
    pub(crate) node: String,
    /// The index of a task; required for an array.
    pub(crate) task: Option<u32>,
    /// The attempt's number; by default, the latest attempt.
    pub(crate) attempt: u32,
    /// In a listing, the `next` value of the previous page.
    pub(crate) after: String,
}

impl FileQuery {
    /// The location of the requested path. If the query names no node, finds the node that has the
    /// files. A query without a path requests all outputs, and fails if they may be incomplete.
    async fn locate(&self, user: &AuthenticatedUser, job_id: u64) -> Result<v1::FilePlace> {
        let FileQuery { path, mut node, task, attempt, .. } = self.clone();
        let path = path.trim_matches('/').to_string();
        let task = match task {
            None => user.client.job(v1::GetJobRequest { job_id }).await?.batch.and_then(
                // Only one worker of a batch scoring job has its results.
                |status| status.results_task,
            ),
            Some(_) => task,
        };
        crate::queries::require_task_if_array(user, job_id, task).await?;
        let (output_name, path_in_output) = split_output_and_path(&path);
        if checkpoint::is_checkpoint(user, job_id, output_name).await? {
            // All calls of a download must read the same checkpoint.
            let root = self.output_place(job_id, &node, output_name);
            let pinned_name = checkpoint::describe(user, root).await?.pinned_name;
            return Ok(self.output_place(job_id, "", &join_relative(&pinned_name, path_in_output)));
        }
        if node.is_empty() || path.is_empty() {
            let request = v1::ListOutputsRequest { job_id, task, attempt, warnings_only: false };
            node =
                single_node_with_files(&user.client.outputs(request).await?, output_name, &node)?;
        }
        Ok(self.output_place(job_id, &node, &path))
    }

    /// The location of a path among the outputs of the requested task and attempt.
    pub(crate) fn output_place(&self, job_id: u64, node: &str, path: &str) -> v1::FilePlace {
        v1::FilePlace {
            job_id,
            task: self.task,
            attempt: self.attempt,
            node: node.into(),
            path: path.into(),
            root: v1::FileRoot::Output.into(),
            ..Default::default()
        }
    }
}

/// The name of the one node that has the requested files, or an empty string if no node has the
/// named output. An empty `output_name` requests all outputs, and an empty `node` matches any node.
///
/// Fails if several nodes have such files. A request for all outputs also fails if there are none,
/// or if they may be incomplete.
fn single_node_with_files(
    response: &v1::ListOutputsResponse,
    output_name: &str,
    node: &str,
) -> Result<String> {
    let node_outputs = || {
        let all_outputs = response.outputs.iter().chain(&response.undeclared);
        all_outputs.filter(|output| node.is_empty() || output.node == node)
    };
    // An entry without a name stands for a node whose outputs are unknown.
    let may_have_files = |output: &&v1::JobOutput| {
        output.name.is_empty()
            || output.files > 0 && (output_name.is_empty() || output.name == output_name)
    };
    let nodes: BTreeSet<&str> =
        node_outputs().filter(may_have_files).map(|output| &*output.node).collect();
    if nodes.len() > 1 {
        let node_names = Vec::from_iter(nodes).join(", ");
        return Err(WebError::invalid(
            format!("several nodes have files of this output: {node_names}"),
            "request each with node=NAME",
        ));
    }
    if output_name.is_empty() {
        if let Some(output) = node_outputs().find(|output| !output.problem.is_empty()) {
            return Err(WebError::new(
                StatusCode::CONFLICT,
                format!(
                    "the outputs of node {} may be incomplete: {}",
                    output.node, output.problem
                ),
                "request each output with path=NAME",
            ));
        }
        if nodes.is_empty() {
            return Err(WebError::new(StatusCode::NOT_FOUND, "there are no output files", ""));
        }
    }
    Ok(nodes.first().copied().unwrap_or_default().to_string())
}

pub(crate) async fn list(
    user: &AuthenticatedUser,
    job_id: u64,
    query: &FileQuery,
) -> Result<v1::ListFilesResponse> {
    let location = query.locate(user, job_id).await?;
    Ok(user.client.list_files(list_request(location, query.after.clone())).await?)
}

fn list_request(location: v1::FilePlace, after_key: String) -> v1::ListFilesRequest {
    v1::ListFilesRequest {
        place: Some(location),
        page: Some(v1::Page { size: PAGE_SIZE, after_key, applied_index: 0 }),
    }
}

/// Downloads a file, or a directory as a tar archive.
pub(crate) async fn download(
    user: AuthenticatedUser,
    job_id: u64,
    query: FileQuery,
) -> Result<Response> {
    let location = query.locate(&user, job_id).await?;
    let client = user.client.clone();
    let name =
        query.path.rsplit('/').find(|segment| !segment.is_empty()).unwrap_or("outputs").to_string();
    let list_error = match client.list_files(list_request(location.clone(), String::new())).await {
        Ok(_) => {
            return Ok(attachment_response(&format!("{name}.tar"), |sender| {
                send_tar_archive(client, location, name, sender)
            }));
        }
        Err(error) => yard_sdk::Error::from(error),
    };
    if list_error.kind == yard_sdk::ErrorKind::Denied && crosses_symlink(&client, &location).await {
        return Err(WebError::invalid(list_error.message, "request its target, or its directory"));
    }
    if list_error.kind != yard_sdk::ErrorKind::NotFound {
        return Err(list_error.into());
    }
    // Listing a regular file fails with `NotFound`, so try to read the path as a file.
    let mut file =
        client.read_file(v1::ReadFileRequest { place: Some(location), ..Default::default() });
    let v1::ReadFileResponse { data, size_bytes, .. } = file.next().await?.unwrap_or_default();
    let response = attachment_response(&name, move |sender| async move {
        let offset = data.len() as u64;
        send_bytes(&sender, data).await?;
        send_file(file, offset, size_bytes, &sender).await
    });
    Ok(([(CONTENT_LENGTH, size_bytes)], response).into_response())
}

/// Whether a symlink is the reason why a node refuses to open `location`.
async fn crosses_symlink(client: &Client, location: &v1::FilePlace) -> bool {
    let mut path = location.path.as_str();
    // Walk up to the deepest directory that can be listed. The next component of the path is the
    // one that cannot be opened.
    while let Some((parent, name)) = path.rsplit_once('/') {
        let directory = v1::FilePlace { path: parent.into(), ..location.clone() };
        if let Some(entry) = find_entry(client, directory, name).await {
            return entry.kind() == v1::FileKind::Link;
        }
        path = parent;
    }
    false
}

/// The directory's entry with this name. `None` if the directory cannot be listed, or if the name
/// is not in its first [`SYMLINK_LOOKUP_PAGES_MAX`] pages.
async fn find_entry(
    client: &Client,
    directory: v1::FilePlace,
    name: &str,
) -> Option<v1::FileEntry> {
    let mut after_key = String::new();
    for _ in 0..SYMLINK_LOOKUP_PAGES_MAX {
        let response = client.list_files(list_request(directory.clone(), after_key)).await.ok()?;
        if let Some(entry) = response.entries.into_iter().find(|entry| entry.name == name) {
            return Some(entry);
        }
        after_key = response.page.map(|page| page.next_key).filter(|key| !key.is_empty())?;
    }
    None
}

/// A response that the browser saves as the file `name`. `write_body` produces the body in a
/// background Tokio task, which stops when the client disconnects.
pub(crate) fn attachment_response<F>(
    name: &str,
    write_body: impl FnOnce(BodySender) -> F,
) -> Response
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let (sender, mut receiver) = mpsc::channel(2);
    let body_writer = write_body(sender.clone());
    tokio::spawn(async move {
        let result =
            tokio::select! { result = body_writer => result, () = sender.closed() => Ok(()) };
        if let Err(error) = result {
            tracing::warn!(%error, "download aborted");
            let _ = sender.send(Err(error)).await;
        }
    });
    let disposition = format!("attachment; filename*=UTF-8''{}", encode_segment(name));
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, &disposition),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
    ];
    (headers, Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context))))
        .into_response()
}

pub(crate) async fn send_bytes(sender: &BodySender, bytes: impl Into<Bytes>) -> io::Result<()> {
    sender.send(Ok(bytes.into())).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

/// Sends a file from `offset` up to `size_bytes`. If the file has grown beyond that size, the rest
/// is left out.
async fn send_file(
    mut file: FileStream,
    mut offset: u64,
    size_bytes: u64,
    sender: &BodySender,
) -> io::Result<()> {
    while offset < size_bytes {
        let chunk =
            file.next().await.map_err(io::Error::other)?.filter(|chunk| chunk.offset == offset);
        let mut data =
            chunk.ok_or_else(|| io::Error::other("a file changed during the download"))?.data;
        data.truncate((size_bytes - offset) as usize);
        offset += data.len() as u64;
        send_bytes(sender, data).await?;
    }
    Ok(())
}

/// Sends the directory `root` as a tar archive, whose top-level directory is named `root_name`.
async fn send_tar_archive(
    client: Client,
    root: v1::FilePlace,
    root_name: String,
    sender: BodySender,
) -> io::Result<()> {
    let location_of =
        |path: &str| v1::FilePlace { path: join_relative(&root.path, path), ..root.clone() };
    // Each entry is a directory relative to `root`, and the key after which its listing continues.
    let mut pending_listings = vec![(String::new(), String::new())];
    while let Some((directory, after_key)) = pending_listings.pop() {
        let request = list_request(location_of(&directory), after_key);
        let response = client.list_files(request).await.map_err(io::Error::other)?;
        if let Some(page) = response.page.filter(|page| !page.next_key.is_empty()) {
            pending_listings.push((directory.clone(), page.next_key));
        }
        for entry in response.entries {
            let path = join_relative(&directory, &entry.name);
            let size_bytes = entry.size_bytes;
            send_bytes(&sender, tar_header(&join_relative(&root_name, &path), &entry)?).await?;
            match entry.kind() {
                v1::FileKind::Directory if !entry.not_utf8 => {
                    pending_listings.push((path, String::new()))
                }
                v1::FileKind::File if !entry.not_utf8 => {
                    let request = v1::ReadFileRequest {
                        place: Some(location_of(&path)),
                        ..Default::default()
                    };
                    send_file(client.read_file(request), 0, size_bytes, &sender).await?;
                    let padding_bytes = size_bytes.next_multiple_of(TAR_BLOCK_BYTES) - size_bytes;
                    send_bytes(&sender, vec![0; padding_bytes as usize]).await?;
                }
                _ => {}
            }
        }
    }
    // Two zero blocks end a tar archive.
    send_bytes(&sender, vec![0; 2 * TAR_BLOCK_BYTES as usize]).await
}

/// The tar header of an entry. For an entry that cannot be downloaded, returns the header and the
/// content of a short text file that replaces it.
fn tar_header(path: &str, entry: &v1::FileEntry) -> io::Result<Vec<u8>> {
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
    let has_utf8_name = !entry.not_utf8;
    match entry.kind() {
        v1::FileKind::File if has_utf8_name => {
            header.set_size(entry.size_bytes);
            archive.append_data(&mut header, path, io::empty())?;
        }
        v1::FileKind::Directory if has_utf8_name => {
            header.set_entry_type(tar::EntryType::Directory);
            archive.append_data(&mut header, path, io::empty())?;
        }
        v1::FileKind::Link if has_utf8_name && !entry.link_target.is_empty() => {
            header.set_entry_type(tar::EntryType::Symlink);
            archive.append_link(&mut header, path, &entry.link_target)?;
        }
        _ => {
            let note = "Not downloaded: this is no regular file, or its name is not UTF-8.\n";
            header.set_size(note.len() as u64);
            archive.append_data(&mut header, format!("{path}.MISSING.txt"), note.as_bytes())?;
        }
    }
    // Take the bytes before the builder is dropped, which would append the end of the archive.
    Ok(std::mem::take(archive.get_mut()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_node_allows_downloading_a_copied_output_but_not_all_outputs() {
        let copied_output =
            v1::JobOutput { name: "m".into(), node: "n".into(), files: 1, ..Default::default() };
        let unknown_outputs =
            v1::JobOutput { node: "n".into(), problem: "lost".into(), ..Default::default() };
        let response = v1::ListOutputsResponse {
            outputs: vec![copied_output, unknown_outputs],
            ..Default::default()
        };
        assert_eq!(single_node_with_files(&response, "m", "").unwrap(), "n");
        assert_eq!(
            single_node_with_files(&response, "", "n").unwrap_err().status,
            StatusCode::CONFLICT
        );
        assert_eq!(
            single_node_with_files(&response, "", "other").unwrap_err().status,
            StatusCode::NOT_FOUND
        );
    }
}
