//! Standby shims are started in advance, so that a job does not wait for the executable to load or
//! for the kernel to move the shim into its cgroups, which takes milliseconds.
//!
//! A host may use cgroup v1 and v2 at the same time. In the v1 hierarchies, each standby shim has
//! its own cgroups, which are renamed when it gets an assignment. In the v2 hierarchy, all shims
//! share `SHIMS_CGROUP`. Ranks are spawned directly into a separate v2 cgroup, so that cgroup need
//! not exist in advance.

use crate::limits::standby_shim_count;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use yard_agent_base::cgroup::{Cgroup, CgroupSupport};
use yard_agent_base::paths::assignment_tag;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::wire::{FramedConnection, WireError};
use yard_agent_shim::shim::SHIMS_CGROUP;
use yard_agent_shim::shim::message::FromShim;
use yard_agent_sys as sys;
use yard_core::agent::AssignmentId;

/// The delay before a standby shim is started, after one was taken or started. The delay keeps the
/// new shim from competing for the CPU with a job that is starting.
const START_DELAY_MS: u64 = 5;
/// The delay after a failed start.
const RETRY_DELAY_MS: u64 = 1_000;
/// The prefix of the cgroup names of all standby shims, ready or not. No assignment's cgroup name
/// starts with it.
const CGROUP_PREFIX: &str = "ready-";

/// A shim process, which may still be starting.
#[derive(Debug)]
pub(super) struct ShimProcess {
    pub(super) connection: FramedConnection,
    pub(super) child: Child,
    pub(super) is_started_as_standby: bool,
}

/// A standby shim.
#[derive(Debug)]
struct StandbyShim {
    process: ShimProcess,
    cgroup: Cgroup,
    /// Whether it has joined its cgroups.
    is_ready: bool,
}

impl StandbyShim {
    /// Reads the pending messages, to learn whether the shim is ready. An error means that the shim
    /// has exited, even if it was ready.
    fn poll_readiness(&mut self) -> Result<(), WireError> {
        loop {
            let messages = self.process.connection.receive::<FromShim>()?;
            if messages.is_empty() {
                return Ok(());
            }
            self.is_ready |= messages.contains(&FromShim::Standby);
        }
    }
}

/// The standby shims of a node.
#[derive(Debug)]
pub(super) struct StandbyShims {
    /// The `yard` executable.
    program: PathBuf,
    cgroups: CgroupSupport,
    idle_shims: Vec<StandbyShim>,
    /// The number of standby shims to maintain.
    target_count: usize,
    /// The earliest time at which another standby shim may be started, by the boot clock.
    next_start_at_ms: u64,
    /// A counter that makes cgroup names unique.
    name_counter: u64,
    /// Discarded shims that must still be reaped, with their cgroups.
    exiting_shims: Vec<(Child, Cgroup)>,
}

impl StandbyShims {
    /// Creates an empty set of standby shims, and removes the standby cgroups of earlier agents.
    pub(super) fn new(program: &Path, cgroups: &CgroupSupport) -> StandbyShims {
        cgroups.remove_empty_cgroups(|name| name.starts_with(CGROUP_PREFIX));
        StandbyShims {
            program: program.to_path_buf(),
            cgroups: cgroups.clone(),
            idle_shims: Vec::new(),
            target_count: standby_shim_count(),
            next_start_at_ms: 0,
            name_counter: 0,
            exiting_shims: Vec::new(),
        }
    }

    /// Whether any discarded shim must still be reaped.
    pub(super) fn has_unreaped_shims(&self) -> bool {
        !self.exiting_shims.is_empty()
    }

    /// When the next standby shim is due to start; `None` if there are enough.
    pub(super) fn start_due_at_ms(&self) -> Option<u64> {
        (self.idle_shims.len() < self.target_count).then_some(self.next_start_at_ms)
    }

    /// Reaps discarded shims, and starts a new standby shim if one is due.
    pub(super) fn reap_and_refill(&mut self) {
        let exited_shims = self
            .exiting_shims
            .extract_if(.., |(child, _)| matches!(child.try_wait(), Ok(Some(_)) | Err(_)));
        for (_, cgroup) in exited_shims {
            cgroup.remove();
        }
        let now_ms = sys::boot_clock_ms();
        if self.start_due_at_ms().is_none_or(|at_ms| at_ms > now_ms) {
            return;
        }
        self.name_counter += 1;
        let cgroup_name = format!("{CGROUP_PREFIX}{}-{}", std::process::id(), self.name_counter);
        match self.start_standby(&cgroup_name) {
            Ok(standby) => {
                self.idle_shims.push(standby);
                self.next_start_at_ms = now_ms + START_DELAY_MS;
            }
            Err(error) => {
                // Each job then starts its own shim, and reports the error if that fails too.
                tracing::warn!(%error, "cannot start a standby shim");
                self.cgroups.cgroup_named(&cgroup_name).remove();
                self.next_start_at_ms = now_ms + RETRY_DELAY_MS;
            }
        }
    }

