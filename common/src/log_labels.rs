//! The labels by which coordinators and clients recognize a node's messages in a job's logs.
//!
//! A log outlives the node's session, and stores only text. Released agents write these labels, and
//! released coordinators search for them, so **no constant here may change**. The rest of a message
//! is for people, and may be reworded.

use std::fmt;

/// The prefix of the lines that a node writes to the stderr of a rank.
pub const NODE_LINE_PREFIX: &str = "yard: ";
/// Marks a warning in a node's line, and in `Explanation.remarks`.
pub const WARNING_PREFIX: &str = "warning: ";
/// Marks a note about a volume in a node's line, and in `Explanation.remarks`.
pub const VOLUME_NOTE_PREFIX: &str = "mounts: ";
/// The beginning of each metrics warning that is about batch scoring.
pub const BATCH_WARNING_PREFIX: &str = "batch";

/// Marks a volume note about writes that may not have reached the server.
const POSSIBLE_LOSS_MARKER: &str = "may be lost";
/// Marks a volume note about files that have not reached the server.
const CERTAIN_LOSS_MARKER: &str = "not uploaded";

/// Why a job's writes to a volume are failing or lost. `Display` gives the message for the job's
/// log, which [`is_write_loss`] recognizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteLoss<'a> {
    /// The volume's mount client has logged a failed write.
    WriteFailed {
        /// The cause, for people.
        cause: &'a str,
        /// The line of the client's log.
        log_line: &'a str,
    },
    /// The final flush has failed, for this reason.
    FlushFailed(&'a str),
    /// The final flush has not finished in time.
    FlushTimedOut,
    /// Files remain in the node's write-back cache.
    FilesPending {
        /// The number of files.
        count: usize,
        /// The first names, as a list for people.
        names: &'a str,
    },
}

impl fmt::Display for WriteLoss<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteLoss::WriteFailed { cause, log_line } => {
                write!(f, "writes {POSSIBLE_LOSS_MARKER}: {cause} ({log_line})")
            }
            WriteLoss::FlushFailed(reason) => {
                write!(f, "{reason}; the most recent writes {POSSIBLE_LOSS_MARKER}")
            }
            WriteLoss::FlushTimedOut => {
                write!(f, "the flush timed out; recent writes {POSSIBLE_LOSS_MARKER}")
            }
            WriteLoss::FilesPending { count, names } => {
                write!(f, "files that were {CERTAIN_LOSS_MARKER} ({count}): {names}")
            }
        }
    }
}

/// The note about the volume that a job mounts at `mount_path`, with its label.
pub fn volume_note(mount_path: &str, message: impl fmt::Display) -> String {
    format!("{VOLUME_NOTE_PREFIX}{mount_path}: {message}")
}

/// Whether a volume note from an agent of any version reports a [`WriteLoss`].
pub fn is_write_loss(volume_note: &str) -> bool {
    [POSSIBLE_LOSS_MARKER, CERTAIN_LOSS_MARKER].iter().any(|marker| volume_note.contains(marker))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{
        CHECKPOINT_NOTE_PREFIX, CHECKPOINT_START_WARNING_PREFIX, IMAGE_NOTE_PREFIX,
    };

    #[test]
    fn labels_are_those_of_released_versions() {
        for (label, released_label) in [
            (NODE_LINE_PREFIX, "yard: "),
            (WARNING_PREFIX, "warning: "),
            (VOLUME_NOTE_PREFIX, "mounts: "),
            (BATCH_WARNING_PREFIX, "batch"),
            (POSSIBLE_LOSS_MARKER, "may be lost"),
            (CERTAIN_LOSS_MARKER, "not uploaded"),
            (CHECKPOINT_NOTE_PREFIX, "checkpoint: "),
            (CHECKPOINT_START_WARNING_PREFIX, "warning: attempt "),
            (IMAGE_NOTE_PREFIX, "image: "),
        ] {
            assert_eq!(label, released_label);
        }
    }

    #[test]
    fn every_write_loss_is_recognized() {
        for loss in [
            WriteLoss::WriteFailed { cause: "denied", log_line: "403" },
            WriteLoss::FlushFailed("the disk is full"),
            WriteLoss::FlushTimedOut,
            WriteLoss::FilesPending { count: 1, names: "a" },
        ] {
            assert!(is_write_loss(&volume_note("/data", loss)), "{loss}");
        }
        assert!(!is_write_loss(&volume_note("/data", "the volume's secret has changed")));
    }
}
