//! Refusals: from the domain's errors to the status of a call, and back at the client.
//!
//! A status carries, beside code and message, an `ErrorInfo` with the stable code (`Y2001`) as its
//! reason, and, for a job file, its problems as a `ProblemList`. All of it travels in the headers
//! of a response, of which clients take little: what does not fit `STATUS_BYTES_MAX` is left out.

use super::ConvertError;
use crate::limits::STATUS_BYTES_MAX;
use crate::v1;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Code, Status};
use tonic_types::pb;
use yard_common::ErrorCode;
use yard_common::spec::Problems;

/// Whose reasons these are.
pub const DOMAIN: &str = "trainyard";

/// The fact of a refusal that says from when on certificates of the user count, in milliseconds UTC
/// since 1970.
pub const VALID_FROM: &str = "valid_from_wall_ms";

const ERROR_INFO: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_INFO: &str = "type.googleapis.com/google.rpc.RetryInfo";
const PROBLEM_LIST: &str = "type.googleapis.com/yard.v1.ProblemList";

/// What a message may take of it, encoded. It travels twice: libraries want it in the details, too.
const MESSAGE_BYTES_MAX: usize = STATUS_BYTES_MAX / 3;
/// Ends a message that was too long.
const CUT: &str = " ...";
/// Tags and lengths around a detail or a problem.
const AROUND_BYTES: usize = 16;

/// Why a call was refused, as plain data.
#[derive(Clone, Debug, PartialEq)]
pub struct Refused {
    /// The class of the refusal.
    pub code: Code,
    /// The stable code, such as `Y2001`; empty where there is none.
    pub reason: String,
    /// For people.
    pub message: String,
    /// Facts for programs.
    pub metadata: BTreeMap<String, String>,
    /// What is wrong with a job file.
    pub problems: Option<v1::ProblemList>,
    /// When to ask again, in milliseconds.
    pub retry_after_ms: Option<u64>,
}

impl Refused {
    /// A refusal with a stable code.
    #[must_use]
    pub fn new(code: Code, error: ErrorCode, message: impl Into<String>) -> Refused {
        Refused { reason: error.to_string(), ..Refused::plain(code, message) }
    }

    /// A refusal without a stable code.
    #[must_use]
    pub fn plain(code: Code, message: impl Into<String>) -> Refused {
        Refused {
            code,
            reason: String::new(),
            message: message.into(),
            metadata: BTreeMap::new(),
            problems: None,
            retry_after_ms: None,
        }
    }

    /// With a fact for programs.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl ToString) -> Refused {
        self.metadata.insert(key.to_string(), value.to_string());
        self
    }

    /// With a time after which to ask again, in milliseconds.
    #[must_use]
    pub fn retry_after(mut self, retry_after_ms: u64) -> Refused {
        self.retry_after_ms = Some(retry_after_ms);
        self
    }

    /// What a status tells. Details that do not read, or come from somebody else, are left out.
    #[must_use]
    pub fn read(status: &Status) -> Refused {
        let mut refused = Refused::plain(status.code(), status.message());
        let details = pb::Status::decode(status.details()).unwrap_or_default().details;
        for detail in &details {
            match detail.type_url.as_str() {
                ERROR_INFO => {
                    let info = pb::ErrorInfo::decode(&*detail.value).unwrap_or_default();
                    if info.domain == DOMAIN {
                        refused.reason = info.reason;
                        refused.metadata = info.metadata.into_iter().collect();
                    }
                }
                RETRY_INFO => {
                    let info = pb::RetryInfo::decode(&*detail.value).unwrap_or_default();
                    refused.retry_after_ms = info.retry_delay.map(|delay| millis(&delay));
                }
                PROBLEM_LIST => {
                    refused.problems = v1::ProblemList::decode(&*detail.value).ok();
                }
                _ => (),
            }
        }
        refused
    }
}

impl From<Refused> for Status {
    /// Every detail that there is room for, the most useful ones first.
    fn from(refused: Refused) -> Status {
        let message = shortened(refused.message);
        // Details travel in Base64.
        let room = (STATUS_BYTES_MAX - encoded_bytes(&message)) * 3 / 4;
        let room = room.saturating_sub(message.len() + AROUND_BYTES);
        let mut details = Details { room, list: Vec::new() };
        if !refused.reason.is_empty() {
            let info = pb::ErrorInfo {
                reason: refused.reason,
                domain: DOMAIN.to_string(),
                metadata: refused.metadata.into_iter().collect(),
            };
            details.add(ERROR_INFO, info.encode_to_vec());
        }
        if let Some(after_ms) = refused.retry_after_ms {
            let delay = duration(after_ms);
            details.add(RETRY_INFO, pb::RetryInfo { retry_delay: Some(delay) }.encode_to_vec());
        }
        if let Some(problems) = refused.problems {
            let room = details.room.saturating_sub(PROBLEM_LIST.len() + 2 * AROUND_BYTES);
            details.add(PROBLEM_LIST, fitting(problems, room).encode_to_vec());
        }
        let code = refused.code as i32;
        let details = details.list;
        let bytes = pb::Status { code, message: message.clone(), details }.encode_to_vec();
        Status::with_details(refused.code, message, bytes.into())
    }
}

