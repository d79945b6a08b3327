//! The accept loop, which runs TLS handshakes concurrently and limits their number and duration.
//!
//! A connection is passed to the server only after its handshake, which verifies the client's
//! certificate if it has one. When too many handshakes are in progress, the loop aborts the oldest
//! one from the address with the most handshakes: a legitimate handshake takes milliseconds, so an
//! old one has stalled. No error terminates the loop.

use super::connection_limits::{ConnectionLimiter, ConnectionPermit, LimitReached};
use super::deferral::{self, DeferralGate, DeferralPolicy};
use super::stream::{AcceptedConnection, ConnectionInfo};
use super::{ALPN_HTTP2, ReadAhead, ServerTls};
use crate::fd_limit;
use crate::identity::CertificateInfo;
use crate::limits::{
    CONNECTIONS_MAX, CONNECTIONS_PER_PEER_MAX, DEFERRABLE_HANDSHAKE_TIMEOUT_MS,
    HANDSHAKE_TIMEOUT_MS, HANDSHAKES_MAX, UNAUTHENTICATED_CONNECTION_TIMEOUT_MS,
    UNAUTHENTICATED_CONNECTIONS_MAX, UNAUTHENTICATED_CONNECTIONS_PER_ADDRESS_MAX,
};
use futures_util::{Stream, StreamExt};
use rustix::net::sockopt;
use rustls::server::{Acceptor, ServerConfig};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, Sleep, sleep, timeout, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

/// The delay before a retry when no descriptor or connection permit is available.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The number of unanswered keepalive probes after which the kernel closes the connection.
const KEEPALIVE_PROBES: u32 = 4;

/// The connection limits of one listener.
#[derive(Clone, Copy, Debug)]
pub struct ListenerLimits {
    /// The most handshakes in progress.
    pub handshakes_max: usize,
    /// The handshake timeout, in milliseconds.
    pub handshake_timeout_ms: u64,
    /// The most connections with a client certificate, in total.
    pub authenticated_max: usize,
    /// The most connections of one authenticated peer, which is identified by the principal in its
    /// certificate. Agents and coordinators may exceed it: their limit is this value or
    /// `DAEMON_CONNECTION_LIMIT_MIN`, whichever is larger.
    pub per_principal_max: usize,
    /// The most connections without a client certificate, in total.
    pub unauthenticated_max: usize,
    /// The most connections without a client certificate from one IP address.
    pub unauthenticated_per_address_max: usize,
    /// How long a connection without a client certificate may stay open, in milliseconds.
    pub unauthenticated_timeout_ms: u64,
}

impl ListenerLimits {
    /// Raises the process's descriptor limit, and returns connection limits that fit the new value.
    /// Use this in a process with a single listener.
    #[must_use]
    pub fn after_raising_fd_limit() -> ListenerLimits {
        ListenerLimits::for_descriptor_limit(fd_limit::raise_soft_limit())
    }

    /// Returns limits that leave a quarter of the descriptors for files. A coordinator exits if it
    /// cannot open its Raft log, whereas a connection that has to wait does no harm.
    #[must_use]
    fn for_descriptor_limit(descriptor_limit: usize) -> ListenerLimits {
        let defaults = ListenerLimits::default();
        let sockets_max = descriptor_limit - descriptor_limit / 4;
        let handshakes_max = defaults.handshakes_max.min(descriptor_limit / 8).max(1);
        let unauthenticated_max = defaults.unauthenticated_max.min(descriptor_limit / 8);
        ListenerLimits {
            handshakes_max,
            authenticated_max: defaults
                .authenticated_max
                .min(sockets_max.saturating_sub(handshakes_max + unauthenticated_max)),
            per_principal_max: defaults.per_principal_max.min(descriptor_limit / 8).max(1),
            unauthenticated_max,
            unauthenticated_per_address_max: defaults
                .unauthenticated_per_address_max
                .min(descriptor_limit / 16)
                .max(1),
            ..defaults
        }
    }
}

