//! A job's timeline: when it was submitted, where and when its attempts ran, and how it ended.

use crate::json::{self, to_value};
use crate::text;
use serde_json::Value;
use yard_common::id::TaskRange;
use yard_proto::v1;

/// The number of most recent attempts that a timeline shows.
pub const ATTEMPTS_SHOWN: usize = 5;
/// The maximum number of nodes that one line names.
const LISTED_NODES_MAX: usize = 8;

/// One event of a timeline.
struct TimelineEvent {
    at: v1::Stamp,
    /// The event's name in the JSON.
    kind: &'static str,
    text: String,
    attempt: Option<u32>,
    /// The first task of the event's attempt. Simultaneous events are sorted by it.
    first_task: u32,
}

/// The attempts that a timeline shows, oldest first. `attempts` is ordered newest first.
pub(crate) fn shown_attempts(attempts: &[v1::Attempt]) -> impl Iterator<Item = &v1::Attempt> {
    attempts[..attempts.len().min(ATTEMPTS_SHOWN)].iter().rev()
}

fn timeline_events(job: &v1::Job, attempts: &[v1::Attempt]) -> Vec<TimelineEvent> {
    let submitted_at = job.submitted.unwrap_or_default();
    let mut events = Vec::new();
    let mut add_event = |at: v1::Stamp, kind, text: String, attempt: Option<&v1::Attempt>| {
        let first_task = attempt.and_then(|attempt| attempt.tasks).map_or(0, |tasks| tasks.first);
        let attempt = attempt.map(|attempt| attempt.attempt);
        events.push(TimelineEvent { at, kind, text, attempt, first_task });
    };
    add_event(submitted_at, "submitted", "submitted".into(), None);
    for attempt in shown_attempts(attempts) {
        let label = attempt_label(job, attempt);
        if let Some(cluster_ms) = attempt.granted_cluster_ms {
            // `granted` is when the attempt was placed. Some attempts have only its cluster time,
            // and their wall time is estimated from that of the submission.
            let since_submit_ms = cluster_ms.saturating_sub(submitted_at.cluster_ms);
            let wall_ms = submitted_at.wall_ms.saturating_add(since_submit_ms);
            let at = attempt.granted.unwrap_or(v1::Stamp { cluster_ms, wall_ms });
            add_event(
                at,
                "placed",
                format!("{label} placed on {}", describe_placement(attempt)),
                Some(attempt),
            );
        }
        if let Some(at) = attempt.started {
            add_event(at, "running", format!("{label} running"), Some(attempt));
        }
        if let Some(at) = attempt.ended {
            let cause = attempt.cause.as_ref().map_or(String::new(), text::cause);
            add_event(at, "attempt_ended", format!("{label} ended: {cause}"), Some(attempt));
        }
    }
    events.sort_by_key(|event| (event.at.cluster_ms, event.first_task));
    // The job's end is added after sorting, so that it is always the last event.
    if let Some(at) = job.ended {
        let text = format!("job ended: {}", text::job_state(job.state));
        events.push(TimelineEvent { at, kind: "ended", text, attempt: None, first_task: 0 });
    }
    // The clocks of two leaders may differ slightly, so keep the wall times from going backward.
    let mut latest_wall_ms = 0;
    for event in &mut events {
        latest_wall_ms = event.at.wall_ms.max(latest_wall_ms);
        event.at.wall_ms = latest_wall_ms;
    }
    events
}

/// The time from the submission to an event. It is measured in wall time, like the date next to it,
/// because the cluster time stands still while all coordinators are down.
fn ms_since_submission(job: &v1::Job, event: &TimelineEvent) -> u64 {
    event.at.wall_ms.saturating_sub(job.submitted.unwrap_or_default().wall_ms)
}

