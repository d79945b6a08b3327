//! Checks a [`History`], the recorded calls of test clients, by replaying the Raft log on the
//! [`Model`], a small reference implementation of the cluster.
//!
//! Each call in the history is an [`Operation`]: its arguments ([`Call`]), its timing and its
//! outcome. A *request* is all calls with one request id: a write and its retries. A call's *floor*
//! is the highest log index that any client had observed before the call started.
//!
//! The log gives the order of the calls, so this check is cheap. It verifies that:
//!
//! - the state machine gave the same answers as the model;
//! - each write received the state machine's answer, and each read the model's answer at the read's
//!   log index;
//! - each acknowledged change is in the log exactly once, and every later read reflects it;
//! - the order of the log agrees with real time;
//! - the log contains no request that no client sent.
//!
//! This check trusts the log indexes in answers, so a wrong index can hide a stale answer.
//! [`crate::linearizability`] catches that case.

use crate::history::{Answer, Call, History, Operation, Outcome, RequestNumber};
use crate::model::{LogEvent, LogRecord, Model};
use std::collections::BTreeMap;
use std::fmt;

/// The amount of evidence that a history must contain for its check to be meaningful.
#[derive(Clone, Copy, Debug)]
pub struct HistoryRequirements {
    /// The minimum number of answered calls.
    pub answered_calls_min: usize,
    /// The maximum number of calls with an unknown outcome.
    pub unknown_calls_max: usize,
}

/// Why a history failed the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplayError {
    /// The history is malformed, or does not meet its requirements.
    UnusableHistory(String),
    /// The log contradicts the model, or contains a request that no client sent.
    InvalidLog {
        /// The index of the offending entry.
        index: u64,
        /// The explanation.
        reason: String,
    },
    /// The outcome that a client observed contradicts the log.
    WrongClientOutcome {
        /// The call, formatted for the failure message.
        operation: String,
        /// The explanation.
        reason: String,
    },
}

impl fmt::Display for ReplayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReplayError::UnusableHistory(reason) => {
                write!(f, "the history proves nothing: {reason}")
            }
            ReplayError::InvalidLog { index, reason } => {
                write!(f, "entry {index} of the log: {reason}")
            }
            ReplayError::WrongClientOutcome { operation, reason } => {
                write!(f, "{reason}\n  {operation}")
            }
        }
    }
}

/// One occurrence of a request in the log, with the state machine's answer.
#[derive(Clone, Copy, Debug)]
struct LoggedRequest {
    index: u64,
    call: Call,
    answer: Answer,
}

/// Checks a history against the log that all coordinators agree on.
///
/// # Errors
/// The first violation.
pub fn check(
    history: &History,
    log: &[LogRecord],
    requirements: HistoryRequirements,
) -> Result<(), ReplayError> {
    history.validate().map_err(ReplayError::UnusableHistory)?;
    check_requirements(history, requirements)?;
    check_log_against_model(log)?;
    let logged_requests = group_by_request(log);
    check_requests_were_sent(history, &logged_requests)?;
    let first_call_by_request = first_call_positions(history);
    let index_floors = compute_floors(history, log, &logged_requests);
    let expected_answers = expected_read_answers(history, log, &index_floors);
    for (position, operation) in history.operations.iter().enumerate() {
        let floor = index_floors[position];
        let result = match operation.request_id {
            Some(request) => {
                let occurrences = logged_requests.get(&request).map_or(&[][..], Vec::as_slice);
                let is_first_call = first_call_by_request.get(&request) == Some(&position);
                check_real_time_order(occurrences, is_first_call, floor).and_then(|()| {
                    let stale_check_result = check_not_stale(operation, floor, log);
                    check_write(operation, occurrences).and(stale_check_result)
                })
            }
            None => check_not_stale(operation, floor, log)
                .and_then(|()| check_read(operation, expected_answers.get(&position))),
        };
        result.map_err(|reason| ReplayError::WrongClientOutcome {
            operation: operation.to_string(),
            reason,
        })?;
    }
    Ok(())
}

