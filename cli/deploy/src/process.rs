//! Runs a local program with a time limit.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use yard_common::spec::time::format_duration;

/// How much of each output stream is read. The node list of a large cluster is the longest output.
const OUTPUT_BYTES_MAX: u64 = 256 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a program.
#[derive(Debug)]
pub(crate) struct Output {
    /// `None` if a signal killed the program.
    pub(crate) exit_code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    pub(crate) fn is_success(&self) -> bool {
        self.exit_code == Some(0)
    }
}

/// Runs `command` with `input` as its stdin.
///
/// # Errors
/// If the program cannot be started, or is still running after `timeout`.
pub(crate) fn run(
    command: &mut Command,
    input: impl Read + Send,
    timeout: Duration,
) -> io::Result<Output> {
    run_into(command, input, /* stdout_file */ None, timeout)
}

/// Like [`run`]. If there is a `stdout_file`, it receives the stdout instead of the result.
pub(crate) fn run_into(
    command: &mut Command,
    mut input: impl Read + Send,
    stdout_file: Option<&File>,
    timeout: Duration,
) -> io::Result<Output> {
    // The output goes to files, because a background process of `ssh` would keep a pipe open after
    // the program has exited.
    let stdout = tempfile::tempfile()?;
    let stderr = tempfile::tempfile()?;
    command.stdin(Stdio::piped()).stderr(stderr.try_clone()?);
    command.stdout(stdout_file.unwrap_or(&stdout).try_clone()?);
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let deadline = Instant::now() + timeout;
    let status = std::thread::scope(|scope| {
        // A failure to copy the input is ignored: if the program exits without reading all of it,
        // the exit code gives the reason.
        scope.spawn(move || io::copy(&mut input, &mut stdin));
        while Instant::now() < deadline {
            match child.try_wait()? {
                Some(status) => return Ok(status),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
        child.kill()?;
        child.wait()?;
        let message = format!("no result after {}", format_duration(timeout.as_millis()));
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })?;
    Ok(Output { exit_code: status.code(), stdout: read_text(stdout)?, stderr: read_text(stderr)? })
}

fn read_text(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