/// An attempt's label, such as `attempt 2`. For an array job, the label includes the attempt's
/// tasks.
fn attempt_label(job: &v1::Job, attempt: &v1::Attempt) -> String {
    let tasks = attempt.tasks.unwrap_or_default();
    match (job.is_array, tasks.len) {
        (false, _) => format!("attempt {}", attempt.attempt),
        (true, 1) => format!("task {}, attempt {}", tasks.first, attempt.attempt),
        (true, _) => {
            let range = TaskRange { first: tasks.first, len: tasks.len };
            format!("tasks {range}, attempt {}", attempt.attempt)
        }
    }
}

/// The nodes of an attempt and its network. If the attempt has several ranks, each node is followed
/// by its ranks.
fn describe_placement(attempt: &v1::Attempt) -> String {
    let assignments = &attempt.shares;
    let total_ranks: u32 = assignments.iter().map(|assignment| assignment.ranks).sum();
    let describe_assignment = |assignment: &v1::AttemptShare| match (total_ranks, assignment.ranks)
    {
        (0 | 1, _) | (_, 0) => assignment.node.clone(),
        (_, 1) => format!("{} (rank {})", assignment.node, assignment.first_rank),
        (_, count) => {
            let last_rank = assignment.first_rank.saturating_add(count - 1);
            format!("{} (ranks {}-{last_rank})", assignment.node, assignment.first_rank)
        }
    };
    let listed_nodes: Vec<String> =
        assignments.iter().take(LISTED_NODES_MAX).map(describe_assignment).collect();
    let omitted_count = assignments.len().saturating_sub(LISTED_NODES_MAX);
    let network = match attempt.network.as_str() {
        "" => String::new(),
        network => format!("; network {network}"),
    };
    match omitted_count {
        0 => listed_nodes.join(", ") + &network,
        omitted_count => format!("{} and {omitted_count} more{network}", listed_nodes.join(", ")),
    }
}

/// The timeline as text. `has_earlier_attempts` means that `attempts` is not the complete list.
pub fn render(job: &v1::Job, attempts: &[v1::Attempt], has_earlier_attempts: bool) -> String {
    let events = timeline_events(job, attempts);
    let format_offset = |event: &TimelineEvent| {
        format!("+{}", text::precise_duration(ms_since_submission(job, event)))
    };
    let width = events.iter().map(|event| format_offset(event).len()).max().unwrap_or(0);
    let mut out = String::from("\ntimeline\n");
    for event in &events {
        let offset = format_offset(event);
        let date = text::timestamp(event.at.wall_ms);
        out.push_str(&format!("  {offset:>width$}  {date}  {}\n", text::sanitize(&event.text)));
    }
    let has_had_attempts = job.attempt > 0;
    if attempts.is_empty() && has_had_attempts {
        out.push_str("  no attempt history: the coordinator was started after the attempts\n");
    } else if has_earlier_attempts || attempts.len() > ATTEMPTS_SHOWN {
        out.push_str(&format!("  earlier attempts: yard show {} --attempts\n", job.id));
    }
    out
}

/// The timeline as JSON.
pub fn json_value(job: &v1::Job, attempts: &[v1::Attempt]) -> Value {
    to_value(json_entries(job, attempts))
}

/// The shown attempts as JSON, oldest first.
pub fn shown_attempts_json(attempts: &[v1::Attempt]) -> Value {
    to_value(json::convert_all::<_, json::Attempt>(shown_attempts(attempts)))
}

