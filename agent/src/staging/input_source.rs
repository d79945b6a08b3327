//! Another job's output as the source of a download. Any coordinator can serve the output, from the
//! nodes of the producing job or from the coordinators' copies. A failed call is retried at the
//! next coordinator.

use super::StageContext;
use crate::cluster::link;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use yard_proto::internal::{
    InputLocation, InputSources, ListInputRequest, ReadInputFilesRequest, ReadInputRequest,
};
use yard_proto::v1;
use yard_runtime::download::{
    FileContent, FileContents, FileRequest, ListingPage, RemoteDirectory, RemoteEntryKind,
    RemoteError,
};

/// How long a failing call is retried. While a file is read, the time starts again with each piece.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one response, or one piece of a file, may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a call is retried.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A connection to one coordinator, which fails over to the next.
pub(super) struct FailoverClient<'a> {
    context: &'a StageContext,
    coordinator_index: Cell<usize>,
    client: RefCell<Option<link::Client>>,
}

/// The output of one task of the producing job.
pub(super) struct TaskOutput<'a> {
    pub(super) client: &'a FailoverClient<'a>,
    /// Identifies the input and the task in requests.
    pub(super) location: InputLocation,
    /// The names of the nodes that ran the task.
    pub(super) nodes: Vec<String>,
}

/// A call that failed and will not be retried.
#[derive(Debug)]
pub(super) struct CallError {
    code: Code,
    message: String,
}

impl<'a> FailoverClient<'a> {
    pub(super) fn new(context: &'a StageContext) -> FailoverClient<'a> {
        // Begin with a random coordinator, so that nodes that start together spread their load.
        let coordinator_index = Cell::new(usize::from(rand::random::<u16>()));
        FailoverClient { context, coordinator_index, client: RefCell::new(None) }
    }

    /// Asks where an input is stored. The response lists the nodes that ran the producing task. If
    /// the producing job is an array and `location` names no task, the response lists the array's
    /// tasks instead.
    pub(super) async fn describe_input(
        &self,
        location: &InputLocation,
    ) -> Result<InputSources, CallError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        self.call_with_retries(deadline, async |mut client| {
            client.describe_input(location.clone()).await
        })
        .await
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
    async fn stream_until_error<T: 'static>(
        &self,
        open: impl AsyncFn(link::Client) -> Result<Response<Streaming<T>>, Status>,
    ) -> Result<LocalBoxStream<'static, T>, CallError> {
        let messages = self.call_with_retries(Instant::now() + RETRY_TIMEOUT, open).await?;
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
        self.client.take();
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// The current connection, or else a new one to the next coordinator.
    fn get_or_connect(&self) -> Result<link::Client, Status> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok(client);
        }
        let coordinators = self.context.cluster.roster_store.subscribe().borrow().members.clone();
        self.coordinator_index.set(self.coordinator_index.get() + 1);
        let coordinator =
            coordinators.get(self.coordinator_index.get() % coordinators.len().max(1));
        let (id, address) =
            coordinator.ok_or_else(|| Status::unavailable("no coordinator is known"))?;
        let relay = self.context.cluster.relay_address_for(address);
        let client =
            link::client_for_member(relay.as_deref(), *id, address, &self.context.cluster.tls);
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
    use Code::{InvalidArgument, NotFound, PermissionDenied, ResourceExhausted, Unimplemented};
    // `Unimplemented` means that an older coordinator lacks the calls that list or read many files
    // in one request. A retry is unnecessary, since the download works without them.
    matches!(
        code,
        NotFound | PermissionDenied | InvalidArgument | ResourceExhausted | Unimplemented
    )
}

impl TaskOutput<'_> {
    fn location_of(&self, node_index: usize, path: &str) -> InputLocation {
        InputLocation {
            node: self.nodes[node_index].clone(),
            path: path.into(),
            ..self.location.clone()
        }
    }

    /// Reads the next piece of a file. A broken stream is reopened at the same offset.
    async fn next_piece(&self, file: &mut FileStream) -> Result<Option<Bytes>, CallError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let Some(pieces) = &mut file.pieces else {
                let request = &file.request;
                let open_stream =
                    async |mut client: link::Client| client.read_input(request.clone()).await;
                file.pieces = Some(self.client.call_with_retries(deadline, open_stream).await?);
                continue;
            };
            match with_timeout(pieces.message()).await {
                Ok(piece) => {
                    let data = piece.map(|piece| piece.data);
                    file.request.offset += data.as_ref().map_or(0, |data| data.len() as u64);
                    return Ok(data);
                }
                Err(status) => self.client.prepare_retry(&status, deadline).await?,
            }
            file.pieces = None;
        }
    }
}

