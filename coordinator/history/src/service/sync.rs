//! Pulls new changes from the other coordinators' history databases, and replaces damaged local
//! records with intact copies from there.

use super::health::Concern;
use super::{History, HostCoordinator, maintenance};
use crate::HistoryError;
use crate::progress::subtract_ranges;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use yard_common::id::MemberId;
use yard_proto::internal::{HistoryCursor, HistoryPage, LogRange};

const SYNC_PERIOD: Duration = Duration::from_secs(5);
/// A coordinator that is this many pages behind warns that its query results are incomplete.
const BACKLOG_WARNING_PAGES: usize = 64;

/// Runs one sync for each coordinator, periodically and on request. For `host`, the local
/// coordinator, a sync repairs the database's indexes. For any other, it pulls that coordinator's
/// changes.
pub(super) async fn run(host: &dyn HostCoordinator) {
    let history = host.history();
    // Sync concurrently, so that a coordinator that hangs does not delay the others.
    let mut syncs = FuturesUnordered::new();
    let mut ids_being_synced = BTreeSet::new();
    let mut ticks = interval(SYNC_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous_damaged_count = 0;
    loop {
        tokio::select! {
            biased;
            Some((id, outcome)) = syncs.next() => {
                ids_being_synced.remove(&id);
                if let Err::<(), String>(error) = outcome {
                    tracing::debug!(%id, error, "cannot copy the job history of a coordinator");
                }
                continue;
            }
            () = history.sync_requested.notified() => {}
            _ = ticks.tick() => {}
        }
        let damaged_count = history.store.damaged_record_count();
        if damaged_count > previous_damaged_count {
            tracing::warn!(records = damaged_count, "the job history has damaged records");
        }
        previous_damaged_count = damaged_count;
        // The peers include this coordinator.
        for id in history.store.raft.peers().into_keys() {
            let is_new_sync = ids_being_synced.insert(id);
            if !is_new_sync {
                continue;
            }
            syncs.push(async move {
                let outcome =
                    if id == host.id() { reindex(history).await } else { pull(host, id).await };
                (id, outcome)
            });
        }
    }
}

impl History {
    /// Returns the page of local changes that follows `cursor`, for another coordinator's pull.
    pub async fn changes_after(&self, cursor: HistoryCursor) -> Result<HistoryPage, HistoryError> {
        let incarnation = self.incarnation;
        let query = self.read(move |db| {
            let mut page = db.changes(cursor)?;
            if !page.has_more {
                page.recorded_ranges = db.recorded_ranges(incarnation)?;
            }
            Ok(page)
        });
        query.await
    }
}

/// Copies all new changes from `peer`, and then fetches its copies of the records that are damaged
/// here.
pub async fn pull(host: &dyn HostCoordinator, peer: MemberId) -> Result<(), String> {
    let history = host.history();
    let mut cursor =
        history.read(move |db| db.peer_cursor(peer)).await.map_err(describe_copy_error)?;
    for pages_copied in 0.. {
        let Some(page) =
            host.fetch_peer_changes(peer, cursor).await.map_err(describe_copy_error)?
        else {
            return Ok(());
        };
        let is_first_page_from_peer = cursor.sequence == 0;
        if page.has_more && (is_first_page_from_peer || pages_copied >= BACKLOG_WARNING_PAGES) {
            let problem = "the job history is still being copied here";
            history.store.health.lock().set_concern(Concern::CopyInProgress, Some(problem.into()));
        }
        if let Some(next_cursor) = page.next.filter(|next_cursor| *next_cursor != cursor) {
            let records = page.records;
            let write = history.write(move |db| {
                db.put(&records)?;
                db.set_peer_cursor(peer, next_cursor)
            });
            write.await?;
            cursor = next_cursor;
        }
        if !page.has_more {
            fill_gaps(history, page.recorded_ranges).await?;
            break;
        }
    }
    history.store.health.lock().set_concern(Concern::CopyInProgress, None);
    repair_from_peer(host, peer).await
}

/// Shrinks the gaps in the local history by `copied_ranges`: the ranges of the Raft log whose
/// records were just copied.
async fn fill_gaps(history: &History, copied_ranges: Vec<LogRange>) -> Result<(), String> {
    let gaps = history.health().gaps;
    if gaps.iter().all(|gap| subtract_ranges(gap.log_range, &copied_ranges) == [gap.log_range]) {
        return Ok(());
    }
    let incarnation = history.incarnation;
    history.write(move |db| db.fill_gaps(incarnation, &copied_ranges)).await?;
    maintenance::refresh_health(history).await;
    tracing::info!("copied missing records of the job history from another coordinator");
    Ok(())
}

/// Replaces damaged records with the copies that `peer` has, until a fetch repairs no record.
async fn repair_from_peer(host: &dyn HostCoordinator, peer: MemberId) -> Result<(), String> {
    let history = host.history();
    let mut previous_request = None;
    while history.store.damaged_record_count() > 0 {
        let request = history
            .read(|db| db.prune_damaged_and_build_fetch_request())
            .await
            .map_err(describe_copy_error)?;
        // An unchanged request means that the previous fetch repaired nothing.
        if previous_request.replace(request.clone()).as_ref() == Some(&request) {
            break;
        }
        let Some(copies) =
            host.fetch_peer_records(peer, request).await.map_err(describe_copy_error)?
        else {
            break;
        };
        if !copies.is_empty() {
            history.write(move |db| db.replace_damaged(&copies)).await?;
        }
    }
    Ok(())
}

/// Repairs the records that are intact except for their index entries.
async fn reindex(history: &History) -> Result<(), String> {
    if history.store.damaged_record_count() == 0 {
        return Ok(());
    }
    if !history.read(|db| db.misindexed_records()).await.map_err(describe_copy_error)?.is_empty() {
        history.write(|db| db.reindex()).await?;
    }
    // Only the pruning is needed here, which removes repaired records from the set of damaged ones.
    history
        .read(|db| db.prune_damaged_and_build_fetch_request())
        .await
        .map(drop)
        .map_err(describe_copy_error)
}

fn describe_copy_error(error: impl std::fmt::Display) -> String {
    format!("cannot copy the job history: {error}")
}
