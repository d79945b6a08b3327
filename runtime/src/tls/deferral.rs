//! Lets an overloaded server refuse a connection before the expensive part of its handshake.
//!
//! A server learns who a client is only at the end of the handshake. So a client that can wait,
//! such as a reconnecting agent, marks its connection as *deferrable* in its first message. The
//! mark is not authenticated, and can only lower the client's priority.

use super::ConnectError;
use parking_lot::{Mutex, MutexGuard};
use rustls::AlertDescription;
use rustls::server::ClientHello;
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;

/// The ALPN identifier that marks a connection as deferrable. No server selects it.
pub(super) const ALPN_DEFERRABLE: &[u8] = b"yard-deferrable";

/// An unencrypted TLS record with the fatal alert `user_canceled`, which ends a handshake "for some
/// reason unrelated to a protocol failure" (RFC 8446, section 6.1).
const REFUSAL_ALERT_RECORD: [u8; 7] = [21, 3, 3, 0, 2, 2, 90];

/// Decides about each deferrable connection. Returns the runtime that performs its handshake, or
/// `None` to refuse the connection.
pub type DeferralPolicy = Arc<dyn Fn() -> Option<Handle> + Send + Sync>;

/// Admits the deferrable connections of one listener. Clones share their counts.
#[derive(Clone)]
pub(super) struct DeferralGate {
    policy: DeferralPolicy,
    /// The most handshakes in progress from one address, such as that of a NAT gateway. Without
    /// this limit, one address could reach the listener's overall limit, and the listener would
    /// then abort handshakes on which it has already spent time.
    handshakes_per_address_max: usize,
    handshake_counts: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

/// The permission for one handshake. It counts toward its address's limit until it is dropped.
pub(super) struct HandshakePermit {
    /// The runtime that must perform the handshake.
    pub(super) runtime: Handle,
    gate: DeferralGate,
    address: IpAddr,
}

impl DeferralGate {
    pub(super) fn new(policy: DeferralPolicy, handshakes_per_address_max: usize) -> DeferralGate {
        DeferralGate { policy, handshakes_per_address_max, handshake_counts: Arc::default() }
    }

    /// Returns `None` if the connection must be refused.
    pub(super) fn try_admit(&self, address: IpAddr) -> Option<HandshakePermit> {
        let mut counts = self.lock_counts();
        if counts.get(&address).is_some_and(|count| *count >= self.handshakes_per_address_max) {
            return None;
        }
        let runtime = (self.policy)()?;
        *counts.entry(address).or_default() += 1;
        Some(HandshakePermit { runtime, gate: self.clone(), address })
    }

    fn lock_counts(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.handshake_counts.lock()
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.gate.lock_counts();
        if let Some(count) = counts.remove(&self.address).filter(|count| *count > 1) {
            counts.insert(self.address, count - 1);
        }
    }
}

pub(super) fn is_deferrable(hello: &ClientHello<'_>) -> bool {
    hello.alpn().into_iter().flatten().any(|protocol| protocol == ALPN_DEFERRABLE)
}

/// Notifies a client that its connection is refused.
pub(super) async fn refuse(mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    socket.write_all(&REFUSAL_ALERT_RECORD).await?;
    socket.flush().await
}

/// Converts the TLS alert that [`refuse`] sends into a `ResourceBusy` error with a readable
/// message. Returns other errors unchanged.
pub(super) fn explain_refusal(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(AlertDescription::UserCanceled)) => io::Error::new(
            io::ErrorKind::ResourceBusy,
            "the server is overloaded, and limits the rate of new connections",
        ),
        _ => error,
    }
}

/// Whether an error, or one of its sources, is an overloaded server's refusal of a connection.
#[must_use]
pub fn is_refused_for_overload(error: &(dyn Error + 'static)) -> bool {
    let mut chain = std::iter::successors(Some(error), |&error| error.source());
    chain.any(|error| match error.downcast_ref() {
        Some(ConnectError::Handshake(_, cause)) => cause.kind() == io::ErrorKind::ResourceBusy,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_at_its_limit_does_not_affect_other_addresses() {
        let handshakes_per_address_max = 2;
        let gate =
            DeferralGate::new(Arc::new(|| Some(Handle::current())), handshakes_per_address_max);
        let busy_address = IpAddr::from([10, 0, 0, 1]);
        let permits = [gate.try_admit(busy_address), gate.try_admit(busy_address)];
        assert!(gate.try_admit(busy_address).is_none());
        assert!(gate.try_admit(IpAddr::from([10, 0, 0, 2])).is_some());
        drop(permits);
        assert!(gate.lock_counts().is_empty());
    }
}
