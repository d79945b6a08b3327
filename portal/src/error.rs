//! Errors with their HTTP status.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_client::{ClientError, INVALID_ARGUMENT};
use yard_present::problems;
use yard_sdk::{Error as SdkError, ErrorKind};

pub(crate) type Result<T> = std::result::Result<T, WebError>;

/// Why a request failed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Error")]
pub(crate) struct WebError {
    #[serde(skip)]
    pub(crate) status: StatusCode,
    /// The stable error code, such as `Y2003`.
    pub(crate) code: Option<String>,
    /// What is wrong.
    pub(crate) message: String,
    /// What to do about it; may be empty.
    pub(crate) fix: String,
    /// For an invalid job, each problem with its field.
    pub(crate) problems: Vec<Problem>,
}

/// A problem of a job file.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Problem {
    /// The field's path, such as `resources.memory`.
    pub(crate) field: String,
    /// The line in the job file, from 1; 0 if it is unknown.
    pub(crate) line: usize,
    /// The rejected value.
    pub(crate) value: String,
    /// What is wrong.
    pub(crate) message: String,
    /// What to do about it.
    pub(crate) fix: String,
}

impl WebError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>, fix: &str) -> WebError {
        WebError {
            status,
            code: None,
            message: message.into(),
            fix: fix.into(),
            problems: Vec::new(),
        }
    }

    pub(crate) fn invalid(message: impl Into<String>, fix: &str) -> WebError {
        WebError::new(StatusCode::BAD_REQUEST, message, fix)
    }

    pub(crate) fn unauthenticated(message: impl Into<String>, fix: &str) -> WebError {
        WebError::new(StatusCode::UNAUTHORIZED, message, fix)
    }

    /// The message and the fix, on one line.
    pub(crate) fn message_with_fix(&self) -> String {
        if self.fix.is_empty() {
            self.message.clone()
        } else {
            format!("{}; {}", self.message, self.fix)
        }
    }
}

impl From<problems::Problem> for Problem {
    fn from(problem: problems::Problem) -> Problem {
        let problems::Problem {
            field, line, value, message, fix, nearest: closest_spelling, ..
        } = problem;
        let fix = closest_spelling.map_or(fix, |spelling| format!("did you mean {spelling}?"));
        Problem { field, line, value, message, fix }
    }
}

impl From<SdkError> for WebError {
    fn from(SdkError { kind, code, message, fix, problems }: SdkError) -> WebError {
        let status = match kind {
            ErrorKind::Invalid => StatusCode::BAD_REQUEST,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Denied => StatusCode::FORBIDDEN,
            ErrorKind::Refused | ErrorKind::JobFailed | ErrorKind::Incomplete => {
                StatusCode::CONFLICT
            }
            ErrorKind::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Local => StatusCode::INTERNAL_SERVER_ERROR,
        };
        WebError {
            status,
            code,
            message,
            fix,
            problems: problems.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<ClientError> for WebError {
    fn from(error: ClientError) -> WebError {
        let is_invalid =
            matches!(&error, ClientError::Refused(refusal) if refusal.status == INVALID_ARGUMENT);
        let error = WebError::from(SdkError::from(error));
        WebError {
            status: if is_invalid { StatusCode::BAD_REQUEST } else { error.status },
            ..error
        }
    }
}

/// The response has no body yet. It carries the error as an extension, and the middleware in
/// `routes` renders that error as a page or as JSON.
impl IntoResponse for WebError {
    fn into_response(self) -> Response {
        (self.status, Extension(self)).into_response()
    }
}
