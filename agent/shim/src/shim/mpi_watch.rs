//! Detects ranks that load a different MPI library than the one they were launched for.
//!
//! Such a library finds no launcher and runs as a singleton: each rank trains alone, and all of
//! them succeed. If the program does not reveal its MPI, as with Python, the process
//! `yard mpi-watch KIND` checks which libraries the ranks have loaded. The shim cannot do that
//! itself: reading a memory map blocks while its process is blocked, such as on a hung share.
//!
//! A rank that exits before the first check is missed.

use super::rank_server::RankServer;
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::{TaskPlan, mpi_kind};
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

/// The delay before the watcher starts. Ranks that have connected by then are not checked.
const START_DELAY_MS: u64 = 500;
/// The initial and the maximum interval between two checks.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(10));
/// How long the watcher runs. A rank that loads MPI later, after reading its data, is not checked.
const WATCH_DURATION_MAX: Duration = Duration::from_secs(600);
/// How long a rank may take to connect after loading its library.
const CONNECT_GRACE: Duration = Duration::from_secs(2);
/// The watcher's exit code if a rank has loaded a different MPI.
const EXIT_MISMATCH: u8 = 3;

/// The shim's state of the watcher process.
#[derive(Debug)]
pub(super) struct MpiWatch {
    /// When the watcher starts; `None` if it has started or is not needed.
    pub(super) start_at_ms: Option<u64>,
    pid: Option<i32>,
}

impl MpiWatch {
    /// Schedules the watcher for ranks that start now, if they need one.
    pub(super) fn new(plan: &TaskPlan) -> MpiWatch {
        let start_at_ms = plan.may_load_other_mpi().then(|| sys::boot_ms() + START_DELAY_MS);
        MpiWatch { start_at_ms, pid: None }
    }

    /// Whether the watcher has this process id.
    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    /// Kills the watcher, once the ranks have exited.
    pub(super) fn kill(&self) {
        if let Some(pid) = self.pid {
            process::send(pid, libc::SIGKILL);
        }
    }
}

impl Shim {
    /// Starts the watcher when it is due, unless all ranks have connected.
    pub(super) fn watch_mpi(&mut self) {
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else { return };
        let Some(start_at_ms) = running.mpi_watch.start_at_ms else { return };
        if sys::boot_ms() < start_at_ms {
            return;
        }
        running.mpi_watch.start_at_ms = None;
        let all_ranks_connected =
            self.rank_server.as_ref().is_some_and(RankServer::all_ranks_connected);
        if all_ranks_connected || running.failure.is_some() {
            return;
        }
        let strict_ms =
            self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |lease| lease.strict_ms);
        // The ranks keep running even if the watcher cannot start.
        let process = running.plan.mpi_watch().ok().flatten();
        let started =
            process.and_then(|process| start_with_log_files(sandbox, &process, strict_ms).ok());
        running.mpi_watch.pid = started;
    }

    /// Handles a reaped process. Returns whether it is the watcher, whose exit code may fail the
    /// task.
    pub(super) fn mpi_watch_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let running = self.running.as_mut().filter(|running| running.mpi_watch.has_pid(pid));
        let Some(running) = running else { return false };
        running.mpi_watch.pid = None;
        // A different Open MPI installation may have connected to the server anyway.
        let all_ranks_connected =
            self.rank_server.as_ref().is_some_and(RankServer::all_ranks_connected);
        if status == WaitStatus::Exited(EXIT_MISMATCH.into()) && !all_ranks_connected {
            self.rank_failed(ExitCause::PrepareFailed(PrepareStep::Setup), None);
        }
        true
    }
}

