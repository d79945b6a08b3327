//! From where nodes read a content that many of them want at once: the first few from this member,
//! each other one from a node that asked before it. So they form a tree, and however many there
//! are, no link carries the content more than a few times.
//!
//! **Invariants.** A node reads from one that asked earlier, and is sent to another node once for
//! each time that it begins: so nobody waits for itself. It reads from nodes of its own pool alone,
//! since a firewall may be between pools. Ranks are left in peace: a node is read
//! from while it gets the content, and a moment longer. All of this is in memory, with an entry for
//! each call that is open or ended a moment ago.

use crate::env::Env;
use crate::limits::{CODE_FIRST_READERS_MAX, CODE_NODE_READERS_MAX};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use yard_common::id::{NodeId, PoolId};
use yard_proto::internal::TreeSource;
use yard_runtime::digest::Hash;

/// How long a node is read from once it has all, in milliseconds: its ranks begin then.
const FRESH_MS: u64 = 3_000;
/// How long this member has time before it takes over from nodes, in milliseconds: by then those
/// that are as quick as others have all.
const IDLE_MS: u64 = 2_000;

/// A node that asks for a content.
#[derive(Clone, Debug)]
pub struct Asker {
    /// The node.
    pub node: NodeId,
    /// Its pool.
    pub pool: PoolId,
    /// Where others can read from it; none: nowhere.
    pub at: Option<TreeSource>,
    /// Whether it can read from another node.
    pub from_nodes: bool,
}

/// A node that reads, or has read a moment ago.
#[derive(Debug)]
struct Reader {
    node: NodeId,
    pool: PoolId,
    /// Numbers the calls: one that ends late does not end the next one of its node.
    call: u64,
    /// Where others can read from it; none: nowhere.
    at: Option<TreeSource>,
    /// The node that it reads from; none: it reads from this member.
    from: Option<NodeId>,
    /// How many read from it.
    readers: usize,
    /// When its call ended, by the boot clock; none: it is open.
    ended_ms: Option<u64>,
}

/// Those of one content, in the order in which they asked.
#[derive(Debug, Default)]
struct Readers {
    all: Vec<Reader>,
    /// How many read from this member.
    first: usize,
    /// When the last of these ended, by the boot clock.
    free_ms: u64,
}

impl Readers {
    /// From where a node is to read; none: from this member.
    fn enter(&mut self, call: u64, asker: Asker, now_ms: u64) -> Option<TreeSource> {
        self.forget(now_ms);
        let Asker { node, pool, mut at, mut from_nodes } = asker;
        let mut readers = 0;
        if let Some(position) = self.all.iter().position(|reader| reader.node == node) {
            self.end(position, now_ms);
            let before = self.all.remove(position);
            readers = before.readers;
            // Whoever comes back was not served.
            if let Some(from) = before.from.and_then(|from| self.find(from)) {
                from.at = None;
            }
            at = at.filter(|_| before.at.is_some());
            // Those that it would read from may read from it.
            from_nodes = false;
        }
        let is_full = self.first >= CODE_FIRST_READERS_MAX;
        let free = |reader: &&mut Reader| {
            let gives = reader.at.is_some() && reader.pool == pool;
            gives && reader.readers < CODE_NODE_READERS_MAX
        };
        let source = self.all.iter_mut().find(free).filter(|_| is_full && from_nodes);
        let (from, source) = match source {
            Some(source) => {
                source.readers += 1;
                (Some(source.node), source.at.clone())
            }
            None => {
                self.first += 1;
                (None, None)
            }
        };
        self.all.push(Reader { node, pool, call, at, from, readers, ended_ms: None });
        source
    }

