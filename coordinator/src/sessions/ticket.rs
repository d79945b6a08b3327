//! Requests to agents. A coordinator sends a one-time *ticket* over the node's control stream. The
//! agent then opens a data stream to that coordinator, presents the ticket, and receives the
//! request.

use super::ResponseStream;
use crate::limits::{TICKET_LIFETIME_MS, TICKETS_MAX, TICKETS_PER_USER_MAX};
use crate::member::LocalCoordinator;
use crate::peers::LeaderReply;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};
use yard_common::id::{NodeId, PrincipalId};
use yard_common::state::NodeState;
use yard_proto::internal::agent_data_message::Payload;
use yard_proto::internal::{
    AgentDataMessage, CoordinatorDataMessage, DataCall, coordinator_data_message,
};

/// How long to wait for the agent's data stream before the *data call*, the message with the
/// ticket, is sent again. A data call is lost if the agent dies, or if its control stream has
/// broken unnoticed.
const RESEND_INTERVAL: Duration = Duration::from_secs(3);

/// A ticket: 128 random bits.
type Ticket = [u8; 16];

/// The tickets that have not been redeemed yet.
#[derive(Default)]
pub(crate) struct Tickets(Mutex<BTreeMap<Ticket, PendingRequest>>);

/// A request that waits for its agent's data stream.
struct PendingRequest {
    node: NodeId,
    /// The requesting user; `None` for the cluster's own requests.
    user: Option<PrincipalId>,
    expires_at_ms: u64,
    request: coordinator_data_message::Payload,
    /// The messages that are sent to the agent after the request. The end of this stream cancels
    /// the request.
    follow_up: ResponseStream<CoordinatorDataMessage>,
    response_tx: oneshot::Sender<AgentResponseStream>,
}

/// An agent's streamed response to one request. Dropping it cancels the request.
pub(crate) struct AgentResponseStream {
    inbound: Streaming<AgentDataMessage>,
    _cancel_on_drop: DropGuard,
}

/// Why a request to an agent failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum AgentRequestError {
    /// The node's agent has no control stream at present.
    #[error("node {name} {state_description}: its agent is not connected")]
    NotConnected { name: String, state_description: &'static str },
    /// The ticket was sent to the agent of the named node, but the agent opened no data stream.
    #[error("the agent of node {0} did not open a data stream; can it reach this coordinator?")]
    NoDataStream(String),
    /// No leader is reachable.
    #[error("no leader is reachable; try again")]
    NoLeader,
    /// Too many requests are pending in total.
    #[error("too many pending requests to agents; try again")]
    TooManyInTotal,
    /// This user has too many pending requests.
    #[error("you have {0} pending requests to agents, which is the per-user limit; try again")]
    TooManyForUser(usize),
}

impl AgentRequestError {
    /// The error for a node whose agent is not connected.
    pub(crate) fn not_connected(coordinator: &LocalCoordinator, node: NodeId) -> AgentRequestError {
        let (name, state) = name_and_state(coordinator, node);
        let state_description = match state {
            NodeState::Up | NodeState::Suspect => "is unreachable",
            NodeState::Lost => "is lost",
            NodeState::Removed => "was removed",
        };
        AgentRequestError::NotConnected { name, state_description }
    }
}

fn name_and_state(coordinator: &LocalCoordinator, id: NodeId) -> (String, NodeState) {
    let (_, state) = coordinator.raft.state();
    let entry = state.nodes.get(id).map(|node| (node.name.to_string(), node.state));
    entry.unwrap_or_else(|| (format!("number {id}"), NodeState::Removed))
}

