//! Tracks when a coordinator is overloaded, so that it does not mistake its own delay for a failure
//! of nodes. The idea is that of Lifeguard (Dadgar, Phillips and Currey, 2018).
//!
//! A coordinator is *overloaded* if its own work waits too long for a CPU, or if the heartbeats of
//! many nodes arrive late. The second sign also reveals a congested network, and a fleet that is
//! reconnecting. The time in which a coordinator was overloaded is *excused*: it does not count
//! toward the age of a node's last heartbeat. The excused time has a limit, so that a dead node is
//! detected even if the overload never ends.
//!
//! An excuse only delays the coordinator's promise not to renew a lease, so the safety of leases
//! does not depend on this module.

use crate::mutant;
use std::collections::BTreeSet;
use yard_common::id::NodeId;

/// The shortest delay of a coordinator's own work that counts as overload, in milliseconds. It is a
/// quarter of `SUSPECT_AFTER_MS`, the time without a heartbeat after which a node is suspect.
const DELAY_MS_MIN: u64 = 250;
/// Longer delays count as this long. They are pauses of the process, and not queueing.
const DELAY_MS_MAX: u64 = 30_000;
/// The peak delay decays linearly: it falls by the elapsed time divided by this number.
const PEAK_DECAY_DIVISOR: u64 = 8;
/// A node may need this many passes through a coordinator's queue for one heartbeat: for the TLS
/// handshake, the stream and the renewal.
const DELAYS_PER_HEARTBEAT: u64 = 4;
/// The longest time for which one sign of overload is remembered, in milliseconds.
const SIGN_VALIDITY_MS_MAX: u64 = 5_000;
/// The fixed part of the limit on one node's excused time, in milliseconds. The limit also grows
/// with the size of the fleet and with the coordinator's delay.
const EXCUSED_LIMIT_BASE_MS: u64 = 25_000;
/// How much that limit grows per node of the fleet, in milliseconds. This extra time lets all nodes
/// reconnect to a coordinator that has only a fraction of a core for their handshakes.
const EXCUSED_LIMIT_MS_PER_NODE: u64 = 10;
/// Late heartbeats are a sign of overload if they come from this percentage of all nodes.
const LATE_NODES_PERCENT: usize = 1;
/// Late heartbeats from fewer nodes than this are more likely a problem of those nodes.
const LATE_NODES_MIN: usize = 10;

/// The periods in which a coordinator was overloaded. All times are from its own boot clock.
#[derive(Clone, Debug, Default)]
pub struct OverloadTracker {
    /// The end of the latest period, which is in the future while the coordinator is overloaded.
    overloaded_until_ms: u64,
    /// The total length of all periods, up to `overloaded_until_ms`.
    total_ms: u64,
    /// The longest recent delay, as of `peak_at_ms`.
    peak_delay_ms: u64,
    peak_at_ms: u64,
    /// The nodes that have sent a late heartbeat since `late_since_ms`.
    late_nodes: BTreeSet<NodeId>,
    late_since_ms: u64,
}

/// A reading of the total time for which a coordinator has been overloaded. The default is the
/// reading at the coordinator's start.
#[derive(Clone, Copy, Debug, Default)]
pub struct OverloadMark {
    total_ms: u64,
}

/// The fewest nodes whose late heartbeats are a sign of overload, in a fleet of `node_count` nodes.
#[must_use]
pub fn many_nodes_threshold(node_count: usize) -> usize {
    LATE_NODES_MIN.max(node_count * LATE_NODES_PERCENT / 100)
}

impl OverloadTracker {
    /// Records that work of this coordinator has waited for `delay_ms`, until now.
    pub fn record_delay(&mut self, delay_ms: u64, now_ms: u64) {
        if delay_ms < DELAY_MS_MIN {
            return;
        }
        let delay_ms = delay_ms.min(DELAY_MS_MAX);
        self.peak_delay_ms = delay_ms.max(self.decayed_peak_ms(now_ms));
        self.peak_at_ms = now_ms;
        let validity_ms = (DELAYS_PER_HEARTBEAT * delay_ms).min(SIGN_VALIDITY_MS_MAX);
        self.add_period(now_ms.saturating_sub(delay_ms), now_ms.saturating_add(validity_ms));
    }

    /// Records a heartbeat that was overdue by more than `SUSPECT_AFTER_MS`, in a fleet of
    /// `node_count` nodes.
    pub fn record_late_heartbeat(&mut self, node: NodeId, node_count: usize, now_ms: u64) {
        if now_ms.saturating_sub(self.late_since_ms) > SIGN_VALIDITY_MS_MAX {
            self.late_nodes.clear();
        }
        if self.late_nodes.is_empty() {
            self.late_since_ms = now_ms;
        }
        self.late_nodes.insert(node);
        if self.late_nodes.len() >= many_nodes_threshold(node_count) {
            self.late_nodes.clear();
            self.add_period(self.late_since_ms, now_ms.saturating_add(SIGN_VALIDITY_MS_MAX));
        }
    }

