//! Lease renewals with one coordinator: on its persistent connection, or through another
//! coordinator if it is not directly reachable.

use super::lease::{LeaseRenewer, RenewalAnswer};
use super::renewal_call::RenewalCall;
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
use yard_core::lease::{Ack, Refusal, Renewal};
use yard_proto::internal::RenewRequest;
use yard_proto::internal::renew_response::Answer;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::Principal;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::Expect;

/// The response timeout, in heartbeat intervals.
const ANSWER_INTERVALS: u32 = 2;
/// A large fleet spreads its handshakes with a coordinator over up to this many intervals.
const RECONNECT_INTERVALS: u32 = 8;
/// The retry delay for a coordinator that is in the middle of a membership change.
const UNSETTLED_RETRY: Duration = Duration::from_millis(50);
/// All connections notice a failure that affects several coordinators within this time.
const FAILURE_SETTLE_TIME: Duration = Duration::from_millis(50);
/// The initial and the maximum delay before a relay is retried after it has failed too. The
/// coordinator may be dead, and all nodes would load the others with relay requests.
const RELAY_RETRY_MS: (u64, u64) = (1_000, 30_000);
/// How long a coordinator must be unreachable before its renewals are relayed, while a majority
/// responds without it. This leaves it time to restart.
const RELAY_DELAY_MS: u64 = 20_000;
/// After every this many consecutive failures, one renewal goes to a seed address. More would
/// disturb the other coordinators, since a seed may be another name for one of them.
const SEED_EVERY: usize = 4;

/// The addresses at which a coordinator is tried.
#[derive(Debug)]
pub(super) struct MemberAddress {
    /// The address in the coordinator list.
    address: String,
    seeds: Vec<String>,
    /// Consecutive calls without a response.
    failures: usize,
}

impl MemberAddress {
    pub(super) fn new(address: String, seeds: Vec<String>) -> MemberAddress {
        MemberAddress { address, seeds, failures: 0 }
    }

    /// The address for the next connection.
    fn current(&self) -> &String {
        let round = self.failures / SEED_EVERY;
        match round.checked_sub(1).filter(|_| self.failures.is_multiple_of(SEED_EVERY)) {
            Some(nth) if !self.seeds.is_empty() => &self.seeds[nth % self.seeds.len()],
            Some(_) | None => &self.address,
        }
    }
}

/// The task that renews the lease with one coordinator.
pub(super) struct LeaseConnection {
    member: MemberId,
    member_address: MemberAddress,
    connections: Arc<Connections>,
    renewals: watch::Receiver<Renewal>,
    certificate: watch::Receiver<u64>,
    leader_relay: watch::Receiver<Option<LeaderRelay>>,
    answers: mpsc::Sender<RenewalAnswer>,
    fallback: RelayFallback,
    /// The coordinator that relays the connection of `client`; `None` if it is direct.
    relay_address: Option<String>,
    client: Option<RenewalCall>,
    /// Whether the last renewal was answered; `None` before the first.
    answered: Option<bool>,
}

/// Why a renewal has no answer.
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
    /// The address of the coordinator that currently relays renewals.
    through: Option<String>,
    backoff: Backoff,
    /// The earliest times to try a relay: if the lease needs this coordinator, and if it does not.
    not_before: Option<(Instant, Instant)>,
}

impl RelayFallback {
    fn new() -> RelayFallback {
        let backoff = Backoff::new(RELAY_RETRY_MS.0, RELAY_RETRY_MS.1);
        RelayFallback { through: None, backoff, not_before: None }
    }

