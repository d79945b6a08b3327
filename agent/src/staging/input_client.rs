//! Calls for another job's output. Any coordinator can serve the output, from the nodes of the
//! producing job or from the coordinators' copies. A failed call is retried at the next
//! coordinator.

use crate::cluster::{Cluster, link};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use yard_proto::internal::{InputChunk, InputLocation, InputSources, ReadInputRequest};
use yard_proto::v1;
use yard_runtime::download::RemoteError;

/// How long a failing call is retried. While a file is read, the time starts again with each piece.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one response, or one piece of a file, may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest and the longest delay before a call is retried.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

/// A connection to one coordinator, which fails over to the next.
pub(super) struct FailoverClient {
    cluster: Arc<Cluster>,
    coordinator_index: Cell<usize>,
    client: RefCell<Option<link::Client>>,
}

/// A call that failed and will not be retried.
#[derive(Debug)]
pub(super) struct CallError {
    code: Code,
    message: String,
}

impl FailoverClient {
    pub(super) fn new(cluster: &Arc<Cluster>) -> FailoverClient {
        // Begin with a random coordinator, so that nodes that start together spread their load.
        let coordinator_index = Cell::new(usize::from(rand::random::<u16>()));
        FailoverClient {
            cluster: Arc::clone(cluster),
            coordinator_index,
            client: RefCell::new(None),
        }
    }

    /// Asks where an input is stored. The response lists the nodes that ran the producing task. If
    /// the producing job is an array and `location` names no task, the response lists the array's
    /// tasks instead.
    pub(super) async fn describe_input(
        &self,
        location: &InputLocation,
    ) -> Result<InputSources, CallError> {
        self.call(async |mut client| client.describe_input(location.clone()).await).await
    }

    /// Asks how the chunk of a file at `offset` can be read.
    pub(super) async fn locate_chunk(
        &self,
        location: &InputLocation,
        offset: u64,
    ) -> Result<InputChunk, CallError> {
        let request = ReadInputRequest { location: Some(location.clone()), offset, len: 0 };
        self.call(async |mut client| client.locate_input_chunk(request.clone()).await).await
    }