    /// Whether this member serves a reader itself from now on that it had sent to a node. It takes
    /// over whoever asked first of those that still read, once it has had its hands free for a
    /// while: so a node that is slow does not keep others waiting.
    fn take_over(&mut self, call: u64, now_ms: u64) -> bool {
        if self.first >= CODE_FIRST_READERS_MAX || now_ms < self.free_ms + IDLE_MS {
            return false;
        }
        let mut waiting = self.all.iter_mut();
        let first = waiting.find(|one| one.ended_ms.is_none() && one.from.is_some());
        let Some(reader) = first.filter(|reader| reader.call == call) else { return false };
        let from = reader.from.take();
        self.first += 1;
        if let Some(from) = from.and_then(|from| self.find(from)) {
            from.readers = from.readers.saturating_sub(1);
        }
        true
    }

    fn leave(&mut self, call: u64, now_ms: u64) {
        if let Some(position) = self.all.iter().position(|reader| reader.call == call) {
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
            None => (self.first, self.free_ms) = (self.first - 1, now_ms),
            Some(from) => {
                if let Some(from) = self.find(from) {
                    from.readers = from.readers.saturating_sub(1);
                }
            }
        }
    }

    fn find(&mut self, node: NodeId) -> Option<&mut Reader> {
        self.all.iter_mut().find(|reader| reader.node == node)
    }

    /// Drops those that ended long ago. Whether there are others.
    fn forget(&mut self, now_ms: u64) -> bool {
        self.all.retain(|one| one.ended_ms.is_none_or(|ended| now_ms < ended + FRESH_MS));
        !self.all.is_empty()
    }
}

#[derive(Default)]
struct Contents {
    calls: u64,
    readers: BTreeMap<Hash, Readers>,
}

/// Who reads what. Clones are the same.
#[derive(Clone, Default)]
pub struct Sources(Arc<Mutex<Contents>>);

/// A call by which a node reads a content. It ends when this is dropped.
pub struct Reading {
    sources: Sources,
    env: Arc<dyn Env>,
    content: Hash,
    call: u64,
    /// The node to read from; none: this member sends the content.
    pub source: Option<TreeSource>,
}

impl Sources {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node begins to read a content, or goes on.
    pub fn enter(&self, env: &Arc<dyn Env>, content: Hash, asker: Asker) -> Reading {
        let (env, now_ms) = (Arc::clone(env), env.boot_ms());
        let mut contents = self.lock();
        contents.readers.retain(|_, readers| readers.forget(now_ms));
        contents.calls += 1;
        let call = contents.calls;
        let source = contents.readers.entry(content).or_default().enter(call, asker, now_ms);
        Reading { sources: self.clone(), env, content, call, source }
    }
}

