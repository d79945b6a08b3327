//! Relays the connection (*link*) between two shims of a gang whose agents cannot reach each other
//! directly.
//!
//! **Invariant.** A link is relayed only if, according to the state, both nodes have assignments in
//! the allocation that the request names. So the target node's agent can trust the coordinator's
//! request.

use super::relay::RelayError;
use super::{AgentRequestError, ResponseStream, call_agent_streaming};
use crate::member::LocalCoordinator;
use futures_util::{StreamExt, stream};
use thiserror::Error;
use tonic::{Status, Streaming};
use yard_common::id::NodeId;
use yard_convert::GangLinkEnds;
use yard_core::state::State;
use yard_proto::internal::agent_data_message::Payload;
use yard_proto::internal::{
    CoordinatorDataMessage, DataErrorKind, GangLinkRequest, TunnelChunk, coordinator_data_message,
};

/// Why a link between two shims cannot be relayed.
#[derive(Debug, Error)]
pub(crate) enum GangRelayError {
    /// The two nodes do not share the allocation.
    #[error("these nodes are not in the same gang, or its attempt has finished")]
    NotInGang,
    /// The limit on relayed connections is reached.
    #[error(transparent)]
    Relay(#[from] RelayError),
    /// This coordinator cannot reach the other agent either.
    #[error(transparent)]
    Agent(#[from] AgentRequestError),
    /// The other node does not run the assignment's shim, or has not started it yet.
    #[error("the other node: {0}")]
    NoShim(String),
    /// The other agent refused the link, or its stream failed.
    #[error("the other node: {0}")]
    Refused(String),
}

/// Whether `caller_node` runs the assignment that requests the link, and the target node runs one
/// of the same allocation.
pub(crate) fn is_within_gang(state: &State, caller_node: NodeId, ends: &GangLinkEnds) -> bool {
    state.allocations.get(ends.target_assignment.allocation).is_some_and(|allocation| {
        let caller_assignment = allocation.assignments.get(ends.caller_node_rank as usize);
        let target_assignment_index =
            allocation.assignment_index(ends.target_node, ends.target_assignment.group_index);
        caller_assignment.is_some_and(|assignment| assignment.node == caller_node)
            && target_assignment_index.is_some()
    })
}

/// Connects a shim on `caller_node` with a shim on the target node, until either side closes.
pub(crate) async fn relay_gang_link(
    coordinator: &LocalCoordinator,
    caller_node: NodeId,
    ends: &GangLinkEnds,
    inbound: Streaming<TunnelChunk>,
) -> Result<ResponseStream<TunnelChunk>, GangRelayError> {
    let is_allowed = {
        let (_, state) = coordinator.raft.state();
        is_within_gang(&state, caller_node, ends)
    };
    if !is_allowed {
        return Err(GangRelayError::NotInGang);
    }
    let permit = coordinator.relays.try_acquire(caller_node).ok_or(RelayError::TooMany)?;
    // `allocation_id` and `group_index` select the target's assignment, and `node_rank` identifies
    // the caller to it.
    let gang_request = GangLinkRequest {
        allocation_id: ends.target_assignment.allocation.0,
        group_index: ends.target_assignment.group_index.into(),
        node_rank: ends.caller_node_rank,
    };
    let to_payload = |chunk: TunnelChunk| coordinator_data_message::Payload::GangPiece(chunk.data);
    let relayed_messages = inbound.map(move |chunk| {
        chunk.map(|chunk| CoordinatorDataMessage { payload: Some(to_payload(chunk)) })
    });
    let request = coordinator_data_message::Payload::Gang(gang_request);
    let requesting_user = None;
    let mut response = call_agent_streaming(
        coordinator,
        ends.target_node,
        requesting_user,
        request,
        Box::pin(relayed_messages),
    )
    .await?;
    // The first message has no data, and confirms that the target node runs the shim.
    match response.next().await {
        Ok(Some(Payload::GangPiece(_))) => {}
        Ok(Some(Payload::Error(error))) => {
            let is_missing = error.kind() == DataErrorKind::NotFound;
            let to_error =
                if is_missing { GangRelayError::NoShim } else { GangRelayError::Refused };
            return Err(to_error(error.message));
        }
        Ok(_) => {
            return Err(GangRelayError::Refused("its agent closed the link".into()));
        }
        Err(status) => return Err(GangRelayError::Refused(status.message().into())),
    }
    Ok(Box::pin(stream::unfold((response, permit), |(mut response, permit)| async {
        match response.next().await {
            Ok(Some(Payload::GangPiece(data))) => {
                Some((Ok::<_, Status>(TunnelChunk { data }), (response, permit)))
            }
            // The link has closed or failed. In both cases the calling agent reconnects.
            Ok(_) | Err(_) => None,
        }
    })))
}
