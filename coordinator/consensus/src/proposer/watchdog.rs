//! The disk watchdog. It triggers a snapshot when the log has grown, limits how long the log's
//! compaction is delayed, and makes a leader with a stuck disk transfer its leadership or exit.

use crate::disk_space::DiskSpace;
use crate::limits::{COMPACTION_DELAY_LOG_BYTES_MAX, SNAPSHOT_TRIGGER_LOG_BYTES};
use crate::raft::{Consensus, FatalError, FatalErrorSlot, Role, SharedState};
use crate::storage::Log;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::LogIndex;

/// How often the watchdog checks the log.
const CHECK_INTERVAL_MS: u64 = 100;

/// Counts the consecutive checks at which the current flush had exceeded its timeout.
#[derive(Debug, Default)]
struct StuckFlushDetector {
    stuck_check_count: u64,
}

/// The condition of the current flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlushHealth {
    /// No flush has exceeded the timeout.
    Healthy,
    /// The flush has exceeded the timeout.
    Stuck,
    /// The flush has been stuck for so long that the process must exit.
    Fatal,
}

impl StuckFlushDetector {
    /// Records one check of a flush that has been running for `flush_elapsed_ms`.
    ///
    /// After the process resumes from a suspension, a flush can seem old although it is about to
    /// complete. So `Fatal` requires both that the flush has run for twice `timeout_ms`, and that
    /// consecutive checks have observed it as stuck for `timeout_ms`.
    fn observe(&mut self, flush_elapsed_ms: u64, timeout_ms: u64) -> FlushHealth {
        if flush_elapsed_ms < timeout_ms {
            self.stuck_check_count = 0;
            return FlushHealth::Healthy;
        }
        let observed_stuck_ms = self.stuck_check_count * CHECK_INTERVAL_MS;
        self.stuck_check_count += 1;
        if flush_elapsed_ms > 2 * timeout_ms && observed_stuck_ms >= timeout_ms {
            FlushHealth::Fatal
        } else {
            FlushHealth::Stuck
        }
    }
}

/// The components that the watchdog's Tokio task uses.
pub(super) struct DiskWatchdog {
    pub(super) consensus: Consensus,
    pub(super) log: Log,
    pub(super) shared_state: SharedState,
    pub(super) disk_space: DiskSpace,
    /// A leader transfers its leadership when a flush takes longer than this. If no other member
    /// has taken over after twice this time, the process exits.
    pub(super) flush_timeout_ms: u64,
    pub(super) fatal_error: FatalErrorSlot,
    pub(super) stop: CancellationToken,
}

impl DiskWatchdog {
    /// Runs until `stop` is cancelled, Raft stops, or the disk is fatally stuck.
    pub(super) async fn run(self) {
        let mut ticks = interval(Duration::from_millis(CHECK_INTERVAL_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut appended_bytes_at_snapshot = 0;
        // No snapshot is taken until the entries found at startup are applied. Before that, a
        // snapshot would free too little of the log.
        let (_, last_position) = self.log.purged_and_last_positions();
        let startup_last_index = last_position.map_or(LogIndex(0), |position| position.index);
        let applied_index_rx = self.shared_state.watch_applied_index();
        let mut has_requested_transfer = false;
        let mut detector = StuckFlushDetector::default();
        let mut appended_bytes_when_blocked = None;
        let role_watcher = self.consensus.watch_role();
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick() => (),
            }
            appended_bytes_when_blocked = self.limit_compaction_delay(appended_bytes_when_blocked);
            let snapshot_bytes = self.consensus.latest_snapshot().map_or(0, |(_, bytes)| bytes);
            let has_replayed_log = *applied_index_rx.borrow() >= startup_last_index;
            // Take no snapshot on a nearly full disk: running out of space during a snapshot can
            // stop the member. The log can still grow, into the disk space that is reserved for it.
            if has_replayed_log
                && !self.disk_space.is_low()
                && self.log.appended_bytes() - appended_bytes_at_snapshot
                    > SNAPSHOT_TRIGGER_LOG_BYTES.max(snapshot_bytes)
            {
                appended_bytes_at_snapshot = self.log.appended_bytes();
                if self.consensus.trigger_snapshot().await.is_err() {
                    return;
                }
            }
            let flush_elapsed_ms = self.log.flush_elapsed_ms();
            let is_leader = matches!(role_watcher.current(), Role::Leader(_));
            // Only a leader acts on a stuck flush, so a follower always counts as healthy.
            let leader_flush_elapsed_ms = if is_leader { flush_elapsed_ms } else { 0 };
            let health = detector.observe(leader_flush_elapsed_ms, self.flush_timeout_ms);
            if health == FlushHealth::Healthy {
                has_requested_transfer = false;
                continue;
            }
            // A single voter has no successor, so it can only wait for its disk.
            if self.consensus.voters().len() <= 1 {
                continue;
            }
            if health == FlushHealth::Fatal {
                return self.fatal_error.set_if_first(FatalError::StuckDisk(flush_elapsed_ms));
            }
            let successor = self.consensus.successor_candidates().first().copied();
            let successor = successor.filter(|_| !has_requested_transfer);
            if let Some(successor) = successor {
                tracing::warn!(
                    stuck_ms = flush_elapsed_ms,
                    %successor,
                    "the disk is stuck; transferring leadership"
                );
                has_requested_transfer =
                    self.consensus.transfer_leadership(successor).await.is_ok();
            }
        }
    }

