//! The custom health check: a program that the operator configures, and whose exit code indicates
//! whether the node is healthy.
//!
//! It runs as the agent's user, with an empty environment, in its own process group, and with a
//! timeout. A check that times out has failed, and its whole process group is killed.

use crate::limits::{HEALTH_CHECK_STDOUT_BYTES_MAX, HEALTH_CHECK_TIMEOUT_MS, HEALTH_CHECK_TTL_MS};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{self, Child, ChildStdout};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};
use yard_common::format_duration;

/// How long a success is cached, so that a burst of jobs does not run the check once per job.
const SUCCESS_TTL: Duration = Duration::from_millis(HEALTH_CHECK_TTL_MS);
/// How long stdout is still read after a failed check has exited. A process that the check left
/// behind may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The length to which the reason for a failure is truncated.
const REASON_CHARS_MAX: usize = 200;

/// The custom health check. Only one run is in progress at a time.
#[derive(Debug)]
pub(crate) struct CustomCheck {
    argv: Vec<String>,
    last_success_at: Mutex<Option<Instant>>,
}

impl CustomCheck {
    pub(crate) fn new(argv: Vec<String>) -> CustomCheck {
        CustomCheck { argv, last_success_at: Mutex::new(None) }
    }

    /// Whether a check is configured.
    pub(crate) fn is_configured(&self) -> bool {
        !self.argv.is_empty()
    }

    /// Runs the check, unless it has recently succeeded. Succeeds if no check is configured.
    ///
    /// # Errors
    /// Why the node is unhealthy: the last line of the check's stdout, or its exit status.
    pub(crate) async fn run_unless_cached(&self) -> Result<(), String> {
        let last_success_at = self.last_success_at.lock().await;
        if last_success_at.is_some_and(|succeeded_at| succeeded_at.elapsed() < SUCCESS_TTL) {
            return Ok(());
        }
        self.run_and_cache_success(last_success_at).await
    }

    /// Runs the check, ignoring a cached success.
    ///
    /// # Errors
    /// As for [`CustomCheck::run_unless_cached`].
    pub(crate) async fn run_uncached(&self) -> Result<(), String> {
        self.run_and_cache_success(self.last_success_at.lock().await).await
    }

    async fn run_and_cache_success(
        &self,
        mut last_success_at: MutexGuard<'_, Option<Instant>>,
    ) -> Result<(), String> {
        let outcome =
            run_with_timeout(&self.argv, Duration::from_millis(HEALTH_CHECK_TIMEOUT_MS)).await;
        *last_success_at = outcome.is_ok().then(Instant::now);
        outcome
    }
}

async fn run_with_timeout(argv: &[String], time_limit: Duration) -> Result<(), String> {
    let Some((program, args)) = argv.split_first() else { return Ok(()) };
    let mut command = process::Command::new(program);
    command.args(args).env_clear().current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(|error| format!("{program}: {error}"))?;
    let process_group = child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw);
    let result = timeout(time_limit, wait_for_result(&mut child)).await;
    // Always kill any processes that the check left behind.
    if let Some(process_group) = process_group {
        let _ = killpg(process_group, Signal::SIGKILL);
    }
    match result {
        Ok(outcome) => outcome.map_err(|reason| format!("{program}: {reason}")),
        Err(_) => {
            // The child was killed, so this wait is short.
            let _ = child.wait().await;
            Err(format!("{program}: timed out after {}", format_duration(time_limit.as_millis())))
        }
    }
}

/// Waits until the check has exited. The error is the last line of its stdout, or else its exit
/// status. Only the first `HEALTH_CHECK_STDOUT_BYTES_MAX` bytes of stdout are considered.
async fn wait_for_result(child: &mut Child) -> Result<(), String> {
    let mut pipe = child.stdout.take().expect("the check's stdout is piped");
    let mut stdout = Vec::new();
    let wait_result = tokio::select! {
        wait_result = child.wait() => wait_result,
        () = read_head(&mut pipe, &mut stdout) => child.wait().await,
    };
    let status = wait_result.map_err(|error| error.to_string())?;
    if status.success() {
        return Ok(());
    }
    let _ = timeout(DRAIN_TIMEOUT, read_head(&mut pipe, &mut stdout)).await;
    let stdout = String::from_utf8_lossy(&stdout);
    let last_line = stdout.lines().map(str::trim).rfind(|line| !line.is_empty());
    Err(last_line
        .map_or_else(|| status.to_string(), |line| line.chars().take(REASON_CHARS_MAX).collect()))
}

