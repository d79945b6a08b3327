//! Details of table rows that the API's lists lack, such as the duration of a task.
//!
//! Fetching such details takes one call per row, or a call that is slow for a large job. So they
//! are fetched in the background and cached per session, and a page shows those that have arrived.
//!
//! - `attempts`: the duration and the nodes of tasks
//! - `failed_items`: the errors of the items of a map or a batch scoring job
//! - `jobs`: the names of jobs, and the progress of searches and batch scoring jobs

pub(crate) mod attempts;
pub(crate) mod failed_items;
pub(crate) mod jobs;

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a page waits for missing details.
const REFRESH_WAIT_TIMEOUT: Duration = Duration::from_millis(60);
/// A cache that reaches this size drops its older half.
const ENTRIES_MAX: usize = 2_000;

/// The caches of one session.
#[derive(Default)]
pub(crate) struct RowDetails {
    attempts: Arc<Cache<attempts::AttemptKey, Option<attempts::AttemptSummary>>>,
    failed_items: Arc<Cache<failed_items::SearchKey, failed_items::Rows>>,
    jobs: Arc<Cache<u64, jobs::JobSummary>>,
}

struct Cache<K, V> {
    entries: Mutex<HashMap<K, Entry<V>>>,
    /// Locked by the Tokio task that refreshes this cache, so that only one such task runs.
    refresh_lock: Arc<tokio::sync::Mutex<()>>,
}

struct Entry<V> {
    value: V,
    fetched_at: Instant,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Cache { entries: Mutex::default(), refresh_lock: Arc::default() }
    }
}

impl<K: Copy + Eq + Hash, V: Clone> Cache<K, V> {
    fn get(&self, key: K) -> Option<V> {
        self.entries.lock().get(&key).map(|entry| entry.value.clone())
    }

    fn insert(&self, key: K, value: V) {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            let mut times: Vec<Instant> = entries.values().map(|entry| entry.fetched_at).collect();
            let median_time = *times.select_nth_unstable(ENTRIES_MAX / 2).1;
            entries.retain(|_, entry| entry.fetched_at > median_time);
        }
        entries.insert(key, Entry { value, fetched_at: Instant::now() });
    }

    /// Those of `keys` whose value is missing, or older than its `lifetime`.
    fn stale_keys(&self, keys: &[K], lifetime: fn(&V) -> Duration) -> Vec<K> {
        let entries = self.entries.lock();
        let is_expired = |entry: &Entry<V>| entry.fetched_at.elapsed() > lifetime(&entry.value);
        keys.iter().copied().filter(|key| entries.get(key).is_none_or(is_expired)).collect()
    }

    async fn refresh(&self, fetch: impl Future<Output = ()> + Send + 'static) {
        self.refresh_within(REFRESH_WAIT_TIMEOUT, fetch).await;
    }

    /// Runs `fetch` in the background, and waits up to `wait` for it. If an earlier refresh is
    /// still running at the end of that time, `fetch` is never started.
    async fn refresh_within(
        &self,
        wait: Duration,
        fetch: impl Future<Output = ()> + Send + 'static,
    ) {
        let refresh = async {
            let refresh_guard = Arc::clone(&self.refresh_lock).lock_owned().await;
            tokio::spawn(async move {
                fetch.await;
                drop(refresh_guard);
            })
            .await
        };
        let _ = timeout(wait, refresh).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_keeps_its_newest_entries() {
        let cache = Cache::default();
        (0..=ENTRIES_MAX).for_each(|key| cache.insert(key, ()));
        assert_eq!(cache.stale_keys(&[0, ENTRIES_MAX], |()| Duration::MAX), [0]);
    }
}
