//! A process that outlives its parent, and is identified by its id, start time and boot.
//!
//! **Invariant.** The program runs only after the process has been recorded on disk, so a crash of
//! the parent leaves no process that cannot be found.

use crate::error::{file_error, transient};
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

/// Waits for a line from the parent, and exits if the parent dies first.
const GATE: &str = "read -r line && exec \"$@\" </dev/null";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// How long a process may take to exit after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process that was running when it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its id, which is also that of its process group.
    pub pid: i32,
    /// Its start time, in ticks since the boot.
    started: u64,
}

impl Process {
    /// Starts a program in `directory`, with its stdout and stderr in `log`.
    pub(super) async fn start(
        command: &[OsString],
        directory: &Path,
        log: File,
        record: &Path,
    ) -> Result<Process, ProviderError> {
        let shell = Path::new("/bin/sh");
        let failed = |error| file_error("run", shell, &error);
        let mut gate = Command::new(shell);
        gate.args(["-c", GATE, "sh"]).args(command).current_dir(directory).process_group(0);
        // These belong to the service's own systemd unit.
        gate.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC").env_remove("WATCHDOG_PID");
        gate.stdin(Stdio::piped()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        let mut child = gate.spawn().map_err(failed)?;
        let exited = || transient("the machine's process exited immediately");
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(exited)?;
        let started = stat(pid)?.ok_or_else(exited)?.started;
        super::write(record, format!("{pid} {started} {}\n", boot_id()?).as_bytes())?;
        let mut stdin = child.stdin.take().ok_or_else(exited)?;
        stdin.write_all(b"\n").await.map_err(failed)?;
        // Tokio reaps the dropped child when it exits.
        Ok(Process { pid, started })
    }

    /// The recorded process, if it is running.
    pub(super) fn find(record: &Path) -> Result<Option<Process>, ProviderError> {
        let text = match std::fs::read_to_string(record) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error("read", record, &error)),
        };
        let damaged = || transient(format!("{} does not identify a process", record.display()));
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [pid, started, boot] = fields.as_slice() else { return Err(damaged()) };
        let pid = pid.parse().ok().filter(|pid| *pid > 1).ok_or_else(damaged)?;
        let process = Process { pid, started: started.parse().map_err(|_| damaged())? };
        Ok((*boot == boot_id()? && process.is_running()?).then_some(process))
    }

    /// Whether it still runs.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub fn is_running(self) -> Result<bool, ProviderError> {
        // The first thread of a killed process is a zombie while the others still hold its files.
        let is_alive = |stat: Stat| !stat.is_zombie || stat.threads > 1;
        Ok(stat(self.pid)?.is_some_and(|stat| stat.started == self.started && is_alive(stat)))
    }

    /// Kills it and its process group, and waits until it has exited.
    pub(super) async fn kill(self) -> Result<(), ProviderError> {
        let pid = self.pid;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.is_running()? {
            if Instant::now() > deadline {
                return Err(transient(format!("process {pid} did not exit after SIGKILL")));
            }
            match Pid::from_raw(pid).map(|group| kill_process_group(group, Signal::KILL)) {
                None | Some(Ok(()) | Err(rustix::io::Errno::SRCH)) => {}
                Some(Err(error)) => {
                    return Err(transient(format!("cannot kill process {pid}: {error}")));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Stat {
    is_zombie: bool,
    threads: u64,
    started: u64,
}

/// Reads `/proc/PID/stat`; none: there is no such process.
fn stat(pid: i32) -> Result<Option<Stat>, ProviderError> {
    let path = format!("/proc/{pid}/stat");
    let no_process = rustix::io::Errno::SRCH.raw_os_error();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(no_process) => return Ok(None),
        // A full descriptor table must not make a running machine appear stopped.
        Err(error) => return Err(file_error("read", Path::new(&path), &error)),
    };
    let text = String::from_utf8_lossy(&bytes);
    let parse = || {
        // The name, in parentheses, may contain anything.
        let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
        Some(Stat {
            is_zombie: matches!(*fields.first()?, "Z" | "X"),
            threads: fields.get(17)?.parse().ok()?,
            started: fields.get(19)?.parse().ok()?,
        })
    };
    parse().map(Some).ok_or_else(|| transient(format!("cannot parse {path}")))
}

fn boot_id() -> Result<String, ProviderError> {
    let text = std::fs::read_to_string(BOOT_ID);
    Ok(text.map_err(|error| file_error("read", Path::new(BOOT_ID), &error))?.trim().into())
}
