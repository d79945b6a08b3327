//! Chooses the source from which each node downloads when many nodes need the same content, such as
//! a job's code. The first few nodes read *directly* from this coordinator, and each takes one of
//! its *direct slots*. Each later node is *redirected* to a node that requested the content
//! earlier, and becomes that node's *child*. The nodes thus form a tree, and no network link
//! carries the content more than a few times, however many nodes there are. When a direct slot is
//! free again, the coordinator *takes over* a redirected download: it sends the rest of the content
//! itself.
//!
//! **Invariants.**
//! - A node reads only from a node that requested the content earlier, and is redirected at most
//!   once per download. So nodes never wait for each other in a cycle.
//! - A node reads only from nodes of its own pool, since a firewall may separate pools.
//! - Serving does not slow down ranks: a node is chosen as a source only during its own download,
//!   and briefly after it.
//! - All state is in memory, with one entry for each call that is open or ended recently.

use crate::env::Env;
use crate::limits::{CODE_DIRECT_READERS_MAX, CODE_READERS_PER_NODE_MAX};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use yard_common::id::{NodeId, PoolId};
use yard_proto::internal::ContentSource;
use yard_runtime::digest::Hash;

/// How long after its own download a node is still chosen as a source, in milliseconds. The period
/// is short, because the node's ranks start soon afterwards.
const SOURCE_GRACE_MS: u64 = 3_000;
/// How long after the end of a direct download this coordinator waits before it takes over a
/// redirected one, in milliseconds. Redirected downloads of normal speed finish within this time.
const TAKEOVER_DELAY_MS: u64 = 2_000;

/// A node that requests a download.
#[derive(Clone, Debug)]
pub struct RequestingNode {
    /// The node.
    pub node: NodeId,
    /// Its pool.
    pub pool: PoolId,
    /// The address at which other nodes can read from this one; `None` if it does not serve other
    /// nodes.
    pub peer_address: Option<ContentSource>,
    /// Whether this node can read from another node.
    pub can_read_from_peers: bool,
}

/// A node whose download is in progress or ended recently.
#[derive(Debug)]
struct Reader {
    node: NodeId,
    pool: PoolId,
    /// Identifies the gRPC call. If a node's old call ends after its next call has begun, the id
    /// keeps the new call from being marked as ended.
    call_id: u64,
    /// The address at which other nodes can read from this one; `None` if they must not.
    peer_address: Option<ContentSource>,
    /// The node that this one reads from; `None` if it reads from this coordinator.
    source_node: Option<NodeId>,
    /// The number of nodes that read from this one.
    child_count: usize,
    /// When the call ended, by the monotonic clock; `None` while it is open.
    ended_at_ms: Option<u64>,
}

/// The nodes that download the same content.
#[derive(Debug, Default)]
struct DownloadTree {
    /// In the order of their requests.
    readers: Vec<Reader>,
    /// The number of nodes that currently read from this coordinator.
    direct_reader_count: usize,
    /// When a direct download last ended, by the monotonic clock.
    direct_ended_at_ms: u64,
}

impl DownloadTree {
    /// Registers a download, and returns the node to read from; `None` means this coordinator.
    fn begin_call(
        &mut self,
        call_id: u64,
        requester: RequestingNode,
        now_ms: u64,
    ) -> Option<ContentSource> {
        self.remove_expired(now_ms);
        let RequestingNode { node, pool, mut peer_address, mut can_read_from_peers } = requester;
        let mut child_count = 0;
        if let Some(position) = self.readers.iter().position(|reader| reader.node == node) {
            self.end_reader_at(position, now_ms);
            let previous_reader = self.readers.remove(position);
            child_count = previous_reader.child_count;
            // A repeated request means that the previous source failed, so stop using that source.
            if let Some(failed_source) =
                previous_reader.source_node.and_then(|node| self.reader_mut(node))
            {
                failed_source.peer_address = None;
            }
            // A node that has failed as a source stays excluded.
            peer_address = peer_address.filter(|_| previous_reader.peer_address.is_some());
            // Serve the node directly: any other source might itself be reading from this node.
            can_read_from_peers = false;
        }
        let is_coordinator_busy = self.direct_reader_count >= CODE_DIRECT_READERS_MAX;
        let is_usable_source = |reader: &&mut Reader| {
            let can_serve = reader.peer_address.is_some() && reader.pool == pool;
            can_serve && reader.child_count < CODE_READERS_PER_NODE_MAX
        };
        let source = self
            .readers
            .iter_mut()
            .find(is_usable_source)
            .filter(|_| is_coordinator_busy && can_read_from_peers);
        let (source_node, source_address) = match source {
            Some(source) => {
                source.child_count += 1;
                (Some(source.node), source.peer_address.clone())
            }
            None => {
                self.direct_reader_count += 1;
                (None, None)
            }
        };
        self.readers.push(Reader {
            node,
            pool,
            call_id,
            peer_address,
            source_node,
            child_count,
            ended_at_ms: None,
        });
        source_address
    }

