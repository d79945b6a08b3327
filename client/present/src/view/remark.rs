//! The remarks in a job's explanation (`yard why`): notes and warnings, each with its kind.

use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_common::log_labels::{NODE_LINE_PREFIX, VOLUME_NOTE_PREFIX, WARNING_PREFIX};
use yard_proto::v1::{self, RemarkKind};

/// Creates a note.
pub fn note(text: impl Into<String>) -> v1::Remark {
    v1::Remark { kind: RemarkKind::Note.into(), text: text.into() }
}

/// Creates a warning.
pub fn warning(text: impl Into<String>) -> v1::Remark {
    v1::Remark { kind: RemarkKind::Warning.into(), text: text.into() }
}

/// Creates a note about a volume.
pub fn volume_note(text: &str) -> v1::Remark {
    v1::Remark { kind: RemarkKind::VolumeNote.into(), text: format!("{VOLUME_NOTE_PREFIX}{text}") }
}

/// Converts a message from a node's log to a remark. A log has only text, so the kind comes from
/// the message's label: a prefix such as `warning: `.
pub fn from_labeled_text(text: &str) -> v1::Remark {
    // In a message about checkpoints, the label comes second: `checkpoint: warning: ...`.
    let checkpoint_text = text.strip_prefix(CHECKPOINT_NOTE_PREFIX);
    if let Some(text) = checkpoint_text.and_then(|text| text.strip_prefix(WARNING_PREFIX)) {
        return warning(format!("{CHECKPOINT_NOTE_PREFIX}{text}"));
    }
    if let Some(text) = text.strip_prefix(WARNING_PREFIX) {
        return warning(text);
    }
    text.strip_prefix(VOLUME_NOTE_PREFIX).map_or_else(|| note(text), volume_note)
}

/// The node's message about a volume in a line of a rank's stderr, with its label. A node appends
/// such messages while the rank runs, so one may follow an unfinished line, such as a progress bar.
pub fn find_volume_message(line: &str) -> Option<&str> {
    line.match_indices(NODE_LINE_PREFIX)
        .map(|(start, prefix)| &line[start + prefix.len()..])
        .find(|message| message.starts_with(VOLUME_NOTE_PREFIX))
}

/// The node's own messages in the `stderr_tail` of a failure report, as remarks.
pub fn from_failure_report(failure: &v1::FailureReport) -> Vec<v1::Remark> {
    let stderr_tail = String::from_utf8_lossy(&failure.stderr_tail);
    let messages = stderr_tail.lines().filter_map(|line| {
        line.strip_prefix(NODE_LINE_PREFIX).or_else(|| find_volume_message(line))
    });
    messages.map(from_labeled_text).collect()
}

/// Appends a remark about the task to an explanation, both with its kind and as text for older
/// clients.
pub fn append(explanation: &mut v1::Explanation, remark: v1::Remark) {
    let label = if remark.kind() == RemarkKind::Warning { WARNING_PREFIX } else { "" };
    explanation.remarks.push(format!("{label}{}", remark.text));
    let task_remarks = &mut explanation.classified_remarks.get_or_insert_default().task;
    task_remarks.push(remark);
}

/// The remarks of an explanation from a coordinator of any version.
pub fn classified(explanation: &v1::Explanation) -> v1::ClassifiedRemarks {
    let remarks = explanation.classified_remarks.clone();
    remarks.unwrap_or_else(|| parse_remarks_of_older_coordinator(explanation))
}

/// Coordinators before 0.12.1 send remarks only as labeled text.
fn parse_remarks_of_older_coordinator(explanation: &v1::Explanation) -> v1::ClassifiedRemarks {
    v1::ClassifiedRemarks {
        task: explanation.remarks.iter().map(|text| from_labeled_text(text)).collect(),
        failure: explanation.failure.iter().flat_map(from_failure_report).collect(),
    }
}

/// A text in `Explanation.remarks`, classified by its label. New code should use [`classified`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remark<'a> {
    /// Information that needs no action.
    Note(&'a str),
    /// A problem of the task's last attempt.
    Warning(&'a str),
}

impl<'a> Remark<'a> {
    /// Classifies a remark by its prefix, and removes that prefix.
    pub fn decode(remark: &'a str) -> Self {
        remark.strip_prefix(WARNING_PREFIX).map_or(Remark::Note(remark), Remark::Warning)
    }
}

/// The texts of an explanation's warnings, for code written for earlier releases of the Rust SDK.
/// New code should use [`classified`].
pub fn warnings(explanation: &v1::Explanation) -> impl Iterator<Item = &str> {
    explanation.remarks.iter().filter_map(|remark| match Remark::decode(remark) {
        Remark::Warning(text) => Some(text),
        Remark::Note(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_and_newer_coordinators_yield_the_same_remarks() {
        let remarks = [note("n1 is drained"), warning("idle"), volume_note("/a: may be lost")];
        let mut explanation = v1::Explanation::default();
        for remark in remarks.clone() {
            append(&mut explanation, remark);
        }
        let texts = ["n1 is drained", "warning: idle", "mounts: /a: may be lost"];
        assert_eq!(explanation.remarks, texts);
        assert_eq!(classified(&explanation).task, remarks);
        explanation.classified_remarks = None;
        assert_eq!(classified(&explanation).task, remarks);
    }

    #[test]
    fn a_checkpoint_message_is_a_warning_only_with_its_label() {
        assert_eq!(from_labeled_text("checkpoint: warning: full"), warning("checkpoint: full"));
        assert_eq!(from_labeled_text("checkpoint: resumed"), note("checkpoint: resumed"));
    }

    #[test]
    fn the_kind_of_a_classified_remark_does_not_depend_on_its_text() {
        let mut explanation = v1::Explanation::default();
        append(&mut explanation, note("warning: is part of this note"));
        assert_eq!(classified(&explanation).task[0].kind(), RemarkKind::Note);
    }

    #[test]
    fn a_failure_report_yields_a_volume_note_that_follows_a_partial_line() {
        let stderr_tail = b"backyard: 3\n50%yard: mounts: /a: writes may be lost\n".to_vec();
        let failure = v1::FailureReport { stderr_tail: stderr_tail.into(), ..Default::default() };
        assert_eq!(from_failure_report(&failure), [volume_note("/a: writes may be lost")]);
    }
}
