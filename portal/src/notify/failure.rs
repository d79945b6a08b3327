//! Explains a failure in the words of `yard why`.
//!
//! The portal's own identity may not read jobs or logs. The leader sends the failure report with
//! the notification, and has masked the job's secrets in it.

use crate::webhook_payload::JobFailure;
use yard_present::text;
use yard_present::view::failure_summary::FailureSummary;
use yard_proto::internal::Notification;
use yard_proto::v1;

const LINE_CHARACTERS_MAX: usize = 500;
const LOG_LINES_MAX: usize = 5;

/// The failure's details for a webhook; `None` if the notification has no failure report.
pub(super) fn describe(notification: &Notification, job_url: &str) -> Option<JobFailure> {
    let job = notification.job.as_ref()?;
    let report = notification.failure.as_ref()?;
    let task = notification.failed_task;
    let task_label = text::job_selector(job.id, task);
    // A notification may be read much later, so omit the end time, which would be shown relative to
    // now ("1m ago").
    let timeless_report = v1::FailureReport { ended: None, ..report.clone() };
    let summary = FailureSummary::new(&timeless_report, v1::Stamp::default(), &task_label);
    let headline = match task {
        Some(task) => format!("task {task}: {}", summary.headline),
        None => summary.headline.clone(),
    };
    let facts =
        describe_failed_task_count(job).into_iter().chain([headline]).chain(summary.facts.clone());
    let first_log_line = summary.log_lines.len().saturating_sub(LOG_LINES_MAX);
    let task_parameter = task.map_or(String::new(), |task| format!("task={task}&"));
    let rank_parameter = report.rank.map_or(String::new(), |rank| format!("&rank={rank}"));
    Some(JobFailure {
        task,
        facts: facts.map(|fact| one_line(&fact)).collect(),
        log_lines: summary.log_lines[first_log_line..].iter().map(|line| one_line(line)).collect(),
        responsible: summary.responsible_party_for_any_reader(),
        hint: summary.hint.as_deref().map(one_line).unwrap_or_default(),
        diagnosis: report.diagnosis.as_ref().map(Into::into),
        logs_url: format!(
            "{job_url}/logs?{task_parameter}attempt={}{rank_parameter}",
            report.attempt
        ),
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

fn describe_failed_task_count(job: &v1::Job) -> Option<String> {
    let failed_count = job.counts?.failed;
    (job.is_array && failed_count > 0)
        .then(|| format!("{failed_count} of {} failed", text::count(job.task_count.into(), "task")))
}
