//! Authorizes calls from other agents. A gang link is accepted only from a child of this node in
//! the gang's tree. A code bundle is served to any node that knows its secret name.

use thiserror::Error;
use yard_agent_shim::gang_tree::parent;
use yard_agent_shim::launch::Assignment;
use yard_common::id::NodeId;
use yard_runtime::identity::{Peer, Principal};

/// Why a caller is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum Refused {
    /// The certificate has expired since the connection was opened.
    #[error("the certificate has expired")]
    Expired,
    /// The caller is not an agent; it may be a coordinator or a user.
    #[error("{0} is not a node")]
    NotANode(Principal),
    /// The caller is not the gang's node with the node rank that it claims.
    #[error("{caller} is not at position {node_rank} of this gang")]
    WrongNode { caller: Principal, node_rank: u32 },
    /// The caller has a different parent in the gang's tree.
    #[error("node rank {node_rank} of the gang is not a child of node rank {own}")]
    NotAChild { node_rank: u32, own: u32 },
}

/// Returns the id of the calling node. That suffices to read a code bundle whose name the caller
/// knows: the serving node keeps the names secret, and coordinators reveal one only to the nodes
/// that they direct to it.
pub(super) fn authenticate_node(caller: &Peer, now_wall_ms: u64) -> Result<NodeId, Refused> {
    match caller.principal {
        _ if !caller.is_current(now_wall_ms) => Err(Refused::Expired),
        Principal::Node(node) => Ok(node),
        principal => Err(Refused::NotANode(principal)),
    }
}

/// Checks that the caller is the gang's node at `node_rank`, and that this node is its parent in
/// the gang's tree.
pub(super) fn admit(
    caller: &Peer,
    now_wall_ms: u64,
    node_rank: u32,
    assignment: &Assignment,
) -> Result<(), Refused> {
    let caller_id = authenticate_node(caller, now_wall_ms)?;
    let claimed_node = assignment.nodes.get(node_rank as usize);
    if claimed_node.is_none_or(|claimed_node| claimed_node.node != Some(caller_id)) {
        return Err(Refused::WrongNode { caller: caller.principal, node_rank });
    }
    let own_node_rank = assignment.node_rank;
    if parent(node_rank) == Some(own_node_rank) {
        Ok(())
    } else {
        Err(Refused::NotAChild { node_rank, own: own_node_rank })
    }
}
