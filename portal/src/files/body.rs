//! Streamed responses with the content of users' files. The headers of an attachment prevent
//! browsers from running that content as a page.

use crate::input::encode_segment;
use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use std::io;
use tokio::sync::mpsc;
use yard_client::FileStream;

/// Sends the body of a download. Sending an error aborts the response, so that an incomplete
/// download never looks complete.
pub(crate) type BodySender = mpsc::Sender<io::Result<Bytes>>;

/// A response that the browser saves as the file `name`; see [`streamed_body`].
pub(crate) fn attachment_response<F>(
    name: &str,
    write_body: impl FnOnce(BodySender) -> F,
) -> Response
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, &content_disposition("attachment", name)),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
    ];
    (headers, streamed_body(write_body)).into_response()
}

/// A response body that `write_body` produces in a background Tokio task. The task stops when the
/// client disconnects.
pub(super) fn streamed_body<F>(write_body: impl FnOnce(BodySender) -> F) -> Body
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
    Body::from_stream(stream::poll_fn(move |context| receiver.poll_recv(context)))
}

/// The value of a `Content-Disposition` header. `kind` is `attachment` or `inline`.
pub(super) fn content_disposition(kind: &str, name: &str) -> String {
    // `curl -J` ignores `filename*`, so an ASCII version of the name is also sent as `filename`.
    let plain_name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
    format!("{kind}; filename=\"{plain_name}\"; filename*=UTF-8''{}", encode_segment(name))
}

pub(crate) async fn send_bytes(sender: &BodySender, bytes: impl Into<Bytes>) -> io::Result<()> {
    sender.send(Ok(bytes.into())).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

/// Sends a file from `offset` up to `end`, and stops there even if the file has grown. The next
/// chunk of `file` must start at `offset`.
pub(super) async fn send_file(
    mut file: FileStream,
    mut offset: u64,
    end: u64,
    sender: &BodySender,
) -> io::Result<()> {
    while offset < end {
        let chunk =
            file.next().await.map_err(io::Error::other)?.filter(|chunk| chunk.offset == offset);
        let mut data =
            chunk.ok_or_else(|| io::Error::other("a file changed during the download"))?.data;
        data.truncate((end - offset) as usize);
        offset += data.len() as u64;
        send_bytes(sender, data).await?;
    }
    Ok(())
}
