//! A read buffer beneath TLS. rustls reads 4 KiB per system call, which limits bulk transfers.
//!
//! **Invariant.** The buffer exists only while data arrives faster than it is read, so an idle
//! connection has none.

use bytes::{Buf, BytesMut};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The size of a read during a bulk transfer.
const BUFFER_BYTES: usize = 64 * 1024;

/// A socket that is read in large pieces during bulk transfers.
#[derive(Debug)]
pub struct ReadAhead<IO> {
    socket: IO,
    buffer: BytesMut,
    /// Whether a read has filled the caller's buffer since the socket last had no data.
    is_bulk_transfer: bool,
}

impl<IO> ReadAhead<IO> {
    pub(super) fn new(socket: IO) -> ReadAhead<IO> {
        ReadAhead { socket, buffer: BytesMut::new(), is_bulk_transfer: false }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for ReadAhead<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_bulk_transfer {
            ready!(Pin::new(&mut this.socket).poll_read(cx, output))?;
            this.is_bulk_transfer = output.remaining() == 0;
            return Poll::Ready(Ok(()));
        }
        if this.buffer.is_empty() {
            this.buffer.reserve(BUFFER_BYTES);
            let read_result = pin!(this.socket.read_buf(&mut this.buffer)).poll(cx);
            if read_result.is_pending() {
                this.buffer = BytesMut::new();
                this.is_bulk_transfer = false;
            }
            ready!(read_result)?;
        }
        let len = this.buffer.len().min(output.remaining());
        output.put_slice(&this.buffer[..len]);
        this.buffer.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for ReadAhead<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn data_is_read_ahead_and_an_idle_socket_has_no_buffer() {
        let sent: Vec<u8> = (0..50_000_u32).flat_map(u32::to_le_bytes).collect();
        let (mut writer, reader) = tokio::io::duplex(sent.len());
        writer.write_all(&sent).await.unwrap();
        let mut reader = ReadAhead::new(reader);
        let mut received = Vec::new();
        let mut piece = [0; 4096];
        let mut buffered_bytes_max = 0;
        while received.len() < sent.len() {
            let len = reader.read(&mut piece).await.unwrap();
            received.extend_from_slice(&piece[..len]);
            buffered_bytes_max = buffered_bytes_max.max(reader.buffer.len());
        }
        assert_eq!(received, sent);
        assert_eq!(buffered_bytes_max, BUFFER_BYTES - piece.len());
        assert!(reader.read(&mut piece).now_or_never().is_none());
        assert_eq!(reader.buffer.capacity(), 0);
    }
}
