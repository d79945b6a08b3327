//! The wording of failure reports: what happened to an attempt, and what to try.

use crate::text;
use yard_common::cause::{Fault, PrepareStep, start_error_text};
use yard_common::spec::time::DurationMs;
use yard_common::{Amounts, Bytes, ExitCause};

// The Linux `errno` values in `ExitCause::StartFailed`. They are defined here because the client
// also runs on other systems.
const ENOENT: i32 = 2;
const EACCES: i32 = 13;
const ENOTDIR: i32 = 20;

// The Linux signals that indicate a crash.
const SIGILL: i32 = 4;
const SIGABRT: i32 = 6;
const SIGBUS: i32 = 7;
const SIGFPE: i32 = 8;
const SIGSEGV: i32 = 11;

/// The circumstances of a task or attempt that did not succeed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The exit cause.
    pub cause: ExitCause,
    /// The task's name on the command line: `8`, or `8[6]` in an array.
    pub task: String,
    /// The failed attempt's number, so that hints can pass `--attempt`; `None` if it is the latest
    /// attempt.
    pub earlier_attempt: Option<u32>,
    /// The name of the job's owner.
    pub owner: String,
    /// What happens to the task next.
    pub next: NextAction,
    /// Whether the job runs in an image.
    pub has_image: bool,
    /// Set if the job uses its pool's default image, and the node could not use that image.
    pub pool_image: Option<PoolImage>,
    /// The network restrictions of the node's pool.
    pub networks: Option<Box<yard_common::egress::Policy>>,
    /// The program that could not be started, if known.
    pub program: Option<Program>,
    /// The job's time limit.
    pub time_limit_ms: Option<u64>,
    /// The job's resource limits on the node.
    pub limits: Option<Amounts>,
    /// Why the task was cancelled, if known.
    pub cancellation: Option<Cancellation>,
    /// The dependency that failed, if known.
    pub dependency: Option<Dependency>,
}

/// The default image of a pool.
#[derive(Clone, Debug)]
pub struct PoolImage {
    /// The pool's name.
    pub pool: String,
    /// The image's reference.
    pub reference: String,
}

/// What happens to a task after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// The task is not retried.
    Nothing,
    /// The task is retried.
    Retry,
    /// The node lacks a path that the job needs, so the task is retried on a node that has the
    /// path.
    Move,
}

