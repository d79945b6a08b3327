//! Serves data requests, such as those for logs, files, `exec` and `forward`. The control stream
//! announces only a *ticket*, a token that identifies the request. The coordinator that the client
//! called keeps the request itself. The agent connects to that coordinator, exchanges the ticket
//! for the request, and replies. A request with a small response may reuse the connection that the
//! agent keeps open to that coordinator for lease renewals. Every other request has a connection
//! to itself, so that bulk data delays nothing else.

mod attempt_ref;
mod backup_files;
mod bucket_check;
mod checkpoint;
mod checkpoint_archive;
mod exec;
mod file_access;
mod file_batches;
mod file_server_exports;
mod files;
mod flow_control;
mod forward;
mod gang;
mod idle_clients;
mod images;
mod log_merge;
mod logs;
mod output_listing;
mod packages;
mod probe;
mod request_limits;
mod retained_output;
mod safe_open;
mod samples;
mod setup;
mod temporary_mounts;
mod uncopied;

pub(super) use attempt_ref::{needs_first_rank_file, save_first_rank};
pub(crate) use file_access::main as file_access_main;
pub(super) use output_listing::list_for_attempt as list_outputs;
pub(crate) use temporary_mounts::TemporaryMounts;

use super::SessionState;
use crate::cluster::link;
use idle_clients::IdleClients;
use request_limits::{LimitReached, RequestLimiter, RequestLimits, RequestPermit, Requester};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use yard_agent_shim::exec_client::ExecError;
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{
    self, AgentDataMessage, CoordinatorDataMessage, DataCall, DataEnd, DataErrorKind,
};

/// How long a coordinator may take to accept the stream, and then to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before the `Busy` error is sent when too many requests are in progress. A client that
/// follows a job retries immediately, so the delay slows its retries down.
const LIMIT_ERROR_DELAY: Duration = Duration::from_secs(1);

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

    /// The request itself exceeds a limit.
    fn limit_exceeded(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Limit, message: message.into() }
    }

    /// The agent cannot serve the request now, but a retry may succeed.
    fn busy(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Busy, message: message.into() }
    }

    fn damaged(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Damaged, message: message.into() }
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
struct ReplySender {
    queue: mpsc::Sender<AgentDataMessage>,
}

impl ReplySender {
    async fn send(&self, reply: Reply) -> Result<(), Disconnected> {
        self.queue.send(AgentDataMessage { payload: Some(reply) }).await.map_err(|_| Disconnected)
    }

    /// Reserves space for one reply, for a caller that does other work while the queue is full.
    async fn reserve(&self) -> Result<ReplyPermit<'_>, Disconnected> {
        self.queue.reserve().await.map(ReplyPermit).map_err(|_| Disconnected)
    }
}

/// The permit to send one reply.
#[must_use]
struct ReplyPermit<'a>(mpsc::Permit<'a, AgentDataMessage>);

impl ReplyPermit<'_> {
    fn send(self, reply: Reply) {
        self.0.send(AgentDataMessage { payload: Some(reply) });
    }
}

/// Why a request was not served completely.
#[derive(Debug)]
enum ServeError {
    /// The request failed, and the coordinator receives this error.
    Failed(DataError),
    /// The coordinator can receive no further reply.
    Disconnected,
}

impl From<DataError> for ServeError {
    fn from(error: DataError) -> ServeError {
        ServeError::Failed(error)
    }
}

impl From<Disconnected> for ServeError {
    fn from(Disconnected: Disconnected) -> ServeError {
        ServeError::Disconnected
    }
}

/// The data requests in progress. They outlive the control stream that announced them.
#[derive(Debug)]
pub(super) struct DataRequests {
    /// The state of the agent's session with the cluster, which all handlers share.
    session: Arc<SessionState>,
    request_limiter: RequestLimiter,
    /// Limits how many refusals of excess requests are being sent at the same time.
    refusal_limiter: RequestLimiter,
    /// Limits `exec` and `forward` requests, which also count toward `request_limiter`.
    interactive_limiter: RequestLimiter,
    idle_clients: IdleClients,
    handlers: JoinSet<()>,
}

impl DataRequests {
    pub(super) fn new(session_state: Arc<SessionState>) -> DataRequests {
        DataRequests {
            session: session_state,
            request_limiter: RequestLimiter::new(RequestLimits::REQUESTS),
            refusal_limiter: RequestLimiter::new(RequestLimits::REFUSALS),
            interactive_limiter: RequestLimiter::new(RequestLimits::INTERACTIVE_SESSIONS),
            idle_clients: IdleClients::default(),
            handlers: JoinSet::new(),
        }
    }

