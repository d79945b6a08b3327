//! Reads the part of an attempt's logs that the ranks on one node wrote. A *log stream* is the
//! stdout or stderr of one rank, and a *gap* is a range of it that is missing. In the protocol, a
//! log stream is called a `source`, and its field `stream` selects stdout or stderr.
//!
//! **Invariant.** An unreachable node does not affect the logs of the others: its log streams are
//! reported as incomplete, with the reason. With `follow`, they resume at their offsets as soon as
//! the node is back. For a lost or removed node, the coordinators' copies are served: the full logs
//! if the node evacuated them, or else the replicas.

use crate::api::Api;
use crate::api::shared::attempt_location::{agent_error, unexpected_reply};
use crate::api::shared::evacuated_logs::EvacuatedLogs;
use crate::api::shared::log_replicas::{ReplicaReader, last_lines_offset};
use crate::api::shared::refusal::Refusal;
use crate::lost_nodes::{is_lost_or_removed, is_removed};
use crate::sessions::{AgentRequestError, AgentResponseStream, ResponseStream, call_agent};
use futures_util::future::{BoxFuture, MaybeDone, maybe_done, poll_fn};
use futures_util::{FutureExt, stream};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Status};
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PrincipalId};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{ReadLogsRequest, coordinator_data_message};
use yard_proto::v1::{self, LogsResponse, logs_response};

/// The maximum number of a node's log streams that are probed to find out whether replicas exist.
const REPLICA_PROBES_MAX: usize = 16;
/// The reason for the gap in the middle of a lost node's replica.
const LOST_MIDDLE_GAP_REASON: &str =
    "the node is unreachable, and the replica has only the beginning and the end of the log";
/// The reason for a possible gap at the end of a lost node's replica.
const LOST_END_GAP_REASON: &str =
    "the node is unreachable; this is a replica, which may lack the last seconds of the log";
/// The reason for the gap in the middle of a removed node's replica.
const REMOVED_MIDDLE_GAP_REASON: &str =
    "the node was removed, and the replica has only the beginning and the end of the log";
/// The reason for a possible gap at the end of a removed node's replica.
const REMOVED_END_GAP_REASON: &str = "the node was removed, and no coordinator has its full log; \
    this is a replica, which may lack the last seconds of the log";
/// The reason for the gap if no coordinator has any copy of a removed node's logs.
const REMOVED_NO_COPY_REASON: &str = "the node was removed, and no coordinator that is up has a \
    copy: the log has expired, or the node was lost before it was copied";
/// While a node sends nothing, how often to check whether it is lost or removed.
const NODE_LOSS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// With `follow`, the delay before a request to an unreachable node is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Reads the logs of one node's ranks: from its agent, or from the coordinators' copies.
pub(crate) struct NodeLogs {
    api: Api,
    /// The user who reads the logs.
    user: Option<PrincipalId>,
    node: NodeId,
    /// The number of the node's first rank in the gang.
    first_rank: u32,
    /// The request to the agent. Its `sources` are always the unfinished log streams at their
    /// current offsets, so that it can be sent again.
    request: ReadLogsRequest,
    /// Whether this is the only node that the client reads from. Errors then fail the whole call.
    is_only_node: bool,
    /// The future that sends `request`, and resolves to the agent's response stream.
    pending_request: MaybeDone<BoxFuture<'static, Result<AgentResponseStream, AgentRequestError>>>,
    agent_stream: Option<AgentResponseStream>,
    /// The reader of the replicas, if the node is lost or removed and replicas exist.
    replica_reader: Option<ReplicaReader>,
    /// The full logs, if the node is lost or removed and has evacuated them.
    evacuated_logs: Option<EvacuatedLogs>,
    /// Whether the client was notified of the node's current outage. Reset by the node's next
    /// message.
    has_reported_outage: bool,
    /// Messages that are ready for the client.
    outgoing_messages: VecDeque<logs_response::What>,
    is_finished: bool,
}

