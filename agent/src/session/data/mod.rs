//! Serves data requests: logs, files, `exec` and `forward`. The agent connects back to the
//! coordinator that has the request, presents its ticket, receives the request, and replies. Each
//! request that is not small has its own connection, so that bulk data delays nothing else.

mod attempt_ref;
mod checkpoint;
mod exec;
mod file_access;
mod files;
mod flow_control;
mod forward;
mod gang;
mod images;
mod logs;
mod merged;
mod output_listing;
mod retained_output;
mod safe_open;
mod samples;
mod serve;
mod setup;
mod stream_limits;
mod temporary_mounts;
mod uncopied;

pub(super) use attempt_ref::{needs_first_rank_file, save_first_rank};
pub(crate) use file_access::main as file_access_main;
pub(super) use output_listing::of_attempt as list_outputs;
pub(crate) use temporary_mounts::TemporaryMounts;

use super::Shared;
use crate::cluster::link;
use std::sync::Arc;
use std::time::Duration;
use stream_limits::{LimitReached, Quota, Requester, StreamLimits, StreamPermit};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use yard_agent_shim::exec_client::ExecError;
use yard_common::id::MemberId;
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_proto::internal::agent_data::What as Reply;
use yard_proto::internal::member_data::What as Request;
use yard_proto::internal::{self, AgentData, DataCall, DataEnd, DataErrorKind, MemberData};

/// How long a coordinator may take to accept the stream, and then to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a "limit reached" error, since a client that follows a job retries immediately.
const BUSY_DELAY: Duration = Duration::from_secs(1);

/// The error that the coordinator receives for a failed request.
#[derive(Debug)]
struct DataError {
    kind: DataErrorKind,
    message: String,
}

impl DataError {
    fn not_found(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::NotFound, message: message.into() }
    }

    fn not_allowed(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::NotAllowed, message: message.into() }
    }

    fn limit(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Limit, message: message.into() }
    }

    fn busy(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Busy, message: message.into() }
    }

    fn io(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Io, message: message.into() }
    }
}

impl From<ExecError> for DataError {
    fn from(error: ExecError) -> DataError {
        match &error {
            ExecError::NoShim => DataError::not_found(error.to_string()),
            ExecError::Io(source) => DataError::io(format!("{error}: {source}")),
            ExecError::InvalidReply => DataError::io(error.to_string()),
        }
    }
}

/// The coordinator has disconnected, or has cancelled the request.
#[derive(Debug)]
struct Disconnected;

/// Sends the replies to one request.
#[derive(Clone, Debug)]
struct ReplySender(mpsc::Sender<AgentData>);

impl ReplySender {
    async fn send(&self, what: Reply) -> Result<(), Disconnected> {
        self.0.send(AgentData { what: Some(what) }).await.map_err(|_| Disconnected)
    }

    /// Reserves space for one reply, for a caller that does other work while the queue is full.
    async fn reserve(&self) -> Result<ReplyPermit<'_>, Disconnected> {
        self.0.reserve().await.map(ReplyPermit).map_err(|_| Disconnected)
    }
}

/// The permit to send one reply.
#[must_use]
struct ReplyPermit<'a>(mpsc::Permit<'a, AgentData>);

impl ReplyPermit<'_> {
    fn fill(self, what: Reply) {
        self.0.send(AgentData { what: Some(what) });
    }
}

/// Why a request was not served completely.
#[derive(Debug)]
enum ServeError {
    /// The request failed, and the coordinator receives this error.
    Error(DataError),
    /// The coordinator can receive no further reply.
    Disconnected,
}

impl From<DataError> for ServeError {
    fn from(error: DataError) -> ServeError {
        ServeError::Error(error)
    }
}

impl From<Disconnected> for ServeError {
    fn from(Disconnected: Disconnected) -> ServeError {
        ServeError::Disconnected
    }
}

/// The data requests in progress. They outlive the control stream that announced them.
#[derive(Debug)]
pub(super) struct DataCalls {
    shared: Arc<Shared>,
    requests: StreamLimits,
    refusals: StreamLimits,
    sessions: StreamLimits,
    running: JoinSet<()>,
}

impl DataCalls {
    pub(super) fn new(shared: Arc<Shared>) -> DataCalls {
        DataCalls {
            shared,
            requests: StreamLimits::new(Quota::REQUESTS),
            refusals: StreamLimits::new(Quota::REFUSALS),
            sessions: StreamLimits::new(Quota::SESSIONS),
            running: JoinSet::new(),
        }
    }

    /// Spawns a task that serves a request, or that reports a reached limit.
    pub(super) fn answer(&mut self, call: DataCall) {
        while let Some(result) = self.running.try_join_next() {
            log_panic(result);
        }
        let (permit, reached_limit) = match self.requests.take(call.user_id) {
            Ok(permit) => (permit, None),
            Err(reached_limit) => match self.refusals.take(call.user_id) {
                Ok(permit) => (permit, Some(reached_limit)),
                Err(_) => {
                    // The request times out on the coordinator.
                    tracing::warn!(
                        user = call.user_id,
                        "dropped a data request: too many are in progress"
                    );
                    return;
                }
            },
        };
        let shared = self.shared.clone();
        let sessions = self.sessions.clone();
        self.running.spawn(async move {
            let member = call.member_id;
            if let Err(error) = serve(&shared, call, (permit, reached_limit), &sessions).await {
                tracing::warn!(member, error, "cannot serve a data request");
            }
        });
    }

    /// Aborts all requests, and waits for their tasks.
    pub(super) async fn stop(&mut self) {
        self.running.abort_all();
        while let Some(result) = self.running.join_next().await {
            log_panic(result);
        }
    }
}

