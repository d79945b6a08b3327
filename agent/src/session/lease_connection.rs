//! Renewals with one member, on its standing connection, or on one that another member
//! carries, where this one is not reached directly.

use super::lease::{LeaseRenewer, RenewalAnswer};
use super::renewal_call::RenewalCall;
use crate::cluster::connections::Connections;
use crate::cluster::link::{self, LeaderRelay, Route};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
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
/// A large fleet spreads its handshakes with a coordinator over up to so many intervals.
const RECONNECT_INTERVALS: u32 = 8;
/// How soon a member is asked again that is busy with a change of the membership.
const UNSETTLED: Duration = Duration::from_millis(50);
/// What hits several members at once is noticed by all connections within this time.
const TOGETHER: Duration = Duration::from_millis(50);
/// The first and the longest wait before a member that was not reached through another one either
/// is tried that way again. It may be dead, and all nodes would ask the others for it.
const RELAY_RETRY_MS: (u64, u64) = (1_000, 30_000);
/// How long a member is silent before others are asked to carry renewals that the lease does not
/// need, as most members answer: one that restarts is left alone.
const CALM_MS: u64 = 20_000;
/// Of so many renewals in a row without an answer, the last one goes to an address of the agent's
/// own settings. More would trouble the other members, if those are theirs by another name.
const SEED_EVERY: usize = 4;

/// The addresses of a member.
#[derive(Debug)]
pub(super) struct MemberAddress {
    /// Where it is, as the cluster says.
    address: String,
    seeds: Vec<String>,
    /// Calls in a row without an answer.
    failures: usize,
}

impl MemberAddress {
    pub(super) fn new(address: String, seeds: Vec<String>) -> MemberAddress {
        MemberAddress { address, seeds, failures: 0 }
    }

    /// Where the next connection goes.
    fn now(&self) -> &String {
        let round = self.failures / SEED_EVERY;
        match round.checked_sub(1).filter(|_| self.failures.is_multiple_of(SEED_EVERY)) {
            Some(nth) if !self.seeds.is_empty() => &self.seeds[nth % self.seeds.len()],
            Some(_) | None => &self.address,
        }
    }
}

/// Renewals with one member.
pub(super) struct LeaseConnection {
    member: MemberId,
    member_address: MemberAddress,
    connections: Arc<Connections>,
    renewals: watch::Receiver<Renewal>,
    certificate: watch::Receiver<u64>,
    leader_relay: watch::Receiver<Option<LeaderRelay>>,
    answers: mpsc::Sender<RenewalAnswer>,
    fallback: RelayFallback,
    /// Where the member is that carries the connection of the client; none: it is a direct one.
    by: Option<String>,
    client: Option<RenewalCall>,
    /// Whether the last renewal was answered; none before the first.
    answered: Option<bool>,
}

