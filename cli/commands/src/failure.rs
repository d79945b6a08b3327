//! The error type of all commands: a message for the user, and an exit code for scripts.

use schemars::JsonSchema;
use serde::Serialize;
use std::fmt::Write;
use std::ops::{Deref, DerefMut};
use yard_client::ClientError;
use yard_common::diagnostic::{Diagnostic, ErrorKind, format_error_chain};
use yard_present::json::to_value;
use yard_present::text::sanitize;

/// Exit codes of commands. `yard run` and `yard wait` may also exit with the job's exit code.
pub mod exit {
    /// A general failure: the cluster refused the request, or a local operation failed.
    pub const FAILED: u8 = 1;
    /// The command line or the job file is invalid.
    pub const USAGE: u8 = 64;
    /// The named object does not exist.
    pub const NOT_FOUND: u8 = 66;
    /// No coordinator is reachable.
    pub const UNREACHABLE: u8 = 69;
    /// The result is incomplete: for example, a job succeeded but some of its logs are missing, or
    /// a backup lacks data. A download that lacks files exits with [`FAILED`] instead.
    pub const INCOMPLETE: u8 = 74;
    /// The caller is not authenticated, or lacks permission.
    pub const DENIED: u8 = 77;
    /// The job's time limit or `--timeout` expired.
    pub const TIMED_OUT: u8 = 124;
    /// The job has no exit status, for example because it was cancelled or its node was lost.
    pub const NO_STATUS: u8 = 125;
}

/// A failure of a command. It dereferences to its [`Diagnostic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub exit_code: u8,
    /// The description of the failure. Its `fix` includes the CLI's hint.
    pub diagnostic: Diagnostic,
}

impl Deref for Failure {
    type Target = Diagnostic;

    fn deref(&self) -> &Diagnostic {
        &self.diagnostic
    }
}

impl DerefMut for Failure {
    fn deref_mut(&mut self) -> &mut Diagnostic {
        &mut self.diagnostic
    }
}

impl Failure {
    /// A failure without a stable error code.
    pub fn new(exit_code: u8, message: impl Into<String>, fix: impl Into<String>) -> Failure {
        Failure { exit_code, diagnostic: Diagnostic::new(ErrorKind::Local, message, fix) }
    }

    /// A failure caused by an invalid command line.
    pub fn usage(message: impl Into<String>, fix: impl Into<String>) -> Failure {
        Failure::new(exit::USAGE, message, fix)
    }

    /// A failure of an operation on this machine. The message includes the error's chain of causes.
    pub fn local(error: &dyn std::error::Error, fix: impl Into<String>) -> Failure {
        Failure::new(exit::FAILED, format_error_chain(error), fix)
    }

    /// One line of JSON, for `YARD_ERROR_FORMAT=json`.
    pub fn to_json(&self) -> String {
        let to_json_problem = |problem: Diagnostic| JsonProblem {
            fix: problem.cli_fix(),
            code: problem.code.unwrap_or_default(),
            field: problem.field,
            value: problem.value,
            message: problem.message,
        };
        let Diagnostic { code, message, fix, problems, .. } = self.diagnostic.clone();
        let problems = problems.into_iter().map(to_json_problem).collect();
        let yard_error = JsonError { code, message, fix, problems };
        format!("{}\n", to_value(ErrorLine { yard_error }))
    }

    /// Formats the failure for standard error.
    pub fn render(&self) -> String {
        let mut text = String::from("error");
        if let Some(code) = &self.code {
            let _ = write!(text, "[{code}]");
        }
        let _ = write!(text, ": {}", sanitize(self.message.trim_end()));
        if !self.fix.is_empty() {
            let _ = write!(text, "\n  fix: {}", sanitize(&self.fix));
        }
        if let Some(code) = &self.code {
            let _ = write!(text, "\n  more: yard explain {code}");
        }
        text.push('\n');
        text
    }
}

impl From<Diagnostic> for Failure {
    fn from(error: Diagnostic) -> Failure {
        let exit_code = match error.kind {
            ErrorKind::Invalid => exit::USAGE,
            ErrorKind::NotFound => exit::NOT_FOUND,
            ErrorKind::Unreachable => exit::UNREACHABLE,
            ErrorKind::Denied => exit::DENIED,
            // A download that lacks files (`Incomplete`) exits with `FAILED`, not `INCOMPLETE`.
            ErrorKind::Refused
            | ErrorKind::Local
            | ErrorKind::Incomplete
            | ErrorKind::JobFailed => exit::FAILED,
        };
        let fix = error.cli_fix();
        Failure { exit_code, diagnostic: Diagnostic { fix, cli_hint: String::new(), ..error } }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Diagnostic::from(error).into()
    }
}

/// The line that reports an error to a program.
#[derive(Serialize, JsonSchema)]
struct ErrorLine {
    /// The error.
    yard_error: JsonError,
}

/// Why a command failed.
#[derive(Serialize, JsonSchema)]
struct JsonError {
    /// The stable error code, such as `Y2003`.
    code: Option<String>,
    /// What is wrong.
    message: String,
    /// What to do about it; may be empty.
    fix: String,
    /// For an invalid job, each problem with its field.
    problems: Vec<JsonProblem>,
}

/// A problem of a job file.
#[derive(Serialize, JsonSchema)]
struct JsonProblem {
    /// The stable error code, such as `Y1002`.
    code: String,
    /// The field's path, such as `resources.memory`.
    field: String,
    /// The rejected value.
    value: String,
    /// What is wrong.
    message: String,
    /// What to do about it.
    fix: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_client::Refusal;
    use yard_common::ErrorCode;

    #[test]
    fn rendered_failure_has_the_message_and_the_next_step() {
        let diagnostic = Diagnostic::new(ErrorKind::NotFound, "there is no job 812", "");
        let diagnostic = diagnostic.with_code(ErrorCode::NotFound).into();
        let refusal = Refusal { status: yard_client::NOT_FOUND, diagnostic };
        let failure = Failure::from(ClientError::Refused(refusal));
        assert_eq!(failure.exit_code, 66, "the documented code for a missing object");
        assert_eq!(
            failure.render(),
            "error[Y2001]: there is no job 812\n  more: yard explain Y2001\n"
        );
        let connection_errors = vec![("10.0.0.1:7100".into(), "Connection refused".into())];
        let failure = Failure::from(ClientError::Unreachable(connection_errors));
        assert_eq!(failure.exit_code, 69, "the documented code for an unreachable cluster");
        assert_eq!(
            failure.render(),
            "error: no coordinator is reachable: 10.0.0.1:7100: Connection refused\n  \
             fix: check that the coordinators are running, and try again; diagnose with `yard \
             doctor`, or start a local cluster with `yard dev`; if the address changed, give it \
             once: `yard --address HOST:PORT cluster status`\n"
        );
    }

    #[test]
    fn fix_for_a_disabled_user_depends_on_who_calls() {
        let fix_for = |status| {
            let code = Some("Y2015".into());
            let diagnostic = Diagnostic::new(ErrorKind::Denied, "user ann is disabled", "");
            let refusal = Refusal { status, diagnostic: Diagnostic { code, ..diagnostic }.into() };
            Failure::from(ClientError::Denied(refusal)).diagnostic.fix
        };
        // The disabled user calls.
        assert!(fix_for(yard_client::UNAUTHENTICATED).starts_with("log in again"));
        // An administrator runs `yard user invite ann`. The fix must not be that same command.
        let admin_fix = fix_for(yard_client::NOT_FOUND);
        assert!(admin_fix.contains("yard user enable") && !admin_fix.contains("invite"));
    }
}
