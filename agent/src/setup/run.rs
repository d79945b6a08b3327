//! One run of the setup.
//!
//! The script runs in its own process group and, where cgroups are available, in its own cgroup.
//! The process group is killed when the script exits. After a failure, all its other processes are
//! killed too; after a success, a daemon that left the process group keeps running.

use super::SetupContext;
use super::output::Output;
use crate::driver::Orphans;
use crate::limits::SETUP_KILL_MS;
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
use yard_common::spec::interpreter::plain_text;
use yard_core::command::Setup;

/// How long output is still read after the script exits. A daemon may hold the pipe open forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether killed processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Waits for a line on stdin before it runs the script, so that every process starts in the cgroup.
const GATE_SCRIPT: &str = "read -r _ && exec /bin/bash -c \"$1\" setup </dev/null";

/// The parameters of one run.
#[derive(Debug)]
pub(super) struct Run<'a> {
    pub(super) context: &'a SetupContext,
    pub(super) number: u32,
    pub(super) setup: &'a Setup,
    pub(super) pool: &'a str,
}

/// The outcome of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Failed(Failure),
    /// The agent is stopping, or the desired setup has changed.
    Interrupted,
}

/// The details of a failed run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Failure {
    /// A phrase that follows "failed with", such as `exit code 3`.
    pub(super) how: String,
    /// The script's last line of output, if any.
    pub(super) last_line: String,
    /// The end of the script's output.
    pub(super) tail: String,
    /// The exit code, if the script exited normally.
    pub(super) code: Option<i32>,
}

impl Failure {
    pub(super) fn of(how: impl Into<String>) -> Failure {
        Failure { how: how.into(), ..Failure::default() }
    }
}

/// The environment entry, `NAME=value`, that identifies all processes of a run.
fn marker_entry(context: &SetupContext, number: u32) -> String {
    format!("{MARKER_VARIABLE}={}", marker_value(context, number))
}

const MARKER_VARIABLE: &str = "YARD_SETUP_RUN";

fn marker_value(context: &SetupContext, number: u32) -> String {
    format!("{}:{number}", context.paths.root().display())
}

fn cgroup_name(number: u32) -> String {
    format!("setup-{number}")
}

/// Kills all remaining processes of a run, and waits for them to exit.
pub(super) async fn kill_leftovers(context: &SetupContext, number: u32) {
    let group = context.cgroups.find(&cgroup_name(number));
    let mut orphans = Orphans::new(group, marker_entry(context, number), Vec::new());
    let deadline = Instant::now() + Duration::from_millis(SETUP_KILL_MS);
    loop {
        // This blocks: it reads the environment of every process on the node.
        let sweep = tokio::task::spawn_blocking(move || {
            let all_exited = orphans.kill();
            (orphans, all_exited)
        });
        let (remaining, all_exited) = sweep.await.expect("looking at processes does not panic");
        if all_exited {
            return;
        }
        if Instant::now() >= deadline {
            tracing::warn!(run = number, "setup processes have not exited after being killed");
            return;
        }
        orphans = remaining;
        sleep(POLL_INTERVAL).await;
    }
}

impl Run<'_> {
    /// Runs the script until it exits or times out, or `interrupt` completes.
    pub(super) async fn finish(self, interrupt: impl Future<Output = ()>) -> Outcome {
        let mut output = Output::begin(&self.context.paths, self.number).await;
        let (mut child, mut pipe) = match self.start().await {
            Ok(started) => started,
            Err(error) => {
                return Outcome::Failed(Failure::of(format!("an error at startup: {error}")));
            }
        };
        let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
        let time_limit = Duration::from_millis(self.setup.timeout_ms);
        let result = tokio::select! {
            result = timeout(time_limit, supervise(&mut child, &mut pipe, &mut output)) => {
                Some(result)
            }
            () = interrupt => None,
        };
        // If the script has exited, its group was already killed, and the id may have been reused.
        if let Some(group) = group.filter(|_| !matches!(result, Some(Ok(Ok(_))))) {
            kill_group(group);
        }
        let failed =
            |how, code| Failure { how, last_line: output.last_line(), tail: output.tail(), code };
        let failure = match result {
            Some(Ok(Ok(status))) if status.success() => None,
            Some(Ok(Ok(status))) => Some(failed(describe_exit(status), status.code())),
            Some(Ok(Err(error))) => Some(Failure::of(format!("an unknown exit status: {error}"))),
            Some(Err(_)) => {
                let how = format!("a timeout after {}", format_duration(self.setup.timeout_ms));
                Some(failed(how, None))
            }
            None => {
                self.clean_up(&mut child).await;
                return Outcome::Interrupted;
            }
        };
        match failure {
            None => Outcome::Done,
            Some(failure) => {
                self.clean_up(&mut child).await;
                Outcome::Failed(failure)
            }
        }
    }

    /// Reaps the script, and kills all its remaining processes.
    async fn clean_up(&self, child: &mut Child) {
        // The script has exited or was killed, so this wait is short.
        let _ = timeout(Duration::from_millis(SETUP_KILL_MS), child.wait()).await;
        kill_leftovers(self.context, self.number).await;
    }

    async fn start(&self) -> io::Result<(Child, pipe::Receiver)> {
        let (sender, receiver) = pipe::pipe()?;
        let write_end = sender.into_blocking_fd()?;
        let mut command = Command::new("/bin/bash");
        command.args(["-c", GATE_SCRIPT, "setup", &*plain_text(&self.setup.command)]);
        command.env_clear().envs(self.setup.variables.iter().map(|(name, value)| (name, value)));
        let defaults = [
            ("HOME", home_dir()),
            ("PATH", self.context.options.path.clone()),
            ("LANG", "C.UTF-8".into()),
            ("YARD_NODE_NAME", self.context.node.clone()),
            ("YARD_POOL", self.pool.to_string()),
            (MARKER_VARIABLE, marker_value(self.context, self.number)),
        ];
        for (name, value) in defaults {
            // The setup's own variables override the first three. Validation rejects the other
            // names.
            if !self.setup.variables.iter().any(|(defined, _)| defined == name) {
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

    /// Moves the waiting process into the run's cgroup, where all its descendants can be found.
    fn move_to_cgroup(&self, pid: u32) {
        // Reset the low OOM score that the process inherits from the agent.
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        self.context.cgroups.remove_empty(|name| name.starts_with("setup-"));
        let group = self.context.cgroups.find(&cgroup_name(self.number));
        let Some(cgroup_dir) = group.v2().or(group.v1().next()) else { return };
        let entered = fs::create_dir_all(cgroup_dir)
            .and_then(|()| fs::write(cgroup_dir.join("cgroup.procs"), pid.to_string()));
        if let Err(error) = entered {
            let group = cgroup_dir.display();
            tracing::warn!(%error, %group, "cannot move the setup into its cgroup");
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
    output: &mut Output,
) -> io::Result<ExitStatus> {
    let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
    let mut copying = Box::pin(output.copy_from(pipe));
    let mut is_eof = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut copying, if !is_eof => is_eof = true,
        }
    };
    // Kill the rest of the process group, which also closes its ends of the pipe.
    if let Some(group) = group {
        kill_group(group);
    }
    if !is_eof {
        let _ = timeout(DRAIN_TIMEOUT, copying).await;
    }
    Ok(status)
}

fn kill_group(group: Pid) {
    if let Err(errno) = killpg(group, Signal::SIGKILL)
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
