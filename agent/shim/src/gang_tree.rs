//! The shape of the tree in which the shims of a gang are connected.

/// The maximum number of children per node.
pub(crate) const FAN_OUT: u32 = 32;

/// The parent of a node rank in the tree; `None` for the root, node 0.
pub fn parent(node: u32) -> Option<u32> {
    Some(node.checked_sub(1)? / FAN_OUT)
}
