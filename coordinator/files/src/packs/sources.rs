//! Chooses the source from which each node downloads when many nodes need the same content, such as
//! a job's code. The first few read from this coordinator, and each later one reads from a node
//! that requested the content earlier. The nodes thus form a tree, and no link carries the content
//! more than a few times, however many nodes there are.
//!
//! **Invariants.**
//! - A node reads only from a node that requested the content earlier, and is redirected at most
//!   once per download. So no node ever waits for itself.
//! - A node reads only from nodes of its own pool, since a firewall may separate pools.
//! - Serving does not slow down ranks: a node is chosen as a source only during its own download,
//!   and briefly after it.
//! - All state is in memory, with one entry for each call that is open or ended recently.

use crate::env::Env;
use crate::limits::{CODE_FIRST_READERS_MAX, CODE_NODE_READERS_MAX};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use yard_common::id::{NodeId, PoolId};
use yard_proto::internal::TreeSource;
use yard_runtime::digest::Hash;

/// How long after its own download a node is still chosen as a source, in milliseconds. Its ranks
/// start after that.
const FRESH_MS: u64 = 3_000;
/// How long this coordinator waits after a direct download ends before it takes over a redirected
/// one, in milliseconds. Downloads of normal speed have finished by then.
const IDLE_MS: u64 = 2_000;

/// A node that requests a content.
#[derive(Clone, Debug)]
pub struct Asker {
    /// The node.
    pub node: NodeId,
    /// Its pool.
    pub pool: PoolId,
    /// The address at which other nodes can read from this one; `None` if it serves none.
    pub at: Option<TreeSource>,
    /// Whether this node can read from another node.
    pub from_nodes: bool,
}

/// A node whose download is in progress or ended recently.
#[derive(Debug)]
struct Reader {
    node: NodeId,
    pool: PoolId,
    /// Identifies the gRPC call, so that the late end of an old call does not end the node's next.
    call: u64,
    /// The address at which other nodes can read from this one; `None` if they must not.
    at: Option<TreeSource>,
    /// The node that this one reads from; `None` if it reads from this coordinator.
    from: Option<NodeId>,
    /// The number of nodes that read from this one.
    readers: usize,
    /// When the call ended, by the boot clock; `None` while it is open.
    ended_ms: Option<u64>,
}

/// The nodes that download one content.
#[derive(Debug, Default)]
struct Readers {
    /// In the order of their requests.
    all: Vec<Reader>,
    /// The number of nodes that currently read from this coordinator.
    first: usize,
    /// When a direct download last ended, by the boot clock.
    free_ms: u64,
}

impl Readers {
    /// Registers a download, and returns the node to read from; `None` means this coordinator.
    fn enter(&mut self, call_id: u64, requester: Asker, now_ms: u64) -> Option<TreeSource> {
        self.forget(now_ms);
        let Asker { node, pool, at: mut peer_address, from_nodes: mut can_read_from_peers } =
            requester;
        let mut child_count = 0;
        if let Some(position) = self.all.iter().position(|reader| reader.node == node) {
            self.end(position, now_ms);
            let previous = self.all.remove(position);
            child_count = previous.readers;
            // A repeated request means that the previous source failed, so stop using that source.
            if let Some(failed_source) = previous.from.and_then(|node| self.find(node)) {
                failed_source.at = None;
            }
            peer_address = peer_address.filter(|_| previous.at.is_some());
            // Serve the node directly: any other source might itself be reading from this node.
            can_read_from_peers = false;
        }
        let is_coordinator_busy = self.first >= CODE_FIRST_READERS_MAX;
        let is_usable_source = |reader: &&mut Reader| {
            let can_serve = reader.at.is_some() && reader.pool == pool;
            can_serve && reader.readers < CODE_NODE_READERS_MAX
        };
        let source = self
            .all
            .iter_mut()
            .find(is_usable_source)
            .filter(|_| is_coordinator_busy && can_read_from_peers);
        let (source_node, source) = match source {
            Some(source) => {
                source.readers += 1;
                (Some(source.node), source.at.clone())
            }
            None => {
                self.first += 1;
                (None, None)
            }
        };
        self.all.push(Reader {
            node,
            pool,
            call: call_id,
            at: peer_address,
            from: source_node,
            readers: child_count,
            ended_ms: None,
        });
        source
    }

