//! The client: one gRPC channel per coordinator, and the retry loop that every call goes through.
//!
//! The *roster* is the list of the cluster's coordinators, which the API calls its members.

use crate::error::{ClientError, RetryDecision, decide_retry, describe_status};
use crate::failover::{AddressRotation, NextTry, RetryState};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Response, Status};
use yard_common::id::Incarnation;
use yard_common::limits::MEMBERS_MAX;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1::StatusRequest;
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::{INCARNATION_HEADER, MEMBERSHIP_INDEX_HEADER};
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{self, ClientTls, ExpectedServer, SshTunnel};

/// The delay after every coordinator has been tried once.
const RETRY_BACKOFF: Backoff = Backoff::new(50, 1_000);
/// The minimum time that a try needs. A call fails instead of retrying if less than this would
/// remain of its retry timeout.
const TRY_DURATION_MIN: Duration = Duration::from_millis(100);
/// How long a call is retried before `on_wait` is called.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(1);
/// The timeout for fetching the list of coordinators.
const ROSTER_FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for identifying the server at an address that may be abandoned.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The coordinators to call, the caller's identity, and the timeouts.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `host:port` addresses of coordinators, in the order in which they are tried.
    pub addresses: Vec<String>,
    /// The caller's certificate and key, the cluster's CAs, and the SSH tunnel if there is one.
    pub identity: Identity,
    /// The retry timeout: how long a call is retried while no coordinator can serve it.
    pub patience: Duration,
    /// How long one coordinator may take to respond.
    pub try_timeout: Duration,
    /// Called with the last error, at most once per call, when a call has been retried for a
    /// second.
    pub on_wait: fn(&str),
    /// The version ([`Roster::index`]) of the roster that `addresses` came from, or 0 if unknown.
    pub members_index: u64,
    /// The latest known incarnation of the cluster, or 0 if unknown. "Life" is the former term for
    /// an incarnation.
    pub life: u32,
}

/// The list of coordinators, as one of them reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The Raft log index of the list. A list with a higher index replaces this one.
    pub index: u64,
    /// The `host:port` address of each coordinator.
    pub addresses: Vec<String>,
    /// The cluster's incarnation, formerly called its "life". Responses from an earlier incarnation
    /// are ignored.
    pub life: u32,
}

impl Options {
    /// Options with a retry timeout of 8 s, which outlasts an election, and 30 s for each try.
    #[must_use]
    pub fn new(addresses: Vec<String>, identity: Identity) -> Options {
        Options {
            addresses,
            identity,
            patience: Duration::from_secs(8),
            try_timeout: Duration::from_secs(30),
            on_wait: |_| {},
            members_index: 0,
            life: 0,
        }
    }
}

/// A client of one cluster. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<SharedState>,
    /// How long a call is retried.
    pub(crate) retry_timeout: Duration,
}

struct SharedState {
    tls: Arc<ClientTls>,
    ssh_tunnel: Option<SshTunnel>,
    try_timeout: Duration,
    on_wait: fn(&str),
    coordinators: Mutex<KnownCoordinators>,
}

struct KnownCoordinators {
    rotation: AddressRotation,
    channels: BTreeMap<String, Channel>,
    /// The Raft log index of the newest known roster.
    roster_index: u64,
    /// The newest roster, if this client has fetched one.
    fetched_roster: Option<Roster>,
    /// The latest known incarnation of the cluster.
    incarnation: u32,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({:?})", self.lock_coordinators().rotation)
    }
}

