//! Finds the leader, keeps one control stream open to it, and reconnects when the stream ends. If
//! the leader is unreachable, the coordinator that reported the leader's address relays the stream.

use super::SessionState;
use super::data::DataRequests;
use super::stream::{self, StreamError};
use crate::cluster::Cluster;
use crate::cluster::link::Route;
use crate::fatal::FatalError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{is_former_coordinator, is_refused_for_overload};

const RETRY_DELAY_MS_MIN: u64 = 50;
const RETRY_DELAY_MS_MAX: u64 = 1_000;
/// The additional delay after an overloaded coordinator has refused a connection. Meanwhile, the
/// lease renewals may get a connection, which the stream can then share.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_secs(3);
/// A stream that lasted this long resets the backoff. A leader that accepts streams and drops them
/// immediately must not be called twenty times a second.
const STABLE_STREAM_DURATION: Duration = Duration::from_secs(5);
/// A *hint* is the leader address that another coordinator reports. The agent follows at most this
/// many hints in a row while no leader accepts a stream. The limit breaks the loop when two
/// coordinators name each other.
const LEADER_HINTS_MAX: u32 = 3;

/// Chooses the coordinator to try next.
#[derive(Debug, Default)]
struct LeaderCandidates {
    /// The index in the address list at which the search for the next candidate starts.
    next_index: usize,
    /// The route to the presumed leader, which is tried before the address list.
    preferred_route: Option<Route>,
    /// A coordinator that can relay the stream if the current candidate cannot be reached directly.
    fallback_relay_address: Option<String>,
    followed_hint_count: u32,
    /// How many addresses that are thought to be reachable were tried since the last answer. A try
    /// of an unreachable address also resets this count.
    tries_since_answer: usize,
    /// Selects the unreachable address to try, so that each one gets its turn.
    unreachable_address_cursor: usize,
}

/// Addresses that do not answer lease renewals. They are usually skipped, since each try would have
/// to wait for its timeout.
type UnreachableAddresses = BTreeSet<String>;

impl LeaderCandidates {
    /// Advances to the next route to try; `None` if there is no preferred route and no address.
    fn next_route(
        &mut self,
        addresses: &[String],
        unreachable: &UnreachableAddresses,
    ) -> Option<Route> {
        if let Some(route) = self.preferred_route.take() {
            return Some(route);
        }
        self.fallback_relay_address = None;
        let start_index = self.next_index;
        let addresses_in_turn = || {
            (start_index..start_index + addresses.len())
                .map(|index| (index, &addresses[index % addresses.len()]))
        };
        let first_reachable =
            addresses_in_turn().find(|(_, address)| !unreachable.contains(*address));
        if first_reachable.is_some() {
            // Occasionally try an unreachable address too. Lease renewals go to coordinators by id.
            // A restored coordinator has a new id, so it answers none of them, and its address
            // counts as unreachable. Without these tries, the agent could keep calling the
            // configured address of a removed coordinator, and never find the restored one.
            let skipped_addresses: Vec<&String> =
                addresses.iter().filter(|address| unreachable.contains(*address)).collect();
            if self.tries_since_answer >= addresses.len() && !skipped_addresses.is_empty() {
                self.tries_since_answer = 0;
                self.unreachable_address_cursor = self.unreachable_address_cursor.wrapping_add(1);
                return Some(Route::direct(
                    skipped_addresses[self.unreachable_address_cursor % skipped_addresses.len()]
                        .clone(),
                ));
            }
            self.tries_since_answer = self.tries_since_answer.saturating_add(1);
        }
        let (index, address) = first_reachable.or_else(|| addresses_in_turn().next())?;
        self.next_index = index.wrapping_add(1) % addresses.len();
        Some(Route::direct(address.clone()))
    }

    /// Records that the coordinator at `hint_source` named `address` as the leader. Returns whether
    /// to try that address immediately.
    fn follow_hint(
        &mut self,
        address: String,
        hint_source: Route,
        unreachable: &UnreachableAddresses,
    ) -> bool {
        self.followed_hint_count += 1;
        if self.followed_hint_count > LEADER_HINTS_MAX || address.is_empty() {
            // Accept hints again after the backoff: one may be the only route to the leader.
            self.followed_hint_count = 0;
            return false;
        }
        let is_reachable = !unreachable.contains(&address);
        let relay_address = hint_source.relay_address.unwrap_or(hint_source.address);
        self.preferred_route =
            Some(Route { address, relay_address: (!is_reachable).then(|| relay_address.clone()) });
        self.fallback_relay_address = is_reachable.then_some(relay_address);
        true
    }

