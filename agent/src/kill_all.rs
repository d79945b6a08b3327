//! Kills everything that an agent without a process has left running: for machines that leave a
//! cluster, and for clusters of one machine that are stopped as a whole.
//!
//! Shims die first: what they have not recorded then counts as lost with the machine, so that no
//! job is billed for it.

use crate::driver::Orphans;
use crate::file_server;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use thiserror::Error;
use yard_agent_base::cgroup::Support;
use yard_agent_base::paths::{Paths, from_tag, tag};
use yard_agent_base::shim_dir::{DETAIL, LOCK, RECORD, SOCKET};
use yard_agent_base::wire::short_path;
use yard_agent_base::{process, secret_files};
use yard_agent_shim::launch::{self, Orders};
use yard_agent_shim::shim::record::History;
use yard_agent_volumes::mounts;
use yard_core::agent::AssignmentId;

/// How long the kernel may take to end what was killed.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two looks at what is left.
const LOOK: Duration = Duration::from_millis(10);

/// Why something may still run.
#[derive(Debug, Error)]
pub enum KillAllError {
    /// The shims cannot be listed.
    #[error("cannot list the shims in {}", .0.display())]
    List(PathBuf, #[source] io::Error),
    /// The deadlines of the shims that ended cannot be removed.
    #[error("cannot remove {}", .0.display())]
    Lease(PathBuf, #[source] io::Error),
    /// The kernel does not end a process; it may hang in a file system.
    #[error(
        "{0} assignments in {path} are still running after being killed; a process may be \
         blocked on a file system",
        path = .1.display()
    )]
    Left(usize, PathBuf),
}

/// Kills every shim and rank of an agent's directory, and waits until they are gone. The agent
/// itself must not run. `cgroups` are those that it used. Returns how many assignments were ended.
///
/// # Errors
/// If the directory cannot be read, or processes do not end.
pub fn kill_all(directory: &Path, cgroups: &Support) -> Result<usize, KillAllError> {
    let left = assignments(directory)?.into_iter();
    let mut left: Vec<Left> = left.map(|(id, at)| Left::new(id, at)).collect();
    let mut ended = end_all(&mut left);
    let end = Instant::now() + PATIENCE;
    while !left.is_empty() {
        if Instant::now() > end {
            return Err(KillAllError::Left(left.len(), directory.to_path_buf()));
        }
        std::thread::sleep(LOOK);
        ended += end_all(&mut left);
    }
    let paths = Paths::new(directory);
    file_server::kill(&paths);
    end_strays(directory, cgroups, end)?;
    mounts::end_all(&paths);
    secret_files::sweep(paths.root(), |_| false);
    forget_maintenance(directory)?;
    Ok(ended)
}

/// Ends the file server of an agent's directory, which outlives the agent.
pub fn end_file_server(directory: &Path) {
    file_server::kill(&Paths::new(directory));
}

/// Kills what the directory does not know of: it may have been put back to an earlier time.
fn end_strays(directory: &Path, cgroups: &Support, end: Instant) -> Result<(), KillAllError> {
    loop {
        let strays = match cgroups.is_there() {
            true => cgroups.members(),
            // Elsewhere the mark says nothing: anybody may carry it.
            false => marked(directory),
        };
        if strays.is_empty() {
            return Ok(());
        }
        if Instant::now() > end {
            return Err(KillAllError::Left(strays.len(), directory.to_path_buf()));
        }
        process::kill_all(&strays);
        std::thread::sleep(LOOK);
    }
}

/// Ranks of this directory, and before them their shims.
fn marked(directory: &Path) -> Vec<i32> {
    let mut ranks = process::marked_below(&launch::mark_below(directory));
    let parents = ranks.iter().filter_map(|pid| Some(process::stat(*pid)?.parent));
    let mut all: Vec<i32> = parents.filter(|pid| process::runs_as(*pid, "shim")).collect();
    all.append(&mut ranks);
    all
}

/// How many assignments of an agent's directory have a shim that lives, whether or not the agent
/// runs.
///
/// # Errors
/// If the directory cannot be read.
pub fn count_alive(directory: &Path) -> Result<usize, KillAllError> {
    Ok(assignments(directory)?.iter().filter(|(_, at)| is_alive(at)).count())
}

/// The assignments of an agent's directory.
fn assignments(directory: &Path) -> Result<Vec<(AssignmentId, PathBuf)>, KillAllError> {
    let shims = Paths::new(directory).shims();
    let entries = match std::fs::read_dir(&shims) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(KillAllError::List(shims, error)),
    };
    let found = entries
        .filter_map(Result::ok)
        .filter_map(|entry| Some((from_tag(entry.file_name().to_str()?)?, entry.path())));
    Ok(found.collect())
}

/// Nobody lives on the time that was granted when the agent left, so that the next agent can give
/// it back.
fn forget_maintenance(directory: &Path) -> Result<(), KillAllError> {
    let lease = Paths::new(directory).lease();
    match std::fs::remove_file(&lease) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(KillAllError::Lease(lease, error)),
    }
}

/// Whether a shim holds the lock of its directory.
fn is_alive(at: &Path) -> bool {
    File::open(at.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_err())
}

/// An assignment of which something may be left.
struct Left {
    id: AssignmentId,
    at: PathBuf,
    had_shim: bool,
    /// What there is without its shim; none: that was not looked at yet.
    orphans: Option<Orphans>,
}

/// Kills what there is of these, and forgets those that are gone. Returns of how many of them there
/// was something to kill.
fn end_all(left: &mut Vec<Left>) -> usize {
    let gone = left.extract_if(.., Left::end);
    gone.filter(|one| one.had_shim || one.orphans.as_ref().is_some_and(Orphans::has_killed)).count()
}

impl Left {
    fn new(id: AssignmentId, at: PathBuf) -> Left {
        Left { id, at, had_shim: false, orphans: None }
    }

    /// Kills what there is of it. Returns whether nothing was left.
    fn end(&mut self) -> bool {
        if is_alive(&self.at) {
            self.had_shim = true;
            if let Some(shim) = shim_of(&self.at) {
                process::kill_all(&[shim]);
            }
            return false;
        }
        if self.orphans.is_none() {
            self.orphans = orphans(self.id, &self.at);
        }
        // A shim that could not read its orders started nothing.
        self.orphans.as_mut().is_none_or(Orphans::kill)
    }
}

/// What a dead shim has left.
fn orphans(id: AssignmentId, at: &Path) -> Option<Orphans> {
    let orders = Orders::from_bytes(&std::fs::read(at.join(DETAIL)).ok()?).ok()?;
    let history = History::read(&at.join(RECORD)).unwrap_or_default();
    let this_boot = history.boot == Some(orders.settings.boot);
    let mains = if this_boot { history.processes } else { Vec::new() };
    let group = orders.settings.cgroups().find(&tag(id));
    Some(Orphans::new(group, launch::mark(&orders.settings, &tag(id)), mains))
}

/// Who listens on the socket of a shim.
fn shim_of(at: &Path) -> Option<i32> {
    let directory = File::open(at).ok()?;
    let stream = UnixStream::connect(short_path(&directory, SOCKET)).ok()?;
    Some(getsockopt(&stream, PeerCredentials).ok()?.pid())
}
