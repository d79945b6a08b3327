//! Who is let in: to the shim of an assignment the nodes that are its children in the same gang,
//! and to contents every node that can name them.

use thiserror::Error;
use yard_agent_shim::gang_tree::parent;
use yard_agent_shim::launch::Assignment;
use yard_common::id::NodeId;
use yard_runtime::identity::{Peer, Principal};

/// Why somebody is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum Refused {
    /// It has run out since the connection was opened.
    #[error("the certificate has expired")]
    Expired,
    /// Members and users have nothing to say here.
    #[error("{0} is not a node")]
    NoNode(Principal),
    /// It runs something else, or nothing.
    #[error("{caller} is not at position {node_rank} of this gang")]
    OtherNode { caller: Principal, node_rank: u32 },
    /// It has another parent.
    #[error("node rank {node_rank} of the gang is not a child of node rank {own}")]
    NoChild { node_rank: u32, own: u32 },
}

/// The node that calls. It may read what it can name: a name is a secret of the node that gives the
/// content, and members tell it to those that they send there.
pub(super) fn node_of(caller: &Peer, now_wall_ms: u64) -> Result<NodeId, Refused> {
    match caller.principal {
        _ if !caller.is_current(now_wall_ms) => Err(Refused::Expired),
        Principal::Node(node) => Ok(node),
        stranger => Err(Refused::NoNode(stranger)),
    }
}

/// Whether the peer may link the node at a position of a gang to this assignment.
pub(super) fn admit(
    caller: &Peer,
    now_wall_ms: u64,
    node_rank: u32,
    assignment: &Assignment,
) -> Result<(), Refused> {
    let node = node_of(caller, now_wall_ms)?;
    let child = assignment.nodes.get(node_rank as usize);
    if child.is_none_or(|child| child.node != Some(node)) {
        return Err(Refused::OtherNode { caller: caller.principal, node_rank });
    }
    let own = assignment.node_rank;
    match parent(node_rank) == Some(own) {
        true => Ok(()),
        false => Err(Refused::NoChild { node_rank, own }),
    }
}
