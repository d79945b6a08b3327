//! The control stream: finds the leader, keeps one stream to it, and finds the next one. If the
//! leader does not answer, whoever named it carries the stream.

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

/// The first and the longest wait before the next try.
const WAIT_MS: (u64, u64) = (50, 1_000);
/// A stream that lived so long has worked. A leader that takes streams and drops them at once must
/// not be asked twenty times a second.
const SETTLED: Duration = Duration::from_secs(5);
/// Hints that are followed in a row without a welcome: two members may each believe in the other.
const HINTS_MAX: u32 = 3;

/// Whom to try next.
#[derive(Debug, Default)]
struct Candidates {
    at: usize,
    hint: Option<Route>,
    /// Who can carry a stream to the one that is tried now, as far as it is known.
    carrier: Option<String>,
    hints: u32,
    /// Tries in a row that skipped the unreached addresses, and that no coordinator answered.
    misses: usize,
    /// Counts the tries of unreached addresses, so that each gets its turn.
    probes: usize,
}

/// Members that do not answer renewals: they would cost a second and a half each.
type Unreached = BTreeSet<String>;

impl Candidates {
    /// The next address of a list; none if there is none.
    fn next(&mut self, addresses: &[String], unreached: &Unreached) -> Option<Route> {
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }
        self.carrier = None;
        let from = self.at;
        let in_turn =
            || (from..from + addresses.len()).map(|at| (at, &addresses[at % addresses.len()]));
        let reached = in_turn().find(|(_, address)| !unreached.contains(*address));
        if reached.is_some() {
            // A restored coordinator has a new id, so it answers no renewals at its old address.
            // The configured address of a removed coordinator must not hide it forever.
            let skipped: Vec<&String> =
                addresses.iter().filter(|address| unreached.contains(*address)).collect();
            if self.misses >= addresses.len() && !skipped.is_empty() {
                (self.misses, self.probes) = (0, self.probes.wrapping_add(1));
                return Some(Route::to(skipped[self.probes % skipped.len()].clone()));
            }
            self.misses = self.misses.saturating_add(1);
        }
        let (at, address) = reached.or_else(|| in_turn().next())?;
        self.at = at.wrapping_add(1) % addresses.len();
        Some(Route::to(address.clone()))
    }

    /// A member that was reached on this way says who leads. Whether that is tried at once.
    fn hint(&mut self, address: String, by: Route, unreached: &Unreached) -> bool {
        self.hints += 1;
        if self.hints > HINTS_MAX || address.is_empty() {
            // After a pause the next one counts again: it may be the only way to the leader.
            self.hints = 0;
            return false;
        }
        let (is_reached, by) = (!unreached.contains(&address), by.through.unwrap_or(by.address));
        self.hint = Some(Route { address, through: (!is_reached).then(|| by.clone()) });
        self.carrier = is_reached.then_some(by);
        true
    }

    /// Nobody answers on this way. Whether there is another one to the same member.
    fn unreached(&mut self, route: Route) -> bool {
        let through = self.carrier.take();
        self.hint = through.map(|through| Route { through: Some(through), ..route });
        self.hint.is_some()
    }

    /// A leader took the stream: it is tried first when the stream breaks, and last when it fell
    /// silent.
    fn welcomed(&mut self, route: &Route, addresses: &[String], silent: bool) {
        (self.hints, self.misses) = (0, 0);
        if let Some(at) = addresses.iter().position(|one| *one == route.address) {
            self.at = at + usize::from(silent);
        }
        if route.through.is_some() && !silent {
            self.hint = Some(route.clone());
        }
    }

    /// The leader is reached without the member that carried the stream.
    fn reached(&mut self, route: Route) {
        self.hint = Some(Route::to(route.address));
        self.carrier = route.through;
    }
}

/// A stream ended that the leader had taken, after living for so long.
fn lived(backoff: &mut Backoff, life: Duration) {
    if life >= SETTLED {
        backoff.reset();
    }
}

