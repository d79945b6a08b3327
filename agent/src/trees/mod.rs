//! Downloads *trees*, the code and the inputs of jobs, one *segment* at a time. The node caches the
//! segments, and passes them on to other nodes (docs/adr/outputs.md).
//!
//! - `tree` takes each segment from the first source that has it: the `cache`, a `peer`, or the
//!   `origin`, which is the bucket or a coordinator.
//! - `buffer` holds a segment in memory, from where `serve` passes it on while it arrives.
//! - `coordinators` makes and retries the calls to coordinators.
//!
//! **Invariants.** A job receives only the segments in a manifest that a coordinator has authorized
//! for that job. Each segment is verified, whatever its source. So the cache is never flushed, and
//! its files may be deleted at any time.

mod buffer;
mod cache;
mod coordinators;
mod origin;
mod peer;
mod serve;
mod tree;

pub(crate) use coordinators::{CallError, Coordinators};
pub(crate) use tree::{Tree, TreeIndex};

use crate::limits::SEGMENTS_IN_MEMORY_MAX;
use buffer::{SegmentBuffer, SegmentData};
use cache::SegmentCache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use yard_agent_base::cache::CacheManager;
use yard_agent_base::paths::Paths;
use yard_runtime::digest::{Hash, Sha256};

/// The state that all downloads of trees on this node share.
pub(crate) struct NodeTrees {
    cache: SegmentCache,
    /// From this, the serving name of each tree is derived.
    secret: Hash,
    /// The downloads in progress.
    downloads: Mutex<Vec<Weak<Tree>>>,
    /// By the tree's hash and the segment's name. Trees share no buffers, since two nodes may be
    /// each other's peers for different trees.
    buffers: WeakMap<(Hash, Hash), SegmentBuffer>,
    buffer_permits: Arc<Semaphore>,
    /// With a firewall between nodes, every job would otherwise wait for a connection timeout.
    peer_pause: Pause,
    /// Held while the archive of a job's code is written, by the hash of its manifest.
    pub(crate) code_locks: WeakMap<Hash, tokio::sync::Mutex<()>>,
}

/// Values that exist while they are in use.
pub(crate) struct WeakMap<K, V>(Mutex<HashMap<K, Weak<V>>>);

/// Until when a source is not used.
#[derive(Default)]
struct Pause(Mutex<Option<Instant>>);

impl NodeTrees {
    pub(crate) fn new(paths: &Paths, cache_manager: Arc<CacheManager>) -> Arc<NodeTrees> {
        Arc::new(NodeTrees {
            cache: SegmentCache::new(paths, cache_manager),
            secret: rand::random(),
            downloads: Mutex::default(),
            buffers: WeakMap(Mutex::default()),
            buffer_permits: Arc::new(Semaphore::new(SEGMENTS_IN_MEMORY_MAX)),
            peer_pause: Pause::default(),
            code_locks: WeakMap(Mutex::default()),
        })
    }

    /// The secret with which other nodes read a tree from this one. Coordinators reveal it only to
    /// the nodes that need the tree.
    pub(crate) fn serving_name(&self, scope: &str, tree: &Hash) -> Hash {
        name_in_scope(&name_in_scope(scope.as_bytes(), tree), &self.secret)
    }
}

/// Omits the secret.
impl std::fmt::Debug for NodeTrees {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeTrees").finish_non_exhaustive()
    }
}

impl<K: std::hash::Hash + Eq, V: Default> WeakMap<K, V> {
    pub(crate) fn get_or_default(&self, key: K) -> Arc<V> {
        let mut values = self.0.lock();
        values.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            values.retain(|_, value| value.strong_count() > 0);
            let value = Arc::default();
            values.insert(key, Arc::downgrade(&value));
            value
        })
    }
}

impl Pause {
    fn start(&self, duration: Duration) {
        *self.0.lock() = Some(Instant::now() + duration);
    }

    fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|end| Instant::now() < end)
    }
}

fn name_in_scope(scope: &[u8], id: &Hash) -> Hash {
    let mut hasher = Sha256::default();
    hasher.update(scope);
    hasher.update(id);
    hasher.finish()
}
