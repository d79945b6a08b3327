//! Spreads a large fleet's reconnections to a coordinator. Thousands of simultaneous TLS handshakes
//! would delay its Raft heartbeats, and time out only to be repeated.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Which coordinators a node reaches, by address.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// Coordinators that did not answer their last direct lease renewal.
    pub(crate) unreached: watch::Sender<BTreeSet<String>>,
    /// Coordinators whose next connection attempt is postponed.
    paused: watch::Sender<BTreeSet<String>>,
}

impl Pacing {
    /// Delays the next connection attempt, but only while a majority of `members` is reachable
    /// without this coordinator.
    pub(crate) async fn pause(&self, address: &str, members: &[String], delay: Duration) {
        let is_needed = |unreached: &BTreeSet<String>| {
            let others =
                members.iter().filter(|other| *other != address && !unreached.contains(*other));
            2 * others.count() <= members.len()
        };
        let mut unreached = self.unreached.subscribe();
        let mut paused = self.paused.subscribe();
        self.paused.send_if_modified(|set| set.insert(address.into()));
        tokio::select! {
            _ = timeout(delay, unreached.wait_for(is_needed)) => {}
            _ = paused.wait_for(|set| !set.contains(address)) => {}
        }
        self.end_pause(address);
    }

    /// Ends a pause, and waits for the outcome of the attempt that follows.
    pub(crate) async fn resume(&self, address: &str, limit: Duration) {
        let mut unreached = self.unreached.subscribe();
        let mut paused = self.paused.subscribe();
        if self.end_pause(address) {
            tokio::select! {
                _ = timeout(limit, unreached.wait_for(|set| !set.contains(address))) => {}
                _ = paused.wait_for(|set| set.contains(address)) => {}
            }
        }
    }

    pub(crate) fn end_pause(&self, address: &str) -> bool {
        self.paused.send_if_modified(|set| set.remove(address))
    }

    pub(crate) fn is_paused(&self, address: &str) -> bool {
        self.paused.borrow().contains(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    /// How many seconds a pause of 20 s lasts if `event` occurs after 3 s.
    async fn pause_seconds(event: impl AsyncFnOnce(&Pacing)) -> u64 {
        let pacing = Pacing::default();
        let start = Instant::now();
        pacing.unreached.send_replace(["a".into()].into());
        let pause = async {
            pacing.pause("a", &["a", "b", "c"].map(String::from), Duration::from_secs(20)).await;
            assert!(!pacing.is_paused("a"));
            pacing.unreached.send_replace(BTreeSet::new());
        };
        tokio::join!(pause, async {
            sleep(Duration::from_secs(3)).await;
            assert!(pacing.is_paused("a"));
            event(&pacing).await;
        });
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_ends_when_the_lease_or_the_control_stream_needs_the_coordinator() {
        for (address, lost_s, resumed_s) in [("a", 20, 3), ("b", 3, 20), ("removed", 20, 20)] {
            let lose = async |pacing: &Pacing| {
                pacing.unreached.send_if_modified(|set| set.insert(address.into()));
            };
            assert_eq!(pause_seconds(lose).await, lost_s, "{address}");
            let resume =
                async |pacing: &Pacing| pacing.resume(address, Duration::from_secs(60)).await;
            assert_eq!(pause_seconds(resume).await, resumed_s, "{address}");
        }
    }
}
