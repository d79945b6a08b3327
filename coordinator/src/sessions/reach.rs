//! The way between two agents of a gang that do not reach each other: a member carries what their
//! shims say.
//!
//! **Invariant:** both nodes have the shares of one allocation that the call names, by the state.
//! So the agent that is asked believes the member who calls.

use super::relay::RelayError;
use super::{Answers, AskError, ask_on};
use crate::member::Member;
use futures_util::{StreamExt, stream};
use thiserror::Error;
use tonic::{Status, Streaming};
use yard_common::id::NodeId;
use yard_convert::LinkCall;
use yard_core::state::State;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{DataErrorKind, GangWant, MemberData, RelayPiece, member_data};

/// Why two agents are not connected.
#[derive(Debug, Error)]
pub(crate) enum ReachError {
    /// They have nothing to say to each other.
    #[error("these nodes are not in the same gang, or its attempt has finished")]
    NoGang,
    /// The bound is reached.
    #[error(transparent)]
    Relay(#[from] RelayError),
    /// The other agent is not reached from here either.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// It has no such shim, or not yet.
    #[error("the other node: {0}")]
    NoShim(String),
    /// It does not take the link.
    #[error("the other node: {0}")]
    Refused(String),
}

/// Whether a node has the share that a call comes from, and the node that it calls another one.
fn is_of_gang(state: &State, node: NodeId, call: &LinkCall) -> bool {
    state.allocations.get(call.id.allocation).is_some_and(|allocation| {
        let caller = allocation.shares.get(call.node_rank as usize);
        let called = allocation.share_of(call.node, call.id.group);
        caller.is_some_and(|share| share.node == node) && called.is_some()
    })
}

/// Connects the shim of a node with that of another one, until either ends.
pub(crate) async fn reach(
    member: &Member,
    node: NodeId,
    call: &LinkCall,
    inbound: Streaming<RelayPiece>,
) -> Result<Answers<RelayPiece>, ReachError> {
    if !is_of_gang(&member.raft.state().1, node, call) {
        return Err(ReachError::NoGang);
    }
    let permit = member.relays.enter(node).ok_or(RelayError::TooMany)?;
    let want = GangWant {
        allocation_id: call.id.allocation.0,
        group: call.id.group.into(),
        node_rank: call.node_rank,
    };
    let said = |piece: RelayPiece| member_data::What::GangPiece(piece.data);
    let more = inbound.map(move |piece| piece.map(|piece| MemberData { what: Some(said(piece)) }));
    let question = member_data::What::Gang(want);
    let mut answer = ask_on(member, call.node, None, question, Box::pin(more)).await?;
    // The first piece is empty, and says that the shim is there.
    match answer.next().await {
        Ok(Some(What::GangPiece(_))) => {}
        Ok(Some(What::Error(error))) => {
            let is_missing = error.kind() == DataErrorKind::NotFound;
            let why = if is_missing { ReachError::NoShim } else { ReachError::Refused };
            return Err(why(error.message));
        }
        Ok(_) => {
            return Err(ReachError::Refused(
                "its agent does not support gang links; upgrade it".into(),
            ));
        }
        Err(status) => return Err(ReachError::Refused(status.message().into())),
    }
    Ok(Box::pin(stream::unfold((answer, permit), |(mut answer, permit)| async {
        match answer.next().await {
            Ok(Some(What::GangPiece(data))) => {
                Some((Ok::<_, Status>(RelayPiece { data }), (answer, permit)))
            }
            // It has ended, however: whoever called tries again.
            Ok(_) | Err(_) => None,
        }
    })))
}
