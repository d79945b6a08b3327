//! One run of the pool's setup script.
//!
//! The script runs in its own process group and, where cgroups are available, in its own cgroup.
//! The process group is killed when the script exits. After a failure or an interruption, processes
//! that have left the group are killed too. After a success they keep running, so that the script
//! can start daemons.

use super::SetupContext;
use super::output::SetupLog;
use crate::driver::Orphans;
use crate::limits::SETUP_KILL_TIMEOUT_MS;
use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, User, geteuid};
use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};
use yard_common::format_duration;
use yard_common::spec::interpreter::normalize_script;
use yard_core::command::PoolSetupScript;

/// How long the pipe is still read after the script exits. A daemon may hold it open forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether killed processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A wrapper that waits for a line on stdin before it runs the setup script. The agent moves the
/// wrapper into the cgroup before sending that line, so that all of the script's children start
/// there.
const GATE_SCRIPT: &str = "read -r _ && exec /bin/bash -c \"$1\" setup </dev/null";

/// The parameters of one run.
#[derive(Debug)]
pub(super) struct SetupRun<'a> {
    pub(super) context: &'a SetupContext,
    pub(super) number: u32,
    pub(super) setup: &'a PoolSetupScript,
    pub(super) pool: &'a str,
}

/// The outcome of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    Succeeded,
    Failed(RunFailure),
    /// The agent is stopping, or the desired setup has changed.
    Interrupted,
}

/// The details of a failed run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RunFailure {
    /// The text that completes "the setup failed with ...", such as `exit code 3`.
    pub(super) cause: String,
    /// The script's last line of output, if any.
    pub(super) last_line: String,
    /// The end of the script's output.
    pub(super) log_tail: String,
    /// The exit code, if the script exited normally.
    pub(super) exit_code: Option<i32>,
}

impl RunFailure {
    pub(super) fn from_cause(cause: impl Into<String>) -> RunFailure {
        RunFailure { cause: cause.into(), ..RunFailure::default() }
    }
}

/// The environment entry, `NAME=value`, that identifies all processes of a run.
fn marker_entry(context: &SetupContext, run_number: u32) -> String {
    format!("{MARKER_VARIABLE}={}", marker_value(context, run_number))
}

/// The environment variable that marks the processes of a run, so that they can be found without
/// cgroups.
const MARKER_VARIABLE: &str = "YARD_SETUP_RUN";

fn marker_value(context: &SetupContext, run_number: u32) -> String {
    format!("{}:{run_number}", context.paths.root().display())
}

fn cgroup_name(run_number: u32) -> String {
    format!("setup-{run_number}")
}

/// Kills all remaining processes of a run, and waits for them to exit.
pub(super) async fn kill_leftovers(context: &SetupContext, run_number: u32) {
    let cgroup = context.cgroups.cgroup_named(&cgroup_name(run_number));
    let main_processes = Vec::new();
    let mut orphans = Orphans::new(cgroup, marker_entry(context, run_number), main_processes);
    let deadline = Instant::now() + Duration::from_millis(SETUP_KILL_TIMEOUT_MS);
    loop {
        // This blocks: it reads the environment of every process on the node.
        let kill_task = tokio::task::spawn_blocking(move || {
            let have_all_exited = orphans.kill_remaining();
            (orphans, have_all_exited)
        });
        let (returned_orphans, have_all_exited) =
            kill_task.await.expect("killing processes does not panic");
        if have_all_exited {
            return;
        }
        if Instant::now() >= deadline {
            tracing::warn!(run = run_number, "setup processes have not exited after being killed");
            return;
        }
        orphans = returned_orphans;
        sleep(POLL_INTERVAL).await;
    }
}

/// How the wait for the script finished.
enum WaitOutcome {
    Exited(ExitStatus),
    WaitFailed(io::Error),
    TimedOut,
    Interrupted,
}