impl NodeLogs {
    pub(crate) fn new(
        api: &Api,
        user: Option<PrincipalId>,
        (node, first_rank): (NodeId, u32),
        request: ReadLogsRequest,
        is_only_node: bool,
    ) -> NodeLogs {
        NodeLogs {
            pending_request: maybe_done(request_logs(api, user, node, &request)),
            api: api.clone(),
            user,
            node,
            first_rank,
            request,
            is_only_node,
            agent_stream: None,
            replica_reader: None,
            evacuated_logs: None,
            has_reported_outage: false,
            outgoing_messages: VecDeque::new(),
            is_finished: false,
        }
    }

    /// Turns this reader into the gRPC stream of the node's log messages.
    pub(crate) fn into_stream(self) -> ResponseStream<LogsResponse> {
        Box::pin(stream::unfold(Some(self), |reader| async move {
            let mut reader = reader?;
            match reader.next_message().await {
                Ok(Some(message)) => Some((Ok(LogsResponse { what: Some(message) }), Some(reader))),
                Ok(None) => None,
                Err(refusal) => Some((Err(refusal.into()), None)),
            }
        }))
    }

    async fn next_message(&mut self) -> Result<Option<logs_response::What>, Refusal> {
        loop {
            if let Some(message) = self.outgoing_messages.pop_front() {
                return Ok(Some(message));
            }
            if self.is_finished {
                return Ok(None);
            }
            if let Some(logs) = &mut self.evacuated_logs {
                match logs.next().await? {
                    Some(message) => self.queue_log_message(message)?,
                    None => self.is_finished = true,
                }
                continue;
            }
            if self.replica_reader.is_some() {
                self.queue_next_replica_chunk().await;
                continue;
            }
            let Some(agent_stream) = &mut self.agent_stream else {
                self.finish_connecting().await?;
                continue;
            };
            let next_payload = await_unless_node_gone(&self.api, self.node, agent_stream.next());
            match next_payload.await.unwrap_or_else(|| Err(node_gone_status(&self.api, self.node)))
            {
                Ok(Some(AgentPayload::Error(error))) => match agent_error(&error) {
                    refusal if refusal.is_unavailable() => {
                        self.on_node_unreachable(refusal).await?
                    }
                    refusal => self.abandon_node(refusal)?,
                },
                Ok(Some(message)) => {
                    self.has_reported_outage = false;
                    self.queue_log_message(message)?;
                }
                Ok(None) => self.is_finished = true,
                Err(status) => {
                    let problem =
                        format!("the stream from the agent was interrupted: {}", status.message());
                    self.on_node_unreachable(Refusal::unavailable(problem)).await?;
                }
            }
        }
    }

    /// Waits for the agent's response stream.
    async fn finish_connecting(&mut self) -> Result<(), Refusal> {
        Pin::new(&mut self.pending_request).await;
        match Pin::new(&mut self.pending_request).take_output() {
            Some(Ok(agent_stream)) => {
                self.agent_stream = Some(agent_stream);
                Ok(())
            }
            Some(Err(error)) => self.on_node_unreachable(error.into()).await,
            None => self.on_node_unreachable(unexpected_reply()).await,
        }
    }

    /// Handles a failed or interrupted request: switches to copies, retries later, or abandons the
    /// node.
    async fn on_node_unreachable(&mut self, refusal: Refusal) -> Result<(), Refusal> {
        self.agent_stream = None;
        self.switch_to_copies_if_node_gone().await;
        if self.can_serve_without_node() {
            return Ok(());
        }
        // If this is the only node, fail the call: the client retries at its offsets. Otherwise
        // retry here, but only while following an attempt that is still running.
        if self.is_only_node || !self.request.follow || !self.may_write_more() {
            return self.abandon_node(refusal);
        }
        if !self.has_reported_outage {
            self.has_reported_outage = true;
            self.report_gap(refusal.message());
        }
        let retry = request_logs(&self.api, self.user, self.node, &self.request);
        self.pending_request = maybe_done(sleep(RETRY_DELAY).then(|()| retry).boxed());
        Ok(())
    }

