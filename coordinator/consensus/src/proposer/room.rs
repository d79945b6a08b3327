//! Monitors free disk space, and decides when a leader must reject new work.
//!
//! A member whose disk is nearly full rejects new work. It uses the remaining space for commands
//! that finish or cancel jobs, for membership changes and for leader changes. Part of that space is
//! permanently reserved in a file, which becomes part of the log when the disk has no other space
//! (`storage::Reserve`). Once the reserve is used up too, the member stores only votes. It keeps
//! running throughout, and recovers automatically when space is freed.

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

/// How often the free space is checked.
const PERIOD: Duration = Duration::from_millis(500);
/// Another member's disk status is ignored once it is this old.
const HEARD_MS_MAX: u64 = 3_000;
/// The number of checks that a leader skips before it retries a leadership transfer.
const HAND_OVER_LOOKS: u32 = 10;

/// Checks the free space periodically, and transfers leadership away from a full disk.
pub(super) struct Janitor {
    pub(super) disk_space: DiskSpace,
    pub(super) checker: ConsistencyChecker,
    pub(super) consensus: Consensus,
    pub(super) env: Arc<dyn Env>,
    pub(super) fault: Fault,
    pub(super) stop: CancellationToken,
}

impl Janitor {
    /// Runs until `stop` is cancelled or the disk fails.
    pub(super) async fn run(self) {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut checks_until_transfer = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick() => (),
            }
            let disk_space = self.disk_space.clone();
            let snapshot = self.consensus.snapshot();
            let snapshot_bytes = snapshot.map_or(0, |(_, bytes)| bytes);
            let low_space_change =
                run_blocking(&*self.env, move || disk_space.look(snapshot_bytes));
            let free_bytes = || self.disk_space.free_bytes();
            match low_space_change.await {
                Ok(None) => {}
                Ok(Some(is_low)) => {
                    if is_low {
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
                Err(error) => return self.fault.set(FatalError::Storage(error)),
            }
            checks_until_transfer = if self.disk_space.is_low() && checks_until_transfer == 0 {
                self.hand_over().await
            } else {
                checks_until_transfer.saturating_sub(1)
            };
        }
    }

    /// Asks a voter with free space to become the leader. Returns the number of checks to skip
    /// before the next attempt.
    async fn hand_over(&self) -> u32 {
        if !matches!(self.consensus.roles().current(), Role::Leads(_)) {
            return 0;
        }
        let peer_statuses = self.checker.others();
        let voters = self.consensus.voters();
        let has_free_space = |member: &MemberId| {
            peer_statuses
                .get(member)
                .is_some_and(|(status, age_ms)| !status.is_full && *age_ms < HEARD_MS_MAX)
        };
        // A lagging or unreachable voter could not take over, and the leader accepts no writes
        // while it waits for the transfer.
        let Some(view) = self.consensus.view() else { return 0 };
        let can_lead = |member: &MemberId| {
            let membership = &view.standing;
            membership.caught_up.contains(member) && membership.answers.contains(member)
        };
        let Some(successor) =
            voters.into_iter().find(|member| has_free_space(member) && can_lead(member))
        else {
            return 0;
        };
        tracing::warn!(to = %successor, "the disk is full; transferring leadership");
        // If the transfer fails, a later check retries it.
        let _ = self.consensus.transfer(successor).await;
        HAND_OVER_LOOKS
    }
}

/// Whether a leader must reject new work: its own disk is nearly full, or fewer than a majority of
/// the voters have free space.
pub(super) fn is_short(
    own_disk: &DiskSpace,
    checker: &ConsistencyChecker,
    voters: &BTreeSet<MemberId>,
) -> bool {
    if own_disk.is_low() {
        return true;
    }
    let full_voters = checker.others().into_iter().filter(|(member, (status, age_ms))| {
        status.is_full && *age_ms < HEARD_MS_MAX && voters.contains(member)
    });
    let count_with_space = voters.len().saturating_sub(full_voters.count());
    let majority = voters.len() / 2 + 1;
    count_with_space < majority && voters.len() > 1
}
