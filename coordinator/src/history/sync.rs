//! Copies the changes of the other coordinators' databases.

use super::Concern;
use crate::member::Member;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use yard_common::id::MemberId;

const PERIOD: Duration = Duration::from_secs(5);
/// A coordinator that is behind by this many pages warns its readers.
const BEHIND_PAGES: usize = 64;

pub(super) async fn run(member: &Member) {
    if member.caught_up.changes().wait_for(|is_done| *is_done).await.is_err() {
        return;
    }
    // A coordinator that hangs must not delay the copies from the others.
    let (mut pulls, mut busy, mut ticks) =
        (FuturesUnordered::new(), BTreeSet::new(), interval(PERIOD));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some((id, outcome)) = pulls.next() => {
                busy.remove(&id);
                if let Err::<(), String>(error) = outcome {
                    tracing::debug!(%id, error, "cannot copy the job history of a coordinator");
                }
            }
            _ = ticks.tick() => {
                let others = member.raft.peers().into_keys().filter(|id| *id != member.id);
                for id in others.filter(|id| busy.insert(*id)) {
                    pulls.push(async move { (id, pull(member, id).await) });
                }
            }
        }
    }
}

/// Copies all that one coordinator has.
pub(crate) async fn pull(member: &Member, from: MemberId) -> Result<(), String> {
    let history = &member.history;
    let Some(peer) = member.address_of(from) else { return Ok(()) };
    let failed = |error: &dyn std::fmt::Display| format!("cannot copy the job history: {error}");
    let mut cursor =
        history.read(move |db| db.cursor(from)).await.map_err(|error| failed(&error))?;
    for pages in 0.. {
        let page = match member.peers.history(from, &peer.address, cursor).await {
            // Versions before 0.6.0 have none.
            Err(error) if error.is_unimplemented() => return Ok(()),
            page => page.map_err(|error| failed(&error))?,
        };
        if page.has_more && (cursor.sequence == 0 || pages >= BEHIND_PAGES) {
            history.store.set_problem(
                Concern::Copying,
                Some("the job history is still being copied here".into()),
            );
        }
        history.put(page.records.into()).await?;
        if let Some(next) = page.next.filter(|next| *next != cursor) {
            history
                .write(move |db| db.set_cursor(from, next))
                .await
                .map_err(|error| failed(&error))?;
            cursor = next;
        }
        if !page.has_more {
            break;
        }
    }
    history.store.set_problem(Concern::Copying, None);
    history.store.set_problem(Concern::Gap, None);
    Ok(())
}
