//! The error type of the SDK.

use crate::credential;
use std::fmt::{self, Write};
use yard_client::ClientError;
use yard_present::cli_phrases::{CHECK_COORDINATOR, FIX_SEPARATOR, SHOW_ROLES};
use yard_present::problems::{self, Problem};

/// The class of an error, for programs to match on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// An argument, job file or configuration file is invalid.
    Invalid,
    /// The job, context or file does not exist.
    NotFound,
    /// No coordinator answered in time, or none is configured.
    Unreachable,
    /// The user lacks the permission, or a certificate was not accepted.
    Denied,
    /// The cluster refused the request for another reason, or sent an unusable response.
    Refused,
    /// An operation on this machine failed, such as writing a file.
    Local,
    /// A download is missing some files.
    Incomplete,
    /// A job failed or was cancelled.
    JobFailed,
}

/// An error, with a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The stable code, such as `Y2003`, if the cluster sent one.
    pub code: Option<String>,
    /// The description of the error; may have several lines.
    pub message: String,
    /// The suggested fix; may be empty.
    pub fix: String,
    /// For an invalid job, each problem with its field. `message` lists them too.
    pub problems: Vec<Problem>,
}

impl Error {
    /// An error without a code.
    pub fn new(kind: ErrorKind, message: impl Into<String>, fix: impl Into<String>) -> Error {
        Error { kind, code: None, message: message.into(), fix: fix.into(), problems: Vec::new() }
    }

    /// An error of kind [`ErrorKind::Invalid`].
    pub fn invalid(message: impl Into<String>, fix: impl Into<String>) -> Error {
        Error::new(ErrorKind::Invalid, message, fix)
    }

    /// An error of kind [`ErrorKind::Local`], whose message includes every cause.
    pub fn local(error: &dyn std::error::Error, fix: impl Into<String>) -> Error {
        Error::new(ErrorKind::Local, format_error_chain(error), fix)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(code) = &self.code {
            write!(f, "[{code}] ")?;
        }
        f.write_str(self.message.trim_end())?;
        if !self.fix.is_empty() {
            write!(f, "{FIX_SEPARATOR}{}", self.fix)?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}

/// Formats an error and all of its causes, separated by colons.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let _ = write!(text, ": {error}");
        cause = error.source();
    }
    text
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        let message = format_error_chain(&error);
        match error {
            ClientError::Unreachable(_) if credential::is_set() => {
                Error::new(ErrorKind::Unreachable, message, credential::UNREACHABLE_FIX)
            }
            ClientError::Unreachable(_) | ClientError::NoAddress => {
                Error::new(ErrorKind::Unreachable, message, CHECK_COORDINATOR)
            }
            // The server's CAs do not match the fingerprint in the token.
            ClientError::Distrusted(_) => {
                let fix = "check the address: a token is valid only for the cluster that issued \
                     it; an administrator creates one with `yard user invite`";
                Error::new(ErrorKind::Denied, message, fix)
            }
            ClientError::TimedOut(_) => {
                let fix = "check the nodes with `yard node ls`, and the coordinators with `yard \
                     cluster status`";
                Error::new(ErrorKind::Unreachable, message, fix)
            }
            ClientError::Denied(refusal) => {
                // Y2015: the user is disabled, or their certificate is revoked.
                let fix = match refusal.code.as_deref() {
                    Some("Y2015") if refusal.status == yard_client::UNAUTHENTICATED => {
                        "log in again: an administrator creates a token with `yard user \
                         invite`, after `yard user enable` if you were disabled; a service account \
                         needs a new `yard user credential`"
                    }
                    Some("Y2015") => "ask an administrator to run `yard user enable`",
                    _ => SHOW_ROLES,
                };
                let error = Error::new(ErrorKind::Denied, message, fix);
                Error { code: refusal.code, ..error }
            }
            ClientError::Refused(refusal) => {
                let is_not_found = refusal.status == yard_client::NOT_FOUND;
                let kind = if is_not_found { ErrorKind::NotFound } else { ErrorKind::Refused };
                let is_unknown_rpc =
                    refusal.status == yard_client::UNIMPLEMENTED && refusal.code.is_none();
                let fix = if is_unknown_rpc {
                    "the coordinators are older than this client; upgrade them"
                } else {
                    ""
                };
                Error { code: refusal.code, ..Error::new(kind, message, fix) }
            }
            ClientError::Problems { message, problems } => {
                let problem_list = problems::from_coordinator(&problems);
                let mut text =
                    problems::render(&problem_list, /* file */ None, /* source */ None);
                let omitted_count = problems.left_out;
                if omitted_count > 0 {
                    text.push_str(&format!("\nand {omitted_count} more, not shown\n"));
                }
                Error {
                    problems: problem_list,
                    ..Error::invalid(format!("{message}\n\n{text}"), "")
                }
            }
            ClientError::Token(_) => Error::invalid(message, "ask for a new token"),
            ClientError::Address(_) => Error::invalid(message, "write HOST:PORT"),
            ClientError::Tls(_) => {
                let fix = "log in again: an administrator creates a token with `yard user invite`; \
                     with single sign-on, run `yard login PORTAL_URL`";
                Error::new(ErrorKind::Denied, message, fix)
            }
            // The coordinator's response is unusable. `ErrorKind::Incomplete` is only for
            // downloads.
            ClientError::Identity(_) | ClientError::Incomplete(_) => {
                Error::new(ErrorKind::Refused, message, "")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1;

    #[test]
    fn a_refused_job_keeps_the_field_of_each_problem() {
        let problem = v1::Problem { field: "nodes".into(), ..v1::Problem::default() };
        let problems = v1::ProblemList { problems: vec![problem], left_out: 2 };
        let error = Error::from(ClientError::Problems { message: "3 problems".into(), problems });
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert_eq!(error.problems[0].field, "nodes");
        assert!(error.message.ends_with("and 2 more, not shown\n"), "{error}");
    }

    #[test]
    fn an_error_displays_its_code_message_and_fix() {
        let error = Error { code: Some("Y1002".into()), ..Error::invalid("bad\n", "edit it") };
        assert_eq!(error.to_string(), "[Y1002] bad\n  fix: edit it");
    }
}