    /// Switches a redirected download to this coordinator, so that a slow source node does not keep
    /// other nodes waiting. Returns whether it did; [`DownloadGuard::try_take_over`] lists the
    /// conditions.
    fn try_take_over(&mut self, call_id: u64, now_ms: u64) -> bool {
        if self.direct_reader_count >= CODE_DIRECT_READERS_MAX
            || now_ms < self.direct_ended_at_ms + TAKEOVER_DELAY_MS
        {
            return false;
        }
        let oldest_redirected = self
            .readers
            .iter_mut()
            .find(|reader| reader.ended_at_ms.is_none() && reader.source_node.is_some());
        let Some(reader) = oldest_redirected.filter(|reader| reader.call_id == call_id) else {
            return false;
        };
        let source_node = reader.source_node.take();
        self.direct_reader_count += 1;
        if let Some(source) = source_node.and_then(|node| self.reader_mut(node)) {
            source.child_count = source.child_count.saturating_sub(1);
        }
        true
    }

    fn end_call(&mut self, call_id: u64, now_ms: u64) {
        if let Some(position) = self.readers.iter().position(|reader| reader.call_id == call_id) {
            self.end_reader_at(position, now_ms);
        }
    }

    fn end_reader_at(&mut self, position: usize, now_ms: u64) {
        let reader = &mut self.readers[position];
        if reader.ended_at_ms.is_some() {
            return;
        }
        reader.ended_at_ms = Some(now_ms);
        match reader.source_node {
            None => {
                self.direct_reader_count -= 1;
                self.direct_ended_at_ms = now_ms;
            }
            Some(source_node) => {
                if let Some(source) = self.reader_mut(source_node) {
                    source.child_count = source.child_count.saturating_sub(1);
                }
            }
        }
    }

    fn reader_mut(&mut self, node: NodeId) -> Option<&mut Reader> {
        self.readers.iter_mut().find(|reader| reader.node == node)
    }

    /// Drops the readers whose download ended at least `SOURCE_GRACE_MS` ago. Returns whether any
    /// readers remain.
    fn remove_expired(&mut self, now_ms: u64) -> bool {
        self.readers.retain(|reader| {
            reader.ended_at_ms.is_none_or(|ended_at_ms| now_ms < ended_at_ms + SOURCE_GRACE_MS)
        });
        !self.readers.is_empty()
    }
}

#[derive(Default)]
struct Downloads {
    last_call_id: u64,
    by_content: BTreeMap<Hash, DownloadTree>,
}

/// Tracks all downloads by content hash, and chooses their sources. Clones share the state.
#[derive(Clone, Default)]
pub struct DownloadSources(Arc<Mutex<Downloads>>);

/// A gRPC call in which a node downloads content. The call counts as ended when this is dropped.
pub struct DownloadGuard {
    sources: DownloadSources,
    env: Arc<dyn Env>,
    content_hash: Hash,
    call_id: u64,
    /// The node to read from; `None` if this coordinator sends the content.
    pub source: Option<ContentSource>,
}

