//! Encodes errors as a gRPC status on the server, and decodes them on the client.
//!
//! In addition to its code and message, a status has an `ErrorInfo` whose reason is the stable
//! error code (`Y2001`), and for an invalid job file a `ProblemList`. All of this is sent in the
//! response's headers, whose size clients limit, so anything beyond `STATUS_BYTES_MAX` is omitted.

use super::ConvertError;
use crate::limits::STATUS_BYTES_MAX;
use crate::v1;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Code, Status};
use tonic_types::pb;
use yard_common::diagnostic::ErrorKind;
use yard_common::spec::Problems;
use yard_common::{Diagnostic, ErrorCode};

/// The `ErrorInfo` domain of Trainyard's error codes.
pub const DOMAIN: &str = "trainyard";

/// A key in [`ErrorStatus::metadata`], set when a revoked certificate is refused. Its value is a
/// Unix time in milliseconds: the user's certificates are accepted only if they were issued from
/// then on.
pub const VALID_FROM_KEY: &str = "valid_from_wall_ms";

/// The key in [`ErrorStatus::metadata`] for [`Diagnostic::field`].
const FIELD_KEY: &str = "field";
/// The key in [`ErrorStatus::metadata`] for [`Diagnostic::cli_hint`].
pub const CLI_HINT_KEY: &str = "cli_hint";

/// The field that a refusal names if the key of a page is invalid.
pub const AFTER_KEY_FIELD: &str = "page.after_key";

const ERROR_INFO_TYPE_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_INFO_TYPE_URL: &str = "type.googleapis.com/google.rpc.RetryInfo";
const PROBLEM_LIST_TYPE_URL: &str = "type.googleapis.com/yard.v1.ProblemList";

/// The size limit of a status's message, after percent-encoding. It is only a third of the status's
/// limit, because the message is sent twice: gRPC libraries expect it in the details too.
const MESSAGE_BYTES_MAX: usize = STATUS_BYTES_MAX / 3;
/// The suffix of a truncated message.
const TRUNCATION_SUFFIX: &str = " ...";
/// The most bytes that protobuf's tags and lengths add to one detail or problem.
const FRAMING_BYTES: usize = 16;

/// The error with which a server refused a call, as plain data that converts to and from a gRPC
/// [`Status`].
#[derive(Clone, Debug, PartialEq)]
pub struct ErrorStatus {
    /// The gRPC status code.
    pub code: Code,
    /// The stable error code, such as `Y2001`, which gRPC's `ErrorInfo` calls the reason; empty if
    /// there is none.
    pub reason: String,
    /// A human-readable description.
    pub message: String,
    /// Machine-readable details, such as the name of the invalid field.
    pub metadata: BTreeMap<String, String>,
    /// The validation problems of a job file.
    pub problems: Option<v1::ProblemList>,
    /// How long the client should wait before it retries.
    pub retry_after_ms: Option<u64>,
}

impl ErrorStatus {
    /// Creates an error that has a stable error code.
    #[must_use]
    pub fn new(code: Code, error_code: ErrorCode, message: impl Into<String>) -> ErrorStatus {
        ErrorStatus {
            reason: error_code.to_string(),
            ..ErrorStatus::without_error_code(code, message)
        }
    }

    /// Creates an error that has no stable error code.
    #[must_use]
    pub fn without_error_code(code: Code, message: impl Into<String>) -> ErrorStatus {
        ErrorStatus {
            code,
            reason: String::new(),
            message: message.into(),
            metadata: BTreeMap::new(),
            problems: None,
            retry_after_ms: None,
        }
    }

    /// Encodes a diagnostic. The status's message ends with the fix, since many clients show only
    /// that message.
    #[must_use]
    pub fn from_diagnostic(code: Code, diagnostic: Diagnostic) -> ErrorStatus {
        let status = ErrorStatus::without_error_code(code, diagnostic.summary());
        let parts = [(FIELD_KEY, diagnostic.field), (CLI_HINT_KEY, diagnostic.cli_hint)];
        let parts = parts.into_iter().filter(|(_, text)| !text.is_empty());
        let metadata = parts.map(|(key, text)| (key.into(), text)).collect();
        ErrorStatus { reason: diagnostic.code.unwrap_or_default(), metadata, ..status }
    }