/// A file that is being read. The request holds the offset of the next piece.
struct FileStream {
    request: ReadInputRequest,
    pieces: Option<Streaming<v1::ReadFileResponse>>,
}

impl RemoteDirectory for TaskOutput<'_> {
    type Error = CallError;

    fn nodes(&self) -> &[String] {
        &self.nodes
    }

    async fn list(
        &self,
        node_index: usize,
        path: &str,
        after_name: &str,
        entries_max: u32,
    ) -> Result<ListingPage, CallError> {
        let location = Some(self.location_of(node_index, path));
        let request = ListInputRequest { location, after_name: after_name.into(), entries_max };
        let list_page = async |mut client: link::Client| client.list_input(request.clone()).await;
        let response =
            self.client.call_with_retries(Instant::now() + RETRY_TIMEOUT, list_page).await?;
        let has_more = response.page.is_some_and(|page| !page.next_key.is_empty());
        Ok(ListingPage {
            entries: response.entries.into_iter().map(name_and_kind).collect(),
            more: has_more,
        })
    }

    fn read(
        &self,
        node_index: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, CallError>> {
        let request =
            ReadInputRequest { location: Some(self.location_of(node_index, path)), offset };
        let read_piece = move |mut file: FileStream| async move {
            Ok::<_, CallError>(self.next_piece(&mut file).await?.map(|data| (data, file)))
        };
        stream::try_unfold(FileStream { request, pieces: None }, read_piece).boxed_local()
    }

    async fn list_tree(
        &self,
        node_index: usize,
        path: &str,
    ) -> Result<LocalBoxStream<'_, (String, ListingPage)>, CallError> {
        let location = self.location_of(node_index, path);
        let open = async |mut client: link::Client| client.list_input_tree(location.clone()).await;
        let responses = self.client.stream_until_error(open).await?;
        let pages = responses.flat_map(|response| stream::iter(response.pages)).map(|page| {
            let entries = page.entries.into_iter().map(name_and_kind).collect();
            (page.path, ListingPage { entries, more: !page.is_last })
        });
        Ok(pages.boxed_local())
    }

    async fn read_files(
        &self,
        node_index: usize,
        files: Vec<FileRequest>,
    ) -> Result<FileContents<'_>, CallError> {
        let output_root = "";
        let location = Some(self.location_of(node_index, output_root));
        let files = files.into_iter().map(requested_file).collect();
        let request = ReadInputFilesRequest { location, files };
        let open = async |mut client: link::Client| client.read_input_files(request.clone()).await;
        let responses = self.client.stream_until_error(open).await?;
        let contents =
            responses.map(|response| response.files.into_iter().map(index_and_content).collect());
        Ok(contents.boxed_local())
    }
}

fn requested_file(file: FileRequest) -> v1::RequestedFile {
    let known_sha256 = file.known_sha256.map_or_else(Bytes::new, Bytes::from_owner);
    v1::RequestedFile { path: file.path, known_sha256 }
}

fn index_and_content(file: v1::FileResult) -> (usize, FileContent) {
    let content = match file.outcome() {
        v1::FileOutcome::Read => FileContent::Data(file.data),
        v1::FileOutcome::Unchanged => FileContent::Unchanged,
        v1::FileOutcome::Omitted | v1::FileOutcome::Unspecified => FileContent::Omitted,
    };
    (file.index as usize, content)
}

fn name_and_kind(entry: v1::FileEntry) -> (String, RemoteEntryKind) {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => RemoteEntryKind::NotUtf8,
        v1::FileKind::Directory => RemoteEntryKind::Directory,
        v1::FileKind::File => {
            RemoteEntryKind::File { len: entry.size_bytes, executable: entry.executable }
        }
        v1::FileKind::Link => RemoteEntryKind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => RemoteEntryKind::Special,
    };
    (entry.name, kind)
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