    fn start_standby(&self, cgroup_name: &str) -> io::Result<StandbyShim> {
        let cgroup =
            self.cgroups.create_in_v1_hierarchies(cgroup_name).map_err(io::Error::other)?;
        let shims_cgroup = self.cgroups.cgroup_named(SHIMS_CGROUP);
        let is_started_as_standby = true;
        let process = spawn_shim(
            &self.program,
            cgroup.v1_directories().chain(shims_cgroup.v2_directory()),
            is_started_as_standby,
        )?;
        Ok(StandbyShim { process, cgroup, is_ready: false })
    }

    /// Returns a shim process for an assignment: a ready standby shim, whose cgroups are renamed
    /// for the assignment, or else a new process.
    pub(super) fn take_or_spawn(&mut self, id: AssignmentId) -> io::Result<ShimProcess> {
        self.next_start_at_ms = self.next_start_at_ms.max(sys::boot_clock_ms() + START_DELAY_MS);
        let assignment_cgroup = self.cgroups.cgroup_named(&assignment_tag(id));
        while let Some(index) = self.poll_for_ready_shim() {
            let StandbyShim { process, cgroup, .. } = self.idle_shims.remove(index);
            match cgroup.rename_v1(&assignment_cgroup) {
                Ok(()) => return Ok(process),
                Err(error) => self.discard(process, cgroup, &error),
            }
        }
        let assignment_cgroup =
            self.cgroups.create_in_v1_hierarchies(&assignment_tag(id)).map_err(io::Error::other)?;
        let is_started_as_standby = false;
        spawn_shim(&self.program, assignment_cgroup.v1_directories(), is_started_as_standby)
    }

    /// The index of the first ready shim. Discards the shims that have exited.
    fn poll_for_ready_shim(&mut self) -> Option<usize> {
        let mut index = 0;
        while let Some(standby) = self.idle_shims.get_mut(index) {
            if let Err(error) = standby.poll_readiness() {
                let StandbyShim { process, cgroup, .. } = self.idle_shims.remove(index);
                self.discard(process, cgroup, &error);
                continue;
            }
            if self.idle_shims[index].is_ready {
                return Some(index);
            }
            index += 1;
        }
        None
    }

    /// Discards a standby shim that exited after `take_or_spawn` returned it. Removes its cgroups,
    /// which already have the assignment's name, so that the next shim can use that name.
    pub(super) fn discard_taken(
        &mut self,
        process: ShimProcess,
        id: AssignmentId,
        error: &io::Error,
    ) {
        let assignment_cgroup = self.cgroups.cgroup_named(&assignment_tag(id));
        assignment_cgroup
            .v1_directories()
            .for_each(|directory| drop(std::fs::remove_dir(directory)));
        self.discard(process, assignment_cgroup, error);
    }

    /// Discards a shim. It exits when its connection is closed.
    fn discard(&mut self, process: ShimProcess, cgroup: Cgroup, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "lost a standby shim");
        self.exiting_shims.push((process.child, cgroup));
    }
}

impl Drop for StandbyShims {
    /// Kills the standby shims, which have no work to lose.
    fn drop(&mut self) {
        let idle_shims = self.idle_shims.drain(..).map(|shim| (shim.process.child, shim.cgroup));
        for (mut child, cgroup) in idle_shims.chain(self.exiting_shims.drain(..)) {
            // These calls fail only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
            cgroup.remove();
        }
    }
}

/// Spawns a shim that joins these cgroups.
fn spawn_shim<'a>(
    program: &Path,
    cgroup_directories: impl Iterator<Item = &'a PathBuf>,
    is_started_as_standby: bool,
) -> io::Result<ShimProcess> {
    let (agent_socket, shim_socket) = UnixStream::pair()?;
    let child = Subprogram::Shim { cgroups: cgroup_directories.cloned().collect() }
        .command(program)
        .envs(yard_agent_stacks::py_spy_path_env_var())
        .stdin(Stdio::from(OwnedFd::from(shim_socket)))
        .stdout(Stdio::null())
        .spawn()?;
    Ok(ShimProcess {
        connection: FramedConnection::new(agent_socket)?,
        child,
        is_started_as_standby,
    })
}
