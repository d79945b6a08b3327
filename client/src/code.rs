//! Uploads a job's code bundle to the coordinators.

use crate::{Client, ClientError};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::v1::code_service_client::CodeServiceClient;
use yard_proto::v1::{
    CodeRef, UploadListEnd, UploadRequest, UploadResponse, upload_request, upload_response,
};

/// The capacity of the send queue. Senders wait while it is full.
const SEND_QUEUE_LEN_MAX: usize = 8;
/// The size limit of the data in one upload message. It equals the limit for log reads.
const UPLOAD_CHUNK_BYTES_MAX: usize = LOG_READ_BYTES_MAX;

/// An upload in progress: the file list was sent, and the coordinator has reported which file
/// contents it lacks.
#[derive(Debug)]
pub struct Upload {
    /// The indices of the file contents that must be sent, in order. Identical files in the file
    /// list share one content, and so one index.
    pub missing: Vec<u32>,
    sender: UploadSender,
    responses: Streaming<UploadResponse>,
}

/// The sending side of an upload. The missing file contents are sent through it, one after the
/// other.
#[derive(Clone, Debug)]
pub struct UploadSender(mpsc::Sender<UploadRequest>);

impl UploadSender {
    /// Sends the next bytes, and blocks the thread while the queue is full. Returns false if the
    /// stream has closed; [`Upload::finish`] then returns the reason.
    #[must_use]
    pub fn blocking_send(&self, data: Bytes) -> bool {
        self.0.blocking_send(to_request(upload_request::What::Data(data))).is_ok()
    }
}

fn to_request(payload: upload_request::What) -> UploadRequest {
    UploadRequest { what: Some(payload) }
}

impl Client {
    /// Starts an upload by sending the encoded list of its files.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn upload(&self, file_list: Bytes) -> Result<Upload, ClientError> {
        self.call_with_retries(|channel| {
            let file_list = file_list.clone();
            async move {
                let (sender, receiver) = mpsc::channel(SEND_QUEUE_LEN_MAX);
                let mut client = CodeServiceClient::new(channel);
                let response = client.upload(ReceiverStream::new(receiver)).await?;
                let (metadata, responses, extensions) = response.into_parts();
                let upload = Upload::send_file_list(sender, responses, file_list).await?;
                Ok(Response::from_parts(metadata, upload, extensions))
            }
        })
        .await
    }
}

impl Upload {
    /// Sends the file list, and waits for the coordinator to report which contents it lacks.
    async fn send_file_list(
        sender: mpsc::Sender<UploadRequest>,
        mut responses: Streaming<UploadResponse>,
        file_list: Bytes,
    ) -> Result<Upload, Status> {
        // Split the list into messages.
        let list_chunks = (0..file_list.len()).step_by(UPLOAD_CHUNK_BYTES_MAX).map(|start| {
            let end = file_list.len().min(start + UPLOAD_CHUNK_BYTES_MAX);
            upload_request::What::List(file_list.slice(start..end))
        });
        for payload in list_chunks.chain([upload_request::What::ListEnd(UploadListEnd {})]) {
            if sender.send(to_request(payload)).await.is_err() {
                // The stream has closed. The response below has the reason.
                break;
            }
        }
        match responses.message().await?.and_then(|response| response.what) {
            Some(upload_response::What::Missing(missing)) => {
                let missing = missing.positions;
                Ok(Upload { missing, sender: UploadSender(sender), responses })
            }
            Some(upload_response::What::Stored(_)) | None => {
                Err(Status::internal("the coordinator did not report which files to upload"))
            }
        }
    }

    /// A handle for sending the missing file contents.
    #[must_use]
    pub fn sender(&self) -> UploadSender {
        self.sender.clone()
    }

    /// Completes the upload after all contents were sent. On success, a majority of the
    /// coordinators has stored the bundle.
    ///
    /// # Errors
    /// If the coordinator rejects the upload, or the connection breaks.
    pub async fn finish(self) -> Result<CodeRef, ClientError> {
        let Upload { sender, mut responses, .. } = self;
        drop(sender);
        match responses.message().await?.and_then(|response| response.what) {
            Some(upload_response::What::Stored(code)) => Ok(code),
            Some(upload_response::What::Missing(_)) | None => Err(ClientError::Incomplete("code")),
        }
    }
}
