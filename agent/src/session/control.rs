//! Finds the leader, keeps one control stream open to it, and reconnects when the stream ends. If
//! the leader is unreachable, the coordinator that named it relays the stream.

use super::Shared;
use super::data::DataCalls;
use super::stream::{self, StreamError};
use crate::cluster::Cluster;
use crate::cluster::link::Route;
use crate::fatal::Fatal;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;

/// The initial and the maximum retry delay.
const BACKOFF_MS: (u64, u64) = (50, 1_000);
/// A stream that lasted this long resets the backoff. A leader that accepts streams and drops them
/// immediately must not be called twenty times a second.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// The limit on consecutive leader hints without a welcome: two coordinators may name each other.
const HINTS_MAX: u32 = 3;

/// Chooses the coordinator to try next.
#[derive(Debug, Default)]
struct Candidates {
    next_index: usize,
    hint: Option<Route>,
    /// The coordinator that can relay a stream to the current candidate, if one is known.
    relay: Option<String>,
    hints_followed: u32,
    /// Consecutive tries that skipped the unreached addresses, and that no coordinator answered.
    misses: usize,
    /// Counts the tries of unreached addresses, so that each gets its turn.
    probes: usize,
}

/// Addresses that do not answer lease renewals. Trying each would cost a second and a half.
type Unreached = BTreeSet<String>;

impl Candidates {
    /// The next route to try; `None` if there is no hint and no address.
    fn next(&mut self, addresses: &[String], unreached: &Unreached) -> Option<Route> {
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }
        self.relay = None;
        let start = self.next_index;
        let in_turn = || {
            (start..start + addresses.len())
                .map(|index| (index, &addresses[index % addresses.len()]))
        };
        let reached = in_turn().find(|(_, address)| !unreached.contains(*address));
        if reached.is_some() {
            // A restored coordinator has a new id, so it answers no renewals at its old address.
            // The configured address of a removed coordinator must not hide it forever.
            let skipped: Vec<&String> =
                addresses.iter().filter(|address| unreached.contains(*address)).collect();
            if self.misses >= addresses.len() && !skipped.is_empty() {
                self.misses = 0;
                self.probes = self.probes.wrapping_add(1);
                return Some(Route::to(skipped[self.probes % skipped.len()].clone()));
            }
            self.misses = self.misses.saturating_add(1);
        }
        let (index, address) = reached.or_else(|| in_turn().next())?;
        self.next_index = index.wrapping_add(1) % addresses.len();
        Some(Route::to(address.clone()))
    }

    /// Records that the coordinator at `hint_source` named `address` as the leader. Returns whether
    /// to try that address immediately.
    fn follow_hint(&mut self, address: String, hint_source: Route, unreached: &Unreached) -> bool {
        self.hints_followed += 1;
        if self.hints_followed > HINTS_MAX || address.is_empty() {
            // Accept hints again after the backoff: one may be the only route to the leader.
            self.hints_followed = 0;
            return false;
        }
        let is_reached = !unreached.contains(&address);
        let relay = hint_source.through.unwrap_or(hint_source.address);
        self.hint = Some(Route { address, through: (!is_reached).then(|| relay.clone()) });
        self.relay = is_reached.then_some(relay);
        true
    }

    /// Handles a route that did not respond. Returns whether a relay to its address is known.
    fn fall_back_to_relay(&mut self, route: Route) -> bool {
        let through = self.relay.take();
        self.hint = through.map(|through| Route { through: Some(through), ..route });
        self.hint.is_some()
    }

    /// Records that a leader accepted the stream. It is tried first on reconnection, unless
    /// `try_last` is set.
    fn on_welcome(&mut self, route: &Route, addresses: &[String], try_last: bool) {
        self.hints_followed = 0;
        self.misses = 0;
        if let Some(index) = addresses.iter().position(|address| *address == route.address) {
            self.next_index = index + usize::from(try_last);
        }
        if route.through.is_some() && !try_last {
            self.hint = Some(route.clone());
        }
    }

    /// Switches from a relayed route to the direct one, and keeps the relay as a fallback.
    fn on_directly_reachable(&mut self, route: Route) {
        self.hint = Some(Route::to(route.address));
        self.relay = route.through;
    }
}

fn reset_backoff_if_stable(backoff: &mut Backoff, lifetime: Duration) {
    if lifetime >= STABLE_AFTER {
        backoff.reset();
    }
}