    /// If the node is lost or removed, switches to its evacuated logs, or else to its replicas.
    pub(crate) async fn switch_to_copies_if_node_gone(&mut self) {
        if !is_lost_or_removed(&self.api, self.node) {
            return;
        }
        self.evacuated_logs =
            EvacuatedLogs::open(&self.api, self.node, self.first_rank, &self.request).await;
        // The log of the prepare steps has no replicas.
        if self.evacuated_logs.is_none() && !self.request.read_prepare_log {
            self.open_replicas().await;
        }
        if !self.can_serve_without_node() && self.is_node_removed() {
            self.end_streams_as_incomplete(REMOVED_NO_COPY_REASON);
        }
    }

    fn is_node_removed(&self) -> bool {
        let (_, state) = self.api.raft.state();
        is_removed(&state, self.node)
    }

    async fn open_replicas(&mut self) {
        let assignment = self.request.assignment.unwrap_or_default();
        let attempt = AttemptNumber(assignment.attempt);
        let mut reader =
            ReplicaReader::new(JobId(assignment.job_id), assignment.task_index, attempt);
        // A replica of any one log stream is enough.
        for source in self.request.sources.iter().take(REPLICA_PROBES_MAX) {
            let rank = self.first_rank.saturating_add(source.local_rank);
            let stream = source.stream();
            let offset = source.offset;
            if reader.read(&self.api, rank, stream, offset).await.is_some()
                || reader.is_complete(&self.api, rank, stream, offset).await
            {
                self.replica_reader = Some(reader);
                return;
            }
        }
    }

    /// Whether the response no longer depends on the node: it comes from copies, or is already
    /// complete.
    pub(crate) fn can_serve_without_node(&self) -> bool {
        self.replica_reader.is_some() || self.evacuated_logs.is_some() || self.is_finished
    }

    /// Queues the next chunk of the first unfinished log stream from its replica, or the stream's
    /// end if no data remains. A request for the last lines gets the chunk and the end together.
    async fn queue_next_replica_chunk(&mut self) {
        let (middle_gap_reason, end_gap_reason) = if self.is_node_removed() {
            (REMOVED_MIDDLE_GAP_REASON, REMOVED_END_GAP_REASON)
        } else {
            (LOST_MIDDLE_GAP_REASON, LOST_END_GAP_REASON)
        };
        let Some(reader) = &mut self.replica_reader else { return };
        let Some(source) = self.request.sources.first_mut() else {
            self.is_finished = true;
            return;
        };
        let stream = source.stream;
        let offset = source.offset;
        let rank = self.first_rank.saturating_add(source.local_rank);
        let tail_lines = if source.is_resumed { 0 } else { self.request.tail_lines };
        let next_chunk = match tail_lines {
            0 => reader.read(&self.api, rank, source.stream(), offset).await,
            line_count => {
                let tail = reader.read_tail(&self.api, rank, source.stream(), offset).await;
                tail.map(|(start_offset, mut bytes)| {
                    let skipped_len = last_lines_offset(&bytes, line_count);
                    (start_offset + skipped_len as u64, bytes.split_off(skipped_len).into())
                })
            }
        };
        let is_tail = tail_lines > 0;
        let gap_message = |offset, len, reason: &str| {
            let reason = reason.to_string();
            logs_response::What::Gap(v1::LogGap { rank, stream, offset, len, reason })
        };
        match next_chunk {
            Some((chunk_offset, data)) if !data.is_empty() => {
                if chunk_offset > offset && !is_tail {
                    self.outgoing_messages.push_back(gap_message(
                        offset,
                        chunk_offset - offset,
                        middle_gap_reason,
                    ));
                }
                source.offset = chunk_offset + data.len() as u64;
                let chunk =
                    v1::LogChunk { rank, stream, offset: chunk_offset, data, written_wall_ms: 0 };
                self.outgoing_messages.push_back(logs_response::What::Chunk(chunk));
                if !is_tail {
                    return;
                }
            }
            Some(_) | None => {}
        }
        let offset = source.offset;
        let is_complete = reader.is_complete(&self.api, rank, source.stream(), offset).await;
        if !is_complete {
            self.outgoing_messages.push_back(gap_message(offset, 0, end_gap_reason));
        }
        let end = v1::LogEnd { rank, stream, offset, complete: is_complete };
        self.outgoing_messages.push_back(logs_response::What::End(end));
        self.request.sources.remove(0);
    }