/// Details as they are put together.
struct Details {
    /// Bytes that are left for them.
    room: usize,
    list: Vec<prost_types::Any>,
}

impl Details {
    /// Adds one if there is room for it.
    fn add(&mut self, type_url: &str, value: Vec<u8>) {
        let bytes = type_url.len() + value.len() + AROUND_BYTES;
        if let Some(room) = self.room.checked_sub(bytes) {
            self.room = room;
            self.list.push(prost_types::Any { type_url: type_url.to_string(), value });
        }
    }
}

/// At most so many bytes a text takes in a header, where whatever may mean something is escaped.
fn encoded_bytes(text: &str) -> usize {
    text.bytes().map(|byte| if byte.is_ascii_alphanumeric() { 1 } else { 3 }).sum()
}

/// As much of a message as there is room for.
fn shortened(message: String) -> String {
    if encoded_bytes(&message) <= MESSAGE_BYTES_MAX {
        return message;
    }
    let mut bytes = encoded_bytes(CUT);
    let fits = |one: &char| {
        bytes += encoded_bytes(one.encode_utf8(&mut [0; 4]));
        bytes <= MESSAGE_BYTES_MAX
    };
    message.chars().take_while(fits).chain(CUT.chars()).collect()
}

/// The problems that fit, whole and in their order; the rest is counted. A mistake that was made
/// many times must not hide the others, so the first of each code comes before all further ones.
fn fitting(list: v1::ProblemList, mut room: usize) -> v1::ProblemList {
    let mut codes = BTreeSet::new();
    let (first, more): (Vec<_>, Vec<_>) =
        list.problems.iter().enumerate().partition(|(_, problem)| codes.insert(&problem.code));
    let mut kept = BTreeSet::new();
    for (at, problem) in first.into_iter().chain(more) {
        let bytes = problem.encoded_len() + AROUND_BYTES;
        if bytes <= room {
            room -= bytes;
            kept.insert(at);
        }
    }
    let left_out = u32::try_from(list.problems.len() - kept.len()).unwrap_or(u32::MAX);
    let problems = list.problems.into_iter().enumerate();
    let problems = problems.filter(|(at, _)| kept.contains(at)).map(|(_, problem)| problem);
    let left_out = list.left_out.saturating_add(left_out);
    v1::ProblemList { problems: problems.collect(), left_out }
}

fn duration(ms: u64) -> prost_types::Duration {
    let nanos = i32::try_from(ms % 1_000 * 1_000_000).unwrap_or(0);
    prost_types::Duration { seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX), nanos }
}

fn millis(delay: &prost_types::Duration) -> u64 {
    let seconds = u64::try_from(delay.seconds).unwrap_or(0);
    seconds
        .saturating_mul(1_000)
        .saturating_add(u64::try_from(delay.nanos / 1_000_000).unwrap_or(0))
}

impl From<&ConvertError> for Refused {
    fn from(error: &ConvertError) -> Refused {
        let refused = |code| Refused::new(code, error.code(), error.to_string());
        match error {
            ConvertError::NoSuch { what, name } => {
                refused(Code::NotFound).with("object", format!("{what} {name}"))
            }
            ConvertError::Length { field, .. }
            | ConvertError::Missing { field }
            | ConvertError::Unknown { field, .. }
            | ConvertError::OutOfRange { field, .. } => {
                refused(Code::InvalidArgument).with("field", field)
            }
            ConvertError::BadKey => refused(Code::InvalidArgument).with("field", "page.after_key"),
        }
    }
}

impl From<&Problems> for Refused {
    /// The message counts; the details tell.
    fn from(problems: &Problems) -> Refused {
        let code = problems.list().first().map_or(ErrorCode::InvalidArgument, |first| first.code);
        let text = problems.to_string();
        let message = text.lines().next().unwrap_or_default();
        let refused = Refused::new(Code::InvalidArgument, code, message);
        Refused { problems: Some(problems.into()), ..refused }
    }
}
