//! The accept loop: handshakes beside each other, bounded in number and time.
//!
//! A connection is handed to the server only after its handshake, so nothing unverified reaches
//! it. When too many handshakes are in progress, the oldest of the address with most of them is
//! dropped: an honest one is over in milliseconds, a silent one is not. The loop itself never ends
//! on an error.

use super::connection_limits::{ConnectionLimits, ConnectionPermit, Full};
use super::stream::{Accepted, Caller};
use super::{ALPN, ServerTls};
use crate::fd_limit;
use crate::identity::Peer;
use crate::limits::{
    CONNECTIONS_EACH_MAX, CONNECTIONS_MAX, HANDSHAKE_MS, HANDSHAKES_MAX, UNAUTHENTICATED_EACH_MAX,
    UNAUTHENTICATED_MAX, UNAUTHENTICATED_MS,
};
use futures_util::{Stream, StreamExt};
use rustix::net::sockopt;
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
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

/// How long to wait when there is no descriptor, or no place, for the next connection.
const PAUSE: Duration = Duration::from_millis(50);
/// Silence after which the kernel asks whether a peer is still there.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Questions without an answer until it gives the connection up.
const KEEPALIVE_PROBES: u32 = 4;

/// Bounds of one listener.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Handshakes in progress.
    pub handshakes_max: usize,
    /// How long one may take, in milliseconds.
    pub handshake_ms: u64,
    /// Connections of known peers.
    pub connections_max: usize,
    /// Those of one of them.
    pub each_max: usize,
    /// Connections without a certificate.
    pub unauthenticated_max: usize,
    /// Those of one address.
    pub unauthenticated_each_max: usize,
    /// How long one without a certificate may last, in milliseconds.
    pub unauthenticated_ms: u64,
}

impl Bounds {
    /// Bounds of a process that listens at one place, after its limit of descriptors was raised.
    #[must_use]
    pub fn of_process() -> Bounds {
        Bounds::within(fd_limit::raise())
    }

    /// Bounds that leave a quarter of a process's descriptors to its files: a log that cannot be
    /// opened ends a member, a connection that waits ends nobody.
    #[must_use]
    fn within(descriptors: usize) -> Bounds {
        let all = Bounds::default();
        let sockets = descriptors - descriptors / 4;
        let handshakes_max = all.handshakes_max.min(descriptors / 8).max(1);
        let unauthenticated_max = all.unauthenticated_max.min(descriptors / 8);
        Bounds {
            handshakes_max,
            connections_max: all
                .connections_max
                .min(sockets.saturating_sub(handshakes_max + unauthenticated_max)),
            each_max: all.each_max.min(descriptors / 8).max(1),
            unauthenticated_max,
            unauthenticated_each_max: all.unauthenticated_each_max.min(descriptors / 16).max(1),
            ..all
        }
    }
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            handshakes_max: HANDSHAKES_MAX,
            handshake_ms: HANDSHAKE_MS,
            connections_max: CONNECTIONS_MAX,
            each_max: CONNECTIONS_EACH_MAX,
            unauthenticated_max: UNAUTHENTICATED_MAX,
            unauthenticated_each_max: UNAUTHENTICATED_EACH_MAX,
            unauthenticated_ms: UNAUTHENTICATED_MS,
        }
    }
}

/// Connections of a TCP listener, with keepalive and without Nagle's delay.
#[derive(Debug)]
pub struct Sockets {
    listener: TcpListener,
}

impl Sockets {
    /// Listens at an address.
    ///
    /// # Errors
    /// If the address is taken, or not one of this machine.
    pub async fn bind(address: SocketAddr) -> io::Result<Sockets> {
        Ok(Sockets { listener: TcpListener::bind(address).await? })
    }

