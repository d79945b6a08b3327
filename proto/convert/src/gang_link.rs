//! The gRPC metadata of a gang link: a connection between the shims of two nodes of a gang.

use tonic::metadata::MetadataMap;
use yard_common::id::{AllocationId, NodeId};
use yard_core::agent::AssignmentId;

/// The metadata keys, in this order: the two parts of the target assignment's id (its allocation
/// and its group index), the target node, and the caller's node rank.
const METADATA_KEYS: [&str; 4] = ["yard-allocation", "yard-group", "yard-node", "yard-node-rank"];

/// Identifies both ends of a gang link, in the call that opens it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GangLinkEnds {
    /// The assignment at the receiving end of the link.
    pub target_assignment: AssignmentId,
    /// The node of that assignment.
    pub target_node: NodeId,
    /// The caller's node rank: the index of its node in the gang.
    pub caller_node_rank: u32,
}

impl GangLinkEnds {
    /// Writes the fields to the metadata of a call.
    pub fn write_metadata(&self, metadata: &mut MetadataMap) {
        let AssignmentId { allocation, group_index } = self.target_assignment;
        let values = [
            allocation.0,
            group_index.into(),
            self.target_node.0.into(),
            self.caller_node_rank.into(),
        ];
        for (key, value) in METADATA_KEYS.into_iter().zip(values) {
            metadata.insert(key, value.into());
        }
    }

    /// Reads the fields from the metadata of a call. Returns `None` if one is missing or invalid.
    #[must_use]
    pub fn from_metadata(metadata: &MetadataMap) -> Option<GangLinkEnds> {
        let parse_number =
            |key: &'static str| metadata.get(key)?.to_str().ok()?.parse::<u64>().ok();
        let [allocation, group_index, node, node_rank] = METADATA_KEYS.map(parse_number);
        let allocation = AllocationId(allocation?);
        let group_index = u8::try_from(group_index?).ok()?;
        Some(GangLinkEnds {
            target_assignment: AssignmentId { allocation, group_index },
            target_node: NodeId(u32::try_from(node?).ok()?),
            caller_node_rank: u32::try_from(node_rank?).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_round_trips_and_an_out_of_range_group_is_rejected() {
        let id = AssignmentId { allocation: AllocationId(u64::MAX), group_index: 3 };
        let link_ends =
            GangLinkEnds { target_assignment: id, target_node: NodeId(7), caller_node_rank: 9_999 };
        let mut metadata = MetadataMap::new();
        link_ends.write_metadata(&mut metadata);
        assert_eq!(GangLinkEnds::from_metadata(&metadata), Some(link_ends));
        metadata.insert("yard-group", 256u64.into());
        assert_eq!(GangLinkEnds::from_metadata(&metadata), None);
    }
}
