//! Lease renewals with one coordinator. They use the persistent connection, or a relay through
//! another coordinator if there is no direct route.
//!
//! If a renewal times out, its connection may be broken, or the coordinator may be overloaded. So
//! the next renewal uses a new connection, while the *late call* keeps waiting on the old one. The
//! connection that answers first stays in use.

use super::lease::{LeaseRenewer, RenewalResponse};
use super::relay_fallback::RelayFallback;
use super::renewal_client::RenewalClient;
use crate::cluster::connections::{CachedClient, Connections};
use crate::cluster::link::{self, LeaderRelay, Route};
use crate::cluster::response_times::EXTENDED_TIMEOUT_MAX;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;
use yard_common::format_duration;
use yard_common::id::MemberId;
use yard_convert::wire::{Payload, PayloadError};
use yard_core::lease::{Renewal, RenewalAck, RenewalRefusal};
use yard_proto::INCARNATION_HEADER;
use yard_proto::internal::renew_response::Answer;
use yard_proto::internal::{RenewRequest, RenewResponse};
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::Principal;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{ExpectedServer, is_refused_for_overload};

/// The response timeout of a coordinator that is not known to be slow, in heartbeat intervals.
const RESPONSE_TIMEOUT_HEARTBEATS: u32 = 2;
/// In a large fleet, a node waits a random time before it reconnects to a coordinator: at most this
/// many heartbeat intervals.
const RECONNECT_SPREAD_HEARTBEATS: u32 = 8;
/// The retry delay for a coordinator that is in the middle of a membership change.
const MEMBERSHIP_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait after a failed renewal before choosing a relay. If the failure affects several
/// coordinators, all of their connections detect it within this time.
const RELAY_CHOICE_DELAY: Duration = Duration::from_millis(50);
/// The delays after an overloaded coordinator has refused a connection.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(1_000, 4_000);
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
    /// Whether the last renewal got a valid response; `None` before the first.
    is_responding: Option<bool>,
    /// Whether the last answer refused the lease as too long.
    was_lease_too_long: bool,
    /// While renewals are relayed: completes when the coordinator is directly reachable again.
    direct_route_restored: Option<BoxFuture<'static, ()>>,
    overload_backoff: Backoff,
}

/// A renewal that was sent. Its future also returns the client, for the next renewal.
struct RenewalCall {
    future: BoxFuture<'static, (RenewalClient, Result<RenewalResponse, RenewError>)>,
    sent_at: Instant,
}

/// A renewal that has timed out, and what is needed to continue on its connection.
struct LateCall {
    call: RenewalCall,
    /// The persistent connection; `None` if the call is relayed.
    connection: Option<CachedClient>,
    relay_address: Option<String>,
    /// The value of `MemberAddresses::failure_count` with which the call's address was selected.
    failure_count: usize,
}

/// A renewal that got a valid response, which either acknowledges or refuses it.
struct CompletedCall {
    response: RenewalResponse,
    client: RenewalClient,
    sent_at: Instant,
}

/// A renewal that got no valid response.
struct Failure {
    error: RenewError,
    /// The call, if it has timed out and may still be answered.
    call: Option<RenewalCall>,
}

impl From<RenewError> for Failure {
    fn from(error: RenewError) -> Failure {
        Failure { error, call: None }
    }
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

impl RenewError {
    /// Whether the error is the coordinator's own report that it is unavailable, as while it
    /// catches up after a restart. The connection then works, and a new one would be wasted.
    fn is_from_unready_coordinator(&self) -> bool {
        let RenewError::Status(status) = self else { return false };
        status.code() == Code::Unavailable && status.metadata().contains_key(INCARNATION_HEADER)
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
            was_lease_too_long: false,
            direct_route_restored: None,
            overload_backoff: OVERLOAD_BACKOFF,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.renew_continually()).await;
    }

    /// Sends each renewal and forwards its response, until the lease renewer stops.
    async fn renew_continually(&mut self) {
        let mut late_call: Option<LateCall> = None;
        let mut last_error: Option<RenewError> = None;
        loop {
            let result = tokio::select! {
                result = self.renew_when_due(last_error.take()) => result,
                (completed_call, answered_late_call) = wait_for_late_response(&mut late_call) => {
                    self.return_to_connection_of(answered_late_call);
                    Some(Ok(completed_call))
                }
            };
            match result {
                None => return,
                Some(Ok(completed_call)) => {
                    late_call = None;
                    let response = self.on_completed_call(completed_call).await;
                    if self.response_tx.send(response).await.is_err() {
                        return;
                    }
                }
                Some(Err(Failure { error, call })) => {
                    self.record_outcome(Some(&error));
                    if !error.is_from_unready_coordinator() {
                        let abandoned_call = self.abandon_connection(call);
                        // Keep the older call, which is further ahead in the coordinator's queue.
                        late_call = late_call.or(abandoned_call);
                    }
                    last_error = Some(error);
                }
            }
        }
    }

