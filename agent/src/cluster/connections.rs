//! One persistent connection to each coordinator, for lease renewals, the control stream and small
//! uploads. A change of leader then costs the fleet no TLS handshakes.
//!
//! Lease renewals test each connection, and remove it from the cache if it fails. Its other users
//! keep their handles, so a stream that congests it does not delay the next renewal.

use super::link::{self, Client};
use super::pacing::Pacing;
use super::roster::Roster;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use yard_common::heartbeat::INTERVAL_MS_MIN;
use yard_common::id::MemberId;
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::{ClientTls, ConnectError, Expect};

#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) tls: Arc<ClientTls>,
    /// The certificate generation, which increases each time that the certificate is replaced.
    pub(crate) certificate: watch::Receiver<u64>,
    pub(crate) roster: watch::Receiver<Roster>,
    pub(crate) pacing: Pacing,
    /// The heartbeat interval. Sent with each renewal, so that a ping can share its packet.
    pub(crate) interval_ms: watch::Sender<u64>,
    open: Mutex<BTreeMap<MemberId, CachedClient>>,
}

#[derive(Debug)]
struct CachedClient {
    address: String,
    certificate: u64,
    client: Client,
}

impl Connections {
    pub(crate) fn new(
        tls: Arc<ClientTls>,
        certificate: watch::Receiver<u64>,
        roster: watch::Receiver<Roster>,
    ) -> Arc<Connections> {
        Arc::new(Connections {
            tls,
            certificate,
            roster,
            pacing: Pacing::default(),
            interval_ms: watch::Sender::new(INTERVAL_MS_MIN),
            open: Mutex::default(),
        })
    }

    pub(crate) fn interval(&self) -> Duration {
        Duration::from_millis(*self.interval_ms.borrow())
    }

    pub(crate) fn is_large_fleet(&self) -> bool {
        *self.interval_ms.borrow() > INTERVAL_MS_MIN
    }

    /// A random delay that spreads the reconnections of a large fleet. Zero in a small one.
    pub(crate) fn stagger(&self) -> Duration {
        let max_ms = *self.interval_ms.borrow() - INTERVAL_MS_MIN;
        Duration::from_millis(rand::random_range(max_ms / 4..=max_ms))
    }

    /// The persistent connection to a coordinator. A new address or certificate replaces it.
    pub(crate) fn persistent(
        &self,
        member: MemberId,
        address: &str,
    ) -> Result<Client, ConnectError> {
        let mut open = self.lock();
        let certificate = *self.certificate.borrow();
        let is_current =
            |cached: &&CachedClient| cached.address == address && cached.certificate == certificate;
        if let Some(cached) = open.get(&member).filter(is_current) {
            return Ok(cached.client.clone());
        }
        let client = link::client_for_member(None, member, address, &self.tls)?;
        open.insert(
            member,
            CachedClient { address: address.into(), certificate, client: client.clone() },
        );
        Ok(client)
    }

    /// The persistent connection to an address if that works, or else a new connection.
    pub(crate) fn to(&self, address: &str) -> Result<Client, ConnectError> {
        match self.reached_at(address) {
            Some(member) => self.persistent(member, address),
            None => link::client(address, &self.tls, Expect::Any(PrincipalKind::Member)),
        }
    }

    /// The coordinator at an address, if its persistent connection works.
    pub(crate) fn reached_at(&self, address: &str) -> Option<MemberId> {
        self.member_at(address).filter(|_| !self.pacing.unreached.borrow().contains(address))
    }

    pub(crate) fn member_at(&self, address: &str) -> Option<MemberId> {
        self.roster.borrow().members.iter().find(|(_, listed)| listed == address).map(|(id, _)| *id)
    }

    pub(crate) fn discard(&self, member: MemberId) {
        self.lock().remove(&member);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, CachedClient>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
