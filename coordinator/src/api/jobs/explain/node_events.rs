//! Remarks from the events that an attempt's nodes have recorded ([`NodeEvent`]).

use super::findings::NodeFindings;
use crate::api::Api;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::node_event::{EventKind, NodeEvent, Severity};
use yard_core::state::{Job, State};
use yard_present::view::remark;
use yard_proto::v1;

/// An explanation lists at most this many events: write losses first, and then the newest others.
const EVENTS_MAX: usize = 24;

impl Api {
    /// The remarks for the events of a task's latest attempt, which has this number.
    pub(super) async fn event_remarks(
        &self,
        state: &State,
        job: &Job,
        findings: &[NodeFindings],
        attempt: AttemptNumber,
        explanation: &v1::Explanation,
    ) -> Vec<v1::Remark> {
        let events = select_events(findings, |event| adds_to(explanation, attempt, event));
        self.masked_remarks(state, job, events).await
    }

    /// The remarks about the volumes and lost writes of an earlier attempt.
    pub(super) async fn storage_remarks(
        &self,
        state: &State,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Vec<v1::Remark> {
        let findings = self.read_findings(state, (id, task, attempt)).await;
        let events = select_events(&findings, |event| event.kind.is_about_storage());
        self.masked_remarks(state, job, events).await
    }

    /// An event may quote a secret, for example in a file name or in the log of a mount client.
    async fn masked_remarks(
        &self,
        state: &State,
        job: &Job,
        events: Vec<NodeEvent>,
    ) -> Vec<v1::Remark> {
        let mut remarks = Vec::new();
        for event in events {
            let text = self.mask_secrets(state, job, event.text.as_bytes()).await;
            let text = String::from_utf8_lossy(&text).into_owned();
            remarks.push(remark::from_event(&NodeEvent { text, ..event }));
        }
        remarks
    }
}

/// The distinct events that satisfy `is_wanted`, in order. An event names its node, unless that is
/// the first.
fn select_events(
    findings: &[NodeFindings],
    is_wanted: impl Fn(&NodeEvent) -> bool,
) -> Vec<NodeEvent> {
    let mut events: Vec<(NodeEvent, &NodeFindings)> = Vec::new();
    for node in findings {
        for event in NodeEvent::parse_records(&node.text).filter(&is_wanted) {
            if events.iter().all(|(earlier, _)| *earlier != event) {
                events.push((event, node));
            }
        }
    }
    while events.len() > EVENTS_MAX {
        let oldest_other = events.iter().position(|(event, _)| event.kind != EventKind::WriteLoss);
        events.remove(oldest_other.unwrap_or(0));
    }
    let name_node = |(event, node): (NodeEvent, &NodeFindings)| match node.position {
        0 => event,
        _ => NodeEvent { text: format!("{} (on {})", event.text, node.node_name), ..event },
    };
    events.into_iter().map(name_node).collect()
}

/// Whether an event of `attempt` is relevant, and the explanation does not already state it.
fn adds_to(explanation: &v1::Explanation, attempt: AttemptNumber, event: &NodeEvent) -> bool {
    let failure = explanation.failure.as_ref().filter(|failure| failure.attempt == attempt.0);
    let mut recorded = explanation.managed_checkpoints.iter().flat_map(|status| &status.warnings);
    let is_relevant = match event.kind {
        // The cluster's own warnings also name the checkpoint and the fix.
        EventKind::CheckpointFallback => !recorded.any(|warning| warning.fallback.is_some()),
        EventKind::StartedOver => {
            !recorded.any(|warning| warning.problem() == v1::CheckpointProblem::StartedOver)
        }
        // The differences between the image and the host explain most failures.
        EventKind::Image => failure.is_some(),
        EventKind::WriteLoss | EventKind::Volume | EventKind::Checkpoint | EventKind::General => {
            true
        }
    };
    let is_quoted = failure
        .is_some_and(|failure| String::from_utf8_lossy(&failure.stderr_tail).contains(&event.text));
    is_relevant && (event.severity == Severity::Warning || !is_quoted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(position: usize, events: &[NodeEvent]) -> NodeFindings {
        let text = events.iter().map(NodeEvent::record).collect();
        NodeFindings { position, node_name: format!("n{position}"), text }
    }

    #[test]
    fn events_are_listed_once_and_later_nodes_are_named() {
        let (slow, lost) = (EventKind::General.warning("slow"), EventKind::WriteLoss.warning("x"));
        let findings = [node(0, &[slow.clone(), slow.clone()]), node(1, &[slow.clone(), lost])];
        let expected = [slow, EventKind::WriteLoss.warning("x (on n1)")];
        assert_eq!(select_events(&findings, |_| true), expected);
    }

    #[test]
    fn later_events_do_not_displace_a_write_loss() {
        let mut events = vec![EventKind::WriteLoss.warning("lost")];
        events.extend((0..EVENTS_MAX).map(|step| EventKind::Checkpoint.note(step.to_string())));
        let selected = select_events(&[node(0, &events)], |_| true);
        events.remove(1);
        assert_eq!(selected, events);
    }

    #[test]
    fn a_failure_shows_image_notes_and_its_log_replaces_only_notes() {
        let stderr_tail = b"quoted".to_vec().into();
        let failure = Some(v1::FailureReport { attempt: 1, stderr_tail, ..Default::default() });
        let explanation = v1::Explanation { failure, ..Default::default() };
        for (attempt, event, is_listed) in [
            (1, EventKind::Image.note("other"), true),
            (2, EventKind::Image.note("other"), false),
            (1, EventKind::Checkpoint.note("quoted"), false),
            (1, EventKind::WriteLoss.warning("quoted"), true),
        ] {
            assert_eq!(adds_to(&explanation, AttemptNumber(attempt), &event), is_listed, "{event}");
        }
    }
}
