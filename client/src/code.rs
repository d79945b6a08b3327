//! Uploads of the files that travel with a job.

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

/// Messages that wait to be sent; what makes them waits beyond it.
const QUEUE_LEN_MAX: usize = 8;

/// An upload whose list was told: the cluster has said what it lacks.
#[derive(Debug)]
pub struct Upload {
    /// Positions of the contents to send, in order.
    pub missing: Vec<u32>,
    inputs: UploadInputs,
    answers: Streaming<UploadResponse>,
}

/// Where the missing contents go, one after the other.
#[derive(Clone, Debug)]
pub struct UploadInputs(mpsc::Sender<UploadRequest>);

impl UploadInputs {
    /// Sends the next bytes, from a thread that may wait. False: nobody takes them any more, and
    /// [`Upload::finish`] says why.
    #[must_use]
    pub fn send(&self, data: Bytes) -> bool {
        self.0.blocking_send(message(upload_request::What::Data(data))).is_ok()
    }
}

fn message(what: upload_request::What) -> UploadRequest {
    UploadRequest { what: Some(what) }
}

impl Client {
    /// Begins to upload the files of a list.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn upload(&self, list: Bytes) -> Result<Upload, ClientError> {
        self.attempt(|channel| {
            let list = list.clone();
            async move {
                let (inputs, queue) = mpsc::channel(QUEUE_LEN_MAX);
                let mut client = CodeServiceClient::new(channel);
                let answer = client.upload(ReceiverStream::new(queue)).await?;
                let (head, answers, extensions) = answer.into_parts();
                let upload = Upload::begin(inputs, answers, list).await?;
                Ok(Response::from_parts(head, upload, extensions))
            }
        })
        .await
    }
}

impl Upload {
    async fn begin(
        inputs: mpsc::Sender<UploadRequest>,
        mut answers: Streaming<UploadResponse>,
        list: Bytes,
    ) -> Result<Upload, Status> {
        let pieces = (0..list.len()).step_by(LOG_READ_BYTES_MAX);
        let piece = |at: usize| list.slice(at..list.len().min(at + LOG_READ_BYTES_MAX));
        let pieces = pieces.map(|at| upload_request::What::List(piece(at)));
        for what in pieces.chain([upload_request::What::ListEnd(UploadListEnd {})]) {
            if inputs.send(message(what)).await.is_err() {
                // The answer says why.
                break;
            }
        }
        match answers.message().await?.and_then(|answer| answer.what) {
            Some(upload_response::What::Missing(missing)) => {
                let missing = missing.positions;
                Ok(Upload { missing, inputs: UploadInputs(inputs), answers })
            }
            Some(upload_response::What::Stored(_)) | None => {
                Err(Status::internal("the coordinator did not report which files to upload"))
            }
        }
    }

    /// Where to send what is missing.
    #[must_use]
    pub fn inputs(&self) -> UploadInputs {
        self.inputs.clone()
    }

    /// Ends it, once all was sent: a majority of the coordinators has it then.
    ///
    /// # Errors
    /// Why it was not taken.
    pub async fn finish(self) -> Result<CodeRef, ClientError> {
        let Upload { inputs, mut answers, .. } = self;
        drop(inputs);
        match answers.message().await?.and_then(|answer| answer.what) {
            Some(upload_response::What::Stored(code)) => Ok(code),
            Some(upload_response::What::Missing(_)) | None => Err(ClientError::Incomplete("code")),
        }
    }
}