    /// Handles an unanswered renewal. `reached` has the addresses of the other coordinators that
    /// respond directly, and `members` is the number of all coordinators.
    fn on_failure(&mut self, reached: &[&String], members: usize, now: Instant, random: u64) {
        if self.through.take().is_some() {
            let retry_at = now + self.backoff.next(random);
            self.not_before = Some((retry_at, retry_at));
            return;
        }
        let delayed = || now + Backoff::new(RELAY_DELAY_MS, RELAY_DELAY_MS).next(random);
        let (if_needed, if_optional) = *self.not_before.get_or_insert_with(|| (now, delayed()));
        let is_needed = 2 * reached.len() <= members;
        let not_before = if is_needed { if_needed } else { if_optional };
        if now >= not_before && !reached.is_empty() {
            let index = (u128::from(random) * reached.len() as u128) >> 64;
            self.through = Some(reached[index as usize].clone());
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
        member_address: MemberAddress,
        renewals: watch::Receiver<Renewal>,
        answers: mpsc::Sender<RenewalAnswer>,
    ) -> LeaseConnection {
        LeaseConnection {
            member,
            member_address,
            connections: renewer.cluster.connections.clone(),
            renewals,
            certificate: renewer.cluster.connections.certificate.clone(),
            leader_relay: renewer.leader_relay.clone(),
            answers,
            fallback: RelayFallback::new(),
            relay_address: None,
            client: None,
            answered: None,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut direct_again: Option<Pin<Box<dyn Future<Output = ()> + Send>>> = None;
        let mut was_too_long = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = async { direct_again.as_mut().expect("asked for above").await },
                    if direct_again.is_some() =>
                {
                    direct_again = None;
                    self.fallback.reset();
                    continue;
                }
                changed = self.renewals.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
            let renewed = tokio::select! {
                () = stop.cancelled() => return,
                renewed = self.renew() => renewed,
            };
            self.record_outcome(renewed.as_ref().err());
            let Ok(response) = renewed else {
                // Whatever the error was, use a new connection next time.
                self.client = None;
                self.connections.discard(self.member);
                self.member_address.failures = self.member_address.failures.wrapping_add(1);
                // Wait until other coordinators that were partitioned with it are marked unreached.
                sleep(FAILURE_SETTLE_TIME).await;
                direct_again = self.choose_route();
                if self.connections.is_large_fleet() {
                    self.pause(&stop).await;
                }
                continue;
            };
            let is_too_long = matches!(response.answer, Err(Refusal::TooLong { .. }));
            if !std::mem::replace(&mut was_too_long, is_too_long) && is_too_long {
                tracing::error!(
                    member = %self.member,
                    "the coordinator refuses the pool's lease as too long, so it is shortened; \
                     set the same longest_lease_ms on all coordinators"
                );
            }
            if response.answer == Err(Refusal::Unsettled) {
                self.renewals.mark_changed();
                sleep(UNSETTLED_RETRY + self.connections.stagger()).await;
            }
            if self.answers.send(response).await.is_err() {
                return;
            }
        }
    }

    async fn pause(&mut self, stop: &CancellationToken) {
        let pacing = &self.connections.pacing;
        let address = &self.member_address.address;
        let members: Vec<String> = self
            .connections
            .roster
            .borrow()
            .members
            .iter()
            .map(|(_, address)| address.clone())
            .collect();
        let delay = RECONNECT_INTERVALS * self.connections.stagger();
        stop.run_until_cancelled(pacing.pause(address, &members, delay)).await;
        pacing.end_pause(address);
    }

    async fn renew(&mut self) -> Result<RenewalAnswer, RenewError> {
        let to_leader =
            self.leader_relay.borrow().clone().filter(|route| route.leader == self.member);
        let relay_address =
            to_leader.map(|route| route.through).or_else(|| self.fallback.through.clone());
        if self.certificate.has_changed().unwrap_or(false) || relay_address != self.relay_address {
            self.certificate.mark_unchanged();
            self.relay_address = relay_address;
            self.client = None;
        }
        let client = match self.client.take() {
            Some(client) => client,
            None => RenewalCall::new(self.connect()?),
        };
        let renewal = *self.renewals.borrow_and_update();
        let interval = self.connections.interval();
        let request = RenewRequest {
            renewal: renewal.to_payload()?,
            interval_ms: interval.as_millis() as u64,
        };
        let limit = ANSWER_INTERVALS * interval;
        let reconnects = !self.connections.is_large_fleet();
        let result = timeout(limit, self.client.insert(client).renew(request, reconnects)).await;
        let result = result.map_err(|_| RenewError::TimedOut(limit))?;
        let response = result.map_err(|status| RenewError::Status(Box::new(status)))?;
        let answer = match response.answer.ok_or(RenewError::Empty)? {
            Answer::Ack(bytes) => Ok(Ack::from_payload(&bytes)?),
            Answer::Refusal(bytes) => Err(Refusal::from_payload(&bytes)?),
        };
        Ok(RenewalAnswer { member: self.member, answer, interval_ms: response.interval_ms })
    }

    fn connect(&self) -> Result<link::Client, RenewError> {
        let connections = &self.connections;
        let member = self.member;
        let address = self.member_address.current();
        let Some(relay_address) = &self.relay_address else {
            return Ok(connections.persistent(member, address)?);
        };
        connections.discard(member);
        let expect = Expect::Only(Principal::Member(member));
        Ok(link::client_through(
            address,
            connections.to(relay_address)?,
            Some(member),
            &connections.tls,
            expect,
        )?)
    }

    /// Chooses the route of the next renewal. For a relayed route, returns a future that completes
    /// when the coordinator is directly reachable again.
    fn choose_route(&mut self) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        let roster = self.connections.roster.borrow().clone();
        let unreached = self.connections.pacing.unreached.borrow().clone();
        let addresses = roster.members.iter().map(|(_, address)| address);
        let others = addresses.filter(|address| {
            **address != self.member_address.address && !unreached.contains(*address)
        });
        let others: Vec<&String> = others.collect();
        self.fallback.on_failure(&others, roster.members.len(), Instant::now(), rand::random());
        let through = Some(self.fallback.through.clone()?);
        let route = Route { address: self.member_address.address.clone(), through };
        let tls = self.connections.tls.clone();
        Some(Box::pin(async move { link::reached(&route, &tls).await }))
    }

