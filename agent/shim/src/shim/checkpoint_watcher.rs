//! Supervises the *checkpoint watcher* ([`crate::checkpoints`]): a process that runs next to the
//! ranks, and scans the checkpoint directory. It runs on the first node, or on every node if
//! checkpoints are managed and the job has a `checkpoint.format`. If the watcher crashes, the job
//! keeps running: the next attempt scans the directory itself.

use super::run::Shim;
use super::task::{RunningTask, start_with_stdio};
use crate::checkpoints::discovery::{EXIT_NODES_DISAGREE, FINISH_SIGNAL};
use crate::launch::{Process, Sandbox};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::process;
use yard_agent_base::shim_dir::{RANKS_ENDING_FILE, log};
use yard_agent_base::task_files::{
    FINDINGS_FILE, open_for_appending, open_for_appending_with_owner,
};
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitStatus};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

/// How long the watcher has for its last scan after the ranks have exited.
pub(super) const WATCHER_FINISH_TIMEOUT_MS: u64 = 3_000;
/// How often the signal for the last scan is repeated. A process misses a signal that arrives while
/// it starts.
const FINISH_SIGNAL_INTERVAL_MS: u64 = 20;

/// The state of a *scanner*, a process that scans files next to the ranks: the checkpoint watcher
/// or the metric reader. The state is never reset for a next task, because a shim with a scanner
/// runs only one task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ScannerState {
    #[default]
    NotStarted,
    /// The process runs with this id.
    Running(i32),
    /// The process was signalled to do its last scan, and the task waits for it until the deadline.
    Finishing { pid: i32, deadline_at_ms: u64 },
    /// The process has exited, could not start, or is not needed.
    Done,
}

impl ScannerState {
    /// Whether the process is running and has this id.
    pub(super) fn has_pid(self, expected_pid: i32) -> bool {
        matches!(self, Self::Running(pid) | Self::Finishing { pid, .. } if pid == expected_pid)
    }

    /// Signals the process to do its last scan, once the ranks have exited. Returns whether the
    /// task still has to wait for the process.
    pub(super) fn request_last_scan(&mut self, timeout_ms: u64) -> bool {
        let now_ms = sys::boot_clock_ms();
        if let Self::Running(pid) = *self {
            *self = Self::Finishing { pid, deadline_at_ms: now_ms + timeout_ms };
        }
        let Self::Finishing { pid, deadline_at_ms } = *self else { return false };
        process::send_signal(pid, FINISH_SIGNAL as i32);
        now_ms < deadline_at_ms
    }

    /// When [`ScannerState::request_last_scan`] has to be called again.
    pub(super) fn due_at_ms(self) -> Option<u64> {
        matches!(self, Self::Finishing { .. })
            .then(|| sys::boot_clock_ms() + FINISH_SIGNAL_INTERVAL_MS)
    }
}

impl Shim {
    /// Creates [`RANKS_ENDING_FILE`] if it is due.
    pub(super) fn mark_ending_ranks(&self) {
        let Some(sandbox) = self.sandbox.as_ref().filter(|it| it.launch.snapshots().is_some())
        else {
            return;
        };
        let is_ending = |task: &RunningTask| {
            task.has_sent_stop_signal || task.failure.is_some() || self.is_killing
        };
        if self.running_task.as_ref().is_some_and(is_ending)
            || !self.journal.recorded_state.exits.is_empty()
        {
            let _ = File::create_new(sandbox.shim_dir.join(RANKS_ENDING_FILE));
        }
    }

    /// Starts the watcher once the ranks run, if the job needs one on this node.
    pub(super) fn start_checkpoint_watcher_if_due(&mut self) {
        let (Some(sandbox), Some(running_task)) = (&self.sandbox, &self.running_task) else {
            return;
        };
        if self.checkpoint_reports.checkpoint_watcher != ScannerState::NotStarted {
            return;
        }
        let pid = start_watcher_process(sandbox, running_task.task_launch.processes.first())
            .unwrap_or_else(|error| {
                log(format_args!("cannot start the checkpoint watcher: {error}"));
                None
            });
        self.checkpoint_reports.checkpoint_watcher =
            pid.map_or(ScannerState::Done, ScannerState::Running);
    }

    /// Handles a reaped process. Returns whether it is the watcher, whose exit code may fail the
    /// attempt.
    pub(super) fn handle_checkpoint_watcher_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        if !self.checkpoint_reports.checkpoint_watcher.has_pid(pid) {
            return false;
        }
        self.checkpoint_reports.checkpoint_watcher = ScannerState::Done;
        // These exit codes fail the attempt as if a prepare step had failed. Each step is chosen
        // only for how its failure is treated: a failed `Setup` is the job's fault, and a failed
        // `Mount` may succeed in another attempt.
        let fatal_exit_codes =
            [(EXIT_JOB_ERROR, PrepareStep::Setup), (EXIT_NODES_DISAGREE, PrepareStep::Mount)];
        for (exit_code, step) in fatal_exit_codes {
            if status == WaitStatus::Exited(exit_code.into()) {
                let failed_rank = None;
                self.on_rank_failed(ExitCause::PrepareFailed(step), failed_rank);
            }
        }
        true
    }
}

/// Starts the watcher, and returns its process id; `None` if the job needs none on this node.
fn start_watcher_process(
    sandbox: &Sandbox,
    first_rank_process: Option<&Process>,
) -> io::Result<Option<i32>> {
    let Some(watcher) = sandbox.checkpoint_watcher_process().map_err(io::Error::other)? else {
        return Ok(None);
    };
    // The watcher shares the log files of the prepare steps, and uses only their stderr log. Its
    // stdout goes there.
    let [_prepare_stdout_path, prepare_stderr_path] = &watcher.log_files;
    let watcher_log = open_for_appending_with_owner(prepare_stderr_path, sandbox.owner_ids())?;
    // The watcher's warnings go to the first rank's stderr. They are discarded if the file system
    // cannot punch holes in files: logs are then split into segment files, which allow only one
    // writer.
    let warnings_file =
        match first_rank_process.filter(|_| !sandbox.shim_input.settings.lacks_hole_punching) {
            Some(Process { log_files: [_, stderr_path], .. }) => {
                open_for_appending_with_owner(stderr_path, sandbox.owner_ids())?
            }
            None => File::options().write(true).open("/dev/null")?,
        };
    let config_file = watcher.stdin.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
    let stdio = [config_file.as_fd(), watcher_log.as_fd(), warnings_file.as_fd()];
    // The start needs no lease deadline: the ranks have just started under the lease, and fencing
    // kills the watcher together with them.
    let no_deadline = u64::MAX;
    // The watcher runs as the job's user, who cannot open this file.
    let findings = open_for_appending(&prepare_stderr_path.with_file_name(FINDINGS_FILE))?;
    let start_result = start_with_stdio(
        sandbox,
        &watcher,
        (stdio, Some(findings.as_fd())),
        SessionKind::ProcessGroup,
        no_deadline,
    );
    start_result.map(Some).map_err(|error| io::Error::from_raw_os_error(error.errno))
}