impl Client {
    /// Creates a client. It opens its connections on first use.
    ///
    /// # Errors
    /// If there is no address, an address is not `host:port`, or the identity is not currently
    /// valid.
    pub fn connect(options: &Options) -> Result<Client, ClientError> {
        for address in &options.addresses {
            tls::endpoint(address).map_err(ClientError::Address)?;
        }
        if options.addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }
        let coordinators = KnownCoordinators {
            rotation: AddressRotation::new(&options.addresses),
            channels: BTreeMap::new(),
            roster_index: options.members_index,
            fetched_roster: None,
            incarnation: options.life,
        };
        let tls = ClientTls::new(&options.identity)?;
        tls.follow_incarnation(Incarnation(options.life));
        Ok(Client {
            retry_timeout: options.patience,
            shared: Arc::new(SharedState {
                tls,
                ssh_tunnel: options.identity.ssh_tunnel().cloned(),
                try_timeout: options.try_timeout,
                on_wait: options.on_wait,
                coordinators: Mutex::new(coordinators),
            }),
        })
    }

    /// A client that shares this one's connections, and retries each call for `retry_timeout`.
    #[must_use]
    pub fn with_retry_timeout(&self, retry_timeout: Duration) -> Client {
        Client { shared: Arc::clone(&self.shared), retry_timeout }
    }

    /// Uses a renewed certificate for connections from now on.
    ///
    /// # Errors
    /// If the identity is not currently valid. The old one then stays in use.
    pub fn replace_identity(&self, identity: &Identity) -> Result<(), ClientError> {
        self.shared.tls.replace(identity)?;
        // Open connections would keep using the old certificate, which expires soon.
        self.lock_coordinators().channels.clear();
        Ok(())
    }

    /// The list of coordinators that this client has fetched, if it is newer than the list in its
    /// [`Options`].
    #[must_use]
    pub fn discovered_coordinators(&self) -> Option<Roster> {
        self.lock_coordinators().fetched_roster.clone()
    }

    /// Sends later calls to the leader, which alone has the nodes' live GPU readings.
    ///
    /// # Errors
    /// If no coordinator answers.
    pub async fn prefer_leader(&self) -> Result<(), ClientError> {
        let status = self.status(StatusRequest { brief: true }).await?;
        let leader_id =
            status.leader.map(|leader| leader.member_id).filter(|id| *id != status.answered_by);
        if let Some(leader) = status.members.iter().find(|member| Some(member.id) == leader_id) {
            self.follow_leader_hint(&leader.address);
        }
        Ok(())
    }

    /// Whether a coordinator from before the last known restore runs at `address`.
    #[doc(hidden)]
    pub async fn is_former_coordinator(&self, address: &str) -> bool {
        let SharedState { tls, ssh_tunnel, .. } = &*self.shared;
        let Ok(channel) = coordinator_channel(address, tls, ssh_tunnel.as_ref()) else {
            return false;
        };
        let mut client = ClusterServiceClient::new(channel);
        let result = timeout(PROBE_TIMEOUT, client.status(StatusRequest { brief: true })).await;
        matches!(result, Ok(Err(status)) if tls::is_former_coordinator(&status))
    }

    /// The function that reports why a call waits.
    pub(crate) fn on_wait(&self) -> fn(&str) {
        self.shared.on_wait
    }

    /// How long one coordinator may take to respond.
    pub(crate) fn timeout_per_try(&self) -> Duration {
        self.shared.try_timeout
    }

    /// Retries a call across coordinators until it succeeds, fails permanently, or the retry
    /// timeout expires. `call` runs once per try, and must send the same request each time.
    pub(crate) async fn call_with_retries<T, F>(
        &self,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started_at = Instant::now();
        let mut has_reported_wait = false;
        let deadline = started_at + self.retry_timeout;
        let mut backoff = RETRY_BACKOFF;
        let mut retry_state = RetryState::default();
        let tunnel_timeout = self.shared.ssh_tunnel.as_ref().map(SshTunnel::connect_timeout);
        let try_timeout =
            self.shared.try_timeout.saturating_add(tunnel_timeout.unwrap_or_default());
        loop {
            let (address, channel, coordinator_count) = self.current_coordinator()?;
            let status = match timeout(try_timeout, call(channel.clone())).await {
                Ok(Ok(response)) => match self.detect_stale_incarnation(response.metadata()) {
                    Some(stale_incarnation) => stale_incarnation_status(stale_incarnation),
                    None => {
                        if self.has_newer_roster(&response) {
                            self.refresh_roster(channel).await;
                        }
                        return Ok(response.into_inner());
                    }
                },
                Ok(Err(status)) => match self.detect_stale_incarnation(status.metadata()) {
                    Some(stale_incarnation) => stale_incarnation_status(stale_incarnation),
                    None => status,
                },
                Err(_) => Status::unavailable("no response"),
            };
            let next_try = match decide_retry(&status) {
                RetryDecision::Fail => return Err(status.into()),
                // After the deadline, ignore leader hints: they may form a cycle that never reaches
                // the other coordinators.
                RetryDecision::Redirect(leader)
                    if leader != address && Instant::now() < deadline =>
                {
                    self.follow_leader_hint(&leader);
                    retry_state.record_hint(&address)
                }
                RetryDecision::Redirect(_) | RetryDecision::Retry => {
                    self.lock_coordinators().rotation.advance_from(&address);
                    // A status has a source only if it was created locally, from a connection
                    // error. A try that timed out has none, so it leads to `TimedOut` rather than
                    // `Unreachable` if the retries are exhausted.
                    let is_connection_error = std::error::Error::source(&status).is_some();
                    retry_state.record_failure(
                        &address,
                        describe_status(&status),
                        !is_connection_error,
                        coordinator_count,
                    )
                }
            };
            let delay = match next_try {
                NextTry::Now => Duration::ZERO,
                NextTry::AfterBackoff => {
                    backoff.next_delay(rand::random()).max(requested_retry_delay(&status))
                }
            };
            let is_out_of_time = Instant::now() + delay + TRY_DURATION_MIN > deadline;
            // Try every coordinator at least once, even if one that hangs has used up the retry
            // timeout.
            if is_out_of_time && retry_state.tried_address_count() >= coordinator_count {
                return Err(retries_exhausted_error(retry_state));
            }
            if !has_reported_wait && started_at.elapsed() >= WAIT_REPORT_DELAY {
                has_reported_wait = true;
                (self.shared.on_wait)(&describe_status(&status));
            }
            sleep(delay).await;
        }
    }

    /// Returns the incarnation of a response if it is earlier than the latest known one. The
    /// coordinator is then left over from before a restore, and its response must be ignored. Any
    /// other incarnation is recorded as the latest, and the result is `None`.
    fn detect_stale_incarnation(&self, metadata: &MetadataMap) -> Option<u32> {
        // The header is absent if no coordinator responded.
        let incarnation = metadata.get(INCARNATION_HEADER)?.to_str().ok()?.parse::<u32>().ok()?;
        let mut coordinators = self.lock_coordinators();
        if incarnation >= coordinators.incarnation {
            coordinators.incarnation = incarnation;
            self.shared.tls.follow_incarnation(Incarnation(incarnation));
            return None;
        }
        Some(incarnation)
    }

    /// Whether the responding coordinator has a newer roster than this client.
    fn has_newer_roster<T>(&self, response: &Response<T>) -> bool {
        let header = response.metadata().get(MEMBERSHIP_INDEX_HEADER);
        let index = header.and_then(|header| header.to_str().ok()?.parse::<u64>().ok());
        index.is_some_and(|index| index > self.lock_coordinators().roster_index)
    }

    /// Fetches the list of coordinators through `channel`, whose coordinator has just responded.
    /// The fetch must not be postponed: later, all coordinators that this client knows might be
    /// unreachable. Errors are ignored.
    async fn refresh_roster(&self, channel: Channel) {
        let mut client = ClusterServiceClient::new(channel);
        let status_call = client.status(StatusRequest { brief: true });
        let Ok(Ok(response)) = timeout(ROSTER_FETCH_TIMEOUT, status_call).await else { return };
        let status = response.into_inner();
        let reported_addresses = status.members.into_iter().map(|member| member.address);
        let addresses: Vec<String> = reported_addresses
            .filter(|address| tls::endpoint(address).is_ok())
            .take(MEMBERS_MAX)
            .collect();
        let mut coordinators = self.lock_coordinators();
        if !addresses.is_empty() && status.members_index > coordinators.roster_index {
            coordinators.rotation.update_coordinators(&addresses);
            coordinators.roster_index = status.members_index;
            let incarnation = status.incarnation;
            coordinators.fetched_roster =
                Some(Roster { index: status.members_index, addresses, life: incarnation });
        }
    }

    /// The address and channel of the coordinator to try, and the number of known coordinators.
    fn current_coordinator(&self) -> Result<(String, Channel, usize), ClientError> {
        let mut coordinators = self.lock_coordinators();
        let address = coordinators.rotation.current().ok_or(ClientError::NoAddress)?.to_string();
        let coordinator_count = coordinators.rotation.len();
        if let Some(channel) = coordinators.channels.get(&address) {
            return Ok((address, channel.clone(), coordinator_count));
        }
        let SharedState { tls, ssh_tunnel, .. } = &*self.shared;
        let channel = coordinator_channel(&address, tls, ssh_tunnel.as_ref())?;
        coordinators.channels.insert(address.clone(), channel.clone());
        Ok((address, channel, coordinator_count))
    }

    /// Sends the next tries to `leader`. An invalid address is the server's fault, and is ignored.
    fn follow_leader_hint(&self, leader: &str) {
        match tls::endpoint(leader) {
            Ok(_) => self.lock_coordinators().rotation.prefer(leader),
            Err(_) => tracing::debug!(leader, "ignoring a leader hint with an invalid address"),
        }
    }

    fn lock_coordinators(&self) -> MutexGuard<'_, KnownCoordinators> {
        self.shared.coordinators.lock()
    }
}

