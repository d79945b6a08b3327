//! Writes files to a running attempt or to a volume. An interrupted transfer resumes at its offset,
//! and each file is verified by its SHA-256 hash.

use crate::error::{RetryDecision, decide_retry};
use crate::{Client, ClientError};
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::write_files_request::What as RequestPayload;
use yard_proto::v1::write_files_response::What as Reply;
use yard_proto::v1::{FileBegin, FileEnd, FilePlace, WriteFilesRequest, WriteFilesResponse};
use yard_runtime::digest::Sha256;

/// The capacity of the send queue. Senders wait while it is full.
const SEND_QUEUE_LEN_MAX: usize = 8;
/// How long a transfer is retried without progress. It is long because, after a network partition,
/// the previous stream keeps the file locked until the node detects that the stream is dead.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before each retry.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The cluster refused the file, or was unreachable.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The local file cannot be read.
    #[error("cannot read the source file")]
    Source(#[source] io::Error),
}

/// Writes files below one directory, one after the other.
#[derive(Debug)]
pub struct FileWriter {
    client: Client,
    directory: FilePlace,
    stream: Option<WriteStream>,
}

/// An open `WriteFiles` stream.
#[derive(Debug)]
struct WriteStream {
    requests: mpsc::Sender<WriteFilesRequest>,
    responses: Streaming<WriteFilesResponse>,
}

/// Why one try to write a file failed.
enum SendError {
    /// A retry may succeed.
    Transient(Status),
    Permanent(WriteError),
}

impl From<Status> for SendError {
    fn from(status: Status) -> SendError {
        match decide_retry(&status) {
            RetryDecision::Fail => SendError::Permanent(WriteError::Client(status.into())),
            RetryDecision::Retry | RetryDecision::Redirect(_) => SendError::Transient(status),
        }
    }
}

fn to_request(payload: RequestPayload) -> WriteFilesRequest {
    WriteFilesRequest { what: Some(payload) }
}

impl Client {
    /// Creates a writer for files below `directory`. The writer opens its stream when the first
    /// file or directory is sent.
    #[must_use]
    pub fn write_files(&self, directory: FilePlace) -> FileWriter {
        FileWriter { client: self.clone(), directory, stream: None }
    }
}

impl FileWriter {
    /// Creates a directory, unless it exists. `mode` only determines whether the directory is
    /// private to its owner.
    ///
    /// # Errors
    /// If the cluster refuses the directory, or is unreachable.
    pub async fn make_directory(&mut self, path: &str, mode: u32) -> Result<(), WriteError> {
        let path = path.into();
        let is_private = is_private(mode);
        let header = FileBegin { path, is_directory: true, is_private, ..FileBegin::default() };
        self.send_with_retries(&header, &mut |_| Ok(Bytes::new())).await
    }

    /// Writes a file. An interrupted transfer with the same `content_id` is resumed. `mode` only
    /// determines whether the file is executable, and whether it is private to its owner. `read_at`
    /// returns the bytes at an offset, and no bytes at the end of the file.
    ///
    /// # Errors
    /// If `read_at` fails, or the cluster refuses the file or is unreachable.
    pub async fn write(
        &mut self,
        (path, mode): (&str, u32),
        content_id: [u8; 16],
        read_at: &mut dyn FnMut(u64) -> io::Result<Bytes>,
    ) -> Result<(), WriteError> {
        let header = FileBegin {
            path: path.into(),
            is_directory: false,
            is_executable: mode & 0o100 != 0,
            id: content_id.to_vec().into(),
            is_private: is_private(mode),
        };
        self.send_with_retries(&header, read_at).await
    }

