//! Spreads a large fleet's reconnections to a coordinator over time. Thousands of simultaneous TLS
//! handshakes would delay the coordinator's Raft heartbeats, and would time out and be repeated.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The addresses of the coordinators that are unreachable, or whose reconnection is paused.
#[derive(Debug, Default)]
pub(crate) struct ReconnectPacing {
    /// Coordinators that did not answer the last lease renewal that was sent to them directly,
    /// without a relay.
    pub(crate) unreachable_addresses: watch::Sender<BTreeSet<String>>,
    /// Coordinators whose next connection attempt is postponed.
    paused_addresses: watch::Sender<BTreeSet<String>>,
}

impl ReconnectPacing {
    /// Waits for `delay` before the next connection attempt to `address`. Returns early if the
    /// pause is ended, or if this coordinator is needed because the other reachable ones are not a
    /// majority of `member_addresses`.
    pub(crate) async fn pause(&self, address: &str, member_addresses: &[String], delay: Duration) {
        let is_needed_for_majority = |unreachable: &BTreeSet<String>| {
            let reachable_others = member_addresses
                .iter()
                .filter(|other| *other != address && !unreachable.contains(*other));
            2 * reachable_others.count() <= member_addresses.len()
        };
        let mut unreachable_rx = self.unreachable_addresses.subscribe();
        let mut paused_rx = self.paused_addresses.subscribe();
        self.paused_addresses.send_if_modified(|addresses| addresses.insert(address.into()));
        tokio::select! {
            _ = timeout(delay, unreachable_rx.wait_for(is_needed_for_majority)) => {}
            _ = paused_rx.wait_for(|addresses| !addresses.contains(address)) => {}
        }
        self.end_pause(address);
    }

    /// Ends a pause, and waits up to `wait_timeout` for the outcome of the connection attempt that
    /// follows: the coordinator becomes reachable, or is paused again.
    pub(crate) async fn end_pause_and_wait(&self, address: &str, wait_timeout: Duration) {
        let mut unreachable_rx = self.unreachable_addresses.subscribe();
        let mut paused_rx = self.paused_addresses.subscribe();
        if self.end_pause(address) {
            let is_reachable = |addresses: &BTreeSet<String>| !addresses.contains(address);
            tokio::select! {
                _ = timeout(wait_timeout, unreachable_rx.wait_for(is_reachable)) => {}
                _ = paused_rx.wait_for(|addresses| addresses.contains(address)) => {}
            }
        }
    }

    /// Ends the pause of `address`. Returns whether it was paused.
    pub(crate) fn end_pause(&self, address: &str) -> bool {
        self.paused_addresses.send_if_modified(|addresses| addresses.remove(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    /// How many seconds a 20 s pause of coordinator `a` lasts if `event` occurs after 3 s.
    async fn measure_pause_seconds(event: impl AsyncFnOnce(&ReconnectPacing)) -> u64 {
        let pacing = ReconnectPacing::default();
        let started_at = Instant::now();
        pacing.unreachable_addresses.send_replace(["a".into()].into());
        let pause = async {
            pacing.pause("a", &["a", "b", "c"].map(String::from), Duration::from_secs(20)).await;
            assert!(!pacing.paused_addresses.borrow().contains("a"));
            pacing.unreachable_addresses.send_replace(BTreeSet::new());
        };
        tokio::join!(pause, async {
            sleep(Duration::from_secs(3)).await;
            assert!(pacing.paused_addresses.borrow().contains("a"));
            event(&pacing).await;
        });
        started_at.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_ends_early_on_request_or_if_a_majority_needs_the_coordinator() {
        for (address, seconds_when_unreachable, seconds_when_ended) in
            [("a", 20, 3), ("b", 3, 20), ("removed", 20, 20)]
        {
            let mark_unreachable = async |pacing: &ReconnectPacing| {
                pacing
                    .unreachable_addresses
                    .send_if_modified(|addresses| addresses.insert(address.into()));
            };
            assert_eq!(
                measure_pause_seconds(mark_unreachable).await,
                seconds_when_unreachable,
                "{address}"
            );
            let end_pause = async |pacing: &ReconnectPacing| {
                pacing.end_pause_and_wait(address, Duration::from_secs(60)).await
            };
            assert_eq!(measure_pause_seconds(end_pause).await, seconds_when_ended, "{address}");
        }
    }
}
