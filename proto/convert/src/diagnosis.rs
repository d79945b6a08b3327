//! Converts the diagnoses of failures, and the decisions of `auto_resume`, to messages.

use crate::watchdog::culprit_to_proto;
use yard_common::ExitCause;
use yard_common::id::AttemptNumber;
use yard_core::limits::RESUMES_MAX;
use yard_core::resume::{ResumeDecision, ResumeRecord, needs_diagnosis};
use yard_core::state::{Job, State};
use yard_core::watchdog::{Diagnosis, ErrorKind};
use yard_proto::v1;

/// Why an attempt failed.
pub fn diagnosis_to_proto(state: &State, diagnosis: &Diagnosis) -> v1::Diagnosis {
    let kind = match diagnosis.kind {
        ErrorKind::Program => v1::FailureKind::Program,
        ErrorKind::Hang => v1::FailureKind::Hang,
        ErrorKind::CollectiveTimeout => v1::FailureKind::CollectiveTimeout,
        ErrorKind::Gpu => v1::FailureKind::Gpu,
        ErrorKind::Network => v1::FailureKind::Network,
        ErrorKind::Storage => v1::FailureKind::Storage,
        ErrorKind::Crash => v1::FailureKind::Crash,
        ErrorKind::Unknown => v1::FailureKind::Unknown,
    };
    v1::Diagnosis {
        kind: kind.into(),
        culprit: diagnosis.culprit.as_ref().map(|culprit| culprit_to_proto(state, culprit)),
        step: diagnosis.step,
    }
}

/// The diagnosis of a job's last attempt that has finished. `None` for an array, and unless that
/// attempt failed and `auto_resume` has recorded a decision about the failure.
pub fn last_diagnosis_to_proto(state: &State, job: &Job) -> Option<v1::Diagnosis> {
    let task = job.tasks.range().first;
    let status = job.tasks.get(task).filter(|_| job.compiled.array.is_none())?;
    let failure = job.resume_record(task)?.last_failure.as_ref()?;
    // While a new attempt is running, `status.cause` is that of the previous attempt.
    let has_current_attempt = status.phase.allocation().is_some();
    let ended_attempt = status.attempt.0.checked_sub(u32::from(has_current_attempt))?;
    let cause = status.cause?;
    let is_diagnosable = cause == ExitCause::Stalled || needs_diagnosis(cause);
    (failure.attempt.0 == ended_attempt && is_diagnosable)
        .then(|| diagnosis_to_proto(state, &failure.diagnosis))
}

/// What `auto_resume` did about the failure of an attempt; `None` if `record` has no decision for
/// that attempt, and none is pending.
pub fn resume_status_to_proto(
    record: &ResumeRecord,
    attempt: AttemptNumber,
) -> Option<v1::ResumeStatus> {
    let decision = if record.undiagnosed.is_some_and(|awaited| awaited.attempt == attempt) {
        v1::ResumeDecision::Pending
    } else {
        match record.last_failure.as_ref().filter(|failure| failure.attempt == attempt)?.decision {
            ResumeDecision::Resume => v1::ResumeDecision::Resume,
            ResumeDecision::NotTransient => v1::ResumeDecision::NotTransient,
            ResumeDecision::Repeated => v1::ResumeDecision::Repeated,
            ResumeDecision::NoProgress if record.resume_count >= RESUMES_MAX => {
                v1::ResumeDecision::LimitReached
            }
            ResumeDecision::NoProgress => v1::ResumeDecision::NoProgress,
        }
    };
    Some(v1::ResumeStatus { decision: decision.into(), resume_count: record.resume_count })
}
