//! Runs a batch script, and forwards the job's signals to it.

use super::output::{StdioFiles, Tail};
use super::{
    Payload, connect_to_shim, environment, exit_of, state_directory, time_limit, write_pid_file,
};
use crate::failure::Failure;
use crate::syntax::time::format_local;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use yard_steps::protocol::{Exit, JobInfo};

/// The action of the sub-program that calls [`exec_script`].
pub(super) const EXEC_ACTION: &str = "exec";
/// How often `stop` checks whether all processes in the script's process group have exited.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A stop at most this long before the time limit is attributed to the limit, because the node and
/// the coordinator start counting at slightly different times.
const TIME_LIMIT_TOLERANCE_MS: u64 = 2_000;

/// Runs the script until it exits. `warnings` are written to its stderr.
pub(super) async fn supervise(
    payload: Payload,
    mut warnings: Vec<String>,
) -> Result<Exit, Failure> {
    let mut terminations =
        signal(SignalKind::terminate()).map_err(|error| Failure::io("handle signals", &error))?;
    let mut connection = connect_to_shim()?;
    let job = payload.settings.visibility.restrict(connection.describe().await?);
    let directory = state_directory()?;
    let variables = environment::build(&payload, &job, &directory, &mut warnings).await?;
    let settings = &payload.settings;
    let node_name = job.nodes[0].name.as_str();
    let numeric_variable =
        |name: &str| variables.get(name).and_then(|value| value.parse::<u64>().ok());
    let array_index = numeric_variable("SLURM_ARRAY_TASK_ID").map(|index| index as u32);
    let pattern_values = settings.description.pattern_values(
        numeric_variable("YARD_JOB_ID").unwrap_or(0),
        array_index,
        node_name,
    );
    let files = StdioFiles::open(settings, &pattern_values)?;
    // Until `tail` is dropped, it copies the script's new output from the files to this process's
    // stdout and stderr, so that `yard logs` shows it.
    let tail = Tail::start(&files);
    let log =
        |message: &str| drop(writeln!(&files.stderr, "{}-{node_name}: {message}", super::LOG_NAME));
    let last_cause = job.node_variables.get("YARD_LAST_CAUSE").map_or("", String::as_str);
    if !["", "Requeued"].contains(&last_cause) {
        log(&format!(
            "the job has restarted after {last_cause}; see `yard why {}`",
            pattern_values.array_job_id
        ));
    }
    warnings.iter().for_each(|warning| log(&format!("warning: {warning}")));

    let script_path = write_script(&directory, &payload.script)
        .map_err(|error| Failure::io("store the script", &error))?;
    let start_failure = |error: io::Error| Failure::io("start the script", &error);
    let mut command = Command::new(std::env::current_exe().map_err(start_failure)?);
    command.args([super::SUBPROGRAM, EXEC_ACTION]).arg(&script_path);
    command.args(&settings.arguments).env_clear().envs(&variables).process_group(0);
    let mut shell = files.attach(&mut command).and_then(Command::spawn).map_err(start_failure)?;
    let pid = shell
        .id()
        .and_then(|pid| Pid::from_raw(pid as i32))
        .expect("the shell has not been reaped");
    write_pid_file(pid.as_raw_nonzero().get() as u32)?;
    let signal_shell = |signal| kill_process(pid, signal).unwrap_or_default();
    let signal_timer = time_limit::send_signal_when_due(connection, settings.signal, signal_shell);
    tokio::select! {
        exit = wait(&mut shell) => {
            drop(tail);
            files.note_unshared_file(settings, node_name).await;
            if exit.as_ref().is_ok_and(|exit| !exit.is_success()) {
                files.note_error_file(node_name);
            }
            return exit;
        }
        never = signal_timer => match never {},
        _ = terminations.recv() => {}
    }
    log(&cancellation_message(pattern_values.raw_job_id, node_name).await);
    stop(shell, pid).await
}

/// Replaces this process with the script, whose pid is therefore known in time for
/// `SLURM_TASK_PID`. Returns an exit code only if the script cannot start.
pub(super) fn exec_script(path: &str, arguments: &[String]) -> u8 {
    let pid = std::process::id().to_string();
    let error = std::process::Command::new(path).args(arguments).env("SLURM_TASK_PID", pid).exec();
    let script = fs::read(path).unwrap_or_default();
    let first_line = script.split(|byte| *byte == b'\n').next().unwrap_or_default();
    report_exec_error(&String::from_utf8_lossy(first_line), &error)
}

/// Reports a program that cannot start, and returns the exit code for that.
pub(super) fn report_exec_error(program: &str, error: &io::Error) -> u8 {
    crate::program::print_to_stderr(&format!(
        "{}-{}: error: execve(): cannot run {program}: {error}\n",
        super::LOG_NAME,
        std::env::var("SLURMD_NODENAME").unwrap_or_default(),
    ));
    error.raw_os_error().unwrap_or(1) as u8
}

async fn cancellation_message(job_id: u64, node_name: &str) -> String {
    let reason = if has_reached_time_limit().await { " DUE TO TIME LIMIT" } else { "" };
    let now = format_local(yard_sdk::now_wall_ms());
    format!("error: *** JOB {job_id} ON {node_name} CANCELLED AT {now}{reason} ***")
}

fn write_script(directory: &Path, content: &[u8]) -> io::Result<PathBuf> {
    let path = directory.join("slurm_script");
    // An attempt's command may be started again on the same node.
    let _ = fs::remove_file(&path);
    OpenOptions::new().write(true).create_new(true).mode(0o700).open(&path)?.write_all(content)?;
    Ok(path)
}

async fn wait(shell: &mut Child) -> Result<Exit, Failure> {
    shell.wait().await.map(exit_of).map_err(|error| Failure::io("wait for the script", &error))
}

async fn has_reached_time_limit() -> bool {
    let Ok(mut connection) = connect_to_shim() else { return false };
    let has_expired = |job: JobInfo| {
        job.time_limit_ms
            .is_some_and(|limit_ms| job.elapsed_ms + TIME_LIMIT_TOLERANCE_MS >= limit_ms)
    };
    connection.describe().await.is_ok_and(has_expired)
}

/// Terminates the script and its children, and waits for all of them. Waiting only for the shell
/// would not suffice: without a trap it exits first, and the node would then kill the programs that
/// are still saving their state. The node kills everything after the job's grace period.
async fn stop(mut shell: Child, pid: Pid) -> Result<Exit, Failure> {
    let _ = kill_process_group(pid, Signal::CONT);
    let _ = kill_process_group(pid, Signal::TERM);
    let exit = wait(&mut shell).await;
    while test_kill_process_group(pid).is_ok() {
        tokio::time::sleep(GROUP_POLL_INTERVAL).await;
    }
    exit
}
