//! The client: one gRPC channel per coordinator, and the retry loop that every call goes through.

use crate::error::{ClientError, RetryDecision, cause_of, judge};
use crate::route::{Next, RetryState, Route};
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Response, Status};
use yard_common::limits::MEMBERS_MAX;
use yard_proto::convert::error::Refused;
use yard_proto::v1::StatusRequest;
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::{INCARNATION, MEMBERS_INDEX};
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{self, ClientTls, Expect};

/// Delays between rounds over all coordinators.
const BACKOFF: Backoff = Backoff::new(50, 1_000);
/// A call gives up if less than this would remain of its retry timeout for the next try.
const TRY_LEAST: Duration = Duration::from_millis(100);
/// How long a call is retried before `on_wait` is called.
const QUIET: Duration = Duration::from_secs(1);
/// The timeout for fetching the list of coordinators.
const LEARN: Duration = Duration::from_secs(1);

/// The coordinators to call, the caller's identity, and the timeouts.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `host:port` addresses of coordinators, in the order in which they are tried.
    pub addresses: Vec<String>,
    /// The caller's certificate and key, and the cluster's CAs.
    pub identity: Identity,
    /// The retry timeout: how long a call is retried while no coordinator can serve it.
    pub patience: Duration,
    /// How long one coordinator may take to respond.
    pub try_timeout: Duration,
    /// Called with the last error, at most once per call, when a call has been retried for a
    /// second.
    pub on_wait: fn(&str),
    /// The Raft log index of the coordinator list that `addresses` came from, or 0 if unknown.
    pub members_index: u64,
    /// The latest known incarnation of the cluster, or 0 if unknown.
    pub life: u32,
}

/// The list of coordinators, as one of them reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    /// The Raft log index of the list. A list with a higher index replaces this one.
    pub index: u64,
    /// The `host:port` address of each coordinator.
    pub addresses: Vec<String>,
    /// The cluster's incarnation. Responses from an earlier incarnation are ignored.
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
    shared: Arc<Shared>,
    /// How long a call is retried.
    pub(crate) patience: Duration,
}

struct Shared {
    tls: Arc<ClientTls>,
    try_timeout: Duration,
    on_wait: fn(&str),
    members: Mutex<Members>,
}

