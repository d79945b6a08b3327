//! Byte-stream connections, over TCP or over a test's simulated network.

use super::movable_stream::MovableStream;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use yard_runtime::tls::{self, IncomingTcp};

/// A bidirectional byte stream.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// An open connection.
pub type Socket = Box<dyn Connection>;

/// A stream of incoming connections, each with its peer's address. An error does not end the
/// stream.
pub trait Listener: Stream<Item = io::Result<(Socket, SocketAddr)>> + Send + Unpin {
    /// The listening address. If port 0 was requested, it has the port that was actually assigned.
    ///
    /// # Errors
    /// If the operating system cannot report the address.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// Accepts TCP connections.
struct TcpAcceptor(IncomingTcp);

impl Stream for TcpAcceptor {
    type Item = io::Result<(Socket, SocketAddr)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let box_socket =
            |(socket, address)| (Box::new(MovableStream::new(socket)) as Socket, address);
        self.0
            .poll_next_unpin(cx)
            .map(|next_item| next_item.map(|accept_result| accept_result.map(box_socket)))
    }
}

impl Listener for TcpAcceptor {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Listens for TCP connections.
pub(super) fn listen(address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
    let bind = async move {
        let acceptor = TcpAcceptor(IncomingTcp::bind(address).await?);
        Ok(Box::new(acceptor) as Box<dyn Listener>)
    };
    bind.boxed()
}

/// Opens a connection over TCP.
pub(super) fn dial(host: String, port: u16) -> BoxFuture<'static, io::Result<Socket>> {
    async move { Ok(Box::new(tls::dial_tcp(host, port).await?) as Socket) }.boxed()
}
