//! Downloads a file, or a directory as a tar archive. The download of a file can be resumed.

use super::archive::send_tar_archive;
use super::body::{attachment_response, send_bytes, send_file};
use super::range::{self, Selection};
use super::{FileQuery, find_entry, list_if_directory};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::file_part::read_part;
use crate::sessions::sha256;
use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, ETAG};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use std::ops::Range;
use yard_client::Client;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::producer::split_output_and_path;
use yard_proto::v1;
use yard_sdk::Cluster;

const ETAG_HASH_BYTES: usize = 16;

pub(crate) async fn download(
    user: AuthenticatedUser,
    job_id: u64,
    query: FileQuery,
    headers: HeaderMap,
) -> Result<Response> {
    let location = query.locate(&user, job_id).await?;
    let client = user.client.clone();
    let name = query.file_name().to_string();
    let entries_max = 1;
    let listing = list_if_directory(&client, &location, /* after_key */ "", entries_max).await?;
    if listing.is_none() {
        return download_file(&client, &location, &name, &headers).await;
    }
    let response = attachment_response(&archive_name(&location, &name), |sender| {
        send_tar_archive(Cluster::clone(&user), location, name, sender)
    });
    Ok(([(ACCEPT_RANGES, "none")], response).into_response())
}

/// A name that differs between jobs, tasks, nodes and checkpoints, such as
/// `job-7-task-3-n2-model.tar`. It has the attempt if the request names one.
fn archive_name(location: &v1::FilePlace, directory_name: &str) -> String {
    let (output_name, _) = split_output_and_path(&location.path);
    let mut parts = vec![format!("job-{}", location.job_id)];
    parts.extend(location.task.map(|task| format!("task-{task}")));
    parts.extend((location.attempt > 0).then(|| format!("attempt-{}", location.attempt)));
    let step = CheckpointName::parse(output_name).and_then(|name| name.step);
    parts.extend(step.map(|step| format!("step-{step}")));
    parts.extend(Some(location.node.clone()).filter(|node| !node.is_empty()));
    format!("{}-{directory_name}.tar", parts.join("-"))
}

async fn download_file(
    client: &Client,
    location: &v1::FilePlace,
    name: &str,
    headers: &HeaderMap,
) -> Result<Response> {
    let (head, etag) = tokio::join!(
        read_part(client, location, /* offset */ 0, /* len */ 1),
        fetch_etag(client, location)
    );
    let size_bytes = head?.size_bytes;
    let changed_error = || {
        let message = format!("cannot resume the download of {name}: the file has changed");
        WebError::new(StatusCode::PRECONDITION_FAILED, message, "download it from the start")
    };
    let response = match range::select(headers, size_bytes, etag.as_deref()) {
        Selection::Whole => range_response(client, location, name, 0..size_bytes).await?,
        Selection::Part(range) => {
            let content_range = format!("bytes {}-{}/{size_bytes}", range.start, range.end - 1);
            let part = range_response(client, location, name, range).await?;
            // Check the `ETag` again: the job may have replaced the file just before it was opened.
            let is_conditional =
                headers.contains_key("if-range") || headers.contains_key("if-match");
            if is_conditional && fetch_etag(client, location).await != etag {
                return Err(changed_error());
            }
            (StatusCode::PARTIAL_CONTENT, [(CONTENT_RANGE, content_range)], part).into_response()
        }
        Selection::Unsatisfiable => {
            let message = format!("the range is outside of {name}, which has {size_bytes} bytes");
            let error = WebError::new(StatusCode::RANGE_NOT_SATISFIABLE, message, "");
            ([(CONTENT_RANGE, format!("bytes */{size_bytes}"))], error).into_response()
        }
        Selection::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        Selection::PreconditionFailed => return Err(changed_error()),
    };
    Ok(([(ACCEPT_RANGES, "bytes")], etag.map(|etag| [(ETAG, etag)]), response).into_response())
}

