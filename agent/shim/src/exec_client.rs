//! Client of a shim's exec socket: how the agent reaches the shim of an assignment, and what it
//! answers.

use crate::shim::message::{ExecReply, ExecRequest};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use thiserror::Error;
use tokio::io::AsyncReadExt;
use yard_agent_base::shim_dir::EXEC_SOCKET;
use yard_agent_base::wire::{frame, short_path};
use yard_common::limits::SHIM_MESSAGE_BYTES_MAX;

/// Why a shim cannot be asked.
#[derive(Debug, Error)]
pub enum ExecError {
    /// No shim listens.
    #[error("the job's ranks are not running on this node, or were started by an earlier release")]
    Nobody,
    /// The connection failed.
    #[error("cannot connect to the job's shim")]
    Io(#[from] io::Error),
    /// What came is no answer.
    #[error("the job's shim sent an invalid reply")]
    Strange,
}

/// A connection to the exec socket of a shim.
#[derive(Debug)]
pub struct ExecClient(tokio::net::UnixStream);

/// Asks the shim that lives in this directory. Waits for the connection, not for the answer.
pub fn ask(home: &Path, request: &ExecRequest, files: &[OwnedFd]) -> Result<UnixStream, ExecError> {
    let nobody = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ExecError::Nobody,
        _ => ExecError::Io(error),
    };
    let directory = File::open(home).map_err(nobody)?;
    let mut stream = UnixStream::connect(short_path(&directory, EXEC_SOCKET)).map_err(nobody)?;
    let raw: Vec<_> = files.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&raw)];
    let rights = if raw.is_empty() { &[][..] } else { &rights[..] };
    let parts = [IoSlice::new(&[0])];
    sendmsg::<()>(stream.as_raw_fd(), &parts, rights, MsgFlags::MSG_NOSIGNAL, None)
        .map_err(io::Error::from)?;
    stream.write_all(&frame(request))?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

impl ExecClient {
    /// Goes on with a connection.
    pub fn new(stream: UnixStream) -> Result<ExecClient, ExecError> {
        Ok(ExecClient(tokio::net::UnixStream::from_std(stream)?))
    }

    /// What the shim says next.
    pub async fn receive(&mut self) -> Result<ExecReply, ExecError> {
        let len = self.0.read_u32_le().await? as usize;
        if len > SHIM_MESSAGE_BYTES_MAX {
            return Err(ExecError::Strange);
        }
        let mut body = vec![0; len];
        self.0.read_exact(&mut body).await?;
        minicbor::decode(&body).map_err(|_| ExecError::Strange)
    }
}
