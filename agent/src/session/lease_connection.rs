//! Lease renewals with one coordinator. They use the persistent connection, or a relay through
//! another coordinator if there is no direct route.

use super::lease::{LeaseRenewer, RenewalResponse};
use super::renewal_client::RenewalClient;
use crate::cluster::connections::Connections;
use crate::cluster::link::{self, LeaderRelay, Route};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use yard_common::format_duration;
use yard_common::id::MemberId;
use yard_convert::wire::{Payload, PayloadError};
use yard_core::lease::{Renewal, RenewalAck, RenewalRefusal};
use yard_proto::internal::RenewRequest;
use yard_proto::internal::renew_response::Answer;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::Principal;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::ExpectedServer;

/// The response timeout, in heartbeat intervals.
const RESPONSE_TIMEOUT_HEARTBEATS: u32 = 2;
/// In a large fleet, a node waits a random time before it reconnects to a coordinator: at most this
/// many heartbeat intervals.
const RECONNECT_SPREAD_HEARTBEATS: u32 = 8;
/// The retry delay for a coordinator that is in the middle of a membership change.
const MEMBERSHIP_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait after a failed renewal before choosing a relay. If the failure affects several
/// coordinators, all of their connections detect it within this time.
const RELAY_CHOICE_DELAY: Duration = Duration::from_millis(50);
/// The initial delay before a failed relay is retried. The delay grows, since the coordinator may
/// be dead, and all nodes would then load the other coordinators with relay requests.
const RELAY_RETRY_DELAY_MS_MIN: u64 = 1_000;
const RELAY_RETRY_DELAY_MS_MAX: u64 = 30_000;
/// If the other coordinators that respond are a majority, relaying the renewals to this one is
/// optional. Relaying then starts only after a random delay of half to all of this time, so that
/// the coordinator can restart first.
const OPTIONAL_RELAY_DELAY_MS_MAX: u64 = 20_000;
/// A seed address (see `MemberAddresses::seeds`) is tried whenever the number of failed calls
/// reaches a multiple of this. Trying seeds more often would disturb the other coordinators, since
/// a seed may be another name for one of them.
const FAILURES_PER_SEED_TRY: usize = 4;

/// The addresses at which a coordinator is tried.
#[derive(Debug)]
pub(super) struct MemberAddresses {
    /// The address in the *roster*, the cluster's list of its coordinators.
    roster_address: String,
    /// The addresses from the agent's configuration that are not in the roster.
    seeds: Vec<String>,
    /// The number of failed calls so far. A response does not reset it, so the address that
    /// responded stays in use.
    failure_count: usize,
}

impl MemberAddresses {
    pub(super) fn new(address: String, seeds: Vec<String>) -> MemberAddresses {
        MemberAddresses { roster_address: address, seeds, failure_count: 0 }
    }

    /// The address for the next connection.
    fn address_to_try(&self) -> &String {
        let is_seed_turn = self.failure_count.is_multiple_of(FAILURES_PER_SEED_TRY);
        let seed_try_count = self.failure_count / FAILURES_PER_SEED_TRY;
        match seed_try_count.checked_sub(1).filter(|_| is_seed_turn) {
            Some(index) if !self.seeds.is_empty() => &self.seeds[index % self.seeds.len()],
            Some(_) | None => &self.roster_address,
        }
    }
}

/// The Tokio task that renews the lease with one coordinator.
pub(super) struct LeaseConnection {
    member: MemberId,
    addresses: MemberAddresses,
    connections: Arc<Connections>,
    renewals: watch::Receiver<Renewal>,
    /// Changes whenever the node's certificate is replaced.
    certificate_generation: watch::Receiver<u64>,
    leader_relay: watch::Receiver<Option<LeaderRelay>>,
    response_tx: mpsc::Sender<RenewalResponse>,
    fallback: RelayFallback,
    /// The coordinator that relays the connection of `renewal_client`; `None` if it is direct.
    current_relay_address: Option<String>,
    renewal_client: Option<RenewalClient>,
    /// Whether the last renewal was answered; `None` before the first.
    is_responding: Option<bool>,
}