    /// Decodes the code, the field, the message and the CLI's hint.
    #[must_use]
    pub fn into_diagnostic(mut self) -> Diagnostic {
        Diagnostic {
            kind: match self.code {
                Code::NotFound => ErrorKind::NotFound,
                Code::PermissionDenied | Code::Unauthenticated => ErrorKind::Denied,
                _ => ErrorKind::Refused,
            },
            code: Some(self.reason).filter(|reason| !reason.is_empty()),
            field: self.metadata.remove(FIELD_KEY).unwrap_or_default(),
            message: self.message,
            cli_hint: self.metadata.remove(CLI_HINT_KEY).unwrap_or_default(),
            ..Diagnostic::default()
        }
    }

    /// Adds a metadata entry.
    #[must_use]
    pub fn with_metadata(mut self, key: &str, value: impl ToString) -> ErrorStatus {
        self.metadata.insert(key.to_string(), value.to_string());
        self
    }

    /// Sets the delay after which the client should retry.
    #[must_use]
    pub fn retry_after(mut self, retry_after_ms: u64) -> ErrorStatus {
        self.retry_after_ms = Some(retry_after_ms);
        self
    }

    /// Decodes the error from a gRPC status. Details that are malformed, or of another type or
    /// domain, are ignored.
    #[must_use]
    pub fn from_status(status: &Status) -> ErrorStatus {
        let mut error = ErrorStatus::without_error_code(status.code(), status.message());
        let details = pb::Status::decode(status.details()).unwrap_or_default().details;
        for detail in &details {
            match detail.type_url.as_str() {
                ERROR_INFO_TYPE_URL => {
                    let info = pb::ErrorInfo::decode(&*detail.value).unwrap_or_default();
                    if info.domain == DOMAIN {
                        error.reason = info.reason;
                        error.metadata = info.metadata.into_iter().collect();
                    }
                }
                RETRY_INFO_TYPE_URL => {
                    let info = pb::RetryInfo::decode(&*detail.value).unwrap_or_default();
                    error.retry_after_ms = info.retry_delay.map(|delay| duration_to_ms(&delay));
                }
                PROBLEM_LIST_TYPE_URL => {
                    error.problems = v1::ProblemList::decode(&*detail.value).ok();
                }
                _ => (),
            }
        }
        error
    }
}

impl From<ErrorStatus> for Status {
    /// Includes every detail that fits, the most useful ones first.
    fn from(error: ErrorStatus) -> Status {
        let message = truncate_message(error.message);
        // The details are sent in Base64, which takes 4 bytes for every 3.
        let binary_bytes_max = (STATUS_BYTES_MAX - percent_encoded_len(&message)) * 3 / 4;
        let free_bytes = binary_bytes_max.saturating_sub(message.len() + FRAMING_BYTES);
        let mut details = DetailsBuilder { free_bytes, entries: Vec::new() };
        if !error.reason.is_empty() {
            let info = pb::ErrorInfo {
                reason: error.reason,
                domain: DOMAIN.to_string(),
                metadata: error.metadata.into_iter().collect(),
            };
            details.add_if_fits(ERROR_INFO_TYPE_URL, info.encode_to_vec());
        }
        if let Some(retry_after_ms) = error.retry_after_ms {
            let delay = duration_from_ms(retry_after_ms);
            details.add_if_fits(
                RETRY_INFO_TYPE_URL,
                pb::RetryInfo { retry_delay: Some(delay) }.encode_to_vec(),
            );
        }
        if let Some(problems) = error.problems {
            let problem_bytes_max =
                details.free_bytes.saturating_sub(PROBLEM_LIST_TYPE_URL.len() + 2 * FRAMING_BYTES);
            details.add_if_fits(
                PROBLEM_LIST_TYPE_URL,
                truncate_problems(problems, problem_bytes_max).encode_to_vec(),
            );
        }
        let code = error.code as i32;
        let details = details.entries;
        let bytes = pb::Status { code, message: message.clone(), details }.encode_to_vec();
        Status::with_details(error.code, message, bytes.into())
    }
}

/// Collects the details of a status within a size limit.
struct DetailsBuilder {
    /// The space that remains for further details.
    free_bytes: usize,
    entries: Vec<prost_types::Any>,
}

impl DetailsBuilder {
    /// Adds a detail, unless it exceeds the remaining space.
    fn add_if_fits(&mut self, type_url: &str, value: Vec<u8>) {
        let detail_bytes = type_url.len() + value.len() + FRAMING_BYTES;
        if let Some(free_bytes) = self.free_bytes.checked_sub(detail_bytes) {
            self.free_bytes = free_bytes;
            self.entries.push(prost_types::Any { type_url: type_url.to_string(), value });
        }
    }
}