/// The timeline's events as JSON entries.
pub(crate) fn json_entries(job: &v1::Job, attempts: &[v1::Attempt]) -> Vec<json::TimelineEntry> {
    let to_entry = |event: TimelineEvent| json::TimelineEntry {
        event: event.kind,
        attempt: event.attempt,
        at: (&event.at).into(),
        since_submit_ms: ms_since_submission(job, &event),
        text: event.text,
    };
    timeline_events(job, attempts).into_iter().map(to_entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::job::tests::sample_job;

    /// The `has_earlier_attempts` argument for a complete list of attempts.
    const NO_EARLIER_ATTEMPTS: bool = false;

    fn attempt(number: u32, granted_at_ms: u64) -> v1::Attempt {
        let stamp = |ms: u64| v1::Stamp { cluster_ms: ms, wall_ms: 1_800_000_000_000 + ms };
        let assignment = |node: &str, first_rank| v1::AttemptShare {
            node: node.into(),
            ranks: 2,
            first_rank,
            ..v1::AttemptShare::default()
        };
        v1::Attempt {
            tasks: Some(v1::TaskRange { first: 0, len: 1 }),
            attempt: number,
            cause: Some(v1::ExitCause {
                kind: v1::ExitKind::Exited.into(),
                number: 3,
                ..v1::ExitCause::default()
            }),
            granted_cluster_ms: Some(granted_at_ms),
            started: Some(stamp(granted_at_ms + 250)),
            ended: Some(stamp(granted_at_ms + 70_000)),
            shares: vec![assignment("n1", 0), assignment("n2", 2)],
            ..v1::Attempt::default()
        }
    }

    #[test]
    fn timeline_lists_attempts_oldest_first() {
        let network = "n".into();
        let running_attempt = v1::Attempt { network, ended: None, ..attempt(2, 80_040) };
        let text = render(&sample_job(), &[running_attempt, attempt(1, 40)], NO_EARLIER_ATTEMPTS);
        let expected = "
timeline
  +0.00s  2027-01-15T08:00:00Z  submitted
  +0.04s  2027-01-15T08:00:00Z  attempt 1 placed on n1 (ranks 0-1), n2 (ranks 2-3)
  +0.29s  2027-01-15T08:00:00Z  attempt 1 running
  +1m10s  2027-01-15T08:01:10Z  attempt 1 ended: Exited(3)
  +1m20s  2027-01-15T08:01:20Z  attempt 2 placed on n1 (ranks 0-1), n2 (ranks 2-3); network n
  +1m20s  2027-01-15T08:01:20Z  attempt 2 running
";
        assert_eq!(text, expected);
    }

    #[test]
    fn offsets_include_the_time_in_which_all_coordinators_were_down() {
        // All coordinators were off for an hour between the submission and the placement.
        let an_hour_later = |ms: u64| v1::Stamp { cluster_ms: ms, wall_ms: 1_800_003_600_000 + ms };
        let granted = Some(an_hour_later(40));
        let started = Some(an_hour_later(290));
        let ended = None;
        let running_attempt = v1::Attempt { granted, started, ended, ..attempt(1, 40) };
        let text = render(&sample_job(), &[running_attempt], NO_EARLIER_ATTEMPTS);
        let expected = "
timeline
  +0.00s  2027-01-15T08:00:00Z  submitted
     +1h  2027-01-15T09:00:00Z  attempt 1 placed on n1 (ranks 0-1), n2 (ranks 2-3)
     +1h  2027-01-15T09:00:00Z  attempt 1 running
";
        assert_eq!(text, expected);
    }

    #[test]
    fn only_the_latest_attempts_are_shown() {
        let newest_first: Vec<v1::Attempt> =
            (1..=7).rev().map(|number| attempt(number, u64::from(number) * 100_000)).collect();
        let text = render(&sample_job(), &newest_first, NO_EARLIER_ATTEMPTS);
        assert!(!text.contains("attempt 2 ") && text.contains("attempt 3 placed"), "{text}");
        assert!(text.contains("yard show 812 --attempts"), "{text}");
        let value = json_value(&sample_job(), &newest_first);
        assert_eq!(value[1]["event"], "placed");
        assert_eq!(value[1]["since_submit_ms"], 300_000);
        assert_eq!(shown_attempts_json(&newest_first)[0]["attempt"], 3);
    }

    #[test]
    fn missing_attempt_history_is_reported() {
        let text = render(&sample_job(), &[], NO_EARLIER_ATTEMPTS);
        assert!(text.contains("no attempt history"), "{text}");
        let text = render(&v1::Job { attempt: 0, ..sample_job() }, &[], NO_EARLIER_ATTEMPTS);
        assert!(!text.contains("no attempt history"), "{text}");
    }
}
