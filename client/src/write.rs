//! Files for an attempt that runs, or for a volume: each goes on where it broke, and is checked.

use crate::error::{RetryDecision, judge};
use crate::{Client, ClientError};
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::write_files_request::What as Input;
use yard_proto::v1::write_files_response::What as Written;
use yard_proto::v1::{FileBegin, FileEnd, FilePlace, WriteFilesRequest, WriteFilesResponse};
use yard_runtime::digest::Sha256;

/// Messages that wait to be sent; what makes them waits beyond it.
const QUEUE_LEN_MAX: usize = 8;
/// How long a file is begun anew without any more of it having arrived. Whoever wrote it before a
/// network was cut holds it until that is noticed.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause before that.
const AGAIN: Duration = Duration::from_millis(500);

/// Why a file is not there.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The cluster does not take it.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// It cannot be read here.
    #[error("cannot read the source file")]
    Source(#[source] io::Error),
}

/// Writes files below one directory, one after the other.
#[derive(Debug)]
pub struct FileWriter {
    client: Client,
    directory: FilePlace,
    stream: Option<Stream>,
}

/// An open stream.
#[derive(Debug)]
struct Stream {
    inputs: mpsc::Sender<WriteFilesRequest>,
    answers: Streaming<WriteFilesResponse>,
}

/// Why a try ended.
enum Failed {
    /// By what may not be so the next time.
    Broken(Status),
    Final(WriteError),
}

impl From<Status> for Failed {
    fn from(status: Status) -> Failed {
        match judge(&status) {
            RetryDecision::Final => Failed::Final(WriteError::Client(status.into())),
            RetryDecision::Again | RetryDecision::Ask(_) => Failed::Broken(status),
        }
    }
}

fn message(what: Input) -> WriteFilesRequest {
    WriteFilesRequest { what: Some(what) }
}

impl Client {
    /// Writes files below a directory, which is opened with the first one.
    #[must_use]
    pub fn write_files(&self, directory: FilePlace) -> FileWriter {
        FileWriter { client: self.clone(), directory, stream: None }
    }
}

impl FileWriter {
    /// Makes a directory, unless it is there. Of its mode it counts whether it is its user's alone.
    ///
    /// # Errors
    /// Why it is not.
    pub async fn make_directory(&mut self, path: &str, mode: u32) -> Result<(), WriteError> {
        let path = path.into();
        let is_private = is_private(mode);
        let begin = FileBegin { path, is_directory: true, is_private, ..FileBegin::default() };
        self.put(&begin, &mut |_| Ok(Bytes::new())).await
    }

    /// Writes a file. Its id names what is sent: an earlier try that broke off is gone on with if
    /// it had the same. Of its mode it counts whether its user may run it, and others read it.
    /// `read` gives the bytes at an offset; none of them: that was all.
    ///
    /// # Errors
    /// Why it is not there.
    pub async fn write(
        &mut self,
        (path, mode): (&str, u32),
        id: [u8; 16],
        read: &mut dyn FnMut(u64) -> io::Result<Bytes>,
    ) -> Result<(), WriteError> {
        let begin = FileBegin {
            path: path.into(),
            is_directory: false,
            is_executable: mode & 0o100 != 0,
            id: id.to_vec().into(),
            is_private: is_private(mode),
        };
        self.put(&begin, read).await
    }

    async fn put(
        &mut self,
        begin: &FileBegin,
        read: &mut dyn FnMut(u64) -> io::Result<Bytes>,
    ) -> Result<(), WriteError> {
        let mut since = None::<Instant>;
        let mut most = 0;
        loop {
            let mut there = 0;
            let status = match self.try_put(begin, read, &mut there).await {
                Ok(()) => return Ok(()),
                Err(Failed::Final(error)) => {
                    self.stream = None;
                    return Err(error);
                }
                Err(Failed::Broken(status)) => status,
            };
            self.stream = None;
            if there > most {
                (since, most) = (None, there);
            }
            if since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE {
                return Err(WriteError::Client(ClientError::TimedOut(status.message().into())));
            }
            sleep(AGAIN).await;
        }
    }

    /// Sends it once. `there`: how much had arrived before.
    async fn try_put(
        &mut self,
        begin: &FileBegin,
        read: &mut dyn FnMut(u64) -> io::Result<Bytes>,
        there: &mut u64,
    ) -> Result<(), Failed> {
        if self.stream.is_none() {
            let opened = open(&self.client, &self.directory).await;
            self.stream = Some(opened.map_err(|error| Failed::Final(error.into()))?);
        }
        let Some(stream) = &mut self.stream else { return Ok(()) };
        stream.send(Input::Begin(begin.clone())).await;
        if !begin.is_directory {
            let Written::Offset(offset) = stream.next().await? else { return Err(strange()) };
            *there = offset;
            let mut hash = Sha256::default();
            let mut at = 0;
            loop {
                let piece = read(at).map_err(|error| Failed::Final(WriteError::Source(error)))?;
                if piece.is_empty() {
                    break;
                }
                hash.update(&piece);
                let skipped = offset.saturating_sub(at).min(piece.len() as u64);
                at += piece.len() as u64;
                let rest = piece.slice(usize::try_from(skipped).unwrap_or(piece.len())..);
                // Whoever takes no more of it says why.
                if !rest.is_empty() && !stream.send(Input::Data(rest)).await {
                    break;
                }
            }
            let sha256 = hash.finish().to_vec().into();
            stream.send(Input::End(FileEnd { sha256 })).await;
        }
        match stream.next().await? {
            Written::Stored(_) => Ok(()),
            Written::Offset(_) => Err(strange()),
        }
    }
}

fn is_private(mode: u32) -> bool {
    mode & 0o077 == 0
}

fn strange() -> Failed {
    Failed::Final(WriteError::Client(ClientError::Incomplete("file status")))
}

async fn open(client: &Client, directory: &FilePlace) -> Result<Stream, ClientError> {
    client
        .attempt(|channel| {
            let (inputs, queue) = mpsc::channel(QUEUE_LEN_MAX);
            // It is empty, and its other end is here.
            let _ = inputs.try_send(message(Input::Directory(directory.clone())));
            async move {
                let mut client = JobServiceClient::new(channel);
                let answer = client.write_files(ReceiverStream::new(queue)).await?;
                Ok(answer.map(|answers| Stream { inputs, answers }))
            }
        })
        .await
}

impl Stream {
    /// False: nobody takes it any more.
    async fn send(&self, what: Input) -> bool {
        self.inputs.send(message(what)).await.is_ok()
    }

    async fn next(&mut self) -> Result<Written, Failed> {
        loop {
            match self.answers.message().await? {
                Some(WriteFilesResponse { what: Some(what) }) => return Ok(what),
                // Something of a newer version.
                Some(WriteFilesResponse { what: None }) => {}
                None => {
                    return Err(Failed::Broken(Status::unavailable(
                        "the response stream closed early",
                    )));
                }
            }
        }
    }
}
