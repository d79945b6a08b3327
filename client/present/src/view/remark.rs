//! The remarks in a job's explanation (`yard why`): notes and warnings, each with its kind.

use yard_common::log_labels::WARNING_PREFIX;
use yard_common::node_event::{EventKind, NodeEvent, Severity};
use yard_proto::v1::{self, RemarkKind, RemarkTopic};

/// The note about a hold that the job's owner cannot release.
pub const HELD_BY_OPERATOR: &str = "an operator has held the job; only an operator can release it";
/// The note about a suspension from which the job's owner cannot resume it.
pub const SUSPENDED_BY_OPERATOR: &str =
    "an operator has suspended the job; only an operator can resume it";

/// Creates a note.
pub fn note(text: impl Into<String>) -> v1::Remark {
    v1::Remark { kind: RemarkKind::Note.into(), text: text.into(), ..v1::Remark::default() }
}

/// Creates a warning.
pub fn warning(text: impl Into<String>) -> v1::Remark {
    v1::Remark { kind: RemarkKind::Warning.into(), ..note(text) }
}

/// Converts a node's event to a remark.
pub fn from_event(event: &NodeEvent) -> v1::Remark {
    let kind = match event.severity {
        _ if event.kind == EventKind::Volume => RemarkKind::VolumeNote,
        Severity::Note => RemarkKind::Note,
        Severity::Warning => RemarkKind::Warning,
    };
    let topic = match event.kind {
        EventKind::WriteLoss => RemarkTopic::WriteLoss,
        EventKind::StartedOver => RemarkTopic::StartedOver,
        EventKind::Volume
        | EventKind::CheckpointFallback
        | EventKind::Checkpoint
        | EventKind::Image
        | EventKind::General => RemarkTopic::Unspecified,
    };
    let text = format!("{}{}", event.kind.label(), event.text);
    v1::Remark { kind: kind.into(), text, topic: topic.into() }
}

/// Appends a remark about the task to an explanation, both with its kind and as labeled text.
pub fn append(explanation: &mut v1::Explanation, remark: v1::Remark) {
    let label = if remark.kind() == RemarkKind::Warning { WARNING_PREFIX } else { "" };
    explanation.remarks.push(format!("{label}{}", remark.text));
    let task_remarks = &mut explanation.classified_remarks.get_or_insert_default().task;
    task_remarks.push(remark);
}

/// The remarks of an explanation.
pub fn classified(explanation: &v1::Explanation) -> v1::ClassifiedRemarks {
    explanation.classified_remarks.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_a_remark_comes_from_its_event_and_not_from_its_text() {
        let mut explanation = v1::Explanation::default();
        for event in [
            EventKind::General.note("warning: a"),
            EventKind::Checkpoint.warning("b"),
            EventKind::Volume.warning("c"),
            EventKind::WriteLoss.warning("d"),
        ] {
            append(&mut explanation, from_event(&event));
        }
        let texts = ["warning: a", "warning: checkpoint: b", "c", "warning: d"];
        assert_eq!(explanation.remarks, texts);
        let remarks = classified(&explanation).task;
        let kinds: Vec<_> = remarks.iter().map(v1::Remark::kind).collect();
        use RemarkKind::{Note, VolumeNote, Warning};
        assert_eq!(kinds, [Note, Warning, VolumeNote, Warning]);
        assert_eq!(remarks[3].topic(), RemarkTopic::WriteLoss);
    }
}