/// Keeps a stream to the leader until it is stopped.
///
/// # Errors
/// What the agent cannot go on after.
pub(crate) async fn run(shared: Arc<Shared>, stop: CancellationToken) -> Result<(), Fatal> {
    let mut node = Node { calls: DataCalls::new(shared.clone()), shared: &shared };
    let result = tokio::select! {
        () = stop.cancelled() => Ok(()),
        fatal = keep(&shared.cluster, &mut node) => Err(fatal),
    };
    node.calls.stop().await;
    // The driver may be the one that has ended.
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
pub(crate) async fn keep(cluster: &Cluster, handler: &mut impl StreamHandler) -> Fatal {
    let pacing = &cluster.connections.pacing;
    let mut candidates = Candidates::default();
    let mut backoff = Backoff::new(WAIT_MS.0, WAIT_MS.1);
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
            lived(&mut backoff, since.elapsed());
            // A large fleet asks the others first, since the leader may be restarting.
            let skip = matches!(error, StreamError::Silent) || cluster.connections.is_large_fleet();
            candidates.welcomed(&route, &addresses, skip);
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
                if leader.is_some_and(|leader| candidates.hint(leader, route, &unreached)) {
                    if welcomed.is_some() {
                        sleep(cluster.connections.stagger()).await;
                    }
                    continue;
                }
            }
            StreamError::Certificate => continue,
            StreamError::Reached => {
                tracing::info!(address = route.address, "the leader is directly reachable again");
                candidates.reached(route);
                continue;
            }
            error @ StreamError::FormerLife { .. } => {
                tracing::warn!(address, %error, "ignoring a coordinator from before a restore");
            }
            error if welcomed.is_some() => {
                tracing::warn!(address, %error, "lost the control stream to the leader")
            }
            error => {
                tracing::debug!(address, %error, "cannot open a control stream to the coordinator");
                let is_silent = matches!(error, StreamError::Silent | StreamError::Status(_));
                if is_silent && candidates.unreached(route) {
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
    fn streams_that_break_at_once_are_opened_ever_less_often() {
        let mut backoff = Backoff::new(WAIT_MS.0, WAIT_MS.1);
        let mut wait_after = |life: Duration| {
            lived(&mut backoff, life);
            backoff.next(u64::MAX).as_millis()
        };
        let waits: Vec<_> = (0..6).map(|_| wait_after(Duration::from_millis(100))).collect();
        assert_eq!(waits, [50, 100, 200, 400, 800, 1_000]);
        assert_eq!(wait_after(SETTLED), 50);
    }

    fn list() -> Vec<String> {
        ["a", "b", "c"].map(String::from).into()
    }

    fn unreached(addresses: &[&str]) -> Unreached {
        addresses.iter().copied().map(String::from).collect()
    }

    fn carried(address: &str, through: &str) -> Route {
        Route { address: address.into(), through: Some(through.into()) }
    }

    #[test]
    fn members_are_tried_in_turn_and_hints_first() {
        let (list, all_fine) = (list(), Unreached::new());
        let mut candidates = Candidates::default();
        let next = |candidates: &mut Candidates| {
            candidates.next(&list, &Unreached::new()).unwrap().to_string()
        };
        let by = || Route::to("b".into());
        assert_eq!(next(&mut candidates), "a");
        assert!(candidates.hint("x".into(), by(), &all_fine));
        assert_eq!(next(&mut candidates), "x");
        assert_eq!(next(&mut candidates), "b");
        assert!(!candidates.hint(String::new(), by(), &all_fine));
        // Two members that point at each other, until there is a pause.
        let mut follows = |address: &str| candidates.hint(address.into(), by(), &all_fine);
        assert!(follows("a") && follows("b") && follows("a") && !follows("b") && follows("a"));
        assert_eq!(next(&mut candidates), "a");
        candidates.welcomed(&by(), &list, false);
        assert_eq!(next(&mut candidates), "b");
        candidates.welcomed(&by(), &list, true);
        assert_eq!(next(&mut candidates), "c");
        assert!(candidates.hint("x".into(), by(), &all_fine));
        assert_eq!(Candidates::default().next(&[], &all_fine), None);
    }

    #[test]
    fn members_that_do_not_answer_are_tried_if_all_are_so() {
        let list = list();
        let mut candidates = Candidates::default();
        let mut next =
            |silent: &[&str]| candidates.next(&list, &unreached(silent)).unwrap().to_string();
        assert_eq!([next(&["a"]), next(&["a"]), next(&["a"])], ["b", "c", "b"]);
        let all = ["a", "b", "c"];
        assert_eq!([next(&all), next(&all), next(&all)], ["c", "a", "b"]);
    }

    #[test]
    fn a_dead_configured_address_does_not_hide_a_restored_coordinator() {
        let (list, silent) = (list(), unreached(&["a", "b"]));
        let mut candidates = Candidates::default();
        let tried: Vec<String> =
            (0..8).map(|_| candidates.next(&list, &silent).unwrap().to_string()).collect();
        assert_eq!(tried, ["c", "c", "c", "b", "c", "c", "c", "a"]);
    }

    #[test]
    fn a_leader_that_is_not_reached_is_reached_through_whoever_named_it() {
        let (list, all_fine) = (list(), Unreached::new());
        let mut candidates = Candidates::default();
        let next = |candidates: &mut Candidates| candidates.next(&list, &all_fine).unwrap();
        let first = next(&mut candidates);
        assert!(!candidates.unreached(first), "nobody has said that it leads");
        let second = next(&mut candidates);
        assert!(candidates.hint("a".into(), second, &all_fine));
        let direct = next(&mut candidates);
        assert_eq!(direct, Route::to("a".into()));
        assert!(candidates.unreached(direct));
        let route = next(&mut candidates);
        assert_eq!(route, carried("a", "b"));
        // When that breaks it is opened again, until the leader is reached.
        candidates.welcomed(&route, &list, false);
        assert_eq!(next(&mut candidates), route);
        candidates.welcomed(&route, &list, false);
        candidates.reached(route.clone());
        let direct = next(&mut candidates);
        assert_eq!(direct, Route::to("a".into()));
        assert!(candidates.unreached(direct), "it was for a moment");
        assert_eq!(next(&mut candidates), route);
        assert!(!candidates.unreached(route), "there is no third one");
        // Of a leader that answers no renewals it is known.
        assert!(candidates.hint("a".into(), Route::to("c".into()), &unreached(&["a"])));
        assert_eq!(next(&mut candidates), carried("a", "c"));
    }
}
