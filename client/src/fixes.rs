//! Converts the errors of calls to diagnostics, each with its fix.

use crate::error::{ClientError, Refusal};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::diagnostic::{Diagnostic, ErrorKind, format_error_chain, render_problems};

/// The environment variable that holds a credential.
pub const CREDENTIAL_VARIABLE: &str = "YARD_CREDENTIAL";
/// The environment variable that holds the path of a credential file.
pub const CREDENTIAL_FILE_VARIABLE: &str = "YARD_CREDENTIAL_FILE";

/// Whether the environment has a credential.
#[must_use]
pub fn has_credential() -> bool {
    [CREDENTIAL_VARIABLE, CREDENTIAL_FILE_VARIABLE]
        .into_iter()
        .any(|variable| std::env::var_os(variable).is_some())
}

impl From<ClientError> for Diagnostic {
    fn from(error: ClientError) -> Diagnostic {
        let message = format_error_chain(&error);
        match error {
            ClientError::Unreachable(_) if has_credential() => {
                let fix = "a credential has only the addresses of the coordinators at its \
                     creation; if they were replaced, set YARD_ADDR=HOST:PORT, or have an admin \
                     create a new one with `yard user credential NAME`; otherwise, check that they \
                     are running";
                Diagnostic::new(ErrorKind::Unreachable, message, fix)
            }
            ClientError::Unreachable(_) | ClientError::NoAddress => {
                let fix = "check that the coordinators are running, and try again";
                Diagnostic::new(ErrorKind::Unreachable, message, fix).with_cli_hint(
                    "diagnose with `yard doctor`, or start a local cluster with `yard dev`; if the \
                     address changed, give it once: `yard --address HOST:PORT cluster status`",
                )
            }
            // The server's CAs do not match the fingerprint in the token.
            ClientError::Distrusted(_) => {
                let fix = "check the address: a token is valid only for the cluster that issued \
                     it; an administrator creates one with `yard user invite`";
                Diagnostic::new(ErrorKind::Denied, message, fix)
            }
            ClientError::TimedOut(_) => {
                let fix = "check the nodes with `yard node ls`, and the coordinators with `yard \
                     cluster status`";
                Diagnostic::new(ErrorKind::Unreachable, message, fix)
            }
            ClientError::Denied(refusal) => denial_with_fix(refusal),
            ClientError::Refused(Refusal { status, mut diagnostic }) => {
                if status == Code::Unimplemented && diagnostic.code.is_none() {
                    diagnostic.fix =
                        "the coordinators are older than this client; upgrade them".into();
                }
                *diagnostic
            }
            ClientError::Problems { message, problems: list } => {
                let problems = Vec::from_iter(list.problems.iter().map(Diagnostic::from));
                let (file, source) = (None, None);
                let text = render_problems(&problems, list.left_out as usize, file, source);
                Diagnostic { problems, ..Diagnostic::invalid(format!("{message}\n\n{text}"), "") }
            }
            ClientError::Token(_) => Diagnostic::invalid(message, "ask for a new token"),
            ClientError::Address(_) => Diagnostic::invalid(message, "write HOST:PORT"),
            ClientError::Tls(_) => {
                let fix = "log in again: an administrator creates a token with `yard user invite`; \
                     with single sign-on, run `yard login PORTAL_URL`";
                Diagnostic::new(ErrorKind::Denied, message, fix)
            }
            // The coordinator's response is unusable. `ErrorKind::Incomplete` is only for
            // downloads.
            ClientError::Identity(_) | ClientError::Incomplete(_) => {
                Diagnostic::new(ErrorKind::Refused, message, "")
            }
        }
    }
}

fn denial_with_fix(Refusal { status, diagnostic }: Refusal) -> Diagnostic {
    let (fix, cli_hint) = match diagnostic.error_code() {
        Some(ErrorCode::Revoked) if status == Code::Unauthenticated => (
            "log in again: an administrator creates a token with `yard user invite`, after `yard \
             user enable` if you were disabled; a service account needs a new `yard user \
             credential`",
            "",
        ),
        Some(ErrorCode::Revoked) => ("ask an administrator to run `yard user enable`", ""),
        _ => ("ask an admin for the required role", "`yard user show` shows your user and roles"),
    };
    Diagnostic { fix: fix.into(), ..diagnostic.with_cli_hint(cli_hint) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1;

    #[test]
    fn a_refused_job_keeps_the_field_of_each_problem_but_not_its_line() {
        let problem = v1::Problem {
            code: "Y1999".into(),
            line: 1,
            field: "image".into(),
            message: "it is new".into(),
            fix: "remove it".into(),
            ..v1::Problem::default()
        };
        let problems = v1::ProblemList { problems: vec![problem], left_out: 2 };
        let error = ClientError::Problems { message: "3 problems".into(), problems };
        let error = Diagnostic::from(error);
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert_eq!((&*error.problems[0].field, error.problems[0].at.line), ("image", 0));
        assert_eq!(
            error.message,
            "3 problems\n\nimage  [Y1999]\n  it is new\n  fix: remove it\n\nand 2 more, not shown\n"
        );
    }
}