impl Tickets {
    /// Issues a ticket, after dropping the expired and the cancelled ones.
    fn issue(
        &self,
        coordinator: &LocalCoordinator,
        node: NodeId,
        user: Option<PrincipalId>,
        request: coordinator_data_message::Payload,
        follow_up: ResponseStream<CoordinatorDataMessage>,
    ) -> Result<(Ticket, oneshot::Receiver<AgentResponseStream>), AgentRequestError> {
        let mut pending_requests = self.0.lock();
        let now_ms = coordinator.env.monotonic_ms();
        pending_requests.retain(|_, pending| {
            pending.expires_at_ms > now_ms && !pending.response_tx.is_closed()
        });
        if pending_requests.len() >= TICKETS_MAX {
            return Err(AgentRequestError::TooManyInTotal);
        }
        // Limit each user, so that requests to unresponsive agents cannot use up other users'
        // tickets.
        let user_request_count = pending_requests
            .values()
            .filter(|pending| user.is_some() && pending.user == user)
            .count();
        if user_request_count >= TICKETS_PER_USER_MAX {
            return Err(AgentRequestError::TooManyForUser(user_request_count));
        }
        let high_bits = coordinator.env.random();
        let low_bits = coordinator.env.random();
        let ticket = (u128::from(high_bits) << 64 | u128::from(low_bits)).to_be_bytes();
        let (response_tx, response_rx) = oneshot::channel();
        let expires_at_ms = now_ms + TICKET_LIFETIME_MS;
        pending_requests.insert(
            ticket,
            PendingRequest { node, user, expires_at_ms, request, follow_up, response_tx },
        );
        Ok((ticket, response_rx))
    }

    /// Redeems a ticket that a node presents. The ticket is consumed even if it is refused.
    fn redeem(&self, presented_ticket: &[u8], node: NodeId, now_ms: u64) -> Option<PendingRequest> {
        let ticket = Ticket::try_from(presented_ticket).ok()?;
        let mut pending_requests = self.0.lock();
        let pending = pending_requests.remove(&ticket)?;
        (pending.node == node && pending.expires_at_ms > now_ms).then_some(pending)
    }
}

/// Sends a request to a node's agent, and waits until the agent opens the data stream. The request
/// counts toward the limit of `user`, which is `None` for the cluster's own requests.
pub(crate) async fn call_agent(
    coordinator: &LocalCoordinator,
    node: NodeId,
    user: Option<PrincipalId>,
    request: coordinator_data_message::Payload,
) -> Result<AgentResponseStream, AgentRequestError> {
    call_agent_streaming(coordinator, node, user, request, Box::pin(stream::pending())).await
}

/// Like [`call_agent`], with further messages after the request. The end of `follow_up` cancels the
/// request.
pub(crate) async fn call_agent_streaming(
    coordinator: &LocalCoordinator,
    node: NodeId,
    user: Option<PrincipalId>,
    request: coordinator_data_message::Payload,
    follow_up: ResponseStream<CoordinatorDataMessage>,
) -> Result<AgentResponseStream, AgentRequestError> {
    let is_response_small = false;
    request_data_stream(coordinator, node, user, request, follow_up, is_response_small).await
}

/// Like [`call_agent`], for a short response that the caller reads immediately. The agent may then
/// reuse a connection, which saves a TLS handshake.
pub(crate) async fn call_agent_for_small_response(
    coordinator: &LocalCoordinator,
    node: NodeId,
    user: Option<PrincipalId>,
    request: coordinator_data_message::Payload,
) -> Result<AgentResponseStream, AgentRequestError> {
    let is_response_small = true;
    request_data_stream(
        coordinator,
        node,
        user,
        request,
        Box::pin(stream::pending()),
        is_response_small,
    )
    .await
}

async fn request_data_stream(
    coordinator: &LocalCoordinator,
    node: NodeId,
    user: Option<PrincipalId>,
    request: coordinator_data_message::Payload,
    follow_up: ResponseStream<CoordinatorDataMessage>,
    is_response_small: bool,
) -> Result<AgentResponseStream, AgentRequestError> {
    let (ticket, mut response_rx) =
        coordinator.tickets.issue(coordinator, node, user, request, follow_up)?;
    let call = DataCall {
        ticket: Bytes::copy_from_slice(&ticket),
        address: coordinator.own_address(),
        member_id: coordinator.id.0,
        user_id: user.map(|user| user.0),
        has_small_response: is_response_small,
    };
    let no_data_stream_error = || {
        let (name, _) = name_and_state(coordinator, node);
        AgentRequestError::NoDataStream(name)
    };
    let deadline = Instant::now() + Duration::from_millis(TICKET_LIFETIME_MS);
    while Instant::now() < deadline {
        if !send_data_call(coordinator, node, call.clone()).await? {
            return Err(AgentRequestError::not_connected(coordinator, node));
        }
        // A slow agent may open two streams, which is harmless: the ticket is valid only once.
        if let Ok(response) = timeout(RESEND_INTERVAL, &mut response_rx).await {
            return response.map_err(|_| no_data_stream_error());
        }
        // The control stream of a node that has lost power seems to be open for a long time, so
        // check the node's state too.
        let (_, node_state) = name_and_state(coordinator, node);
        if node_state != NodeState::Up {
            return Err(AgentRequestError::not_connected(coordinator, node));
        }
    }
    Err(no_data_stream_error())
}

