//! An accepted connection, and the identity of its client.

use super::ReadAhead;
use super::connection_limits::ConnectionPermit;
use crate::identity::CertificateInfo;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

/// Information about the client of a connection. tonic adds it to the extensions of every request.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The identity in the client's verified certificate. `None` if the client presented no
    /// certificate. Such a client may only join, log in or download the `yard` program.
    pub authenticated_peer: Option<Arc<CertificateInfo>>,
    /// The client's address, for audit records.
    pub address: SocketAddr,
    /// Whether the client has marked the connection as deferrable: an overloaded server may refuse
    /// it before the handshake.
    is_deferrable: bool,
    /// The deadline that [`ConnectionInfo::extend_deadline`] set for the connection.
    extended_deadline: Arc<Mutex<Option<Instant>>>,
}

impl ConnectionInfo {
    pub(super) fn new(
        authenticated_peer: Option<Arc<CertificateInfo>>,
        address: SocketAddr,
        is_deferrable: bool,
    ) -> ConnectionInfo {
        let extended_deadline = Arc::default();
        ConnectionInfo { authenticated_peer, address, is_deferrable, extended_deadline }
    }

    /// Whether the client has connected with
    /// [`ClientTls::deferrable`](super::ClientTls::deferrable).
    #[must_use]
    pub fn is_deferrable(&self) -> bool {
        self.is_deferrable
    }

    /// If the client has presented no certificate, keeps its connection open until `deadline`, even
    /// beyond the usual time limit. Use this for a client that has authenticated in another way,
    /// such as with a token.
    pub fn extend_deadline(&self, deadline: Instant) {
        let mut extended_deadline = self.extended_deadline.lock();
        *extended_deadline = Some(deadline).max(*extended_deadline);
    }
}

/// A connection after its handshake.
#[derive(Debug)]
pub struct AcceptedConnection<IO> {
    tls_stream: TlsStream<ReadAhead<IO>>,
    info: ConnectionInfo,
    /// The timer that closes the connection, if the client has presented no certificate.
    expiry_timer: Option<Pin<Box<Sleep>>>,
    /// Counts the connection towards the listener's limits until it is dropped.
    _permit: ConnectionPermit,
}

impl<IO> AcceptedConnection<IO> {
    pub(super) fn new(
        tls_stream: TlsStream<ReadAhead<IO>>,
        info: ConnectionInfo,
        expiry_timer: Option<Pin<Box<Sleep>>>,
        permit: ConnectionPermit,
    ) -> AcceptedConnection<IO> {
        AcceptedConnection { tls_stream, info, expiry_timer, _permit: permit }
    }

    /// Information about the connection's client.
    #[must_use]
    pub fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    /// Fails if the connection's time limit, including any extension, has expired. Otherwise
    /// arranges for the Tokio task to be woken at the deadline.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(expiry_timer) = &mut self.expiry_timer else { return Ok(()) };
        while expiry_timer.as_mut().poll(cx).is_ready() {
            let extended_deadline = *self.info.extended_deadline.lock();
            let Some(deadline) =
                extended_deadline.filter(|deadline| *deadline > expiry_timer.deadline())
            else {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the time limit for a connection without a certificate has expired",
                ));
            };
            expiry_timer.as_mut().reset(deadline);
        }
        Ok(())
    }
}

impl<IO> Connected for AcceptedConnection<IO> {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for AcceptedConnection<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_deadline(cx)?;
        Pin::new(&mut self.tls_stream).poll_read(cx, buffer)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for AcceptedConnection<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_deadline(cx)?;
        Pin::new(&mut self.tls_stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_deadline(cx)?;
        Pin::new(&mut self.tls_stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls_stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls_stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls_stream).poll_shutdown(cx)
    }
}