struct Members {
    route: Route,
    channels: BTreeMap<String, Channel>,
    /// The Raft log index of the newest known coordinator list.
    index: u64,
    /// The newest coordinator list, if this client has fetched one.
    learnt: Option<Roster>,
    /// The latest known incarnation of the cluster.
    life: u32,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({:?})", self.members().route)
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
        let coordinators = Members {
            route: Route::new(&options.addresses),
            channels: BTreeMap::new(),
            index: options.members_index,
            learnt: None,
            life: options.life,
        };
        Ok(Client {
            patience: options.patience,
            shared: Arc::new(Shared {
                tls: ClientTls::new(&options.identity)?,
                try_timeout: options.try_timeout,
                on_wait: options.on_wait,
                members: Mutex::new(coordinators),
            }),
        })
    }

    /// Uses a renewed certificate for connections from now on.
    ///
    /// # Errors
    /// If the identity is not currently valid. The old one then stays in use.
    pub fn replace_identity(&self, identity: &Identity) -> Result<(), ClientError> {
        self.shared.tls.replace(identity)?;
        // Open connections would keep using the old certificate, which expires soon.
        self.members().channels.clear();
        Ok(())
    }

    /// The list of coordinators, if the client has fetched a newer one than that of its options.
    #[must_use]
    pub fn learnt(&self) -> Option<Roster> {
        self.members().learnt.clone()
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
            self.follow(&leader.address);
        }
        Ok(())
    }

    /// The function that reports why a call waits.
    pub(crate) fn on_wait(&self) -> fn(&str) {
        self.shared.on_wait
    }

    /// How long one coordinator may take to respond.
    pub(crate) fn try_timeout(&self) -> Duration {
        self.shared.try_timeout
    }

    /// Retries a call across coordinators until it succeeds, fails permanently, or the retry
    /// timeout expires. `call` runs once per try, and must send the same request each time.
    pub(crate) async fn attempt<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started_at = Instant::now();
        let mut has_reported_wait = false;
        let deadline = started_at + self.patience;
        let mut backoff = BACKOFF;
        let mut retry_state = RetryState::default();
        loop {
            let (address, channel, coordinator_count) = self.pick()?;
            let status = match timeout(self.shared.try_timeout, call(channel.clone())).await {
                Ok(Ok(response)) => match self.former(response.metadata()) {
                    Some(incarnation) => former_life(incarnation),
                    None => {
                        if self.is_news(&response) {
                            self.learn(channel).await;
                        }
                        return Ok(response.into_inner());
                    }
                },
                Ok(Err(status)) => match self.former(status.metadata()) {
                    Some(incarnation) => former_life(incarnation),
                    None => status,
                },
                Err(_) => Status::unavailable("no response"),
            };
            let next_try = match judge(&status) {
                RetryDecision::Final => return Err(status.into()),
                // After the deadline, ignore leader hints: they may form a cycle that never reaches
                // the other coordinators.
                RetryDecision::Ask(leader) if leader != address && Instant::now() < deadline => {
                    self.follow(&leader);
                    retry_state.hinted(&address)
                }
                RetryDecision::Ask(_) | RetryDecision::Again => {
                    self.members().route.leave(&address);
                    let did_respond = std::error::Error::source(&status).is_none();
                    retry_state.failed(&address, cause_of(&status), did_respond, coordinator_count)
                }
            };
            let delay = match next_try {
                Next::Now => Duration::ZERO,
                Next::Wait => backoff.next(rand::random()).max(asked_to_wait(&status)),
            };
            // Try every coordinator at least once, even if one that hangs has used up the retry
            // timeout.
            if Instant::now() + delay + TRY_LEAST > deadline
                && retry_state.members() >= coordinator_count
            {
                return Err(give_up(retry_state));
            }
            if !has_reported_wait && started_at.elapsed() >= QUIET {
                has_reported_wait = true;
                (self.shared.on_wait)(&cause_of(&status));
            }
            sleep(delay).await;
        }
    }

    /// Records the incarnation of the responding coordinator if it is current. Returns it instead
    /// if a later one is known: that coordinator is left over from before a restore, and its
    /// response must be ignored.
    fn former(&self, metadata: &MetadataMap) -> Option<u32> {
        // The header is absent if no coordinator responded.
        let incarnation = metadata.get(INCARNATION)?.to_str().ok()?.parse::<u32>().ok()?;
        let mut coordinators = self.members();
        if incarnation >= coordinators.life {
            coordinators.life = incarnation;
            return None;
        }
        Some(incarnation)
    }

    /// Whether the responding coordinator has a newer coordinator list than this client.
    fn is_news<T>(&self, response: &Response<T>) -> bool {
        let header = response.metadata().get(MEMBERS_INDEX);
        let index = header.and_then(|header| header.to_str().ok()?.parse::<u64>().ok());
        index.is_some_and(|index| index > self.members().index)
    }

    /// Fetches the list of coordinators through `channel`, whose coordinator has just responded and
    /// may be unreachable later. Errors are ignored.
    async fn learn(&self, channel: Channel) {
        let mut client = ClusterServiceClient::new(channel);
        let status_call = client.status(StatusRequest { brief: true });
        let Ok(Ok(response)) = timeout(LEARN, status_call).await else { return };
        let status = response.into_inner();
        let reported_addresses = status.members.into_iter().map(|member| member.address);
        let addresses: Vec<String> = reported_addresses
            .filter(|address| tls::endpoint(address).is_ok())
            .take(MEMBERS_MAX)
            .collect();
        let mut coordinators = self.members();
        if !addresses.is_empty() && status.members_index > coordinators.index {
            coordinators.route.learn(&addresses);
            coordinators.index = status.members_index;
            let incarnation = status.incarnation;
            coordinators.learnt =
                Some(Roster { index: status.members_index, addresses, life: incarnation });
        }
    }

    /// The address and channel of the coordinator to try, and the number of known coordinators.
    fn pick(&self) -> Result<(String, Channel, usize), ClientError> {
        let mut coordinators = self.members();
        let address = coordinators.route.current().ok_or(ClientError::NoAddress)?.to_string();
        let count = coordinators.route.len();
        if let Some(channel) = coordinators.channels.get(&address) {
            return Ok((address, channel.clone(), count));
        }
        let expected_peer = Expect::Any(PrincipalKind::Member);
        let channel = tls::channel(&address, &self.shared.tls, expected_peer);
        let channel = channel.map_err(ClientError::Address)?;
        coordinators.channels.insert(address.clone(), channel.clone());
        Ok((address, channel, count))
    }

    /// Sends the next tries to `leader`. An invalid address is the server's fault, and is ignored.
    fn follow(&self, leader: &str) {
        match tls::endpoint(leader) {
            Ok(_) => self.members().route.prefer(leader),
            Err(_) => tracing::debug!(leader, "ignoring a leader hint with an invalid address"),
        }
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        // No code panics while it holds the lock, so the data is consistent even if poisoned.
        self.shared.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The minimum delay before a retry that the server requests, or zero.
fn asked_to_wait(status: &Status) -> Duration {
    let retry_after_ms = Refused::read(status).retry_after_ms;
    Duration::from_millis(retry_after_ms.unwrap_or(0))
}

fn former_life(incarnation: u32) -> Status {
    Status::unavailable(format!(
        "belongs to incarnation {incarnation} of the cluster, which has since been restored"
    ))
}

fn give_up(retry_state: RetryState) -> ClientError {
    let did_any_respond = retry_state.answered();
    let last_errors = retry_state.into_list();
    match last_errors.last() {
        Some((address, reason)) if did_any_respond => {
            ClientError::TimedOut(format!("{address}: {reason}"))
        }
        Some(_) | None => ClientError::Unreachable(last_errors),
    }
}
