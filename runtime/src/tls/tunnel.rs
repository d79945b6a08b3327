//! A connection that is tunneled through the messages of a streaming call, for peers that cannot
//! connect directly.

use bytes::{Buf, Bytes};
use futures_util::Stream;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;

/// The largest payload of one message.
const CHUNK_BYTES_MAX: usize = 16 * 1024;

/// One end of a tunnel. It reads from a stream of chunks, and writes chunks to a channel. Reads
/// return EOF when the stream finishes, and writes fail when the channel closes.
pub struct Tunnel<S> {
    incoming_chunks: S,
    /// The unread part of the last chunk.
    unread_bytes: Bytes,
    outgoing_tx: PollSender<Bytes>,
}

impl<S> Tunnel<S> {
    /// Creates an end of a tunnel that reads from `incoming` and writes to `outgoing`.
    pub fn new(incoming: S, outgoing: mpsc::Sender<Bytes>) -> Tunnel<S> {
        Tunnel {
            incoming_chunks: incoming,
            unread_bytes: Bytes::new(),
            outgoing_tx: PollSender::new(outgoing),
        }
    }
}

impl<S, E> AsyncRead for Tunnel<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread_bytes.is_empty() {
            match ready!(Pin::new(&mut self.incoming_chunks).poll_next(cx)) {
                Some(chunk) => self.unread_bytes = chunk.map_err(io::Error::other)?,
                None => return Poll::Ready(Ok(())),
            }
        }
        let len = self.unread_bytes.len().min(buffer.remaining());
        buffer.put_slice(&self.unread_bytes[..len]);
        self.unread_bytes.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: Unpin> AsyncWrite for Tunnel<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let broken_pipe = || io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(self.outgoing_tx.poll_reserve(cx)).map_err(|_| broken_pipe())?;
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        self.outgoing_tx.send_item(Bytes::copy_from_slice(chunk)).map_err(|_| broken_pipe())?;
        Poll::Ready(Ok(chunk.len()))
    }

    /// There is nothing to flush: every written chunk is already in the channel, whose receiver
    /// forwards it to the other end.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing_tx.close();
        Poll::Ready(Ok(()))
    }
}

impl<S> fmt::Debug for Tunnel<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tunnel(...)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream::unfold;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    type Chunks = Pin<Box<dyn Stream<Item = Result<Bytes, io::Error>> + Send>>;

    fn connected_pair() -> (Tunnel<Chunks>, Tunnel<Chunks>) {
        let (near_tx, far_rx) = mpsc::channel(2);
        let (far_tx, near_rx) = mpsc::channel(2);
        let to_stream = |receiver: mpsc::Receiver<Bytes>| -> Chunks {
            Box::pin(unfold(receiver, |mut receiver| async {
                Some((Ok(receiver.recv().await?), receiver))
            }))
        };
        (Tunnel::new(to_stream(near_rx), near_tx), Tunnel::new(to_stream(far_rx), far_tx))
    }

    #[tokio::test]
    async fn data_arrives_in_order_followed_by_eof() {
        let (mut near, mut far) = connected_pair();
        // More than the channel holds, and not a multiple of the chunk size.
        let payload: Vec<u8> = (0..200_000u32).map(|index| (index % 251) as u8).collect();
        let expected_payload = payload.clone();
        let write_future = async move {
            near.write_all(&payload).await.unwrap();
            near.shutdown().await.unwrap();
            near
        };
        let mut received = Vec::new();
        let (mut near, read_result) = tokio::join!(write_future, far.read_to_end(&mut received));
        assert_eq!(read_result.unwrap(), expected_payload.len());
        assert!(received == expected_payload);
        // The other direction is still open.
        far.write_all(b"yes").await.unwrap();
        drop(far);
        let mut answer = String::new();
        near.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "yes");
    }

    #[tokio::test]
    async fn writing_fails_after_the_other_end_is_dropped() {
        let (mut near, far) = connected_pair();
        drop(far);
        let error = near.write_all(b"lost").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
