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
/// A coordinator that is behind by this many pages warns its readers.
const BEHIND_PAGES: usize = 64;

pub(super) async fn run(member: &Member) {
    if member.caught_up.changes().wait_for(|is_done| *is_done).await.is_err() {
        return;
    }
    // A coordinator that hangs must not delay the copies from the others.
    let mut pulls = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut logged_damage = 0;
    loop {
        tokio::select! {
            biased;
            Some((id, outcome)) = pulls.next() => {
                busy.remove(&id);
                if let Err::<(), String>(error) = outcome {
                    tracing::debug!(%id, error, "cannot copy the job history of a coordinator");
                }
                continue;
            }
            () = member.history.sync_requested.notified() => {}
            _ = ticks.tick() => {}
        }
        let records = member.history.store.damaged_records();
        if records > logged_damage {
            tracing::warn!(records, "the job history has damaged records");
        }
        logged_damage = records;
        // This coordinator's own turn repairs what needs no other.
        for id in member.raft.peers().into_keys().filter(|id| busy.insert(*id)) {
            pulls.push(async move {
                let outcome =
                    if id == member.id { reindex(member).await } else { pull(member, id).await };
                (id, outcome)
            });
        }
    }
}

/// Answers the pull of another coordinator.
pub(crate) async fn changes(
    member: &Member,
    after: HistoryCursor,
) -> Result<HistoryPage, HistoryError> {
    let incarnation = member.incarnation;
    let read = member.history.read(move |db| {
        let mut page = db.changes(after)?;
        if !page.has_more {
            page.recorded = db.recorded(incarnation)?;
        }
        Ok(page)
    });
    read.await
}

/// Copies all that one coordinator has.
pub(crate) async fn pull(member: &Member, from: MemberId) -> Result<(), String> {
    let history = &member.history;
    let Some(peer) = member.address_of(from) else { return Ok(()) };
    let mut cursor = history.read(move |db| db.cursor(from)).await.map_err(failed)?;
    for pages in 0.. {
        let page = match member.peers.history(from, &peer.address, cursor).await {
            // Versions before 0.6.0 have none.
            Err(error) if error.is_unimplemented() => return Ok(()),
            page => page.map_err(failed)?,
        };
        if page.has_more && (cursor.sequence == 0 || pages >= BEHIND_PAGES) {
            let problem = "the job history is still being copied here";
            lock(&history.store.health).set(Concern::Copying, Some(problem.into()));
        }
        if let Some(next) = page.next.filter(|next| *next != cursor) {
            let records = page.records;
            let store = history.write(move |db| {
                db.put(&records)?;
                db.set_cursor(from, next)
            });
            store.await?;
            cursor = next;
        }
        if !page.has_more {
            fill_gaps(member, page.recorded).await?;
            break;
        }
    }
    lock(&history.store.health).set(Concern::Copying, None);
    fetch_damaged(member, from, &peer.address).await
}

/// Shrinks the gaps by the entries whose records were just copied.
async fn fill_gaps(member: &Member, recorded: Vec<LogRange>) -> Result<(), String> {
    let gaps = member.history.health().gaps;
    if gaps.iter().all(|gap| subtract(gap.entries, &recorded) == [gap.entries]) {
        return Ok(());
    }
    let incarnation = member.incarnation;
    member.history.write(move |db| db.fill_gaps(incarnation, &recorded)).await?;
    maintenance::refresh(member).await;
    tracing::info!("copied missing records of the job history from another coordinator");
    Ok(())
}

/// Replaces damaged records by a coordinator's copies, until it has no more to offer.
async fn fetch_damaged(member: &Member, from: MemberId, address: &str) -> Result<(), String> {
    let history = &member.history;
    let mut previous = None;
    while history.store.damaged_records() > 0 {
        let wanted = history.read(|db| db.damaged_records()).await.map_err(failed)?;
        if previous.replace(wanted.clone()).as_ref() == Some(&wanted) {
            break;
        }
        let copies = match member.peers.fetch_history(from, address, wanted).await {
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

/// Repairs the records of which only the index entries are damaged.
async fn reindex(member: &Member) -> Result<(), String> {
    let history = &member.history;
    if history.store.damaged_records() == 0 {
        return Ok(());
    }
    if !history.read(|db| db.misindexed_records()).await.map_err(failed)?.is_empty() {
        history.write(|db| db.reindex()).await?;
    }
    history.read(|db| db.damaged_records()).await.map(drop).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> String {
    format!("cannot copy the job history: {error}")
}
