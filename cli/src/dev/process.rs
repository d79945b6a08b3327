//! The daemon processes of a development cluster. They outlive the command that started them. A PID
//! file identifies each by its PID, its start time and the machine's boot id.

use super::layout::Layout;
use crate::daemon::agent::current_executable;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use yard_agent_base::process::{ProcessStat, boot_id, stat};
use yard_cli::failure::Failure;
use yard_runtime::files;

/// The size limit of a PID file.
const PID_FILE_BYTES_MAX: usize = 256;
/// A log that is larger than this is truncated when its daemon starts.
const LOG_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The time between two checks of whether a process has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Passed to `Failure::local` if there is no fix to suggest.
const NO_FIX: &str = "";

/// The identity of a daemon's process. The process may have exited since it was started or found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DaemonProcess {
    pub(super) pid: i32,
    /// The start time in clock ticks since boot, which detects the reuse of a PID.
    start_ticks: u64,
}

/// Starts `yard` with `arguments` as a daemon in the background, and writes its PID file.
/// `component` is the daemon's name, after which its configuration, log and PID files are named.
pub(super) fn start(
    layout: &Layout,
    component: &str,
    arguments: &[&str],
) -> Result<DaemonProcess, Failure> {
    let to_failure = |error: io::Error| Failure::local(&error, NO_FIX);
    let log_path = layout.log_file(component);
    let is_log_too_large =
        std::fs::metadata(&log_path).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX);
    let mut options = OpenOptions::new();
    options
        .create(true)
        .append(!is_log_too_large)
        .write(true)
        .truncate(is_log_too_large)
        .mode(files::PRIVATE_MODE);
    let log_file = options.open(log_path).map_err(to_failure)?;
    let mut command = Command::new(current_executable()?);
    command.args(arguments).arg("--config").arg(layout.config_file(component));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::from(log_file));
    // Use a new process group, so that Ctrl-C reaches only `yard dev` itself.
    command.process_group(0).current_dir("/");
    let child = command.spawn().map_err(to_failure)?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    let exited_failure =
        || Failure::local(&io::Error::other(format!("{component} exited immediately")), NO_FIX);
    let pid = pid.ok_or_else(exited_failure)?;
    let start_ticks = stat(pid).ok_or_else(exited_failure)?.start_ticks;
    let current_boot_id = boot_id().map_err(to_failure)?;
    let text = format!("{pid} {start_ticks} {current_boot_id}\n");
    files::write_durably(&layout.pid_file(component), text.as_bytes(), files::PRIVATE_MODE)
        .map_err(|error| Failure::local(&error, NO_FIX))?;
    Ok(DaemonProcess { pid, start_ticks })
}

/// The process that a PID file names, if it is still running.
pub(super) fn find_running(pid_file: &Path) -> Option<DaemonProcess> {
    let text = files::read_text(pid_file, PID_FILE_BYTES_MAX).ok()?;
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [pid, start_ticks, recorded_boot_id] = fields.as_slice() else { return None };
    // A PID from before a reboot may belong to any process now.
    if boot_id().ok()?.to_string() != *recorded_boot_id {
        return None;
    }
    let daemon = DaemonProcess { pid: pid.parse().ok()?, start_ticks: start_ticks.parse().ok()? };
    daemon.is_alive().then_some(daemon)
}

impl DaemonProcess {
    /// Whether the process is still running.
    pub(super) fn is_alive(&self) -> bool {
        // A killed process is shown as a zombie once its main thread has exited, while other
        // threads may still hold its sockets and locks.
        let is_same_process = |stat: &ProcessStat| stat.start_ticks == self.start_ticks;
        stat(self.pid)
            .filter(is_same_process)
            .is_some_and(|stat| !stat.is_zombie || stat.thread_count > 1)
    }

    /// Whether the process has received `SIGKILL`. The signal stays pending until the process is
    /// reaped.
    pub(super) fn has_pending_sigkill(&self) -> bool {
        let Ok(status) = std::fs::read_to_string(format!("/proc/{}/status", self.pid)) else {
            return false;
        };
        let pending_hex = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
        let pending_mask = pending_hex.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
        let sigkill_bit: u64 = 1 << (Signal::KILL.as_raw() - 1);
        pending_mask.is_some_and(|mask| mask & sigkill_bit != 0)
    }

    /// Sends `SIGTERM`, and waits for the process to exit. Sends `SIGKILL` after `timeout`.
    pub(super) async fn stop(&self, timeout: Duration) -> Result<(), Failure> {
        self.send_signal(Signal::TERM)?;
        if self.exits_within(timeout).await {
            return Ok(());
        }
        self.send_signal(Signal::KILL)?;
        if self.exits_within(timeout).await {
            return Ok(());
        }
        let error = io::Error::other(format!("process {} did not exit after SIGKILL", self.pid));
        Err(Failure::local(&error, "check whether it is blocked on a file system"))
    }

    fn send_signal(&self, signal: Signal) -> Result<(), Failure> {
        let Some(pid) = Pid::from_raw(self.pid) else { return Ok(()) };
        // The PID may have been reused. Checking the start time after `pidfd_open` proves that the
        // descriptor refers to the right process.
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else { return Ok(()) };
        if !self.is_alive() {
            return Ok(());
        }
        match pidfd_send_signal(pidfd, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(Failure::local(&error, "stop it as the user who started it")),
        }
    }

    async fn exits_within(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.is_alive() {
            if Instant::now() > deadline {
                return false;
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sigkill_stays_pending_until_the_process_is_reaped() {
        let child = Command::new("sleep").arg("60").kill_on_drop(true).spawn().unwrap();
        let pid = child.id().unwrap() as i32;
        let daemon = DaemonProcess { pid, start_ticks: stat(pid).unwrap().start_ticks };
        assert!(!daemon.has_pending_sigkill());
        daemon.send_signal(Signal::KILL).unwrap();
        assert!(daemon.has_pending_sigkill());
        assert!(daemon.exits_within(Duration::from_secs(30)).await);
        assert!(daemon.has_pending_sigkill());
    }

    #[test]
    fn pid_file_must_match_start_time_and_boot_id() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x.pid");
        assert_eq!(find_running(&path), None);
        let own_pid = std::process::id() as i32;
        let start_ticks = stat(own_pid).unwrap().start_ticks;
        let current_boot_id = boot_id().unwrap();
        std::fs::write(&path, format!("{own_pid} {start_ticks} {current_boot_id}\n")).unwrap();
        assert_eq!(find_running(&path), Some(DaemonProcess { pid: own_pid, start_ticks }));
        std::fs::write(&path, format!("{own_pid} {} {current_boot_id}\n", start_ticks + 1))
            .unwrap();
        assert_eq!(find_running(&path), None, "the PID was reused");
        std::fs::write(&path, format!("{own_pid} {start_ticks} 0\n")).unwrap();
        assert_eq!(find_running(&path), None, "the file is from another boot");
    }
}
