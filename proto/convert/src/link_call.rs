//! The gRPC metadata of a gang link: a connection between the shims of two nodes of a gang.

use tonic::metadata::MetadataMap;
use yard_common::id::{AllocationId, NodeId};
use yard_core::agent::AssignmentId;

/// The metadata keys, in the order of the fields of [`LinkCall`].
const NAMES: [&str; 4] = ["yard-allocation", "yard-group", "yard-node", "yard-node-rank"];

/// Identifies both ends of a gang link, in the call that opens it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkCall {
    /// The target assignment.
    pub id: AssignmentId,
    /// The node of the target assignment.
    pub node: NodeId,
    /// The position of the caller in the gang.
    pub node_rank: u32,
}

impl LinkCall {
    /// Writes the fields to the metadata of a call.
    pub fn write(&self, metadata: &mut MetadataMap) {
        let AssignmentId { allocation, group } = self.id;
        let values = [allocation.0, group.into(), self.node.0.into(), self.node_rank.into()];
        for (key, value) in NAMES.into_iter().zip(values) {
            metadata.insert(key, value.into());
        }
    }

    /// Reads the fields from the metadata of a call. Returns `None` if one is missing or invalid.
    #[must_use]
    pub fn read(metadata: &MetadataMap) -> Option<LinkCall> {
        let parse_number =
            |key: &'static str| metadata.get(key)?.to_str().ok()?.parse::<u64>().ok();
        let [allocation, group, node, node_rank] = NAMES.map(parse_number);
        let allocation = AllocationId(allocation?);
        let group = u8::try_from(group?).ok()?;
        Some(LinkCall {
            id: AssignmentId { allocation, group },
            node: NodeId(u32::try_from(node?).ok()?),
            node_rank: u32::try_from(node_rank?).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_read_as_it_was_written() {
        let id = AssignmentId { allocation: AllocationId(u64::MAX), group: 3 };
        let call = LinkCall { id, node: NodeId(7), node_rank: 9_999 };
        let mut metadata = MetadataMap::new();
        call.write(&mut metadata);
        assert_eq!(LinkCall::read(&metadata), Some(call));
        metadata.insert("yard-group", 256u64.into());
        assert_eq!(LinkCall::read(&metadata), None);
    }
}
