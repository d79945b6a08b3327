//! Connections over turmoil's network, and a trace of all messages on them.
//!
//! Each write is one message. The trace records its sender, receiver, time and order, but not its
//! bytes: keys and signatures differ from run to run, even in length, and responses carry a date
//! from the real clock.
//!
//! When a process dies, its connections are closed in the order in which they were opened.
//! Otherwise runs would differ, because Tokio drops its tasks in an order that depends on
//! everything that ran earlier in the test's process.

use futures_util::Stream;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use turmoil::net::{TcpListener, TcpStream};
use yard_coordinator::env::{Listener, Socket};

/// How long opening a connection may take, as with real TCP.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The properties of a message that are the same in every run of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentMessage {
    pub(crate) at_us: u128,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
}

/// All messages, in order. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trace(Arc<Mutex<Vec<SentMessage>>>);

impl Trace {
    fn add(&self, from: SocketAddr, to: SocketAddr) {
        let at_us = turmoil::sim_elapsed().unwrap_or_default().as_micros();
        let mut messages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        messages.push(SentMessage { at_us, from, to });
    }

    pub(crate) fn messages(&self) -> Vec<SentMessage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The connections of one simulated process. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Connections {
    trace: Trace,
    state: Arc<Mutex<ConnectionsState>>,
}

#[derive(Default)]
struct ConnectionsState {
    opened_count: u64,
    is_dying: bool,
    /// The streams that were dropped while the process was dying, by connection number. They stay
    /// open until the [`CloseGuard`] is dropped.
    deferred_streams: BTreeMap<u64, TcpStream>,
}

/// When it is dropped, this guard closes the connections of a killed process in the order in which
/// they were opened. It must be dropped after all of those connections.
pub(crate) struct CloseGuard(Arc<Mutex<ConnectionsState>>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((_, stream)) = state.deferred_streams.pop_first() {
            drop(stream);
        }
    }
}

impl Connections {
    pub(crate) fn new(trace: Trace) -> Connections {
        Connections { trace, state: Arc::default() }
    }

    /// Marks the process as about to be killed, which defers the closing of its connections.
    pub(crate) fn mark_dying(&self) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).is_dying = true;
    }

    pub(crate) fn close_guard(&self) -> CloseGuard {
        CloseGuard(Arc::clone(&self.state))
    }

    fn wrap_stream(&self, stream: TcpStream) -> io::Result<Socket> {
        let local_address = stream.local_addr()?;
        let peer_address = stream.peer_addr()?;
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.opened_count += 1;
        let connection_number = state.opened_count;
        drop(state);
        Ok(Box::new(TracedStream {
            stream: Some(stream),
            connection_number,
            connections: self.clone(),
            local_address,
            peer_address,
        }))
    }
}

/// A connection that adds its writes to the trace.
struct TracedStream {
    /// `None` only during the drop.
    stream: Option<TcpStream>,
    /// The connection's number within its process, counted in the order of opening.
    connection_number: u64,
    connections: Connections,
    local_address: SocketAddr,
    peer_address: SocketAddr,
}

impl TracedStream {
    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.stream.as_mut().expect("the stream is not dropped yet"))
    }
}

impl Drop for TracedStream {
    fn drop(&mut self) {
        let mut state = self.connections.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.is_dying
            && let Some(stream) = self.stream.take()
        {
            state.deferred_streams.insert(self.connection_number, stream);
        }
    }
}

impl AsyncRead for TracedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, buffer)
    }
}

impl AsyncWrite for TracedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written_bytes = ready!(self.stream().poll_write(cx, bytes))?;
        self.connections.trace.add(self.local_address, self.peer_address);
        Poll::Ready(Ok(written_bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}

/// Opens a connection.
pub(crate) async fn dial(host: String, port: u16, connections: Connections) -> io::Result<Socket> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await;
    let stream = stream.map_err(|_| io::ErrorKind::TimedOut)??;
    connections.wrap_stream(stream)
}

type AcceptFuture = BoxFuture<'static, io::Result<(TcpStream, SocketAddr)>>;

/// A stream of incoming connections, which are traced too.
struct TracedListener {
    listener: Arc<TcpListener>,
    pending_accept: AcceptFuture,
    connections: Connections,
}

fn accept(listener: &Arc<TcpListener>) -> AcceptFuture {
    let listener = Arc::clone(listener);
    Box::pin(async move { listener.accept().await })
}

/// Listens for connections.
pub(crate) async fn listen(
    address: SocketAddr,
    connections: Connections,
) -> io::Result<Box<dyn Listener>> {
    let listener = Arc::new(TcpListener::bind(address).await?);
    let pending_accept = accept(&listener);
    Ok(Box::new(TracedListener { listener, pending_accept, connections }))
}

impl Stream for TracedListener {
    type Item = io::Result<(Socket, SocketAddr)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accept_result = ready!(self.pending_accept.as_mut().poll(cx));
        self.pending_accept = accept(&self.listener);
        let wrap = |(stream, address)| Ok((self.connections.wrap_stream(stream)?, address));
        Poll::Ready(Some(accept_result.and_then(wrap)))
    }
}

impl Listener for TracedListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}
