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
use yard_agent_base::paths::{Paths, assignment_tag, parse_assignment_tag};
use yard_agent_base::shim_dir::{AGENT_SOCKET, LOCK_FILE, RECORD_FILE, SHIM_INPUT_FILE};
use yard_agent_base::wire::short_socket_path;
use yard_agent_base::{process, secret_files};
use yard_agent_shim::launch::{self, ShimInput};
use yard_agent_shim::shim::record::RecordedState;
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
    ListShims(PathBuf, #[source] io::Error),
    /// The lease file cannot be removed.
    #[error("cannot remove {}", .0.display())]
    RemoveLeaseFile(PathBuf, #[source] io::Error),
    /// Killed processes have not exited; they may be blocked on a file system. The values are the
    /// number of remaining assignments (or of untracked processes), and the data directory.
    #[error(
        "{0} assignments in {path} are still running after being killed; a process may be \
         blocked on a file system",
        path = .1.display()
    )]
    StillRunning(usize, PathBuf),
}

/// Kills every shim and rank of an agent's data directory, and its file server, and waits until the
/// shims and ranks have exited. Then removes mounts, secrets and the lease file. The agent must not
/// be running. `cgroups` are the hierarchies that the agent used. Returns the assignments that
/// had processes to kill.
///
/// # Errors
/// If the directory cannot be read, or processes do not exit.
pub fn kill_all(
    data_dir: &Path,
    cgroups: &CgroupSupport,
) -> Result<Vec<AssignmentId>, KillAllError> {
    let mut remaining_assignments: Vec<RemainingAssignment> = list_assignments(data_dir)?
        .into_iter()
        .map(|(id, shim_dir)| RemainingAssignment::new(id, shim_dir))
        .collect();
    // Each round kills processes of all remaining assignments. An assignment moves to
    // `killed_assignments` only once its processes are gone, and only if it had any.
    let mut killed_assignments = kill_and_remove_finished(&mut remaining_assignments);
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while !remaining_assignments.is_empty() {
        if Instant::now() > deadline {
            return Err(KillAllError::StillRunning(
                remaining_assignments.len(),
                data_dir.to_path_buf(),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
        killed_assignments.extend(kill_and_remove_finished(&mut remaining_assignments));
    }
    let paths = Paths::new(data_dir);
    file_server::kill_server(&paths);
    kill_untracked(data_dir, cgroups, deadline)?;
    mounts::unmount_all(&paths);
    let keep_no_secrets = |_| false;
    secret_files::remove_all_except(paths.root(), keep_no_secrets);
    remove_lease_file(data_dir)?;
    Ok(killed_assignments)
}

/// Kills the file server of an agent's data directory, which outlives the agent.
pub fn kill_file_server(data_dir: &Path) {
    file_server::kill_server(&Paths::new(data_dir));
}

/// Kills processes that the data directory has no record of, as when that directory was replaced by
/// an older copy.
fn kill_untracked(
    data_dir: &Path,
    cgroups: &CgroupSupport,
    deadline: Instant,
) -> Result<(), KillAllError> {
    loop {
        let untracked_pids = if cgroups.is_available() {
            cgroups.pids()
        } else {
            // Identify ranks by their environment only if there are no cgroups, since any process
            // can forge its environment.
            marked_ranks_and_their_shims(data_dir)
        };
        if untracked_pids.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(KillAllError::StillRunning(untracked_pids.len(), data_dir.to_path_buf()));
        }
        process::kill_all(&untracked_pids);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The pids of the ranks whose environment has the *marker* of this data directory, a variable that
/// shims set for their ranks. The pids of their shims come first in the list.
fn marked_ranks_and_their_shims(data_dir: &Path) -> Vec<i32> {
    let mut rank_pids =
        process::find_pids_with_marker_prefix(&launch::assignment_marker_prefix(data_dir));
    let parent_pids = rank_pids.iter().filter_map(|pid| Some(process::stat(*pid)?.parent_pid));
    let mut pids: Vec<i32> =
        parent_pids.filter(|pid| process::has_subcommand(*pid, "shim")).collect();
    pids.append(&mut rank_pids);
    pids
}

/// The number of assignments in an agent's data directory that have a live shim, whether or not the
/// agent is running.
///
/// # Errors
/// If the directory cannot be read.
pub fn count_live_shims(data_dir: &Path) -> Result<usize, KillAllError> {
    Ok(list_assignments(data_dir)?.iter().filter(|(_, shim_dir)| is_shim_alive(shim_dir)).count())
}

/// Lists the assignments of an agent's data directory, each with the directory of its shim.
fn list_assignments(data_dir: &Path) -> Result<Vec<(AssignmentId, PathBuf)>, KillAllError> {
    let shims_dir = Paths::new(data_dir).shim_dirs_root();
    let entries = match std::fs::read_dir(&shims_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(KillAllError::ListShims(shims_dir, error)),
    };
    let shim_dirs = entries.filter_map(Result::ok).filter_map(|entry| {
        Some((parse_assignment_tag(entry.file_name().to_str()?)?, entry.path()))
    });
    Ok(shim_dirs.collect())
}

/// Removes the lease file. That file also records the node's maintenance window, which keeps the
/// node from being marked `Lost` while ranks run without an agent. All ranks are dead now, so the
/// next agent need not keep the window open.
fn remove_lease_file(data_dir: &Path) -> Result<(), KillAllError> {
    let lease_path = Paths::new(data_dir).lease_file();
    match std::fs::remove_file(&lease_path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(KillAllError::RemoveLeaseFile(lease_path, error)),
    }
}

/// Whether a shim holds the lock of its directory.
fn is_shim_alive(shim_dir: &Path) -> bool {
    File::open(shim_dir.join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock().is_err())
}

/// An assignment that may still have processes.
struct RemainingAssignment {
    id: AssignmentId,
    shim_dir: PathBuf,
    had_live_shim: bool,
    /// The processes that outlived the shim; `None` until the shim is dead.
    orphans: Option<Orphans>,
}

/// Sends one round of kills to the processes of these assignments, and removes from the list each
/// assignment that has no process left. Returns the removed assignments that ever had a process to
/// kill.
fn kill_and_remove_finished(
    remaining_assignments: &mut Vec<RemainingAssignment>,
) -> Vec<AssignmentId> {
    let had_processes = |assignment: &RemainingAssignment| {
        assignment.had_live_shim
            || assignment.orphans.as_ref().is_some_and(Orphans::has_found_processes)
    };
    remaining_assignments
        .extract_if(.., RemainingAssignment::kill_and_check_finished)
        .filter(had_processes)
        .map(|assignment| assignment.id)
        .collect()
}

impl RemainingAssignment {
    fn new(id: AssignmentId, shim_dir: PathBuf) -> RemainingAssignment {
        RemainingAssignment { id, shim_dir, had_live_shim: false, orphans: None }
    }

    /// Kills the shim or, once the shim is dead, its orphans. Returns true if no process remains.
    fn kill_and_check_finished(&mut self) -> bool {
        if is_shim_alive(&self.shim_dir) {
            self.had_live_shim = true;
            if let Some(pid) = shim_pid(&self.shim_dir) {
                process::kill_all(&[pid]);
            }
            return false;
        }
        if self.orphans.is_none() {
            self.orphans = load_orphans(self.id, &self.shim_dir);
        }
        // `None` means that the shim's input is unreadable, so the shim cannot have started
        // anything.
        self.orphans.as_mut().is_none_or(Orphans::kill_remaining)
    }
}

/// The orphans of a dead shim; `None` if the shim's input cannot be read.
fn load_orphans(id: AssignmentId, shim_dir: &Path) -> Option<Orphans> {
    let shim_input =
        ShimInput::from_bytes(&std::fs::read(shim_dir.join(SHIM_INPUT_FILE)).ok()?).ok()?;
    let recorded_state = RecordedState::read(&shim_dir.join(RECORD_FILE)).unwrap_or_default();
    let is_same_boot = recorded_state.boot_id == Some(shim_input.settings.boot_id);
    let main_processes = if is_same_boot { recorded_state.main_processes } else { Vec::new() };
    let cgroup = shim_input.settings.cgroups().cgroup_named(&assignment_tag(id));
    Some(Orphans::new(
        cgroup,
        launch::assignment_marker(&shim_input.settings, &assignment_tag(id)),
        main_processes,
    ))
}

/// The pid of a shim, found through `AGENT_SOCKET`, on which the shim listens for its agent.
fn shim_pid(shim_dir: &Path) -> Option<i32> {
    let dir_handle = File::open(shim_dir).ok()?;
    let stream = UnixStream::connect(short_socket_path(&dir_handle, AGENT_SOCKET)).ok()?;
    Some(getsockopt(&stream, PeerCredentials).ok()?.pid())
}
