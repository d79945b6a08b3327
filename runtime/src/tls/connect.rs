//! Outgoing connections. The peer's identity is checked before any application data is sent.
//!
//! A connection is *deferrable* if its client can wait, so that an overloaded server may refuse it:
//! see `deferral.rs`.

use super::accept::set_socket_options;
use super::deferral::explain_refusal;
use super::{ALPN_HTTP2, ClientTls, ReadAhead};
use crate::identity::{CertificateInfo, Principal, PrincipalKind};
use crate::limits::{HANDSHAKE_TIMEOUT_MS, HTTP2_FRAME_BYTES_MAX};
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, OtherError};
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// How long opening a TCP connection may take.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between HTTP/2 pings on an idle connection.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// How long an answer to a ping may take.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces `PING_INTERVAL` on a deferrable connection. It is longer than any heartbeat interval,
/// so a connection that carries an agent's heartbeats needs no pings.
const DEFERRABLE_PING_INTERVAL: Duration = Duration::from_secs(30);
/// Replaces `PING_TIMEOUT` on a deferrable connection. An overloaded server answers late, and a new
/// connection would only add to its load.
const DEFERRABLE_PING_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit on the headers of one response. Errors are sent in headers, and coordinators of
/// the first release send up to 32 KiB of error details, in Base64. The errors of this version are
/// much smaller.
const HEADERS_BYTES_MAX: u32 = 128 * 1024;

/// The identity that the server must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedServer {
    /// Any principal of this kind.
    Any(PrincipalKind),
    /// Exactly this principal.
    Only(Principal),
}

impl ExpectedServer {
    fn accepts(self, server: Principal) -> bool {
        match self {
            ExpectedServer::Any(kind) => server.kind() == kind,
            ExpectedServer::Only(principal) => server == principal,
        }
    }
}

impl fmt::Display for ExpectedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExpectedServer::Any(kind) => write!(f, "a {kind}"),
            ExpectedServer::Only(principal) => principal.fmt(f),
        }
    }
}

/// Why a connection could not be established.
// Do not rename the variants: the released SDK exposes them, and a variant cannot have an alias.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address has no host or port.
    #[error("{0} is not a valid address; write host:port")]
    Address(String),
    /// The TCP connection failed.
    #[error("cannot connect to {0}")]
    Dial(String, #[source] io::Error),
    /// The TLS handshake timed out.
    #[error("{0} does not answer")]
    TimedOut(String),
    /// The handshake failed. For example, one side does not trust the other or does not support
    /// TLS 1.3, or an overloaded server refused a deferrable connection.
    #[error("the TLS handshake with {0} failed")]
    Handshake(String, #[source] io::Error),
    /// The server's certificate is not trusted.
    #[error("cannot verify the identity of {0}")]
    Distrusted(String, #[source] Arc<dyn Error + Send + Sync>),
    /// The server does not support HTTP/2.
    #[error("{0} does not support HTTP/2")]
    Protocol(String),
    /// The server is not the expected principal.
    #[error("{address} is {found}, not {expected}")]
    OtherPeer {
        /// The address that was dialed.
        address: String,
        /// The server's principal.
        found: Principal,
        /// The expected identity.
        expected: ExpectedServer,
    },
}

/// The cause of a [`ConnectError::Dial`] after [`ClientTls::follow_incarnation`].
#[derive(Debug, thiserror::Error)]
#[error("the coordinator there is from before a restore of the cluster, and must be stopped")]
struct FormerCoordinator;

/// Whether an error, or one of its sources, rejects a coordinator from before a restore.
#[doc(hidden)]
#[must_use]
pub fn is_former_coordinator(error: &(dyn Error + 'static)) -> bool {
    let mut chain = std::iter::successors(Some(error), |&error| error.source());
    chain.any(|error| match error.downcast_ref() {
        Some(ConnectError::Dial(_, cause)) => {
            cause.get_ref().is_some_and(|cause| cause.is::<FormerCoordinator>())
        }
        _ => false,
    })
}

/// Opens a TCP connection, with keepalive and without Nagle's algorithm.
///
/// # Errors
/// If the connection is refused, or is not established within a few seconds.
pub async fn dial_tcp(host: String, port: u16) -> io::Result<TcpStream> {
    let connect_future = TcpStream::connect((host.as_str(), port));
    let socket =
        timeout(DIAL_TIMEOUT, connect_future).await.map_err(|_| io::ErrorKind::TimedOut)??;
    set_socket_options(&socket)?;
    Ok(socket)
}

/// Opens verified connections, for tonic's `Endpoint::connect_with_connector`. `D` is the function
/// that opens a socket: [`dial_tcp`] for TCP, or its equivalent on a simulated network.
#[derive(Clone, Debug)]
pub struct Connector<D> {
    tls: Arc<ClientTls>,
    expected_server: ExpectedServer,
    dial: D,
}

impl<D, F, IO> Connector<D>
where
    D: Fn(String, u16) -> F + 'static,
    F: Future<Output = io::Result<IO>> + Send + 'static,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    /// Creates a connector that accepts only servers that match `expected_server`.
    pub fn new(tls: Arc<ClientTls>, expected_server: ExpectedServer, dial: D) -> Connector<D> {
        Connector { tls, expected_server, dial }
    }

    /// Opens one connection to `host:port`.
    ///
    /// # Errors
    /// If the connection fails, or the server is not the expected one.
    pub fn connect(
        &self,
        host: &str,
        port: u16,
    ) -> impl Future<Output = Result<TlsStream<IO>, ConnectError>> + Send + use<D, F, IO> {
        self.connect_with_socket_wrapper(host, port, std::convert::identity)
    }

    /// Like [`Connector::connect`], with TLS on top of the result of `wrap_socket`.
    fn connect_with_socket_wrapper<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        host: &str,
        port: u16,
        wrap_socket: fn(IO) -> S,
    ) -> impl Future<Output = Result<TlsStream<S>, ConnectError>> + Send + use<D, F, IO, S> {
        // Load the configuration for each connection, to use the newest certificate.
        let connector = TlsConnector::from(self.tls.config());
        let alpn_protocols = self.tls.alpn_protocols();
        let handshake_timeout = self.tls.handshake_timeout();
        let (tls, expected) = (Arc::clone(&self.tls), self.expected_server);
        let address = format!("{host}:{port}");
        // A URI puts brackets around an IPv6 address, but sockets and TLS need it without them.
        let host = host.trim_start_matches('[').trim_end_matches(']').to_string();
        let server_name = ServerName::try_from(host.clone());
        let dial_future = (self.dial)(host, port);
        async move {
            let Ok(server_name) = server_name else {
                return Err(ConnectError::Address(address));
            };
            let socket = match dial_future.await {
                Ok(socket) => wrap_socket(socket),
                Err(error) => return Err(ConnectError::Dial(address, error)),
            };
            let handshake = connector.with_alpn(alpn_protocols).connect(server_name, socket);
            let stream = match timeout(handshake_timeout, handshake).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return Err(handshake_error(address, error)),
                Err(_) => return Err(ConnectError::TimedOut(address)),
            };
            check_server(&stream, address, &tls, expected)?;
            Ok(stream)
        }
    }
}

