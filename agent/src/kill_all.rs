//! Kills all processes that a stopped agent has left running. Used when a node leaves its cluster,
//! when an agent is reset, and when a single-machine cluster is stopped.
//!
//! Shims are killed first, so that the exits of their ranks are not recorded. Those attempts then
//! count as lost with the node, rather than as failures of their jobs.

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
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::paths::{Paths, from_tag, tag};
use yard_agent_base::shim_dir::{DETAIL, LOCK, RECORD, SOCKET};
use yard_agent_base::wire::short_path;
use yard_agent_base::{process, secret_files};
use yard_agent_shim::launch::{self, Orders};
use yard_agent_shim::shim::record::History;
use yard_agent_volumes::mounts;
use yard_core::agent::AssignmentId;

/// How long killed processes may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why some processes may still be running.
#[derive(Debug, Error)]
pub enum KillAllError {
    /// The shims cannot be listed.
    #[error("cannot list the shims in {}", .0.display())]
    List(PathBuf, #[source] io::Error),
    /// The lease file cannot be removed.
    #[error("cannot remove {}", .0.display())]
    Lease(PathBuf, #[source] io::Error),
    /// Killed processes have not exited; they may be blocked on a file system.
    #[error(
        "{0} assignments in {path} are still running after being killed; a process may be \
         blocked on a file system",
        path = .1.display()
    )]
    StillRunning(usize, PathBuf),
}

/// Kills every shim and rank of an agent's directory, and waits until they have exited. The agent
/// must not be running. `cgroups` are the hierarchies that it used. Returns the number of
/// assignments that had processes to kill.
///
/// # Errors
/// If the directory cannot be read, or processes do not exit.
pub fn kill_all(directory: &Path, cgroups: &CgroupSupport) -> Result<usize, KillAllError> {
    let remaining = assignments(directory)?.into_iter();
    let mut remaining: Vec<KillTarget> =
        remaining.map(|(id, shim_path)| KillTarget::new(id, shim_path)).collect();
    let mut killed = kill_round(&mut remaining);
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while !remaining.is_empty() {
        if Instant::now() > deadline {
            return Err(KillAllError::StillRunning(remaining.len(), directory.to_path_buf()));
        }
        std::thread::sleep(POLL_INTERVAL);
        killed += kill_round(&mut remaining);
    }
    let paths = Paths::new(directory);
    file_server::kill(&paths);
    kill_untracked(directory, cgroups, deadline)?;
    mounts::unmount_all(&paths);
    secret_files::sweep(paths.root(), |_| false);
    remove_lease_file(directory)?;
    Ok(killed)
}

/// Kills the file server of an agent's directory, which outlives the agent.
pub fn kill_file_server(directory: &Path) {
    file_server::kill(&Paths::new(directory));
}

/// Kills processes that the directory has no record of, as after a restore from a backup.
fn kill_untracked(
    directory: &Path,
    cgroups: &CgroupSupport,
    deadline: Instant,
) -> Result<(), KillAllError> {
    loop {
        let untracked = if cgroups.is_available() {
            cgroups.members()
        } else {
            // Any process can forge the mark, so it is used only without cgroups.
            marked_processes(directory)
        };
        if untracked.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(KillAllError::StillRunning(untracked.len(), directory.to_path_buf()));
        }
        process::kill_all(&untracked);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The pids of the ranks that carry this directory's mark, preceded by those of their shims.
fn marked_processes(directory: &Path) -> Vec<i32> {
    let mut ranks = process::marked_with_prefix(&launch::assignment_marker_prefix(directory));
    let parents = ranks.iter().filter_map(|pid| Some(process::stat(*pid)?.parent));
    let mut pids: Vec<i32> = parents.filter(|pid| process::has_subcommand(*pid, "shim")).collect();
    pids.append(&mut ranks);
    pids
}

/// The number of assignments in an agent's directory that have a live shim, whether or not the
/// agent is running.
///
/// # Errors
/// If the directory cannot be read.
pub fn count_alive(directory: &Path) -> Result<usize, KillAllError> {
    Ok(assignments(directory)?.iter().filter(|(_, shim_path)| is_alive(shim_path)).count())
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

/// Removes the lease file. No rank depends on the maintenance window any more, so the next agent
/// can end it.
fn remove_lease_file(directory: &Path) -> Result<(), KillAllError> {
    let lease = Paths::new(directory).lease();
    match std::fs::remove_file(&lease) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(KillAllError::Lease(lease, error)),
    }
}

/// Whether a shim holds the lock of its directory.
fn is_alive(shim_path: &Path) -> bool {
    File::open(shim_path.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_err())
}

/// An assignment that may still have processes.
struct KillTarget {
    id: AssignmentId,
    shim_path: PathBuf,
    had_shim: bool,
    /// Its processes after the shim's death; `None` until they are first scanned for.
    orphans: Option<Orphans>,
}

/// Kills the processes of these assignments, and removes those that have none left from the list.
/// Returns how many of the removed ones had a process to kill.
fn kill_round(remaining: &mut Vec<KillTarget>) -> usize {
    let finished = remaining.extract_if(.., KillTarget::kill);
    finished
        .filter(|target| {
            target.had_shim || target.orphans.as_ref().is_some_and(Orphans::has_killed)
        })
        .count()
}

impl KillTarget {
    fn new(id: AssignmentId, shim_path: PathBuf) -> KillTarget {
        KillTarget { id, shim_path, had_shim: false, orphans: None }
    }

    /// Kills the shim, or else its orphans. Returns true once no process remains.
    fn kill(&mut self) -> bool {
        if is_alive(&self.shim_path) {
            self.had_shim = true;
            if let Some(shim) = shim_pid(&self.shim_path) {
                process::kill_all(&[shim]);
            }
            return false;
        }
        if self.orphans.is_none() {
            self.orphans = orphans(self.id, &self.shim_path);
        }
        // A shim that could not read its orders started nothing.
        self.orphans.as_mut().is_none_or(Orphans::kill)
    }
}

/// The orphans of a dead shim; `None` if its orders cannot be read.
fn orphans(id: AssignmentId, shim_path: &Path) -> Option<Orphans> {
    let orders = Orders::from_bytes(&std::fs::read(shim_path.join(DETAIL)).ok()?).ok()?;
    let history = History::read(&shim_path.join(RECORD)).unwrap_or_default();
    let is_same_boot = history.boot == Some(orders.settings.boot);
    let main_processes = if is_same_boot { history.processes } else { Vec::new() };
    let group = orders.settings.cgroups().find(&tag(id));
    Some(Orphans::new(group, launch::assignment_marker(&orders.settings, &tag(id)), main_processes))
}

/// The pid of the process that listens on a shim's socket.
fn shim_pid(shim_path: &Path) -> Option<i32> {
    let directory = File::open(shim_path).ok()?;
    let stream = UnixStream::connect(short_path(&directory, SOCKET)).ok()?;
    Some(getsockopt(&stream, PeerCredentials).ok()?.pid())
}