    /// Makes the relayed route to the same address the next candidate, after `route` did not
    /// respond. Returns `false` if no relay is known.
    fn fall_back_to_relay(&mut self, route: Route) -> bool {
        let relay_address = self.fallback_relay_address.take();
        self.preferred_route =
            relay_address.map(|address| Route { relay_address: Some(address), ..route });
        self.preferred_route.is_some()
    }

    /// Records that a leader accepted the stream. On reconnection, that leader is tried first, or
    /// last if `should_try_last` is set.
    fn on_welcome(&mut self, route: &Route, addresses: &[String], should_try_last: bool) {
        self.followed_hint_count = 0;
        self.tries_since_answer = 0;
        if let Some(index) = addresses.iter().position(|address| *address == route.address) {
            self.next_index = index + usize::from(should_try_last);
        }
        if route.relay_address.is_some() && !should_try_last {
            self.preferred_route = Some(route.clone());
        }
    }

    /// Handles the recovery of the direct route to the leader: tries that route next, and keeps the
    /// relay as a fallback.
    fn on_directly_reachable(&mut self, route: Route) {
        self.preferred_route = Some(Route::direct(route.address));
        self.fallback_relay_address = route.relay_address;
    }
}

fn reset_backoff_if_stable(backoff: &mut Backoff, stream_duration: Duration) {
    if stream_duration >= STABLE_STREAM_DURATION {
        backoff.reset();
    }
}

/// Keeps a stream to the leader open until `stop` is cancelled.
///
/// # Errors
/// If the agent must exit.
pub(crate) async fn run(
    session: Arc<SessionState>,
    stop: CancellationToken,
) -> Result<(), FatalError> {
    let mut handler = AgentStreamHandler {
        data_requests: DataRequests::new(session.clone()),
        session: &session,
        previous_error: String::new(),
    };
    let result = tokio::select! {
        () = stop.cancelled() => Ok(()),
        fatal = maintain_stream(&session.cluster, &mut handler) => Err(fatal),
    };
    handler.data_requests.stop().await;
    // The driver may already have exited.
    let _ = session.driver.notify_disconnected().await;
    result
}

/// The agent's end of control streams.
pub(crate) trait StreamHandler {
    /// Serves one stream until it closes. Sets `welcomed_at` when a leader accepts the stream with
    /// its `Welcome` message.
    async fn serve(&mut self, route: &Route, welcomed_at: &mut Option<Instant>) -> StreamError;
}

/// The agent daemon's handler of control streams.
struct AgentStreamHandler<'a> {
    session: &'a Arc<SessionState>,
    data_requests: DataRequests,
    /// Why the agent gave up the last stream that a leader accepted. The leader cannot know that,
    /// and names it if the streams keep breaking.
    previous_error: String,
}

impl StreamHandler for AgentStreamHandler<'_> {
    async fn serve(&mut self, route: &Route, welcomed_at: &mut Option<Instant>) -> StreamError {
        let AgentStreamHandler { session, data_requests, previous_error } = self;
        let error = stream::serve(session, data_requests, route, previous_error, welcomed_at).await;
        if welcomed_at.is_some() {
            let is_closed_by_leader = matches!(error, StreamError::Goodbye(_));
            *previous_error = if is_closed_by_leader { String::new() } else { error.to_string() };
        }
        self.session
            .driver
            .notify_disconnected()
            .await
            .map_or(FatalError::DriverStopped.into(), |()| error)
    }
}

/// Returns the unreachable addresses. In a large fleet, the agent pauses before it reconnects to a
/// coordinator. If the leader's address is in such a pause, first ends the pause and waits for the
/// connection attempt, so that the result shows whether the leader is reachable.
async fn refreshed_unreachable_addresses(
    cluster: &Cluster,
    leader_address: &str,
) -> UnreachableAddresses {
    let pacing = &cluster.connections.pacing;
    pacing.end_pause_and_wait(leader_address, 2 * cluster.connections.heartbeat_interval()).await;
    pacing.unreachable_addresses.borrow().clone()
}

/// Single failures are normal during an election, so only a long series is a warning.
fn log_failed_open(address: &str, error: &StreamError, count: &mut u32) {
    *count += 1;
    if *count >= 8 && count.is_power_of_two() {
        tracing::warn!(address, %error, count, "cannot open a control stream to the coordinator");
    } else {
        tracing::debug!(address, %error, "cannot open a control stream to the coordinator");
    }
}

