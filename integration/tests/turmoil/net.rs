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
const DIAL: Duration = Duration::from_secs(3);

/// The properties of a message that are the same in every run of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) at_us: u128,
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
}

/// All messages, in order. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trace(Arc<Mutex<Vec<Sent>>>);

impl Trace {
    fn add(&self, from: SocketAddr, to: SocketAddr) {
        let at_us = turmoil::sim_elapsed().unwrap_or_default().as_micros();
        let mut messages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        messages.push(Sent { at_us, from, to });
    }

    pub(crate) fn messages(&self) -> Vec<Sent> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The connections of one simulated process. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Wires {
    trace: Trace,
    open: Arc<Mutex<Open>>,
}

#[derive(Default)]
struct Open {
    opened: u64,
    dying: bool,
    /// The streams that were dropped while the process was dying, by the order in which they were
    /// opened. They stay open until the [`CloseGuard`] is dropped.
    dropped: BTreeMap<u64, TcpStream>,
}

/// Closes the connections of a dead process, in order, when it is dropped. It must be dropped after
/// all of them.
pub(crate) struct Last(Arc<Mutex<Open>>);

impl Drop for Last {
    fn drop(&mut self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((_, stream)) = state.dropped.pop_first() {
            drop(stream);
        }
    }
}

impl Wires {
    pub(crate) fn new(trace: Trace) -> Wires {
        Wires { trace, open: Arc::default() }
    }

    /// Marks the process as about to be killed, which defers the closing of its connections.
    pub(crate) fn die(&self) {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).dying = true;
    }

    pub(crate) fn last(&self) -> Last {
        Last(Arc::clone(&self.open))
    }

    fn traced(&self, stream: TcpStream) -> io::Result<Socket> {
        let local_address = stream.local_addr()?;
        let peer_address = stream.peer_addr()?;
        let mut state = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        state.opened += 1;
        let open_order = state.opened;
        drop(state);
        Ok(Box::new(Traced {
            stream: Some(stream),
            nth: open_order,
            wires: self.clone(),
            own: local_address,
            other: peer_address,
        }))
    }
}

/// A connection that adds its writes to the trace.
struct Traced {
    /// `None` only during the drop.
    stream: Option<TcpStream>,
    /// The connection's position among those that its process has opened.
    nth: u64,
    wires: Wires,
    own: SocketAddr,
    other: SocketAddr,
}

impl Traced {
    fn stream(&mut self) -> Pin<&mut TcpStream> {
        Pin::new(self.stream.as_mut().expect("the stream is not dropped yet"))
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        let mut state = self.wires.open.lock().unwrap_or_else(PoisonError::into_inner);
        if state.dying
            && let Some(stream) = self.stream.take()
        {
            state.dropped.insert(self.nth, stream);
        }
    }
}

impl AsyncRead for Traced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Traced {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream().poll_write(cx, bytes))?;
        self.wires.trace.add(self.own, self.other);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}

/// Opens a connection.
pub(crate) async fn dial(host: String, port: u16, connections: Wires) -> io::Result<Socket> {
    let stream = timeout(DIAL, TcpStream::connect((host, port))).await;
    let stream = stream.map_err(|_| io::ErrorKind::TimedOut)??;
    connections.traced(stream)
}

type Accept = BoxFuture<'static, io::Result<(TcpStream, SocketAddr)>>;

/// A stream of incoming connections, which are traced too.
struct Listening {
    listener: Arc<TcpListener>,
    next: Accept,
    wires: Wires,
}

fn accept(listener: &Arc<TcpListener>) -> Accept {
    let listener = Arc::clone(listener);
    Box::pin(async move { listener.accept().await })
}

/// Listens for connections.
pub(crate) async fn listen(
    address: SocketAddr,
    connections: Wires,
) -> io::Result<Box<dyn Listener>> {
    let listener = Arc::new(TcpListener::bind(address).await?);
    let pending_accept = accept(&listener);
    Ok(Box::new(Listening { listener, next: pending_accept, wires: connections }))
}

impl Stream for Listening {
    type Item = io::Result<(Socket, SocketAddr)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let accepted = ready!(self.next.as_mut().poll(cx));
        self.next = accept(&self.listener);
        let wrap = |(stream, address)| Ok((self.wires.traced(stream)?, address));
        Poll::Ready(Some(accepted.and_then(wrap)))
    }
}

impl Listener for Listening {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}
