//! Which link of a gang a call is for, as the metadata of the call say it.

use tonic::metadata::MetadataMap;
use yard_common::id::{AllocationId, NodeId};
use yard_core::agent::AssignmentId;

/// In the order of the fields of [`LinkCall`].
const NAMES: [&str; 4] = ["yard-allocation", "yard-group", "yard-node", "yard-node-rank"];

/// One node of a gang calls another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkCall {
    /// The assignment that is called.
    pub id: AssignmentId,
    /// The node that has it.
    pub node: NodeId,
    /// The position of the caller in the gang.
    pub node_rank: u32,
}

impl LinkCall {
    /// Puts it into the metadata of a call.
    pub fn write(&self, metadata: &mut MetadataMap) {
        let AssignmentId { allocation, group } = self.id;
        let values = [allocation.0, group.into(), self.node.0.into(), self.node_rank.into()];
        for (name, value) in NAMES.into_iter().zip(values) {
            metadata.insert(name, value.into());
        }
    }

    /// That of a call; none: its metadata name no link.
    #[must_use]
    pub fn read(metadata: &MetadataMap) -> Option<LinkCall> {
        let number = |name: &'static str| metadata.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let [allocation, group, node, node_rank] = NAMES.map(number);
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
