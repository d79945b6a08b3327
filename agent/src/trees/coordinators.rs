//! Calls for a job's code and inputs. Any coordinator can serve them, from the nodes of the
//! producing job or from the coordinators' copies. A failed call is retried at the next
//! coordinator.

use super::buffer::SegmentBuffer;
use crate::bucket::BucketClient;
use crate::cluster::{Cluster, link};
use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};
use yard_common::id::MemberId;
use yard_proto::internal::{InputLocation, InputSources, ReadInputRequest};
use yard_proto::v1;
use yard_runtime::download::RemoteError;

/// How long a failing call is retried. While a file is read, the time starts again with each piece.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one response, or one piece of a file, may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest and the longest delay before a call is retried.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// How many segments are in transit at first, and at most. Each has its own connection, since
/// clouds limit the rate of one. On a slow link, many would all time out.
const SLOTS_MIN: usize = 2;
const SLOTS_MAX: usize = 16;
/// A segment that arrives at this rate adds a slot.
const FAST_BYTES_PER_SECOND: f64 = 512.0 * 1024.0;

/// The connections of one assignment's download to the coordinators and the bucket.
pub(crate) struct Coordinators {
    pub(super) cluster: Arc<Cluster>,
    /// For all calls but the reads of segments.
    pub(crate) client: FailoverClient,
    pub(super) bucket: BucketClient,
    idle_clients: Mutex<Vec<FailoverClient>>,
}

/// Limits the segments of one tree that are in transit. Trees share no slots, since two nodes may
/// be each other's peers for different trees.
pub(super) struct Slots {
    free: Semaphore,
    /// For segments that other nodes wait for, since those may need them in another order.
    reserved: Semaphore,
    count: AtomicUsize,
}

/// The right to transfer one segment, from any source.
pub(super) struct Slot<'a> {
    coordinators: &'a Coordinators,
    slots: &'a Slots,
    pub(super) client: FailoverClient,
    started_at: Instant,
    _permit: Option<SemaphorePermit<'a>>,
}

/// A connection to one coordinator, which fails over to the next. It is opened on first use.
pub(crate) struct FailoverClient {
    cluster: Arc<Cluster>,
    coordinator_index: AtomicUsize,
    client: Mutex<Option<link::Client>>,
}

/// A call that failed and will not be retried.
#[derive(Debug)]
pub(crate) struct CallError {
    code: Code,
    message: String,
}

impl Coordinators {
    pub(crate) fn new(cluster: &Arc<Cluster>) -> Arc<Coordinators> {
        Arc::new(Coordinators {
            cluster: Arc::clone(cluster),
            // Begin with a random coordinator, so that nodes that start together spread their load.
            client: FailoverClient::new(cluster, rand::random()),
            bucket: BucketClient::default(),
            idle_clients: Mutex::default(),
        })
    }

    pub(super) fn count(&self) -> usize {
        members_of(&self.cluster).len()
    }

    pub(super) async fn acquire_slot<'a>(
        &'a self,
        slots: &'a Slots,
        buffer: &SegmentBuffer,
    ) -> Slot<'a> {
        buffer.data.send_modify(|data| data.is_waiting = true);
        let reserved = buffer.requested.notified().then(|()| slots.reserved.acquire());
        let _permit = tokio::select! {
            biased;
            permit = slots.free.acquire() => permit.ok(),
            permit = reserved => permit.ok(),
        };
        buffer.data.send_modify(|data| data.is_waiting = false);
        let idle = self.idle_clients.lock().pop();
        let client = idle.unwrap_or_else(|| FailoverClient::new(&self.cluster, rand::random()));
        Slot { coordinators: self, slots, client, started_at: Instant::now(), _permit }
    }
}

impl Default for Slots {
    fn default() -> Slots {
        Slots {
            free: Semaphore::new(SLOTS_MIN),
            reserved: Semaphore::new(SLOTS_MIN),
            count: AtomicUsize::new(SLOTS_MIN),
        }
    }
}

impl Slot<'_> {
    /// Records that a segment of `len` bytes has arrived.
    pub(super) fn finish(self, len: u64) {
        self.coordinators.idle_clients.lock().push(self.client);
        let is_fast = len as f64 >= self.started_at.elapsed().as_secs_f64() * FAST_BYTES_PER_SECOND;
        if is_fast && self.slots.count.fetch_add(1, Ordering::Relaxed) < SLOTS_MAX {
            self.slots.free.add_permits(1);
        }
    }
}