    /// Switches a redirected download to this coordinator if possible, and returns whether it did.
    /// The coordinator must have had a free slot for [`TAKEOVER_DELAY_MS`], and the call must be
    /// the oldest redirected one that is still open. Thus a slow node does not keep other nodes
    /// waiting.
    fn take_over(&mut self, call_id: u64, now_ms: u64) -> bool {
        if self.first >= CODE_FIRST_READERS_MAX || now_ms < self.free_ms + IDLE_MS {
            return false;
        }
        let oldest_redirected =
            self.all.iter_mut().find(|reader| reader.ended_ms.is_none() && reader.from.is_some());
        let Some(reader) = oldest_redirected.filter(|reader| reader.call == call_id) else {
            return false;
        };
        let source_node = reader.from.take();
        self.first += 1;
        if let Some(source) = source_node.and_then(|node| self.find(node)) {
            source.readers = source.readers.saturating_sub(1);
        }
        true
    }

    fn leave(&mut self, call_id: u64, now_ms: u64) {
        if let Some(position) = self.all.iter().position(|reader| reader.call == call_id) {
            self.end(position, now_ms);
        }
    }

    fn end(&mut self, position: usize, now_ms: u64) {
        let reader = &mut self.all[position];
        if reader.ended_ms.is_some() {
            return;
        }
        reader.ended_ms = Some(now_ms);
        match reader.from {
            None => {
                self.first -= 1;
                self.free_ms = now_ms;
            }
            Some(source_node) => {
                if let Some(source) = self.find(source_node) {
                    source.readers = source.readers.saturating_sub(1);
                }
            }
        }
    }

    fn find(&mut self, node: NodeId) -> Option<&mut Reader> {
        self.all.iter_mut().find(|reader| reader.node == node)
    }

    /// Drops the readers whose grace period is over. Returns whether any readers remain.
    fn forget(&mut self, now_ms: u64) -> bool {
        self.all.retain(|reader| {
            reader.ended_ms.is_none_or(|ended_at_ms| now_ms < ended_at_ms + FRESH_MS)
        });
        !self.all.is_empty()
    }
}

#[derive(Default)]
struct Contents {
    calls: u64,
    readers: BTreeMap<Hash, Readers>,
}

/// Tracks the downloads of all contents, and chooses their sources. Clones share the state.
#[derive(Clone, Default)]
pub struct Sources(Arc<Mutex<Contents>>);

/// A gRPC call in which a node downloads a content. The call counts as ended when this is dropped.
pub struct Reading {
    sources: Sources,
    env: Arc<dyn Env>,
    content: Hash,
    call: u64,
    /// The node to read from; `None` if this coordinator sends the content.
    pub source: Option<TreeSource>,
}

impl Sources {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers that a node begins or resumes a download, and chooses its source.
    pub fn enter(&self, env: &Arc<dyn Env>, content_hash: Hash, requester: Asker) -> Reading {
        let env = Arc::clone(env);
        let now_ms = env.boot_ms();
        let mut downloads = self.lock();
        downloads.readers.retain(|_, tree| tree.forget(now_ms));
        downloads.calls += 1;
        let call_id = downloads.calls;
        let source =
            downloads.readers.entry(content_hash).or_default().enter(call_id, requester, now_ms);
        Reading { sources: self.clone(), env, content: content_hash, call: call_id, source }
    }
}