impl Default for ListenerLimits {
    fn default() -> ListenerLimits {
        ListenerLimits {
            handshakes_max: HANDSHAKES_MAX,
            handshake_timeout_ms: HANDSHAKE_TIMEOUT_MS,
            authenticated_max: CONNECTIONS_MAX,
            per_principal_max: CONNECTIONS_PER_PEER_MAX,
            unauthenticated_max: UNAUTHENTICATED_CONNECTIONS_MAX,
            unauthenticated_per_address_max: UNAUTHENTICATED_CONNECTIONS_PER_ADDRESS_MAX,
            unauthenticated_timeout_ms: UNAUTHENTICATED_CONNECTION_TIMEOUT_MS,
        }
    }
}

/// The stream of connections that a TCP listener accepts, with keepalive and without Nagle's
/// algorithm.
#[derive(Debug)]
pub struct IncomingTcp {
    listener: TcpListener,
}

impl IncomingTcp {
    /// Listens at an address.
    ///
    /// # Errors
    /// If the address is in use, or is not local.
    pub async fn bind(address: SocketAddr) -> io::Result<IncomingTcp> {
        Ok(IncomingTcp { listener: TcpListener::bind(address).await? })
    }

    /// The listening address, with the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Stream for IncomingTcp {
    type Item = io::Result<(TcpStream, SocketAddr)>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accept_result = ready!(self.listener.poll_accept(cx));
        Poll::Ready(Some(accept_result.and_then(|(socket, address)| {
            set_socket_options(&socket)?;
            Ok((socket, address))
        })))
    }
}

/// Disables Nagle's algorithm, and enables keepalive to detect a dead peer.
pub(super) fn set_socket_options(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    Ok(())
}

/// The stream of connections that completed their handshake, for a tonic server. It yields no
/// errors. Dropping it aborts the handshakes in progress.
pub struct Incoming<S, IO> {
    tls: Arc<ServerTls>,
    limits: ListenerLimits,
    listener: S,
    is_listener_closed: bool,
    handshakes: JoinSet<Option<AcceptedConnection<IO>>>,
    /// The source address and abort handle of each handshake, oldest first. Some may have finished.
    handshakes_by_age: VecDeque<(IpAddr, AbortHandle)>,
    limiter: ConnectionLimiter,
    /// Set by [`Incoming::with_deferral_policy`]. Without a gate, deferrable connections are
    /// treated like all others.
    deferral_gate: Option<DeferralGate>,
    /// Set after a failed accept. No connection is accepted until it expires.
    accept_retry_timer: Option<Pin<Box<Sleep>>>,
}

impl Incoming<IncomingTcp, TcpStream> {
    /// Listens at an address, with the default limits.
    ///
    /// # Errors
    /// If the address is in use, or is not local.
    pub async fn bind(address: SocketAddr, tls: Arc<ServerTls>) -> io::Result<Self> {
        Ok(Incoming::new(IncomingTcp::bind(address).await?, tls, ListenerLimits::default()))
    }

    /// The listening address, with the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl<S, IO> Incoming<S, IO>
where
    S: Stream<Item = io::Result<(IO, SocketAddr)>> + Unpin,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    /// Accepts TLS on any stream of connections, such as those of a simulated network.
    pub fn new(listener: S, tls: Arc<ServerTls>, limits: ListenerLimits) -> Self {
        Incoming {
            tls,
            listener,
            is_listener_closed: false,
            handshakes: JoinSet::new(),
            handshakes_by_age: VecDeque::new(),
            limiter: ConnectionLimiter::new(limits),
            deferral_gate: None,
            accept_retry_timer: None,
            limits,
        }
    }

    /// Lets `policy` admit or refuse each *deferrable* connection: one whose client has declared
    /// that it can wait if the server is overloaded.
    #[must_use]
    pub fn with_deferral_policy(self, policy: DeferralPolicy) -> Self {
        let handshakes_per_address_max = self.limits.handshakes_max / 2;
        let gate = DeferralGate::new(policy, handshakes_per_address_max);
        Incoming { deferral_gate: Some(gate), ..self }
    }

