//! Builds the body of a notification, as JSON or as a Slack message.

use super::failure::{self, one_line};
use crate::site::PublicUrl;
use crate::webhook_payload::{BudgetEvent, JobEvent, JobFailure, Payload, SlackMessage};
use serde_json::Value;
use yard_present::json::to_value;
use yard_present::{text, view};
use yard_proto::internal::Notification;
use yard_proto::v1::BudgetChanged;

pub(super) fn build(notification: &Notification, portal_url: &PublicUrl, is_slack: bool) -> Value {
    if let Some(change) = &notification.budget {
        return budget_payload(notification, change, portal_url, is_slack);
    }
    let job = notification.job.clone().unwrap_or_default();
    let event = notification.event.as_str();
    let url = format!("{portal_url}jobs/{}", job.id);
    let title = format!("Job {} ({})", job.id, job.name);
    // A `retried` event describes a failure only while the job is unfinished. Afterwards, the job's
    // cause comes from its last attempt, and not from the attempt that was retried.
    let is_failure = event == "failed" || event == "retried" && job.ended.is_none();
    // An array's own cause may come from a task other than the retried one.
    let cause = if event == "retried" && job.is_array {
        notification.failure.as_ref().and_then(|report| report.cause.as_ref())
    } else {
        job.cause.as_ref()
    };
    let cause = cause.filter(|_| is_failure);
    let diagnosis = notification.diagnosis.as_ref().filter(|_| cause.is_some());
    let mut cause_suffix = cause.map_or(String::new(), |cause| format!(": {}", text::cause(cause)));
    if let Some(description) = diagnosis.and_then(view::diagnosis::describe) {
        cause_suffix += &format!(": {description}");
    }
    let verb = match event {
        "retried" => "is being retried",
        "cancelled" => "was canceled",
        other => other,
    };
    // The culprit may have become known only after the event.
    let current_culprit = job.hang.as_ref().and_then(|hang| hang.culprit.as_ref());
    let culprit = notification.culprit.as_ref().or(current_culprit).filter(|_| event == "stalled");
    let culprit_suffix = culprit
        .map_or(String::new(), |culprit| format!(": {}", view::hang::describe_culprit(culprit)));
    let owner_and_event = format!("of {} {verb}{cause_suffix}{culprit_suffix}", job.owner);
    let failure = failure::describe(notification, &url).filter(|_| is_failure);
    let missing_report_note = if is_failure && failure.is_none() {
        format!(". No diagnosis is available: see the job's page, or `yard why {}`", job.id)
    } else {
        String::new()
    };
    if is_slack {
        let headline =
            format!("<{url}|{}> {}", escape_for_slack(&title), escape_for_slack(&owner_and_event));
        let headline = headline + &missing_report_note;
        let lines = [headline].into_iter().chain(failure.iter().flat_map(slack_lines));
        return to_value(SlackMessage { text: lines.collect::<Vec<_>>().join("\n") });
    }
    to_value(Payload {
        event: format!("job.{event}"),
        timestamp: text::timestamp(notification.wall_ms),
        data: JobEvent {
            url,
            text: one_line(&format!("{title} {owner_and_event}")) + &missing_report_note,
            job: (&job).into(),
            culprit: culprit.or_else(|| diagnosis?.culprit.as_ref()).map(Into::into),
            failure,
        },
    })
}

fn budget_payload(
    notification: &Notification,
    change: &BudgetChanged,
    portal_url: &PublicUrl,
    is_slack: bool,
) -> Value {
    let message = view::budget::describe_change(change);
    if is_slack {
        return to_value(SlackMessage {
            text: format!("<{portal_url}|Trainyard>: {}", escape_for_slack(&message)),
        });
    }
    to_value(Payload {
        event: format!("budget.{}", notification.event),
        timestamp: text::timestamp(notification.wall_ms),
        data: BudgetEvent { url: portal_url.to_string(), text: message, budget: change.into() },
    })
}

fn slack_lines(failure: &JobFailure) -> Vec<String> {
    let mut lines = failure.facts.clone();
    // Slack has no escape for a backtick.
    lines.extend(failure.log_lines.iter().map(|line| format!("`{}`", line.replace('`', "'"))));
    lines.push(format!("Whose fault: {}", failure.responsible));
    lines.extend((!failure.hint.is_empty()).then(|| format!("Try: {}", failure.hint)));
    let quoted_lines = lines.iter().map(|line| format!("> {}", escape_for_slack(line)));
    quoted_lines.chain([format!("<{}|Open the logs>", failure.logs_url)]).collect()
}

