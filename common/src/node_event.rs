//! A node's messages about an attempt, such as lost writes to a volume.
//!
//! The node prints each event in the job's logs, for people. It also *records* the event as a line
//! of JSON in the attempt's findings file, which the job cannot write. Coordinators read only the
//! records, so a job's logs can neither forge an event nor hide one.

use crate::limits::{CHECKPOINT_NOTE_PREFIX, NODE_EVENT_TEXT_BYTES_MAX};
use crate::log_labels::{NODE_LINE_PREFIX, WARNING_PREFIX};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;

/// One message of a node. `Display` gives its text in a log, with its labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct NodeEvent {
    /// The subject of the message.
    #[n(0)]
    pub kind: EventKind,
    /// Whether the user should act.
    #[n(1)]
    pub severity: Severity,
    /// The message for people. Programs must not search it.
    #[n(2)]
    pub text: String,
}

/// The subject of a [`NodeEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum EventKind {
    /// Writes to a volume or to the disk are failing, or are lost.
    #[n(0)]
    WriteLoss,
    /// Any other problem or change of a volume.
    #[n(1)]
    Volume,
    /// The attempt does not start from the task's newest checkpoint.
    #[n(2)]
    CheckpointFallback,
    /// The job has ignored its restored checkpoint.
    #[n(3)]
    StartedOver,
    /// Any other message about checkpoints.
    #[n(4)]
    Checkpoint,
    /// How the node runs the job's container image.
    #[n(5)]
    Image,
    /// Any other subject, including one that only a later version knows.
    #[n(6)]
    #[serde(other)]
    General,
}

/// Whether a [`NodeEvent`] needs the user's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cbor(index_only)]
pub enum Severity {
    /// Information that needs no action.
    #[n(0)]
    Note,
    /// A problem of the attempt.
    #[n(1)]
    Warning,
}

impl EventKind {
    /// A note of this kind.
    pub fn note(self, text: impl Into<String>) -> NodeEvent {
        NodeEvent { kind: self, severity: Severity::Note, text: text.into() }
    }

    /// A warning of this kind.
    pub fn warning(self, text: impl Into<String>) -> NodeEvent {
        NodeEvent { kind: self, severity: Severity::Warning, text: text.into() }
    }

    /// The label that precedes an event's text for people.
    pub fn label(self) -> &'static str {
        match self {
            Self::CheckpointFallback | Self::StartedOver | Self::Checkpoint => {
                CHECKPOINT_NOTE_PREFIX
            }
            Self::WriteLoss | Self::Volume | Self::Image | Self::General => "",
        }
    }

    /// Whether the event is about the job's volumes or its writes.
    pub fn is_about_storage(self) -> bool {
        matches!(self, Self::WriteLoss | Self::Volume)
    }
}

impl NodeEvent {
    /// The line for a rank's stderr.
    pub fn log_line(&self) -> String {
        format!("{NODE_LINE_PREFIX}{self}\n")
    }

    /// The line for the findings file. A long text is truncated.
    pub fn record(&self) -> String {
        let text = &self.text[..self.text.floor_char_boundary(NODE_EVENT_TEXT_BYTES_MAX)];
        let event = NodeEvent { text: text.replace('\n', " "), ..*self };
        serde_json::to_string(&event).expect("strings serialize to JSON") + "\n"
    }

    /// The events in a findings file, oldest first.
    pub fn parse_records(findings: &str) -> impl Iterator<Item = NodeEvent> {
        findings.lines().filter_map(|line| serde_json::from_str(line).ok())
    }
}

impl fmt::Display for NodeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A coordinator of 0.26.0 recognizes a line about a volume only if `mounts: ` comes first.
        let has_label = self.severity == Severity::Warning && !self.kind.is_about_storage();
        let severity = if has_label { WARNING_PREFIX } else { "" };
        // The text may contain the name of a file.
        write!(f, "{}{severity}{}", self.kind.label(), self.text.replace('\n', " "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_have_the_labels_that_the_last_release_searches_for() {
        for (event, line) in [
            (EventKind::WriteLoss.warning("mounts: /a: lost"), "yard: mounts: /a: lost\n"),
            (EventKind::Checkpoint.warning("full"), "yard: checkpoint: warning: full\n"),
            (EventKind::Checkpoint.note("a\nb"), "yard: checkpoint: a b\n"),
            (EventKind::General.warning("slow"), "yard: warning: slow\n"),
        ] {
            assert_eq!(event.log_line(), line);
        }
    }

    #[test]
    fn records_are_read_among_other_findings_and_with_unknown_kinds() {
        let findings = r#"the job's nodes have connected
{"kind":"write_loss","severity":"warning","text":"a"}
{"kind":"future","severity":"note","text":"b"}"#;
        let events: Vec<_> = NodeEvent::parse_records(findings).collect();
        assert_eq!(events, [EventKind::WriteLoss.warning("a"), EventKind::General.note("b")]);
    }

    #[test]
    fn a_long_text_is_truncated_between_characters() {
        let record = EventKind::Volume.note("€".repeat(NODE_EVENT_TEXT_BYTES_MAX)).record();
        let expected = EventKind::Volume.note("€".repeat(NODE_EVENT_TEXT_BYTES_MAX / 3));
        assert_eq!(NodeEvent::parse_records(&record).collect::<Vec<_>>(), [expected]);
    }
}
