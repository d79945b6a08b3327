//! Requests to agents that have a single reply.

use super::{AgentRequestError, call_agent, call_agent_for_small_response};
use crate::member::LocalCoordinator;
use std::time::Duration;
use thiserror::Error;
use tokio::time::timeout;
use yard_common::id::NodeId;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{DataError, coordinator_data_message};

/// The maximum length of an agent's error message. Longer ones are truncated.
const AGENT_MESSAGE_CHARS_MAX: usize = 1_000;

/// Why a node did not answer a query.
#[derive(Debug, Error)]
pub(crate) enum QueryError {
    /// The request did not reach the agent.
    #[error(transparent)]
    Request(#[from] AgentRequestError),
    /// The data stream failed, with this message.
    #[error("{0}")]
    Stream(String),
    /// No reply arrived in time.
    #[error("the node does not answer")]
    Timeout,
    /// The reply is missing, or its type does not match the request.
    #[error("unexpected response from the agent")]
    UnexpectedReply,
}

/// Sends a node a request that has a single reply. Such a request is short, so it does not count
/// against any user's limit.
pub(crate) async fn query_node(
    coordinator: &LocalCoordinator,
    node: NodeId,
    request: coordinator_data_message::Payload,
    reply_timeout: Duration,
) -> Result<AgentPayload, QueryError> {
    let charged_user = None;
    let exchange = async {
        // Every wait for a job ends with a listing of its outputs.
        let mut replies = if matches!(request, coordinator_data_message::Payload::OutputSizes(_)) {
            call_agent_for_small_response(coordinator, node, charged_user, request).await?
        } else {
            call_agent(coordinator, node, charged_user, request).await?
        };
        match replies.next().await {
            Ok(reply) => reply.ok_or(QueryError::UnexpectedReply),
            Err(status) => Err(QueryError::Stream(status.message().into())),
        }
    };
    timeout(reply_timeout, exchange).await.map_err(|_| QueryError::Timeout)?
}

/// The message of an error that an agent has replied with, truncated if it is too long.
pub(crate) fn agent_error_message(error: &DataError) -> String {
    error.message.chars().take(AGENT_MESSAGE_CHARS_MAX).collect()
}