    /// Spawns a Tokio task that serves the announced request, or reports that a limit is reached.
    pub(super) fn spawn_handler(&mut self, announcement: DataCall) {
        while let Some(result) = self.handlers.try_join_next() {
            log_panic(result);
        }
        let (permit, reached_limit) = match self.request_limiter.try_acquire(announcement.user_id) {
            Ok(permit) => (permit, None),
            Err(reached_limit) => match self.refusal_limiter.try_acquire(announcement.user_id) {
                Ok(permit) => (permit, Some(reached_limit)),
                Err(_) => {
                    // No reply is sent, so the request will time out on the coordinator.
                    tracing::warn!(
                        user = announcement.user_id,
                        "dropped a data request: too many are in progress"
                    );
                    return;
                }
            },
        };
        let session = self.session.clone();
        let interactive_limiter = self.interactive_limiter.clone();
        let idle_clients = self.idle_clients.clone();
        self.handlers.spawn(async move {
            let serve = async {
                let idle = idle_clients.take(&announcement);
                let client =
                    idle.map_or_else(|| session.cluster.client_for_call(&announcement), Ok)?;
                let admission = (permit, reached_limit);
                connect_and_serve(
                    &session,
                    client.clone(),
                    &announcement,
                    admission,
                    &interactive_limiter,
                )
                .await?;
                Ok::<_, String>(client)
            };
            match serve.await {
                Ok(client) => idle_clients.offer(&announcement, client).await,
                Err(error) => tracing::warn!(
                    member = announcement.member_id,
                    error,
                    "cannot serve a data request"
                ),
            }
        });
    }

