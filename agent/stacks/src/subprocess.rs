//! Runs a program with a deadline and a limit on its output, without starting a thread.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long to wait for a killed program to exit. The wait is limited, because a program in an
/// uninterruptible sleep does not exit.
const EXIT_WAIT: Duration = Duration::from_millis(200);

/// What a program wrote.
pub(crate) struct Output {
    pub(crate) stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl Output {
    /// The first line of the program's error message.
    pub(crate) fn error_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.stderr);
        let line = text.lines().find(|line| !line.is_empty()).unwrap_or("no error message");
        crate::field_limits::shorten(line.trim_start_matches("Error: "))
    }
}

/// Runs a program until it closes its output. Then kills it, and its process group if it leads one.
pub(crate) fn run(
    command: &mut Command,
    input: &[u8],
    deadline: Instant,
    output_bytes_max: usize,
) -> io::Result<Output> {
    // Pass the input in a file, because a write to a full pipe would block this process.
    let input_file = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    input_file.write_all_at(input, 0)?;
    let mut child =
        command.stdin(input_file).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().map(OwnedFd::from);
    let stderr = child.stderr.take().map(OwnedFd::from);
    let output =
        read_output([stdout, stderr].map(|fd| fd.map(File::from)), deadline, output_bytes_max);
    kill_and_reap(&mut child);
    output
}

fn read_output(
    mut pipes: [Option<File>; 2],
    deadline: Instant,
    output_bytes_max: usize,
) -> io::Result<Output> {
    let mut outputs = [Vec::new(), Vec::new()];
    let mut buffer = vec![0; 64 * 1024];
    while pipes.iter().any(Option::is_some) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out"));
        }
        let to_poll_fd = |pipe| PollFd::new(File::as_fd(pipe), PollFlags::POLLIN);
        let mut poll_fds: Vec<_> = pipes.iter().flatten().map(to_poll_fd).collect();
        match poll(&mut poll_fds, PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let readiness: Vec<bool> = poll_fds.iter().map(|fd| fd.any() == Some(true)).collect();
        let open_pipes = pipes.iter_mut().zip(&mut outputs).filter(|(pipe, _)| pipe.is_some());
        for ((slot, output), is_ready) in open_pipes.zip(readiness) {
            let Some(pipe) = slot.as_mut().filter(|_| is_ready) else { continue };
            match pipe.read(&mut buffer)? {
                0 => *slot = None,
                read_len => output.extend_from_slice(&buffer[..read_len]),
            }
            if output.len() > output_bytes_max {
                return Err(io::Error::other(format!("output exceeds {output_bytes_max} bytes")));
            }
        }
    }
    let [stdout, stderr] = outputs;
    Ok(Output { stdout, stderr })
}

fn kill_and_reap(child: &mut Child) {
    // Errors mean that the child leads no group, or has exited. The signals cannot reach an
    // unrelated process, because the child's id is not reused until it is reaped.
    let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
    let _ = child.kill();
    let deadline = Instant::now() + EXIT_WAIT;
    while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_shell(script: &str, timeout_ms: u64) -> io::Result<Output> {
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);
        let output_bytes_max = 100;
        run(Command::new("sh").args(["-c", script]), b"input", deadline, output_bytes_max)
    }

    #[test]
    fn time_and_output_are_limited() {
        let output = run_shell("cat; echo Error: no >&2", 30_000).unwrap();
        assert_eq!((&output.stdout[..], output.error_line().as_str()), (&b"input"[..], "no"));
        let error_text = |result: io::Result<Output>| result.err().unwrap().to_string();
        assert_eq!(error_text(run_shell("exec sleep 60", 20)), "timed out");
        assert_eq!(error_text(run_shell("exec yes", 30_000)), "output exceeds 100 bytes");
    }
}