/// The largest size that `text` can have in a header, which assumes that every byte other than a
/// letter or digit is percent-encoded.
fn percent_encoded_len(text: &str) -> usize {
    text.bytes().map(|byte| if byte.is_ascii_alphanumeric() { 1 } else { 3 }).sum()
}

/// Truncates a message to `MESSAGE_BYTES_MAX`.
fn truncate_message(message: String) -> String {
    if percent_encoded_len(&message) <= MESSAGE_BYTES_MAX {
        return message;
    }
    let mut total_bytes = percent_encoded_len(TRUNCATION_SUFFIX);
    let add_and_check_fit = |character: &char| {
        total_bytes += percent_encoded_len(character.encode_utf8(&mut [0; 4]));
        total_bytes <= MESSAGE_BYTES_MAX
    };
    message.chars().take_while(add_and_check_fit).chain(TRUNCATION_SUFFIX.chars()).collect()
}

/// Keeps the problems that fit into `free_bytes`, in their order, and counts the others in
/// `left_out`. The first problem of each code has priority, so that a repeated mistake does not
/// hide the other ones.
fn truncate_problems(list: v1::ProblemList, mut free_bytes: usize) -> v1::ProblemList {
    let mut seen_codes = BTreeSet::new();
    let (first_problem_per_code, repeated_problems): (Vec<_>, Vec<_>) =
        list.problems.iter().enumerate().partition(|(_, problem)| seen_codes.insert(&problem.code));
    let mut kept_indices = BTreeSet::new();
    for (index, problem) in first_problem_per_code.into_iter().chain(repeated_problems) {
        let problem_bytes = problem.encoded_len() + FRAMING_BYTES;
        if problem_bytes <= free_bytes {
            free_bytes -= problem_bytes;
            kept_indices.insert(index);
        }
    }
    let omitted_count = u32::try_from(list.problems.len() - kept_indices.len()).unwrap_or(u32::MAX);
    let problems = list.problems.into_iter().enumerate();
    let problems =
        problems.filter(|(index, _)| kept_indices.contains(index)).map(|(_, problem)| problem);
    let total_omitted_count = list.left_out.saturating_add(omitted_count);
    v1::ProblemList { problems: problems.collect(), left_out: total_omitted_count }
}

fn duration_from_ms(duration_ms: u64) -> prost_types::Duration {
    let nanos = i32::try_from(duration_ms % 1_000 * 1_000_000).unwrap_or(0);
    prost_types::Duration { seconds: i64::try_from(duration_ms / 1_000).unwrap_or(i64::MAX), nanos }
}

fn duration_to_ms(delay: &prost_types::Duration) -> u64 {
    let seconds = u64::try_from(delay.seconds).unwrap_or(0);
    seconds
        .saturating_mul(1_000)
        .saturating_add(u64::try_from(delay.nanos / 1_000_000).unwrap_or(0))
}

impl From<&ConvertError> for ErrorStatus {
    fn from(error: &ConvertError) -> ErrorStatus {
        let with_grpc_code = |code| ErrorStatus::new(code, error.code(), error.to_string());
        match error {
            ConvertError::NoSuch { what: kind, name } => {
                with_grpc_code(Code::NotFound).with_metadata("object", format!("{kind} {name}"))
            }
            ConvertError::Length { field, .. }
            | ConvertError::Missing { field }
            | ConvertError::Unknown { field, .. }
            | ConvertError::OutOfRange { field, .. } => {
                with_grpc_code(Code::InvalidArgument).with_metadata(FIELD_KEY, field)
            }
            ConvertError::BadKey => {
                with_grpc_code(Code::InvalidArgument).with_metadata(FIELD_KEY, AFTER_KEY_FIELD)
            }
        }
    }
}

impl From<&Problems> for ErrorStatus {
    /// The message is only the summary line, with the number of problems. The details list them.
    fn from(problems: &Problems) -> ErrorStatus {
        let code = problems.list().first().and_then(Diagnostic::error_code);
        let code = code.unwrap_or(ErrorCode::InvalidArgument);
        let text = problems.to_string();
        let message = text.lines().next().unwrap_or_default();
        let error = ErrorStatus::new(Code::InvalidArgument, code, message);
        ErrorStatus { problems: Some(problems.into()), ..error }
    }
}