    /// Aborts all requests, and waits for their Tokio tasks.
    pub(super) async fn stop(&mut self) {
        self.handlers.abort_all();
        while let Some(result) = self.handlers.join_next().await {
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

/// Connects to the coordinator and serves its request. If `reached_limit` is set, sends a refusal
/// instead.
async fn connect_and_serve(
    session: &Arc<SessionState>,
    mut client: link::Client,
    announcement: &DataCall,
    (permit, reached_limit): (RequestPermit, Option<LimitReached>),
    interactive_limiter: &RequestLimiter,
) -> Result<(), String> {
    let (reply_tx, reply_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let replies = ReplySender { queue: reply_tx };
    let timeout_error = |_| "the coordinator does not respond".to_string();
    let disconnect_error = |Disconnected| "the coordinator disconnected".to_string();
    // Queue the ticket first, so that it is sent as the stream opens.
    replies.send(Reply::Ticket(announcement.ticket.clone())).await.map_err(disconnect_error)?;
    let response = timeout(REQUEST_TIMEOUT, client.data(ReceiverStream::new(reply_rx))).await;
    let response =
        response.map_err(timeout_error)?.map_err(|status| link::describe_status(&status))?;
    let mut inputs = response.into_inner();
    let request = timeout(REQUEST_TIMEOUT, inputs.message()).await.map_err(timeout_error)?;
    let request = request.map_err(|status| link::describe_status(&status))?;
    let Some(request) = request.and_then(|request| request.payload) else {
        return Err("the coordinator sent no request".into());
    };
    // The permit is held until the coordinator has received all replies. The exception is a `Gang`
    // request, which relays a connection between two shims of a gang and lasts as long as their
    // job: it releases the permit immediately. The coordinator limits the number of such
    // connections.
    let _permit = Some(permit).filter(|_| !matches!(request, Request::Gang(_)));
    let node_name = &session.node_name;
    let handle_request = async {
        if let Some(reached_limit) = reached_limit {
            sleep(LIMIT_ERROR_DELAY).await;
            // The message to the user calls data requests "questions".
            return Err(busy_error(node_name, "questions", reached_limit));
        }
        let acquire_interactive_permit = |requester: Requester| {
            interactive_limiter
                .try_acquire(requester)
                .map_err(|limit| busy_error(node_name, "sessions", limit))
        };
        match request {
            Request::Exec(request) => {
                let _permit = acquire_interactive_permit(announcement.user_id)?;
                exec::handle_request(session, request, &replies, &mut inputs).await
            }
            Request::Forward(request) => {
                let _permit = acquire_interactive_permit(announcement.user_id)?;
                forward::handle_request(session, request, &replies, &mut inputs).await
            }
            Request::Gang(request) => {
                gang::handle_request(session, request, &replies, &mut inputs).await
            }
            Request::WriteFiles(request) => {
                files::handle_write(session, request, &replies, &mut inputs).await
            }
            Request::BackupFiles(request) => {
                backup_files::handle_request(request, &replies, &mut inputs).await
            }
            request => tokio::select! {
                result = dispatch_without_input(session, request, &replies) => result,
                () = wait_for_cancel(&mut inputs) => Err(ServeError::Disconnected),
            },
        }
    };
    let result = tokio::select! {
        result = handle_request => result,
        // The coordinator has closed the stream. While an `exec` or `forward` session is being set
        // up, only this branch detects that.
        () = replies.queue.closed() => return Ok(()),
    };
    let final_reply = match result {
        Ok(()) => Reply::End(DataEnd {}),
        Err(ServeError::Failed(DataError { kind, message })) => {
            tracing::debug!(?kind, message, "data request failed");
            Reply::Error(internal::DataError { kind: kind.into(), message })
        }
        Err(ServeError::Disconnected) => return Ok(()),
    };
    replies.send(final_reply).await.map_err(disconnect_error)?;
    drop(replies);
    // Keep the connection open until the replies have arrived, however slow the reader is. This
    // cannot hang: the coordinator closes the stream when it needs nothing more, and the keepalive
    // pings detect a dead coordinator. Any remaining client input is discarded.
    while let Ok(Some(_)) = inputs.message().await {}
    Ok(())
}

fn busy_error(node_name: &str, request_kind: &str, reached_limit: LimitReached) -> ServeError {
    DataError::busy(format!(
        "node {node_name} cannot accept more {request_kind} from you now: {reached_limit}"
    ))
    .into()
}

/// Waits until the coordinator closes the stream. An unexpected second message also cancels the
/// request.
async fn wait_for_cancel(inputs: &mut Streaming<CoordinatorDataMessage>) {
    let _ = inputs.message().await;
}

/// Serves a request that needs no further input from the client.
async fn dispatch_without_input(
    session: &Arc<SessionState>,
    request: Request,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    match request {
        Request::Log(request) => logs::handle_request(session, request, replies).await,
        Request::ListDirectory(request) => files::handle_list(session, request, replies).await,
        Request::File(request) => files::handle_read(session, request, replies).await,
        Request::FileBatch(request) => {
            file_batches::handle_request(session, request, replies).await
        }
        Request::Samples(request) => samples::handle_request(session, request, replies).await,
        Request::Probe(request) => probe::handle_request(session, request, replies).await,
        Request::Checkpoint(request) => checkpoint::handle_request(session, request, replies).await,
        Request::CheckpointArchive(request) => {
            checkpoint_archive::handle_request(session, request, replies).await
        }
        Request::CheckBucket(request) => bucket_check::handle_request(request, replies).await,
        Request::SetupLog(request) => setup::handle_request(session, request, replies).await,
        Request::RemoveOutput(request) => {
            retained_output::handle_remove(session, request, replies).await
        }
        Request::OutputSizes(request) => {
            retained_output::handle_list_sizes(session, request, replies).await
        }
        Request::FindUncopied(request) => uncopied::handle_request(session, request, replies).await,
        Request::Evacuate(_) => {
            let response = super::output::evacuate_on_demand(session).await;
            Ok(replies.send(Reply::Evacuated(response)).await?)
        }
        Request::ListExports(request) => {
            file_server_exports::handle_request(session, request, replies).await
        }
        Request::Image(request) => images::handle_request(session, request, replies).await,
        Request::Packages(request) => packages::handle_request(session, request, replies).await,
        Request::Exec(_)
        | Request::Forward(_)
        | Request::Gang(_)
        | Request::WriteFiles(_)
        | Request::FileInput(_)
        | Request::ExecInput(_)
        | Request::ForwardInput(_)
        | Request::BackupFiles(_)
        | Request::BackupPiece(_)
        | Request::GangPiece(_) => {
            Err(DataError::not_allowed("unexpected message at the start of a data request").into())
        }
    }
}

/// Runs blocking work on Tokio's blocking thread pool.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(DataError::io(format!("the request was interrupted: {error}"))))
}