impl SetupRun<'_> {
    /// Runs the script until it exits or times out, or `interrupt` completes.
    pub(super) async fn execute(self, interrupt: impl Future<Output = ()>) -> RunOutcome {
        let mut log = SetupLog::create(&self.context.paths, self.number).await;
        let (mut child, mut pipe) = match self.start().await {
            Ok(child_and_pipe) => child_and_pipe,
            Err(error) => {
                return RunOutcome::Failed(RunFailure::from_cause(format!(
                    "an error at startup: {error}"
                )));
            }
        };
        let process_group = process_group_of(&child);
        let time_limit = Duration::from_millis(self.setup.timeout_ms);
        let wait_outcome = tokio::select! {
            result = timeout(time_limit, supervise(&mut child, &mut pipe, &mut log)) => {
                match result {
                    Ok(Ok(status)) => WaitOutcome::Exited(status),
                    Ok(Err(error)) => WaitOutcome::WaitFailed(error),
                    Err(_) => WaitOutcome::TimedOut,
                }
            }
            () = interrupt => WaitOutcome::Interrupted,
        };
        // If the script has exited, its process group was already killed, and the group id may have
        // been reused.
        let has_exited = matches!(wait_outcome, WaitOutcome::Exited(_));
        if !has_exited && let Some(process_group) = process_group {
            kill_process_group(process_group);
        }
        let failure_with_log = |cause, exit_code| RunFailure {
            cause,
            last_line: log.last_line(),
            log_tail: log.tail(),
            exit_code,
        };
        let outcome = match wait_outcome {
            WaitOutcome::Exited(status) if status.success() => return RunOutcome::Succeeded,
            WaitOutcome::Exited(status) => {
                RunOutcome::Failed(failure_with_log(describe_exit(status), status.code()))
            }
            WaitOutcome::WaitFailed(error) => RunOutcome::Failed(RunFailure::from_cause(format!(
                "an unknown exit status: {error}"
            ))),
            WaitOutcome::TimedOut => {
                let cause = format!("a timeout after {}", format_duration(self.setup.timeout_ms));
                RunOutcome::Failed(failure_with_log(cause, None))
            }
            WaitOutcome::Interrupted => RunOutcome::Interrupted,
        };
        self.clean_up(&mut child).await;
        outcome
    }

    /// Reaps the script, and kills all its remaining processes.
    async fn clean_up(&self, child: &mut Child) {
        // The script has exited or was killed, so this wait is short.
        let _ = timeout(Duration::from_millis(SETUP_KILL_TIMEOUT_MS), child.wait()).await;
        kill_leftovers(self.context, self.number).await;
    }

    /// Starts the script. Returns its process, and the pipe with its stdout and stderr.
    async fn start(&self) -> io::Result<(Child, pipe::Receiver)> {
        let (sender, receiver) = pipe::pipe()?;
        let write_end = sender.into_blocking_fd()?;
        let mut command = Command::new("/bin/bash");
        command.args(["-c", GATE_SCRIPT, "setup", &*normalize_script(&self.setup.script)]);
        command.env_clear().envs(self.setup.variables.iter().map(|(name, value)| (name, value)));
        let defaults = [
            ("HOME", home_dir()),
            ("PATH", self.context.options.search_path.clone()),
            ("LANG", "C.UTF-8".into()),
            ("YARD_NODE_NAME", self.context.node_name.clone()),
            ("YARD_POOL", self.pool.to_string()),
            (MARKER_VARIABLE, marker_value(self.context, self.number)),
        ];
        for (name, value) in defaults {
            // The setup's own variables may override `HOME`, `PATH` and `LANG`. Validation rejects
            // the `YARD_` names.
            if !self.setup.variables.iter().any(|(defined_name, _)| defined_name == name) {
                command.env(name, value);
            }
        }
        command.current_dir("/").process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(write_end.try_clone()?).stderr(write_end);
        let mut child = command.spawn()?;
        // The command holds the pipe's write end, which would prevent EOF.
        drop(command);
        if let Some(pid) = child.id() {
            self.move_to_cgroup(pid);
        }
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(b"go\n").await?;
        }
        Ok((child, receiver))
    }

    /// Moves the waiting wrapper into the run's cgroup, where all its descendants can be found.
    /// Also resets the wrapper's OOM score, and removes the empty cgroups of earlier runs.
    fn move_to_cgroup(&self, pid: u32) {
        // Reset the low OOM score that the process inherits from the agent.
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        self.context.cgroups.remove_empty_cgroups(|name| name.starts_with("setup-"));
        let cgroup = self.context.cgroups.cgroup_named(&cgroup_name(self.number));
        let Some(cgroup_dir) = cgroup.v2_directory().or(cgroup.v1_directories().next()) else {
            return;
        };
        let move_result = fs::create_dir_all(cgroup_dir)
            .and_then(|()| fs::write(cgroup_dir.join("cgroup.procs"), pid.to_string()));
        if let Err(error) = move_result {
            let cgroup_path = cgroup_dir.display();
            tracing::warn!(%error, group = %cgroup_path, "cannot move the setup into its cgroup");
        }
    }
}

/// The home directory of the agent's user.
fn home_dir() -> String {
    let user = User::from_uid(geteuid()).ok().flatten();
    user.map_or_else(|| "/".to_string(), |user| user.dir.to_string_lossy().into_owned())
}

/// Copies the script's output to the log until the script exits, and returns its status.
async fn supervise(
    child: &mut Child,
    pipe: &mut pipe::Receiver,
    log: &mut SetupLog,
) -> io::Result<ExitStatus> {
    let process_group = process_group_of(child);
    let mut log_copy = Box::pin(log.copy_from(pipe));
    let mut is_eof = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut log_copy, if !is_eof => is_eof = true,
        }
    };
    // Kill the rest of the process group, which also closes its ends of the pipe.
    if let Some(process_group) = process_group {
        kill_process_group(process_group);
    }
    if !is_eof {
        let _ = timeout(DRAIN_TIMEOUT, log_copy).await;
    }
    Ok(status)
}

/// The process group that the script leads; `None` once the script has been reaped.
fn process_group_of(child: &Child) -> Option<Pid> {
    child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw)
}

fn kill_process_group(process_group: Pid) {
    if let Err(errno) = killpg(process_group, Signal::SIGKILL)
        && errno != Errno::ESRCH
    {
        tracing::warn!(%errno, "cannot kill the setup's processes");
    }
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => match yard_common::cause::signal_name(signal) {
            Some(name) => format!("signal {name}"),
            None => format!("signal {signal}"),
        },
        (None, None) => status.to_string(),
    }
}
