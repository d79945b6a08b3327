//! Monitors free disk space, and decides when a leader must reject new work.
//!
//! A Raft member (a coordinator) whose disk is nearly full rejects new work, such as job
//! submissions. (Log messages already call such a disk "full".) The member uses the remaining space
//! for commands that finish or cancel jobs, for membership changes and for leader changes. Part of
//! that space is set aside in a `ReserveFile`, which becomes the Raft log's next segment when the
//! disk is completely full. Once the reserve is used up too, the member stores only Raft votes. It
//! keeps running throughout, and recovers automatically when space is freed.

use crate::consistency::ConsistencyChecker;
use crate::disk_space::DiskSpace;
use crate::env::{Env, run_blocking};
use crate::raft::{Consensus, FatalError, FatalErrorSlot, Role};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::MemberId;

/// How often the free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Another member's disk status is ignored once it is this old.
const STATUS_AGE_MS_MAX: u64 = 3_000;
/// The number of checks that a leader skips before it retries a leadership transfer.
const CHECKS_BETWEEN_LEADERSHIP_TRANSFERS: u32 = 10;

/// Checks the free space periodically. If this member is the leader and its disk is nearly full,
/// transfers the leadership to another member.
pub(super) struct DiskMonitor {
    pub(super) disk_space: DiskSpace,
    /// Supplies the disk status of the other members.
    pub(super) consistency_checker: ConsistencyChecker,
    pub(super) consensus: Consensus,
    pub(super) env: Arc<dyn Env>,
    pub(super) fatal_error: FatalErrorSlot,
    pub(super) stop: CancellationToken,
}

impl DiskMonitor {
    /// Runs until `stop` is cancelled or the disk fails.
    pub(super) async fn run(self) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut checks_to_skip = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick() => (),
            }
            let disk_space = self.disk_space.clone();
            let snapshot = self.consensus.latest_snapshot();
            let snapshot_bytes = snapshot.map_or(0, |(_, bytes)| bytes);
            let pending_refresh =
                run_blocking(&*self.env, move || disk_space.refresh(snapshot_bytes));
            let free_bytes = || self.disk_space.free_bytes();
            match pending_refresh.await {
                // The disk has not crossed the low-space threshold since the previous check.
                Ok(None) => {}
                Ok(Some(is_space_low)) => {
                    if is_space_low {
                        tracing::warn!(
                            free_bytes = free_bytes(),
                            "the disk is full: rejecting new work"
                        );
                    } else {
                        tracing::info!(
                            free_bytes = free_bytes(),
                            "the disk has free space again: accepting new work"
                        );
                    }
                }
                Err(error) => return self.fatal_error.set_if_first(FatalError::Storage(error)),
            }
            checks_to_skip = if self.disk_space.is_low() && checks_to_skip == 0 {
                self.transfer_leadership_and_get_backoff().await
            } else {
                checks_to_skip.saturating_sub(1)
            };
        }
    }

    /// If this member is the leader, asks a voter with free space to take over. Returns the
    /// backoff: the number of checks to skip before the next try.
    async fn transfer_leadership_and_get_backoff(&self) -> u32 {
        if !matches!(self.consensus.watch_role().current(), Role::Leader(_)) {
            return 0;
        }
        let peer_statuses = self.consistency_checker.peer_statuses();
        let voters = self.consensus.voters();
        let has_free_space = |member: &MemberId| {
            peer_statuses.get(member).is_some_and(|(status, age_ms)| {
                !status.is_disk_space_low && *age_ms < STATUS_AGE_MS_MAX
            })
        };
        // A lagging or unreachable voter could not take over, and the leader accepts no writes
        // while it waits for the transfer.
        let Some(view) = self.consensus.leader_view() else { return 0 };
        let can_lead = |member: &MemberId| {
            let membership = &view.membership;
            membership.caught_up_members.contains(member)
                && membership.responsive_members.contains(member)
        };
        let Some(successor) =
            voters.into_iter().find(|member| has_free_space(member) && can_lead(member))
        else {
            return 0;
        };
        tracing::warn!(to = %successor, "the disk is full; transferring leadership");
        // If the transfer fails, a later check retries it.
        let _ = self.consensus.transfer_leadership(successor).await;
        CHECKS_BETWEEN_LEADERSHIP_TRANSFERS
    }
}

/// Whether a leader must reject new work: its own disk is nearly full, or fewer than a majority of
/// the voters have free space.
pub(super) fn lacks_space_for_new_work(
    own_disk: &DiskSpace,
    checker: &ConsistencyChecker,
    voters: &BTreeSet<MemberId>,
) -> bool {
    if own_disk.is_low() {
        return true;
    }
    let full_voters = checker.peer_statuses().into_iter().filter(|(member, (status, age_ms))| {
        status.is_disk_space_low && *age_ms < STATUS_AGE_MS_MAX && voters.contains(member)
    });
    let voters_with_space = voters.len().saturating_sub(full_voters.count());
    let majority = voters.len() / 2 + 1;
    voters_with_space < majority && voters.len() > 1
}