    /// Updates the coordinator's reachability, and logs when it starts or stops responding.
    fn record_outcome(&mut self, error: Option<&RenewError>) {
        let has_answered = error.is_none();
        if self.relay_address.is_none() {
            let is_reached =
                has_answered && *self.member_address.current() == self.member_address.address;
            self.connections.pacing.unreached.send_if_modified(|unreached| {
                if is_reached {
                    unreached.remove(&self.member_address.address)
                } else {
                    unreached.insert(self.member_address.address.clone())
                }
            });
        }
        if has_answered && self.relay_address.is_none() {
            self.fallback.reset();
        }
        if self.answered.replace(has_answered) == Some(has_answered) {
            return;
        }
        let member = self.member;
        let address = self.member_address.current();
        match error {
            None => {
                tracing::info!(
                    %member,
                    address,
                    through = self.relay_address,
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
    fn renewals_are_relayed_immediately_if_the_lease_needs_it() {
        let a = "a".to_string();
        let b = "b".to_string();
        let mut fallback = RelayFallback::new();
        let now = Instant::now();
        fallback.on_failure(&[&a], 3, now, 0);
        assert_eq!(fallback.through, Some(a.clone()));
        // If the relay fails too, both routes are tried in turn, with backoff.
        let mut relay_times_ms = Vec::new();
        for ms in (500..60_000).step_by(500) {
            fallback.on_failure(&[&a], 3, now + Duration::from_millis(ms), u64::MAX);
            if fallback.through.is_some() {
                relay_times_ms.push(ms);
            }
        }
        assert_eq!(relay_times_ms, [1_500, 4_000, 8_500, 17_000, 33_500]);
        // While a majority responds, a brief outage of one coordinator starts no relay.
        fallback.reset();
        let mut relay_after = |ms| {
            fallback.on_failure(&[&a, &b], 3, now + Duration::from_millis(ms), u64::MAX);
            fallback.through.clone()
        };
        assert_eq!(
            (relay_after(0), relay_after(19_500), relay_after(20_000)),
            (None, None, Some(b.clone()))
        );
        let mut alone = RelayFallback::new();
        alone.on_failure(&[], 3, now, 0);
        assert_eq!(alone.through, None);
    }

    #[test]
    fn an_unresponsive_coordinator_is_tried_at_the_seed_addresses() {
        let mut member_address =
            MemberAddress::new("old:1".into(), vec!["new:1".into(), "new:2".into()]);
        let mut called = Vec::new();
        for _ in 0..=12 {
            called.push(member_address.current().clone());
            member_address.failures += 1;
        }
        let address_after = |failures: usize| called[failures].as_str();
        assert_eq!(
            (address_after(0), address_after(3), address_after(4), address_after(5)),
            ("old:1", "old:1", "new:1", "old:1")
        );
        assert_eq!((address_after(8), address_after(12)), ("new:2", "new:1"));
        // The address stays the same while the failure count does.
        member_address.failures = 4;
        assert_eq!(member_address.current(), "new:1");
        let without_seeds =
            MemberAddress { failures: 4, ..MemberAddress::new("old:1".into(), Vec::new()) };
        assert_eq!(without_seeds.current(), "old:1");
    }
}