    fn start_handshake(&mut self, socket: IO, address: SocketAddr) {
        while self.handshakes_by_age.front().is_some_and(|(_, handshake)| handshake.is_finished()) {
            self.handshakes_by_age.pop_front();
        }
        if self.handshakes.len() >= self.limits.handshakes_max {
            // The loop above removes finished handshakes only from the front, so many may remain
            // behind a stalled one.
            self.handshakes_by_age.retain(|(_, handshake)| !handshake.is_finished());
            let source_addresses: Vec<IpAddr> =
                self.handshakes_by_age.iter().map(|(source, _)| *source).collect();
            if let Some((source, oldest_handshake)) = index_of_handshake_to_abort(&source_addresses)
                .and_then(|index| self.handshakes_by_age.remove(index))
            {
                debug!(
                    from = %source,
                    "too many TLS handshakes in progress; dropping the oldest from this source"
                );
                oldest_handshake.abort();
            }
        }
        let deadline = Instant::now() + Duration::from_millis(self.limits.handshake_timeout_ms);
        let gate = self.deferral_gate.clone();
        let handshake = perform_handshake(socket, address, self.tls.config(), gate, deadline);
        let admission = admit_connection(handshake, address, self.limiter.clone(), self.limits);
        self.handshakes_by_age.push_back((address.ip(), self.handshakes.spawn(admission)));
    }
}

/// Returns the index of the oldest handshake from the address that has the most handshakes.
/// `source_addresses` has the address of each handshake, oldest first.
fn index_of_handshake_to_abort(source_addresses: &[IpAddr]) -> Option<usize> {
    let mut count_by_address: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for address in source_addresses {
        *count_by_address.entry(*address).or_default() += 1;
    }
    let count_max = count_by_address.values().max()?;
    source_addresses.iter().position(|address| count_by_address.get(address) == Some(count_max))
}

/// A connection whose handshake has succeeded.
struct CompletedHandshake<IO> {
    stream: TlsStream<ReadAhead<IO>>,
    is_deferrable: bool,
}

/// Performs one handshake, unless the gate refuses the connection.
async fn perform_handshake<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    socket: IO,
    address: SocketAddr,
    config: Arc<ServerConfig>,
    gate: Option<DeferralGate>,
    deadline: Instant,
) -> io::Result<CompletedHandshake<IO>> {
    let acceptor = LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(socket));
    let started_handshake = timeout_at(deadline, acceptor).await??;
    let is_deferrable = deferral::is_deferrable(&started_handshake.client_hello());
    let Some(gate) = gate.filter(|_| is_deferrable) else {
        let stream = timeout_at(deadline, started_handshake.into_stream(config)).await??;
        return Ok(CompletedHandshake { stream, is_deferrable });
    };
    let Some(permit) = gate.try_admit(address.ip()) else {
        timeout_at(deadline, deferral::refuse(started_handshake.io)).await??;
        return Err(io::Error::other("deferrable connections are at their limit"));
    };
    // The policy has chosen a Tokio runtime for the rest of the handshake. Call `into_stream` on
    // that runtime too, because it computes a signature even before it returns its future.
    let task = permit.runtime.spawn(async move { started_handshake.into_stream(config).await });
    let extended_timeout = Duration::from_millis(DEFERRABLE_HANDSHAKE_TIMEOUT_MS);
    let task_result = timeout(extended_timeout, AbortOnDropHandle::new(task)).await?;
    Ok(CompletedHandshake { stream: task_result??, is_deferrable })
}

/// Waits for a handshake, and checks the connection against the limits. Returns `None` if the
/// handshake fails, or the connection is rejected.
async fn admit_connection<IO>(
    handshake: impl Future<Output = io::Result<CompletedHandshake<IO>>>,
    address: SocketAddr,
    limiter: ConnectionLimiter,
    limits: ListenerLimits,
) -> Option<AcceptedConnection<IO>> {
    let handshake_timeout = Duration::from_millis(limits.handshake_timeout_ms);
    let log_failure = |error| debug!(%address, %error, "TLS handshake failed");
    let CompletedHandshake { stream, is_deferrable } = handshake.await.map_err(log_failure).ok()?;
    let (_, connection) = stream.get_ref();
    // HTTP/1.1 has no pings that detect a dead peer. So only clients without a certificate may use
    // it, since their connections have a time limit.
    if connection.alpn_protocol() != Some(ALPN_HTTP2) && connection.peer_certificates().is_some() {
        debug!(%address, "a peer with a certificate does not support HTTP/2");
        return None;
    }
    let peer = match connection.peer_certificates().and_then(<[_]>::first) {
        // The handshake has verified the certificate, so it only needs parsing.
        Some(leaf) => Some(Arc::new(CertificateInfo::from_der(leaf).ok()?)),
        None => None,
    };
    let client_name = peer
        .as_ref()
        .map_or("a client without a certificate".into(), |peer| peer.principal.to_string());
    let permit =
        match acquire_permit(&limiter, peer.as_deref(), address.ip(), handshake_timeout).await {
            Ok(permit) => permit,
            Err(limit_error) => {
                warn!(%address, client = %client_name, error = %limit_error, "connection rejected");
                return None;
            }
        };
    let start_timer = || Box::pin(sleep(Duration::from_millis(limits.unauthenticated_timeout_ms)));
    let expiry_timer = peer.is_none().then(start_timer);
    let info = ConnectionInfo::new(peer, address, is_deferrable);
    Some(AcceptedConnection::new(stream, info, expiry_timer, permit))
}