    /// Log compaction is blocked until the history recorder has processed the entries. This
    /// function unblocks it early if the log threatens to fill the disk.
    ///
    /// `appended_bytes_when_blocked` is the log's count of appended bytes at the first check that
    /// found the compaction blocked. Returns the count to pass at the next check, or `None` if the
    /// compaction is not blocked.
    fn limit_compaction_delay(&self, appended_bytes_when_blocked: Option<u64>) -> Option<u64> {
        let snapshot_index = self.shared_state.compaction_delay.blocked_snapshot_index()?;
        let appended_bytes = self.log.appended_bytes();
        let appended_bytes_when_blocked = appended_bytes_when_blocked.unwrap_or(appended_bytes);
        if !self.disk_space.is_low()
            && appended_bytes - appended_bytes_when_blocked <= COMPACTION_DELAY_LOG_BYTES_MAX
        {
            return Some(appended_bytes_when_blocked);
        }
        tracing::warn!(
            index = %snapshot_index,
            "compacting log entries that the history has not recorded"
        );
        self.shared_state.compaction_delay.release_through(snapshot_index);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_flush_is_fatal_after_twice_the_timeout() {
        let timeout_ms = 500;
        let mut detector = StuckFlushDetector::default();
        let results: Vec<FlushHealth> = (0..=11)
            .map(|check_index| detector.observe(check_index * CHECK_INTERVAL_MS, timeout_ms))
            .collect();
        assert!(results[..5].iter().all(|health| *health == FlushHealth::Healthy), "{results:?}");
        assert!(results[5..11].iter().all(|health| *health == FlushHealth::Stuck), "{results:?}");
        assert_eq!(results[11], FlushHealth::Fatal);
    }

    #[test]
    fn flush_gets_a_full_timeout_after_a_process_suspension() {
        let timeout_ms = 500;
        let mut detector = StuckFlushDetector::default();
        let mut observe = |flush_elapsed_ms: u64| detector.observe(flush_elapsed_ms, timeout_ms);
        // The process was suspended for a minute, in the middle of a flush.
        assert_eq!(observe(60_000), FlushHealth::Stuck);
        assert_eq!(observe(60_100), FlushHealth::Stuck);
        assert_eq!(observe(0), FlushHealth::Healthy);
        assert_eq!(observe(60_000), FlushHealth::Stuck, "a completed flush resets the count");
        let later_results: Vec<FlushHealth> =
            (1..=5).map(|check_index| observe(60_000 + check_index * 100)).collect();
        assert_eq!(
            later_results,
            [
                FlushHealth::Stuck,
                FlushHealth::Stuck,
                FlushHealth::Stuck,
                FlushHealth::Stuck,
                FlushHealth::Fatal
            ]
        );
    }
}