    /// Where it listens; the port is real even if 0 was asked for.
    ///
    /// # Errors
    /// If the kernel does not say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Stream for Sockets {
    type Item = io::Result<(TcpStream, SocketAddr)>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accepted = ready!(self.listener.poll_accept(cx));
        Poll::Ready(Some(accepted.and_then(|(socket, address)| {
            tune(&socket)?;
            Ok((socket, address))
        })))
    }
}

/// Sends at once, and notices a peer that is gone.
pub(super) fn tune(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Connections that passed their handshake: the stream that a tonic server serves. It yields no
/// errors. Dropping it ends the handshakes in progress.
pub struct Incoming<S, IO> {
    tls: Arc<ServerTls>,
    bounds: Bounds,
    sockets: S,
    closed: bool,
    handshakes: JoinSet<Option<Accepted<IO>>>,
    /// Those in progress and where they come from, oldest first; some may have ended.
    order: VecDeque<(IpAddr, AbortHandle)>,
    limits: ConnectionLimits,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Incoming<Sockets, TcpStream> {
    /// Listens at an address, with the bounds of the system.
    ///
    /// # Errors
    /// If the address is taken, or not one of this machine.
    pub async fn bind(address: SocketAddr, tls: Arc<ServerTls>) -> io::Result<Self> {
        Ok(Incoming::new(Sockets::bind(address).await?, tls, Bounds::default()))
    }

    /// Where it listens; the port is real even if 0 was asked for.
    ///
    /// # Errors
    /// If the kernel does not say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.sockets.local_addr()
    }
}

impl<S, IO> Incoming<S, IO>
where
    S: Stream<Item = io::Result<(IO, SocketAddr)>> + Unpin,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    /// Handshakes over connections of any kind, such as those of a simulated network.
    pub fn new(sockets: S, tls: Arc<ServerTls>, bounds: Bounds) -> Self {
        Incoming {
            tls,
            sockets,
            closed: false,
            handshakes: JoinSet::new(),
            order: VecDeque::new(),
            limits: ConnectionLimits::new(bounds),
            pause: None,
            bounds,
        }
    }

    fn begin(&mut self, socket: IO, address: SocketAddr) {
        while self.order.front().is_some_and(|(_, handshake)| handshake.is_finished()) {
            self.order.pop_front();
        }
        if self.handshakes.len() >= self.bounds.handshakes_max {
            // Behind one that hangs there may be many that ended.
            self.order.retain(|(_, handshake)| !handshake.is_finished());
            let from: Vec<IpAddr> = self.order.iter().map(|(from, _)| *from).collect();
            if let Some((from, oldest)) = crowded(&from).and_then(|at| self.order.remove(at)) {
                debug!(%from, "too many TLS handshakes in progress; dropping the oldest from this \
                     source");
                oldest.abort();
            }
        }
        let acceptor = TlsAcceptor::from(self.tls.config());
        let handshake = handshake(acceptor, socket, address, self.limits.clone(), self.bounds);
        self.order.push_back((address.ip(), self.handshakes.spawn(handshake)));
    }
}

/// The place of the oldest handshake from the address that has most of them.
fn crowded(from: &[IpAddr]) -> Option<usize> {
    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for address in from {
        *counts.entry(*address).or_default() += 1;
    }
    let most = counts.values().max()?;
    from.iter().position(|address| counts.get(address) == Some(most))
}

