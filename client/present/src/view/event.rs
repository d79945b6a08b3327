//! Formats the cluster's events, one line each.
//!
//! In the API, `What` is the kind of an event. `Granted` means that an attempt was scheduled, and
//! `Silence` that an attempt has stalled or resumed.

use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use yard_common::id::TaskRange;
use yard_proto::v1::event::What;
use yard_proto::v1::{AttemptEnded, Event, ExitCause, ObjectKind};

/// Returns the event's kind and its description.
fn kind_and_description(event: &Event) -> (&'static str, String) {
    match &event.what {
        Some(What::Changed(change)) => {
            let kind = text::object_kind(change.kind).to_lowercase();
            let name = if change.name.is_empty() { &change.id } else { &change.name };
            ("changed", format!("{kind} {name}"))
        }
        Some(What::Job(transition)) => {
            ("job", format!("{} is {}", transition.job_id, text::job_state(transition.state)))
        }
        Some(What::Tasks(transition)) => {
            let tasks = task_range_suffix(transition.tasks.as_ref());
            let state = text::task_state(transition.state);
            let cause_text = cause_suffix(transition.cause.as_ref());
            ("tasks", format!("{}{tasks} are {state}{cause_text}", transition.job_id))
        }
        Some(What::Granted(grant)) => {
            let tasks = task_range_suffix(grant.tasks.as_ref());
            let nodes = grant.nodes.join(",");
            let attempt = grant.attempt;
            ("granted", format!("{}{tasks} attempt {attempt} on {nodes}", grant.job_id))
        }
        Some(What::AttemptEnded(attempt_end)) => {
            let tasks = task_range_suffix(attempt_end.tasks.as_ref());
            let cause_text =
                cause_suffix(attempt_end.cause.as_ref()) + &preemptor_suffix(attempt_end);
            (
                "ended",
                format!(
                    "{}{tasks} attempt {}{cause_text}",
                    attempt_end.job_id, attempt_end.attempt
                ),
            )
        }
        Some(What::Freed(release)) => ("freed", format!("allocation {}", release.allocation_id)),
        Some(What::Node(transition)) => {
            let fallback_name = format!("removed-node-{}", transition.node_id);
            let name = if transition.node.is_empty() { &fallback_name } else { &transition.node };
            ("node", format!("{name} is {}", text::node_state(transition.state)))
        }
        Some(What::Silence(stall)) => {
            let tasks = task_range_suffix(stall.tasks.as_ref());
            let activity = match stall.since_cluster_ms {
                Some(stalled_at_ms) => {
                    let event_at_ms =
                        event.at.as_ref().map_or(stalled_at_ms, |stamp| stamp.cluster_ms);
                    let stall_duration = text::duration(event_at_ms.saturating_sub(stalled_at_ms));
                    let culprit_suffix = stall.culprit.as_ref().map_or(String::new(), |culprit| {
                        format!(": {}", super::hang::describe_culprit(culprit))
                    });
                    format!("has done nothing for {stall_duration}{culprit_suffix}")
                }
                None => "does something again".to_string(),
            };
            ("silence", format!("{}{tasks} attempt {} {activity}", stall.job_id, stall.attempt))
        }
        Some(What::Checkpoint(checkpoint)) => {
            let job_id = checkpoint.job_id;
            let tasks = task_range_suffix(checkpoint.tasks.as_ref());
            let attempt = checkpoint.attempt;
            let step = checkpoint.step;
            let noun = if checkpoint.is_snapshot { "snapshot" } else { "checkpoint of step" };
            ("saved", format!("{job_id}{tasks} attempt {attempt}: {noun} {step}"))
        }
        Some(What::Budget(change)) => ("budget", super::budget::describe_change(change)),
        // A finished job was removed from the replicated state.
        Some(What::Forgotten(removal)) => ("forgotten", format!("job {}", removal.job_id)),
        None => ("unknown", "an event from a newer version".into()),
    }
}

/// Formats task indices to follow a job id, such as `[3-4]`; empty if there are none.
fn task_range_suffix(range: Option<&yard_proto::v1::TaskRange>) -> String {
    let Some(range) = range.filter(|range| range.len > 0) else { return String::new() };
    format!("[{}]", TaskRange { first: range.first, len: range.len })
}

fn cause_suffix(cause: Option<&ExitCause>) -> String {
    cause.map_or(String::new(), |cause| format!(": {}", text::cause_code(cause)))
}

