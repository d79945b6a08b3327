//! The client of a shim's *exec socket*: the Unix socket through which the agent sends requests,
//! such as the start of an exec session, to the shim of an assignment.

use crate::shim::message::{ExecReply, ExecRequest};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use thiserror::Error;
use yard_agent_base::shim_dir::EXEC_SOCKET;
use yard_agent_base::wire::{encode_frame, read_frame_async, short_socket_path};
use yard_common::limits::SHIM_MESSAGE_BYTES_MAX;

/// Why a request to a shim failed.
#[derive(Debug, Error)]
pub enum ExecError {
    /// No shim listens on the socket.
    #[error("the job's ranks are not running on this node")]
    NoShim,
    /// The connection failed.
    #[error("cannot connect to the job's shim")]
    Io(#[from] io::Error),
    /// The reply is too large or cannot be decoded.
    #[error("the job's shim sent an invalid reply")]
    InvalidReply,
}

/// Reads the replies on a connection to the exec socket of a shim.
#[derive(Debug)]
pub struct ExecReplyReader {
    stream: tokio::net::UnixStream,
}

/// Sends a request and its file descriptors to the shim whose directory is `shim_dir`. Returns the
/// connection without waiting for the reply.
pub fn send_request(
    shim_dir: &Path,
    request: &ExecRequest,
    descriptors: &[OwnedFd],
) -> Result<UnixStream, ExecError> {
    let classify_error = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ExecError::NoShim,
        _ => ExecError::Io(error),
    };
    let directory = File::open(shim_dir).map_err(classify_error)?;
    let mut stream =
        UnixStream::connect(short_socket_path(&directory, EXEC_SOCKET)).map_err(classify_error)?;
    let raw_fds: Vec<_> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let control_messages = [ControlMessage::ScmRights(&raw_fds)];
    let control_messages = if raw_fds.is_empty() { &[][..] } else { &control_messages[..] };
    // Descriptors can be sent only with at least one byte of data, so a dummy byte precedes the
    // request.
    let dummy_byte = [IoSlice::new(&[0])];
    sendmsg::<()>(stream.as_raw_fd(), &dummy_byte, control_messages, MsgFlags::MSG_NOSIGNAL, None)
        .map_err(io::Error::from)?;
    stream.write_all(&encode_frame(request))?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

impl ExecReplyReader {
    /// Wraps a connection that [`send_request`] returned.
    pub fn new(stream: UnixStream) -> Result<ExecReplyReader, ExecError> {
        Ok(ExecReplyReader { stream: tokio::net::UnixStream::from_std(stream)? })
    }

    /// Receives the shim's next reply.
    pub async fn receive(&mut self) -> Result<ExecReply, ExecError> {
        let body = match read_frame_async(&mut self.stream, SHIM_MESSAGE_BYTES_MAX).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(ExecError::InvalidReply);
            }
            result => result?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?,
        };
        minicbor::decode(&body).map_err(|_| ExecError::InvalidReply)
    }
}