    /// Sends a file or directory, and retries transient failures until the transfer has stalled for
    /// `STALL_TIMEOUT`.
    async fn send_with_retries(
        &mut self,
        header: &FileBegin,
        read_at: &mut dyn FnMut(u64) -> io::Result<Bytes>,
    ) -> Result<(), WriteError> {
        let mut stalled_since = None::<Instant>;
        let mut highest_offset = 0;
        loop {
            let mut resume_offset = 0;
            let status = match self.try_send(header, read_at, &mut resume_offset).await {
                Ok(()) => return Ok(()),
                Err(SendError::Permanent(error)) => {
                    self.stream = None;
                    return Err(error);
                }
                Err(SendError::Transient(status)) => status,
            };
            self.stream = None;
            if resume_offset > highest_offset {
                stalled_since = None;
                highest_offset = resume_offset;
            }
            if stalled_since.get_or_insert_with(Instant::now).elapsed() >= STALL_TIMEOUT {
                return Err(WriteError::Client(ClientError::TimedOut(status.message().into())));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one try to send a file or directory. Sets `resume_offset` to the number of bytes that
    /// the node already has.
    async fn try_send(
        &mut self,
        header: &FileBegin,
        read_at: &mut dyn FnMut(u64) -> io::Result<Bytes>,
        resume_offset: &mut u64,
    ) -> Result<(), SendError> {
        if self.stream.is_none() {
            let new_stream = open_stream(&self.client, &self.directory).await;
            self.stream = Some(new_stream.map_err(|error| SendError::Permanent(error.into()))?);
        }
        // The stream was opened above, so it always exists here.
        let Some(stream) = &mut self.stream else { return Ok(()) };
        stream.send(RequestPayload::Begin(header.clone())).await;
        if !header.is_directory {
            let Reply::Offset(stored_bytes) = stream.next_reply().await? else {
                return Err(unexpected_reply_error());
            };
            *resume_offset = stored_bytes;
            // The hash covers the whole file, so the bytes that the node has are read too.
            let mut hasher = Sha256::default();
            let mut read_offset = 0;
            loop {
                let chunk = read_at(read_offset)
                    .map_err(|error| SendError::Permanent(WriteError::Source(error)))?;
                if chunk.is_empty() {
                    break;
                }
                hasher.update(&chunk);
                let skipped_bytes =
                    stored_bytes.saturating_sub(read_offset).min(chunk.len() as u64);
                read_offset += chunk.len() as u64;
                let unsent = chunk.slice(usize::try_from(skipped_bytes).unwrap_or(chunk.len())..);
                // If the stream has closed, the response below has the reason.
                if !unsent.is_empty() && !stream.send(RequestPayload::Data(unsent)).await {
                    break;
                }
            }
            let sha256 = hasher.finish().to_vec().into();
            stream.send(RequestPayload::End(FileEnd { sha256 })).await;
        }
        match stream.next_reply().await? {
            Reply::Stored(_) => Ok(()),
            Reply::Offset(_) => Err(unexpected_reply_error()),
        }
    }
}

fn is_private(mode: u32) -> bool {
    mode & 0o077 == 0
}

fn unexpected_reply_error() -> SendError {
    SendError::Permanent(WriteError::Client(ClientError::Incomplete("file status")))
}

async fn open_stream(client: &Client, directory: &FilePlace) -> Result<WriteStream, ClientError> {
    client
        .call_with_retries(|channel| {
            let (sender, receiver) = mpsc::channel(SEND_QUEUE_LEN_MAX);
            // This cannot fail: the queue is empty, and its receiver is alive.
            let _ = sender.try_send(to_request(RequestPayload::Directory(directory.clone())));
            async move {
                let mut client = JobServiceClient::new(channel);
                let response = client.write_files(ReceiverStream::new(receiver)).await?;
                Ok(response.map(|responses| WriteStream { requests: sender, responses }))
            }
        })
        .await
}

impl WriteStream {
    /// Returns false if the stream has closed.
    async fn send(&self, payload: RequestPayload) -> bool {
        self.requests.send(to_request(payload)).await.is_ok()
    }

    async fn next_reply(&mut self) -> Result<Reply, SendError> {
        loop {
            match self.responses.message().await? {
                Some(WriteFilesResponse { what: Some(payload) }) => return Ok(payload),
                // A message type that this version does not know.
                Some(WriteFilesResponse { what: None }) => {}
                None => {
                    return Err(SendError::Transient(Status::unavailable(
                        "the response stream closed early",
                    )));
                }
            }
        }
    }
}