fn log_panic(result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "a data request handler panicked");
    }
}

/// Serves a request, or reports which limit is reached.
async fn serve(
    shared: &Arc<Shared>,
    call: DataCall,
    (permit, reached_limit): (StreamPermit, Option<LimitReached>),
    sessions: &StreamLimits,
) -> Result<(), String> {
    let address = shared.cluster.rosters.reachable(&call.address);
    let member = MemberId(call.member_id);
    let through = shared.cluster.relay_for(&address);
    let connections = &shared.cluster.connections;
    let client = if call.is_small && connections.reached_at(&address) == Some(member) {
        connections.persistent(member, &address)
    } else {
        link::client_for_member(through.as_deref(), member, &address, &shared.cluster.tls)
    };
    let mut client = client.map_err(|error| error.to_string())?;
    let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let replies = ReplySender(out);
    let timed_out = |_| "the coordinator does not respond".to_string();
    let disconnected = |Disconnected| "the coordinator disconnected".to_string();
    // Queue the ticket first, so that it is sent as the stream opens.
    replies.send(Reply::Ticket(call.ticket)).await.map_err(disconnected)?;
    let opened = timeout(REQUEST_TIMEOUT, client.data(ReceiverStream::new(queue))).await;
    let opened = opened.map_err(timed_out)?.map_err(|status| link::describe_status(&status))?;
    let mut inbound = opened.into_inner();
    let request = timeout(REQUEST_TIMEOUT, inbound.message()).await.map_err(timed_out)?;
    let request = request.map_err(|status| link::describe_status(&status))?;
    let Some(request) = request.and_then(|request| request.what) else {
        return Err("the coordinator sent no request".into());
    };
    // The permit is held until the coordinator has received all replies. A gang connection releases
    // it, since it lasts as long as its job; the coordinator limits those.
    let _permit = Some(permit).filter(|_| !matches!(request, Request::Gang(_)));
    let node = &shared.name;
    let outcome = async {
        if let Some(reached_limit) = reached_limit {
            sleep(BUSY_DELAY).await;
            return Err(limit_reached(node, "questions", reached_limit));
        }
        let session = |requester: Requester| {
            sessions.take(requester).map_err(|limit| limit_reached(node, "sessions", limit))
        };
        match request {
            Request::Exec(request) => {
                let _permit = session(call.user_id)?;
                exec::answer(shared, request, &replies, &mut inbound).await
            }
            Request::Forward(request) => {
                let _permit = session(call.user_id)?;
                forward::answer(shared, request, &replies, &mut inbound).await
            }
            Request::Gang(request) => gang::answer(shared, request, &replies, &mut inbound).await,
            Request::WriteFiles(request) => {
                files::write(shared, request, &replies, &mut inbound).await
            }
            request => tokio::select! {
                served = answer(shared, request, &replies) => served,
                () = wait_for_cancel(&mut inbound) => Err(ServeError::Disconnected),
            },
        }
    };
    let served = tokio::select! {
        served = outcome => served,
        // The coordinator has closed the stream. Only this branch detects that during a session's
        // setup.
        () = replies.0.closed() => return Ok(()),
    };
    let end = match served {
        Ok(()) => Reply::End(DataEnd {}),
        Err(ServeError::Error(DataError { kind, message })) => {
            tracing::debug!(?kind, message, "data request failed");
            Reply::Error(internal::DataError { kind: kind.into(), message })
        }
        Err(ServeError::Disconnected) => return Ok(()),
    };
    replies.send(end).await.map_err(disconnected)?;
    drop(replies);
    // Keep the connection open until the replies have arrived, however slow the reader is. The
    // coordinator closes the stream when it needs nothing more, and a dead one fails the pings. Any
    // remaining client input is discarded.
    while let Ok(Some(_)) = inbound.message().await {}
    Ok(())
}

fn limit_reached(node: &str, kind: &str, reached_limit: LimitReached) -> ServeError {
    DataError::busy(format!("node {node} cannot accept more {kind} from you now: {reached_limit}"))
        .into()
}

/// Waits until the coordinator closes the stream. An unexpected second message also cancels the
/// request.
async fn wait_for_cancel(inbound: &mut Streaming<MemberData>) {
    let _ = inbound.message().await;
}

async fn answer(
    shared: &Arc<Shared>,
    request: Request,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    match request {
        Request::Log(request) => logs::answer(shared, request, replies).await,
        Request::Files(request) => files::list(shared, request, replies).await,
        Request::File(request) => files::read(shared, request, replies).await,
        Request::Samples(request) => samples::answer(shared, request, replies).await,
        Request::Checkpoint(request) => checkpoint::answer(shared, request, replies).await,
        Request::SetupLog(request) => setup::answer(shared, request, replies).await,
        Request::RemoveOutput(request) => {
            retained_output::remove_all(shared, request, replies).await
        }
        Request::OutputSizes(request) => retained_output::sizes(shared, request, replies).await,
        Request::Uncopied(request) => uncopied::answer(shared, request, replies).await,
        Request::Serve(request) => serve::answer(shared, request, replies).await,
        Request::Image(request) => images::answer(shared, request, replies).await,
        Request::Exec(_)
        | Request::Forward(_)
        | Request::Gang(_)
        | Request::WriteFiles(_)
        | Request::FileInput(_)
        | Request::ExecInput(_)
        | Request::ForwardInput(_)
        | Request::GangPiece(_) => {
            Err(DataError::not_allowed("unexpected message at the start of a data request").into())
        }
    }
}

/// Runs work that may block on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(DataError::io(format!("the request was interrupted: {error}"))))
}