    /// Whether the attempt still has its allocation, and so can write more logs.
    fn may_write_more(&self) -> bool {
        let assignment = self.request.assignment.unwrap_or_default();
        let (_, state) = self.api.raft.state();
        state.allocations.get(AllocationId(assignment.allocation_id)).is_some()
    }

    /// Stops reading from this node. Fails the call if it is the only node, and otherwise ends the
    /// node's log streams as incomplete.
    fn abandon_node(&mut self, refusal: Refusal) -> Result<(), Refusal> {
        if self.is_only_node {
            return Err(refusal);
        }
        self.end_streams_as_incomplete(refusal.message());
        Ok(())
    }

    /// Reports a gap with `reason` for all unfinished log streams, and ends them.
    fn end_streams_as_incomplete(&mut self, reason: &str) {
        self.is_finished = true;
        self.report_gap(reason);
        let ends = self.request.sources.iter().map(|source| {
            logs_response::What::End(v1::LogEnd {
                rank: self.first_rank.saturating_add(source.local_rank),
                stream: source.stream,
                offset: source.offset,
                complete: false,
            })
        });
        self.outgoing_messages.extend(ends);
    }

    /// Queues a gap of unknown length (0) for each unfinished log stream.
    fn report_gap(&mut self, reason: &str) {
        let gaps = self.request.sources.iter().map(|source| {
            logs_response::What::Gap(v1::LogGap {
                rank: self.first_rank.saturating_add(source.local_rank),
                stream: source.stream,
                offset: source.offset,
                len: 0,
                reason: reason.to_string(),
            })
        });
        self.outgoing_messages.extend(gaps);
    }

    /// Sets the offset of a log stream in `request`. `log_stream_key` is its local rank and its
    /// `stream` field. A `next_offset` of `None` means that the log stream has ended, and removes
    /// it.
    fn advance_log_stream(&mut self, log_stream_key: (u32, i32), next_offset: Option<u64>) {
        let is_same_log_stream = |source: &yard_proto::internal::LogSource| {
            (source.local_rank, source.stream) == log_stream_key
        };
        match next_offset {
            Some(next_offset) => {
                for source in
                    self.request.sources.iter_mut().filter(|source| is_same_log_stream(source))
                {
                    source.offset = next_offset;
                    source.is_resumed = true;
                }
            }
            None => self.request.sources.retain(|source| !is_same_log_stream(source)),
        }
    }

    /// Queues a message for the client, and updates the offset of its log stream in `request`. The
    /// message comes from the agent, or from the evacuated logs, which are read in the same format.
    fn queue_log_message(&mut self, message: AgentPayload) -> Result<(), Refusal> {
        let global_rank = |local_rank: u32| self.first_rank.saturating_add(local_rank);
        let (log_stream_key, next_offset, response) = match message {
            AgentPayload::Log(log) => {
                let next_offset = log.offset.saturating_add(log.data.len() as u64);
                let response = logs_response::What::Chunk(v1::LogChunk {
                    rank: global_rank(log.local_rank),
                    stream: log.stream,
                    offset: log.offset,
                    data: log.data,
                    written_wall_ms: log.written_wall_ms,
                });
                ((log.local_rank, log.stream), Some(next_offset), response)
            }
            AgentPayload::LogGap(gap) => {
                let next_offset = gap.offset.saturating_add(gap.len);
                let response = logs_response::What::Gap(v1::LogGap {
                    rank: global_rank(gap.local_rank),
                    stream: gap.stream,
                    offset: gap.offset,
                    len: gap.len,
                    reason: gap.reason,
                });
                ((gap.local_rank, gap.stream), Some(next_offset), response)
            }
            AgentPayload::LogEnd(end) => {
                let response = logs_response::What::End(v1::LogEnd {
                    rank: global_rank(end.local_rank),
                    stream: end.stream,
                    offset: end.offset,
                    complete: end.complete,
                });
                ((end.local_rank, end.stream), None, response)
            }
            AgentPayload::Error(_)
            | AgentPayload::Ticket(_)
            | AgentPayload::FileList(_)
            | AgentPayload::File(_)
            | AgentPayload::Exec(_)
            | AgentPayload::Forward(_)
            | AgentPayload::SetupLog(_)
            | AgentPayload::FileWritten(_)
            | AgentPayload::OutputRemoved(_)
            | AgentPayload::BucketChecked(_)
            | AgentPayload::OutputSizes(_)
            | AgentPayload::FileTree(_)
            | AgentPayload::FileBatch(_)
            | AgentPayload::Uncopied(_)
            | AgentPayload::Exports(_)
            | AgentPayload::Images(_)
            | AgentPayload::ImagePulled(_)
            | AgentPayload::ImageRemoved(_)
            | AgentPayload::BackupFiles(_)
            | AgentPayload::Evacuated(_)
            | AgentPayload::GangPiece(_)
            | AgentPayload::Samples(_)
            | AgentPayload::Probe(_)
            | AgentPayload::Checkpoint(_)
            | AgentPayload::End(_) => {
                return Err(unexpected_reply());
            }
        };
        self.advance_log_stream(log_stream_key, next_offset);
        self.outgoing_messages.push_back(response);
        Ok(())
    }
}