/// The program that a node starts.
#[derive(Clone, Debug)]
pub enum Program {
    /// The launcher's program, such as `mpirun`.
    Launcher(&'static str),
    /// The first argument of the job's command.
    Command(String),
}

/// Why a task was cancelled.
#[derive(Clone, Debug)]
pub enum Cancellation {
    /// The array exceeded `array.max_failures`.
    TooManyFailures {
        /// The number of failed tasks.
        failures: u32,
        /// The value of `array.max_failures`.
        max: u32,
    },
    /// A user cancelled the task.
    Requested {
        /// The user's name.
        by: String,
        /// The reason given; may be empty.
        reason: String,
    },
}

/// A dependency that did not finish with the required result.
#[derive(Clone, Debug)]
pub enum Dependency {
    /// A job that the caller may not see.
    Hidden,
    /// A job or task that the caller may see.
    Visible {
        /// The name of the job or task on the command line.
        name: String,
        /// The state in which the dependency finished.
        state: String,
        /// Whether the dependency had to succeed; otherwise it had to fail.
        needs_success: bool,
    },
}

impl Failure {
    /// A sentence on what happened; `None` if there is nothing to add to the exit cause.
    pub fn what_happened(&self) -> Option<String> {
        Some(match self.cause {
            ExitCause::DependencyFailed => match self.dependency.as_ref()? {
                Dependency::Hidden => {
                    "the job depends on a job that you may not see, which had another result".into()
                }
                Dependency::Visible { name, state, needs_success } => {
                    let result = if *needs_success { "success" } else { "failure" };
                    format!("the job depends on the {result} of job {name}, which is {state}")
                }
            },
            ExitCause::Cancelled => match self.cancellation.as_ref()? {
                Cancellation::TooManyFailures { failures, max } => format!(
                    "{failures} tasks of the array failed, and array.max_failures is {max}: no \
                     more of them were started"
                ),
                Cancellation::Requested { by: user, reason } if reason.is_empty() => {
                    format!("cancelled by {user}")
                }
                Cancellation::Requested { by: user, reason } => {
                    format!("cancelled by {user}: {reason}")
                }
            },
            ExitCause::PrepareFailed(PrepareStep::ImageRefused) => {
                let PoolImage { pool, reference } = self.pool_image.as_ref()?;
                format!("the job's image, {reference}, is the default image of pool {pool}")
            }
            ExitCause::Exited(1..) | ExitCause::PrepareFailed(PrepareStep::Setup)
                if self.networks.is_some() =>
            {
                let network_restrictions = self.networks.as_ref()?;
                format!("if a connection failed: jobs in this pool {network_restrictions}")
            }
            ExitCause::Signaled(signal) => {
                format!("the process crashed: {}", crash_description(signal)?)
            }
            ExitCause::TimedOut => {
                format!("the job's time limit is {}", DurationMs::new(self.time_limit_ms?)?)
            }
            ExitCause::OutOfMemory => {
                let limit = Bytes(self.limits?.memory_bytes);
                format!("the job reached its per-node memory limit: {limit}")
            }
            ExitCause::NodeOutOfMemory => {
                "the node ran out of memory, and the kernel killed the job within its limit".into()
            }
            ExitCause::DiskFull => {
                let limit = Bytes(self.limits.filter(|limits| limits.disk_bytes > 0)?.disk_bytes);
                format!("the job's files and logs exceeded its per-node disk limit: {limit}")
            }
            ExitCause::StartFailed(errno) => {
                let program = self.program_name()?;
                let reason =
                    start_error_text(errno).map_or(format!("errno {errno}"), str::to_string);
                format!("the program {program}: {reason}")
            }
            _ => return None,
        })
    }

    /// The program, if the attempt failed because it was not found.
    pub fn missing_program(&self) -> Option<&str> {
        let is_missing = matches!(self.cause, ExitCause::StartFailed(ENOENT | ENOTDIR));
        self.program_name().filter(|_| is_missing)
    }

    fn program_name(&self) -> Option<&str> {
        Some(match self.program.as_ref()? {
            Program::Launcher(name) => name,
            Program::Command(name) => name.as_str(),
        })
    }

