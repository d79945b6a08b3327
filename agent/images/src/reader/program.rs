//! The process of a reader: `yard image-reader GROUP`, with the agent on its standard input.

use super::registry::Registry;
use super::{MESSAGE_BYTES_MAX, PIECE_BYTES, Reply, Request, Setup, files};
use crate::Failure;
use nix::sys::resource::{Resource, setrlimit};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::{cgroup, wire};
use yard_agent_sys as sys;
use yard_agent_sys::Identity;

/// Memory of one that speaks to a registry. The library reads documents whole, however long.
const MEMORY_BYTES_MAX: u64 = 512 << 20;

/// Where an answer goes.
pub(super) struct Out(UnixStream);

impl Out {
    fn send(&mut self, reply: &Reply) -> Result<(), Failure> {
        // Nobody hears this one.
        self.0
            .write_all(&wire::frame(reply))
            .map_err(|_| Failure::of_node("lost the connection to the agent"))
    }

    /// Another way to the same place.
    pub(super) fn again(&self) -> io::Result<Out> {
        self.0.try_clone().map(Out)
    }

    /// Tells the bytes of the whole.
    pub(super) fn size(&mut self, bytes: u64) -> Result<(), Failure> {
        self.send(&Reply::Size(bytes))
    }

    /// Gives the next bytes.
    pub(super) fn data(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        bytes.chunks(PIECE_BYTES).try_for_each(|one| self.send(&Reply::Data(one.to_vec().into())))
    }

    /// Says that it still works.
    pub(super) fn alive(&mut self) -> Result<(), Failure> {
        self.send(&Reply::Data(Vec::new().into()))
    }
}

/// Answers until the agent has no more to ask. The arguments are control groups to run in.
#[must_use]
pub fn main(groups: impl Iterator<Item = String>) -> ExitCode {
    match serve(groups) {
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            eprintln!("image-reader: {error}");
            ExitCode::FAILURE
        }
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

fn serve(mut groups: impl Iterator<Item = String>) -> io::Result<()> {
    let mut out = Out(sys::take_stdin()?.into());
    let Setup { identity, registry, volume } = wire::read(&mut out.0, MESSAGE_BYTES_MAX)?;
    groups.try_for_each(|at| cgroup::enter(Path::new(&at))).map_err(io::Error::other)?;
    // The agent is the last to be killed for memory; this is not.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    if registry.is_some() {
        setrlimit(Resource::RLIMIT_DATA, MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)?;
    }
    let volume = volume.map(files::Volume::open).transpose()?;
    if let Some((uid, gid, groups)) = identity {
        sys::become_user(&Identity { uid, gid, groups })?;
    }
    // Others of its account must not read the login.
    nix::sys::prctl::set_dumpable(false)?;
    let mut registry = registry.map(Registry::new);
    loop {
        let request: Request = wire::read(&mut out.0, MESSAGE_BYTES_MAX)?;
        let answered = match &mut registry {
            Some(Ok(registry)) => registry.answer(&request, &mut out),
            Some(Err(failure)) => Err(failure.clone()),
            None => match &volume {
                Some(volume) => volume.answer(request, &mut out),
                None => files::answer(&request, &mut out),
            },
        };
        if out.send(&answered.map_or_else(Reply::Failed, |()| Reply::End)).is_err() {
            return Ok(());
        }
    }
}
