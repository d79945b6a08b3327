//! Copies the changes of the other coordinators' databases, and their copies of damaged records.

use super::health::Concern;
use super::{lock, maintenance};
use crate::member::Member;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use yard_common::id::MemberId;
use yard_coordinator_history::HistoryError;
use yard_coordinator_history::progress::subtract;
use yard_proto::internal::{HistoryCursor, HistoryPage, LogRange};

const PERIOD: Duration = Duration::from_secs(5);
/// A coordinator that is this many pages behind warns that its query results are incomplete.
const BEHIND_PAGES: usize = 64;

pub(super) async fn run(member: &Member) {
    if member.caught_up.changes().wait_for(|is_done| *is_done).await.is_err() {
        return;
    }
    // Pull concurrently, so that a coordinator that hangs does not delay the others.
    let mut pulls = FuturesUnordered::new();
    let mut active_sources = BTreeSet::new();
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous_damaged_count = 0;
    loop {
        tokio::select! {
            biased;
            Some((id, outcome)) = pulls.next() => {
                active_sources.remove(&id);
                if let Err::<(), String>(error) = outcome {
                    tracing::debug!(%id, error, "cannot copy the job history of a coordinator");
                }
                continue;
            }
            () = member.history.sync_requested.notified() => {}
            _ = ticks.tick() => {}
        }
        let damaged_count = member.history.store.damaged_records();
        if damaged_count > previous_damaged_count {
            tracing::warn!(records = damaged_count, "the job history has damaged records");
        }
        previous_damaged_count = damaged_count;
        // In place of a pull from itself, this coordinator repairs its own indexes.
        for id in member.raft.peers().into_keys().filter(|id| active_sources.insert(*id)) {
            pulls.push(async move {
                let outcome =
                    if id == member.id { reindex(member).await } else { pull(member, id).await };
                (id, outcome)
            });
        }
    }
}

/// Returns the next page of local changes, for another coordinator's pull.
pub(crate) async fn changes(
    member: &Member,
    cursor: HistoryCursor,
) -> Result<HistoryPage, HistoryError> {
    let incarnation = member.incarnation;
    let query = member.history.read(move |db| {
        let mut page = db.changes(cursor)?;
        if !page.has_more {
            page.recorded = db.recorded(incarnation)?;
        }
        Ok(page)
    });
    query.await
}

/// Copies all new changes of one coordinator, and then its copies of locally damaged records.
pub(crate) async fn pull(member: &Member, from: MemberId) -> Result<(), String> {
    let history = &member.history;
    let Some(peer) = member.address_of(from) else { return Ok(()) };
    let mut cursor = history.read(move |db| db.cursor(from)).await.map_err(failed)?;
    for pages_copied in 0.. {
        let page = match member.peers.history(from, &peer.address, cursor).await {
            // Versions before 0.6.0 have no history database.
            Err(error) if error.is_unimplemented() => return Ok(()),
            page => page.map_err(failed)?,
        };
        if page.has_more && (cursor.sequence == 0 || pages_copied >= BEHIND_PAGES) {
            let problem = "the job history is still being copied here";
            lock(&history.store.health).set(Concern::Copying, Some(problem.into()));
        }
        if let Some(next_cursor) = page.next.filter(|next_cursor| *next_cursor != cursor) {
            let records = page.records;
            let write = history.write(move |db| {
                db.put(&records)?;
                db.set_cursor(from, next_cursor)
            });
            write.await?;
            cursor = next_cursor;
        }
        if !page.has_more {
            fill_gaps(member, page.recorded).await?;
            break;
        }
    }
    lock(&history.store.health).set(Concern::Copying, None);
    fetch_damaged(member, from, &peer.address).await
}

/// Removes from the gaps the log ranges whose records were just copied.
async fn fill_gaps(member: &Member, copied_ranges: Vec<LogRange>) -> Result<(), String> {
    let gaps = member.history.health().gaps;
    if gaps.iter().all(|gap| subtract(gap.entries, &copied_ranges) == [gap.entries]) {
        return Ok(());
    }
    let incarnation = member.incarnation;
    member.history.write(move |db| db.fill_gaps(incarnation, &copied_ranges)).await?;
    maintenance::refresh(member).await;
    tracing::info!("copied missing records of the job history from another coordinator");
    Ok(())
}

/// Replaces damaged records with a coordinator's copies, until a round makes no progress.
async fn fetch_damaged(member: &Member, from: MemberId, address: &str) -> Result<(), String> {
    let history = &member.history;
    let mut previous_request = None;
    while history.store.damaged_records() > 0 {
        let request = history.read(|db| db.damaged_records()).await.map_err(failed)?;
        if previous_request.replace(request.clone()).as_ref() == Some(&request) {
            break;
        }
        let copies = match member.peers.fetch_history(from, address, request).await {
            // Versions before 0.11.0 cannot supply single records.
            Err(error) if error.is_unimplemented() => break,
            response => response.map_err(failed)?.records,
        };
        if !copies.is_empty() {
            history.write(move |db| db.repair(&copies)).await?;
        }
    }
    Ok(())
}

/// Repairs the records that are intact except for their index entries.
async fn reindex(member: &Member) -> Result<(), String> {
    let history = &member.history;
    if history.store.damaged_records() == 0 {
        return Ok(());
    }
    if !history.read(|db| db.misindexed_records()).await.map_err(failed)?.is_empty() {
        history.write(|db| db.reindex()).await?;
    }
    // This read updates the count of damaged records; its result is not needed.
    history.read(|db| db.damaged_records()).await.map(drop).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> String {
    format!("cannot copy the job history: {error}")
}