fn check_requirements(
    history: &History,
    requirements: HistoryRequirements,
) -> Result<(), ReplayError> {
    let answered_count = history.answered_count();
    let unknown_outcome_count = history.unknown_outcome_count();
    if answered_count < requirements.answered_calls_min {
        let reason = format!(
            "{answered_count} calls were answered, {} are needed",
            requirements.answered_calls_min
        );
        return Err(ReplayError::UnusableHistory(reason));
    }
    if unknown_outcome_count > requirements.unknown_calls_max {
        let reason = format!(
            "{unknown_outcome_count} outcomes are unknown, at most {} may be",
            requirements.unknown_calls_max
        );
        return Err(ReplayError::UnusableHistory(reason));
    }
    Ok(())
}

/// Checks that the model allows every event of the log, and gives the same answers.
fn check_log_against_model(log: &[LogRecord]) -> Result<(), ReplayError> {
    let mut model = Model::default();
    let mut previous_index = 0;
    for LogRecord { index, event } in log {
        let to_error = |reason| ReplayError::InvalidLog { index: *index, reason };
        if *index < previous_index {
            return Err(to_error(format!("it comes after entry {previous_index}")));
        }
        previous_index = *index;
        model.apply(event).map_err(to_error)?;
    }
    Ok(())
}

/// The occurrences of each request, in log order.
fn group_by_request(log: &[LogRecord]) -> BTreeMap<RequestNumber, Vec<LoggedRequest>> {
    let mut logged_requests: BTreeMap<RequestNumber, Vec<LoggedRequest>> = BTreeMap::new();
    for LogRecord { index, event } in log {
        if let LogEvent::Request { request_id: request, call, answer } = event {
            let logged = LoggedRequest { index: *index, call: *call, answer: *answer };
            logged_requests.entry(*request).or_default().push(logged);
        }
    }
    logged_requests
}

/// Checks that a client sent each request in the log.
fn check_requests_were_sent(
    history: &History,
    logged_requests: &BTreeMap<RequestNumber, Vec<LoggedRequest>>,
) -> Result<(), ReplayError> {
    let mut sent_calls: BTreeMap<RequestNumber, Vec<Call>> = BTreeMap::new();
    for operation in &history.operations {
        if let Some(request) = operation.request_id {
            sent_calls.entry(request).or_default().push(operation.call);
        }
    }
    for (request, occurrences) in logged_requests {
        for logged in occurrences {
            if !sent_calls.get(request).is_some_and(|calls| calls.contains(&logged.call)) {
                let reason = format!("no client sent {:?} as request {request:x}", logged.call);
                return Err(ReplayError::InvalidLog { index: logged.index, reason });
            }
        }
    }
    Ok(())
}

/// The highest log index up to `index` that has a [`LogRecord`], or 0 if there is no such index.
/// Entries that do not concern the model have no record.
fn last_recorded_index(log: &[LogRecord], index: u64) -> u64 {
    let record_count = log.partition_point(|record| record.index <= index);
    record_count.checked_sub(1).map_or(0, |last| log[last].index)
}

/// Each call's floor: the highest log index that any client had observed before the call started.
fn compute_floors(
    history: &History,
    log: &[LogRecord],
    logged_requests: &BTreeMap<RequestNumber, Vec<LoggedRequest>>,
) -> Vec<u64> {
    // For each answer: the sequence number of its arrival, and the log index that it reveals.
    let mut observations: Vec<(u64, u64)> = Vec::new();
    for operation in &history.operations {
        let (Some(ended_at), Some((answer, index))) =
            (operation.ended_at, operation.answer_and_index())
        else {
            continue;
        };
        // If an answer has no log index, use the request's first entry with that answer. The log
        // must have reached that entry before the answer arrived.
        let occurrences = operation.request_id.and_then(|request| logged_requests.get(&request));
        let first_index = || {
            occurrences?.iter().find(|logged| logged.answer == answer).map(|logged| logged.index)
        };
        observations.extend(
            index
                .or_else(first_index)
                .map(|index| (ended_at.sequence, last_recorded_index(log, index))),
        );
    }
    observations.sort_unstable();
    let mut remaining_observations = observations.into_iter().peekable();
    let mut floor = 0;
    let floor_of = |operation: &Operation| {
        while let Some((_, index)) = remaining_observations
            .next_if(|(arrival_sequence, _)| *arrival_sequence < operation.started_at.sequence)
        {
            floor = floor.max(index);
        }
        floor
    };
    history.operations.iter().map(floor_of).collect()
}