/// Keeps a stream to the leader until it is stopped.
///
/// # Errors
/// If the agent must exit.
pub(crate) async fn run(shared: Arc<Shared>, stop: CancellationToken) -> Result<(), Fatal> {
    let mut node = Node { calls: DataCalls::new(shared.clone()), shared: &shared };
    let result = tokio::select! {
        () = stop.cancelled() => Ok(()),
        fatal = maintain_stream(&shared.cluster, &mut node) => Err(fatal),
    };
    node.calls.stop().await;
    // The driver may already have exited.
    let _ = shared.driver.disconnected().await;
    result
}

/// The agent's end of control streams.
pub(crate) trait StreamHandler {
    /// Serves one stream until it ends. Sets `welcomed` when a leader accepts it.
    async fn serve(&mut self, route: &Route, welcomed: &mut Option<Instant>) -> StreamError;
}

struct Node<'a> {
    shared: &'a Arc<Shared>,
    calls: DataCalls,
}

impl StreamHandler for Node<'_> {
    async fn serve(&mut self, route: &Route, welcomed: &mut Option<Instant>) -> StreamError {
        let error = stream::serve(self.shared, &mut self.calls, route, welcomed).await;
        self.shared.driver.disconnected().await.map_or(Fatal::Driver.into(), |()| error)
    }
}

