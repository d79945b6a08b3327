//! The process that watches the checkpoint directory next to the ranks of the first node
//! ([`crate::checkpoints`]). If it dies, the job keeps running: the next attempt scans the
//! directory itself.

use super::run::Shim;
use super::task::start_with_stdio;
use crate::checkpoints::{FINISH_SIGNAL, NODES_DISAGREE};
use crate::launch::{Process, Sandbox};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_owned_stream;
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

/// How long the watcher has for its last scan after the ranks have exited.
pub(super) const FINISH_MS: u64 = 3_000;
/// How often it is signalled meanwhile. It misses a signal that arrives while it starts.
const SIGNAL_EVERY_MS: u64 = 20;

/// The state of a process that scans files next to the ranks: the checkpoint watcher or the metric
/// reader. A task that has one never shares its assignment with other tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Watcher {
    #[default]
    NotStarted,
    Running(i32),
    Finishing {
        pid: i32,
        until_ms: u64,
    },
    Ended,
}

impl Watcher {
    /// Whether the watcher runs with this process id.
    pub(super) fn has_pid(self, other: i32) -> bool {
        matches!(self, Self::Running(pid) | Self::Finishing { pid, .. } if pid == other)
    }

    /// Signals the last scan, once the ranks have exited. Returns whether the task has to wait for
    /// it.
    pub(super) fn finish(&mut self, timeout_ms: u64) -> bool {
        let now_ms = sys::boot_ms();
        if let Self::Running(pid) = *self {
            *self = Self::Finishing { pid, until_ms: now_ms + timeout_ms };
        }
        let Self::Finishing { pid, until_ms } = *self else { return false };
        process::send(pid, FINISH_SIGNAL as i32);
        now_ms < until_ms
    }

    /// When [`Watcher::finish`] has to be called again.
    pub(super) fn due_ms(self) -> Option<u64> {
        matches!(self, Self::Finishing { .. }).then(|| sys::boot_ms() + SIGNAL_EVERY_MS)
    }
}

impl Shim {
    /// Starts the watcher once the ranks run, if the job needs one on this node.
    pub(super) fn start_checkpoint_watcher(&mut self) {
        let (Some(sandbox), Some(running)) = (&self.sandbox, &self.running) else { return };
        if self.reports.watcher != Watcher::NotStarted {
            return;
        }
        let started = start(sandbox, running.plan.processes.first()).unwrap_or_else(|error| {
            log(format_args!("cannot start the checkpoint watcher: {error}"));
            None
        });
        self.reports.watcher = started.map_or(Watcher::Ended, Watcher::Running);
    }

    /// Handles a reaped process. Returns whether it is the watcher, whose exit code may fail the
    /// attempt.
    pub(super) fn checkpoint_watcher_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        if !self.reports.watcher.has_pid(pid) {
            return false;
        }
        self.reports.watcher = Watcher::Ended;
        let failures = [(EXIT_JOB_ERROR, PrepareStep::Setup), (NODES_DISAGREE, PrepareStep::Mount)];
        for (code, step) in failures {
            if status == WaitStatus::Exited(code.into()) {
                self.rank_failed(ExitCause::PrepareFailed(step), None);
            }
        }
        true
    }
}

fn start(sandbox: &Sandbox, first_rank: Option<&Process>) -> io::Result<Option<i32>> {
    let Some(watcher) = sandbox.checkpoint_watcher().map_err(io::Error::other)? else {
        return Ok(None);
    };
    let watcher_log = open_owned_stream(&watcher.streams[1], sandbox.owner())?;
    // A segmented log allows only one writer.
    let warnings = match first_rank.filter(|_| !sandbox.orders.settings.lacks_hole_punching) {
        Some(rank) => open_owned_stream(&rank.streams[1], sandbox.owner())?,
        None => File::options().write(true).open("/dev/null")?,
    };
    let order = watcher.input.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
    let stdio = [order.as_fd(), watcher_log.as_fd(), warnings.as_fd()];
    // No deadline: the ranks have just started under the lease, and the fence covers both.
    let started = start_with_stdio(sandbox, &watcher, (stdio, None), SessionKind::Group, u64::MAX);
    started.map(Some).map_err(|error| io::Error::from_raw_os_error(error.errno))
}