/// A channel to the coordinator at `address`, which connects on first use.
pub(crate) fn coordinator_channel(
    address: &str,
    tls: &Arc<ClientTls>,
    ssh_tunnel: Option<&SshTunnel>,
) -> Result<Channel, ClientError> {
    let expected_server = ExpectedServer::Any(PrincipalKind::Member);
    let channel = match ssh_tunnel {
        Some(ssh_tunnel) => ssh_tunnel.channel(address, tls, expected_server),
        None => tls::channel(address, tls, expected_server),
    };
    channel.map_err(ClientError::Address)
}

/// The minimum delay before a retry that the server requests, or zero.
fn requested_retry_delay(status: &Status) -> Duration {
    let retry_after_ms = ErrorStatus::from_status(status).retry_after_ms;
    Duration::from_millis(retry_after_ms.unwrap_or(0))
}

fn stale_incarnation_status(incarnation: u32) -> Status {
    Status::unavailable(format!(
        "belongs to incarnation {incarnation} of the cluster, which has since been restored"
    ))
}

fn retries_exhausted_error(retry_state: RetryState) -> ClientError {
    match retry_state.last_responder_error() {
        Some((address, reason)) => ClientError::TimedOut(format!("{address}: {reason}")),
        None => ClientError::Unreachable(retry_state.into_last_errors()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_names_the_coordinator_that_responded_last() {
        let mut retry_state = RetryState::default();
        let coordinator_count = 3;
        for (address, reason, did_respond) in
            [("b:1", "overloaded", true), ("a:1", "no leader", true), ("c:1", "refused", false)]
        {
            retry_state.record_failure(address, reason.into(), did_respond, coordinator_count);
        }
        assert_eq!(
            retries_exhausted_error(retry_state).to_string(),
            "the request timed out; last error: a:1: no leader"
        );
    }
}
