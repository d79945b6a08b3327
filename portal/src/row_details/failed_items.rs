//! The errors of the failed items of a map or a batch scoring job. Finding them can take a pass
//! over all results, which is too slow for a page that polls.

use super::RowDetails;
use crate::error::Result;
use crate::item_results::ItemResult;
use std::sync::Arc;
use std::time::Duration;

/// How long a page waits for a search that it has started.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an error is shown before the results are read again.
const ERROR_LIFETIME: Duration = Duration::from_secs(5);

/// Identifies a search. Results do not change once their failures have been counted.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct SearchKey {
    pub(crate) job_id: u64,
    /// `None` for all tasks.
    pub(crate) task: Option<u32>,
    pub(crate) rows_max: usize,
}

pub(crate) type Rows = Result<Arc<[ItemResult]>>;

/// The cached result of `search`, which runs in the background. `None` until it has finished.
pub(crate) async fn get(
    caches: &RowDetails,
    key: SearchKey,
    search: impl Future<Output = Result<Vec<ItemResult>>> + Send + 'static,
) -> Option<Rows> {
    let cache = &caches.failed_items;
    let lifetime = |rows: &Rows| if rows.is_ok() { Duration::MAX } else { ERROR_LIFETIME };
    let is_stale = move |cache: &super::Cache<_, _>| !cache.stale_keys(&[key], lifetime).is_empty();
    if is_stale(cache) {
        let shared_cache = Arc::clone(cache);
        let fetch = async move {
            // The search that this one has waited for may have had the same key.
            if is_stale(&shared_cache) {
                shared_cache.insert(key, search.await.map(Arc::from));
            }
        };
        cache.refresh_within(WAIT_TIMEOUT, fetch).await;
    }
    cache.get(key)
}