/// Makes one line of limited length, and escapes the characters with which Slack writes links and
/// mentions.
fn escape_for_slack(text: &str) -> String {
    one_line(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ExitCause;
    use yard_proto::v1;

    fn failed(cause: ExitCause) -> Notification {
        let job = v1::Job {
            id: 16,
            name: "train".into(),
            owner: "ann".into(),
            ended: Some(v1::Stamp::default()),
            cause: Some(cause.into()),
            ..Default::default()
        };
        let failure = Some(v1::FailureReport {
            attempt: 2,
            cause: job.cause,
            rank: Some(1),
            node: "n3".into(),
            ..Default::default()
        });
        Notification { event: "failed".into(), job: Some(job), failure, ..Default::default() }
    }

    fn portal_url() -> PublicUrl {
        PublicUrl("https://portal/".parse().unwrap())
    }

    fn slack_body(notification: &Notification) -> Value {
        let is_slack = true;
        build(notification, &portal_url(), is_slack)
    }

    fn json_body(notification: &Notification) -> Value {
        let is_slack = false;
        build(notification, &portal_url(), is_slack)
    }

    #[test]
    fn a_failure_has_its_facts_its_fix_and_a_link_to_the_logs() {
        let mut notification = failed(ExitCause::OutOfMemory);
        let report = notification.failure.as_mut().unwrap();
        report.stderr_tail = "loading `a`\n".into();
        report.hint = "ask for more memory: resources.memory".into();
        let expected = "<https://portal/jobs/16|Job 16 (train)> of ann failed: OutOfMemory\n\
                        > attempt 2 ended: OutOfMemory, first at rank 1 on n3\n\
                        > `loading 'a'`\n\
                        > Whose fault: the job's: the code failed, or exceeded a limit\n\
                        > Try: ask for more memory: resources.memory\n\
                        <https://portal/jobs/16/logs?attempt=2&rank=1|Open the logs>";
        assert_eq!(slack_body(&notification)["text"], expected);
        let data = &json_body(&notification)["data"];
        assert_eq!(data["text"], "Job 16 (train) of ann failed: OutOfMemory");
        assert_eq!(data["failure"]["hint"], "ask for more memory: resources.memory");
        for event in ["started", "retried"] {
            let other_notification = Notification { event: event.into(), ..notification.clone() };
            assert_eq!(json_body(&other_notification)["data"].get("failure"), None);
        }
    }

    #[test]
    fn a_failure_without_a_report_says_where_to_find_the_diagnosis() {
        let notification = Notification { failure: None, ..failed(ExitCause::OutOfMemory) };
        let ending = "failed: OutOfMemory. No diagnosis is available: see the job's page, \
                      or `yard why 16`";
        for text in [&slack_body(&notification)["text"], &json_body(&notification)["data"]["text"]]
        {
            assert!(text.as_str().unwrap().ends_with(ending), "{text}");
        }
    }

    #[test]
    fn a_retry_in_an_array_has_the_cause_of_the_retried_task() {
        let mut notification =
            Notification { event: "retried".into(), ..failed(ExitCause::OutOfMemory) };
        let job = notification.job.as_mut().unwrap();
        job.is_array = true;
        job.ended = None;
        job.cause = Some(ExitCause::Exited(1).into());
        let expected = "Job 16 (train) of ann is being retried: OutOfMemory";
        assert_eq!(json_body(&notification)["data"]["text"], expected);
    }

    #[test]
    fn text_from_a_job_cannot_mention_users_or_flood_a_channel() {
        let function = format!("<!channel>\n{}", "é".repeat(100_000));
        let culprit = v1::Culprit { function, ..Default::default() };
        let kind = v1::FailureKind::Gpu.into();
        let diagnosis = Some(v1::Diagnosis { kind, culprit: Some(culprit), step: None });
        let mut notification = failed(ExitCause::Exited(1));
        let report = notification.failure.as_mut().unwrap();
        report.diagnosis.clone_from(&diagnosis);
        report.stderr_tail = "<!here>\n".repeat(100).into();
        notification.diagnosis = diagnosis;
        let message = slack_body(&notification);
        let text = message["text"].as_str().unwrap();
        assert!(text.contains("a GPU error in rank 0") && text.contains("&lt;!channel&gt;"));
        assert!(text.contains("Whose fault: probably not the job's"), "{text}");
        assert!(text.len() < 2_000 && !text.contains("<!"), "{text}");
        assert_eq!(text.matches("&lt;!here&gt;").count(), 5);
        assert_eq!(json_body(&notification)["data"]["failure"]["diagnosis"]["kind"], "Gpu");
    }

    #[test]
    fn a_failure_with_an_unknown_kind_of_cause_is_still_described() {
        let mut notification = failed(ExitCause::Exited(1));
        notification.job.as_mut().unwrap().cause.as_mut().unwrap().kind = 9_999;
        assert!(slack_body(&notification)["text"].as_str().unwrap().contains("of ann failed"));
    }
}
