//! An ordered stream of frames between two neighbours of a gang, which outlives its connections.
//!
//! Each side counts the bytes that it has received, and begins every connection with that number.
//! The other keeps what was not confirmed, and goes on from there: so nothing is lost and nothing
//! comes twice, whatever breaks in between. Nothing here does I/O.

use minicbor::{Decode, Encode};
use std::collections::VecDeque;
use std::sync::Arc;
use thiserror::Error;

/// Bytes of one piece: others get their turn between two of them.
const PIECE_BYTES_MAX: usize = 64 * 1024;
/// After so many bytes they are confirmed. More often would wake the other side for nothing.
const CONFIRM_BYTES: u64 = 64 * 1024;

/// What goes over a connection between two shims of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Message {
    /// From the agent of this node, before anything else: the node at the other end, which has
    /// proved who it is.
    #[n(0)]
    Neighbour(#[n(0)] u32),
    /// From the agent of this node, and nothing else: why the agent of the parent is not reached;
    /// none: it is, and its shim is not there yet.
    #[n(1)]
    Unreached(#[n(0)] Option<String>),
    /// The first that a shim says: so many bytes have come since the channel began.
    #[n(2)]
    Resume(#[n(0)] u64),
    /// Bytes from a position on.
    #[n(3)]
    Data {
        /// Of the first byte.
        #[n(0)]
        at: u64,
        /// The bytes.
        #[n(1)]
        #[cbor(with = "minicbor::bytes")]
        bytes: Vec<u8>,
    },
    /// So many bytes have come.
    #[n(4)]
    Received(#[n(0)] u64),
}

/// Why a connection is given up. The next one begins with what both have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum ChannelError {
    /// It speaks of bytes that it was never sent, or that were confirmed.
    #[error("the peer's stream offset {found} is outside the range {first} to {end}")]
    Position { found: u64, first: u64, end: u64 },
    /// Bytes are missing.
    #[error("gap in the stream: expected offset {expected}, received {found}")]
    Gap { found: u64, expected: u64 },
    /// It says what only an agent may say, and only first.
    #[error("unexpected message type")]
    Misplaced,
    /// A frame is too long.
    #[error("frame too large: {0} bytes")]
    TooLong(usize),
}

/// One end of a channel.
#[derive(Debug, Default)]
pub(super) struct Channel {
    /// What the other side has not confirmed, the oldest first. Several channels share a frame.
    kept: VecDeque<Arc<[u8]>>,
    /// The position of its first byte.
    first: u64,
    /// The position behind its last byte.
    end: u64,
    /// What is sent next on this connection; none: the other side has not said what it has.
    next: Option<u64>,
    /// Bytes that have come.
    received: u64,
    /// Those that the other side knows of.
    confirmed: u64,
    /// What has come of the next frame.
    input: Vec<u8>,
}

/// A frame as it goes over channels: its length, then its bytes.
pub(super) fn packed(body: &[u8]) -> Arc<[u8]> {
    let len = body.len() as u32;
    len.to_le_bytes().into_iter().chain(body.iter().copied()).collect()
}

impl Channel {
    /// Sends a [`packed`] frame, now or when there is a connection.
    pub(super) fn push(&mut self, frame: Arc<[u8]>) {
        self.end += frame.len() as u64;
        self.kept.push_back(frame);
    }

    /// There is a new connection. Returns the first message on it.
    pub(super) fn begin(&mut self) -> Message {
        self.next = None;
        self.confirmed = self.received;
        Message::Resume(self.received)
    }

    /// What is to be said next; none: nothing now.
    pub(super) fn outgoing(&mut self) -> Option<Message> {
        if self.received - self.confirmed >= CONFIRM_BYTES {
            self.confirmed = self.received;
            return Some(Message::Received(self.received));
        }
        let at = self.next.filter(|next| *next < self.end)?;
        let mut begins = self.first;
        for frame in &self.kept {
            let ends = begins + frame.len() as u64;
            if at < ends {
                let from = (at - begins) as usize;
                let upto = frame.len().min(from + PIECE_BYTES_MAX);
                self.next = Some(begins + upto as u64);
                return Some(Message::Data { at, bytes: frame[from..upto].to_vec() });
            }
            begins = ends;
        }
        None
    }

    /// Takes a message of the other side in. Returns the frames that it completes.
    ///
    /// # Errors
    /// If the two do not fit together: the connection is of no use.
    pub(super) fn on_message(
        &mut self,
        message: Message,
        frame_bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, ChannelError> {
        match message {
            Message::Resume(received) => {
                self.forget(received)?;
                self.next = Some(received);
            }
            Message::Received(received) => self.forget(received)?,
            Message::Data { at, bytes } => {
                if at > self.received {
                    return Err(ChannelError::Gap { found: at, expected: self.received });
                }
                // What came over the connection before may come again.
                let known = (self.received - at) as usize;
                if let Some(new) = bytes.get(known..) {
                    self.received += new.len() as u64;
                    self.input.extend_from_slice(new);
                }
            }
            Message::Neighbour(_) | Message::Unreached(_) => return Err(ChannelError::Misplaced),
        }
        self.frames(frame_bytes_max)
    }

    /// The other side has so much.
    fn forget(&mut self, received: u64) -> Result<(), ChannelError> {
        let (first, end) = (self.first, self.end);
        if !(first..=end).contains(&received) {
            return Err(ChannelError::Position { found: received, first, end });
        }
        while let Some(frame) = self.kept.front() {
            let ends = self.first + frame.len() as u64;
            if ends > received {
                break;
            }
            self.first = ends;
            self.kept.pop_front();
        }
        Ok(())
    }

    fn frames(&mut self, bytes_max: usize) -> Result<Vec<Vec<u8>>, ChannelError> {
        let (mut frames, mut at) = (Vec::new(), 0);
        while let Some(head) = self.input.get(at..at + 4) {
            let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
            if len > bytes_max {
                return Err(ChannelError::TooLong(len));
            }
            let Some(body) = self.input.get(at + 4..at + 4 + len) else { break };
            frames.push(body.to_vec());
            at += 4 + len;
        }
        self.input.drain(..at);
        if self.input.is_empty() {
            // A shim has dozens of them, each of which once had a long frame.
            self.input = Vec::new();
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1 << 20;

    /// Hands over what one side has to say, up to so many messages.
    fn carry(from: &mut Channel, to: &mut Channel, count: usize) -> Vec<Vec<u8>> {
        let said: Vec<Message> = std::iter::from_fn(|| from.outgoing()).take(count).collect();
        said.into_iter().flat_map(|message| to.on_message(message, MAX).unwrap()).collect()
    }

    fn connect(a: &mut Channel, b: &mut Channel) {
        let (of_a, of_b) = (a.begin(), b.begin());
        assert!(a.on_message(of_b, MAX).unwrap().is_empty());
        assert!(b.on_message(of_a, MAX).unwrap().is_empty());
    }

    #[test]
    fn a_frame_goes_on_where_the_connection_broke() {
        let (mut a, mut b) = (Channel::default(), Channel::default());
        let long: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
        a.push(packed(b"first"));
        a.push(packed(&long));
        assert_eq!(a.outgoing(), None, "nobody is there");
        connect(&mut a, &mut b);
        assert_eq!(carry(&mut a, &mut b, 3), [b"first".to_vec()]);
        // One more is on its way when the connection ends.
        let lost = a.outgoing().unwrap();
        connect(&mut a, &mut b);
        assert!(a.first > 0, "what has arrived whole is kept no longer");
        assert_eq!(carry(&mut a, &mut b, usize::MAX), [long]);
        assert!(b.on_message(lost, MAX).unwrap().is_empty(), "it came again, and changes nothing");
    }

    #[test]
    fn what_is_confirmed_is_kept_no_longer() {
        let (mut a, mut b) = (Channel::default(), Channel::default());
        connect(&mut a, &mut b);
        a.push(packed(b"small"));
        carry(&mut a, &mut b, usize::MAX);
        assert_eq!(b.outgoing(), None, "a small frame is not worth a word");
        a.push(packed(&[7; 100_000]));
        carry(&mut a, &mut b, usize::MAX);
        assert!(carry(&mut b, &mut a, usize::MAX).is_empty());
        assert!(a.kept.is_empty());
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let mut channel = Channel::default();
        channel.push(packed(b"x"));
        let refused =
            |channel: &mut Channel, message| channel.on_message(message, MAX).unwrap_err();
        let ahead = refused(&mut channel, Message::Resume(6));
        assert_eq!(ahead, ChannelError::Position { found: 6, first: 0, end: 5 });
        let gap = refused(&mut channel, Message::Data { at: 1, bytes: vec![0] });
        assert_eq!(gap, ChannelError::Gap { found: 1, expected: 0 });
        assert_eq!(refused(&mut channel, Message::Neighbour(1)), ChannelError::Misplaced);
        let long = Message::Data { at: 0, bytes: u32::MAX.to_le_bytes().to_vec() };
        assert_eq!(refused(&mut channel, long), ChannelError::TooLong(u32::MAX as usize));
    }
}