/// Opens one stream after another, each to the coordinator that is most likely the leader.
pub(crate) async fn maintain_stream(cluster: &Cluster, handler: &mut impl StreamHandler) -> Fatal {
    let pacing = &cluster.connections.pacing;
    let mut candidates = Candidates::default();
    let mut backoff = Backoff::new(BACKOFF_MS.0, BACKOFF_MS.1);
    loop {
        let addresses = cluster.rosters.addresses();
        let next = candidates.next(&addresses, &pacing.unreached.borrow());
        let Some(route) = next else {
            sleep(backoff.next(rand::random())).await;
            continue;
        };
        let mut welcomed = None;
        let error = handler.serve(&route, &mut welcomed).await;
        if let Some(since) = welcomed {
            reset_backoff_if_stable(&mut backoff, since.elapsed());
            // A large fleet asks the others first, since the leader may be restarting.
            let try_last =
                matches!(error, StreamError::TimedOut) || cluster.connections.is_large_fleet();
            candidates.on_welcome(&route, &addresses, try_last);
        }
        let address = route.to_string();
        match error {
            StreamError::Fatal(fatal) => return fatal,
            StreamError::Goodbye(goodbye) => {
                candidates.misses = 0;
                tracing::info!(
                    address,
                    reason = goodbye.reason,
                    "the coordinator closed the control stream"
                );
                let rosters = &cluster.rosters;
                let leader = goodbye.leader.map(|leader| rosters.reachable(&leader.address));
                if let Some(leader) = &leader {
                    pacing.resume(leader, 2 * cluster.connections.interval()).await;
                }
                let unreached = pacing.unreached.borrow().clone();
                if leader.is_some_and(|leader| candidates.follow_hint(leader, route, &unreached)) {
                    if welcomed.is_some() {
                        sleep(cluster.connections.stagger()).await;
                    }
                    continue;
                }
            }
            StreamError::Certificate => continue,
            StreamError::Reached => {
                tracing::info!(address = route.address, "the leader is directly reachable again");
                candidates.on_directly_reachable(route);
                continue;
            }
            error @ StreamError::OldIncarnation { .. } => {
                tracing::warn!(address, %error, "ignoring a coordinator from before a restore");
            }
            error if welcomed.is_some() => {
                tracing::warn!(address, %error, "lost the control stream to the leader")
            }
            error => {
                tracing::debug!(address, %error, "cannot open a control stream to the coordinator");
                let is_unreachable =
                    matches!(error, StreamError::TimedOut | StreamError::Status(_));
                if is_unreachable && candidates.fall_back_to_relay(route) {
                    continue;
                }
            }
        }
        sleep(backoff.next(rand::random()) + cluster.connections.stagger()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_that_fail_immediately_are_reopened_with_backoff() {
        let mut backoff = Backoff::new(BACKOFF_MS.0, BACKOFF_MS.1);
        let mut wait_after = |lifetime: Duration| {
            reset_backoff_if_stable(&mut backoff, lifetime);
            backoff.next(u64::MAX).as_millis()
        };
        let waits: Vec<_> = (0..6).map(|_| wait_after(Duration::from_millis(100))).collect();
        assert_eq!(waits, [50, 100, 200, 400, 800, 1_000]);
        assert_eq!(wait_after(STABLE_AFTER), 50);
    }

    fn list() -> Vec<String> {
        ["a", "b", "c"].map(String::from).into()
    }

    fn unreached(addresses: &[&str]) -> Unreached {
        addresses.iter().copied().map(String::from).collect()
    }

    fn relayed(address: &str, through: &str) -> Route {
        Route { address: address.into(), through: Some(through.into()) }
    }

    #[test]
    fn coordinators_are_tried_in_turn_and_hints_first() {
        let list = list();
        let none_unreached = Unreached::new();
        let mut candidates = Candidates::default();
        let next = |candidates: &mut Candidates| {
            candidates.next(&list, &Unreached::new()).unwrap().to_string()
        };
        let route_to_b = || Route::to("b".into());
        assert_eq!(next(&mut candidates), "a");
        assert!(candidates.follow_hint("x".into(), route_to_b(), &none_unreached));
        assert_eq!(next(&mut candidates), "x");
        assert_eq!(next(&mut candidates), "b");
        assert!(!candidates.follow_hint(String::new(), route_to_b(), &none_unreached));
        // Two coordinators that name each other are followed only up to the limit.
        let mut follows =
            |address: &str| candidates.follow_hint(address.into(), route_to_b(), &none_unreached);
        assert!(follows("a") && follows("b") && follows("a") && !follows("b") && follows("a"));
        assert_eq!(next(&mut candidates), "a");
        candidates.on_welcome(&route_to_b(), &list, false);
        assert_eq!(next(&mut candidates), "b");
        candidates.on_welcome(&route_to_b(), &list, true);
        assert_eq!(next(&mut candidates), "c");
        assert!(candidates.follow_hint("x".into(), route_to_b(), &none_unreached));
        assert_eq!(Candidates::default().next(&[], &none_unreached), None);
    }

    #[test]
    fn unreachable_coordinators_are_tried_if_all_are_unreachable() {
        let list = list();
        let mut candidates = Candidates::default();
        let mut next =
            |down: &[&str]| candidates.next(&list, &unreached(down)).unwrap().to_string();
        assert_eq!([next(&["a"]), next(&["a"]), next(&["a"])], ["b", "c", "b"]);
        let all = ["a", "b", "c"];
        assert_eq!([next(&all), next(&all), next(&all)], ["c", "a", "b"]);
    }

    #[test]
    fn a_dead_configured_address_does_not_hide_a_restored_coordinator() {
        let list = list();
        let down = unreached(&["a", "b"]);
        let mut candidates = Candidates::default();
        let tried: Vec<String> =
            (0..8).map(|_| candidates.next(&list, &down).unwrap().to_string()).collect();
        assert_eq!(tried, ["c", "c", "c", "b", "c", "c", "c", "a"]);
    }

    #[test]
    fn an_unreachable_leader_is_relayed_by_the_coordinator_that_named_it() {
        let list = list();
        let none_unreached = Unreached::new();
        let mut candidates = Candidates::default();
        let next = |candidates: &mut Candidates| candidates.next(&list, &none_unreached).unwrap();
        let first = next(&mut candidates);
        assert!(!candidates.fall_back_to_relay(first), "no coordinator has named it as the leader");
        let second = next(&mut candidates);
        assert!(candidates.follow_hint("a".into(), second, &none_unreached));
        let direct = next(&mut candidates);
        assert_eq!(direct, Route::to("a".into()));
        assert!(candidates.fall_back_to_relay(direct));
        let route = next(&mut candidates);
        assert_eq!(route, relayed("a", "b"));
        // A relayed stream that breaks is reopened until the leader is directly reachable.
        candidates.on_welcome(&route, &list, false);
        assert_eq!(next(&mut candidates), route);
        candidates.on_welcome(&route, &list, false);
        candidates.on_directly_reachable(route.clone());
        let direct = next(&mut candidates);
        assert_eq!(direct, Route::to("a".into()));
        assert!(candidates.fall_back_to_relay(direct), "the relay remains as a fallback");
        assert_eq!(next(&mut candidates), route);
        assert!(!candidates.fall_back_to_relay(route), "there is no third route");
        // A leader that answers no lease renewals is relayed from the start.
        assert!(candidates.follow_hint("a".into(), Route::to("c".into()), &unreached(&["a"])));
        assert_eq!(next(&mut candidates), relayed("a", "c"));
    }
}
