//! Authorizes calls from other agents.
//!
//! The nodes of a gang form a tree, and are numbered by their *node rank*. Each node except the
//! root has a *gang link*, a connection to its parent. This node accepts a link only from one of
//! its children.
//!
//! Nodes also fetch code and inputs from each other. Each is served under an unguessable name, to
//! any node that knows that name.

use thiserror::Error;
use yard_agent_shim::gang_tree::parent_node_rank;
use yard_agent_shim::launch::AssignmentDetails;
use yard_common::id::NodeId;
use yard_runtime::identity::{CertificateInfo, Principal};

/// Why a caller is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum PeerAuthError {
    /// The certificate has expired since the connection was opened.
    #[error("the certificate has expired")]
    Expired,
    /// The caller is not an agent; it may be a coordinator or a user.
    #[error("{0} is not a node")]
    NotANode(Principal),
    /// The caller claims a node rank that belongs to another node, or to none.
    #[error("{caller} is not at position {node_rank} of this gang")]
    WrongNode { caller: Principal, node_rank: u32 },
    /// The caller has a different parent in the gang's tree.
    #[error("node rank {node_rank} of the gang is not a child of node rank {own_node_rank}")]
    NotAChild { node_rank: u32, own_node_rank: u32 },
}

/// Returns the id of the calling node. No further authorization is needed to read a tree whose
/// secret name the caller knows: coordinators reveal that name only to nodes that need the tree.
pub(super) fn authenticate_node(
    caller: &CertificateInfo,
    now_wall_ms: u64,
) -> Result<NodeId, PeerAuthError> {
    match caller.principal {
        _ if !caller.is_unexpired(now_wall_ms) => Err(PeerAuthError::Expired),
        Principal::Node(node) => Ok(node),
        principal => Err(PeerAuthError::NotANode(principal)),
    }
}

/// Checks that the caller is the gang's node at `node_rank`, and that this node is its parent in
/// the gang's tree.
pub(super) fn authorize_link(
    caller: &CertificateInfo,
    now_wall_ms: u64,
    node_rank: u32,
    assignment: &AssignmentDetails,
) -> Result<(), PeerAuthError> {
    let caller_id = authenticate_node(caller, now_wall_ms)?;
    let claimed_node = assignment.nodes.get(node_rank as usize);
    if claimed_node.is_none_or(|claimed_node| claimed_node.node_id != Some(caller_id)) {
        return Err(PeerAuthError::WrongNode { caller: caller.principal, node_rank });
    }
    let own_node_rank = assignment.node_rank;
    if parent_node_rank(node_rank) == Some(own_node_rank) {
        Ok(())
    } else {
        Err(PeerAuthError::NotAChild { node_rank, own_node_rank })
    }
}