/// Acquires a connection permit. An authenticated peer waits up to `wait_max` for one instead of
/// being rejected immediately. Most user connections are short, so a permit is soon free; and a
/// rejected client would not learn why its connection was closed.
async fn acquire_permit(
    limiter: &ConnectionLimiter,
    peer: Option<&CertificateInfo>,
    address: IpAddr,
    wait_max: Duration,
) -> Result<ConnectionPermit, LimitReached> {
    let deadline = Instant::now() + wait_max;
    loop {
        match limiter.try_acquire(peer, address) {
            Err(_) if peer.is_some() && Instant::now() < deadline => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

impl<S, IO> Stream for Incoming<S, IO>
where
    S: Stream<Item = io::Result<(IO, SocketAddr)>> + Unpin,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Item = io::Result<AcceptedConnection<IO>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            match this.handshakes.poll_join_next(cx) {
                Poll::Ready(Some(Ok(Some(connection)))) => {
                    return Poll::Ready(Some(Ok(connection)));
                }
                // The handshake failed, was aborted, or panicked. None of these stops the loop.
                Poll::Ready(Some(Ok(None) | Err(_))) => continue,
                Poll::Ready(None) if this.is_listener_closed => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => {}
            }
            if this.is_listener_closed {
                return Poll::Pending;
            }
            if let Some(retry_timer) = &mut this.accept_retry_timer {
                ready!(retry_timer.as_mut().poll(cx));
                this.accept_retry_timer = None;
            }
            match ready!(this.listener.poll_next_unpin(cx)) {
                Some(Ok((socket, address))) => {
                    this.start_handshake(socket, address);
                    // Yield, so that a burst of handshakes does not starve existing connections.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Some(Err(error)) => {
                    // Out of descriptors, or the peer has already disconnected. The next accept may
                    // succeed.
                    warn!(%error, "cannot accept a connection");
                    this.accept_retry_timer = Some(Box::pin(sleep(RETRY_DELAY)));
                }
                None => this.is_listener_closed = true,
            }
        }
    }
}

impl<S, IO> std::fmt::Debug for Incoming<S, IO> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Incoming({} handshakes)", self.handshakes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_leave_descriptors_for_files() {
        for descriptor_limit in [64, 1_024, 1 << 20] {
            let ListenerLimits { handshakes_max, authenticated_max, unauthenticated_max, .. } =
                ListenerLimits::for_descriptor_limit(descriptor_limit);
            let sockets_max = handshakes_max + authenticated_max + unauthenticated_max;
            assert!(
                sockets_max <= descriptor_limit - descriptor_limit / 4,
                "{sockets_max} of {descriptor_limit}"
            );
            assert!(handshakes_max > 0 && authenticated_max > 0 && unauthenticated_max > 0);
        }
        assert_eq!(
            ListenerLimits::for_descriptor_limit(1 << 20).authenticated_max,
            CONNECTIONS_MAX
        );
    }

    #[test]
    fn the_oldest_handshake_of_the_busiest_address_is_aborted() {
        let addresses = |last_octets: &[u8]| {
            last_octets.iter().map(|octet| [10, 0, 0, *octet].into()).collect::<Vec<IpAddr>>()
        };
        assert_eq!(index_of_handshake_to_abort(&addresses(&[1, 2, 3, 2])), Some(1));
        assert_eq!(
            index_of_handshake_to_abort(&addresses(&[3, 2, 1])),
            Some(0),
            "the oldest of all"
        );
        assert_eq!(index_of_handshake_to_abort(&[]), None);
    }
}
