//! A reliable, ordered stream of frames between two neighbours in a gang's tree, across reconnects.
//!
//! Each side counts the bytes that it has received, and starts every connection with that count.
//! The other side keeps unacknowledged frames, and resumes from that offset. So no byte is lost or
//! duplicated, whenever a connection breaks. This module does no I/O.

use minicbor::{Decode, Encode};
use std::collections::VecDeque;
use std::sync::Arc;
use thiserror::Error;

/// The size of one chunk. Other channels are served between two chunks.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Received bytes are acknowledged in steps of this size, to avoid needless wakeups of the peer.
const ACKNOWLEDGE_BYTES: u64 = 64 * 1024;
/// The size of a frame's header, which holds the length of its body.
const FRAME_HEADER_BYTES: usize = 4;

/// A message on a connection between two shims of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// The first message, from this node's agent: the authenticated node rank of the peer.
    #[n(0)]
    Neighbour(#[n(0)] u32),
    /// Sent by this node's agent as the only message of a connection: why the parent's agent is
    /// unreachable. `None` if that agent is reachable, but its shim has not started yet.
    #[n(1)]
    ParentUnreachable(#[n(0)] Option<String>),
    /// A shim's first message: the number of bytes that it has received on the channel so far.
    #[n(2)]
    Resume(#[n(0)] u64),
    /// A chunk of the stream.
    #[n(3)]
    Data {
        /// The stream offset of the first byte.
        #[n(0)]
        at: u64,
        /// The bytes.
        #[n(1)]
        #[cbor(with = "minicbor::bytes")]
        bytes: Vec<u8>,
    },
    /// Acknowledges the stream up to this offset.
    #[n(4)]
    Received(#[n(0)] u64),
}

/// Why a connection is closed. The next connection resumes from the received offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum ChannelError {
    /// The peer acknowledged bytes that were never sent, or an offset before the frames that are
    /// still kept.
    #[error("the peer's stream offset {found} is outside the range {first} to {end}")]
    Position { found: u64, first: u64, end: u64 },
    /// Bytes are missing.
    #[error("gap in the stream: expected offset {expected}, received {found}")]
    Gap { found: u64, expected: u64 },
    /// The peer sent a message that only the agent may send, as the first of a connection.
    #[error("unexpected message type")]
    Misplaced,
    /// A frame is too long.
    #[error("frame too large: {0} bytes")]
    TooLong(usize),
}

/// One end of a channel.
#[derive(Debug, Default)]
pub(super) struct Channel {
    /// The frames that the peer has not acknowledged, oldest first. Channels may share a frame.
    unacknowledged: VecDeque<Arc<[u8]>>,
    /// The stream offset at which `unacknowledged_frames` starts.
    first: u64,
    /// The stream offset at which `unacknowledged_frames` ends.
    end: u64,
    /// The next offset to send on this connection; `None` until the peer has sent `Resume`.
    next: Option<u64>,
    /// The number of bytes received from the peer, over all connections.
    received: u64,
    /// The number of received bytes that were acknowledged to the peer.
    acknowledged: u64,
    /// The received part of the next frame.
    input: Vec<u8>,
}

/// Encodes a frame for a channel: its length, then its body.
pub(super) fn packed(body: &[u8]) -> Arc<[u8]> {
    let len = body.len() as u32;
    len.to_le_bytes().into_iter().chain(body.iter().copied()).collect()
}

impl Channel {
    /// Queues a frame from [`encode_frame`], to be sent as soon as there is a connection.
    pub(super) fn push(&mut self, frame: Arc<[u8]>) {
        self.end += frame.len() as u64;
        self.unacknowledged.push_back(frame);
    }

    /// Starts a new connection, and returns its first message.
    pub(super) fn begin(&mut self) -> Message {
        self.next = None;
        self.acknowledged = self.received;
        Message::Resume(self.received)
    }

    /// Returns the next message to send, if any, and counts it as sent.
    pub(super) fn outgoing(&mut self) -> Option<Message> {
        if self.received - self.acknowledged >= ACKNOWLEDGE_BYTES {
            self.acknowledged = self.received;
            return Some(Message::Received(self.received));
        }
        let offset = self.next.filter(|send_offset| *send_offset < self.end)?;
        let mut frame_start = self.first;
        for frame in &self.unacknowledged {
            let frame_end = frame_start + frame.len() as u64;
            if offset < frame_end {
                let chunk_start = (offset - frame_start) as usize;
                let chunk_end = frame.len().min(chunk_start + CHUNK_BYTES_MAX);
                self.next = Some(frame_start + chunk_end as u64);
                return Some(Message::Data {
                    at: offset,
                    bytes: frame[chunk_start..chunk_end].to_vec(),
                });
            }
            frame_start = frame_end;
        }
        None
    }

    /// Handles a message from the peer. Returns the frames that it completes.
    ///
    /// # Errors
    /// If the message violates the protocol. The connection must then be closed.
    pub(super) fn on_message(
        &mut self,
        message: Message,
        frame_bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, ChannelError> {
        match message {
            Message::Resume(peer_offset) => {
                self.release_acknowledged(peer_offset)?;
                self.next = Some(peer_offset);
            }
            Message::Received(peer_offset) => self.release_acknowledged(peer_offset)?,
            Message::Data { at: offset, bytes } => {
                if offset > self.received {
                    return Err(ChannelError::Gap { found: offset, expected: self.received });
                }
                // Bytes from the previous connection may arrive again.
                let duplicate_len = (self.received - offset) as usize;
                if let Some(new_bytes) = bytes.get(duplicate_len..) {
                    self.received += new_bytes.len() as u64;
                    self.input.extend_from_slice(new_bytes);
                }
            }
            Message::Neighbour(_) | Message::ParentUnreachable(_) => {
                return Err(ChannelError::Misplaced);
            }
        }
        self.take_frames(frame_bytes_max)
    }

    /// Drops the frames that the peer has received entirely, which are those before `peer_offset`.
    fn release_acknowledged(&mut self, peer_offset: u64) -> Result<(), ChannelError> {
        let start_offset = self.first;
        let end_offset = self.end;
        if !(start_offset..=end_offset).contains(&peer_offset) {
            return Err(ChannelError::Position {
                found: peer_offset,
                first: start_offset,
                end: end_offset,
            });
        }
        while let Some(frame) = self.unacknowledged.front() {
            let frame_end = self.first + frame.len() as u64;
            if frame_end > peer_offset {
                break;
            }
            self.first = frame_end;
            self.unacknowledged.pop_front();
        }
        Ok(())
    }

    fn take_frames(&mut self, bytes_max: usize) -> Result<Vec<Vec<u8>>, ChannelError> {
        let mut frames = Vec::new();
        let mut offset = 0;
        while let Some(header) = self.input.get(offset..offset + FRAME_HEADER_BYTES) {
            let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
            if len > bytes_max {
                return Err(ChannelError::TooLong(len));
            }
            let body_start = offset + FRAME_HEADER_BYTES;
            let Some(body) = self.input.get(body_start..body_start + len) else { break };
            frames.push(body.to_vec());
            offset = body_start + len;
        }
        self.input.drain(..offset);
        if self.input.is_empty() {
            // Free the buffer: a shim has dozens of channels, and each may have held a large frame.
            self.input = Vec::new();
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1 << 20;

    /// Delivers up to `count` messages from one side to the other. Returns the frames that they
    /// complete.
    fn deliver(sender: &mut Channel, receiver: &mut Channel, count: usize) -> Vec<Vec<u8>> {
        let messages: Vec<Message> = std::iter::from_fn(|| sender.outgoing()).take(count).collect();
        messages
            .into_iter()
            .flat_map(|message| receiver.on_message(message, MAX).unwrap())
            .collect()
    }

    fn connect(sender: &mut Channel, receiver: &mut Channel) {
        let sender_resume = sender.begin();
        let receiver_resume = receiver.begin();
        assert!(sender.on_message(receiver_resume, MAX).unwrap().is_empty());
        assert!(receiver.on_message(sender_resume, MAX).unwrap().is_empty());
    }

    #[test]
    fn a_frame_resumes_where_the_connection_broke() {
        let mut sender = Channel::default();
        let mut receiver = Channel::default();
        let long_body: Vec<u8> = (0..300_000u32).map(|index| (index % 251) as u8).collect();
        sender.push(packed(b"first"));
        sender.push(packed(&long_body));
        assert_eq!(sender.outgoing(), None, "there is no connection yet");
        connect(&mut sender, &mut receiver);
        assert_eq!(deliver(&mut sender, &mut receiver, 3), [b"first".to_vec()]);
        // Another chunk is in flight when the connection breaks.
        let delayed_chunk = sender.outgoing().unwrap();
        connect(&mut sender, &mut receiver);
        assert!(sender.first > 0, "fully received frames are released");
        assert_eq!(deliver(&mut sender, &mut receiver, usize::MAX), [long_body]);
        assert!(
            receiver.on_message(delayed_chunk, MAX).unwrap().is_empty(),
            "a duplicate is ignored"
        );
    }

    #[test]
    fn acknowledged_frames_are_released() {
        let mut sender = Channel::default();
        let mut receiver = Channel::default();
        connect(&mut sender, &mut receiver);
        sender.push(packed(b"small"));
        deliver(&mut sender, &mut receiver, usize::MAX);
        assert_eq!(receiver.outgoing(), None, "a small frame is not acknowledged");
        sender.push(packed(&[7; 100_000]));
        deliver(&mut sender, &mut receiver, usize::MAX);
        assert!(deliver(&mut receiver, &mut sender, usize::MAX).is_empty());
        assert!(sender.unacknowledged.is_empty());
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let mut channel = Channel::default();
        channel.push(packed(b"x"));
        let error_of =
            |channel: &mut Channel, message| channel.on_message(message, MAX).unwrap_err();
        let offset_error = error_of(&mut channel, Message::Resume(6));
        assert_eq!(offset_error, ChannelError::Position { found: 6, first: 0, end: 5 });
        let gap_error = error_of(&mut channel, Message::Data { at: 1, bytes: vec![0] });
        assert_eq!(gap_error, ChannelError::Gap { found: 1, expected: 0 });
        assert_eq!(error_of(&mut channel, Message::Neighbour(1)), ChannelError::Misplaced);
        let oversized_header = Message::Data { at: 0, bytes: u32::MAX.to_le_bytes().to_vec() };
        assert_eq!(
            error_of(&mut channel, oversized_header),
            ChannelError::TooLong(u32::MAX as usize)
        );
    }
}