impl DownloadSources {
    /// Registers that a node begins or resumes a download, and chooses its source.
    pub fn begin_download(
        &self,
        env: &Arc<dyn Env>,
        content_hash: Hash,
        requester: RequestingNode,
    ) -> DownloadGuard {
        let env = Arc::clone(env);
        let now_ms = env.monotonic_ms();
        let mut downloads = self.0.lock();
        downloads.by_content.retain(|_, tree| tree.remove_expired(now_ms));
        downloads.last_call_id += 1;
        let call_id = downloads.last_call_id;
        let source = downloads
            .by_content
            .entry(content_hash)
            .or_default()
            .begin_call(call_id, requester, now_ms);
        DownloadGuard { sources: self.clone(), env, content_hash, call_id, source }
    }
}

impl DownloadGuard {
    /// Switches this redirected download to this coordinator, and returns whether it did. That
    /// requires that this is the oldest redirected download that is still open, that a direct slot
    /// is free, and that no direct download has ended in the last `TAKEOVER_DELAY_MS`.
    pub fn try_take_over(&self) -> bool {
        let mut downloads = self.sources.0.lock();
        let now_ms = self.env.monotonic_ms();
        let tree = downloads.by_content.get_mut(&self.content_hash);
        tree.is_some_and(|tree| tree.try_take_over(self.call_id, now_ms))
    }
}