    /// What to try; empty if there is no advice.
    pub fn hint(&self) -> String {
        let owner = &self.owner;
        if let Some(PoolImage { pool, .. }) = &self.pool_image {
            return format!(
                "ask an operator to fix it: yard pool set {pool} --image IMAGE; or submit with \
                 --image IMAGE, or with --image host for no image"
            );
        }
        match (self.cause, self.cause.fault()) {
            _ if self.next == NextAction::Move => self.general_hint().into(),
            (ExitCause::OutOfMemory, _) => {
                let limit = self.limits.map(|limits| Bytes(limits.memory_bytes.saturating_mul(2)));
                let limit = limit.map_or("SIZE".into(), |limit| limit.to_string());
                format!("ask for more memory: {} --memory {limit}", self.retry_command())
            }
            (ExitCause::TimedOut, _) => {
                let limit = self.time_limit_ms.and_then(|ms| DurationMs::new(ms.checked_mul(2)?));
                let limit = limit.map_or("DURATION".into(), |limit| limit.to_string());
                let command = format!("{} --time-limit {limit}", self.retry_command());
                format!("raise time_limit: {command}; or save checkpoints and resume")
            }
            (ExitCause::Stalled, _) => {
                format!("read the last log lines: {}; or raise stall.kill", self.logs_command(""))
            }
            (ExitCause::DependencyFailed, _) => match &self.dependency {
                Some(Dependency::Visible { name, .. }) => {
                    format!("yard why {}", text::shell_quote(name))
                }
                Some(Dependency::Hidden) | None => String::new(),
            },
            (ExitCause::PrepareFailed(PrepareStep::Login), _) => {
                format!("ask an operator to set a Unix login: yard user set {owner} --unix LOGIN")
            }
            (ExitCause::PrepareFailed(PrepareStep::ImageCredentials), _) => {
                let next_step = if self.next == NextAction::Nothing {
                    "then submit the job again"
                } else {
                    "the job is retried until they work"
                };
                format!("renew the credentials: yard secret set, or yard image login; {next_step}")
            }
            (ExitCause::PrepareFailed(PrepareStep::SecretKey), _) => {
                let next_step = if self.next == NextAction::Nothing {
                    "then submit the job again"
                } else {
                    "the job is retried until then"
                };
                format!(
                    "ask an admin to restore the key, or to run `yard secret set` again; a job \
                     that got its secrets at submission needs the key, or a new submission; \
                     {next_step}"
                )
            }
            (ExitCause::PrepareFailed(PrepareStep::CodeLost), _) => {
                "submit the job again from its source directory, which uploads the code".into()
            }
            (
                ExitCause::PrepareFailed(_) | ExitCause::InputMissing(_) | ExitCause::WritesLost,
                _,
            ) => {
                format!("read the preparation log: {}", self.logs_command(" --prepare"))
            }
            (ExitCause::Signaled(signal), _) if crash_description(signal).is_some() => {
                let logs_command = self.logs_command(" --stderr");
                format!("look for a bug in native code or a library; read stderr: {logs_command}")
            }
            (_, Fault::User) if self.general_hint().is_empty() => {
                format!("read the end of stderr: {}", self.logs_command(" --stderr"))
            }
            _ => self.general_hint().into(),
        }
    }

    /// The advice that needs no job id or other variable part; empty if there is none.
    fn general_hint(&self) -> &'static str {
        let is_retried = self.next != NextAction::Nothing;
        let has_launcher = matches!(self.program, Some(Program::Launcher(_)));
        let has_too_many_failures =
            matches!(self.cancellation, Some(Cancellation::TooManyFailures { .. }));
        match (self.cause, self.cause.fault()) {
            _ if self.next == NextAction::Move => {
                "nothing: the node lacks what the job needs, so the job moves to one that has it"
            }
            (ExitCause::DiskFull, _) => "ask for more disk: resources.disk; or write less",
            (ExitCause::StartFailed(ENOENT | ENOTDIR), _) if self.has_image => {
                "name a program that the image has, or set shell if it has no bash; to run a \
                 program from the current directory, add --workdir ."
            }
            (ExitCause::StartFailed(ENOENT | ENOTDIR), _) if has_launcher => {
                "install Open MPI on the nodes, or name the directory of its mpirun in env.PATH"
            }
            (ExitCause::StartFailed(ENOENT | ENOTDIR), _) => {
                "name a program that each node has; a script also needs its #! interpreter"
            }
            (ExitCause::StartFailed(EACCES), _) => {
                "make it executable for the job's user: chmod +x; it must not be a directory"
            }
            (ExitCause::StartFailed(_), _) => "check the command on the node",
            (_, Fault::User | Fault::None) => "",
            (_, Fault::Infra) if is_retried => {
                "no action is needed: the job is retried automatically, up to retry.infra times \
                 (a spot reclaim does not count)"
            }
            (_, Fault::Infra) => {
                "submit the job again; raise retry.infra for more automatic retries"
            }
            (_, Fault::Reclaim) if is_retried => {
                "no action is needed: the job is queued again automatically"
            }
            (_, Fault::Reclaim) => {
                "submit the job again; raise retry.preempted for more automatic retries"
            }
            (ExitCause::Cancelled, _) if has_too_many_failures => {
                "see which tasks failed: yard show, yard why; or raise array.max_failures"
            }
            (ExitCause::Suspended, _) if is_retried => {
                "run `yard release` if the job is held, or `yard resume` if it is suspended"
            }
            (_, Fault::Request) => "nothing: the job was stopped on request",
        }
    }