/// Runs the watcher with the arguments after the subcommand's name.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(expected_kind) = arguments.next().as_deref().and_then(mpi_kind::parse_family) else {
        eprintln!("usage: mpi-watch openmpi|mpich [LIBRARY]");
        return ExitCode::from(64);
    };
    let known = arguments.next().and_then(|path| std::fs::canonicalize(path).ok());
    let shim = getppid();
    let start = Instant::now();
    let mut pause = POLL_INTERVAL.0;
    while start.elapsed() < WATCH_DURATION_MAX && getppid() == shim {
        if let Some((program, library, kind)) = find_other_family(shim.as_raw(), expected_kind) {
            let name = library.file_name().unwrap_or_default().to_string_lossy().into_owned();
            eprintln!("{}", mpi_kind::mismatch(program, name, kind, expected_kind));
            return ExitCode::from(EXIT_MISMATCH);
        }
        if let Some((program, library, known)) = find_other_library(shim.as_raw(), known.as_ref()) {
            // The rank may be about to connect anyway.
            std::thread::sleep(CONNECT_GRACE);
            eprintln!("{}", MpiError::Elsewhere { program, library, known });
            return ExitCode::from(EXIT_MISMATCH);
        }
        std::thread::sleep(pause);
        pause = (2 * pause).min(POLL_INTERVAL.1);
    }
    ExitCode::SUCCESS
}

/// The first rank below `ancestor` that has loaded another MPI family: program, library and family.
fn find_other_family(ancestor: i32, expected_kind: MpiKind) -> Option<(PathBuf, PathBuf, MpiKind)> {
    ranks(ancestor).find(|(_, _, kind)| *kind != expected_kind)
}

/// The first rank that has loaded another library than `known`: program, library and `known`.
fn find_other_library(
    ancestor: i32,
    known: Option<&PathBuf>,
) -> Option<(PathBuf, PathBuf, PathBuf)> {
    let known = known?;
    let (program, library, _) = ranks(ancestor).find(|(_, library, _)| library != known)?;
    Some((program, library, known.clone()))
}

/// Ranks below a process that have loaded MPI: program, library and family.
fn ranks(ancestor: i32) -> impl Iterator<Item = (PathBuf, PathBuf, MpiKind)> {
    // This excludes exec sessions.
    let ranks = process::descendants(ancestor).into_iter().filter(|pid| is_rank(*pid));
    ranks.filter_map(|pid| {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
        let (library, kind) = loaded_library(&maps)?;
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        Some((program, library, kind))
    })
}

/// Whether the process was launched as an MPI rank.
fn is_rank(pid: i32) -> bool {
    let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut variables = variables.split(|byte| *byte == 0);
    let rank_variables: [&[u8]; 2] = [b"PMI_RANK=", b"OMPI_COMM_WORLD_RANK="];
    variables.any(|variable| rank_variables.iter().any(|name| variable.starts_with(name)))
}

/// The MPI library in a memory map. Launcher daemons such as `orted` have none.
fn loaded_library(maps: &str) -> Option<(PathBuf, MpiKind)> {
    let files = maps.lines().filter_map(|line| line.find('/').map(|at| Path::new(&line[at..])));
    let mut libraries = files.filter_map(|path| {
        Some((path.to_path_buf(), mpi_kind::family_of_library(path.file_name()?.to_str()?)?))
    });
    // Prefer the main library to the Fortran and C++ bindings, which are loaded with it.
    let is_main_library = |(path, _): &(PathBuf, MpiKind)| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("libmpi.so."))
    };
    let first = libraries.next()?;
    let main_library = if is_main_library(&first) { None } else { libraries.find(is_main_library) };
    Some(main_library.unwrap_or(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mpi_library_is_found_in_a_memory_map() {
        let line = "7f17-7f18 r-xp 00000000 fe:01 9 ";
        let maps = format!(
            "{line}[stack]\n{line}/usr/bin/python3.11\n{line}\n\
             {line}/opt/a b/lib/libmpi.so.40.30.4\n"
        );
        assert_eq!(
            loaded_library(&maps),
            Some(("/opt/a b/lib/libmpi.so.40.30.4".into(), MpiKind::Openmpi))
        );
        assert_eq!(loaded_library(&format!("{line}/usr/lib/libopen-rte.so.40\n")), None);
        assert_eq!(find_other_family(std::process::id() as i32, MpiKind::Mpich), None);
    }
}