impl Reading {
    /// Switches this redirected download to this coordinator if it has had a free slot for long
    /// enough. Returns whether it did.
    pub fn is_taken_over(&self) -> bool {
        let mut downloads = self.sources.lock();
        let now_ms = self.env.boot_ms();
        let tree = downloads.readers.get_mut(&self.content);
        tree.is_some_and(|tree| tree.take_over(self.call, now_ms))
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let now_ms = self.env.boot_ms();
        if let Some(tree) = self.sources.lock().readers.get_mut(&self.content) {
            tree.leave(self.call, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The downloads of one content. A call's id is its node's id, and each hundred ids is a pool.
    #[derive(Default)]
    struct Story {
        tree: Readers,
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

    impl Story {
        /// Returns the id of the node's source; `None` means the coordinator.
        fn asks(&mut self, node: u32, ability: PeerAbility, now_ms: u64) -> Option<u32> {
            let address = TreeSource { node_id: node, port: 1, ..TreeSource::default() };
            let requester = Asker {
                node: NodeId(node),
                pool: PoolId(node / 100),
                at: ability.can_serve.then_some(address),
                from_nodes: ability.can_read,
            };
            self.tree.enter(node.into(), requester, now_ms).map(|source| source.node_id)
        }

        /// Sends a request from each node in turn, and returns the source of each.
        fn ask(&mut self, nodes: std::ops::Range<u32>) -> Vec<Option<u32>> {
            nodes.map(|node| self.asks(node, SERVES_AND_READS, 0)).collect()
        }
    }

    #[test]
    fn many_nodes_form_a_tree() {
        let mut fixture = Story::default();
        let sources = fixture.ask(0..64);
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
        assert!((0..64).all(|node| child_count(node) <= CODE_NODE_READERS_MAX));
    }

    #[test]
    fn a_node_is_read_from_while_it_reads_and_a_moment_longer() {
        let mut fixture = Story::default();
        fixture.ask(0..2);
        fixture.tree.leave(0, 10);
        assert_eq!(fixture.asks(2, SERVES_AND_READS, 10), None, "the coordinator has a free slot");
        assert_eq!(fixture.asks(3, SERVES_AND_READS, 9 + FRESH_MS), Some(0));
        assert_eq!(fixture.asks(4, SERVES_AND_READS, 10 + FRESH_MS), Some(1));
        // Ending a call is harmless even if its source, node 0, has already expired.
        fixture.tree.leave(3, 10 + FRESH_MS);
        assert!(fixture.tree.all.iter().all(|reader| reader.node != NodeId(0)));
    }

    #[test]
    fn whoever_comes_back_is_served_here_and_nobody_else_is_sent_there() {
        let mut fixture = Story::default();
        assert_eq!(fixture.ask(0..4), [None, None, Some(0), Some(0)]);
        assert_eq!(fixture.asks(2, SERVES_ONLY, 5), None);
        // Node 2 now reads directly, in addition to nodes 0 and 1.
        assert_eq!(fixture.tree.first, 3);
        assert_eq!(
            fixture.ask(4..7),
            [Some(1), Some(1), Some(3)],
            "node 0 has capacity, but has failed"
        );
        assert_eq!(fixture.ask(7..9), [Some(3), Some(2)]);
    }

    #[test]
    fn nobody_waits_for_a_node_that_reads_from_it() {
        let mut fixture = Story::default();
        fixture.ask(0..6);
        fixture.tree.leave(0, 5);
        assert_eq!(fixture.asks(6, SERVES_AND_READS, 5), None, "node 6 takes the slot of node 0");
        assert_eq!(
            fixture.asks(0, SERVES_AND_READS, 5),
            None,
            "node 2 has capacity, but reads from node 0"
        );
    }

    #[test]
    fn pools_do_not_read_from_each_other() {
        let mut fixture = Story::default();
        assert_eq!(fixture.ask(0..3), [None, None, Some(0)]);
        assert_eq!(fixture.ask(100..104), [None, Some(100), Some(100), Some(101)]);
        assert_eq!(fixture.ask(3..4), [Some(0)]);
    }

    #[test]
    fn nodes_that_listen_nowhere_give_nothing() {
        let mut fixture = Story::default();
        assert_eq!(fixture.asks(0, READS_ONLY, 0), None);
        assert_eq!(fixture.asks(1, NO_PEER_ACCESS, 0), None);
        assert_eq!(fixture.asks(2, SERVES_AND_READS, 0), None, "no node can serve yet");
        assert_eq!(fixture.asks(3, SERVES_AND_READS, 0), Some(2));
        assert_eq!(fixture.asks(4, SERVES_ONLY, 0), None, "node 4 cannot read from peers");
        assert_eq!(fixture.ask(5..9), [Some(2), Some(3), Some(3), Some(4)]);
    }

    #[test]
    fn those_that_still_read_are_taken_over_in_their_order() {
        let mut fixture = Story::default();
        fixture.ask(0..5);
        assert!(!fixture.tree.take_over(2, IDLE_MS), "both direct slots are in use");
        fixture.tree.leave(0, 7);
        assert!(!fixture.tree.take_over(2, 6 + IDLE_MS), "the delay has not passed yet");
        let mut try_take_over = |call_id| fixture.tree.take_over(call_id, 7 + IDLE_MS);
        assert!(!try_take_over(3) && try_take_over(2) && !try_take_over(3));
        fixture.tree.leave(2, 8);
        assert!(fixture.tree.take_over(3, 8 + IDLE_MS));
        for call_id in [3, 1, 4] {
            fixture.tree.leave(call_id, 9);
        }
        assert_eq!(fixture.tree.first, 0);
        assert!(fixture.tree.all.iter().all(|reader| reader.readers == 0));
    }
}