fn preemptor_suffix(attempt_end: &AttemptEnded) -> String {
    match (attempt_end.preempted_for_job_id, &attempt_end.preempted_for_reservation) {
        (Some(job_id), _) => format!(" for job {job_id}"),
        (None, Some(name)) => format!(" for reservation {name}"),
        (None, None) => String::new(),
    }
}

/// The job that an event names.
fn job_id(what: &What) -> Option<u64> {
    match what {
        What::Changed(change) if change.kind() == ObjectKind::Job => change.id.parse().ok(),
        What::Job(transition) => Some(transition.job_id),
        What::Tasks(transition) => Some(transition.job_id),
        What::Granted(grant) => Some(grant.job_id),
        What::AttemptEnded(attempt_end) => Some(attempt_end.job_id),
        What::Silence(stall) => Some(stall.job_id),
        What::Checkpoint(checkpoint) => Some(checkpoint.job_id),
        What::Forgotten(removal) => Some(removal.job_id),
        What::Changed(_) | What::Freed(_) | What::Node(_) | What::Budget(_) => None,
    }
}

/// Converts an event to a line of text and a JSON object.
pub fn to_item(event: &Event) -> Item {
    let (kind, description) = kind_and_description(event);
    // A cluster's first event has the time 0, because no log entry has carried a time yet.
    let stamp = event.at.as_ref().filter(|stamp| stamp.wall_ms > 0);
    let timestamp = stamp.map_or(text::NONE.into(), |stamp| text::timestamp(stamp.wall_ms));
    let displayed_description = text::with_signal_name(&description);
    let line = format!("{timestamp:<20}  {:>8}  {kind:<9}  {displayed_description}\n", event.index);
    let attempt_end = match &event.what {
        Some(What::AttemptEnded(attempt_end)) => attempt_end.clone(),
        _ => AttemptEnded::default(),
    };
    let value = to_value(json::Event {
        index: event.index,
        position: event.position,
        at: stamp.map(json::Stamp::from),
        event: kind,
        text: description,
        job_id: event.what.as_ref().and_then(job_id),
        preempted_for_job_id: attempt_end.preempted_for_job_id,
        preempted_for_reservation: attempt_end.preempted_for_reservation,
    });
    let event_id = format!("{}.{}", event.index, event.position);
    Item::new("Event", event_id, value, line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1;

    #[test]
    fn an_event_without_a_time_is_not_dated_to_1970() {
        let item = to_item(&Event { index: 1, at: Some(v1::Stamp::default()), ..Event::default() });
        assert!(item.text.starts_with("-                            1  "), "{}", item.text);
        assert!(item.row.value["at"].is_null());
    }

    #[test]
    fn events_are_one_line_each() {
        let event = |kind| Event {
            index: 41,
            position: 2,
            at: Some(v1::Stamp { cluster_ms: 5, wall_ms: 1_800_000_000_123 }),
            what: Some(kind),
        };
        let tasks = Some(v1::TaskRange { first: 3, len: 2 });
        let cause =
            Some(ExitCause { kind: v1::ExitKind::OutOfMemory.into(), ..Default::default() });
        let attempt_ended =
            v1::AttemptEnded { job_id: 8, tasks, attempt: 2, cause, ..Default::default() };
        let item = to_item(&event(What::AttemptEnded(attempt_ended)));
        assert_eq!(
            item.text,
            "2027-01-15T08:00:00Z        41  ended      8[3-4] attempt 2: OutOfMemory\n"
        );
        assert_eq!(item.row.value["text"], "8[3-4] attempt 2: OutOfMemory");
        assert_eq!(item.row.name, "41.2");
        let stall_line = |since_cluster_ms| {
            let stall_change = v1::SilenceChanged {
                job_id: 8,
                tasks,
                attempt: 2,
                culprit: None,
                since_cluster_ms,
            };
            to_item(&event(What::Silence(stall_change))).text
        };
        assert!(stall_line(Some(5)).ends_with("8[3-4] attempt 2 has done nothing for 0s\n"));
        assert!(stall_line(None).ends_with("silence    8[3-4] attempt 2 does something again\n"));
        let node_transition =
            v1::NodeMoved { node_id: 7, state: v1::NodeState::Lost.into(), ..Default::default() };
        assert!(
            to_item(&event(What::Node(node_transition)))
                .text
                .ends_with("node       removed-node-7 is Lost\n")
        );
    }
}
