//! Background work on the history database: deletes expired records, enforces the size limit, and
//! scrubs (verifies) all records.

use super::History;
use crate::DAY_MS;
use crate::eviction::EvictionCounts;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause after all expired records have been deleted.
const EXPIRY_CHECK_PERIOD: Duration = Duration::from_secs(3_600);
/// How often the size limit is checked. A failed deletion of expired records is retried after the
/// same time.
const SIZE_CHECK_PERIOD: Duration = Duration::from_secs(5);
/// Evictions are summed, and logged at most once per period, because a full database evicts records
/// with every write.
const EVICTION_LOG_PERIOD: Duration = Duration::from_secs(60);
/// The pause after each batch of records that a scrub verifies.
const SCRUB_BATCH_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a whole scrub is this duration times the number of its batches, so a larger
/// database is scrubbed less often.
const SCRUB_RESTART_DELAY_PER_BATCH: Duration = Duration::from_secs(30);

pub(super) async fn run(history: &History) {
    tokio::join!(expire_records(history), enforce_size_limit(history), scrub(history));
}

/// Updates the history's health report from the database. Returns whether the database is over its
/// size limit and has records that can be evicted.
pub(super) async fn refresh_health(history: &History) -> bool {
    let store = Arc::clone(&history.store);
    let incarnation = history.incarnation;
    let query = history.read(move |db| {
        let bytes_max = store.update_size_limit(db)?;
        let has_evictable_excess = db.has_evictable_excess(bytes_max)?;
        let used_bytes = db.used_bytes()?;
        let evictions = db.eviction_totals()?;
        let gaps = db.gaps(incarnation)?;
        let mut health = store.health.lock();
        // A database that is over its limit and cannot evict anything more is *oversized*.
        health.is_oversized = used_bytes > bytes_max && !has_evictable_excess;
        health.used_bytes = used_bytes;
        health.evictions = evictions;
        health.gaps = gaps;
        Ok(has_evictable_excess)
    });
    // Ignore the error here: the recorder already reports an unreadable database.
    query.await.unwrap_or(false)
}

async fn expire_records(history: &History) {
    loop {
        // Use the cluster time, so that a wrong wall clock cannot expire records early.
        let cutoff_at_ms =
            history.store.raft.local_cluster_ms().saturating_sub(history.retention_days() * DAY_MS);
        let (_, state) = history.store.raft.state();
        let is_job_in_state = move |job| state.jobs.contains(job);
        match history.write(move |db| db.delete_expired(cutoff_at_ms, is_job_in_state)).await {
            Ok(may_have_more) => {
                if !may_have_more {
                    sleep(EXPIRY_CHECK_PERIOD).await;
                }
            }
            Err(_) => sleep(SIZE_CHECK_PERIOD).await,
        }
    }
}

/// Evicts records while the database exceeds its size limit, for example after the limit was
/// lowered.
async fn enforce_size_limit(history: &History) {
    let mut next_log_at = Instant::now();
    loop {
        let has_evictable_excess = refresh_health(history).await;
        let needs_write = has_evictable_excess || history.health().needs_write_probe();
        // Every write transaction also evicts, so an empty one is enough. If it succeeds, it also
        // clears an earlier write failure.
        let has_write_succeeded = needs_write && history.write(|_| Ok(())).await.is_ok();
        if Instant::now() >= next_log_at {
            let unlogged_evictions =
                std::mem::take(&mut history.store.health.lock().unlogged_evictions);
            for (owner, EvictionCounts { job_record_count, job_metrics_count }) in
                unlogged_evictions
            {
                tracing::warn!(
                    owner,
                    jobs = job_record_count,
                    metrics = job_metrics_count,
                    "the job history is full: evicted old records"
                );
                next_log_at = Instant::now() + EVICTION_LOG_PERIOD;
            }
        }
        if !(has_evictable_excess && has_write_succeeded) {
            sleep(SIZE_CHECK_PERIOD).await;
        }
    }
}

/// Reads and verifies all records in a loop. Any damaged rows that a read finds are registered for
/// repair.
async fn scrub(history: &History) {
    loop {
        let mut last_sequence = 0;
        let mut batch_count = 1;
        while let Ok(Some(sequence)) = history.read(move |db| db.scrub_batch(last_sequence)).await {
            last_sequence = sequence;
            batch_count += 1;
            sleep(SCRUB_BATCH_PAUSE).await;
        }
        sleep(SCRUB_RESTART_DELAY_PER_BATCH * batch_count).await;
    }
}
