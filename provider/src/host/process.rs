//! A process that outlives its parent, and is identified by its pid, start time and boot id.
//!
//! **Invariant.** The program runs only after the process has been recorded on disk, so a crash of
//! the parent never leaves an untracked process.

use crate::error::{file_error, transient_error};
use rustix::process::{Pid, Signal, kill_process_group};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use yard_core::provision::ProviderError;

/// A shell script that holds the new process back until it has been recorded: it waits for a line
/// from the parent, and then executes the program. It exits instead if the parent dies first.
const GATE_SCRIPT: &str = "read -r line && exec \"$@\" </dev/null";
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// How long a process may take to exit after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process that was running when it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The process id, which is also the id of its process group.
    pub pid: i32,
    /// The start time, in clock ticks since the host booted.
    start_ticks: u64,
}

impl Process {
    /// Starts a program in `directory`, with its stdout and stderr in `log`, and records the
    /// process in the file `record_path`.
    pub(super) async fn start(
        command: &[OsString],
        directory: &Path,
        log: File,
        record_path: &Path,
    ) -> Result<Process, ProviderError> {
        let shell = Path::new("/bin/sh");
        let run_error = |error| file_error("run", shell, &error);
        let mut gate_command = Command::new(shell);
        gate_command
            .args(["-c", GATE_SCRIPT, "sh"])
            .args(command)
            .current_dir(directory)
            .process_group(0);
        // The program must not inherit these variables: they belong to the provider's systemd unit.
        gate_command
            .env_remove("NOTIFY_SOCKET")
            .env_remove("WATCHDOG_USEC")
            .env_remove("WATCHDOG_PID");
        gate_command.stdin(Stdio::piped()).stdout(log.try_clone().map_err(run_error)?).stderr(log);
        let mut child = gate_command.spawn().map_err(run_error)?;
        let exited_error = || transient_error("the machine's process exited immediately");
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(exited_error)?;
        let start_ticks = read_stat(pid)?.ok_or_else(exited_error)?.start_ticks;
        super::write_private_file(
            record_path,
            format!("{pid} {start_ticks} {}\n", boot_id()?).as_bytes(),
        )?;
        let mut stdin = child.stdin.take().ok_or_else(exited_error)?;
        stdin.write_all(b"\n").await.map_err(run_error)?;
        // Tokio reaps the dropped child when it exits.
        Ok(Process { pid, start_ticks })
    }

    /// The recorded process, if it is running.
    pub(super) fn find(record_path: &Path) -> Result<Option<Process>, ProviderError> {
        let text = match std::fs::read_to_string(record_path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error("read", record_path, &error)),
        };
        let damaged_error =
            || transient_error(format!("{} does not identify a process", record_path.display()));
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [pid, start_ticks, recorded_boot_id] = fields.as_slice() else {
            return Err(damaged_error());
        };
        let pid = pid.parse().ok().filter(|pid| *pid > 1).ok_or_else(damaged_error)?;
        let process =
            Process { pid, start_ticks: start_ticks.parse().map_err(|_| damaged_error())? };
        Ok((*recorded_boot_id == boot_id()? && process.is_running()?).then_some(process))
    }

    /// Whether the process is still running.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub fn is_running(self) -> Result<bool, ProviderError> {
        // A zombie counts as alive while it has other threads: they may still hold its files open.
        let is_alive = |stat: Stat| !stat.is_zombie || stat.thread_count > 1;
        Ok(read_stat(self.pid)?
            .is_some_and(|stat| stat.start_ticks == self.start_ticks && is_alive(stat)))
    }

    /// Kills the process and its process group, and waits until the process has exited.
    pub(super) async fn kill(self) -> Result<(), ProviderError> {
        let pid = self.pid;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.is_running()? {
            if Instant::now() > deadline {
                return Err(transient_error(format!("process {pid} did not exit after SIGKILL")));
            }
            match Pid::from_raw(pid).map(|group| kill_process_group(group, Signal::KILL)) {
                None | Some(Ok(()) | Err(rustix::io::Errno::SRCH)) => {}
                Some(Err(error)) => {
                    return Err(transient_error(format!("cannot kill process {pid}: {error}")));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Fields of `/proc/PID/stat`.
#[derive(Clone, Copy)]
struct Stat {
    is_zombie: bool,
    thread_count: u64,
    start_ticks: u64,
}

/// Reads `/proc/PID/stat`. Returns `None` if there is no such process.
fn read_stat(pid: i32) -> Result<Option<Stat>, ProviderError> {
    let path = format!("/proc/{pid}/stat");
    let no_process_errno = rustix::io::Errno::SRCH.raw_os_error();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(no_process_errno) => return Ok(None),
        // Other errors, such as a full descriptor table, must not make a running machine appear
        // stopped.
        Err(error) => return Err(file_error("read", Path::new(&path), &error)),
    };
    let text = String::from_utf8_lossy(&bytes);
    let parse = || {
        // The command name, in parentheses, may contain any character. So these field indexes count
        // from the first field after the name.
        const THREAD_COUNT_INDEX: usize = 17;
        const START_TICKS_INDEX: usize = 19;
        let (_, after_name) = text.rsplit_once(") ")?;
        let fields: Vec<&str> = after_name.split(' ').collect();
        Some(Stat {
            is_zombie: matches!(*fields.first()?, "Z" | "X"),
            thread_count: fields.get(THREAD_COUNT_INDEX)?.parse().ok()?,
            start_ticks: fields.get(START_TICKS_INDEX)?.parse().ok()?,
        })
    };
    parse().map(Some).ok_or_else(|| transient_error(format!("cannot parse {path}")))
}

fn boot_id() -> Result<String, ProviderError> {
    let text = std::fs::read_to_string(BOOT_ID_PATH);
    Ok(text.map_err(|error| file_error("read", Path::new(BOOT_ID_PATH), &error))?.trim().into())
}
