//! Explains a failure in the words of `yard why`.
//!
//! The explanation uses only the notification itself, because the portal's own identity may not
//! read jobs or logs. So it cannot delay or lose a delivery, and has no text that the coordinators
//! have not masked.

use super::payload::JobFailure;
use yard_common::cause::Fault;
use yard_common::{Amounts, ExitCause};
use yard_present::text;
use yard_present::view::failure::{Failure, NextAction};
use yard_present::view::failure_summary::FailureSummary;
use yard_proto::v1;

const LINE_CHARACTERS_MAX: usize = 500;

/// `None` if the job has neither an exit cause nor a failed task.
pub(super) fn describe(
    job: &v1::Job,
    diagnosis: Option<&v1::Diagnosis>,
    job_url: &str,
) -> Option<JobFailure> {
    let failed_task_count = job.counts.filter(|_| job.is_array).map_or(0, |counts| counts.failed);
    if job.cause.is_none() && failed_task_count == 0 {
        return None;
    }
    let task_counts = (failed_task_count > 0).then(|| {
        format!("{failed_task_count} of {} failed", text::count(job.task_count.into(), "task"))
    });
    let circumstances = circumstances(job);
    let what_happened = circumstances.as_ref().and_then(Failure::what_happened);
    let report =
        v1::FailureReport { cause: job.cause, diagnosis: diagnosis.cloned(), ..Default::default() };
    let summary = FailureSummary::new(&report, v1::Stamp::default(), &job.id.to_string());
    let hint = circumstances.filter(|failure| has_reliable_hint(job, failure));
    Some(JobFailure {
        facts: task_counts.into_iter().chain(what_happened).map(|fact| one_line(&fact)).collect(),
        responsible: summary.responsible_party_for_any_reader(),
        hint: hint.map(|failure| one_line(&failure.hint())).unwrap_or_default(),
        diagnosis: diagnosis.map(Into::into),
        logs_url: format!("{job_url}/logs"),
    })
}

/// Makes one line of limited length, without control characters.
pub(super) fn one_line(text: &str) -> String {
    let line = text::sanitize(text).replace('\n', " ");
    match line.char_indices().nth(LINE_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

/// The circumstances that a job's status shows. `None` for a cause that this version does not know.
fn circumstances(job: &v1::Job) -> Option<Failure> {
    // With several groups, the status does not say which one has failed.
    let only_group = job.groups.first().filter(|_| job.groups.len() == 1);
    let limits = only_group.and_then(|group| {
        let memory_bytes = group.memory_bytes?;
        Some(Amounts { cpu_milli: 0, memory_bytes, disk_bytes: group.disk_bytes })
    });
    Some(Failure {
        cause: ExitCause::try_from(job.cause.as_ref()?).ok()?,
        task: job.id.to_string(),
        earlier_attempt: None,
        owner: job.owner.clone(),
        next: if job.ended.is_some() { NextAction::Nothing } else { NextAction::Retry },
        has_image: !job.image_digests.is_empty(),
        old_image_agent: None,
        pool_image: None,
        networks: None,
        program: None,
        time_limit_ms: job.time_limit_ms,
        limits,
        cancellation: None,
        dependency: None,
    })
}

/// A hint for the user's own error may be a command that reads logs. That needs the failed task
/// and attempt, which the status has only for a finished job with one task.
fn has_reliable_hint(job: &v1::Job, failure: &Failure) -> bool {
    let has_fixed_hint =
        matches!(failure.cause, ExitCause::OutOfMemory | ExitCause::DiskFull | ExitCause::TimedOut);
    has_fixed_hint || failure.cause.fault() != Fault::User || job.ended.is_some() && !job.is_array
}
