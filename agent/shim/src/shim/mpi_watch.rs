//! Detects ranks that load a different MPI library than the one they were launched for.
//!
//! Such a library finds no launcher and runs as a singleton: each rank trains alone, and all of
//! them succeed. For some programs, such as Python, the MPI library cannot be detected before they
//! start. A *watcher* process, `yard mpi-watch KIND`, then checks which libraries the ranks have
//! loaded. The shim cannot do that itself: reading a process's memory map blocks while that process
//! is blocked, such as on a hung file system.
//!
//! A rank that exits before the first check is missed.

use super::rank_server::RankServer;
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::{TaskLaunch, mpi_kind};
use nix::libc;
use nix::unistd::getppid;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::MpiError;
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_agent_sys::WaitStatus;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_core::launch::MpiKind;

/// The delay from the start of the ranks to that of the watcher. No watcher starts if all ranks
/// have connected to the shim's MPI server ([`RankServer`]) by then.
const START_DELAY_MS: u64 = 500;
/// The initial and the maximum interval between two checks.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// How long the watcher runs. A rank that loads MPI later, for example after reading its data, is
/// not checked.
const WATCH_DURATION_MAX: Duration = Duration::from_secs(600);
/// How long a rank may take to connect to the MPI server after loading its library.
const CONNECT_GRACE: Duration = Duration::from_secs(2);
/// The watcher's exit code if a rank has loaded a different MPI.
const EXIT_MISMATCH: u8 = 3;

/// The shim's state for supervising the watcher process.
#[derive(Debug)]
pub(super) struct MpiWatch {
    /// When the watcher starts; `None` if it has started or is not needed.
    pub(super) start_at_ms: Option<u64>,
    pid: Option<i32>,
}

impl MpiWatch {
    /// Schedules the watcher for ranks that start now, if they need one.
    pub(super) fn new(task_launch: &TaskLaunch) -> MpiWatch {
        let start_at_ms =
            task_launch.may_load_other_mpi().then(|| sys::boot_clock_ms() + START_DELAY_MS);
        MpiWatch { start_at_ms, pid: None }
    }

    /// Whether the watcher has this process id.
    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    /// Kills the watcher. Called after the ranks have exited.
    pub(super) fn kill(&self) {
        if let Some(pid) = self.pid {
            process::send_signal(pid, libc::SIGKILL);
        }
    }
}

impl Shim {
    /// Starts the watcher when it is due, unless all ranks have connected.
    pub(super) fn start_mpi_watcher_if_due(&mut self) {
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return;
        };
        let Some(start_at_ms) = running_task.mpi_watch.start_at_ms else { return };
        if sys::boot_clock_ms() < start_at_ms {
            return;
        }
        running_task.mpi_watch.start_at_ms = None;
        let have_local_ranks_connected =
            self.rank_server.as_ref().is_some_and(RankServer::have_local_ranks_connected);
        if have_local_ranks_connected || running_task.failure.is_some() {
            return;
        }
        let lease_expires_at_ms = self
            .lease_file
            .as_ref()
            .and_then(LeaseFile::read)
            .map_or(0, |lease| lease.expires_at_ms);
        // The ranks keep running even if the watcher cannot start.
        let process = running_task.task_launch.mpi_watch_process().ok().flatten();
        let pid = process
            .and_then(|process| start_with_log_files(sandbox, &process, lease_expires_at_ms).ok());
        running_task.mpi_watch.pid = pid;
    }

    /// Handles a reaped process. Returns whether it is the watcher, whose exit code may fail the
    /// task.
    pub(super) fn handle_mpi_watcher_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        let running_task =
            self.running_task.as_mut().filter(|running_task| running_task.mpi_watch.has_pid(pid));
        let Some(running_task) = running_task else { return false };
        running_task.mpi_watch.pid = None;
        // A rank can load a different Open MPI installation and still connect to the server. The
        // task does not fail if all ranks have connected.
        let have_local_ranks_connected =
            self.rank_server.as_ref().is_some_and(RankServer::have_local_ranks_connected);
        if status == WaitStatus::Exited(EXIT_MISMATCH.into()) && !have_local_ranks_connected {
            self.on_rank_failed(ExitCause::PrepareFailed(PrepareStep::Setup), /* rank */ None);
        }
        true
    }
}

