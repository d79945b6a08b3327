//! Another job's output as the source of a download. Any coordinator serves it, from the
//! producer's nodes or from its copies; a call that fails is repeated at the next coordinator.

use super::Context;
use crate::cluster::link;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use yard_proto::internal::{InputPlace, InputSources, ListInputRequest, ReadInputRequest};
use yard_proto::v1;
use yard_runtime::download::{Kind, Page, Remote, RemoteError};

/// How long a call is retried while it makes no progress.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// How long one response, or one piece of a file, may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The connection to one coordinator at a time.
pub(super) struct Coordinators<'a> {
    context: &'a Context,
    index: Cell<usize>,
    client: RefCell<Option<link::Client>>,
}

/// The output of one task of the producer.
pub(super) struct TaskOutput<'a> {
    pub(super) coordinators: &'a Coordinators<'a>,
    pub(super) place: InputPlace,
    pub(super) nodes: Vec<String>,
}

/// A call that failed and will not be retried.
#[derive(Debug)]
pub(super) struct CallError {
    code: Code,
    message: String,
}

impl<'a> Coordinators<'a> {
    pub(super) fn new(context: &'a Context) -> Coordinators<'a> {
        // Nodes that start together spread over the coordinators.
        let index = Cell::new(usize::from(rand::random::<u16>()));
        Coordinators { context, index, client: RefCell::new(None) }
    }

    pub(super) async fn sources(&self, place: &InputPlace) -> Result<InputSources, CallError> {
        let deadline = Instant::now() + RETRY_FOR;
        self.call(deadline, async |mut client| client.describe_input(place.clone()).await).await
    }

    async fn call<T>(
        &self,
        deadline: Instant,
        call: impl AsyncFn(link::Client) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        loop {
            let response = async { call(self.client()?).await };
            match with_timeout(response).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => self.before_retry(&status, deadline).await?,
            }
        }
    }

    /// Moves on to the next coordinator, unless a retry is pointless or too late.
    async fn before_retry(&self, status: &Status, deadline: Instant) -> Result<(), CallError> {
        let code = status.code();
        let message = status.message().to_string();
        if is_final(code) || Instant::now() >= deadline {
            return Err(CallError { code, message });
        }
        self.client.take();
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn client(&self) -> Result<link::Client, Status> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok(client);
        }
        let members = self.context.cluster.rosters.watch().borrow().members.clone();
        self.index.set(self.index.get() + 1);
        let member = members.get(self.index.get() % members.len().max(1));
        let (id, address) = member.ok_or_else(|| Status::unavailable("no coordinator is known"))?;
        let relay = self.context.cluster.relay_for(address);
        let client =
            link::client_for_member(relay.as_deref(), *id, address, &self.context.cluster.tls);
        let client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(self.client.borrow_mut().insert(client).clone())
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = |_| Status::deadline_exceeded("the coordinator does not respond");
    timeout(RESPONSE_TIMEOUT, call).await.map_err(timed_out)?
}

/// Whether every coordinator would give the same answer, now and later.
fn is_final(code: Code) -> bool {
    use Code::{InvalidArgument, NotFound, PermissionDenied, ResourceExhausted};
    matches!(code, NotFound | PermissionDenied | InvalidArgument | ResourceExhausted)
}

impl TaskOutput<'_> {
    fn place(&self, node: usize, path: &str) -> Option<InputPlace> {
        Some(InputPlace { node: self.nodes[node].clone(), path: path.into(), ..self.place.clone() })
    }

    /// The next piece of a file. A stream that breaks is opened again at the same offset.
    async fn next_piece(&self, file: &mut FileStream) -> Result<Option<Bytes>, CallError> {
        let deadline = Instant::now() + RETRY_FOR;
        loop {
            let Some(pieces) = &mut file.pieces else {
                let request = &file.request;
                let open =
                    async |mut client: link::Client| client.read_input(request.clone()).await;
                file.pieces = Some(self.coordinators.call(deadline, open).await?);
                continue;
            };
            match with_timeout(pieces.message()).await {
                Ok(piece) => {
                    let data = piece.map(|piece| piece.data);
                    file.request.offset += data.as_ref().map_or(0, |data| data.len() as u64);
                    return Ok(data);
                }
                Err(status) => self.coordinators.before_retry(&status, deadline).await?,
            }
            file.pieces = None;
        }
    }
}

struct FileStream {
    request: ReadInputRequest,
    pieces: Option<Streaming<v1::ReadFileResponse>>,
}

impl Remote for TaskOutput<'_> {
    type Error = CallError;

    fn nodes(&self) -> &[String] {
        &self.nodes
    }

    async fn list(
        &self,
        node: usize,
        path: &str,
        after: &str,
        entries_max: u32,
    ) -> Result<Page, CallError> {
        let place = self.place(node, path);
        let request = ListInputRequest { place, after_name: after.into(), entries_max };
        let list = async |mut client: link::Client| client.list_input(request.clone()).await;
        let response = self.coordinators.call(Instant::now() + RETRY_FOR, list).await?;
        let more = response.page.is_some_and(|page| !page.next_key.is_empty());
        Ok(Page { entries: response.entries.into_iter().map(named_kind).collect(), more })
    }

    fn read(
        &self,
        node: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, CallError>> {
        let request = ReadInputRequest { place: self.place(node, path), offset };
        let next = move |mut file: FileStream| async move {
            Ok::<_, CallError>(self.next_piece(&mut file).await?.map(|data| (data, file)))
        };
        stream::try_unfold(FileStream { request, pieces: None }, next).boxed_local()
    }
}

fn named_kind(entry: v1::FileEntry) -> (String, Kind) {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => Kind::NotUtf8,
        v1::FileKind::Directory => Kind::Directory,
        v1::FileKind::File => Kind::File { len: entry.size_bytes, executable: entry.executable },
        v1::FileKind::Link => Kind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => Kind::Special,
    };
    (entry.name, kind)
}

impl RemoteError for CallError {
    fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }

    fn is_unreachable(&self) -> bool {
        !is_final(self.code)
    }

    fn cause(&self) -> &str {
        &self.message
    }
}