    /// Makes a call, and retries it for a while.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFn(link::Client) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        self.call_with_retries(Instant::now() + RETRY_TIMEOUT, call).await
    }

    /// Reads a file from `offset` to its end.
    pub(super) fn read(
        &self,
        location: InputLocation,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, CallError>> {
        let request = ReadInputRequest { location: Some(location), offset, len: 0 };
        let read_piece = move |mut file: FileStream| async move {
            Ok::<_, CallError>(self.next_piece(&mut file).await?.map(|piece| (piece.data, file)))
        };
        stream::try_unfold(FileStream { request, pieces: None }, read_piece).boxed_local()
    }

    /// Reads a range of a file that has `file_len` bytes.
    pub(super) async fn read_range(
        &self,
        location: &InputLocation,
        range: Range<u64>,
        file_len: u64,
    ) -> Result<Vec<Bytes>, CallError> {
        let (offset, len) = (range.start, range.end - range.start);
        let request = ReadInputRequest { location: Some(location.clone()), offset, len };
        let mut file = FileStream { request, pieces: None };
        let mut pieces = Vec::new();
        while file.request.offset < range.end {
            let missing_len = range.end - file.request.offset;
            file.request.len = missing_len;
            let piece = self.next_piece(&mut file).await?;
            let Some(mut piece) = piece.filter(|piece| piece.size_bytes == file_len) else {
                let message = format!("{} changed during the download", location.path);
                return Err(CallError { code: Code::Aborted, message });
            };
            // Excess data would overwrite the next range.
            piece.data.truncate(missing_len as usize);
            pieces.push(piece.data);
        }
        Ok(pieces)
    }

    /// Reads the next piece of a file. A broken stream is reopened at the same offset.
    async fn next_piece(
        &self,
        file: &mut FileStream,
    ) -> Result<Option<v1::ReadFileResponse>, CallError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let Some(pieces) = &mut file.pieces else {
                let request = &file.request;
                let open_stream =
                    async |mut client: link::Client| client.read_input(request.clone()).await;
                file.pieces = Some(self.call_with_retries(deadline, open_stream).await?);
                continue;
            };
            match with_timeout(pieces.message()).await {
                Ok(piece) => {
                    file.request.offset += piece.as_ref().map_or(0, |it| it.data.len() as u64);
                    return Ok(piece);
                }
                Err(status) => self.prepare_retry(&status, deadline).await?,
            }
            file.pieces = None;
        }
    }

    async fn call_with_retries<T>(
        &self,
        deadline: Instant,
        call: impl AsyncFn(link::Client) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        loop {
            let response = async { call(self.get_or_connect()?).await };
            match with_timeout(response).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => self.prepare_retry(&status, deadline).await?,
            }
        }
    }

    /// Opens a stream, and returns its messages until it ends or breaks. The error of a broken
    /// stream is dropped: the download then requests the missing items again, and reports an error
    /// if that fails too.
    pub(super) async fn stream_until_error<T: 'static>(
        &self,
        open: impl AsyncFn(link::Client) -> Result<Response<Streaming<T>>, Status>,
    ) -> Result<LocalBoxStream<'static, T>, CallError> {
        let messages = self.call(open).await?;
        let next_message = |mut messages: Streaming<T>| async move {
            let message = with_timeout(messages.message()).await.ok()??;
            Some((message, messages))
        };
        Ok(stream::unfold(messages, next_message).boxed_local())
    }

    /// Drops the connection and waits, so that the retry goes to the next coordinator. Fails if the
    /// error is permanent or the deadline has passed.
    async fn prepare_retry(&self, status: &Status, deadline: Instant) -> Result<(), CallError> {
        let code = status.code();
        let message = status.message().to_string();
        if is_permanent(code) || Instant::now() >= deadline {
            return Err(CallError { code, message });
        }
        self.switch_coordinator();
        let failing_for = (Instant::now() + RETRY_TIMEOUT).saturating_duration_since(deadline);
        sleep((failing_for / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
        Ok(())
    }

    /// Makes the next call go to the next coordinator.
    pub(super) fn switch_coordinator(&self) {
        self.client.take();
    }

    /// The current connection, or else a new one to the next coordinator.
    fn get_or_connect(&self) -> Result<link::Client, Status> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok(client);
        }
        let coordinators = self.cluster.roster_store.subscribe().borrow().members.clone();
        self.coordinator_index.set(self.coordinator_index.get() + 1);
        let coordinator =
            coordinators.get(self.coordinator_index.get() % coordinators.len().max(1));
        let (id, address) =
            coordinator.ok_or_else(|| Status::unavailable("no coordinator is known"))?;
        let relay = self.cluster.relay_address_for(address);
        let client = link::client_for_member(relay.as_deref(), *id, address, &self.cluster.tls);
        let client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(self.client.borrow_mut().insert(client).clone())
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timeout_status = |_| Status::deadline_exceeded("the coordinator does not respond");
    timeout(RESPONSE_TIMEOUT, call).await.map_err(timeout_status)?
}

/// Whether every coordinator would give the same answer, now and later.
fn is_permanent(code: Code) -> bool {
    use Code::{InvalidArgument, NotFound, PermissionDenied, ResourceExhausted};
    // `DataLoss` means that the node's files are damaged, and that there is no copy.
    matches!(
        code,
        Code::DataLoss | NotFound | PermissionDenied | InvalidArgument | ResourceExhausted
    )
}

/// A file that is being read. The request holds the offset of the next piece.
struct FileStream {
    request: ReadInputRequest,
    pieces: Option<Streaming<v1::ReadFileResponse>>,
}

impl RemoteError for CallError {
    fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }

    fn is_unreachable(&self) -> bool {
        !is_permanent(self.code)
    }

    fn cause(&self) -> &str {
        &self.message
    }
}
