//! One persistent connection to each coordinator, for lease renewals, the control stream and small
//! uploads. A change of leader then costs the fleet no TLS handshakes.
//!
//! Each lease renewal tests its connection, and removes it from the cache if the renewal fails.
//! Other users of a removed connection keep their handles to it. The next renewal opens a new
//! connection, so it is not delayed by a stream that congests the old one. If a renewal times out,
//! but is still answered before the next renewal is, the old connection returns to the cache.

use super::link::{self, Client};
use super::pacing::ReconnectPacing;
use super::response_times::ResponseTimes;
use super::roster::Roster;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use yard_common::heartbeat::INTERVAL_MS_MIN;
use yard_common::id::MemberId;
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::{ClientTls, ConnectError, ExpectedServer};

/// The node's persistent connections, one for each coordinator.
#[derive(Debug)]
pub(crate) struct Connections {
    /// The TLS settings. They mark each connection as *deferrable*, which allows an overloaded
    /// coordinator to refuse it.
    pub(crate) tls: Arc<ClientTls>,
    /// Increases each time that the node's certificate is replaced.
    pub(crate) certificate_generation: watch::Receiver<u64>,
    /// The ids and addresses of the coordinators.
    pub(crate) roster: watch::Receiver<Roster>,
    /// Which coordinators are unreachable, and which must not be reconnected to yet.
    pub(crate) pacing: ReconnectPacing,
    /// How long the coordinators have recently taken to answer lease renewals.
    pub(crate) response_times: ResponseTimes,
    /// The heartbeat interval. Each lease renewal sets it again, which wakes the control stream, so
    /// that the stream's ping can be sent in the same packet as the renewal.
    pub(crate) heartbeat_interval_ms: watch::Sender<u64>,
    clients: Mutex<BTreeMap<MemberId, CachedClient>>,
}

/// A gRPC client that owns a persistent connection, with the address and the certificate for which
/// it was created.
#[derive(Debug)]
pub(crate) struct CachedClient {
    address: String,
    certificate_generation: u64,
    client: Client,
}

impl Connections {
    pub(crate) fn new(
        tls: Arc<ClientTls>,
        certificate_generation: watch::Receiver<u64>,
        roster: watch::Receiver<Roster>,
    ) -> Arc<Connections> {
        Arc::new(Connections {
            tls,
            certificate_generation,
            roster,
            pacing: ReconnectPacing::default(),
            response_times: ResponseTimes::default(),
            heartbeat_interval_ms: watch::Sender::new(INTERVAL_MS_MIN),
            clients: Mutex::default(),
        })
    }

    pub(crate) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(*self.heartbeat_interval_ms.borrow())
    }

    /// A timeout of `heartbeat_count` intervals, or more if the coordinator at `address` is slow.
    pub(crate) fn timeout_for_address(&self, address: &str, heartbeat_count: u32) -> Duration {
        let normal_timeout = heartbeat_count * self.heartbeat_interval();
        let member = self.member_at(address);
        member.map_or(normal_timeout, |member| self.response_times.timeout(member, normal_timeout))
    }

    /// Whether the fleet is so large that the heartbeat interval is above its minimum.
    pub(crate) fn is_large_fleet(&self) -> bool {
        *self.heartbeat_interval_ms.borrow() > INTERVAL_MS_MIN
    }

    /// A random delay that spreads the reconnections of a large fleet over time. Zero in a small
    /// fleet.
    pub(crate) fn random_stagger_delay(&self) -> Duration {
        let delay_max = self.stagger_delay_max();
        rand::random_range(delay_max / 4..=delay_max)
    }

    /// The longest result of [`Self::random_stagger_delay`].
    pub(crate) fn stagger_delay_max(&self) -> Duration {
        self.heartbeat_interval() - Duration::from_millis(INTERVAL_MS_MIN)
    }

    /// Returns a client on the persistent connection to a coordinator. Creates a new connection if
    /// there is none, or if the address or the certificate has changed.
    pub(crate) fn persistent_client(
        &self,
        member: MemberId,
        address: &str,
    ) -> Result<Client, ConnectError> {
        let mut clients = self.lock_clients();
        let certificate_generation = *self.certificate_generation.borrow();
        let is_current = |cached: &&CachedClient| {
            cached.address == address && cached.certificate_generation == certificate_generation
        };
        if let Some(cached) = clients.get(&member).filter(is_current) {
            return Ok(cached.client.clone());
        }
        let relay_address = None;
        let client = link::client_for_member(relay_address, member, address, &self.tls)?;
        clients.insert(
            member,
            CachedClient {
                address: address.into(),
                certificate_generation,
                client: client.clone(),
            },
        );
        Ok(client)
    }

    /// Returns a client for an address: on the persistent connection if that coordinator is
    /// reachable, or else on a new connection.
    pub(crate) fn client_for_address(&self, address: &str) -> Result<Client, ConnectError> {
        match self.reachable_member_at(address) {
            Some(member) => self.persistent_client(member, address),
            None => {
                link::direct_client(address, &self.tls, ExpectedServer::Any(PrincipalKind::Member))
            }
        }
    }

    /// The coordinator at an address, unless the last lease renewal on a direct (not relayed)
    /// connection to it failed.
    pub(crate) fn reachable_member_at(&self, address: &str) -> Option<MemberId> {
        self.member_at(address)
            .filter(|_| !self.pacing.unreachable_addresses.borrow().contains(address))
    }

    /// The coordinator that the roster lists at an address.
    pub(crate) fn member_at(&self, address: &str) -> Option<MemberId> {
        self.roster
            .borrow()
            .members
            .iter()
            .find(|(_, listed_address)| listed_address == address)
            .map(|(id, _)| *id)
    }

    /// Removes a coordinator's connection from the cache, and returns it.
    pub(crate) fn discard_client(&self, member: MemberId) -> Option<CachedClient> {
        self.lock_clients().remove(&member)
    }

    /// Puts a discarded connection back into the cache.
    pub(crate) fn restore_client(&self, member: MemberId, client: CachedClient) {
        self.lock_clients().insert(member, client);
    }

    fn lock_clients(&self) -> MutexGuard<'_, BTreeMap<MemberId, CachedClient>> {
        self.clients.lock()
    }
}
