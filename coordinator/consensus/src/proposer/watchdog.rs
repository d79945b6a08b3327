//! The disk watchdog. It triggers a snapshot when the log has grown, and makes a leader with a
//! stuck disk transfer its leadership or exit.

use crate::disk_space::DiskSpace;
use crate::limits::{LOG_HELD_BYTES_MAX, LOG_SNAPSHOT_BYTES};
use crate::raft::{Consensus, FatalError, Fault, Role, Shared};
use crate::storage::Log;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use yard_common::id::LogIndex;

/// How often the watchdog checks the log.
const PERIOD_MS: u64 = 100;

/// Counts the consecutive checks at which the current flush had exceeded its timeout.
#[derive(Debug, Default)]
struct Looks {
    stuck_checks: u64,
}

/// The condition of the current flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// No flush has exceeded the timeout.
    Fine,
    /// The flush has exceeded the timeout.
    Stuck,
    /// The flush has been stuck for so long that the process must exit.
    Hopeless,
}

impl Looks {
    /// Records one check of a flush that has been running for `flushing_ms`.
    ///
    /// A process that resumes from a suspension finds a flush that looks old, but is about to
    /// complete. So `Fatal` also requires that the checks themselves have observed the flush as
    /// stuck for `timeout_ms`.
    fn see(&mut self, flushing_ms: u64, timeout_ms: u64) -> Seen {
        if flushing_ms < timeout_ms {
            self.stuck_checks = 0;
            return Seen::Fine;
        }
        let observed_stuck_ms = self.stuck_checks * PERIOD_MS;
        self.stuck_checks += 1;
        if flushing_ms > 2 * timeout_ms && observed_stuck_ms >= timeout_ms {
            Seen::Hopeless
        } else {
            Seen::Stuck
        }
    }
}

/// The components that the watchdog's Tokio task uses.
pub(super) struct Watchdog {
    pub(super) consensus: Consensus,
    pub(super) log: Log,
    pub(super) shared: Shared,
    pub(super) disk_space: DiskSpace,
    /// A leader transfers its leadership when a flush takes longer than this. If no other member
    /// has taken over after twice this time, the process exits.
    pub(super) stuck_ms: u64,
    pub(super) fault: Fault,
    pub(super) stop: CancellationToken,
}

impl Watchdog {
    /// Runs until `stop` is cancelled, Raft stops, or the disk is fatally stuck.
    pub(super) async fn run(self) {
        let mut ticks = interval(Duration::from_millis(PERIOD_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut written_bytes_at_snapshot = 0;
        // No snapshot is taken until the entries found at startup are applied: an earlier snapshot
        // would free too little of the log.
        let (_, last_position) = self.log.ends();
        let startup_last_index = last_position.map_or(LogIndex(0), |position| position.index);
        let applied_index = self.shared.index();
        let mut has_requested_transfer = false;
        let mut detector = Looks::default();
        let mut written_bytes_at_hold = None;
        let role_watcher = self.consensus.roles();
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick() => (),
            }
            written_bytes_at_hold = self.limit_hold(written_bytes_at_hold);
            let snapshot_bytes = self.consensus.snapshot().map_or(0, |(_, bytes)| bytes);
            let has_replayed_log = *applied_index.borrow() >= startup_last_index;
            // On a nearly full disk, a snapshot that runs out of space can stop the member, whereas
            // the log can continue in its reserve.
            if has_replayed_log
                && !self.disk_space.is_low()
                && self.log.written() - written_bytes_at_snapshot
                    > LOG_SNAPSHOT_BYTES.max(snapshot_bytes)
            {
                written_bytes_at_snapshot = self.log.written();
                if self.consensus.take_snapshot().await.is_err() {
                    return;
                }
            }
            let flushing_ms = self.log.flushing_ms();
            let is_leader = matches!(role_watcher.current(), Role::Leads(_));
            let health = detector.see(if is_leader { flushing_ms } else { 0 }, self.stuck_ms);
            if health == Seen::Fine {
                has_requested_transfer = false;
                continue;
            }
            // A single voter has no successor, so it can only wait for its disk.
            if self.consensus.voters().len() <= 1 {
                continue;
            }
            if health == Seen::Hopeless {
                return self.fault.set(FatalError::StuckDisk(flushing_ms));
            }
            let successor = self.consensus.successors().first().copied();
            let successor = successor.filter(|_| !has_requested_transfer);
            if let Some(successor) = successor {
                tracing::warn!(
                    stuck_ms = flushing_ms,
                    %successor,
                    "the disk is stuck; transferring leadership"
                );
                has_requested_transfer = self.consensus.transfer(successor).await.is_ok();
            }
        }
    }

    /// Overrides the compaction hold if the log threatens to fill the disk.
    ///
    /// `written_bytes_at_hold` is the log's write counter at the first check that found the
    /// snapshot blocked. Returns its value for the next check: `None` if no snapshot is blocked any
    /// more.
    fn limit_hold(&self, written_bytes_at_hold: Option<u64>) -> Option<u64> {
        let index = self.shared.hold.blocked_snapshot()?;
        let written_bytes = self.log.written();
        let written_bytes_at_hold = written_bytes_at_hold.unwrap_or(written_bytes);
        if !self.disk_space.is_low() && written_bytes - written_bytes_at_hold <= LOG_HELD_BYTES_MAX
        {
            return Some(written_bytes_at_hold);
        }
        tracing::warn!(%index, "compacting log entries that the history has not recorded");
        self.shared.hold.release_through(index);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_that_hangs_is_hopeless_after_as_long_again() {
        let timeout_ms = 500;
        let mut detector = Looks::default();
        let results: Vec<Seen> =
            (0..=11).map(|check| detector.see(check * PERIOD_MS, timeout_ms)).collect();
        assert!(results[..5].iter().all(|health| *health == Seen::Fine), "{results:?}");
        assert!(results[5..11].iter().all(|health| *health == Seen::Stuck), "{results:?}");
        assert_eq!(results[11], Seen::Hopeless);
    }

    #[test]
    fn a_process_that_stood_still_gives_its_disk_the_time_to_go_on() {
        let timeout_ms = 500;
        let mut detector = Looks::default();
        let mut observe = |flushing_ms: u64| detector.see(flushing_ms, timeout_ms);
        // The process was suspended for a minute, in the middle of a flush.
        assert_eq!(observe(60_000), Seen::Stuck);
        assert_eq!(observe(60_100), Seen::Stuck);
        assert_eq!(observe(0), Seen::Fine);
        assert_eq!(observe(60_000), Seen::Stuck, "a completed flush resets the count");
        let later_results: Vec<Seen> = (1..=5).map(|check| observe(60_000 + check * 100)).collect();
        assert_eq!(
            later_results,
            [Seen::Stuck, Seen::Stuck, Seen::Stuck, Seen::Stuck, Seen::Hopeless]
        );
    }
}
