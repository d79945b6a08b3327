//! Background processes that a task leaves behind when its main processes (its ranks or its
//! launcher) have exited.
//!
//! Most of them exit within a moment, and must be allowed to: `exec > >(tee run.log)` in a script
//! leaves a `tee` that still buffers the last lines, such as an error message. The remaining ones
//! get SIGTERM and then SIGKILL. The user is warned about those, because the author of a script
//! that ends in `nohup train.py &` expects the program to keep running.

use super::task::RunningTask;
use crate::launch::Sandbox;
use nix::libc;
use std::io::Write;
use yard_agent_base::logs::last_file_of_stream;
use yard_agent_base::process;
use yard_agent_base::task_files::open_for_appending_with_owner;
use yard_common::node_event::EventKind;

/// How long the processes have to exit before SIGTERM, in milliseconds.
const SIGTERM_DELAY_MS: u64 = 1_000;
/// How long the processes have between SIGTERM and SIGKILL, in milliseconds.
const SIGTERM_GRACE_MS: u64 = 2_000;
/// The most program names that the warning lists.
const LISTED_NAMES_MAX: usize = 4;

/// The processes that outlive their task.
#[derive(Debug)]
pub(super) struct BackgroundProcesses {
    /// When the last main process exited, by the boot clock.
    main_processes_exited_at_ms: u64,
    /// The names of the processes that got SIGTERM; `None` until it is sent.
    terminated_names: Option<Vec<String>>,
}

impl BackgroundProcesses {
    pub(super) fn new(main_processes_exited_at_ms: u64) -> BackgroundProcesses {
        BackgroundProcesses { main_processes_exited_at_ms, terminated_names: None }
    }

    /// Sends SIGTERM to the remaining processes once it is due. Returns true once their grace
    /// period is over; the caller must then send SIGKILL.
    pub(super) fn terminate_if_due(&mut self, remaining_pids: &[i32], now_ms: u64) -> bool {
        if now_ms < self.main_processes_exited_at_ms + SIGTERM_DELAY_MS {
            return false;
        }
        if self.terminated_names.is_none() {
            self.terminated_names =
                Some(remaining_pids.iter().filter_map(|pid| process::name(*pid)).collect());
            for pid in remaining_pids {
                process::send_signal(*pid, libc::SIGTERM);
            }
        }
        now_ms >= self.main_processes_exited_at_ms + SIGTERM_DELAY_MS + SIGTERM_GRACE_MS
    }

    /// When the next signal, SIGTERM or SIGKILL, is due.
    pub(super) fn due_at_ms(&self) -> u64 {
        let grace_ms = if self.terminated_names.is_some() { SIGTERM_GRACE_MS } else { 0 };
        self.main_processes_exited_at_ms + SIGTERM_DELAY_MS + grace_ms
    }

    /// The warning for the user, if processes had to be terminated.
    fn warning(&self) -> Option<String> {
        let mut names = self.terminated_names.clone().filter(|names| !names.is_empty())?;
        names.sort_unstable();
        names.dedup();
        let suffix = if names.len() > LISTED_NAMES_MAX { " and others" } else { "" };
        names.truncate(LISTED_NAMES_MAX);
        Some(format!(
            "background processes were terminated when the command exited: {}{suffix}. A \
             job lasts only as long as its command: run the main program without `&`, or end \
             the script with `wait`",
            names.join(", ")
        ))
    }
}

impl RunningTask {
    /// Warns in the first process's stderr if background processes had to be terminated.
    pub(super) fn warn_of_background_processes(&self, sandbox: &Sandbox) {
        let warning = self.background_processes.as_ref().and_then(BackgroundProcesses::warning);
        let (Some(warning), Some(first_process)) = (warning, self.task_launch.processes.first())
        else {
            return;
        };
        let event = EventKind::General.note(warning);
        self.task_launch.record_event(&event);
        let [_, stderr_path] = &first_process.log_files;
        let stderr =
            open_for_appending_with_owner(&last_file_of_stream(stderr_path), sandbox.owner_ids());
        // A log that cannot be written is no reason to fail the task.
        let _ = stderr.and_then(|mut file| file.write_all(event.log_line().as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_processes_get_sigterm_after_a_delay_and_then_sigkill() {
        const EXITED_AT_MS: u64 = 7;
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let remaining_pids = [child.id() as i32];
        // `spawn` may return before the kernel has set the child's name.
        let name_path = format!("/proc/{}/comm", child.id());
        while std::fs::read_to_string(&name_path).unwrap() != "sleep\n" {}
        let mut background_processes = BackgroundProcesses::new(EXITED_AT_MS);
        assert!(
            !background_processes.terminate_if_due(&remaining_pids, EXITED_AT_MS)
                && background_processes.warning().is_none()
        );
        let sigterm_at_ms = EXITED_AT_MS + SIGTERM_DELAY_MS;
        assert_eq!(background_processes.due_at_ms(), sigterm_at_ms);
        assert!(!background_processes.terminate_if_due(&remaining_pids, sigterm_at_ms));
        assert_eq!(child.wait().unwrap().code(), None, "SIGTERM terminated the child");
        let kill_at_ms = sigterm_at_ms + SIGTERM_GRACE_MS;
        assert_eq!(background_processes.due_at_ms(), kill_at_ms);
        assert!(background_processes.terminate_if_due(&remaining_pids, kill_at_ms));
        let warning = background_processes.warning().unwrap();
        assert!(warning.contains("the command exited: sleep. A job"), "{warning}");
    }
}
