//! Flow control for the input that a user's client sends with `yard exec` and `yard forward`. The
//! input goes to a *sink*: the executed program, or the forwarded port. The sink may stop reading,
//! so the client may send only as many bytes as the agent has granted.
//!
//! **Invariants.** No more bytes are buffered than were granted: a client that sends more is
//! disconnected. The agent keeps reading the gRPC stream even while the sink is blocked, so that it
//! always detects a client's disconnect.

use super::{DataError, Disconnected, ReplySender, ServeError};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use tokio::io::AsyncWriteExt;
use tokio::io::unix::AsyncFd;
use tokio::net::tcp::OwnedWriteHalf;
use tonic::Streaming;
use yard_common::limits::EXEC_WINDOW_BYTES;
use yard_proto::internal::CoordinatorDataMessage;
use yard_proto::internal::agent_data_message::Payload as Reply;

/// Consumed bytes are granted again in batches of at least this size. Otherwise, the grant messages
/// could cause as much traffic as the data.
const GRANT_BYTES_MIN: usize = EXEC_WINDOW_BYTES / 4;

/// The destination of the input. Dropping it closes the input.
#[derive(Debug)]
pub(super) enum Sink {
    Program(AsyncFd<File>),
    Port(OwnedWriteHalf),
}

/// A message from the client.
#[derive(Debug)]
pub(super) enum ClientInput {
    Bytes(bytes::Bytes),
    /// The end of the input.
    End,
    /// A message without input data, which needs no further handling.
    Ignored,
}

/// The flow control window between the client and the sink.
#[derive(Debug)]
struct Window {
    buffered: VecDeque<u8>,
    /// Bytes that the client may still send.
    credit_bytes: usize,
    /// Bytes that have left the buffer, and are not yet granted again.
    consumed_bytes: usize,
}

impl Window {
    fn new() -> Window {
        // The whole window starts as consumed, so that the first grant opens it.
        Window { buffered: VecDeque::new(), credit_bytes: 0, consumed_bytes: EXEC_WINDOW_BYTES }
    }

    /// Buffers received bytes, or discards them if the sink is closed.
    fn receive(&mut self, bytes: &[u8], is_sink_open: bool) -> Result<(), DataError> {
        let Some(credit) = self.credit_bytes.checked_sub(bytes.len()) else {
            return Err(DataError::limit_exceeded(format!(
                "received {} bytes, but the flow control window allows only {}",
                bytes.len(),
                self.credit_bytes
            )));
        };
        self.credit_bytes = credit;
        if is_sink_open {
            self.buffered.extend(bytes);
        } else {
            self.consumed_bytes += bytes.len();
        }
        Ok(())
    }

    /// Removes bytes that were written to the sink.
    fn consume(&mut self, written_bytes: usize) {
        self.buffered.drain(..written_bytes);
        self.consumed_bytes += written_bytes;
    }

    /// Discards the buffer after the sink has closed.
    fn discard_buffered(&mut self) {
        self.consumed_bytes += self.buffered.len();
        self.buffered = VecDeque::new();
    }

    /// Turns the consumed bytes into credit. Returns the number of bytes granted.
    fn grant_consumed(&mut self) -> u64 {
        let granted_bytes = std::mem::take(&mut self.consumed_bytes);
        self.credit_bytes += granted_bytes;
        granted_bytes as u64
    }
}

