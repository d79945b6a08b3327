//! What is taken while the disk has too little room.
//!
//! A member whose disk is almost full takes no new work: what there is, it keeps for the ends of
//! what runs, for cancels, for members and leaders. Some of that it keeps for good, in a file that
//! becomes part of the log when nothing else is left (`storage::Reserve`). When that is used up,
//! too, it takes nothing but votes. It goes on living all the while, and comes back by itself.

use crate::consistency::ConsistencyChecker;
use crate::disk_space::DiskSpace;
use crate::env::{Env, run_blocking};
use crate::raft::{Consensus, FatalError, Fault, Role};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::MemberId;

/// Period of the looks at the disk.
const PERIOD: Duration = Duration::from_millis(500);
/// What was heard of another member's disk is good for so long, in milliseconds.
const HEARD_MS_MAX: u64 = 3_000;
/// Looks until a leader that could not hand over tries again.
const HAND_OVER_LOOKS: u32 = 10;

/// Looks after the room of a member.
pub(super) struct Janitor {
    pub(super) disk_space: DiskSpace,
    pub(super) checker: ConsistencyChecker,
    pub(super) consensus: Consensus,
    pub(super) env: Arc<dyn Env>,
    pub(super) fault: Fault,
    pub(super) stop: CancellationToken,
}

impl Janitor {
    /// Runs until it is stopped.
    pub(super) async fn run(self) {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut wait = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick() => (),
            }
            let space = self.disk_space.clone();
            let snapshot = self.consensus.snapshot();
            let snapshot_bytes = snapshot.map_or(0, |(_, bytes)| bytes);
            let look = run_blocking(&*self.env, move || space.look(snapshot_bytes));
            let free_bytes = || self.disk_space.free_bytes();
            match look.await {
                Ok(None) => {}
                Ok(Some(true)) => {
                    tracing::warn!(
                        free_bytes = free_bytes(),
                        "the disk is full: rejecting new work"
                    );
                }
                Ok(Some(false)) => {
                    tracing::info!(
                        free_bytes = free_bytes(),
                        "the disk has free space again: accepting new work"
                    );
                }
                Err(error) => return self.fault.set(FatalError::Storage(error)),
            }
            wait = if self.disk_space.is_low() && wait == 0 {
                self.hand_over().await
            } else {
                wait.saturating_sub(1)
            };
        }
    }

    /// Lets a voter with room lead instead. Returns for how many looks to wait for it.
    async fn hand_over(&self) -> u32 {
        if !matches!(self.consensus.roles().current(), Role::Leads(_)) {
            return 0;
        }
        let others = self.checker.others();
        let voters = self.consensus.voters();
        let has_room = |member: &MemberId| {
            others.get(member).is_some_and(|(own, ms)| !own.is_full && *ms < HEARD_MS_MAX)
        };
        // One that lacks much of the log could not take the lead, and a leader that waits for it
        // does nothing meanwhile.
        let Some(view) = self.consensus.view() else { return 0 };
        let fit = |member: &MemberId| {
            let standing = &view.standing;
            standing.caught_up.contains(member) && standing.answers.contains(member)
        };
        let Some(to) = voters.into_iter().find(|member| has_room(member) && fit(member)) else {
            return 0;
        };
        tracing::warn!(%to, "the disk is full; transferring leadership");
        // Whether it takes the lead will be seen.
        let _ = self.consensus.transfer(to).await;
        HAND_OVER_LOOKS
    }
}

/// Whether so many voters have too little room that a leader should keep what is left.
pub(super) fn is_short(
    own: &DiskSpace,
    checker: &ConsistencyChecker,
    voters: &BTreeSet<MemberId>,
) -> bool {
    if own.is_low() {
        return true;
    }
    let full = checker
        .others()
        .into_iter()
        .filter(|(member, (own, ms))| own.is_full && *ms < HEARD_MS_MAX && voters.contains(member));
    let with_room = voters.len().saturating_sub(full.count());
    with_room < voters.len() / 2 + 1 && voters.len() > 1
}
