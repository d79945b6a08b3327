//! Messages over sockets and pipes. A *frame* is a little-endian `u32` length, then a body of that
//! length, which is usually CBOR. Shims of other versions use the same format, so it must not
//! change.
//!
//! A [`FramedConnection`] never blocks, since both peers run event loops.

use crate::limits::{SHIM_MESSAGE_BYTES_MAX, SHIM_SEND_QUEUE_BYTES_MAX};
use minicbor::{Decode, Encode};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The size of a message's length prefix, a little-endian `u32`.
const PREFIX_BYTES: usize = 4;

/// Why a connection failed or closed.
#[derive(Debug, Error)]
pub enum WireError {
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// The underlying OS error.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// A message is too long.
    #[error("a message of {0} bytes exceeds the size limit")]
    TooLong(usize),
    /// The send queue is full, because the peer does not read.
    #[error("the peer is not reading its messages")]
    SendQueueFull,
}

/// Encodes a message with its length prefix.
pub fn encode_frame<T: Encode<()>>(message: &T) -> Vec<u8> {
    let mut frame = vec![0; PREFIX_BYTES];
    minicbor::encode(message, &mut frame).expect("writing to memory does not fail");
    let len = (frame.len() - PREFIX_BYTES) as u32;
    frame[..PREFIX_BYTES].copy_from_slice(&len.to_le_bytes());
    frame
}

/// Prefixes an encoded message with its length.
pub fn frame_of(body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&len.to_le_bytes()[..], body].concat()
}

/// Reads the body of the next frame from a blocking stream; `None` at the end of the stream. Fails
/// if the body exceeds `bytes_max` bytes.
pub fn read_frame(stream: &mut dyn Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut prefix = [0; PREFIX_BYTES];
    let received_bytes = loop {
        match stream.read(&mut prefix) {
            Ok(0) => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => break result?,
        }
    };
    stream.read_exact(&mut prefix[received_bytes..])?;
    let mut body = body_buffer(prefix, bytes_max)?;
    stream.read_exact(&mut body)?;
    Ok(Some(body))
}

/// Like [`read_frame`], for an asynchronous stream. Not cancel-safe.
pub async fn read_frame_async(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Option<Vec<u8>>> {
    let mut prefix = [0; PREFIX_BYTES];
    let received_bytes = stream.read(&mut prefix).await?;
    if received_bytes == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut prefix[received_bytes..]).await?;
    let mut body = body_buffer(prefix, bytes_max)?;
    stream.read_exact(&mut body).await?;
    Ok(Some(body))
}

/// Reads one message of at most `bytes_max` bytes from a blocking stream.
pub fn read_message<T: for<'b> Decode<'b, ()>>(
    stream: &mut dyn Read,
    bytes_max: usize,
) -> io::Result<T> {
    let body = read_frame(stream, bytes_max)?.ok_or(io::ErrorKind::UnexpectedEof)?;
    minicbor::decode(&body).map_err(io::Error::other)
}