/// A response that streams a range of a file. The first chunk is read before the response is
/// returned, so that a failure to open the file can still set the HTTP status.
async fn range_response(
    client: &Client,
    location: &v1::FilePlace,
    name: &str,
    Range { start, end }: Range<u64>,
) -> Result<Response> {
    let len = end - start;
    let place = Some(location.clone());
    let mut file =
        client.read_file(v1::ReadFileRequest { place, offset: start, len, follow: false });
    let mut data = file.next().await?.unwrap_or_default().data;
    // For an empty file `len` is 0, which requests the whole file. Drop any bytes that were written
    // to the file since its size was read.
    data.truncate(usize::try_from(len).unwrap_or(usize::MAX));
    let response = attachment_response(name, move |sender| async move {
        let offset = start + data.len() as u64;
        send_bytes(&sender, data).await?;
        send_file(file, offset, end, &sender).await
    });
    Ok(([(CONTENT_LENGTH, len)], response).into_response())
}

/// The file's `ETag`; `None` if its version cannot be determined.
async fn fetch_etag(client: &Client, location: &v1::FilePlace) -> Option<String> {
    let (entry, attempt) = tokio::join!(find_entry(client, location), attempt_of(client, location));
    Some(etag(&v1::FilePlace { attempt: attempt?, ..location.clone() }, &entry?))
}

/// The number of the attempt whose files `location` refers to. In `location`, 0 means the latest
/// attempt. That 0 is returned unchanged for a *pinned* checkpoint name, such as `checkpoint@40#7`,
/// which already identifies the content.
async fn attempt_of(client: &Client, location: &v1::FilePlace) -> Option<u32> {
    let (output_name, _) = split_output_and_path(&location.path);
    let is_pinned = CheckpointName::parse(output_name).is_some_and(|name| name.number.is_some());
    if is_pinned || location.attempt > 0 {
        return Some(location.attempt);
    }
    let request = v1::AttemptsRequest {
        job_id: location.job_id,
        tasks: location.task.map(|first| v1::TaskRange { first, len: 1 }),
        page: Some(v1::Page { size: 1, ..Default::default() }),
    };
    Some(client.attempts(request).await.ok()?.attempts.first()?.attempt)
}

/// Hashes a file's location, size and modification time. On a node, the size and the time show that
/// a file has changed. Checkpoints and the coordinators' copies have no modification time, but
/// their content at a given location never changes.
fn etag(location: &v1::FilePlace, entry: &v1::FileEntry) -> String {
    let v1::FilePlace { job_id, task, attempt, node, path, .. } = location;
    let task = task.unwrap_or(0);
    let v1::FileEntry { size_bytes, modified_wall_ms, .. } = entry;
    let version =
        format!("{job_id} {task} {attempt} {size_bytes} {modified_wall_ms} {node} {path}");
    format!("\"{}\"", data_encoding::HEXLOWER.encode(&sha256(version)[..ETAG_HASH_BYTES]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn etag_changes_with_the_size_the_time_and_the_location() {
        let place = || v1::FilePlace { path: "checkpoint#1/a".into(), ..Default::default() };
        let entry = v1::FileEntry::default;
        let etags = [
            etag(&place(), &entry()),
            etag(&place(), &v1::FileEntry { size_bytes: 1, ..entry() }),
            etag(&place(), &v1::FileEntry { modified_wall_ms: 1, ..entry() }),
            etag(&v1::FilePlace { attempt: 1, ..place() }, &entry()),
            etag(&v1::FilePlace { task: Some(1), ..place() }, &entry()),
            etag(&v1::FilePlace { node: "n2".into(), ..place() }, &entry()),
            etag(&v1::FilePlace { path: "checkpoint#2/a".into(), ..place() }, &entry()),
        ];
        assert_eq!(BTreeSet::from_iter(&etags).len(), etags.len());
    }
}
