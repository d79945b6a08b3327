//! Authorizes calls from other agents. An assignment's shim accepts only its children in the same
//! gang. Content is served to any node that knows its name.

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
    /// The caller is not an agent, but a coordinator or a user, for example.
    #[error("{0} is not a node")]
    NotANode(Principal),
    /// The caller is not the node at the position that it claims.
    #[error("{caller} is not at position {node_rank} of this gang")]
    WrongNode { caller: Principal, node_rank: u32 },
    /// The caller has a different parent in the gang's tree.
    #[error("node rank {node_rank} of the gang is not a child of node rank {own}")]
    NotAChild { node_rank: u32, own: u32 },
}

/// Returns the id of the calling node. A node may read any content whose name it knows: the serving
/// node keeps names secret, and coordinators reveal them only to the nodes that they direct to it.
pub(super) fn authenticate_node(caller: &Peer, now_wall_ms: u64) -> Result<NodeId, Refused> {
    match caller.principal {
        _ if !caller.is_current(now_wall_ms) => Err(Refused::Expired),
        Principal::Node(node) => Ok(node),
        principal => Err(Refused::NotANode(principal)),
    }
}

/// Checks that the caller is the gang's node at `node_rank`, and a child of this assignment.
pub(super) fn admit(
    caller: &Peer,
    now_wall_ms: u64,
    node_rank: u32,
    assignment: &Assignment,
) -> Result<(), Refused> {
    let node = authenticate_node(caller, now_wall_ms)?;
    let child = assignment.nodes.get(node_rank as usize);
    if child.is_none_or(|child| child.node != Some(node)) {
        return Err(Refused::WrongNode { caller: caller.principal, node_rank });
    }
    let own = assignment.node_rank;
    if parent(node_rank) == Some(own) { Ok(()) } else { Err(Refused::NotAChild { node_rank, own }) }
}
