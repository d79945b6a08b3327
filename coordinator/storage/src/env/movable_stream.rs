//! A TCP stream that can move to another Tokio runtime.
//!
//! A [`TcpStream`] stays registered with the runtime that accepted it. If another runtime's task
//! used it, every message would wake a thread of each runtime.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle};

/// A TCP stream that registers itself with the runtime that polls it.
pub(super) struct MovableStream {
    /// `None` if a move has failed, which closes the socket.
    stream: Option<TcpStream>,
    runtime_id: runtime::Id,
}

impl MovableStream {
    /// Wraps a stream of the current runtime.
    pub(super) fn new(stream: TcpStream) -> MovableStream {
        MovableStream { stream: Some(stream), runtime_id: Handle::current().id() }
    }

    /// The stream, registered with the current runtime.
    fn local_stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let runtime_id = Handle::current().id();
        if runtime_id != self.runtime_id
            && let Some(stream) = self.stream.take()
        {
            self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
            self.runtime_id = runtime_id;
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for MovableStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().local_stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for MovableStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().local_stream()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().local_stream()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().local_stream()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().local_stream()?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use tokio::io::AsyncReadExt;

    #[test]
    fn a_moved_stream_does_not_depend_on_its_first_runtime() {
        let new_runtime = || runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, _) = listener.accept().unwrap();
        socket.set_nonblocking(true).unwrap();
        let first_runtime = new_runtime();
        let mut stream = first_runtime
            .block_on(async { MovableStream::new(TcpStream::from_std(socket).unwrap()) });
        drop(first_runtime);
        client.write_all(&[7]).unwrap();
        assert_eq!(new_runtime().block_on(stream.read_u8()).unwrap(), 7);
    }
}
