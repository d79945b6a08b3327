//! Worlds of one: ranks that load another MPI than the one they are started for.
//!
//! Such a library finds nobody who started it, takes itself for the only rank, and goes on: each
//! rank trains alone, and all of them succeed. Where the program does not show its MPI, as with
//! Python, a process looks at which libraries the ranks have loaded: `yard mpi-watch KIND`. It is
//! no work for the shim: whoever reads the memory map of a process waits as long as that process
//! does, for a share that never answers.
//!
//! One that is over before anybody looks slips through.

use super::rank_server::RankServer;
use super::run::Shim;
use super::task::start_one;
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

/// Ranks that find each other at once are not looked at.
const AFTER_MS: u64 = 500;
/// The first and the longest wait between two looks.
const PAUSE: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(10));
/// Whoever has not loaded MPI by now has read data first, and is left alone.
const LOOKS_MAX: Duration = Duration::from_secs(600);
/// How long after it has loaded its library a rank has found the others.
const COMES: Duration = Duration::from_secs(2);
/// The exit code for another MPI.
const OTHER: u8 = 3;

/// The process that looks.
#[derive(Debug)]
pub(super) struct MpiWatch {
    /// When it starts; none: it has, or it is not needed.
    pub(super) at_ms: Option<u64>,
    pid: Option<i32>,
}

impl MpiWatch {
    /// For ranks that start now.
    pub(super) fn new(plan: &TaskPlan) -> MpiWatch {
        let at_ms = plan.is_mpi_unsure().then(|| sys::boot_ms() + AFTER_MS);
        MpiWatch { at_ms, pid: None }
    }

    /// Whether this is its process.
    pub(super) fn is(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    /// The ranks have ended.
    pub(super) fn end(&self) {
        if let Some(pid) = self.pid {
            process::send(pid, libc::SIGKILL);
        }
    }
}

impl Shim {
    /// Starts the process that looks, if it is time and some rank has not found the others.
    pub(super) fn watch_mpi(&mut self) {
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else { return };
        let Some(at_ms) = running.mpi_watch.at_ms else { return };
        if sys::boot_ms() < at_ms {
            return;
        }
        running.mpi_watch.at_ms = None;
        let have_come = self.rank_server.as_ref().is_some_and(RankServer::have_come);
        if have_come || running.blame.is_some() {
            return;
        }
        let strict_ms = self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |l| l.strict_ms);
        // Without it, the ranks run as well.
        let process = running.plan.mpi_watch().ok().flatten();
        let started = process.and_then(|process| start_one(sandbox, &process, strict_ms).ok());
        running.mpi_watch.pid = started;
    }

    /// A process was reaped. Returns whether it is the one that looks, which may have found
    /// something.
    pub(super) fn mpi_watch_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let running = self.running.as_mut().filter(|running| running.mpi_watch.is(pid));
        let Some(running) = running else { return false };
        running.mpi_watch.pid = None;
        // Another Open MPI may have found its server after all.
        let have_come = self.rank_server.as_ref().is_some_and(RankServer::have_come);
        if status == WaitStatus::Exited(OTHER.into()) && !have_come {
            self.rank_failed(ExitCause::PrepareFailed(PrepareStep::Setup), None);
        }
        true
    }
}

/// Runs it with the arguments after its name.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(wanted) = arguments.next().as_deref().and_then(mpi_kind::of_word) else {
        eprintln!("usage: mpi-watch openmpi|mpich [LIBRARY]");
        return ExitCode::from(64);
    };
    let known = arguments.next().and_then(|path| std::fs::canonicalize(path).ok());
    let (shim, begun, mut pause) = (getppid(), Instant::now(), PAUSE.0);
    while begun.elapsed() < LOOKS_MAX && getppid() == shim {
        if let Some((program, library, kind)) = find_other(shim.as_raw(), wanted) {
            let name = library.file_name().unwrap_or_default().to_string_lossy().into_owned();
            eprintln!("{}", mpi_kind::mismatch(program, name, kind, wanted));
            return ExitCode::from(OTHER);
        }
        if let Some((program, library, known)) = find_elsewhere(shim.as_raw(), known.as_ref()) {
            // It may be about to find the others.
            std::thread::sleep(COMES);
            eprintln!("{}", MpiError::Elsewhere { program, library, known });
            return ExitCode::from(OTHER);
        }
        std::thread::sleep(pause);
        pause = (2 * pause).min(PAUSE.1);
    }
    ExitCode::SUCCESS
}

/// The first process below one that has loaded MPI of another family: its program, and the library.
fn find_other(below: i32, wanted: MpiKind) -> Option<(PathBuf, PathBuf, MpiKind)> {
    ranks(below).find(|(_, _, kind)| *kind != wanted)
}

/// The first one that has loaded another Open MPI than the one that is known, which comes last.
fn find_elsewhere(below: i32, known: Option<&PathBuf>) -> Option<(PathBuf, PathBuf, PathBuf)> {
    let known = known?;
    let (program, library, _) = ranks(below).find(|(_, library, _)| library != known)?;
    Some((program, library, known.clone()))
}

/// Ranks below a process that have loaded MPI: program, library and family.
fn ranks(below: i32) -> impl Iterator<Item = (PathBuf, PathBuf, MpiKind)> {
    // Not what people run beside the ranks.
    let ranks = process::descendants(below).into_iter().filter(|pid| is_rank(*pid));
    ranks.filter_map(|pid| {
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
        let (library, kind) = loaded(&maps)?;
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        Some((program, library, kind))
    })
}

/// Whether somebody started it as a rank of MPI.
fn is_rank(pid: i32) -> bool {
    let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut variables = variables.split(|byte| *byte == 0);
    let of_rank: [&[u8]; 2] = [b"PMI_RANK=", b"OMPI_COMM_WORLD_RANK="];
    variables.any(|variable| of_rank.iter().any(|name| variable.starts_with(name)))
}

/// The MPI in a memory map. Programs that start others, such as `orted`, have none.
fn loaded(maps: &str) -> Option<(PathBuf, MpiKind)> {
    let files = maps.lines().filter_map(|line| line.find('/').map(|at| Path::new(&line[at..])));
    let mut libraries = files.filter_map(|path| {
        Some((path.to_path_buf(), mpi_kind::of_library(path.file_name()?.to_str()?)?))
    });
    // Those of Fortran and C++ stand beside the library itself.
    let is_itself = |(path, _): &(PathBuf, MpiKind)| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("libmpi.so."))
    };
    let first = libraries.next()?;
    let itself = if is_itself(&first) { None } else { libraries.find(is_itself) };
    Some(itself.unwrap_or(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mpi_of_a_process_is_seen_in_its_memory() {
        let line = "7f17-7f18 r-xp 00000000 fe:01 9 ";
        let maps = format!(
            "{line}[stack]\n{line}/usr/bin/python3.11\n{line}\n\
             {line}/opt/a b/lib/libmpi.so.40.30.4\n"
        );
        assert_eq!(
            loaded(&maps),
            Some(("/opt/a b/lib/libmpi.so.40.30.4".into(), MpiKind::Openmpi))
        );
        assert_eq!(loaded(&format!("{line}/usr/lib/libopen-rte.so.40\n")), None);
        assert_eq!(find_other(std::process::id() as i32, MpiKind::Mpich), None);
    }
}