/// Like [`read_message`], for an asynchronous stream. Not cancel-safe.
pub async fn read_message_async<T: for<'b> Decode<'b, ()>>(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<T> {
    let body = read_frame_async(stream, bytes_max).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    minicbor::decode(&body).map_err(io::Error::other)
}

/// Removes the complete frames from the start of `buffer`, and passes their bodies to `on_body`.
///
/// # Errors
/// The length of a body that exceeds `bytes_max`.
pub fn drain_frames(
    buffer: &mut Vec<u8>,
    bytes_max: usize,
    mut on_body: impl FnMut(&[u8]),
) -> Result<(), usize> {
    let mut offset = 0;
    while let Some((prefix, rest)) = buffer[offset..].split_first_chunk() {
        let Some(body) = rest.get(..body_len(*prefix, bytes_max)?) else { break };
        on_body(body);
        offset += PREFIX_BYTES + body.len();
    }
    buffer.drain(..offset);
    if buffer.is_empty() {
        // Free the buffer: a process may have a thousand connections that each once received a long
        // message.
        *buffer = Vec::new();
    }
    Ok(())
}

/// The length that `prefix` states. It is the error if it exceeds `bytes_max`.
fn body_len(prefix: [u8; PREFIX_BYTES], bytes_max: usize) -> Result<usize, usize> {
    let len = u32::from_le_bytes(prefix) as usize;
    if len <= bytes_max { Ok(len) } else { Err(len) }
}

fn body_buffer(prefix: [u8; PREFIX_BYTES], bytes_max: usize) -> io::Result<Vec<u8>> {
    let too_long = |len| io::Error::new(io::ErrorKind::InvalidData, WireError::TooLong(len));
    Ok(vec![0; body_len(prefix, bytes_max).map_err(too_long)?])
}

/// A non-blocking connection, with its receive buffer and its send queue.
#[derive(Debug)]
pub struct FramedConnection {
    stream: UnixStream,
    /// The size limit of a received message.
    receive_bytes_max: usize,
    /// The size limit of a sent message.
    send_bytes_max: usize,
    /// The size limit of `send_queue`.
    send_queue_bytes_max: usize,
    receive_buffer: Vec<u8>,
    send_queue: Vec<u8>,
}

impl FramedConnection {
    /// Wraps a stream, with the default size limits.
    pub fn new(stream: UnixStream) -> io::Result<FramedConnection> {
        FramedConnection::with_receive_limit(stream, SHIM_MESSAGE_BYTES_MAX)
    }

    /// Wraps a stream, and limits received messages to `bytes_max` bytes.
    pub fn with_receive_limit(
        stream: UnixStream,
        bytes_max: usize,
    ) -> io::Result<FramedConnection> {
        stream.set_nonblocking(true)?;
        Ok(FramedConnection {
            stream,
            receive_bytes_max: bytes_max,
            send_bytes_max: SHIM_MESSAGE_BYTES_MAX,
            send_queue_bytes_max: SHIM_SEND_QUEUE_BYTES_MAX,
            receive_buffer: Vec::new(),
            send_queue: Vec::new(),
        })
    }

    /// Wraps a stream, and limits messages in both directions to `bytes_max` bytes.
    pub fn with_limit(stream: UnixStream, bytes_max: usize) -> io::Result<FramedConnection> {
        Ok(FramedConnection {
            send_bytes_max: bytes_max,
            send_queue_bytes_max: 2 * bytes_max,
            ..FramedConnection::with_receive_limit(stream, bytes_max)?
        })
    }

    /// The descriptor to poll.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Whether queued bytes are waiting to be sent.
    pub fn has_unsent_bytes(&self) -> bool {
        !self.send_queue.is_empty()
    }

    /// The number of bytes that wait to be sent, or belong to an incomplete message.
    pub fn buffered_len(&self) -> usize {
        self.send_queue.len() + self.receive_buffer.len()
    }

    /// Whether an incomplete message has been received.
    pub fn has_partial_message(&self) -> bool {
        !self.receive_buffer.is_empty()
    }

    /// Queues a message, and sends as much as the socket accepts.
    pub fn send<T: Encode<()>>(&mut self, message: &T) -> Result<(), WireError> {
        self.enqueue(message)?;
        self.flush()
    }

    /// Queues a message without sending it. The next `send` or `flush` sends it.
    pub fn enqueue<T: Encode<()>>(&mut self, message: &T) -> Result<(), WireError> {
        let frame = encode_frame(message);
        if frame.len() > self.send_bytes_max + PREFIX_BYTES {
            return Err(WireError::TooLong(frame.len() - PREFIX_BYTES));
        }
        if self.send_queue.len() + frame.len() > self.send_queue_bytes_max {
            return Err(WireError::SendQueueFull);
        }
        self.send_queue.extend_from_slice(&frame);
        Ok(())
    }

    /// Sends as many queued bytes as the socket accepts.
    pub fn flush(&mut self) -> Result<(), WireError> {
        let mut sent_bytes = 0;
        let result = loop {
            if sent_bytes == self.send_queue.len() {
                break Ok(());
            }
            match self.stream.write(&self.send_queue[sent_bytes..]) {
                Ok(0) => break Err(WireError::Closed),
                Ok(count) => sent_bytes += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => break Err(error.into()),
            }
        };
        self.send_queue.drain(..sent_bytes);
        result
    }

    /// Returns the complete messages that have arrived, and skips those that this release cannot
    /// decode. If the connection has closed, earlier messages are returned first, and the next call
    /// fails.
    pub fn receive<T: for<'b> Decode<'b, ()>>(&mut self) -> Result<Vec<T>, WireError> {
        let mut close_error = None;
        let mut chunk = [0; 16 * 1024];
        // Limit the read, so that a peer that never stops sending cannot starve the event loop.
        while self.receive_buffer.len() <= self.receive_bytes_max + PREFIX_BYTES {
            match self.stream.read(&mut chunk) {
                Ok(0) => {
                    close_error = Some(WireError::Closed);
                    break;
                }
                Ok(count) => self.receive_buffer.extend_from_slice(&chunk[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    close_error = Some(error.into());
                    break;
                }
            }
        }
        let mut messages = Vec::new();
        let on_body = |body: &[u8]| messages.extend(minicbor::decode::<T>(body).ok());
        drain_frames(&mut self.receive_buffer, self.receive_bytes_max, on_body)
            .map_err(WireError::TooLong)?;
        match close_error {
            Some(close_error) if messages.is_empty() => Err(close_error),
            _ => Ok(messages),
        }
    }
}

/// Whether the peer of a socket is root, this process's user, or `trusted_uid`.
pub fn is_peer_trusted(stream: &UnixStream, trusted_uid: Option<u32>) -> bool {
    use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
    let own_uid = nix::unistd::geteuid().as_raw();
    match getsockopt(stream, PeerCredentials) {
        Ok(peer) => peer.uid() == 0 || peer.uid() == own_uid || Some(peer.uid()) == trusted_uid,
        Err(_) => false,
    }
}

/// Accepts the next pending connection, if there is one. Polls first, because `accept(2)` allocates
/// a socket even if no connection is pending.
#[must_use]
pub fn accept(listener: &UnixListener) -> Option<UnixStream> {
    let mut fds = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
    if poll(&mut fds, PollTimeout::ZERO) == Ok(0) {
        return None;
    }
    listener.accept().ok().map(|(stream, _)| stream)
}

/// A path to a socket that fits in a socket address, however long the directory's path is.
pub fn short_socket_path(directory: &impl AsFd, name: &str) -> String {
    use std::os::fd::AsRawFd;
    format!("/proc/self/fd/{}/{name}", directory.as_fd().as_raw_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connected_pair() -> (FramedConnection, FramedConnection) {
        let (first, second) = UnixStream::pair().unwrap();
        (FramedConnection::new(first).unwrap(), FramedConnection::new(second).unwrap())
    }

    /// The string `yard`, in the format of all released versions.
    const RELEASED_FRAME: &[u8] = b"\x05\0\0\0\x64yard";

    #[test]
    fn the_format_is_that_of_released_versions() {
        assert_eq!(encode_frame(&"yard"), RELEASED_FRAME);
        assert_eq!(frame_of(b"\x64yard"), RELEASED_FRAME);
        assert_eq!(read_message::<String>(&mut &*RELEASED_FRAME, 5).unwrap(), "yard");
    }

    #[tokio::test]
    async fn all_readers_agree_on_truncated_and_oversized_frames() {
        let body = RELEASED_FRAME[PREFIX_BYTES..].to_vec();
        let truncated =
            (1..RELEASED_FRAME.len()).map(|len| (len, 5, Err(io::ErrorKind::UnexpectedEof)));
        let others =
            [(0, 5, Ok(None)), (9, 5, Ok(Some(body))), (9, 4, Err(io::ErrorKind::InvalidData))];
        for (len, bytes_max, expected) in truncated.chain(others) {
            let bytes = &RELEASED_FRAME[..len];
            let result = read_frame(&mut &*bytes, bytes_max);
            assert_eq!(result.map_err(|error| error.kind()), expected, "{len} bytes");
            let result = read_frame_async(&mut &*bytes, bytes_max).await;
            assert_eq!(result.map_err(|error| error.kind()), expected, "{len} bytes");
            let mut drained_body = None;
            let result = drain_frames(&mut bytes.to_vec(), bytes_max, |body| {
                drained_body = Some(body.to_vec());
            });
            assert_eq!(result.is_err(), expected == Err(io::ErrorKind::InvalidData));
            assert_eq!(drained_body, expected.ok().flatten(), "{len} bytes");
        }
    }

    #[test]
    fn messages_arrive_whole_and_in_order() {
        let (mut sender, mut receiver) = connected_pair();
        for number in 0..1_000u32 {
            sender.send(&number).unwrap();
        }
        let mut received: Vec<u32> = Vec::new();
        while received.len() < 1_000 {
            received.extend(receiver.receive::<u32>().unwrap());
            sender.flush().unwrap();
        }
        assert!(received.iter().copied().eq(0..1_000));
        drop(sender);
        assert!(matches!(receiver.receive::<u32>(), Err(WireError::Closed)));
    }

    #[test]
    fn messages_sent_before_the_close_are_delivered() {
        let (mut sender, mut receiver) = connected_pair();
        sender.send(&7u32).unwrap();
        drop(sender);
        assert_eq!(receiver.receive::<u32>().unwrap(), [7]);
        assert!(receiver.receive::<u32>().is_err());
    }

    #[test]
    fn send_fails_on_a_full_queue_or_an_oversized_message() {
        let (mut sender, _receiver) = connected_pair();
        let long_message = "x".repeat(SHIM_MESSAGE_BYTES_MAX - 16);
        let send_error = (0..16).find_map(|_| sender.send(&long_message).err());
        assert!(matches!(send_error, Some(WireError::SendQueueFull)), "{send_error:?}");
        let oversized_message = "x".repeat(SHIM_MESSAGE_BYTES_MAX + 1);
        assert!(matches!(sender.send(&oversized_message), Err(WireError::TooLong(_))));
    }

    #[test]
    fn an_oversized_length_prefix_fails_the_connection() {
        let (sender, mut receiver) = connected_pair();
        (&sender.stream).write_all(&u32::MAX.to_le_bytes()).unwrap();
        assert!(matches!(receiver.receive::<u32>(), Err(WireError::TooLong(_))));
    }
}
