//! Writes and reads chunks in the cluster's bucket, through URLs that a coordinator has presigned
//! (docs/adr/storage.md).
//!
//! **Invariant.** No error and no log line contains such a URL.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use std::ops::Range;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tonic::Status;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the transfer of one chunk may take. Many share a link, which may be slow.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The HTTP client of one upload or download, which is built on first use.
#[derive(Default)]
pub(crate) struct BucketClient(OnceCell<Client>);

impl BucketClient {
    /// Writes a chunk.
    pub(crate) async fn put(&self, url: &str, data: Bytes) -> Result<(), Status> {
        let (client, url) = self.client_for(url).await.map_err(Status::unavailable)?;
        // Azure requires this header, and the other services ignore it.
        let request = client.put(url.clone()).header("x-ms-blob-type", "BlockBlob").body(data);
        send(request, &url).await.map(drop)
    }

    /// Reads a range of a chunk, which must not be empty.
    pub(crate) async fn get(
        &self,
        url: &str,
        range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let (client, url) = self.client_for(url).await.map_err(Status::unavailable)?;
        let range = format!("bytes={}-{}", range.start, range.end - 1);
        let response = send(client.get(url.clone()).header("range", range), &url).await?;
        let next_piece = |(mut response, url): (Response, Url)| async move {
            let piece = response.chunk().await.map_err(|error| unreachable_error(error, &url))?;
            Ok(piece.map(|piece| (piece, (response, url))))
        };
        Ok(stream::try_unfold((response, url), next_piece).boxed())
    }

    async fn client_for(&self, url: &str) -> Result<(&Client, Url), String> {
        let url = Url::parse(url).map_err(|_| "the coordinator sent no valid URL of the bucket")?;
        let is_encrypted = url.scheme() == "https";
        // Building a client blocks, because it reads the system's certificates.
        let build = || async {
            let result = spawn_blocking(move || build_client(is_encrypted)).await;
            result.map_err(|error| error.to_string())?
        };
        Ok((self.0.get_or_try_init(build).await?, url))
    }
}

fn build_client(is_encrypted: bool) -> Result<Client, String> {
    // An error only means that rustls already has a default `CryptoProvider`.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // HTTP/2 would send all chunks over one connection, whose rate clouds limit.
    let mut builder = Client::builder().http1_only().redirect(reqwest::redirect::Policy::none());
    // A proxy could read unencrypted data and URLs.
    if !is_encrypted {
        builder = builder.no_proxy();
    }
    let client = builder.connect_timeout(CONNECT_TIMEOUT).timeout(CHUNK_TIMEOUT).build();
    client.map_err(|error| {
        format!("cannot set up TLS for the bucket: {error}; install ca-certificates")
    })
}

/// Fails with `ResourceExhausted` if the bucket is overloaded or throttles the request.
async fn send(request: RequestBuilder, url: &Url) -> Result<Response, Status> {
    let mut response = request.send().await.map_err(|error| unreachable_error(error, url))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    // Report only the error code, since the rest of the body may repeat the URL's signature.
    let body = response.chunk().await.ok().flatten().unwrap_or_default();
    let code = error_code(&String::from_utf8_lossy(&body)).map(|code| format!(" ({code})"));
    let code = code.unwrap_or_default();
    let message = format!("the bucket at {} responds with {status}{code}", url.authority());
    let is_busy = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
    Err(if is_busy { Status::resource_exhausted(message) } else { Status::unavailable(message) })
}

/// The code in the XML body of an error response, such as `AccessDenied`.
fn error_code(body: &str) -> Option<&str> {
    let (code, _) = body.split_once("<Code>")?.1.split_once("</Code>")?;
    code.bytes().all(|byte| byte.is_ascii_alphanumeric()).then_some(code)
}

fn unreachable_error(error: reqwest::Error, url: &Url) -> Status {
    let error = error.without_url();
    let cause = root_cause(&error);
    Status::unavailable(format!("cannot reach the bucket at {}: {cause}", url.authority()))
}

/// The innermost cause of an error. The library's own message names only the failed phase.
pub(crate) fn root_cause(error: &reqwest::Error) -> &dyn std::error::Error {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_of_an_error_response_is_reported() {
        let body = "<Error><Code>AccessDenied</Code><SignatureProvided>1a</SignatureProvided>";
        assert_eq!(error_code(body), Some("AccessDenied"));
        assert_eq!(error_code("<Code>/key?sig=1a</Code>"), None);
        assert_eq!(error_code("Bad gateway"), None);
    }
}
