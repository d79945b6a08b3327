//! Errors with their HTTP status, in the shape of the REST API. They omit a diagnostic's hint for
//! the CLI.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_client::{ClientError, INVALID_ARGUMENT};
use yard_common::ErrorCode;
use yard_common::diagnostic::{Diagnostic, ErrorKind};
use yard_proto::convert::error::AFTER_KEY_FIELD;

/// The start of the message about a request that cannot be parsed.
pub(crate) const INVALID_REQUEST: &str = "invalid request: ";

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
    /// The field whose value was refused; empty if there is none, or if `problems` names it.
    #[serde(skip)]
    pub(crate) field: String,
}

/// A problem of a job file.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Problem {
    /// The stable error code, such as `Y1002`.
    pub(crate) code: String,
    /// The field's path, such as `resources.memory`.
    pub(crate) field: String,
    /// The line in the job file, from 1; 0 if it is unknown.
    pub(crate) line: usize,
    /// The column in that line, from 1; 0 if it is unknown.
    pub(crate) column: usize,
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
            field: String::new(),
        }
    }

    pub(crate) fn invalid(message: impl Into<String>, fix: &str) -> WebError {
        let code = Some(ErrorCode::InvalidArgument.to_string());
        WebError { code, ..WebError::new(StatusCode::BAD_REQUEST, message, fix) }
    }

    /// The error for a job with `problems`. Its code, message and fix are those of the first one.
    pub(crate) fn invalid_job(problems: Vec<Problem>) -> WebError {
        let Problem { code, field, value, message, fix, .. } =
            problems.first().cloned().unwrap_or_default();
        let subject = match (field.as_str(), value.as_str()) {
            ("", _) => String::new(),
            (field, "") => format!("{field}: "),
            (field, value) => format!("{field} = {value}: "),
        };
        let remark = match problems.len() {
            0 | 1 => String::new(),
            count => format!(" (the first of {count} problems)"),
        };
        let message = format!("the job is invalid: {subject}{message}{remark}");
        let code = Some(code).filter(|code| !code.is_empty());
        WebError { code, problems, ..WebError::invalid(message, &fix) }
    }

    pub(crate) fn unauthenticated(message: impl Into<String>, fix: &str) -> WebError {
        WebError::new(StatusCode::UNAUTHORIZED, message, fix)
    }

    pub(crate) fn in_field(self, field: impl Into<String>) -> WebError {
        WebError { field: field.into(), ..self }
    }

    /// The message without the name of [`Self::field`], for a place that shows the field's label.
    pub(crate) fn message_without_field(&self) -> &str {
        let message = self.message.strip_prefix(INVALID_REQUEST).unwrap_or(&self.message);
        let message = message.strip_prefix("invalid ").unwrap_or(message);
        let rest = message.strip_prefix(&self.field).filter(|_| !self.field.is_empty());
        rest.and_then(|rest| Some(rest.split_once(": ")?.1)).unwrap_or(&self.message)
    }

    /// The field that a form marks, and the text that it shows there.
    pub(crate) fn field_and_text(&self) -> (&str, String) {
        let (field, message) = match self.problems.first() {
            Some(problem) => (&problem.field, problem.message.as_str()),
            None => (&self.field, self.message_without_field()),
        };
        (field, WebError::invalid(message, &self.fix).message_with_fix())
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

impl Problem {
    /// A problem without a location or a value.
    pub(crate) fn new(code: ErrorCode, field: &str, message: &str, fix: &str) -> Problem {
        Problem {
            code: code.to_string(),
            field: field.into(),
            message: message.into(),
            fix: fix.into(),
            ..Problem::default()
        }
    }
}

impl From<Diagnostic> for Problem {
    fn from(Diagnostic { code, at, field, value, message, nearest, fix, .. }: Diagnostic) -> Self {
        let fix = nearest.map_or(fix, |spelling| format!("did you mean {spelling}?"));
        let (line, column) = (at.job_file_line(), at.column as usize);
        Problem { code: code.unwrap_or_default(), field, line, column, value, message, fix }
    }
}

impl From<&yard_common::spec::Problems> for WebError {
    fn from(problems: &yard_common::spec::Problems) -> WebError {
        WebError::invalid_job(problems.list().iter().cloned().map(Into::into).collect())
    }
}

impl From<Diagnostic> for WebError {
    fn from(Diagnostic { kind, code, field, message, fix, problems, .. }: Diagnostic) -> WebError {
        // The portal has its own names for the fields that select a page.
        if field == AFTER_KEY_FIELD {
            return WebError::invalid(
                "invalid `after`",
                "use the `next` value of the previous page",
            );
        }
        // For an invalid job, `message` is formatted for a terminal, so build a new one from the
        // problems.
        if !problems.is_empty() {
            return WebError::invalid_job(problems.into_iter().map(Into::into).collect());
        }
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
        WebError { code, field, ..WebError::new(status, message, &fix) }
    }
}

impl From<ClientError> for WebError {
    fn from(error: ClientError) -> WebError {
        let is_invalid =
            matches!(&error, ClientError::Refused(refusal) if refusal.status == INVALID_ARGUMENT);
        let error = WebError::from(Diagnostic::from(error));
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

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::convert::ConvertError;
    use yard_proto::convert::error::ErrorStatus;
    use yard_proto::v1;

    #[test]
    fn an_error_has_no_hint_for_the_cli() {
        assert_eq!(
            WebError::from(ClientError::NoAddress).message_with_fix(),
            "no coordinator address is configured; check that the coordinators are running, and \
             try again"
        );
        let rows = vec!["1"; yard_common::limits::ARRAY_EACH_ROWS_MAX + 1].join(",");
        let yaml = format!("command: a\narray: {{each: [{rows}]}}");
        let problems = yard_common::spec::JobSpec::from_yaml(&yaml).unwrap_err();
        assert!(problems.to_string().contains("--rows-per-task"));
        assert!(!WebError::from(&problems).fix.contains("--"));
    }

    #[test]
    fn a_bad_page_key_is_reported_under_the_portals_name() {
        let status = ErrorStatus::from(&ConvertError::BadKey);
        let error = WebError::from(status.into_diagnostic());
        assert_eq!((error.status, &*error.message), (StatusCode::BAD_REQUEST, "invalid `after`"));
    }

    #[test]
    fn problem_list_of_a_coordinator_becomes_a_one_line_error_with_a_code() {
        let problem = v1::Problem {
            code: "Y2001".into(),
            field: "queue".into(),
            value: "fats".into(),
            message: "there is no such queue".into(),
            nearest: "fast".into(),
            ..Default::default()
        };
        let problems = v1::ProblemList { problems: vec![problem], left_out: 0 };
        let error = WebError::from(ClientError::Problems { message: "1 problem".into(), problems });
        assert_eq!(error.code.as_deref(), Some("Y2001"));
        assert_eq!(
            error.message_with_fix(),
            "the job is invalid: queue = fats: there is no such queue; did you mean fast?"
        );
    }
}
