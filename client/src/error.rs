//! The errors of calls, and the decision whether to retry a call.

use tonic::{Code, Status};
use yard_common::Diagnostic;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1::ProblemList;
use yard_runtime::identity::{IdentityError, TokenError};
use yard_runtime::tls::{ConnectError, TlsError};

/// The key in a refusal's metadata whose value is the leader's `host:port`. Only refusals with a
/// stable error code have metadata.
pub(crate) const LEADER_METADATA_KEY: &str = "leader";

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The client has no coordinator address.
    #[error("no coordinator address is configured")]
    NoAddress,
    /// An address cannot be used.
    #[error("invalid coordinator address")]
    Address(#[source] ConnectError),
    /// The identity cannot be used.
    #[error("cannot use the client certificate")]
    Tls(#[from] TlsError),
    /// The connection to every coordinator failed. Contains each address with its last error.
    #[error("no coordinator is reachable: {}", format_last_errors(.0))]
    Unreachable(Vec<(String, String)>),
    /// The client does not trust the server, which cannot prove that it belongs to the cluster that
    /// issued the token.
    #[error("this is not the cluster that issued the token: {0}")]
    Distrusted(String),
    /// No coordinator could serve the call in time: for example, there was no leader, or a try got
    /// no response before its timeout.
    #[error("the request timed out; last error: {0}")]
    TimedOut(String),
    /// The caller is not authenticated, or lacks the permission.
    #[error("{0}")]
    Denied(Refusal),
    /// The cluster refused the request for another reason.
    #[error("{0}")]
    Refused(Refusal),
    /// The job file has problems.
    #[error("{message}")]
    Problems {
        /// A one-line summary.
        message: String,
        /// The problems that fit into the response, and the number of the others.
        problems: ProblemList,
    },
    /// The token cannot be parsed, or is of the wrong kind.
    #[error("cannot use the token")]
    Token(#[from] TokenError),
    /// A key could not be created, or the client certificate that the coordinator issued does not
    /// form a valid identity with that key.
    #[error("cannot use the certificate that the coordinator sent")]
    Identity(#[from] IdentityError),
    /// The response lacks the named part.
    #[error("the coordinator's response is missing the {0}")]
    Incomplete(&'static str),
}

fn format_last_errors(last_errors: &[(String, String)]) -> String {
    let lines: Vec<String> =
        last_errors.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
    lines.join("; ")
}

/// A server's refusal of a request. It dereferences to its [`Diagnostic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The gRPC status code.
    pub status: Code,
    /// The code, the field and the message that the server sent.
    pub diagnostic: Box<Diagnostic>,
}

impl std::ops::Deref for Refusal {
    type Target = Diagnostic;

    fn deref(&self) -> &Diagnostic {
        &self.diagnostic
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

/// How to continue after a failed try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Retry at this address, which the server has named as the leader's.
    Redirect(String),
    /// Retry at another coordinator, or later at the same one.
    Retry,
    /// Do not retry: every coordinator would give the same result.
    Fail,
}

/// Decides whether to retry after `status`. Every call is safe to repeat, because mutating calls
/// carry a request id.
pub(crate) fn decide_retry(status: &Status) -> RetryDecision {
    let decoded_status = ErrorStatus::from_status(status);
    if let Some(leader) = decoded_status.metadata.get(LEADER_METADATA_KEY) {
        return RetryDecision::Redirect(leader.clone());
    }
    // A status that tonic created from a connection error has that error as its source.
    let is_connection_error = std::error::Error::source(status).is_some();
    match status.code() {
        Code::Unavailable => RetryDecision::Retry,
        Code::Unknown | Code::Internal | Code::Cancelled | Code::DeadlineExceeded
            if is_connection_error =>
        {
            RetryDecision::Retry
        }
        // The try timed out in tonic's channel or on the server. Both have the same timeout as the
        // client's own timer, so retry as if that timer had fired. An empty `reason` means that the
        // status has no stable error code.
        Code::Cancelled | Code::DeadlineExceeded if decoded_status.reason.is_empty() => {
            RetryDecision::Retry
        }
        _ => RetryDecision::Fail,
    }
}

impl From<Status> for ClientError {
    fn from(status: Status) -> ClientError {
        let error = ErrorStatus::from_status(&status);
        if let Some(problems) = error.problems {
            return ClientError::Problems { message: error.message, problems };
        }
        let refusal = Refusal { status: error.code, diagnostic: error.into_diagnostic().into() };
        match refusal.status {
            Code::PermissionDenied | Code::Unauthenticated => ClientError::Denied(refusal),
            _ => ClientError::Refused(refusal),
        }
    }
}

/// The chain of causes of a status, which is more informative than "transport error". For a status
/// without a cause, its message.
pub(crate) fn describe_status(status: &Status) -> String {
    let mut cause: Option<&dyn std::error::Error> = std::error::Error::source(status);
    let mut messages = Vec::new();
    while let Some(error) = cause {
        messages.push(error.to_string());
        cause = error.source();
    }
    // These generic messages add nothing to their causes.
    messages.retain(|message| message != "transport error" && message != "tcp connect error");
    // A wrapper may display the same message as its source, which follows it.
    messages.dedup();
    if messages.is_empty() { status.message().to_string() } else { messages.join(": ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ErrorCode;
    use yard_proto::v1::Problem;

    #[test]
    fn only_transient_errors_are_retried() {
        let status_with_code = |code, error| Status::from(ErrorStatus::new(code, error, "no"));
        let redirect =
            ErrorStatus::new(Code::Unavailable, ErrorCode::StaleLeader, "not the leader");
        let redirect = Status::from(redirect.with_metadata(LEADER_METADATA_KEY, "10.0.0.2:7100"));
        assert_eq!(decide_retry(&redirect), RetryDecision::Redirect("10.0.0.2:7100".into()));
        assert_eq!(decide_retry(&Status::unavailable("no leader")), RetryDecision::Retry);
        let stale = status_with_code(Code::Unavailable, ErrorCode::StaleLeader);
        assert_eq!(decide_retry(&stale), RetryDecision::Retry);
        let conflict = status_with_code(Code::Aborted, ErrorCode::Changed);
        assert_eq!(decide_retry(&conflict), RetryDecision::Fail, "the caller must read again");
        assert_eq!(decide_retry(&Status::internal("bug")), RetryDecision::Fail);
        assert_eq!(decide_retry(&Status::not_found("no such job")), RetryDecision::Fail);
        let connection_reset = Status::from_error(Box::new(std::io::Error::other("reset")));
        assert_eq!(decide_retry(&connection_reset), RetryDecision::Retry);
        let expired = Status::from_error(Box::new(tonic::TimeoutExpired(())));
        assert_eq!(
            (expired.code(), decide_retry(&expired)),
            (Code::Cancelled, RetryDecision::Retry)
        );
        assert_eq!(
            decide_retry(&Status::deadline_exceeded("it took too long")),
            RetryDecision::Retry
        );
    }

    #[test]
    fn statuses_convert_to_the_matching_error_variants() {
        let denied = ErrorStatus::new(Code::PermissionDenied, ErrorCode::NotAllowed, "not yours");
        match ClientError::from(Status::from(denied)) {
            ClientError::Denied(refusal) => {
                assert_eq!(refusal.code.as_deref(), Some("Y2003"));
                assert_eq!(refusal.message, "not yours");
            }
            other => panic!("{other:?}"),
        }
        let problem = Problem { code: "Y1002".into(), ..Problem::default() };
        let list = ProblemList { problems: vec![problem], left_out: 0 };
        let invalid_job =
            ErrorStatus::new(Code::InvalidArgument, ErrorCode::UnknownField, "1 problem");
        let invalid_job = Status::from(ErrorStatus { problems: Some(list), ..invalid_job });
        assert!(matches!(ClientError::from(invalid_job), ClientError::Problems { .. }));
        let without_code = Status::invalid_argument("no");
        match ClientError::from(without_code) {
            ClientError::Refused(refusal) => assert_eq!(refusal.code, None),
            other => panic!("{other:?}"),
        }
    }
}