/// Why a renewal has no answer.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("invalid coordinator address")]
    Address(#[from] yard_runtime::tls::ConnectError),
    #[error("no response within {} ms", .0.as_millis())]
    Late(Duration),
    #[error("{}", link::describe_status(.0))]
    Status(Box<tonic::Status>),
    #[error("cannot read the response: {0}")]
    Payload(#[from] PayloadError),
    #[error("the response is empty")]
    Empty,
}

/// The way through another member, and when it may be tried.
struct RelayFallback {
    /// Where the member is that carries renewals now.
    through: Option<String>,
    tries: Backoff,
    /// Not before this time: of a member that is needed, and of one that is not.
    after: Option<(Instant, Instant)>,
}

impl RelayFallback {
    fn new() -> RelayFallback {
        let tries = Backoff::new(RELAY_RETRY_MS.0, RELAY_RETRY_MS.1);
        RelayFallback { through: None, tries, after: None }
    }

    /// The last renewal was not answered. `reached`: where the other members are that answer
    /// directly, of so many members in all.
    fn fails(&mut self, reached: &[&String], members: usize, now: Instant, random: u64) {
        if self.through.take().is_some() {
            let at = now + self.tries.next(random);
            self.after = Some((at, at));
            return;
        }
        let calm = || now + Backoff::new(CALM_MS, CALM_MS).next(random);
        let (needed, calm) = *self.after.get_or_insert_with(|| (now, calm()));
        let is_needed = 2 * reached.len() <= members;
        if now >= if is_needed { needed } else { calm } && !reached.is_empty() {
            let at = (u128::from(random) * reached.len() as u128) >> 64;
            self.through = Some(reached[at as usize].clone());
        }
    }

    /// It is reached directly.
    fn is_back(&mut self) {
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
            by: None,
            client: None,
            answered: None,
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut back: Option<Pin<Box<dyn Future<Output = ()> + Send>>> = None;
        let mut was_too_long = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = async { back.as_mut().expect("asked for above").await }, if back.is_some() => {
                    back = None;
                    self.fallback.is_back();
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
            self.note(renewed.as_ref().err());
            let Ok(said) = renewed else {
                // Whatever is wrong with the connection, the next one is another.
                self.client = None;
                self.connections.discard(self.member);
                self.member_address.failures = self.member_address.failures.wrapping_add(1);
                // Members that were cut off together are known to be by then.
                sleep(TOGETHER).await;
                back = self.choose_route();
                if self.connections.is_large_fleet() {
                    self.pause(&stop).await;
                }
                continue;
            };
            let is_too_long = matches!(said.answer, Err(Refusal::TooLong { .. }));
            if !std::mem::replace(&mut was_too_long, is_too_long) && is_too_long {
                tracing::error!(
                    member = %self.member,
                    "the coordinator refuses the pool's lease as too long, so it is shortened; \
                     set the same longest_lease_ms on all coordinators"
                );
            }
            if said.answer == Err(Refusal::Unsettled) {
                self.renewals.mark_changed();
                sleep(UNSETTLED + self.connections.stagger()).await;
            }
            if self.answers.send(said).await.is_err() {
                return;
            }
        }
    }

    async fn pause(&mut self, stop: &CancellationToken) {
        let (pacing, address) = (&self.connections.pacing, &self.member_address.address);
        let members: Vec<String> =
            self.connections.roster.borrow().members.iter().map(|(_, at)| at.clone()).collect();
        let delay = RECONNECT_INTERVALS * self.connections.stagger();
        stop.run_until_cancelled(pacing.pause(address, &members, delay)).await;
        pacing.end_pause(address);
    }

    async fn renew(&mut self) -> Result<RenewalAnswer, RenewError> {
        let to_leader =
            self.leader_relay.borrow().clone().filter(|route| route.leader == self.member);
        let by = to_leader.map(|route| route.through).or_else(|| self.fallback.through.clone());
        if self.certificate.has_changed().unwrap_or(false) || by != self.by {
            self.certificate.mark_unchanged();
            (self.by, self.client) = (by, None);
        }
        let client = match self.client.take() {
            Some(client) => client,
            None => RenewalCall::new(self.connect()?),
        };
        let (renewal, interval) = (*self.renewals.borrow_and_update(), self.connections.interval());
        let request = RenewRequest {
            renewal: renewal.to_payload()?,
            interval_ms: interval.as_millis() as u64,
        };
        let limit = ANSWER_INTERVALS * interval;
        let reconnects = !self.connections.is_large_fleet();
        let answered = timeout(limit, self.client.insert(client).renew(request, reconnects)).await;
        let answered = answered.map_err(|_| RenewError::Late(limit))?;
        let response = answered.map_err(|status| RenewError::Status(Box::new(status)))?;
        let answer = match response.answer.ok_or(RenewError::Empty)? {
            Answer::Ack(bytes) => Ok(Ack::from_payload(&bytes)?),
            Answer::Refusal(bytes) => Err(Refusal::from_payload(&bytes)?),
        };
        Ok(RenewalAnswer { member: self.member, answer, interval_ms: response.interval_ms })
    }

    fn connect(&self) -> Result<link::Client, RenewError> {
        let (connections, member, address) =
            (&self.connections, self.member, self.member_address.now());
        let Some(by) = &self.by else { return Ok(connections.standing(member, address)?) };
        connections.discard(member);
        let expect = Expect::Only(Principal::Member(member));
        Ok(link::client_through(
            address,
            connections.to(by)?,
            Some(member),
            &connections.tls,
            expect,
        )?)
    }

    /// Chooses the way of the next renewal. What comes back ends when the member is reached
    /// directly again.
    fn choose_route(&mut self) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        let roster = self.connections.roster.borrow().clone();
        let unreached = self.connections.pacing.unreached.borrow().clone();
        let addresses = roster.members.iter().map(|(_, address)| address);
        let others =
            addresses.filter(|at| **at != self.member_address.address && !unreached.contains(*at));
        let others: Vec<&String> = others.collect();
        self.fallback.fails(&others, roster.members.len(), Instant::now(), rand::random());
        let through = Some(self.fallback.through.clone()?);
        let (route, tls) = (
            Route { address: self.member_address.address.clone(), through },
            self.connections.tls.clone(),
        );
        Some(Box::pin(async move { link::reached(&route, &tls).await }))
    }

    /// Tells of the first answer, the first silence, and nothing in between.
    fn note(&mut self, error: Option<&RenewError>) {
        let answers = error.is_none();
        if self.by.is_none() {
            let is_reached = answers && *self.member_address.now() == self.member_address.address;
            self.connections.pacing.unreached.send_if_modified(|unreached| match is_reached {
                true => unreached.remove(&self.member_address.address),
                false => unreached.insert(self.member_address.address.clone()),
            });
        }
        if answers && self.by.is_none() {
            self.fallback.is_back();
        }
        if self.answered.replace(answers) == Some(answers) {
            return;
        }
        let (member, address) = (self.member, self.member_address.now());
        match error {
            None => {
                tracing::info!(
                    %member,
                    address,
                    through = self.by,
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
    fn others_carry_renewals_at_once_while_the_lease_needs_it() {
        let (a, b) = ("a".to_string(), "b".to_string());
        let (mut fallback, now) = (RelayFallback::new(), Instant::now());
        fallback.fails(&[&a], 3, now, 0);
        assert_eq!(fallback.through, Some(a.clone()));
        // Not reached that way either: both ways are tried in turn, ever less often.
        let mut tries = Vec::new();
        for ms in (500..60_000).step_by(500) {
            fallback.fails(&[&a], 3, now + Duration::from_millis(ms), u64::MAX);
            if fallback.through.is_some() {
                tries.push(ms);
            }
        }
        assert_eq!(tries, [1_500, 4_000, 8_500, 17_000, 33_500]);
        // Most members answer: one that is silent for a moment is left alone.
        fallback.is_back();
        let mut first = |ms| {
            fallback.fails(&[&a, &b], 3, now + Duration::from_millis(ms), u64::MAX);
            fallback.through.clone()
        };
        assert_eq!((first(0), first(19_500), first(20_000)), (None, None, Some(b.clone())));
        let mut alone = RelayFallback::new();
        alone.fails(&[], 3, now, 0);
        assert_eq!(alone.through, None);
    }

    #[test]
    fn a_member_that_does_not_answer_is_looked_for_where_the_settings_say() {
        let mut member_address =
            MemberAddress::new("old:1".into(), vec!["new:1".into(), "new:2".into()]);
        let mut called = Vec::new();
        for _ in 0..=12 {
            called.push(member_address.now().clone());
            member_address.failures += 1;
        }
        let at = |failures: usize| called[failures].as_str();
        assert_eq!((at(0), at(3), at(4), at(5)), ("old:1", "old:1", "new:1", "old:1"));
        assert_eq!((at(8), at(12)), ("new:2", "new:1"));
        // Where it answered it is called again.
        member_address.failures = 4;
        assert_eq!(member_address.now(), "new:1");
        let none = MemberAddress { failures: 4, ..MemberAddress::new("old:1".into(), Vec::new()) };
        assert_eq!(none.now(), "old:1");
    }
}