/// Opens one stream after another, each to the coordinator that is most likely the leader.
pub(crate) async fn maintain_stream(
    cluster: &Cluster,
    handler: &mut impl StreamHandler,
) -> FatalError {
    let pacing = &cluster.connections.pacing;
    let mut candidates = LeaderCandidates::default();
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    let mut failed_open_count = 0u32;
    loop {
        let addresses = cluster.roster_store.addresses();
        let next_route = candidates.next_route(&addresses, &pacing.unreachable_addresses.borrow());
        let Some(route) = next_route else {
            sleep(backoff.next_delay(rand::random())).await;
            continue;
        };
        let mut welcomed_at = None;
        let error = handler.serve(&route, &mut welcomed_at).await;
        if let Some(stream_opened_at) = welcomed_at {
            failed_open_count = 0;
            reset_backoff_if_stable(&mut backoff, stream_opened_at.elapsed());
            // Try the other coordinators first after a timeout, and always in a large fleet, since
            // the leader may be restarting.
            let should_try_last =
                matches!(error, StreamError::TimedOut) || cluster.connections.is_large_fleet();
            candidates.on_welcome(&route, &addresses, should_try_last);
        }
        let address = route.to_string();
        match error {
            StreamError::Fatal(fatal) => return fatal,
            StreamError::Goodbye(goodbye) => {
                candidates.tries_since_answer = 0;
                let reason = goodbye.reason;
                tracing::info!(address, reason, "the coordinator closed the control stream");
                if let Some(leader) = goodbye.leader {
                    let leader_address = cluster.roster_store.effective_address(&leader.address);
                    let unreachable =
                        refreshed_unreachable_addresses(cluster, &leader_address).await;
                    if candidates.follow_hint(leader_address, route, &unreachable) {
                        if welcomed_at.is_some() {
                            sleep(cluster.connections.random_stagger_delay()).await;
                        }
                        continue;
                    }
                }
            }
            StreamError::CertificateChanged => continue,
            StreamError::DirectRouteRestored => {
                tracing::info!(address = route.address, "the leader is directly reachable again");
                candidates.on_directly_reachable(route);
                continue;
            }
            error if is_from_before_restore(&error) => {
                tracing::warn!(address, %error, "ignoring a coordinator from before a restore");
            }
            StreamError::Status(status) if is_refused_for_overload(&*status) => {
                tracing::debug!(address, "the coordinator is too busy for a new connection");
                sleep(OVERLOAD_RETRY_DELAY).await;
            }
            error if welcomed_at.is_some() => {
                tracing::warn!(address, %error, "lost the control stream to the leader")
            }
            error => {
                log_failed_open(&address, &error, &mut failed_open_count);
                let has_connection_failed =
                    matches!(error, StreamError::TimedOut | StreamError::Status(_));
                if has_connection_failed && candidates.fall_back_to_relay(route) {
                    continue;
                }
            }
        }
        sleep(backoff.next_delay(rand::random()) + cluster.connections.random_stagger_delay())
            .await;
    }
}