    /// Waits for the next renewal, and sends it. `last_error` is the error of the previous renewal,
    /// if that failed. Returns `None` if the lease renewer has stopped.
    async fn renew_when_due(
        &mut self,
        last_error: Option<RenewError>,
    ) -> Option<Result<CompletedCall, Failure>> {
        if let Some(error) = last_error {
            self.prepare_retry(&error).await;
        }
        if let Some(direct_route_restored) = &mut self.direct_route_restored {
            tokio::select! {
                () = direct_route_restored => {
                    self.direct_route_restored = None;
                    self.fallback.reset();
                }
                changed = self.renewals.changed() => {
                    changed.ok()?;
                    return Some(self.renew().await);
                }
            }
        }
        self.renewals.changed().await.ok()?;
        Some(self.renew().await)
    }

    /// Makes the next renewal use a new connection. `call` is the renewal that has timed out, if
    /// any, and is returned as a late call.
    fn abandon_connection(&mut self, call: Option<RenewalCall>) -> Option<LateCall> {
        self.renewal_client = None;
        let connection = self.connections.discard_client(self.member);
        let failure_count = self.addresses.failure_count;
        self.addresses.failure_count = failure_count.wrapping_add(1);
        let relay_address = self.current_relay_address.clone();
        Some(LateCall { call: call?, connection, relay_address, failure_count })
    }

    /// Switches back to the connection of a late call that has been answered. This undoes
    /// [`Self::abandon_connection`], and the effects of all later retries.
    fn return_to_connection_of(&mut self, late_call: LateCall) {
        if let Some(connection) = late_call.connection {
            self.connections.restore_client(self.member, connection);
        }
        self.connections.pacing.end_pause(&self.addresses.roster_address);
        self.addresses.failure_count = late_call.failure_count;
        self.fallback.relay_address.clone_from(&late_call.relay_address);
        self.current_relay_address = late_call.relay_address;
        self.direct_route_restored = self.watch_direct_route();
    }

    /// Chooses the route for the renewal after a failed one, and waits until it may be sent.
    async fn prepare_retry(&mut self, error: &RenewError) {
        // In these two cases the route works, so a relay would not help.
        if error.is_from_unready_coordinator() {
            return;
        }
        if matches!(error, RenewError::Status(status) if is_refused_for_overload(&**status)) {
            return sleep(self.overload_backoff.next_delay(rand::random())).await;
        }
        // Wait until any other coordinators behind the same network partition are marked as
        // unreachable, so that none of them is chosen as the relay.
        sleep(RELAY_CHOICE_DELAY).await;
        self.choose_route();
        if self.connections.is_large_fleet() {
            self.delay_reconnect().await;
        }
    }

    /// Keeps the connection of an answered renewal, and returns the response.
    async fn on_completed_call(&mut self, completed_call: CompletedCall) -> RenewalResponse {
        let CompletedCall { response, client, sent_at } = completed_call;
        self.renewal_client = Some(client);
        self.overload_backoff.reset();
        let response_time = sent_at.elapsed().max(response.overload_delay);
        self.connections.response_times.record(self.member, response_time);
        self.record_outcome(/* error */ None);
        let is_lease_too_long = matches!(response.result, Err(RenewalRefusal::TooLong { .. }));
        if is_lease_too_long && !self.was_lease_too_long {
            tracing::error!(
                member = %self.member,
                "the coordinator refuses the pool's lease as too long, so it is shortened; \
                 set the same longest_lease_ms on all coordinators"
            );
        }
        self.was_lease_too_long = is_lease_too_long;
        if response.result == Err(RenewalRefusal::MembershipChanging) {
            // Send the current renewal again, without waiting for the next one.
            self.renewals.mark_changed();
            sleep(MEMBERSHIP_CHANGE_RETRY_DELAY + self.connections.random_stagger_delay()).await;
        }
        response
    }

    /// Delays the reconnection, so that a large fleet does not reconnect all at the same time.
    async fn delay_reconnect(&mut self) {
        let member_addresses: Vec<String> = self
            .connections
            .roster
            .borrow()
            .members
            .iter()
            .map(|(_, address)| address.clone())
            .collect();
        let delay = RECONNECT_SPREAD_HEARTBEATS * self.connections.random_stagger_delay();
        let address = &self.addresses.roster_address;
        self.connections.pacing.pause(address, &member_addresses, delay).await;
    }

