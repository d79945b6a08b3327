//! The topology of the tree in which the shims of a gang are connected. A node is identified by its
//! *node rank*: its index among the nodes of the gang.

/// The maximum number of children per node.
pub(crate) const FAN_OUT: u32 = 32;

/// The node rank of a node's parent in the tree; `None` for the root, node 0.
pub fn parent_node_rank(node_rank: u32) -> Option<u32> {
    Some(node_rank.checked_sub(1)? / FAN_OUT)
}