/// Passes the data call to the agent's control stream, which is on the leader. Returns whether the
/// stream accepted it.
async fn send_data_call(
    coordinator: &LocalCoordinator,
    node: NodeId,
    call: DataCall,
) -> Result<bool, AgentRequestError> {
    if coordinator.is_leader() {
        return Ok(coordinator.sessions.try_send_data_call(node, call));
    }
    let leader = coordinator.leader().and_then(|leader| coordinator.address_of(leader));
    let leader = leader.ok_or(AgentRequestError::NoLeader)?;
    let leader_id = yard_common::id::MemberId(leader.member_id);
    match coordinator.peers.relay_data_call(leader_id, &leader.address, node, call).await {
        Ok(LeaderReply::Answer(is_accepted)) => Ok(is_accepted),
        Ok(LeaderReply::NotLeader) => Err(AgentRequestError::NoLeader),
        Err(error) => {
            tracing::debug!(to = %leader_id, %error, "cannot call an agent through the leader");
            Err(AgentRequestError::NoLeader)
        }
    }
}

/// Serves a data stream that an agent opened.
///
/// # Errors
/// If the agent does not present a valid ticket in time, or the request was cancelled.
pub(crate) async fn serve_data_stream(
    coordinator: &LocalCoordinator,
    node: NodeId,
    mut inbound: Streaming<AgentDataMessage>,
) -> Result<ResponseStream<CoordinatorDataMessage>, Status> {
    let invalid_ticket_error =
        || Status::permission_denied("the ticket is unknown, already used, or expired");
    let first_message = timeout(Duration::from_millis(TICKET_LIFETIME_MS), inbound.message()).await;
    let first_message = first_message
        .map_err(|_| Status::deadline_exceeded("timed out waiting for the ticket"))??;
    let Some(Payload::Ticket(presented_ticket)) = first_message.and_then(|data| data.payload)
    else {
        return Err(Status::invalid_argument("the ticket must be the first message"));
    };
    let now_ms = coordinator.env.monotonic_ms();
    let pending_request = coordinator
        .tickets
        .redeem(&presented_ticket, node, now_ms)
        .ok_or_else(invalid_ticket_error)?;
    let cancelled = CancellationToken::new();
    let response = AgentResponseStream { inbound, _cancel_on_drop: cancelled.clone().drop_guard() };
    // This fails if the requester has stopped waiting.
    pending_request
        .response_tx
        .send(response)
        .map_err(|_| Status::cancelled("the request was cancelled"))?;
    let request_message = CoordinatorDataMessage { payload: Some(pending_request.request) };
    let stop = coordinator.stop.clone();
    let cancelled_or_stopped = async move {
        tokio::select! {
            () = cancelled.cancelled() => (),
            () = stop.cancelled() => (),
        }
    };
    // When this stream ends, the agent treats the request as cancelled.
    let follow_up = pending_request.follow_up.take_until(Box::pin(cancelled_or_stopped));
    Ok(Box::pin(stream::iter([Ok(request_message)]).chain(follow_up)))
}

impl AgentResponseStream {
    /// The next message of the response; `None` at its end.
    ///
    /// # Errors
    /// If the stream broke.
    pub(crate) async fn next(&mut self) -> Result<Option<Payload>, Status> {
        loop {
            match self.inbound.message().await? {
                Some(AgentDataMessage { payload: Some(Payload::End(_)) }) => return Ok(None),
                // The stream also ends if the agent dies, but then without an `End` message.
                None => {
                    return Err(Status::unavailable(
                        "the agent closed the stream before the response was complete",
                    ));
                }
                Some(AgentDataMessage { payload: Some(payload) }) => return Ok(Some(payload)),
                // Ignore a message kind of a newer version.
                Some(AgentDataMessage { payload: None }) => {}
            }
        }
    }
}