/// Converts a handshake error. If a verifier in `verify.rs` rejected the server, the result has
/// that verifier's reason.
pub(super) fn handshake_error(address: String, error: io::Error) -> ConnectError {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    match cause {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(reason)))) => {
            ConnectError::Distrusted(address, reason.clone())
        }
        _ => ConnectError::Handshake(address, explain_refusal(error)),
    }
}

/// Checks that the server speaks HTTP/2, is the expected principal, and predates no restore.
pub(super) fn check_server<IO>(
    stream: &TlsStream<IO>,
    address: String,
    tls: &ClientTls,
    expected: ExpectedServer,
) -> Result<(), ConnectError> {
    let (_, connection) = stream.get_ref();
    if connection.alpn_protocol() != Some(ALPN_HTTP2) {
        return Err(ConnectError::Protocol(address));
    }
    // The handshake has verified the certificate, so it only needs parsing.
    let leaf = connection.peer_certificates().and_then(<[_]>::first);
    let server =
        leaf.and_then(|leaf| CertificateInfo::from_der(leaf).ok()).map(|peer| peer.principal);
    match server {
        Some(Principal::Member(coordinator)) if tls.predates_restore(coordinator) => {
            Err(ConnectError::Dial(address, io::Error::other(FormerCoordinator)))
        }
        Some(server) if expected.accepts(server) => Ok(()),
        Some(server) => Err(ConnectError::OtherPeer { address, found: server, expected }),
        None => Err(ConnectError::Handshake(address, io::ErrorKind::InvalidData.into())),
    }
}

impl<D, F, IO> tower::Service<Uri> for Connector<D>
where
    D: Fn(String, u16) -> F + 'static,
    F: Future<Output = io::Result<IO>> + Send + 'static,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Response = TokioIo<TlsStream<ReadAhead<IO>>>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
            return Box::pin(std::future::ready(Err(ConnectError::Address(uri.to_string()))));
        };
        let connect_future = self.connect_with_socket_wrapper(host, port, ReadAhead::new);
        Box::pin(async move { connect_future.await.map(TokioIo::new) })
    }
}

/// An endpoint for `host:port` with the standard settings: pings that detect a dead peer even on an
/// idle connection, and a header size limit. Calls have their own deadlines.
///
/// # Errors
/// If the address is not `host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, ConnectError> {
    let invalid_address = || ConnectError::Address(address.to_string());
    // The scheme is a placeholder: the connector always uses TLS.
    let uri: Uri = format!("http://{address}").parse().map_err(|_| invalid_address())?;
    if uri.port_u16().is_none() || uri.host().is_none_or(str::is_empty) || uri.path() != "/" {
        return Err(invalid_address());
    }
    Ok(Endpoint::from(uri)
        .connect_timeout(DIAL_TIMEOUT + Duration::from_millis(HANDSHAKE_TIMEOUT_MS))
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .max_frame_size(HTTP2_FRAME_BYTES_MAX)
        .http2_max_header_list_size(HEADERS_BYTES_MAX))
}

/// A channel to `host:port` over TCP, which connects on first use and reconnects after a failure.
///
/// # Errors
/// If the address is not `host:port`.
pub fn channel(
    address: &str,
    tls: &Arc<ClientTls>,
    expected_server: ExpectedServer,
) -> Result<Channel, ConnectError> {
    channel_over(address, tls, expected_server, dial_tcp)
}

/// Like [`channel`], but `dial` opens the connections.
///
/// # Errors
/// If the address is not `host:port`.
pub fn channel_over<D, F, IO>(
    address: &str,
    tls: &Arc<ClientTls>,
    expected_server: ExpectedServer,
    dial: D,
) -> Result<Channel, ConnectError>
where
    D: Fn(String, u16) -> F + Send + 'static,
    F: Future<Output = io::Result<IO>> + Send + 'static,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let connector = Connector::new(tls.clone(), expected_server, dial);
    let mut endpoint = endpoint(address)?.connect_timeout(DIAL_TIMEOUT + tls.handshake_timeout());
    if tls.is_deferrable() {
        endpoint = endpoint
            .http2_keep_alive_interval(DEFERRABLE_PING_INTERVAL)
            .keep_alive_timeout(DEFERRABLE_PING_TIMEOUT);
    }
    Ok(endpoint.connect_with_connector_lazy(connector))
}