    /// The command that repeats only the missing work of the task's job.
    fn retry_command(&self) -> String {
        match self.task.split_once('[') {
            Some((array, _)) => format!("yard retry {array} --failed"),
            None => format!("yard retry {}", self.task),
        }
    }

    /// The command that shows the attempt's logs. `flag_suffix` is empty, or starts with a space.
    fn logs_command(&self, flag_suffix: &str) -> String {
        let attempt_flag = self.earlier_attempt.map(|attempt| format!(" --attempt {attempt}"));
        format!(
            "yard logs {}{flag_suffix}{}",
            text::shell_quote(&self.task),
            attempt_flag.unwrap_or_default()
        )
    }
}

/// The usual description of a Linux signal that reports a crash.
fn crash_description(signal: i32) -> Option<&'static str> {
    match signal {
        SIGILL => Some("illegal instruction"),
        SIGABRT => Some("aborted"),
        SIGBUS => Some("bus error"),
        SIGFPE => Some("arithmetic exception"),
        SIGSEGV => Some("segmentation fault"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(cause: ExitCause) -> Failure {
        Failure {
            cause,
            task: "8[6]".into(),
            earlier_attempt: Some(1),
            owner: "ada".into(),
            next: NextAction::Retry,
            has_image: false,
            pool_image: None,
            networks: None,
            program: Some(Program::Launcher("mpirun")),
            time_limit_ms: None,
            limits: None,
            cancellation: None,
            dependency: Some(Dependency::Hidden),
        }
    }

    #[test]
    fn a_refused_default_image_is_attributed_to_its_pool() {
        let job_image_failure = failure(ExitCause::PrepareFailed(PrepareStep::ImageRefused));
        assert_eq!(job_image_failure.what_happened(), None);
        let pool_image = Some(PoolImage { pool: "gpu".into(), reference: "base:7".into() });
        let pool_image_failure = Failure { pool_image, ..job_image_failure };
        assert!(
            pool_image_failure
                .what_happened()
                .unwrap()
                .contains("base:7, is the default image of pool gpu")
        );
        assert!(pool_image_failure.hint().contains("yard pool set gpu --image"));
    }

    #[test]
    fn an_exceeded_limit_is_doubled_in_the_command_that_retries_the_job() {
        let limits = Some(Amounts { memory_bytes: 100 << 20, ..Amounts::default() });
        let hint = Failure { limits, ..failure(ExitCause::OutOfMemory) }.hint();
        assert_eq!(hint, "ask for more memory: yard retry 8 --failed --memory 200MiB");
        let timeout = Failure { time_limit_ms: Some(3_600_000), ..failure(ExitCause::TimedOut) };
        let hint = Failure { task: "8".into(), ..timeout }.hint();
        assert!(hint.contains(": yard retry 8 --time-limit 2h;"), "{hint}");
    }

    #[test]
    fn a_crash_is_described_but_a_kill_is_not() {
        let crash = failure(ExitCause::Signaled(SIGSEGV));
        assert_eq!(crash.what_happened().unwrap(), "the process crashed: segmentation fault");
        assert!(crash.hint().contains("native code"));
        let sigkill = 9;
        assert_eq!(failure(ExitCause::Signaled(sigkill)).what_happened(), None);
    }

    #[test]
    fn hints_name_the_attempt_and_the_cause() {
        let hint = failure(ExitCause::Exited(3)).hint();
        assert_eq!(hint, "read the end of stderr: yard logs '8[6]' --stderr --attempt 1");
        let not_found = failure(ExitCause::StartFailed(ENOENT));
        assert_eq!(not_found.what_happened().unwrap(), "the program mpirun: not found");
        assert_eq!(not_found.missing_program(), Some("mpirun"));
        assert_eq!(failure(ExitCause::StartFailed(EACCES)).missing_program(), None);
        assert!(not_found.hint().starts_with("install Open MPI"));
        assert_eq!(failure(ExitCause::DependencyFailed).hint(), "", "the job is hidden");
    }
}
