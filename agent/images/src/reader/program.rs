//! The reader process, `yard image-reader CGROUP...`. It accesses registries and image files for
//! the agent, and its standard input is a socket to the agent.

use super::registry::Registry;
use super::{
    MESSAGE_BYTES_MAX, PIECE_BYTES_MAX, ReaderRequest, ReaderSetup, ResponseMessage, files,
};
use crate::ImageFailure;
use nix::sys::resource::{Resource, setrlimit};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use yard_agent_base::{cgroup, wire};
use yard_agent_sys as sys;
use yard_agent_sys::UnixIdentity;

/// The memory limit of a reader that accesses a registry. It is needed because `oci-client` reads
/// whole documents, of any size.
const MEMORY_BYTES_MAX: u64 = 512 << 20;

/// The socket to the agent, on which responses are sent.
pub(super) struct ResponseWriter {
    socket: UnixStream,
}

impl ResponseWriter {
    /// Sends one message. If that fails, the socket is broken, so the agent never receives the
    /// returned failure. It only aborts the current request.
    fn send(&mut self, message: &ResponseMessage) -> Result<(), ImageFailure> {
        self.socket
            .write_all(&wire::encode_frame(message))
            .map_err(|_| ImageFailure::node_error("lost the connection to the agent"))
    }

    /// Duplicates the socket.
    pub(super) fn try_clone(&self) -> io::Result<ResponseWriter> {
        Ok(ResponseWriter { socket: self.socket.try_clone()? })
    }

    /// Sends the total size of the response.
    pub(super) fn send_size(&mut self, total_bytes: u64) -> Result<(), ImageFailure> {
        self.send(&ResponseMessage::Size(total_bytes))
    }

    /// Sends the next bytes of the response.
    pub(super) fn send_data(&mut self, bytes: &[u8]) -> Result<(), ImageFailure> {
        bytes
            .chunks(PIECE_BYTES_MAX)
            .try_for_each(|piece| self.send(&ResponseMessage::Data(piece.to_vec().into())))
    }

    /// Sends a keepalive.
    pub(super) fn send_keepalive(&mut self) -> Result<(), ImageFailure> {
        self.send(&ResponseMessage::Data(Vec::new().into()))
    }
}

/// Serves requests until the agent closes the socket.
#[must_use]
pub fn main(cgroup_paths: &[PathBuf]) -> ExitCode {
    match serve(cgroup_paths) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            eprintln!("image-reader: {error}");
            ExitCode::FAILURE
        }
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

fn serve(cgroup_paths: &[PathBuf]) -> io::Result<()> {
    let mut writer = ResponseWriter { socket: sys::take_stdin()?.into() };
    let ReaderSetup { run_as, registry: registry_access, volume } =
        wire::read_message(&mut writer.socket, MESSAGE_BYTES_MAX)?;
    cgroup_paths
        .iter()
        .try_for_each(|cgroup_path| cgroup::enter(cgroup_path))
        .map_err(io::Error::other)?;
    // Do not inherit the agent's protection from the OOM killer.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    if registry_access.is_some() {
        setrlimit(Resource::RLIMIT_DATA, MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)?;
    }
    let volume = volume.map(files::OpenVolume::open).transpose()?;
    if let Some((uid, gid, groups)) = run_as {
        sys::become_user(&UnixIdentity { uid, gid, groups })?;
    }
    // Prevent other processes of the same Unix user from reading the registry credentials in this
    // process's memory.
    nix::sys::prctl::set_dumpable(false)?;
    let mut registry = registry_access.map(Registry::new);
    loop {
        let request: ReaderRequest = wire::read_message(&mut writer.socket, MESSAGE_BYTES_MAX)?;
        let result = match &mut registry {
            Some(Ok(registry)) => registry.handle_request(&request, &mut writer),
            Some(Err(failure)) => Err(failure.clone()),
            None => match &volume {
                Some(volume) => volume.handle_request(request, &mut writer),
                None => files::handle_request(&request, &mut writer),
            },
        };
        if writer
            .send(&result.map_or_else(ResponseMessage::Failed, |()| ResponseMessage::End))
            .is_err()
        {
            return Ok(());
        }
    }
}
