//! A *channel*: a reliable, ordered stream of frames between two shims, across reconnects. The
//! shims of a gang form a tree, and each has a channel to its parent and to each of its children.
//!
//! Each side counts the bytes that it has received, and starts every connection with that count.
//! The other side keeps unacknowledged frames, and resumes from that offset. So no byte is lost or
//! duplicated, no matter when a connection breaks. This module does no I/O.

use minicbor::{Decode, Encode};
use std::collections::VecDeque;
use std::sync::Arc;
use thiserror::Error;
use yard_agent_base::wire::{drain_frames, frame_of};

/// The maximum size of one chunk of the stream. Other channels are served between two chunks.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// Received bytes are acknowledged in steps of this size, to avoid needless wakeups of the peer.
const ACKNOWLEDGE_STEP_BYTES: u64 = 64 * 1024;

/// A message on a connection between two shims of a gang. Between hosts, the agents relay that
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ChannelMessage {
    /// The node rank of the peer, at the start of an incoming connection. This node's agent sends
    /// it, after it has authenticated the peer. If all nodes run on one host, the connecting shim
    /// sends it itself.
    #[n(0)]
    PeerNodeRank(#[n(0)] u32),
    /// Sent by this node's agent as the only message of a connection, if it cannot connect to the
    /// parent shim. The text says why the parent's agent is unreachable. It is `None` if that agent
    /// is reachable, but its shim has not started yet.
    #[n(1)]
    ParentUnavailable(#[n(0)] Option<String>),
    /// Sent by each shim at the start of a connection: the number of bytes that it has received on
    /// the channel so far.
    #[n(2)]
    Resume(#[n(0)] u64),
    /// A chunk of the stream.
    #[n(3)]
    Data {
        /// The stream offset of the first byte.
        #[n(0)]
        offset: u64,
        /// The bytes.
        #[n(1)]
        #[cbor(with = "minicbor::bytes")]
        bytes: Vec<u8>,
    },
    /// Acknowledges the stream up to this offset.
    #[n(4)]
    Acknowledge(#[n(0)] u64),
}

/// Why a connection is closed. The next connection resumes from the received offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum ChannelError {
    /// The peer sent an offset beyond the bytes that were queued, or before the oldest
    /// unacknowledged frame.
    #[error("the peer's stream offset {offset} is outside the range {start} to {end}")]
    OffsetOutOfRange { offset: u64, start: u64, end: u64 },
    /// Bytes are missing.
    #[error("gap in the stream: expected offset {expected_offset}, received {received_offset}")]
    Gap { received_offset: u64, expected_offset: u64 },
    /// The peer sent `PeerNodeRank` or `ParentUnavailable`, which are valid only as the first
    /// message of a connection.
    #[error("unexpected message type")]
    UnexpectedMessage,
    /// A frame is too long.
    #[error("frame too large: {0} bytes")]
    FrameTooLarge(usize),
}

/// One end of a channel.
#[derive(Debug, Default)]
pub(super) struct Channel {
    /// The frames that the peer has not acknowledged, oldest first. Several channels may refer to
    /// the same frame.
    unacknowledged_frames: VecDeque<Arc<[u8]>>,
    /// The stream offset at which `unacknowledged_frames` starts.
    start_offset: u64,
    /// The stream offset at which `unacknowledged_frames` ends.
    end_offset: u64,
    /// The next offset to send on this connection; `None` until the peer has sent `Resume`.
    send_offset: Option<u64>,
    /// The number of bytes received from the peer, over all connections.
    received_bytes: u64,
    /// The number of received bytes that were acknowledged to the peer.
    received_bytes_acknowledged: u64,
    /// The received bytes that have not been returned as frames yet.
    receive_buffer: Vec<u8>,
}

/// Encodes a frame for a channel: its length, then its body.
pub(super) fn encode_frame(body: &[u8]) -> Arc<[u8]> {
    frame_of(body).into()
}

impl Channel {
    /// Queues a frame from [`encode_frame`], to be sent as soon as there is a connection.
    pub(super) fn queue_frame(&mut self, frame: Arc<[u8]>) {
        self.end_offset += frame.len() as u64;
        self.unacknowledged_frames.push_back(frame);
    }

    /// The total size of the queued frames that the peer has not fully acknowledged.
    pub(super) fn unacknowledged_bytes(&self) -> u64 {
        self.end_offset - self.start_offset
    }

    /// Starts a new connection, and returns its first message.
    pub(super) fn begin_connection(&mut self) -> ChannelMessage {
        self.send_offset = None;
        self.received_bytes_acknowledged = self.received_bytes;
        ChannelMessage::Resume(self.received_bytes)
    }

    /// Returns the next message to send, if any, and counts it as sent.
    pub(super) fn take_outgoing(&mut self) -> Option<ChannelMessage> {
        if self.received_bytes - self.received_bytes_acknowledged >= ACKNOWLEDGE_STEP_BYTES {
            self.received_bytes_acknowledged = self.received_bytes;
            return Some(ChannelMessage::Acknowledge(self.received_bytes));
        }
        let offset = self.send_offset.filter(|send_offset| *send_offset < self.end_offset)?;
        let mut frame_start = self.start_offset;
        for frame in &self.unacknowledged_frames {
            let frame_end = frame_start + frame.len() as u64;
            if offset < frame_end {
                let chunk_start = (offset - frame_start) as usize;
                let chunk_end = frame.len().min(chunk_start + CHUNK_BYTES_MAX);
                self.send_offset = Some(frame_start + chunk_end as u64);
                return Some(ChannelMessage::Data {
                    offset,
                    bytes: frame[chunk_start..chunk_end].to_vec(),
                });
            }
            frame_start = frame_end;
        }
        None
    }

    /// Handles a message from the peer. Returns the bodies of the frames that it completes.
    /// `frame_bytes_max` limits the size of each body.
    ///
    /// # Errors
    /// If the message violates the protocol. The connection must then be closed.
    pub(super) fn on_message(
        &mut self,
        message: ChannelMessage,
        frame_bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, ChannelError> {
        match message {
            ChannelMessage::Resume(peer_offset) => {
                self.release_acknowledged(peer_offset)?;
                self.send_offset = Some(peer_offset);
            }
            ChannelMessage::Acknowledge(peer_offset) => self.release_acknowledged(peer_offset)?,
            ChannelMessage::Data { offset, bytes } => {
                if offset > self.received_bytes {
                    return Err(ChannelError::Gap {
                        received_offset: offset,
                        expected_offset: self.received_bytes,
                    });
                }
                // Bytes from the previous connection may arrive again.
                let duplicate_len = (self.received_bytes - offset) as usize;
                if let Some(new_bytes) = bytes.get(duplicate_len..) {
                    self.received_bytes += new_bytes.len() as u64;
                    self.receive_buffer.extend_from_slice(new_bytes);
                }
            }
            ChannelMessage::PeerNodeRank(_) | ChannelMessage::ParentUnavailable(_) => {
                return Err(ChannelError::UnexpectedMessage);
            }
        }
        self.take_frames(frame_bytes_max)
    }

    /// Drops the frames that the peer has received entirely, which are those before `peer_offset`.
    fn release_acknowledged(&mut self, peer_offset: u64) -> Result<(), ChannelError> {
        let start_offset = self.start_offset;
        let end_offset = self.end_offset;
        if !(start_offset..=end_offset).contains(&peer_offset) {
            return Err(ChannelError::OffsetOutOfRange {
                offset: peer_offset,
                start: start_offset,
                end: end_offset,
            });
        }
        while let Some(frame) = self.unacknowledged_frames.front() {
            let frame_end = self.start_offset + frame.len() as u64;
            if frame_end > peer_offset {
                break;
            }
            self.start_offset = frame_end;
            self.unacknowledged_frames.pop_front();
        }
        Ok(())
    }

    /// Removes the complete frames from `receive_buffer`, and returns their bodies.
    fn take_frames(&mut self, frame_bytes_max: usize) -> Result<Vec<Vec<u8>>, ChannelError> {
        let mut frames = Vec::new();
        drain_frames(&mut self.receive_buffer, frame_bytes_max, |body| frames.push(body.to_vec()))
            .map_err(ChannelError::FrameTooLarge)?;
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME_BYTES_MAX: usize = 1 << 20;

    /// Delivers up to `count` messages from one side to the other. Returns the bodies of the frames
    /// that they complete.
    fn deliver(sender: &mut Channel, receiver: &mut Channel, count: usize) -> Vec<Vec<u8>> {
        let messages: Vec<ChannelMessage> =
            std::iter::from_fn(|| sender.take_outgoing()).take(count).collect();
        messages
            .into_iter()
            .flat_map(|message| receiver.on_message(message, FRAME_BYTES_MAX).unwrap())
            .collect()
    }

    fn connect(sender: &mut Channel, receiver: &mut Channel) {
        let sender_resume = sender.begin_connection();
        let receiver_resume = receiver.begin_connection();
        assert!(sender.on_message(receiver_resume, FRAME_BYTES_MAX).unwrap().is_empty());
        assert!(receiver.on_message(sender_resume, FRAME_BYTES_MAX).unwrap().is_empty());
    }

    #[test]
    fn a_frame_resumes_where_the_connection_broke() {
        let mut sender = Channel::default();
        let mut receiver = Channel::default();
        let long_body: Vec<u8> = (0..300_000u32).map(|index| (index % 251) as u8).collect();
        sender.queue_frame(encode_frame(b"first"));
        sender.queue_frame(encode_frame(&long_body));
        assert_eq!(sender.take_outgoing(), None, "there is no connection yet");
        connect(&mut sender, &mut receiver);
        assert_eq!(deliver(&mut sender, &mut receiver, 3), [b"first".to_vec()]);
        // Another chunk is in flight when the connection breaks.
        let delayed_chunk = sender.take_outgoing().unwrap();
        connect(&mut sender, &mut receiver);
        assert!(sender.start_offset > 0, "fully received frames are released");
        assert_eq!(deliver(&mut sender, &mut receiver, usize::MAX), [long_body]);
        assert!(
            receiver.on_message(delayed_chunk, FRAME_BYTES_MAX).unwrap().is_empty(),
            "a duplicate is ignored"
        );
    }

    #[test]
    fn acknowledged_frames_are_released() {
        let mut sender = Channel::default();
        let mut receiver = Channel::default();
        connect(&mut sender, &mut receiver);
        sender.queue_frame(encode_frame(b"small"));
        deliver(&mut sender, &mut receiver, usize::MAX);
        assert_eq!(receiver.take_outgoing(), None, "a small frame is not acknowledged");
        sender.queue_frame(encode_frame(&[7; 100_000]));
        deliver(&mut sender, &mut receiver, usize::MAX);
        assert!(deliver(&mut receiver, &mut sender, usize::MAX).is_empty());
        assert!(sender.unacknowledged_frames.is_empty());
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let mut channel = Channel::default();
        channel.queue_frame(encode_frame(b"x"));
        let error_of = |channel: &mut Channel, message| {
            channel.on_message(message, FRAME_BYTES_MAX).unwrap_err()
        };
        let offset_error = error_of(&mut channel, ChannelMessage::Resume(6));
        assert_eq!(offset_error, ChannelError::OffsetOutOfRange { offset: 6, start: 0, end: 5 });
        let gap_error = error_of(&mut channel, ChannelMessage::Data { offset: 1, bytes: vec![0] });
        assert_eq!(gap_error, ChannelError::Gap { received_offset: 1, expected_offset: 0 });
        assert_eq!(
            error_of(&mut channel, ChannelMessage::PeerNodeRank(1)),
            ChannelError::UnexpectedMessage
        );
        let oversized_header =
            ChannelMessage::Data { offset: 0, bytes: u32::MAX.to_le_bytes().to_vec() };
        assert_eq!(
            error_of(&mut channel, oversized_header),
            ChannelError::FrameTooLarge(u32::MAX as usize)
        );
    }
}