/// Writes the client's input to a sink until the client disconnects or exceeds its window, and
/// returns which of the two happened. `grant_reply` builds the reply that grants a number of bytes.
/// `extract_input` finds the client's input in a message that the coordinator has relayed.
pub(super) async fn forward_input(
    sink: Sink,
    inputs: &mut Streaming<CoordinatorDataMessage>,
    replies: &ReplySender,
    grant_reply: fn(u64) -> Reply,
    mut extract_input: impl FnMut(CoordinatorDataMessage) -> ClientInput,
) -> ServeError {
    let mut sink = Some(sink);
    let mut window = Window::new();
    let mut has_input_ended = false;
    loop {
        if has_input_ended && window.buffered.is_empty() {
            sink = None;
        }
        tokio::select! {
            message = inputs.message() => match message {
                Ok(Some(client_message)) => match extract_input(client_message) {
                    ClientInput::Bytes(bytes) => {
                        let is_sink_open = sink.is_some() && !has_input_ended;
                        if let Err(error) = window.receive(&bytes, is_sink_open) {
                            return error.into();
                        }
                    }
                    ClientInput::End => has_input_ended = true,
                    ClientInput::Ignored => {}
                },
                Ok(None) | Err(_) => return ServeError::Disconnected,
            },
            write_result = write_to_sink(&mut sink, front_slice(&window.buffered)),
                if !window.buffered.is_empty() =>
            {
                match write_result {
                    Ok(written_bytes) => window.consume(written_bytes),
                    // The receiving process has closed its input, but may still produce output.
                    Err(_) => {
                        sink = None;
                        window.discard_buffered();
                    }
                }
            }
            permit = replies.reserve(), if window.consumed_bytes >= GRANT_BYTES_MIN => {
                match permit {
                    Ok(permit) => permit.send(grant_reply(window.grant_consumed())),
                    Err(Disconnected) => return ServeError::Disconnected,
                }
            }
        }
    }
}

/// The oldest bytes of a buffer that are contiguous in memory.
fn front_slice(buffer: &VecDeque<u8>) -> &[u8] {
    let (front, _back) = buffer.as_slices();
    front
}

/// Writes at least one byte, and as many as fit. Cancel-safe.
async fn write_to_sink(sink: &mut Option<Sink>, bytes: &[u8]) -> io::Result<usize> {
    let written_bytes = match sink {
        None => return Err(io::ErrorKind::BrokenPipe.into()),
        Some(Sink::Port(port)) => port.write(bytes).await?,
        Some(Sink::Program(file)) => loop {
            let mut ready = file.writable().await?;
            match ready.try_io(|file| file.get_ref().write(bytes)) {
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(write_result) => break write_result?,
                Err(_would_block) => {}
            }
        },
    };
    if written_bytes == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(written_bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values of the `is_sink_open` argument of `receive`.
    const SINK_OPEN: bool = true;
    const SINK_CLOSED: bool = false;

    #[test]
    fn a_client_sends_no_more_than_was_granted() {
        let mut window = Window::new();
        assert!(window.receive(b"x", SINK_OPEN).is_err(), "nothing was granted");
        let window_bytes = EXEC_WINDOW_BYTES as u64;
        assert_eq!(window.grant_consumed(), window_bytes);
        let full_window = vec![7; EXEC_WINDOW_BYTES];
        window.receive(&full_window[1..], SINK_OPEN).unwrap();
        let error = window.receive(b"xy", SINK_OPEN).unwrap_err();
        assert_eq!(error.message, "received 2 bytes, but the flow control window allows only 1");
        window.receive(b"x", SINK_OPEN).unwrap();
        assert!(window.receive(b"y", SINK_OPEN).is_err());
        assert_eq!((window.buffered.len(), window.grant_consumed()), (EXEC_WINDOW_BYTES, 0));
        // Consumed bytes are granted again.
        window.consume(10);
        assert_eq!(window.grant_consumed(), 10);
        window.receive(b"0123456789", SINK_OPEN).unwrap();
        assert_eq!((window.buffered.len(), window.credit_bytes), (EXEC_WINDOW_BYTES, 0));
        // Nothing is buffered for a closed sink.
        window.discard_buffered();
        assert_eq!(window.grant_consumed(), window_bytes);
        window.receive(&full_window, SINK_CLOSED).unwrap();
        assert_eq!((window.buffered.len(), window.grant_consumed()), (0, window_bytes));
    }
}