impl Drop for DownloadGuard {
    fn drop(&mut self) {
        let now_ms = self.env.monotonic_ms();
        if let Some(tree) = self.sources.0.lock().by_content.get_mut(&self.content_hash) {
            tree.end_call(self.call_id, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Downloads of the same content. A call's id is its node's id. Nodes 0 to 99 are in pool 0,
    /// nodes 100 to 199 in pool 1, and so on.
    #[derive(Default)]
    struct Fixture {
        tree: DownloadTree,
    }

    /// How a node can take part in transfers between nodes.
    #[derive(Clone, Copy)]
    struct PeerAbility {
        can_serve: bool,
        can_read: bool,
    }

    const SERVES_AND_READS: PeerAbility = PeerAbility { can_serve: true, can_read: true };
    const SERVES_ONLY: PeerAbility = PeerAbility { can_serve: true, can_read: false };
    const READS_ONLY: PeerAbility = PeerAbility { can_serve: false, can_read: true };
    const NO_PEER_ACCESS: PeerAbility = PeerAbility { can_serve: false, can_read: false };

    impl Fixture {
        /// Returns the id of the node's source; `None` means the coordinator.
        fn request_source(&mut self, node: u32, ability: PeerAbility, now_ms: u64) -> Option<u32> {
            let address = ContentSource { node_id: node, port: 1, ..ContentSource::default() };
            let requester = RequestingNode {
                node: NodeId(node),
                pool: PoolId(node / 100),
                peer_address: ability.can_serve.then_some(address),
                can_read_from_peers: ability.can_read,
            };
            self.tree.begin_call(node.into(), requester, now_ms).map(|source| source.node_id)
        }

        /// Sends a request from each node in turn, and returns the source of each.
        fn request_sources(&mut self, nodes: std::ops::Range<u32>) -> Vec<Option<u32>> {
            nodes.map(|node| self.request_source(node, SERVES_AND_READS, 0)).collect()
        }
    }

    #[test]
    fn many_nodes_form_a_tree() {
        let mut fixture = Fixture::default();
        let sources = fixture.request_sources(0..64);
        assert_eq!(
            sources[..8],
            [None, None, Some(0), Some(0), Some(1), Some(1), Some(2), Some(2)]
        );
        let depth = |node: u32| {
            let parent = |node: &u32| sources[*node as usize];
            std::iter::successors(Some(node), parent).count()
        };
        assert_eq!((0..64).map(depth).max(), Some(6));
        let child_count = |node| sources.iter().filter(|source| **source == Some(node)).count();
        assert!((0..64).all(|node| child_count(node) <= CODE_READERS_PER_NODE_MAX));
    }

    #[test]
    fn node_is_a_source_during_its_download_and_the_grace_period() {
        let mut fixture = Fixture::default();
        fixture.request_sources(0..2);
        fixture.tree.end_call(0, 10);
        assert_eq!(
            fixture.request_source(2, SERVES_AND_READS, 10),
            None,
            "the coordinator has a free slot"
        );
        assert_eq!(fixture.request_source(3, SERVES_AND_READS, 9 + SOURCE_GRACE_MS), Some(0));
        assert_eq!(fixture.request_source(4, SERVES_AND_READS, 10 + SOURCE_GRACE_MS), Some(1));
        // Ending a call is harmless even if its source, node 0, has already expired.
        fixture.tree.end_call(3, 10 + SOURCE_GRACE_MS);
        assert!(fixture.tree.readers.iter().all(|reader| reader.node != NodeId(0)));
    }

    #[test]
    fn retrying_node_is_served_directly_and_its_failed_source_is_avoided() {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.request_sources(0..4), [None, None, Some(0), Some(0)]);
        assert_eq!(fixture.request_source(2, SERVES_ONLY, 5), None);
        // Node 2 now reads directly, in addition to nodes 0 and 1.
        assert_eq!(fixture.tree.direct_reader_count, 3);
        assert_eq!(
            fixture.request_sources(4..7),
            [Some(1), Some(1), Some(3)],
            "node 0 has capacity, but has failed"
        );
        assert_eq!(fixture.request_sources(7..9), [Some(3), Some(2)]);
    }

    #[test]
    fn node_is_never_redirected_to_its_own_child() {
        let mut fixture = Fixture::default();
        fixture.request_sources(0..6);
        fixture.tree.end_call(0, 5);
        assert_eq!(
            fixture.request_source(6, SERVES_AND_READS, 5),
            None,
            "node 6 takes the slot of node 0"
        );
        assert_eq!(
            fixture.request_source(0, SERVES_AND_READS, 5),
            None,
            "node 2 has capacity, but reads from node 0"
        );
    }

    #[test]
    fn pools_do_not_read_from_each_other() {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.request_sources(0..3), [None, None, Some(0)]);
        assert_eq!(fixture.request_sources(100..104), [None, Some(100), Some(100), Some(101)]);
        assert_eq!(fixture.request_sources(3..4), [Some(0)]);
    }

    #[test]
    fn nodes_without_a_peer_address_are_not_sources() {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.request_source(0, READS_ONLY, 0), None);
        assert_eq!(fixture.request_source(1, NO_PEER_ACCESS, 0), None);
        assert_eq!(fixture.request_source(2, SERVES_AND_READS, 0), None, "no node can serve yet");
        assert_eq!(fixture.request_source(3, SERVES_AND_READS, 0), Some(2));
        assert_eq!(
            fixture.request_source(4, SERVES_ONLY, 0),
            None,
            "node 4 cannot read from peers"
        );
        assert_eq!(fixture.request_sources(5..9), [Some(2), Some(3), Some(3), Some(4)]);
    }

    #[test]
    fn redirected_downloads_are_taken_over_oldest_first() {
        let mut fixture = Fixture::default();
        fixture.request_sources(0..5);
        assert!(!fixture.tree.try_take_over(2, TAKEOVER_DELAY_MS), "both direct slots are in use");
        fixture.tree.end_call(0, 7);
        assert!(
            !fixture.tree.try_take_over(2, 6 + TAKEOVER_DELAY_MS),
            "the delay has not passed yet"
        );
        let mut try_take_over =
            |call_id| fixture.tree.try_take_over(call_id, 7 + TAKEOVER_DELAY_MS);
        assert!(!try_take_over(3) && try_take_over(2) && !try_take_over(3));
        fixture.tree.end_call(2, 8);
        assert!(fixture.tree.try_take_over(3, 8 + TAKEOVER_DELAY_MS));
        for call_id in [3, 1, 4] {
            fixture.tree.end_call(call_id, 9);
        }
        assert_eq!(fixture.tree.direct_reader_count, 0);
        assert!(fixture.tree.readers.iter().all(|reader| reader.child_count == 0));
    }
}