/// Reads until the pipe is closed, so that a full pipe does not block the check, and keeps the
/// first [`HEALTH_CHECK_STDOUT_BYTES_MAX`] bytes in `head`. Cancel-safe.
async fn read_head(pipe: &mut ChildStdout, head: &mut Vec<u8>) {
    let mut buffer = vec![0; HEALTH_CHECK_STDOUT_BYTES_MAX];
    while let Ok(len @ 1..) = pipe.read(&mut buffer).await {
        head.extend_from_slice(&buffer[..len]);
        head.truncate(HEALTH_CHECK_STDOUT_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_once(argv: Vec<String>) -> Result<(), String> {
        CustomCheck::new(argv).run_unless_cached().await
    }

    fn shell_argv(script: &str) -> Vec<String> {
        ["/bin/sh", "-c", script].map(String::from).into()
    }

    #[tokio::test]
    async fn a_failed_check_reports_its_last_line_or_exit_status() {
        assert_eq!(run_once(Vec::new()).await, Ok(()));
        assert_eq!(run_once(shell_argv("echo fine")).await, Ok(()));
        let reason =
            run_once(shell_argv("echo a; echo 'no link on ib0'; exit 2")).await.unwrap_err();
        assert_eq!(reason, "/bin/sh: no link on ib0");
        let reason = run_once(shell_argv("exit 3")).await.unwrap_err();
        assert_eq!(reason, "/bin/sh: exit status: 3");
        let reason = run_once(vec!["/does/not/exist".to_string()]).await.unwrap_err();
        assert!(reason.starts_with("/does/not/exist: "), "{reason}");
    }

    #[tokio::test]
    async fn success_is_cached_briefly_and_failure_is_not() {
        let temp_dir = tempfile::tempdir().unwrap();
        let runs_file = temp_dir.path().join("runs");
        let run_count = || std::fs::read_to_string(&runs_file).unwrap_or_default().len();
        let script_exiting_with =
            |code| shell_argv(&format!("printf x >> {}; exit {code}", runs_file.display()));
        let passing_check = CustomCheck::new(script_exiting_with(0));
        assert_eq!(
            (
                passing_check.run_unless_cached().await,
                passing_check.run_unless_cached().await,
                run_count()
            ),
            (Ok(()), Ok(()), 1)
        );
        assert_eq!(
            (
                passing_check.run_uncached().await,
                passing_check.run_unless_cached().await,
                run_count()
            ),
            (Ok(()), Ok(()), 2)
        );
        let failing_check = CustomCheck::new(script_exiting_with(1));
        assert!(
            failing_check.run_unless_cached().await.is_err()
                && failing_check.run_unless_cached().await.is_err()
        );
        assert_eq!(run_count(), 4);
    }

    #[tokio::test]
    async fn a_check_has_no_environment_and_does_not_block_on_large_output() {
        let script = "[ -z \"$HOME$CARGO_MANIFEST_DIR\" ] || exit 9; yes | head -c 300000; exit 4";
        assert_eq!(run_once(shell_argv(script)).await.unwrap_err(), "/bin/sh: y");
    }

    #[tokio::test]
    async fn a_background_process_that_holds_stdout_does_not_change_the_result() {
        assert_eq!(run_once(shell_argv("sleep 1000 & exit 0")).await, Ok(()));
        let reason = run_once(shell_argv("sleep 1000 & echo 'no link'; exit 2")).await.unwrap_err();
        assert_eq!(reason, "/bin/sh: no link");
    }

    #[tokio::test]
    async fn a_hung_check_is_killed_with_its_children() {
        let temp_dir = tempfile::tempdir().unwrap();
        let pid_file = temp_dir.path().join("pid");
        let script = format!("sleep 1000 & echo $! > {}; wait", pid_file.display());
        let reason =
            run_with_timeout(&shell_argv(&script), Duration::from_millis(300)).await.unwrap_err();
        assert!(reason.ends_with("timed out after 300ms"), "{reason}");
        let pid = std::fs::read_to_string(&pid_file).unwrap();
        // The kill is asynchronous, and the orphan remains a zombie until its new parent reaps it.
        let is_alive = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
            stat.is_ok_and(|stat| !stat.contains(") Z "))
        };
        let deadline = std::time::Instant::now() + Duration::from_secs(30);
        while is_alive() {
            assert!(std::time::Instant::now() < deadline, "the check's child is still alive");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