/// One handshake; `None`: it did not end well.
async fn handshake<IO: AsyncRead + AsyncWrite + Unpin>(
    acceptor: TlsAcceptor,
    socket: IO,
    address: SocketAddr,
    limits: ConnectionLimits,
    bounds: Bounds,
) -> Option<Accepted<IO>> {
    let limit = Duration::from_millis(bounds.handshake_ms);
    let stream = match timeout(limit, acceptor.accept(socket)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            debug!(%address, %error, "TLS handshake failed");
            return None;
        }
        Err(_) => {
            debug!(%address, "TLS handshake timed out");
            return None;
        }
    };
    let connection = stream.get_ref().1;
    // HTTP/1.1 has no pings, so it is allowed only on connections that have a time limit.
    if connection.alpn_protocol() != Some(ALPN) && connection.peer_certificates().is_some() {
        debug!(%address, "a peer with a certificate does not support HTTP/2");
        return None;
    }
    let peer = match connection.peer_certificates().and_then(<[_]>::first) {
        // Verified in the handshake; only read again here.
        Some(leaf) => Some(Arc::new(Peer::read(leaf).ok()?)),
        None => None,
    };
    let who = peer
        .as_ref()
        .map_or("a client without a certificate".into(), |peer| peer.principal.to_string());
    let permit = match permit(&limits, peer.as_deref(), address.ip(), limit).await {
        Ok(permit) => permit,
        Err(full) => {
            warn!(%address, %who, %full, "connection rejected");
            return None;
        }
    };
    let stay = || Box::pin(sleep(Duration::from_millis(bounds.unauthenticated_ms)));
    let ends = peer.is_none().then(stay);
    Some(Accepted::new(stream, Caller::new(peer, address), ends, permit))
}

/// A permit for a connection. Whoever is known may wait for one: most connections of users are over
/// in a moment, and one that is closed tells nobody why.
async fn permit(
    limits: &ConnectionLimits,
    peer: Option<&Peer>,
    address: IpAddr,
    patience: Duration,
) -> Result<ConnectionPermit, Full> {
    let until = Instant::now() + patience;
    loop {
        match limits.take(peer, address) {
            Err(_) if peer.is_some() && Instant::now() < until => sleep(PAUSE).await,
            taken => return taken,
        }
    }
}

impl<S, IO> Stream for Incoming<S, IO>
where
    S: Stream<Item = io::Result<(IO, SocketAddr)>> + Unpin,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Item = io::Result<Accepted<IO>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            match this.handshakes.poll_join_next(cx) {
                Poll::Ready(Some(Ok(Some(accepted)))) => return Poll::Ready(Some(Ok(accepted))),
                // It failed or was dropped; a panic of the library is no reason to stop either.
                Poll::Ready(Some(Ok(None) | Err(_))) => continue,
                Poll::Ready(None) if this.closed => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => {}
            }
            if this.closed {
                return Poll::Pending;
            }
            if let Some(pause) = &mut this.pause {
                ready!(pause.as_mut().poll(cx));
                this.pause = None;
            }
            match ready!(this.sockets.poll_next_unpin(cx)) {
                Some(Ok((socket, address))) => {
                    this.begin(socket, address);
                    // Yield, so that a burst of handshakes does not starve existing connections.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Some(Err(error)) => {
                    // Out of descriptors, or a peer that was gone again: the next may be fine.
                    warn!(%error, "cannot accept a connection");
                    this.pause = Some(Box::pin(sleep(PAUSE)));
                }
                None => this.closed = true,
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
    fn connections_leave_descriptors_to_files() {
        for descriptors in [64, 1_024, 1 << 20] {
            let Bounds { handshakes_max, connections_max, unauthenticated_max, .. } =
                Bounds::within(descriptors);
            let taken = handshakes_max + connections_max + unauthenticated_max;
            assert!(taken <= descriptors - descriptors / 4, "{taken} of {descriptors}");
            assert!(handshakes_max > 0 && connections_max > 0 && unauthenticated_max > 0);
        }
        assert_eq!(Bounds::within(1 << 20).connections_max, CONNECTIONS_MAX);
    }

    #[test]
    fn handshakes_make_room_where_most_come_from() {
        let from =
            |last: &[u8]| last.iter().map(|last| [10, 0, 0, *last].into()).collect::<Vec<IpAddr>>();
        assert_eq!(crowded(&from(&[1, 2, 3, 2])), Some(1));
        assert_eq!(crowded(&from(&[3, 2, 1])), Some(0), "the oldest of all");
        assert_eq!(crowded(&[]), None);
    }
}
