//! The last attempt that did not succeed: its cause, the end of its log, and what to try.

use super::status::Explained;
use crate::html;
use crate::input::with_query;
use crate::pages::job_buttons::clone_url;
use crate::pages::job_frame::job_url;
use maud::{Markup, html};
use yard_present::text;
use yard_present::view::failure_summary::FailureSummary;
use yard_proto::v1::{self, ExitKind, TaskState};

/// The most characters of a log line that a link searches for.
const FIND_CHARS_MAX: usize = 120;

/// Renders the failure. It is folded unless the task has failed, is in backoff or was canceled.
pub(super) fn render(explained: &Explained<'_>, report: &v1::FailureReport) -> Markup {
    let Explained { frame, explanation, now, prose, permissions } = explained;
    let job_id = frame.job.id;
    let summary = FailureSummary::new(report, *now, &text::job_selector(job_id, explained.task()));
    let lines = &summary.log_lines;
    let logs_url = log_line_url(&job_url(job_id, "/logs", explained.task()), report, lines);
    let has_failed = explanation.state() == TaskState::Failed;
    let sentence = |text: Option<&str>| text.map(|text| prose.sentence(text)).unwrap_or_default();
    let hint = match &summary.hint {
        Some(hint) if report.cause.is_some_and(|it| it.kind() == ExitKind::DependencyFailed) => {
            Some(format!("check {hint}; then use Clone and edit, and set `after` to a new job"))
        }
        hint => hint.clone(),
    };
    let content = html! {
        p.statement { (prose.sentence(&summary.headline)) }
        @for fact in &summary.facts { p { (prose.sentence(fact)) } }
        @if !lines.is_empty() {
            p.muted { "The last lines of " (summary.log_name) ":" }
            pre.excerpt { (lines.join("\n")) }
        }
        (html::description_list(&[
            ("Fault", &sentence(Some(&summary.responsible_party_for_any_reader()))),
            ("Next", &sentence(summary.next_step.as_deref())),
            ("Try", &sentence(hint.as_deref())),
        ]))
        div.row {
            @if report.attempt > 0 { a.button href=(logs_url) { "Open the log here" } }
            // The page of a single task has a clone button in its title. On the page of a whole
            // array, this button clones only the task whose failure is shown.
            @if has_failed && frame.is_whole_array() && permissions.may_clone
                && frame.details.batch.is_none() {
                a.button href=(clone_url(&frame.details, explained.task())) { "Clone this task" }
            }
        }
    };
    let is_current =
        has_failed || matches!(explanation.state(), TaskState::Backoff | TaskState::Cancelled);
    html! {
        @if is_current { div.topic { (content) } }
        @else {
            details #earlier-failure {
                summary {
                    "Earlier, in attempt " (report.attempt) ": "
                    (describe_cause(&report.cause.unwrap_or_default()))
                }
                div.topic { (content) }
            }
        }
    }
}

/// An exit cause in plain words.
pub(super) fn describe_cause(cause: &v1::ExitCause) -> String {
    let description = match cause.kind() {
        ExitKind::Exited => return format!("the program exited with code {}", cause.number),
        ExitKind::Signaled => {
            let name = u8::try_from(cause.number).ok().and_then(text::signal_name);
            let signal = name.unwrap_or_else(|| format!("signal {}", cause.number));
            return format!("the program was killed by {signal}");
        }
        ExitKind::Unspecified => return text::cause(cause),
        ExitKind::OutOfMemory => "the job exceeded its memory limit",
        ExitKind::TimedOut => "the job reached its time limit",
        ExitKind::Preempted => "the job was preempted",
        ExitKind::Drained => "a node was drained",
        ExitKind::Suspended => "the job was suspended",
        ExitKind::PlannedEvent => "a node was shut down",
        ExitKind::Resized => "the job was resized",
        ExitKind::Requeued => "the job was requeued",
        ExitKind::Cancelled => "the job was canceled",
        ExitKind::DependencyFailed => "a dependency did not have the required result",
        ExitKind::NodeLost => "a node was lost",
        ExitKind::GpuFault => "a GPU failed",
        ExitKind::DiskFull => "the job ran out of disk space",
        ExitKind::Stalled => "the job stopped making progress",
        ExitKind::StoppedWithGang => "another rank exited first",
        ExitKind::StartFailed => "the program could not be started",
        ExitKind::PrepareFailed => "a preparation step failed",
        ExitKind::Lost => "the exit status was lost",
        ExitKind::NodeOutOfMemory => "the node ran out of memory",
        ExitKind::InputMissing => "an input was missing on the node",
        ExitKind::WritesLost => "some of its files could not be saved",
    };
    description.into()
}

/// The URL that opens the log of the failed attempt and rank at the last of the quoted `lines`.
fn log_line_url(logs_url: &str, report: &v1::FailureReport, lines: &[String]) -> String {
    let last_line = lines.iter().map(|line| line.trim()).rfind(|line| !line.is_empty());
    let last_line: String = last_line.unwrap_or_default().chars().take(FIND_CHARS_MAX).collect();
    let is_preparation = report.cause.unwrap_or_default().kind() == ExitKind::PrepareFailed;
    let url = with_query(logs_url, &[("attempt", &report.attempt.to_string())]);
    if report.is_stderr_of_waiting_rank {
        // The lines come from a rank that waited for the failed one. The report does not name that
        // rank, so search the logs of all ranks (`q`).
        return with_query(&url, &[("q", &last_line)]);
    }
    let rank = report.rank.map(|rank| rank.to_string()).unwrap_or_default();
    let stream = if is_preparation { "prepare" } else { "" };
    // `find` opens one log at the last occurrence of the text, and highlights it.
    with_query(&url, &[("rank", &rank), ("stream", stream), ("find", &last_line)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_opens_the_failed_rank_at_its_last_visible_line() {
        let lines = ["Traceback", "OSError: a&b", ""].map(String::from);
        let report = v1::FailureReport { attempt: 2, rank: Some(1), ..Default::default() };
        assert_eq!(
            log_line_url("jobs/8/logs?task=4", &report, &lines),
            "jobs/8/logs?task=4&attempt=2&rank=1&find=OSError%3A+a%26b"
        );
    }
}
