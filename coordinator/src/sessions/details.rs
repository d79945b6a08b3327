//! Builds the *detail* of an assignment, an [`AssignmentDetailsMessage`]: the data, such as the
//! launch spec and the gang's nodes, that an agent needs in addition to the desired set. Caches the
//! parts that many control streams need at the same time.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_convert::detail::{GangLayout, ParsedSpec, build_detail};
use yard_core::agent::AssignmentId;
use yard_core::state::State;
use yard_proto::internal::AssignmentDetailsMessage;

/// The maximum number of entries in each cache.
const CACHE_ENTRIES_MAX: usize = 64;
/// The layout of a gang (its nodes, addresses and ranks) is cached only if the gang has at least
/// this many nodes. A smaller one is computed again for each node.
const CACHED_GANG_NODES_MIN: usize = 32;
/// A cached layout expires within this time, because the addresses of nodes can change.
const LAYOUT_LIFETIME_MS: u64 = 1_000;

#[derive(Default)]
pub(super) struct DetailCache {
    /// Keyed by job and revision.
    parsed_specs: FifoCache<(JobId, u32), ParsedSpec>,
    /// Keyed by allocation and by time slot: the current time divided by [`LAYOUT_LIFETIME_MS`].
    layouts: FifoCache<(AllocationId, u64), GangLayout>,
}

impl DetailCache {
    /// Builds the detail of one assignment.
    pub(super) fn detail_for(
        &self,
        state: &State,
        node: NodeId,
        id: AssignmentId,
        now_ms: u64,
    ) -> Option<AssignmentDetailsMessage> {
        let allocation = state.allocations.get(id.allocation)?;
        let job = state.jobs.get(allocation.job)?;
        let parsed_spec = self.parsed_specs.get_or_insert_cell((allocation.job, job.revision));
        let parsed_spec = parsed_spec.get_or_init(|| ParsedSpec::parse(job));
        let layout = if allocation.assignments.len() >= CACHED_GANG_NODES_MIN {
            self.layouts.get_or_insert_cell((id.allocation, now_ms / LAYOUT_LIFETIME_MS))
        } else {
            // An empty cell outside the cache.
            Arc::default()
        };
        let layout = layout.get_or_init(|| GangLayout::new(state, allocation, parsed_spec));
        build_detail(state, node, id, parsed_spec, layout)
    }
}

/// A cache of the most recently added entries. Each value is computed once, outside the lock.
struct FifoCache<K, V>(Mutex<VecDeque<(K, Arc<OnceLock<V>>)>>);

impl<K, V> Default for FifoCache<K, V> {
    fn default() -> Self {
        FifoCache(Mutex::default())
    }
}

impl<K: PartialEq, V> FifoCache<K, V> {
    fn get_or_insert_cell(&self, key: K) -> Arc<OnceLock<V>> {
        let mut entries = self.0.lock();
        if let Some((_, entry)) = entries.iter().find(|(entry_key, _)| *entry_key == key) {
            return Arc::clone(entry);
        }
        let entry = Arc::default();
        entries.truncate(CACHE_ENTRIES_MAX - 1);
        entries.push_front((key, Arc::clone(&entry)));
        entry
    }
}
