//! The sub-program of `yard` that runs inside a Slurm job, on its first node.
//!
//! - `payload` carries the script, its environment and its settings from `sbatch` to the job.
//! - `batch` supervises the script, `environment` builds its variables, and `output` its files.
//! - `login_script` keeps Slurm's commands on the `PATH` of a login shell.
//! - `holder` is the command of a job without a script.
//! - `task` starts a task that needs its own command or environment, on any node of the job.
//! - `affinity` binds such a task to CPUs.
//! - `time_limit` sends the signal of `--signal`.
//! - `user_key` decrypts exported variables that a stored job has encrypted with a key file.
//! - `visibility` hides the CPUs and GPUs that a job has not requested.
//! - `directory_id` detects output files that the submitter cannot see.

mod affinity;
mod batch;
mod directory_id;
mod environment;
mod holder;
mod login_script;
mod output;
mod payload;
pub(crate) mod task;
mod time_limit;
mod user_key;
mod visibility;

pub(crate) use directory_id::DirectoryId;
pub(crate) use output::open_output_file;
pub(crate) use payload::{ENVIRONMENT_VARIABLE, Payload, Settings};
pub(crate) use visibility::Visibility;

use crate::failure::Failure;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use yard_proto::v1;
use yard_steps::client::Connection;
use yard_steps::protocol::{Exit, JobInfo};

/// The name of the sub-program. Stored jobs contain this name and the names of its actions, so none
/// of them may change.
pub(crate) const SUBPROGRAM: &str = "slurm-job";
/// The name with which its messages begin.
pub(crate) const LOG_NAME: &str = "slurmstepd";
/// The variable with the pid of the supervisor, whose stdout is the job's log in Trainyard.
pub(crate) const SUPERVISOR_PID_VARIABLE: &str = "YARD_SLURM_PID";
/// The file, in the job's state directory, with the pid of the batch shell or the holder.
const PID_FILE: &str = "pid";

/// What the sub-program does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Runs the job.
    Run,
    /// Runs a job with `checkpoint`.
    RunWithCheckpoint,
    /// Keeps a job without a script alive while its client, `salloc` or `srun`, is connected. Then
    /// makes the job exit.
    Attach,
    /// Sends a signal to the batch shell.
    SignalShell(i32),
    /// Sends a signal to the batch shell and its children.
    SignalGroup(i32),
}

/// The command line for an action.
pub(crate) fn command(action: Action) -> Vec<String> {
    let arguments = match action {
        Action::Run => vec!["run".into()],
        Action::RunWithCheckpoint => vec!["run-with-checkpoint".into()],
        Action::Attach => vec!["attach".into()],
        Action::SignalShell(signal) => vec!["signal-shell".into(), signal.to_string()],
        Action::SignalGroup(signal) => vec!["signal-group".into(), signal.to_string()],
    };
    [vec!["yard".into(), SUBPROGRAM.into()], arguments].concat()
}

/// The request that runs an action in a running task.
pub(crate) fn exec_start(job_id: u64, task: Option<u32>, action: Action) -> v1::ExecStart {
    v1::ExecStart {
        place: Some(v1::RankPlace { job_id, task, ..v1::RankPlace::default() }),
        words: command(action),
        ..v1::ExecStart::default()
    }
}

pub(crate) async fn run(arguments: &[String]) -> Result<u8, Failure> {
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["run" | "run-with-checkpoint", ..] => {
            let (mut payload, warnings) = Payload::from_job_variables()?;
            // The node appends arguments for `checkpoint.resume_flag`.
            payload.settings.arguments.extend_from_slice(&arguments[1..]);
            let exit = if payload.settings.description.is_batch {
                batch::supervise(payload, warnings).await?
            } else {
                holder::hold(&payload.settings).await?
            };
            Ok(exit_like(exit))
        }
        [batch::EXEC_ACTION, script, ..] => Ok(batch::exec_script(script, &arguments[2..])),
        [task::ACTION, ..] => task::exec(&arguments[1..]),
        ["attach"] => holder::attach(),
        ["signal-shell", signal] => signal_main_process(signal, kill_process),
        ["signal-group", signal] => signal_main_process(signal, kill_process_group),
        _ => Err(Failure::error("this job needs a later version of the node's agent")),
    }
}

/// A running job, with only the CPUs and GPUs that its steps may use.
pub(crate) fn visible_part(job: JobInfo) -> JobInfo {
    Settings::of_job(&job).unwrap_or_default().visibility.restrict(job)
}

/// How a child process has exited.
pub(crate) fn exit_of(status: ExitStatus) -> Exit {
    status.signal().map_or_else(|| Exit::Code(status.code().unwrap_or(1)), Exit::Signal)
}

/// Returns the exit code, or dies from the signal, so that the job has the status of its script.
fn exit_like(exit: Exit) -> u8 {
    if let Exit::Signal(signal) = exit {
        // Replacing the process is the only safe way to remove its signal handlers.
        let _ =
            Command::new("/bin/sh").args(["-c", &format!("ulimit -c 0; kill -{signal} $$")]).exec();
    }
    crate::step::exit_code(exit)
}

/// A private directory for the attempt's files on this node, which is created if needed.
fn state_directory() -> Result<PathBuf, Failure> {
    let variable =
        |name| std::env::var(name).map_err(|_| Failure::error(format!("{name} is not set")));
    let directory = PathBuf::from(variable("YARD_JOB_TEMP")?)
        .join(format!(".slurm-{}", variable("YARD_ATTEMPT")?));
    std::fs::create_dir_all(&directory)
        .map_err(|error| Failure::io("create the job's directory", &error))?;
    Ok(directory)
}

fn write_pid_file(pid: u32) -> Result<(), Failure> {
    let path = state_directory()?.join(PID_FILE);
    std::fs::write(path, pid.to_string())
        .map_err(|error| Failure::io("write the job's pid file", &error))
}

fn read_pid_file() -> Option<Pid> {
    let text = std::fs::read_to_string(state_directory().ok()?.join(PID_FILE)).ok()?;
    Pid::from_raw(text.parse().ok()?)
}

fn signal_main_process(
    signal: &str,
    kill: fn(Pid, Signal) -> rustix::io::Result<()>,
) -> Result<u8, Failure> {
    let signal = signal.parse().ok().and_then(Signal::from_named_raw);
    let (pid, signal) =
        read_pid_file().zip(signal).ok_or_else(|| Failure::plain("the script has not started"))?;
    kill(pid, signal).map_err(|error| Failure::plain(error.to_string()))?;
    Ok(0)
}

fn connect_to_shim() -> Result<Connection, Failure> {
    Connection::to_own_job()?.ok_or_else(|| Failure::error("the job does not have `launch: steps`"))
}
