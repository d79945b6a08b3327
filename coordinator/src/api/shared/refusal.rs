//! The error type of API calls. It converts the errors of all components to a gRPC status.

use crate::member::dry_runs::TooManyDryRuns;
use crate::member::read_index::ReadIndexError;
use crate::sessions::{AgentRequestError, QueryError};
use std::fmt;
use tonic::{Code, Status};
use yard_common::spec::Problems;
use yard_common::{Diagnostic, ErrorCode};
use yard_convert::ToProto;
use yard_convert::wire::PayloadError;
use yard_core::command::Rejection;
use yard_core::state::State;
use yard_proto::convert::ConvertError;
use yard_proto::convert::error::{CLI_HINT_KEY, ErrorStatus};
use yard_runtime::identity::IdentityError;

/// The default retry delay that is suggested to clients.
const RETRY_AFTER_MS: u64 = 100;

/// The error of an API call. It boxes an [`ErrorStatus`], the decoded form of a gRPC status, to
/// keep the size of each `Result` small. A [`Rejection`], in contrast, is the state machine's error
/// for a command.
pub(crate) struct Refusal(Box<ErrorStatus>);

impl Refusal {
    /// Whether the code is `Unavailable`, so that a retry or another coordinator may succeed. False
    /// for `ResourceExhausted`, although some of those refusals can be retried too.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.0.code == Code::Unavailable
    }

    /// Whether a disk is full, a quota is reached, or a coordinator is overloaded.
    pub(crate) fn is_resource_exhausted(&self) -> bool {
        self.0.code == Code::ResourceExhausted
    }

    pub(crate) fn code(&self) -> Code {
        self.0.code
    }

    /// Whether the object does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.0.code == Code::NotFound
    }

    /// Whether a field of the request is invalid.
    pub(crate) fn is_invalid(&self) -> bool {
        self.0.code == Code::InvalidArgument
    }

    /// A refusal with a stable Trainyard error code.
    pub(crate) fn new(code: Code, error_code: ErrorCode, message: impl Into<String>) -> Refusal {
        ErrorStatus::new(code, error_code, message).into()
    }

    /// A refusal that has a gRPC code, but no Trainyard error code.
    pub(crate) fn without_error_code(code: Code, message: impl Into<String>) -> Refusal {
        ErrorStatus::without_error_code(code, message).into()
    }

    /// A transient failure, which the client should retry soon.
    pub(crate) fn unavailable(message: impl Into<String>) -> Refusal {
        ErrorStatus::without_error_code(Code::Unavailable, message)
            .retry_after(RETRY_AFTER_MS)
            .into()
    }

    /// Converts the rejection of a command. The message shows names from `state` instead of ids.
    pub(crate) fn from_rejection(rejection: &Rejection, state: &State) -> Refusal {
        let status = rejection.to_proto();
        // Keep the message of `to_proto` for an invalid argument: it shows the name under which
        // users know the field, and it has no ids to replace.
        if matches!(rejection, Rejection::InvalidArgument { .. }) {
            return status.into();
        }
        ErrorStatus { message: rejection.describe(state), ..status }.into()
    }

    /// The object does not exist, or the caller may not see it.
    pub(crate) fn not_found(object_kind: &'static str, name: impl fmt::Display) -> Refusal {
        let name = name.to_string();
        (&ConvertError::NoSuch { what: object_kind, name }).into()
    }

    /// The message for the user.
    pub(crate) fn message(&self) -> &str {
        &self.0.message
    }

    /// Appends notes to the message.
    pub(crate) fn with_notes(mut self, notes: &[String]) -> Refusal {
        self.0.message.extend(notes.iter().flat_map(|note| ["; ", note]));
        self
    }

    /// A field of the request is invalid.
    pub(crate) fn invalid(field: &str, problem: &str) -> Refusal {
        Refusal::about_field(Code::InvalidArgument, ErrorCode::InvalidArgument, field, problem)
    }

    /// A refusal that names a field of the request, in its message and in its metadata.
    pub(crate) fn about_field(
        code: Code,
        error_code: ErrorCode,
        field: &str,
        problem: &str,
    ) -> Refusal {
        let diagnostic = Diagnostic::invalid(format!("{field}: {problem}"), /* fix */ "");
        let diagnostic = Diagnostic { field: field.into(), ..diagnostic.with_code(error_code) };
        ErrorStatus::from_diagnostic(code, diagnostic).into()
    }

    /// Adds the flag or command that helps with the fix, which only the CLI shows.
    pub(crate) fn with_cli_hint(self, cli_hint: &str) -> Refusal {
        self.0.with_metadata(CLI_HINT_KEY, cli_hint).into()
    }

    /// This version does not support the requested feature.
    pub(crate) fn unsupported(feature: &str) -> Refusal {
        let message = format!("{feature}: not in this version");
        Refusal::new(Code::Unimplemented, ErrorCode::NotInThisVersion, message)
    }
}

