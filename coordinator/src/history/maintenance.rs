//! Background work on the history database: retention, the size limit, and the scrub.

use super::lock;
use crate::member::Member;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_coordinator_history::DAY_MS;
use yard_coordinator_history::eviction::Evicted;

const EXPIRY_PERIOD: Duration = Duration::from_secs(3_600);
const CHECK_PERIOD: Duration = Duration::from_secs(5);
/// A full database evicts with every write, so the log reports sums.
const EVICTION_LOG_PERIOD: Duration = Duration::from_secs(60);
/// The pause after each step of a scrub.
const SCRUB_STEP_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a scrub, for each of its steps.
const SCRUB_REST: Duration = Duration::from_secs(30);

pub(super) async fn run(member: &Member) {
    let _ = refresh(member).await;
    if member.caught_up.changes().wait_for(|is_done| *is_done).await.is_ok() {
        tokio::join!(expire(member), enforce_limit(member), scrub(member));
    }
}

/// Updates the health from the database. Returns whether the database needs to evict.
pub(super) async fn refresh(member: &Member) -> bool {
    let store = Arc::clone(&member.history.store);
    let incarnation = member.incarnation;
    let read = member.history.read(move |db| {
        let bytes_max = store.size_limit(db)?;
        let needs_eviction = db.needs_eviction(bytes_max)?;
        let used_bytes = db.used_bytes()?;
        let evictions = db.eviction_totals()?;
        let gaps = db.gaps(incarnation)?;
        let mut health = lock(&store.health);
        health.is_oversized = used_bytes > bytes_max && !needs_eviction;
        health.used_bytes = used_bytes;
        health.evictions = evictions;
        health.gaps = gaps;
        Ok(needs_eviction)
    });
    // The recorder reports a database that cannot be read.
    read.await.unwrap_or(false)
}

async fn expire(member: &Member) {
    loop {
        // By the cluster's clock, so that a wrong date deletes nothing.
        let before_ms = member.raft.time_ms().saturating_sub(member.history.days() * DAY_MS);
        let (_, state) = member.raft.state();
        let is_current = move |job| state.jobs.contains(job);
        match member.history.write(move |db| db.expire(before_ms, is_current)).await {
            Ok(true) => {}
            Ok(false) => sleep(EXPIRY_PERIOD).await,
            Err(_) => sleep(CHECK_PERIOD).await,
        }
    }
}

/// Evicts what the writes have left over the limit, for example after it was lowered.
async fn enforce_limit(member: &Member) {
    let history = &member.history;
    let mut next_log = Instant::now();
    loop {
        // Every write evicts. One that succeeds also clears the failure of an earlier one.
        let needs_eviction = refresh(member).await;
        let needs_write = needs_eviction || history.health().needs_write_probe();
        let has_written = needs_write && history.write(|_| Ok(())).await.is_ok();
        if Instant::now() >= next_log {
            let unlogged = std::mem::take(&mut lock(&history.store.health).unlogged);
            for (owner, Evicted { jobs, metrics }) in unlogged {
                tracing::warn!(
                    owner,
                    jobs,
                    metrics,
                    "the job history is full: evicted old records"
                );
                next_log = Instant::now() + EVICTION_LOG_PERIOD;
            }
        }
        if !(needs_eviction && has_written) {
            sleep(CHECK_PERIOD).await;
        }
    }
}

/// Verifies all records, again and again. Reads report the damage that it finds.
async fn scrub(member: &Member) {
    loop {
        let mut after_seq = 0;
        let mut steps = 1;
        while let Ok(Some(next)) = member.history.read(move |db| db.scrub(after_seq)).await {
            after_seq = next;
            steps += 1;
            sleep(SCRUB_STEP_PAUSE).await;
        }
        sleep(SCRUB_REST * steps).await;
    }
}