/// Sends a log request to a node. Fails if the node is lost or removed before it responds.
fn request_logs(
    api: &Api,
    user: Option<PrincipalId>,
    node: NodeId,
    request: &ReadLogsRequest,
) -> BoxFuture<'static, Result<AgentResponseStream, AgentRequestError>> {
    let api = api.clone();
    let request = request.clone();
    async move {
        let agent_call =
            call_agent(&api, node, user, coordinator_data_message::Payload::Log(request));
        let result = await_unless_node_gone(&api, node, agent_call).await;
        result.unwrap_or_else(|| Err(AgentRequestError::not_connected(&api, node)))
    }
    .boxed()
}

/// Awaits `future`, or returns `None` once the node is lost or removed. The connection to such a
/// node may appear to be open for a long time.
async fn await_unless_node_gone<T>(
    api: &Api,
    node: NodeId,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::pin!(future);
    loop {
        tokio::select! {
            output = &mut future => return Some(output),
            () = sleep(NODE_LOSS_POLL_INTERVAL) => if is_lost_or_removed(api, node) { return None },
        }
    }
}

fn node_gone_status(api: &Api, node: NodeId) -> Status {
    Status::unavailable(AgentRequestError::not_connected(api, node).to_string())
}

/// Waits until any of the nodes responds. The others may respond later.
///
/// # Errors
/// If all requests fail, returns the error of the first node.
pub(crate) async fn wait_for_any_node(readers: &mut [NodeLogs]) -> Result<(), Refusal> {
    let have_all_failed = poll_fn(|cx| {
        let mut is_any_pending = false;
        for reader in readers.iter_mut() {
            let is_done = Pin::new(&mut reader.pending_request).poll(cx).is_ready();
            match Pin::new(&mut reader.pending_request).output_mut() {
                Some(Ok(_)) => return Poll::Ready(false),
                Some(Err(_)) | None => is_any_pending |= !is_done,
            }
        }
        if is_any_pending { Poll::Pending } else { Poll::Ready(true) }
    })
    .await;
    if !have_all_failed {
        return Ok(());
    }
    let first_result = readers.iter_mut().find_map(|reader| {
        Some((
            Pin::new(&mut reader.pending_request).take_output()?,
            is_lost_or_removed(&reader.api, reader.node),
        ))
    });
    match first_result {
        Some((Err(error @ AgentRequestError::NotConnected { .. }), is_node_gone))
            if is_node_gone =>
        {
            Err(Refusal::unavailable(format!(
                "{error}, and no coordinator has a replica of these logs"
            )))
        }
        Some((Err(error), _)) => Err(error.into()),
        Some((Ok(_), _)) | None => {
            Err(Refusal::without_error_code(Code::NotFound, "no rank of the attempt has a log"))
        }
    }
}
