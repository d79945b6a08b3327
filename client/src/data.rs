//! Stores named data: uploads a directory, or names a job's output.

use crate::error::{RetryDecision, decide_retry, describe_status};
use crate::{Client, ClientError};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use yard_common::Diagnostic;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::v1::data_service_client::DataServiceClient;
use yard_proto::v1::{self, PutDataResponse, put_data_request, put_data_response};
use yard_runtime::archive::{ArchiveError, DirectoryArchive};

/// The size limit of the data in one message.
const MESSAGE_BYTES_MAX: usize = LOG_READ_BYTES_MAX;
/// The capacity of the send queue, which keeps the connection busy while a segment is read.
const SEND_QUEUE_LEN_MAX: usize = 32;
/// How many consecutive calls may break without storing anything.
const FAILED_CALLS_MAX: u32 = 8;
/// The delay before a broken call is repeated.
const RESUME_DELAY: Duration = Duration::from_millis(500);
/// How long an upload that has begun waits for a coordinator.
const RESUME_TIMEOUT: Duration = Duration::from_secs(120);

/// Why one call did not store a version.
enum CallError {
    Status(Status),
    Local(ArchiveError),
}

/// The state of an upload, across its calls.
struct DataUpload<'a> {
    archive: Arc<DirectoryArchive>,
    on_progress: &'a (dyn Fn(u64, u64) + Sync),
    sent_bytes: u64,
    /// The size of the segments that the cluster lacked when it last reported them.
    missing_bytes: u64,
}

impl Client {
    /// Uploads the segments of `archive` that the cluster lacks, and resumes if the connection
    /// breaks. `on_progress` receives the sent and the total bytes. Returns the version, and the
    /// number of bytes of file data that were sent.
    ///
    /// # Errors
    /// If a file cannot be read, the cluster refuses the upload, or the calls keep breaking.
    pub async fn put_data(
        &self,
        name: v1::DataName,
        archive: DirectoryArchive,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<(v1::DataVersion, u64), Diagnostic> {
        let name = v1::PutDataRequest { what: Some(put_data_request::What::Name(name)) };
        let prefix = data_messages(Bytes::copy_from_slice(archive.prefix()));
        let first_messages: Vec<_> = [name].into_iter().chain(prefix).collect();
        let archive = Arc::new(archive);
        let mut upload =
            DataUpload { archive, on_progress, sent_bytes: 0, missing_bytes: u64::MAX };
        let mut client = self.clone();
        let mut failed_calls = 0;
        loop {
            let open = |channel| {
                let (sender, receiver) = mpsc::channel(SEND_QUEUE_LEN_MAX);
                let requests =
                    tokio_stream::iter(first_messages.clone()).chain(ReceiverStream::new(receiver));
                async move {
                    let response = DataServiceClient::new(channel).put(requests).await?;
                    Ok(response.map(|responses| (sender, responses)))
                }
            };
            let (sender, responses) = client.call_with_retries(open).await?;
            let missing_bytes_before = upload.missing_bytes;
            match upload.run_call(sender, responses).await {
                Ok(version) => return Ok((version, upload.sent_bytes)),
                Err(CallError::Local(error)) => {
                    let fix = "repeat the upload when the files no longer change";
                    return Err(Diagnostic::local(&error, fix));
                }
                Err(CallError::Status(status)) => {
                    if upload.missing_bytes < missing_bytes_before {
                        failed_calls = 0;
                    }
                    self.wait_to_repeat(status, &mut failed_calls).await?;
                }
            }
            client = self.with_retry_timeout(RESUME_TIMEOUT);
        }
    }

    /// Makes a job's output the next version of a name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn name_output(
        &self,
        request: v1::NameOutputRequest,
    ) -> Result<v1::DataVersion, ClientError> {
        let mut failed_calls = 0;
        loop {
            let open = |channel| {
                let request = request.clone();
                async move { DataServiceClient::new(channel).name_output(request).await }
            };
            match stored_version(&mut self.call_with_retries(open).await?).await {
                Ok(version) => return Ok(version),
                Err(status) => self.wait_to_repeat(status, &mut failed_calls).await?,
            }
        }
    }

    /// Counts a call that broke with `status`, and fails unless it should be repeated.
    async fn wait_to_repeat(
        &self,
        status: Status,
        failed_calls: &mut u32,
    ) -> Result<(), ClientError> {
        *failed_calls += 1;
        if decide_retry(&status) == RetryDecision::Fail {
            return Err(status.into());
        } else if *failed_calls == FAILED_CALLS_MAX {
            return Err(ClientError::TimedOut(describe_status(&status)));
        }
        (self.on_wait())(&describe_status(&status));
        tokio::time::sleep(RESUME_DELAY * *failed_calls).await;
        Ok(())
    }
}

impl DataUpload<'_> {
    async fn run_call(
        &mut self,
        sender: mpsc::Sender<v1::PutDataRequest>,
        mut responses: Streaming<PutDataResponse>,
    ) -> Result<v1::DataVersion, CallError> {
        let positions = match next_response(&mut responses).await.map_err(CallError::Status)? {
            put_data_response::What::Missing(missing) => missing.positions,
            put_data_response::What::Stored(version) => return Ok(version),
        };
        let stored = async { stored_version(&mut responses).await.map_err(CallError::Status) };
        let ((), version) = tokio::try_join!(self.send_segments(positions, sender), stored)?;
        Ok(version)
    }

    async fn send_segments(
        &mut self,
        positions: Vec<u32>,
        sender: mpsc::Sender<v1::PutDataRequest>,
    ) -> Result<(), CallError> {
        let segments = self.archive.segments();
        let missing = positions.iter().filter_map(|position| segments.get(*position as usize));
        self.missing_bytes = missing.map(|segment| segment.len).sum();
        let total_bytes = self.sent_bytes + self.missing_bytes;
        for position in positions {
            let archive = Arc::clone(&self.archive);
            let read = tokio::task::spawn_blocking(move || archive.read_segment(position as usize));
            let data = read.await.expect("reading does not panic").map_err(CallError::Local)?;
            let len = data.len() as u64;
            for message in data_messages(data.into()) {
                if sender.send(message).await.is_err() {
                    // The call has ended, and its response has the reason.
                    return Ok(());
                }
            }
            self.sent_bytes += len;
            (self.on_progress)(self.sent_bytes, total_bytes);
        }
        Ok(())
    }
}

fn data_messages(data: Bytes) -> impl Iterator<Item = v1::PutDataRequest> {
    (0..data.len()).step_by(MESSAGE_BYTES_MAX).map(move |start| {
        let piece = data.slice(start..data.len().min(start + MESSAGE_BYTES_MAX));
        v1::PutDataRequest { what: Some(put_data_request::What::Data(piece)) }
    })
}

/// The next response, without those that only show that the call is progressing.
async fn next_response(
    responses: &mut Streaming<PutDataResponse>,
) -> Result<put_data_response::What, Status> {
    while let Some(response) = responses.message().await? {
        if let Some(what) = response.what {
            return Ok(what);
        }
    }
    Err(Status::unavailable("the coordinator closed the call before the data was stored"))
}

async fn stored_version(
    responses: &mut Streaming<PutDataResponse>,
) -> Result<v1::DataVersion, Status> {
    match next_response(responses).await? {
        put_data_response::What::Stored(version) => Ok(version),
        put_data_response::What::Missing(_) => {
            Err(Status::internal("the coordinator requested the data twice"))
        }
    }
}
