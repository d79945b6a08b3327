//! Runs the program of the burn-in test. Like the custom health check, the program runs as the
//! agent's user, with an empty environment, and in its own process group.
//!
//! **Invariant:** the process group does not outlive the run, even if the agent is killed.

use crate::limits::BURN_IN_OUTPUT_BYTES_MAX;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::timeout;
use yard_common::format_duration;
use yard_common::limits::CONDITION_BYTES_MAX;

/// The script of the *guard*, a shell that leads the test's process group. The guard kills the
/// whole group once its stdin is closed, which happens when the run ends or the agent dies.
const GUARD_SCRIPT: &str = "read -r line; kill -s KILL 0";
/// How long output is still read after the test has exited. A process that has left the group may
/// keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the test. Dropping the future kills the test's processes.
///
/// # Errors
/// How the test failed, with the end of its stdout and stderr.
pub(super) async fn run(argv: &[String], time_limit: Duration) -> Result<(), String> {
    let Some((program, args)) = argv.split_first() else { return Ok(()) };
    let mut output = Vec::new();
    let failure = match timeout(time_limit, run_to_exit(program, args, &mut output)).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("failed ({status})"),
        Ok(Err(error)) => format!("cannot run {program}: {error}"),
        Err(_) => format!("timed out after {}", format_duration(time_limit.as_millis())),
    };
    let output = String::from_utf8_lossy(&output);
    tracing::warn!(why = failure, output = &*output, "burn-in test failed");
    Err(with_last_output(format!("the burn-in test {failure}"), &output))
}

async fn run_to_exit(
    program: &str,
    args: &[String],
    output: &mut Vec<u8>,
) -> io::Result<ExitStatus> {
    let mut guard = Command::new("/bin/sh")
        .args(["-c", GUARD_SCRIPT])
        .env_clear()
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let process_group = guard.id().and_then(|pid| i32::try_from(pid).ok());
    let (writer, mut reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    let mut child = Command::new(program)
        .args(args)
        .env_clear()
        .current_dir("/")
        .process_group(process_group.expect("the guard has not been awaited"))
        .kill_on_drop(true)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = read_tail(&mut reader, output) => child.wait().await?,
    };
    // `wait` first closes the guard's stdin, so the guard kills the remaining processes.
    guard.wait().await?;
    let _ = timeout(DRAIN_TIMEOUT, read_tail(&mut reader, output)).await;
    Ok(status)
}

/// Reads until the pipe is closed, and keeps the last [`BURN_IN_OUTPUT_BYTES_MAX`]. Cancel-safe.
async fn read_tail(reader: &mut pipe::Receiver, tail: &mut Vec<u8>) {
    let mut buffer = vec![0; BURN_IN_OUTPUT_BYTES_MAX];
    while let Ok(len @ 1..) = reader.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..len]);
        tail.drain(..tail.len().saturating_sub(BURN_IN_OUTPUT_BYTES_MAX));
    }
}

/// Appends as much of the end of `output` as fits in the message of a health condition. Drops lines
/// without letters or digits, such as table borders.
fn with_last_output(failure: String, output: &str) -> String {
    let lines = output.lines().filter(|line| line.contains(char::is_alphanumeric));
    let lines: Vec<String> =
        lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let text = lines.join("; ");
    let free_bytes = CONDITION_BYTES_MAX.saturating_sub(failure.len() + ": ".len());
    match &text[text.ceil_char_boundary(text.len().saturating_sub(free_bytes))..] {
        "" => failure,
        last_output => format!("{failure}: {last_output}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str, time_limit_ms: u64) -> Result<(), String> {
        let argv = ["/bin/sh", "-c", script].map(String::from);
        run(&argv, Duration::from_millis(time_limit_ms)).await
    }

    #[tokio::test]
    async fn a_failure_message_includes_the_end_of_stdout_and_stderr() {
        assert_eq!(run_script("sleep 1000 & echo fine", 30_000).await, Ok(()));
        let script = "seq 50000; echo 'GPU  3'; echo Fail >&2; echo +---+; exit 2";
        let reason = run_script(script, 30_000).await.unwrap_err();
        assert!(reason.starts_with("the burn-in test failed (exit status: 2): "), "{reason}");
        assert!(reason.ends_with("50000; GPU 3; Fail"), "{reason}");
        assert_eq!(reason.len(), CONDITION_BYTES_MAX);
        let reason = run(&["/absent".into()], Duration::from_secs(30)).await.unwrap_err();
        assert!(reason.starts_with("the burn-in test cannot run /absent: "), "{reason}");
    }

    #[tokio::test]
    async fn a_test_that_hangs_fails() {
        let reason = run_script("sleep 1000", 50).await.unwrap_err();
        assert_eq!(reason, "the burn-in test timed out after 50ms");
    }
}