/// The position in the history of each request's first call.
fn first_call_positions(history: &History) -> BTreeMap<RequestNumber, usize> {
    let mut positions = BTreeMap::new();
    for (position, operation) in history.operations.iter().enumerate() {
        if let Some(request) = operation.request_id {
            positions.entry(request).or_insert(position);
        }
    }
    positions
}

/// The model's answer to each answered read, at the read's log index, keyed by the read's position
/// in the history. A read that was answered with `NotFound` has no index, and is evaluated at its
/// floor instead.
fn expected_read_answers(
    history: &History,
    log: &[LogRecord],
    index_floors: &[u64],
) -> BTreeMap<usize, Answer> {
    let mut reads = Vec::new();
    for (position, operation) in history.operations.iter().enumerate() {
        if operation.call.is_read()
            && let Some(job) = operation.call.job()
            && let Some((_, index)) = operation.answer_and_index()
        {
            reads.push((index.unwrap_or(index_floors[position]), position, job));
        }
    }
    reads.sort_unstable();
    let mut model = Model::default();
    let mut next_record = 0;
    let mut expected_answers = BTreeMap::new();
    for (index, position, job) in reads {
        while next_record < log.len() && log[next_record].index <= index {
            model
                .apply(&log[next_record].event)
                .expect("the whole log was already replayed without an error");
            next_record += 1;
        }
        expected_answers.insert(position, model.read_status(job));
    }
    expected_answers
}

/// Checks real-time order: a request cannot be in the log at or below the floor of its first call.
fn check_real_time_order(
    occurrences: &[LoggedRequest],
    is_first_call: bool,
    floor: u64,
) -> Result<(), String> {
    match occurrences.iter().find(|logged| is_first_call && logged.index <= floor) {
        Some(early_occurrence) => Err(format!(
            "logged at entry {}, but sent after entry {floor} was seen",
            early_occurrence.index
        )),
        None => Ok(()),
    }
}

/// Checks that an answer's log index is not below the call's floor.
fn check_not_stale(operation: &Operation, floor: u64, log: &[LogRecord]) -> Result<(), String> {
    match operation.answer_and_index() {
        Some((_, Some(index))) if last_recorded_index(log, index) < floor => {
            Err(format!("stale: answered at entry {index}, after entry {floor} was seen"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that the outcome of a write matches the state machine's answer to that request.
fn check_write(operation: &Operation, occurrences: &[LoggedRequest]) -> Result<(), String> {
    let mut same_call_occurrences =
        occurrences.iter().filter(|logged| logged.call == operation.call);
    match operation.outcome {
        Outcome::Unknown => Ok(()),
        Outcome::Failed => match same_call_occurrences
            .find(|logged| !matches!(logged.answer, Answer::Refused(_)))
        {
            Some(effect) => {
                Err(format!("the call failed, but took effect at entry {}", effect.index))
            }
            None => Ok(()),
        },
        Outcome::Answered { answer, log_index: index } => {
            match same_call_occurrences.find(|logged| logged.answer == answer) {
                Some(occurrence) if index.is_some_and(|index| occurrence.index > index) => {
                    Err(format!(
                        "answered at entry {index:?}, but logged at entry {}",
                        occurrence.index
                    ))
                }
                Some(_) => Ok(()),
                None => Err(format!("the log lacks this answer, and has {occurrences:?}")),
            }
        }
    }
}

/// Checks that the answer to a read matches the model's.
fn check_read(operation: &Operation, expected: Option<&Answer>) -> Result<(), String> {
    match (operation.answer_and_index(), expected) {
        (Some((answer, index)), Some(expected)) if answer != *expected => {
            Err(format!("at entry {index:?} the model answers {expected:?}"))
        }
        _ => Ok(()),
    }
}