/// Why a renewal has no valid response.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("invalid coordinator address")]
    Address(#[from] yard_runtime::tls::ConnectError),
    #[error("no response within {}", format_duration(.0.as_millis()))]
    TimedOut(Duration),
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    #[error("cannot read the response: {0}")]
    Payload(#[from] PayloadError),
    #[error("the response is empty")]
    Empty,
}

/// Decides when renewals are relayed through another coordinator.
struct RelayFallback {
    /// The address of the coordinator that is to relay the next renewals; `None` for the direct
    /// route.
    relay_address: Option<String>,
    backoff: Backoff,
    /// The earliest times for trying a relay. The first applies if this coordinator is needed for a
    /// majority, and the second otherwise.
    earliest_relay_times: Option<(Instant, Instant)>,
}

impl RelayFallback {
    fn new() -> RelayFallback {
        let backoff = Backoff::new(RELAY_RETRY_DELAY_MS_MIN, RELAY_RETRY_DELAY_MS_MAX);
        RelayFallback { relay_address: None, backoff, earliest_relay_times: None }
    }

    /// Handles an unanswered renewal. `reachable_addresses` are those of the other coordinators
    /// that respond directly, and `member_count` is the number of all coordinators. `random`
    /// provides the jitter and selects the relay.
    fn on_failure(
        &mut self,
        reachable_addresses: &[&String],
        member_count: usize,
        now: Instant,
        random: u64,
    ) {
        if self.relay_address.take().is_some() {
            let retry_at = now + self.backoff.next_delay(random);
            self.earliest_relay_times = Some((retry_at, retry_at));
            return;
        }
        let after_optional_delay = || {
            now + Backoff::new(OPTIONAL_RELAY_DELAY_MS_MAX, OPTIONAL_RELAY_DELAY_MS_MAX)
                .next_delay(random)
        };
        let (relay_at_if_needed, relay_at_if_optional) =
            *self.earliest_relay_times.get_or_insert_with(|| (now, after_optional_delay()));
        let is_needed_for_majority = 2 * reachable_addresses.len() <= member_count;
        let relay_at =
            if is_needed_for_majority { relay_at_if_needed } else { relay_at_if_optional };
        if now >= relay_at && !reachable_addresses.is_empty() {
            // Scale `random` to the range of indexes.
            let index = (u128::from(random) * reachable_addresses.len() as u128) >> 64;
            self.relay_address = Some(reachable_addresses[index as usize].clone());
        }
    }

    /// Returns to the direct route.
    fn reset(&mut self) {
        *self = RelayFallback::new();
    }
}

impl LeaseConnection {
    pub(super) fn new(
        renewer: &LeaseRenewer,
        member: MemberId,
        addresses: MemberAddresses,
        renewals: watch::Receiver<Renewal>,
        response_tx: mpsc::Sender<RenewalResponse>,
    ) -> LeaseConnection {
        LeaseConnection {
            member,
            addresses,
            connections: renewer.cluster.connections.clone(),
            renewals,
            certificate_generation: renewer.cluster.connections.certificate_generation.clone(),
            leader_relay: renewer.leader_relay.clone(),
            response_tx,
            fallback: RelayFallback::new(),
            current_relay_address: None,
            renewal_client: None,
            is_responding: None,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut direct_route_restored: Option<Pin<Box<dyn Future<Output = ()> + Send>>> = None;
        let mut was_lease_too_long = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = async { direct_route_restored.as_mut().expect("checked by the guard").await },
                    if direct_route_restored.is_some() =>
                {
                    direct_route_restored = None;
                    self.fallback.reset();
                    continue;
                }
                changed = self.renewals.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
            let result = tokio::select! {
                () = stop.cancelled() => return,
                result = self.renew() => result,
            };
            self.record_outcome(result.as_ref().err());
            let Ok(response) = result else {
                // Whatever the error was, use a new connection next time.
                self.renewal_client = None;
                self.connections.discard_client(self.member);
                self.addresses.failure_count = self.addresses.failure_count.wrapping_add(1);
                // Wait until any other coordinators behind the same network partition are marked as
                // unreachable, so that none of them is chosen as the relay.
                sleep(RELAY_CHOICE_DELAY).await;
                direct_route_restored = self.choose_route();
                if self.connections.is_large_fleet() {
                    self.delay_reconnect(&stop).await;
                }
                continue;
            };
            let is_lease_too_long = matches!(response.result, Err(RenewalRefusal::TooLong { .. }));
            let is_first_too_long_refusal = is_lease_too_long && !was_lease_too_long;
            was_lease_too_long = is_lease_too_long;
            if is_first_too_long_refusal {
                tracing::error!(
                    member = %self.member,
                    "the coordinator refuses the pool's lease as too long, so it is shortened; \
                     set the same longest_lease_ms on all coordinators"
                );
            }
            if response.result == Err(RenewalRefusal::MembershipChanging) {
                self.renewals.mark_changed();
                sleep(MEMBERSHIP_CHANGE_RETRY_DELAY + self.connections.random_stagger_delay())
                    .await;
            }
            if self.response_tx.send(response).await.is_err() {
                return;
            }
        }
    }

    /// Delays the reconnection, so that a large fleet does not reconnect all at the same time.
    async fn delay_reconnect(&mut self, stop: &CancellationToken) {
        let pacing = &self.connections.pacing;
        let address = &self.addresses.roster_address;
        let member_addresses: Vec<String> = self
            .connections
            .roster
            .borrow()
            .members
            .iter()
            .map(|(_, address)| address.clone())
            .collect();
        let delay = RECONNECT_SPREAD_HEARTBEATS * self.connections.random_stagger_delay();
        stop.run_until_cancelled(pacing.pause(address, &member_addresses, delay)).await;
        pacing.end_pause(address);
    }

    async fn renew(&mut self) -> Result<RenewalResponse, RenewError> {
        let leader_relay =
            self.leader_relay.borrow().clone().filter(|relay| relay.leader == self.member);
        let relay_address = leader_relay
            .map(|relay| relay.relay_address)
            .or_else(|| self.fallback.relay_address.clone());
        if self.certificate_generation.has_changed().unwrap_or(false)
            || relay_address != self.current_relay_address
        {
            self.certificate_generation.mark_unchanged();
            self.current_relay_address = relay_address;
            self.renewal_client = None;
        }
        let renewal_client = match self.renewal_client.take() {
            Some(renewal_client) => renewal_client,
            None => RenewalClient::new(self.connect()?),
        };
        let renewal = *self.renewals.borrow_and_update();
        let interval = self.connections.heartbeat_interval();
        let request = RenewRequest {
            renewal: renewal.to_payload()?,
            interval_ms: interval.as_millis() as u64,
        };
        let response_timeout = RESPONSE_TIMEOUT_HEARTBEATS * interval;
        // A closed stream may mean that the coordinator has restarted. A small fleet reopens it
        // immediately, and a large one staggers its reconnections.
        let should_reopen_stream = !self.connections.is_large_fleet();
        let result = timeout(
            response_timeout,
            self.renewal_client.insert(renewal_client).renew(request, should_reopen_stream),
        )
        .await;
        let result = result.map_err(|_| RenewError::TimedOut(response_timeout))?;
        let response = result.map_err(|status| RenewError::Status(Box::new(status)))?;
        let answer = match response.answer.ok_or(RenewError::Empty)? {
            Answer::Ack(bytes) => Ok(RenewalAck::from_payload(&bytes)?),
            Answer::Refusal(bytes) => Err(RenewalRefusal::from_payload(&bytes)?),
        };
        Ok(RenewalResponse {
            member: self.member,
            result: answer,
            heartbeat_interval_ms: response.interval_ms,
        })
    }

    fn connect(&self) -> Result<link::Client, RenewError> {
        let connections = &self.connections;
        let member = self.member;
        let address = self.addresses.address_to_try();
        let Some(relay_address) = &self.current_relay_address else {
            return Ok(connections.persistent_client(member, address)?);
        };
        connections.discard_client(member);
        let expected_server = ExpectedServer::Only(Principal::Member(member));
        Ok(link::relayed_client(
            address,
            connections.client_for_address(relay_address)?,
            Some(member),
            &connections.tls,
            expected_server,
        )?)
    }

    /// Chooses the route of the next renewal. For a relayed route, returns a future that completes
    /// when the coordinator is directly reachable again.
    fn choose_route(&mut self) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        let roster = self.connections.roster.borrow().clone();
        let unreachable = self.connections.pacing.unreachable_addresses.borrow().clone();
        let addresses = roster.members.iter().map(|(_, address)| address);
        let reachable_others = addresses.filter(|address| {
            **address != self.addresses.roster_address && !unreachable.contains(*address)
        });
        let reachable_others: Vec<&String> = reachable_others.collect();
        self.fallback.on_failure(
            &reachable_others,
            roster.members.len(),
            Instant::now(),
            rand::random(),
        );
        let relay_address = Some(self.fallback.relay_address.clone()?);
        let route = Route { address: self.addresses.roster_address.clone(), relay_address };
        let tls = self.connections.tls.clone();
        Some(Box::pin(async move { link::wait_for_direct_route(&route, &tls).await }))
    }

    /// Updates the coordinator's reachability, and logs when it starts or stops responding.
    fn record_outcome(&mut self, error: Option<&RenewError>) {
        let has_answered = error.is_none();
        if self.current_relay_address.is_none() {
            let is_reachable =
                has_answered && *self.addresses.address_to_try() == self.addresses.roster_address;
            self.connections.pacing.unreachable_addresses.send_if_modified(|unreachable| {
                if is_reachable {
                    unreachable.remove(&self.addresses.roster_address)
                } else {
                    unreachable.insert(self.addresses.roster_address.clone())
                }
            });
        }
        if has_answered && self.current_relay_address.is_none() {
            self.fallback.reset();
        }
        if self.is_responding.replace(has_answered) == Some(has_answered) {
            return;
        }
        let member = self.member;
        let address = self.addresses.address_to_try();
        match error {
            None => {
                tracing::info!(
                    %member,
                    address,
                    through = self.current_relay_address,
                    "the coordinator responds to lease renewals"
                )
            }
            Some(error) => {
                tracing::warn!(
                    %member,
                    address,
                    %error,
                    "the coordinator does not respond to lease renewals"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_are_relayed_immediately_only_if_needed_for_a_majority() {
        let address_a = "a".to_string();
        let address_b = "b".to_string();
        let mut fallback = RelayFallback::new();
        let now = Instant::now();
        fallback.on_failure(&[&address_a], 3, now, 0);
        assert_eq!(fallback.relay_address, Some(address_a.clone()));
        // If the relay fails too, both routes are tried in turn, with backoff.
        let mut relay_times_ms = Vec::new();
        for elapsed_ms in (500..60_000).step_by(500) {
            fallback.on_failure(
                &[&address_a],
                3,
                now + Duration::from_millis(elapsed_ms),
                u64::MAX,
            );
            if fallback.relay_address.is_some() {
                relay_times_ms.push(elapsed_ms);
            }
        }
        assert_eq!(relay_times_ms, [1_500, 4_000, 8_500, 17_000, 33_500]);
        // While a majority responds, a brief outage of one coordinator starts no relay.
        fallback.reset();
        let mut relay_after = |elapsed_ms| {
            fallback.on_failure(
                &[&address_a, &address_b],
                3,
                now + Duration::from_millis(elapsed_ms),
                u64::MAX,
            );
            fallback.relay_address.clone()
        };
        assert_eq!(
            (relay_after(0), relay_after(19_500), relay_after(20_000)),
            (None, None, Some(address_b.clone()))
        );
        let mut fallback_without_relays = RelayFallback::new();
        fallback_without_relays.on_failure(&[], 3, now, 0);
        assert_eq!(fallback_without_relays.relay_address, None);
    }

    #[test]
    fn an_unresponsive_coordinator_is_tried_at_the_seed_addresses() {
        let mut addresses =
            MemberAddresses::new("old:1".into(), vec!["new:1".into(), "new:2".into()]);
        let mut called_addresses = Vec::new();
        for _ in 0..=12 {
            called_addresses.push(addresses.address_to_try().clone());
            addresses.failure_count += 1;
        }
        let address_after = |failure_count: usize| called_addresses[failure_count].as_str();
        assert_eq!(
            (address_after(0), address_after(3), address_after(4), address_after(5)),
            ("old:1", "old:1", "new:1", "old:1")
        );
        assert_eq!((address_after(8), address_after(12)), ("new:2", "new:1"));
        // The address depends only on the failure count.
        addresses.failure_count = 4;
        assert_eq!(addresses.address_to_try(), "new:1");
        let addresses_without_seeds = MemberAddresses {
            failure_count: 4,
            ..MemberAddresses::new("old:1".into(), Vec::new())
        };
        assert_eq!(addresses_without_seeds.address_to_try(), "old:1");
    }
}
