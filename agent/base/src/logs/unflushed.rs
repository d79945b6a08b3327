//! Tracks the attempts whose logs may not be on disk yet, so that a power failure leaves no
//! unmarked gap.
//!
//! A shim creates a *marker* before the attempt's log directory, and the agent deletes it once the
//! finished logs are flushed. A marker costs no flush of its own: a journaling file system keeps
//! the two creations in order. The attempts that have a marker after a reboot are *interrupted*.

use super::LogPiece;
use crate::own_files::{self, UNFLUSHED_LOGS};
use crate::paths::{Paths, assignment_tag, parse_assignment_tag};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_runtime::ownership::own_entries;

/// An empty file in the log directory of an interrupted attempt.
pub(super) const INTERRUPTED_FILE: &str = ".interrupted";
/// The reason for the gaps in the logs of an interrupted attempt.
pub const INTERRUPTED_REASON: &str =
    "the node restarted, and may have lost the last seconds of the log";
/// File systems lose data in blocks of this size, or of a multiple.
const BLOCK_BYTES: u64 = 4_096;

/// The marker of the logs that one assignment writes for one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnflushedLogs {
    /// The attempt's job.
    pub job: JobId,
    /// The attempt's task.
    pub task: TaskIndex,
    /// The attempt's number.
    pub attempt: AttemptNumber,
    /// The assignment.
    pub assignment: AssignmentId,
}

impl UnflushedLogs {
    /// All markers of a node.
    pub fn list(paths: &Paths) -> Vec<UnflushedLogs> {
        let parse = |path: PathBuf| {
            let mut parts = path.file_name()?.to_str()?.split('.');
            Some(UnflushedLogs {
                job: JobId(parts.next()?.parse().ok()?),
                task: parts.next()?.parse().ok()?,
                attempt: AttemptNumber(parts.next()?.parse().ok()?),
                assignment: parse_assignment_tag(parts.next()?)?,
            })
        };
        own_entries(&paths.unflushed_logs(), UNFLUSHED_LOGS).filter_map(parse).collect()
    }

    /// Creates the marker.
    pub fn create(self, paths: &Paths) -> io::Result<()> {
        File::create(self.path(paths)).map(drop).or_else(|_| {
            own_files::create_directory(&paths.unflushed_logs(), 0o700)?;
            File::create(self.path(paths)).map(drop)
        })
    }

    /// Deletes the marker.
    pub fn remove(self, paths: &Paths) {
        let _ = fs::remove_file(self.path(paths));
    }

    /// Replaces the marker by the record that the attempt was interrupted.
    pub fn record_interruption(self, paths: &Paths) -> io::Result<()> {
        let directory = paths.attempt_logs(self.job, self.task, self.attempt);
        match File::create(directory.join(INTERRUPTED_FILE)) {
            // Without a directory, the node reports that it has no logs.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => self.remove(paths),
        }
        Ok(())
    }

    fn path(self, paths: &Paths) -> PathBuf {
        let UnflushedLogs { job, task, attempt, assignment } = self;
        let tag = assignment_tag(assignment);
        paths.unflushed_logs().join(format!("{job}.{task}.{attempt}.{tag}"))
    }
}

/// The first piece of `bytes`, which were read at `offset` of an interrupted log. Where a file's
/// size reached the disk and its data did not, it has zeros up to the end of a block, or of the
/// file. Those are a gap.
pub(super) fn without_lost_data(offset: u64, mut bytes: Vec<u8>) -> LogPiece {
    let mut start = 0;
    let lost_run = bytes.chunk_by(|left, right| (*left == 0) == (*right == 0)).find_map(|run| {
        let range = start..start + run.len();
        start = range.end;
        let is_at_boundary =
            range.end == bytes.len() || (offset + range.end as u64).is_multiple_of(BLOCK_BYTES);
        (run[0] == 0 && is_at_boundary).then_some(range)
    });
    match lost_run {
        Some(range) if range.start == 0 => {
            LogPiece::Gap { resume_offset: offset + range.end as u64, reason: INTERRUPTED_REASON }
        }
        Some(range) => {
            bytes.truncate(range.start);
            LogPiece::Bytes(bytes)
        }
        None => LogPiece::Bytes(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_zeros_that_reach_a_boundary_are_a_gap() {
        let gap = |resume_offset| LogPiece::Gap { resume_offset, reason: INTERRUPTED_REASON };
        let bytes = |text: &[u8]| LogPiece::Bytes(text.into());
        for (offset, read, expected) in [
            (0, &b"a\0b\n"[..], bytes(b"a\0b\n")),
            (0, b"a\0b\n\0\0", bytes(b"a\0b\n")),
            (4, b"\0\0", gap(6)),
            (4_092, b"ab\0\0cd", bytes(b"ab")),
            (4_094, b"\0\0cd", gap(4_096)),
            (7, b"", bytes(b"")),
        ] {
            assert_eq!(without_lost_data(offset, read.into()), expected, "{offset}");
        }
    }
}