impl From<ErrorStatus> for Refusal {
    fn from(status: ErrorStatus) -> Refusal {
        Refusal(Box::new(status))
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        (*refusal.0).into()
    }
}

impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<&ConvertError> for Refusal {
    fn from(error: &ConvertError) -> Refusal {
        ErrorStatus::from(error).into()
    }
}

impl From<ConvertError> for Refusal {
    fn from(error: ConvertError) -> Refusal {
        (&error).into()
    }
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Refusal {
        rejection.to_proto().into()
    }
}

impl From<&Problems> for Refusal {
    fn from(problems: &Problems) -> Refusal {
        ErrorStatus::from(problems).into()
    }
}

impl From<PayloadError> for Refusal {
    fn from(error: PayloadError) -> Refusal {
        Refusal::new(Code::InvalidArgument, ErrorCode::InvalidArgument, error.to_string())
    }
}

impl From<ReadIndexError> for Refusal {
    fn from(error: ReadIndexError) -> Refusal {
        let code = match error {
            ReadIndexError::Overloaded => Code::ResourceExhausted,
            ReadIndexError::NoLeader | ReadIndexError::Stopped => Code::Unavailable,
        };
        ErrorStatus::without_error_code(code, error.to_string()).retry_after(RETRY_AFTER_MS).into()
    }
}

impl From<TooManyDryRuns> for Refusal {
    fn from(error: TooManyDryRuns) -> Refusal {
        let status = ErrorStatus::without_error_code(Code::ResourceExhausted, error.to_string());
        status.retry_after(RETRY_AFTER_MS).into()
    }
}

impl From<AgentRequestError> for Refusal {
    fn from(error: AgentRequestError) -> Refusal {
        // All of these errors are transient, so the client should retry, for example while it
        // streams a job's logs.
        Refusal::unavailable(error.to_string())
    }
}

impl From<QueryError> for Refusal {
    fn from(error: QueryError) -> Refusal {
        match error {
            QueryError::Request(error) => error.into(),
            QueryError::Stream(_) | QueryError::Timeout => Refusal::unavailable(error.to_string()),
            QueryError::UnexpectedReply => {
                Refusal::without_error_code(Code::Internal, error.to_string())
            }
        }
    }
}

impl From<IdentityError> for Refusal {
    /// Errors in the request are returned to the caller. The details of the coordinator's own
    /// errors are only logged.
    fn from(error: IdentityError) -> Refusal {
        match error {
            IdentityError::LargeRequest(_)
            | IdentityError::ReadRequest(_)
            | IdentityError::WeakKey
            | IdentityError::BadName(..) => Refusal::invalid("csr_der", &error.to_string()),
            _ => {
                let error: &(dyn std::error::Error + 'static) = &error;
                tracing::error!(error, "cannot issue a certificate");
                Refusal::without_error_code(
                    Code::Internal,
                    "cannot issue the certificate; see the coordinator's log",
                )
            }
        }
    }
}