/// Runs the watcher.
#[must_use]
pub fn main(expected_kind: MpiKind, expected_library: Option<PathBuf>) -> ExitCode {
    let expected_library = expected_library.and_then(|path| std::fs::canonicalize(path).ok());
    let shim_pid = getppid();
    let started_at = Instant::now();
    let mut poll_interval = POLL_INTERVAL_MIN;
    while started_at.elapsed() < WATCH_DURATION_MAX && getppid() == shim_pid {
        if let Some(LoadedMpi { program, library, kind }) =
            find_rank_with_other_kind(shim_pid.as_raw(), expected_kind)
        {
            let library_name =
                library.file_name().unwrap_or_default().to_string_lossy().into_owned();
            eprintln!(
                "{}",
                mpi_kind::kind_mismatch_error(program, library_name, kind, expected_kind)
            );
            return ExitCode::from(EXIT_MISMATCH);
        }
        if let Some(expected_library) = &expected_library
            && let Some(LoadedMpi { program, library, .. }) =
                find_rank_with_other_library(shim_pid.as_raw(), expected_library)
        {
            // Give the rank time to connect to the server. If it does, the shim ignores the
            // mismatch.
            std::thread::sleep(CONNECT_GRACE);
            eprintln!(
                "{}",
                MpiError::WrongInstallation {
                    program,
                    loaded_library: library,
                    detected_library: expected_library.clone()
                }
            );
            return ExitCode::from(EXIT_MISMATCH);
        }
        std::thread::sleep(poll_interval);
        poll_interval = (2 * poll_interval).min(POLL_INTERVAL_MAX);
    }
    ExitCode::SUCCESS
}

/// A rank's program, and the MPI library that it has loaded.
#[derive(Debug, PartialEq, Eq)]
struct LoadedMpi {
    program: PathBuf,
    library: PathBuf,
    kind: MpiKind,
}

/// Finds a rank below `ancestor_pid` that has loaded an MPI of another kind than `expected_kind`.
fn find_rank_with_other_kind(ancestor_pid: i32, expected_kind: MpiKind) -> Option<LoadedMpi> {
    loaded_mpi_of_ranks(ancestor_pid).find(|loaded_mpi| loaded_mpi.kind != expected_kind)
}

/// Finds a rank below `ancestor_pid` that has loaded an MPI library other than `expected_library`.
fn find_rank_with_other_library(ancestor_pid: i32, expected_library: &Path) -> Option<LoadedMpi> {
    loaded_mpi_of_ranks(ancestor_pid).find(|loaded_mpi| loaded_mpi.library != expected_library)
}

/// The MPI library of each rank below `ancestor_pid` that has loaded one.
fn loaded_mpi_of_ranks(ancestor_pid: i32) -> impl Iterator<Item = LoadedMpi> {
    // The filter excludes the processes of exec sessions.
    let rank_pids = process::descendants(ancestor_pid).into_iter().filter(|pid| is_rank(*pid));
    rank_pids.filter_map(|pid| {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
        let (library, kind) = loaded_library(&maps)?;
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        Some(LoadedMpi { program, library, kind })
    })
}

/// Whether the process was launched as an MPI rank.
fn is_rank(pid: i32) -> bool {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut variables = environment.split(|byte| *byte == 0);
    let rank_prefixes: [&[u8]; 2] = [b"PMI_RANK=", b"OMPI_COMM_WORLD_RANK="];
    variables.any(|variable| rank_prefixes.iter().any(|prefix| variable.starts_with(prefix)))
}

/// The MPI library in a memory map. Launcher daemons such as `orted` have none.
fn loaded_library(maps: &str) -> Option<(PathBuf, MpiKind)> {
    let files = maps
        .lines()
        .filter_map(|line| line.find('/').map(|path_start| Path::new(&line[path_start..])));
    let mut libraries = files.filter_map(|path| {
        Some((path.to_path_buf(), mpi_kind::kind_of_library(path.file_name()?.to_str()?)?))
    });
    // Prefer the main library to the Fortran and C++ bindings, which are loaded with it.
    let is_main_library = |(path, _): &(PathBuf, MpiKind)| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("libmpi.so."))
    };
    let first_library = libraries.next()?;
    let main_library =
        if is_main_library(&first_library) { None } else { libraries.find(is_main_library) };
    Some(main_library.unwrap_or(first_library))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mpi_library_is_found_in_a_memory_map() {
        let line_prefix = "7f17-7f18 r-xp 00000000 fe:01 9 ";
        let maps = format!(
            "{line_prefix}[stack]\n{line_prefix}/usr/bin/python3.11\n{line_prefix}\n\
             {line_prefix}/opt/a b/lib/libmpi.so.40.30.4\n"
        );
        assert_eq!(
            loaded_library(&maps),
            Some(("/opt/a b/lib/libmpi.so.40.30.4".into(), MpiKind::Openmpi))
        );
        assert_eq!(loaded_library(&format!("{line_prefix}/usr/lib/libopen-rte.so.40\n")), None);
    }

    #[test]
    fn a_process_without_ranks_has_no_mismatch() {
        assert_eq!(find_rank_with_other_kind(std::process::id() as i32, MpiKind::Mpich), None);
    }
}