impl FailoverClient {
    /// Clients with the same `first_index` try the coordinators in the same order.
    pub(super) fn new(cluster: &Arc<Cluster>, first_index: u16) -> FailoverClient {
        FailoverClient {
            cluster: Arc::clone(cluster),
            coordinator_index: AtomicUsize::new(first_index.into()),
            client: Mutex::default(),
        }
    }

    /// Asks where an input is stored. The response lists the nodes that ran the producing task. If
    /// the producing job is an array and `location` names no task, the response lists the array's
    /// tasks instead.
    pub(crate) async fn describe_input(
        &self,
        location: &InputLocation,
    ) -> Result<InputSources, CallError> {
        let describe =
            |mut client: link::Client, it| async move { client.describe_input(it).await };
        self.call(location.clone(), describe).await
    }

    /// Makes a call, and retries it for a while.
    pub(crate) async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        call: impl Fn(link::Client, R) -> F,
    ) -> Result<T, CallError> {
        self.call_with_retries(Instant::now() + RETRY_TIMEOUT, request, call).await
    }

    /// Reads a file from `offset` to its end.
    pub(crate) fn read(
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

    /// Reads the next piece of a file. A broken stream is reopened at the same offset.
    async fn next_piece(
        &self,
        file: &mut FileStream,
    ) -> Result<Option<v1::ReadFileResponse>, CallError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let Some(pieces) = &mut file.pieces else {
                let open =
                    |mut client: link::Client, it| async move { client.read_input(it).await };
                let pieces = self.call_with_retries(deadline, file.request.clone(), open);
                file.pieces = Some(pieces.await?);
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

    async fn call_with_retries<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        deadline: Instant,
        request: R,
        call: impl Fn(link::Client, R) -> F,
    ) -> Result<T, CallError> {
        loop {
            let response = self.get_or_connect().map(|client| call(client, request.clone()));
            match with_timeout(async { response?.await }).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => self.prepare_retry(&status, deadline).await?,
            }
        }
    }

    /// Opens a stream, and returns its messages until it ends or breaks. The error of a broken
    /// stream is dropped: the download then requests the missing items again, and reports an error
    /// if that fails too.
    pub(crate) async fn stream_until_error<R: Clone, T: 'static, F>(
        &self,
        request: R,
        open: impl Fn(link::Client, R) -> F,
    ) -> Result<LocalBoxStream<'static, T>, CallError>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        let messages = self.call(request, open).await?;
        let next_message = |mut messages: Streaming<T>| async move {
            let message = with_timeout(messages.message()).await.ok()??;
            Some((message, messages))
        };
        Ok(stream::unfold(messages, next_message).boxed_local())
    }

    /// Drops the connection and waits, so that the retry goes to the next coordinator. Fails if the
    /// error is permanent or the deadline has passed.
    pub(super) async fn prepare_retry(
        &self,
        status: &Status,
        deadline: Instant,
    ) -> Result<(), CallError> {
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
        self.client.lock().take();
    }

    /// The current connection, or else a new one to the next coordinator.
    pub(super) fn get_or_connect(&self) -> Result<link::Client, Status> {
        let mut current = self.client.lock();
        if let Some(client) = current.clone() {
            return Ok(client);
        }
        let coordinators = members_of(&self.cluster);
        let index = self.coordinator_index.fetch_add(1, Ordering::Relaxed);
        let coordinator = coordinators.get(index % coordinators.len().max(1));
        let (id, address) =
            coordinator.ok_or_else(|| Status::unavailable("no coordinator is known"))?;
        let client = self.cluster.new_client(*id, address)?;
        Ok(current.insert(client).clone())
    }
}

fn members_of(cluster: &Cluster) -> Vec<(MemberId, String)> {
    let mut members = cluster.roster_store.subscribe().borrow().members.clone();
    members.sort();
    members
}

pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timeout_status = |_| Status::deadline_exceeded("the source does not respond");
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

impl CallError {
    pub(crate) fn new(code: Code, message: &str) -> CallError {
        CallError { code, message: message.into() }
    }

    pub(crate) fn is_data_loss(&self) -> bool {
        self.code == Code::DataLoss
    }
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
