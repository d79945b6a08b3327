//! Caches the measurements that find a gang's *straggler*, the rank that slows it down. A
//! measurement pauses the job's processes many times, so its result is reused for
//! `STRAGGLER_CACHE_MS`.

use crate::limits::{CACHED_STRAGGLERS_MAX, STRAGGLER_CACHE_MS};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::OnceCell;
use yard_common::id::{AllocationId, TaskIndex};
use yard_watchdog::straggler::Straggler;

/// The recent measurements, by allocation and task. Concurrent requests share one measurement.
#[derive(Default)]
pub(crate) struct StragglerCache(Mutex<BTreeMap<(AllocationId, TaskIndex), CacheEntry>>);

struct CacheEntry {
    /// When the measurement was first requested, in cluster time.
    started_at_ms: u64,
    measurement: Arc<OnceCell<Measurement>>,
}

/// The result of comparing the ranks of one attempt.
#[derive(Clone, Default)]
pub(crate) struct Measurement {
    pub(crate) straggler: Option<Straggler>,
    /// Why the ranks could not be compared; empty if they were.
    pub(crate) problem: String,
    /// A description of the job's CPU use on the straggler's node, which is shown to the user.
    pub(crate) cpu_use: Option<String>,
    pub(crate) at_wall_ms: u64,
}

impl StragglerCache {
    fn lock_and_remove_expired(
        &self,
        now_ms: u64,
    ) -> MutexGuard<'_, BTreeMap<(AllocationId, TaskIndex), CacheEntry>> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now_ms.saturating_sub(entry.started_at_ms) < STRAGGLER_CACHE_MS);
        entries
    }

    /// An attempt's measurement, if it has finished and has not expired.
    pub(crate) fn get(&self, key: (AllocationId, TaskIndex), now_ms: u64) -> Option<Measurement> {
        self.lock_and_remove_expired(now_ms).get(&key)?.measurement.get().cloned()
    }

    /// The cell for an attempt's measurement, which is created empty if there is none. Returns
    /// `None` if that would exceed the cache's limit.
    pub(crate) fn get_or_insert_cell(
        &self,
        key: (AllocationId, TaskIndex),
        now_ms: u64,
    ) -> Option<Arc<OnceCell<Measurement>>> {
        let mut entries = self.lock_and_remove_expired(now_ms);
        if entries.len() >= CACHED_STRAGGLERS_MAX && !entries.contains_key(&key) {
            return None;
        }
        let new_entry = || CacheEntry { started_at_ms: now_ms, measurement: Arc::default() };
        Some(Arc::clone(&entries.entry(key).or_insert_with(new_entry).measurement))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_expires_and_refuses_entries_beyond_its_limit() {
        let cache = StragglerCache::default();
        let key = |number: usize| (AllocationId(number as u64), 0);
        for number in 0..CACHED_STRAGGLERS_MAX {
            assert!(
                cache
                    .get_or_insert_cell(key(number), 0)
                    .unwrap()
                    .set(Measurement::default())
                    .is_ok()
            );
        }
        assert!(cache.get_or_insert_cell(key(CACHED_STRAGGLERS_MAX), 1).is_none());
        assert!(cache.get(key(0), STRAGGLER_CACHE_MS - 1).is_some());
        assert!(cache.get(key(0), STRAGGLER_CACHE_MS).is_none());
        assert!(cache.get_or_insert_cell(key(CACHED_STRAGGLERS_MAX), STRAGGLER_CACHE_MS).is_some());
    }
}
