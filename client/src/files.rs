//! Reads a file of a job or a volume as a stream that resumes at its offset after a failure.

use crate::error::{RetryDecision, decide_retry};
use crate::reopen::ReopenPacer;
use crate::{Client, ClientError};
use tonic::Streaming;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::{ReadFileRequest, ReadFileResponse};

/// A stream of a file's bytes, in order.
#[derive(Debug)]
pub struct FileStream {
    client: Client,
    /// The request for the remaining bytes. Its `offset` and `len` advance with each chunk.
    request: ReadFileRequest,
    stream: Option<Streaming<ReadFileResponse>>,
    /// Whether a chunk was returned. The first is returned even if empty, since it has the file
    /// size.
    has_returned_chunk: bool,
    has_ended: bool,
    /// Delays the reopening of the stream after failures.
    reopen_pacer: ReopenPacer,
}

impl FileStream {
    pub(crate) fn new(client: Client, request: ReadFileRequest) -> FileStream {
        let reopen_pacer = ReopenPacer::new(client.on_wait());
        FileStream {
            client,
            request,
            reopen_pacer,
            stream: None,
            has_returned_chunk: false,
            has_ended: false,
        }
    }

    /// Sets a callback that receives the reason when the stream keeps failing without delivering
    /// data, for example because the user has too many requests open on the node. The default is
    /// the callback in the client's `Options::on_wait`.
    #[must_use]
    pub fn on_wait(mut self, callback: fn(&str)) -> FileStream {
        self.reopen_pacer.on_repeated_failure = callback;
        self
    }

    /// The next chunk, or `None` at the end of the file. This method is cancel safe.
    ///
    /// # Errors
    /// If the read is refused, or no coordinator is reachable within the client's retry timeout.
    pub async fn next(&mut self) -> Result<Option<ReadFileResponse>, ClientError> {
        while !self.has_ended {
            if self.stream.is_none() {
                self.reopen_pacer.wait().await;
                self.stream = Some(self.open().await?);
            }
            let Some(stream) = &mut self.stream else { continue };
            match stream.message().await {
                Ok(Some(chunk)) if self.has_expected_offset(&chunk) => {
                    self.advance_past(&chunk);
                    let is_first_chunk = !std::mem::replace(&mut self.has_returned_chunk, true);
                    if is_first_chunk || !chunk.data.is_empty() {
                        self.reopen_pacer.record_success();
                        return Ok(Some(chunk));
                    }
                }
                // The chunk has an unexpected offset, so reopen the stream.
                Ok(Some(_)) => self.stream = None,
                Ok(None) => self.has_ended = true,
                Err(status) if decide_retry(&status) == RetryDecision::Fail => {
                    return Err(status.into());
                }
                Err(status) => {
                    self.reopen_pacer.record_failure(&status);
                    self.stream = None;
                }
            }
        }
        Ok(None)
    }

    /// Whether a chunk is at the expected offset. With `follow`, as with `tail -f`, a file may also
    /// restart at offset 0.
    fn has_expected_offset(&self, chunk: &ReadFileResponse) -> bool {
        chunk.offset == self.request.offset || (self.request.follow && chunk.offset == 0)
    }

    /// Advances the request past `chunk`.
    fn advance_past(&mut self, chunk: &ReadFileResponse) {
        let len = chunk.data.len() as u64;
        self.request.offset = chunk.offset + len;
        if self.request.len > 0 {
            self.request.len = self.request.len.saturating_sub(len);
            // Stop here, because a request with `len` 0 would read the rest of the file.
            self.has_ended |= self.request.len == 0;
        }
    }

    async fn open(&self) -> Result<Streaming<ReadFileResponse>, ClientError> {
        let open_stream = |channel| {
            let request = self.request.clone();
            async move { JobServiceClient::new(channel).read_file(request).await }
        };
        self.client.call_with_retries(open_stream).await
    }
}
