//! Errors as the user reads them, with the exit codes that scripts read.

use schemars::JsonSchema;
use serde::Serialize;
use std::fmt::Write;
use yard_client::ClientError;
use yard_present::json::to_value;
use yard_present::problems::Problem;
use yard_present::text::harmless;
use yard_sdk::error::chain;
use yard_sdk::{Error, ErrorKind};

/// Exit codes of commands. `run` and `wait` give the job's own.
pub mod exit {
    /// Refused by the server.
    pub const REFUSED: u8 = 1;
    /// Usage, or a bad job file.
    pub const USAGE: u8 = 64;
    /// There is no such thing.
    pub const NOT_FOUND: u8 = 66;
    /// No coordinator is reachable.
    pub const UNREACHABLE: u8 = 69;
    /// The job succeeded, and its output did not arrive whole.
    pub const INCOMPLETE: u8 = 74;
    /// Not allowed.
    pub const DENIED: u8 = 77;
    /// A time limit, of a job or of `--timeout`.
    pub const TIMED_OUT: u8 = 124;
    /// The job has no exit status: cancelled, lost, not prepared.
    pub const NO_STATUS: u8 = 125;
}

/// A failure of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub exit: u8,
    /// What is wrong; may have several lines.
    pub message: String,
    /// What to do; empty: nothing is known.
    pub hint: String,
    /// The stable code, such as `Y2003`.
    pub code: Option<String>,
    /// For an invalid job, each problem with its field.
    pub problems: Vec<Problem>,
}

impl Failure {
    /// A failure without a code.
    pub fn new(exit: u8, message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: hint.into(),
            code: None,
            problems: Vec::new(),
        }
    }

    /// Something on the command line that cannot be.
    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Failure {
        Failure::new(exit::USAGE, message, hint)
    }

    /// Something of this machine that failed, with every cause.
    pub fn local(error: &dyn std::error::Error, hint: impl Into<String>) -> Failure {
        Failure::new(exit::REFUSED, chain(error), hint)
    }

    /// One line of JSON, for `YARD_ERROR_FORMAT=json`.
    pub fn to_json(&self) -> String {
        let problem = |Problem { code, field, value, message, fix, .. }| JsonProblem {
            code,
            field,
            value,
            message,
            fix,
        };
        let Failure { code, message, hint, problems, .. } = self.clone();
        let problems = problems.into_iter().map(problem).collect();
        let yard_error = JsonError { code, message, fix: hint, problems };
        format!("{}\n", to_value(ErrorLine { yard_error }))
    }

    /// The lines for standard error.
    pub fn render(&self) -> String {
        let mut text = String::from("error");
        if let Some(code) = &self.code {
            let _ = write!(text, "[{code}]");
        }
        let _ = write!(text, ": {}", harmless(self.message.trim_end()));
        if !self.hint.is_empty() {
            let _ = write!(text, "\n  fix: {}", harmless(&self.hint));
        }
        if let Some(code) = &self.code {
            let _ = write!(text, "\n  more: yard explain {code}");
        }
        text.push('\n');
        text
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let exit = match error.kind {
            ErrorKind::Invalid => exit::USAGE,
            ErrorKind::NotFound => exit::NOT_FOUND,
            ErrorKind::Unreachable => exit::UNREACHABLE,
            ErrorKind::Denied => exit::DENIED,
            ErrorKind::Refused
            | ErrorKind::Local
            | ErrorKind::Incomplete
            | ErrorKind::JobFailed => exit::REFUSED,
        };
        Failure {
            exit,
            message: error.message,
            hint: error.fix,
            code: error.code,
            problems: error.problems,
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Error::from(error).into()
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

    #[test]
    fn a_failure_says_what_and_what_next() {
        let refusal = Refusal {
            status: yard_client::NOT_FOUND,
            code: Some("Y2001".into()),
            message: "there is no job 812".into(),
        };
        let failure = Failure::from(ClientError::Refused(refusal));
        assert_eq!(failure.exit, 66);
        assert_eq!(
            failure.render(),
            "error[Y2001]: there is no job 812\n  more: yard explain Y2001\n"
        );
        let tried = vec![("10.0.0.1:7100".into(), "Connection refused".into())];
        let failure = Failure::from(ClientError::Unreachable(tried));
        assert_eq!(failure.exit, 69);
        assert_eq!(
            failure.render(),
            "error: no coordinator is reachable: 10.0.0.1:7100: Connection refused\n  \
             fix: is the coordinator running? Diagnose with `yard doctor`, or start a local \
             cluster with `yard dev`; if the address changed, give it once: \
             `yard --address HOST:PORT cluster status`\n"
        );
    }

    #[test]
    fn whoever_is_out_and_whoever_invites_them_get_their_own_advice() {
        let hint = |status| {
            let code = Some("Y2015".into());
            let message = "user ann is disabled".into();
            let refusal = Refusal { status, code, message };
            Failure::from(ClientError::Denied(refusal)).hint
        };
        assert!(hint(yard_client::UNAUTHENTICATED).starts_with("log in again"));
        // The answer to `yard user invite ann` must not be that very command.
        let of_another = hint(yard_client::NOT_FOUND);
        assert!(of_another.contains("yard user enable") && !of_another.contains("invite"));
    }
}
