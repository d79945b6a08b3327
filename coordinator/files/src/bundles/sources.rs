//! Chooses the node from which another node downloads a tree: a job's code, or an input. The first
//! node that needs the tree has no such *peer*, and reads from the bucket or a coordinator.
//!
//! **Invariants.**
//! - A node reads only from a node that requested the tree earlier. So nodes never wait for each
//!   other in a cycle.
//! - A node reads only from nodes of its own pool, since a firewall may separate pools.
//! - All state is in memory. A node that has lost the tree costs its reader one failed call.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use yard_common::id::{NodeId, PoolId};
use yard_proto::internal::ContentSource;

/// How many trees are remembered.
const TREES_MAX: usize = 1_024;
/// From this size, a tree passes along a chain of nodes, in which each link carries it once. For a
/// smaller one the number of hops matters more, so each node serves two others.
const CHAINED_BYTES_MIN: u64 = 256 << 20;

/// The hash of a tree's manifest, its scope, the path that is needed, and the pool that needs it.
type TreeKey = (Bytes, String, String, PoolId);

/// A node that needs a peer.
#[derive(Clone, Debug)]
pub struct RequestingNode {
    /// The node.
    pub node: NodeId,
    /// Where other nodes can read from this one; `None` if it does not listen.
    pub address: Option<ContentSource>,
    /// Its previous peer, if that has failed.
    pub failed_peer: Option<NodeId>,
}

/// The nodes that have requested each recent tree. Clones share the state.
#[derive(Clone, Default)]
pub struct DownloadSources(Arc<Mutex<RecentTrees>>);

/// The most recently requested tree is first. Its readers are in the order of their first requests.
type RecentTrees = VecDeque<(TreeKey, Vec<Reader>)>;

struct Reader {
    node: NodeId,
    /// `None` if no node is to read from this one.
    address: Option<ContentSource>,
    peer: Option<NodeId>,
}

impl DownloadSources {
    /// Registers a node as a source of a tree, and chooses its peer.
    pub fn choose(
        &self,
        key: TreeKey,
        size_bytes: u64,
        requester: RequestingNode,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Option<ContentSource> {
        let mut trees = self.0.lock();
        let known = trees.iter().position(|(other, _)| *other == key);
        let (key, mut readers) = known.and_then(|it| trees.remove(it)).unwrap_or((key, Vec::new()));
        readers.retain(|reader| is_up(reader.node));
        let children_max = if size_bytes >= CHAINED_BYTES_MIN { 1 } else { 2 };
        let peer = choose_peer(&mut readers, requester, children_max);
        trees.push_front((key, readers));
        trees.truncate(TREES_MAX);
        peer
    }
}

fn choose_peer(
    readers: &mut Vec<Reader>,
    RequestingNode { node, address, failed_peer }: RequestingNode,
    children_max: usize,
) -> Option<ContentSource> {
    let position = readers.iter().position(|reader| reader.node == node).unwrap_or(readers.len());
    readers.retain(|reader| reader.node != node);
    let mut child_counts = BTreeMap::<Option<NodeId>, usize>::new();
    for reader in readers.iter_mut() {
        *child_counts.entry(reader.peer).or_default() += 1;
        if failed_peer == Some(reader.node) {
            reader.address = None;
        }
    }
    let mut usable = readers[..position].iter().filter(|reader| reader.address.is_some());
    let has_capacity = |reader: &&Reader| {
        child_counts.get(&Some(reader.node)).is_none_or(|count| *count < children_max)
    };
    let peer = usable.clone().find(has_capacity).or_else(|| usable.next_back());
    let (peer, peer_address) = (peer.map(|it| it.node), peer.and_then(|it| it.address.clone()));
    readers.insert(position, Reader { node, address, peer });
    peer_address
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOWN_NODE: u32 = 50;
    const NODE_WITHOUT_PORT: u32 = 60;

    /// Returns the id of the node's peer. Nodes 0 to 99 are in pool 0, the next 100 in pool 1.
    fn choose(sources: &DownloadSources, size: u64, node: u32, failed: Option<u32>) -> Option<u32> {
        let address = ContentSource { node_id: node, port: 1, ..ContentSource::default() };
        let requester = RequestingNode {
            node: NodeId(node),
            address: (node != NODE_WITHOUT_PORT).then_some(address),
            failed_peer: failed.map(NodeId),
        };
        let key = (Bytes::new(), String::new(), String::new(), PoolId(node / 100));
        sources.choose(key, size, requester, |id| id.0 != DOWN_NODE).map(|peer| peer.node_id)
    }

    #[test]
    fn a_small_tree_fans_out_within_each_pool() {
        let sources = DownloadSources::default();
        let peers = [0, 1, 2, 3, 4, 5, 100, 101].map(|node| choose(&sources, 1, node, None));
        assert_eq!(peers, [None, Some(0), Some(0), Some(1), Some(1), Some(2), None, Some(100)]);
    }

    #[test]
    fn a_chain_closes_over_a_failed_node_and_never_forms_a_cycle() {
        let sources = DownloadSources::default();
        let choose = |node, failed| choose(&sources, CHAINED_BYTES_MIN, node, failed);
        assert_eq!([0, 1, 2, 3].map(|node| choose(node, None)), [None, Some(0), Some(1), Some(2)]);
        assert_eq!(choose(2, Some(1)), Some(0));
        assert_eq!(choose(0, None), None);
        assert_eq!(choose(2, Some(0)), None, "node 3 has capacity, but reads from node 2");
        assert_eq!(choose(4, None), Some(3));
    }

    #[test]
    fn nodes_that_are_down_or_do_not_listen_are_no_peers() {
        let sources = DownloadSources::default();
        let peers = [DOWN_NODE, NODE_WITHOUT_PORT, 1, 2].map(|it| choose(&sources, 1, it, None));
        assert_eq!(peers, [None, None, None, Some(1)]);
    }
}
