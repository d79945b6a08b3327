//! Runs a package installer: prints its output with credentials redacted, keeps the tail of that
//! output, and monitors free disk space.

use super::{PackageFailure, diagnosis};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use yard_agent_base::disk;
use yard_common::limits::DISK_RESERVE_PERCENT;

/// How much of the output is kept to find the cause of a failure.
const OUTPUT_TAIL_BYTES_MAX: usize = 64 * 1024;
/// The length limit of an output line. Longer lines are split.
const LINE_BYTES_MAX: u64 = 8 * 1024;
/// The time between two checks of the process and the disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long output is still read after the installer's exit, if a leftover process keeps the pipe
/// open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the disk may be nearly full before the installer is killed. The agent evicts unused
/// cache entries in the meantime.
const DISK_LOW_TIMEOUT: Duration = Duration::from_secs(15);

/// How an installer exited, and the tail of its output.
pub(super) struct ProcessOutput {
    pub(super) status: ExitStatus,
    pub(super) output_tail: String,
}

/// Runs an installer until it exits. Kills it if the disk that holds `install_dir` stays nearly
/// full.
pub(super) fn run(
    mut command: Command,
    install_dir: &Path,
    node_name: &str,
) -> Result<ProcessOutput, PackageFailure> {
    let program_name = command.get_program().to_string_lossy().into_owned();
    let io_failure =
        |error: io::Error| PackageFailure::node_error(format!("{program_name}: {error}"));
    let (reader, writer) = io::pipe().map_err(io_failure)?;
    command.stdin(Stdio::null()).stderr(writer.try_clone().map_err(io_failure)?).stdout(writer);
    let mut child = command.spawn().map_err(io_failure)?;
    // Dropping the command closes this process's write ends of the pipe. The reader then gets EOF
    // when the child and its descendants have exited.
    drop(command);
    let line_rx = spawn_line_reader(reader);
    let mut output_tail = Vec::new();
    let mut disk_low_since = None;
    let mut exited_at = None;
    let mut next_poll_at = Instant::now() + POLL_INTERVAL;
    loop {
        match line_rx.recv_timeout(next_poll_at.saturating_duration_since(Instant::now())) {
            Ok(line) => {
                // Ignore write errors: the job's log may no longer have a reader.
                let _ = io::stdout().write_all(line.as_bytes());
                output_tail.extend_from_slice(line.as_bytes());
                output_tail.drain(..output_tail.len().saturating_sub(OUTPUT_TAIL_BYTES_MAX));
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if Instant::now() < next_poll_at {
            continue;
        }
        next_poll_at = Instant::now() + POLL_INTERVAL;
        if child.try_wait().map_err(io_failure)?.is_some() {
            // The child's last lines, which name the error, may still be in the pipe.
            if exited_at.get_or_insert_with(Instant::now).elapsed() >= DRAIN_TIMEOUT {
                break;
            }
            continue;
        }
        let Some(low_resource) = disk::detect_shortage(install_dir) else {
            disk_low_since = None;
            continue;
        };
        if disk_low_since.get_or_insert_with(Instant::now).elapsed() >= DISK_LOW_TIMEOUT {
            let _ = child.kill();
            return Err(PackageFailure::node_error(format!(
                "not enough disk space for packages: less than {DISK_RESERVE_PERCENT}% of \
                 the disk's {low_resource} are free on node {node_name}"
            )));
        }
    }
    let status = child.wait().map_err(io_failure)?;
    Ok(ProcessOutput { status, output_tail: String::from_utf8_lossy(&output_tail).into_owned() })
}

/// Reads a pipe line by line on a new thread, and redacts the credentials in URLs.
fn spawn_line_reader(pipe: io::PipeReader) -> Receiver<String> {
    let (sender, receiver) = sync_channel(16);
    std::thread::spawn(move || {
        let mut pipe = BufReader::new(pipe);
        let mut line = Vec::new();
        while let Ok(1..) = pipe.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            if sender.send(diagnosis::redact_credentials(&String::from_utf8_lossy(&line))).is_err()
            {
                return;
            }
            line.clear();
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a busy node, the reader thread may receive the last lines only after the exit. A
    /// background process that writes late simulates that.
    #[test]
    fn output_that_arrives_after_the_exit_is_kept() {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "echo Using Python; (sleep 1.2; echo error: the cause) & exit 1"]);
        let process_output = run(shell, &std::env::temp_dir(), "n1").unwrap();
        assert_eq!(process_output.output_tail, "Using Python\nerror: the cause\n");
    }
}