impl Reading {
    /// Whether this member has time to send the content itself by now.
    pub fn is_taken_over(&self) -> bool {
        let mut contents = self.sources.lock();
        let now_ms = self.env.boot_ms();
        let readers = contents.readers.get_mut(&self.content);
        readers.is_some_and(|readers| readers.take_over(self.call, now_ms))
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let now_ms = self.env.boot_ms();
        if let Some(readers) = self.sources.lock().readers.get_mut(&self.content) {
            readers.leave(self.call, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A content, with calls that are numbered by their nodes. Each hundred of these is a pool.
    #[derive(Default)]
    struct Story(Readers);

    impl Story {
        fn asks(&mut self, node: u32, port: u32, from_nodes: bool, now_ms: u64) -> Option<u32> {
            let at = TreeSource { node_id: node, port, ..TreeSource::default() };
            let at = (port > 0).then_some(at);
            let asker = Asker { node: NodeId(node), pool: PoolId(node / 100), at, from_nodes };
            self.0.enter(node.into(), asker, now_ms).map(|source| source.node_id)
        }

        /// Nodes that ask one after the other; from whom each of them reads.
        fn ask(&mut self, nodes: std::ops::Range<u32>) -> Vec<Option<u32>> {
            nodes.map(|node| self.asks(node, 1, true, 0)).collect()
        }
    }

    #[test]
    fn many_nodes_form_a_tree() {
        let mut story = Story::default();
        let from = story.ask(0..64);
        assert_eq!(from[..8], [None, None, Some(0), Some(0), Some(1), Some(1), Some(2), Some(2)]);
        let depth = |node: u32| {
            let up = |node: &u32| from[*node as usize];
            std::iter::successors(Some(node), up).count()
        };
        assert_eq!((0..64).map(depth).max(), Some(6));
        let readers = |node| from.iter().filter(|from| **from == Some(node)).count();
        assert!((0..64).all(|node| readers(node) <= CODE_NODE_READERS_MAX));
    }

    #[test]
    fn a_node_is_read_from_while_it_reads_and_a_moment_longer() {
        let mut story = Story::default();
        story.ask(0..2);
        story.0.leave(0, 10);
        assert_eq!(story.asks(2, 1, true, 10), None, "the member has time");
        assert_eq!(story.asks(3, 1, true, 9 + FRESH_MS), Some(0));
        assert_eq!(story.asks(4, 1, true, 10 + FRESH_MS), Some(1));
        // The one that it read from is gone.
        story.0.leave(3, 10 + FRESH_MS);
        assert!(story.0.all.iter().all(|reader| reader.node != NodeId(0)));
    }

    #[test]
    fn whoever_comes_back_is_served_here_and_nobody_else_is_sent_there() {
        let mut story = Story::default();
        assert_eq!(story.ask(0..4), [None, None, Some(0), Some(0)]);
        assert_eq!(story.asks(2, 1, false, 5), None);
        // Its earlier call ends after the new one has begun.
        assert_eq!(story.0.first, 3);
        assert_eq!(story.ask(4..7), [Some(1), Some(1), Some(3)], "0 has room, and is in the way");
        assert_eq!(story.ask(7..9), [Some(3), Some(2)]);
    }

    #[test]
    fn nobody_waits_for_a_node_that_reads_from_it() {
        let mut story = Story::default();
        story.ask(0..6);
        story.0.leave(0, 5);
        assert_eq!(story.asks(6, 1, true, 5), None, "it takes the place of 0");
        assert_eq!(story.asks(0, 1, true, 5), None, "2 has room, and reads from 0");
    }

    #[test]
    fn pools_do_not_read_from_each_other() {
        let mut story = Story::default();
        assert_eq!(story.ask(0..3), [None, None, Some(0)]);
        assert_eq!(story.ask(100..104), [None, Some(100), Some(100), Some(101)]);
        assert_eq!(story.ask(3..4), [Some(0)]);
    }

    #[test]
    fn nodes_that_listen_nowhere_give_nothing() {
        let mut story = Story::default();
        assert_eq!(story.asks(0, 0, true, 0), None);
        assert_eq!(story.asks(1, 0, false, 0), None);
        assert_eq!(story.asks(2, 1, true, 0), None, "nobody else can");
        assert_eq!(story.asks(3, 1, true, 0), Some(2));
        assert_eq!(story.asks(4, 1, false, 0), None, "it does not reach others");
        assert_eq!(story.ask(5..9), [Some(2), Some(3), Some(3), Some(4)]);
    }

    #[test]
    fn those_that_still_read_are_taken_over_in_their_order() {
        let mut story = Story::default();
        story.ask(0..5);
        assert!(!story.0.take_over(2, IDLE_MS), "both places are taken");
        story.0.leave(0, 7);
        assert!(!story.0.take_over(2, 6 + IDLE_MS), "it may be about to have all");
        let mut takes_over = |call| story.0.take_over(call, 7 + IDLE_MS);
        assert!(!takes_over(3) && takes_over(2) && !takes_over(3));
        story.0.leave(2, 8);
        assert!(story.0.take_over(3, 8 + IDLE_MS));
        for call in [3, 1, 4] {
            story.0.leave(call, 9);
        }
        assert_eq!(story.0.first, 0);
        assert!(story.0.all.iter().all(|reader| reader.readers == 0));
    }
}