    /// Sends the current renewal, and waits for the answer.
    async fn renew(&mut self) -> Result<CompletedCall, Failure> {
        let mut call = self.start_call()?;
        let normal_timeout = RESPONSE_TIMEOUT_HEARTBEATS * self.connections.heartbeat_interval();
        let response_timeout = self.connections.response_times.timeout(self.member, normal_timeout);
        match timeout(response_timeout, &mut call.future).await {
            Ok((client, result)) => {
                Ok(CompletedCall { response: result?, client, sent_at: call.sent_at })
            }
            Err(_) => {
                Err(Failure { error: RenewError::TimedOut(response_timeout), call: Some(call) })
            }
        }
    }

    fn start_call(&mut self) -> Result<RenewalCall, RenewError> {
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
        let mut client = match self.renewal_client.take() {
            Some(renewal_client) => renewal_client,
            None => RenewalClient::new(self.connect()?),
        };
        let renewal = *self.renewals.borrow_and_update();
        let request = RenewRequest {
            renewal: renewal.to_payload()?,
            interval_ms: self.connections.heartbeat_interval().as_millis() as u64,
        };
        // A closed stream may mean that the coordinator has restarted. A small fleet reopens it
        // immediately, and a large one staggers its reconnections.
        let should_reopen_stream = !self.connections.is_large_fleet();
        let member = self.member;
        let future = async move {
            let result = match client.renew(request, should_reopen_stream).await {
                Ok(response) => decode_response(member, response),
                Err(status) => Err(RenewError::Status(Box::new(status))),
            };
            (client, result)
        };
        Ok(RenewalCall { future: Box::pin(future), sent_at: Instant::now() })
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

    /// Chooses the route of the next renewal.
    fn choose_route(&mut self) {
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
        self.direct_route_restored = self.watch_direct_route();
    }

    /// If the route is relayed, a future that completes when the coordinator is directly reachable.
    fn watch_direct_route(&self) -> Option<BoxFuture<'static, ()>> {
        let relay_address = Some(self.fallback.relay_address.clone()?);
        let route = Route { address: self.addresses.roster_address.clone(), relay_address };
        let tls = self.connections.tls.clone();
        Some(Box::pin(async move { link::wait_for_direct_route(&route, &tls).await }))
    }

    /// Records whether the coordinator is directly reachable at its roster address, and logs when
    /// it starts or stops responding. `error` is `None` if the renewal got a valid response.
    fn record_outcome(&mut self, error: Option<&RenewError>) {
        let has_valid_response = error.is_none();
        if self.current_relay_address.is_none() {
            let is_reachable = has_valid_response
                && *self.addresses.address_to_try() == self.addresses.roster_address;
            self.connections.pacing.unreachable_addresses.send_if_modified(|unreachable| {
                if is_reachable {
                    unreachable.remove(&self.addresses.roster_address)
                } else {
                    unreachable.insert(self.addresses.roster_address.clone())
                }
            });
        }
        if has_valid_response && self.current_relay_address.is_none() {
            self.fallback.reset();
        }
        if self.is_responding.replace(has_valid_response) == Some(has_valid_response) {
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

impl Drop for LeaseConnection {
    fn drop(&mut self) {
        // The Tokio task may have been stopped during `delay_reconnect`.
        self.connections.pacing.end_pause(&self.addresses.roster_address);
    }
}

/// Waits for the answer to the late call, and takes that call out of `slot`. Never returns if there
/// is no late call, or if it fails. A failed call is dropped.
async fn wait_for_late_response(slot: &mut Option<LateCall>) -> (CompletedCall, LateCall) {
    if let Some(LateCall { call, .. }) = slot {
        let sent_at = call.sent_at;
        let outcome = timeout_at(sent_at + EXTENDED_TIMEOUT_MAX, &mut call.future).await;
        if let Some(late_call) = slot.take()
            && let Ok((client, Ok(response))) = outcome
        {
            return (CompletedCall { response, client, sent_at }, late_call);
        }
    }
    std::future::pending().await
}

/// Converts the protobuf message into the type that the lease renewer receives.
fn decode_response(
    member: MemberId,
    response: RenewResponse,
) -> Result<RenewalResponse, RenewError> {
    let result = match response.answer.ok_or(RenewError::Empty)? {
        Answer::Ack(bytes) => Ok(RenewalAck::from_payload(&bytes)?),
        Answer::Refusal(bytes) => Err(RenewalRefusal::from_payload(&bytes)?),
    };
    Ok(RenewalResponse {
        member,
        result,
        heartbeat_interval_ms: response.interval_ms,
        overload_delay: Duration::from_millis(response.overload_delay_ms),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