fn is_from_before_restore(error: &StreamError) -> bool {
    match error {
        StreamError::Status(status) => is_former_coordinator(&**status),
        error => matches!(error, StreamError::OldIncarnation { .. }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values of the `should_try_last` argument of `on_welcome`.
    const TRY_FIRST: bool = false;
    const TRY_LAST: bool = true;

    #[test]
    fn streams_that_fail_immediately_are_reopened_with_backoff() {
        let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
        let mut delay_ms_after = |stream_duration: Duration| {
            reset_backoff_if_stable(&mut backoff, stream_duration);
            backoff.next_delay(u64::MAX).as_millis()
        };
        let delays_ms: Vec<_> =
            (0..6).map(|_| delay_ms_after(Duration::from_millis(100))).collect();
        assert_eq!(delays_ms, [50, 100, 200, 400, 800, 1_000]);
        assert_eq!(delay_ms_after(STABLE_STREAM_DURATION), 50);
    }

    fn three_addresses() -> Vec<String> {
        ["a", "b", "c"].map(String::from).into()
    }

    fn unreachable_set(addresses: &[&str]) -> UnreachableAddresses {
        addresses.iter().copied().map(String::from).collect()
    }

    fn relayed_route(address: &str, relay_address: &str) -> Route {
        Route { address: address.into(), relay_address: Some(relay_address.into()) }
    }

    #[test]
    fn coordinators_are_tried_in_turn_and_hints_first() {
        let addresses = three_addresses();
        let none_unreachable = UnreachableAddresses::new();
        let mut candidates = LeaderCandidates::default();
        let next_address = |candidates: &mut LeaderCandidates| {
            candidates.next_route(&addresses, &UnreachableAddresses::new()).unwrap().to_string()
        };
        let route_to_b = || Route::direct("b".into());
        assert_eq!(next_address(&mut candidates), "a");
        assert!(candidates.follow_hint("x".into(), route_to_b(), &none_unreachable));
        assert_eq!(next_address(&mut candidates), "x");
        assert_eq!(next_address(&mut candidates), "b");
        assert!(!candidates.follow_hint(String::new(), route_to_b(), &none_unreachable));
        // Two coordinators that name each other are followed only up to the limit.
        let mut follow_hint_to =
            |address: &str| candidates.follow_hint(address.into(), route_to_b(), &none_unreachable);
        assert!(
            follow_hint_to("a")
                && follow_hint_to("b")
                && follow_hint_to("a")
                && !follow_hint_to("b")
                && follow_hint_to("a")
        );
        assert_eq!(next_address(&mut candidates), "a");
        candidates.on_welcome(&route_to_b(), &addresses, TRY_FIRST);
        assert_eq!(next_address(&mut candidates), "b");
        candidates.on_welcome(&route_to_b(), &addresses, TRY_LAST);
        assert_eq!(next_address(&mut candidates), "c");
        assert!(candidates.follow_hint("x".into(), route_to_b(), &none_unreachable));
        assert_eq!(LeaderCandidates::default().next_route(&[], &none_unreachable), None);
    }

    #[test]
    fn unreachable_coordinators_are_skipped_unless_all_are_unreachable() {
        let addresses = three_addresses();
        let mut candidates = LeaderCandidates::default();
        let mut next_address = |unreachable: &[&str]| {
            candidates.next_route(&addresses, &unreachable_set(unreachable)).unwrap().to_string()
        };
        assert_eq!(
            [next_address(&["a"]), next_address(&["a"]), next_address(&["a"])],
            ["b", "c", "b"]
        );
        let all_addresses = ["a", "b", "c"];
        assert_eq!(
            [
                next_address(&all_addresses),
                next_address(&all_addresses),
                next_address(&all_addresses)
            ],
            ["c", "a", "b"]
        );
    }

    #[test]
    fn a_dead_configured_address_does_not_hide_a_restored_coordinator() {
        let addresses = three_addresses();
        let unreachable = unreachable_set(&["a", "b"]);
        let mut candidates = LeaderCandidates::default();
        let tried_addresses: Vec<String> = (0..8)
            .map(|_| candidates.next_route(&addresses, &unreachable).unwrap().to_string())
            .collect();
        assert_eq!(tried_addresses, ["c", "c", "c", "b", "c", "c", "c", "a"]);
    }

    #[test]
    fn the_stream_to_an_unreachable_leader_is_relayed_by_the_hint_source() {
        let addresses = three_addresses();
        let none_unreachable = UnreachableAddresses::new();
        let mut candidates = LeaderCandidates::default();
        let next_route = |candidates: &mut LeaderCandidates| {
            candidates.next_route(&addresses, &none_unreachable).unwrap()
        };
        let first_route = next_route(&mut candidates);
        assert!(
            !candidates.fall_back_to_relay(first_route),
            "no coordinator has named it as the leader"
        );
        let second_route = next_route(&mut candidates);
        assert!(candidates.follow_hint("a".into(), second_route, &none_unreachable));
        let direct_route = next_route(&mut candidates);
        assert_eq!(direct_route, Route::direct("a".into()));
        assert!(candidates.fall_back_to_relay(direct_route));
        let route = next_route(&mut candidates);
        assert_eq!(route, relayed_route("a", "b"));
        // A relayed stream that breaks is reopened through the relay, until the leader is directly
        // reachable.
        candidates.on_welcome(&route, &addresses, TRY_FIRST);
        assert_eq!(next_route(&mut candidates), route);
        candidates.on_welcome(&route, &addresses, TRY_FIRST);
        candidates.on_directly_reachable(route.clone());
        let direct_route = next_route(&mut candidates);
        assert_eq!(direct_route, Route::direct("a".into()));
        assert!(candidates.fall_back_to_relay(direct_route), "the relay remains as a fallback");
        assert_eq!(next_route(&mut candidates), route);
        assert!(!candidates.fall_back_to_relay(route), "there is no third route");
        // If the leader answers no lease renewals, the first try already uses the relay.
        assert!(candidates.follow_hint(
            "a".into(),
            Route::direct("c".into()),
            &unreachable_set(&["a"])
        ));
        assert_eq!(next_route(&mut candidates), relayed_route("a", "c"));
    }
}
