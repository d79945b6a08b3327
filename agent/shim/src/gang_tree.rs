//! The shape of the tree in which the shims of a gang are connected.

/// Children of a node.
pub(crate) const FAN_OUT: u32 = 32;

/// The node that another one reaches the first by; none: it is the first.
pub fn parent(node: u32) -> Option<u32> {
    Some(node.checked_sub(1)? / FAN_OUT)
}