    /// Whether the coordinator is overloaded.
    #[must_use]
    pub fn is_overloaded(&self, now_ms: u64) -> bool {
        now_ms < self.overloaded_until_ms
    }

    /// The longest recent delay of the coordinator's own work; 0 unless it is overloaded.
    #[must_use]
    pub fn delay_ms(&self, now_ms: u64) -> u64 {
        if self.is_overloaded(now_ms) { self.decayed_peak_ms(now_ms) } else { 0 }
    }

    /// The current reading, from which [`Self::excused_ms`] can count later.
    #[must_use]
    pub fn mark(&self, now_ms: u64) -> OverloadMark {
        let future_ms = self.overloaded_until_ms.saturating_sub(now_ms);
        OverloadMark { total_ms: self.total_ms.saturating_sub(future_ms) }
    }

    /// How much of the time since `since` is excused, in a fleet of `node_count` nodes.
    #[must_use]
    pub fn excused_ms(&self, since: OverloadMark, node_count: usize, now_ms: u64) -> u64 {
        if mutant!("overload_blamed_on_nodes") {
            return 0;
        }
        let overloaded_ms = self.mark(now_ms).total_ms.saturating_sub(since.total_ms);
        let limit_ms = EXCUSED_LIMIT_BASE_MS
            + EXCUSED_LIMIT_MS_PER_NODE * node_count as u64
            + DELAYS_PER_HEARTBEAT * self.decayed_peak_ms(now_ms);
        overloaded_ms.min(limit_ms)
    }

    fn decayed_peak_ms(&self, now_ms: u64) -> u64 {
        let decay_ms = now_ms.saturating_sub(self.peak_at_ms) / PEAK_DECAY_DIVISOR;
        self.peak_delay_ms.saturating_sub(decay_ms)
    }

    /// Adds a period of overload. Only its part after `overloaded_until_ms` counts, so that no time
    /// is counted twice.
    fn add_period(&mut self, start_ms: u64, end_ms: u64) {
        self.total_ms += end_ms.saturating_sub(start_ms.max(self.overloaded_until_ms));
        self.overloaded_until_ms = self.overloaded_until_ms.max(end_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: OverloadMark = OverloadMark { total_ms: 0 };

    #[test]
    fn a_delay_is_excused_together_with_the_time_to_catch_up() {
        let mut tracker = OverloadTracker::default();
        tracker.record_delay(DELAY_MS_MIN - 1, 5_000);
        assert!(!tracker.is_overloaded(5_000));
        tracker.record_delay(300, 10_000);
        assert_eq!(tracker.excused_ms(START, 1, 10_000), 300);
        assert_eq!(tracker.delay_ms(10_000), 300);
        let later_mark = tracker.mark(11_000);
        assert!(tracker.is_overloaded(11_199) && !tracker.is_overloaded(11_200));
        assert_eq!(tracker.excused_ms(START, 1, 20_000), 1_500);
        assert_eq!(tracker.excused_ms(later_mark, 1, 20_000), 200);
        assert_eq!(tracker.delay_ms(11_200), 0);
    }

    #[test]
    fn overlapping_delays_count_once_and_the_excused_time_has_a_limit() {
        let mut tracker = OverloadTracker::default();
        for now_ms in (2_000..=600_000).step_by(250) {
            tracker.record_delay(2_000, now_ms);
            assert_eq!(tracker.excused_ms(START, 1_000, now_ms), now_ms.min(43_000));
        }
    }

    #[test]
    fn late_heartbeats_count_only_if_many_nodes_send_them_together() {
        let is_overloaded_by = |late_nodes: Vec<u32>, node_count, interval_ms: u64| {
            let mut tracker = OverloadTracker::default();
            let mut now_ms = 60_000;
            for node in late_nodes {
                now_ms += interval_ms;
                tracker.record_late_heartbeat(NodeId(node), node_count, now_ms);
            }
            tracker.is_overloaded(now_ms)
        };
        assert!(is_overloaded_by((0..10).collect(), 50, 1));
        assert!(!is_overloaded_by((0..9).collect(), 50, 1));
        assert!(!is_overloaded_by(vec![7; 100], 50, 1), "always the same node");
        assert!(!is_overloaded_by((0..50).collect(), 50, 1_000), "one node after another");
        assert!(is_overloaded_by((0..100).collect(), 10_000, 1));
        assert!(!is_overloaded_by((0..99).collect(), 10_000, 1));
    }
}
