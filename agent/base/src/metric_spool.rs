//! The directory in which shims leave batches of metrics for the agent.
//!
//! A shim renames each file into place. The agent deletes it once a coordinator has stored it, and
//! keeps no other state. While the agent is down, a shim merges its batches into one file.

use std::fmt;
use std::io;
use std::path::Path;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};

/// The name of a file in the spool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpoolFile {
    /// The job.
    pub job: JobId,
    /// The position of its task.
    pub task: TaskIndex,
    /// The attempt.
    pub attempt: AttemptNumber,
    /// The first rank of the assignment.
    pub rank: u32,
    /// The sequence number of the file within its shim.
    pub number: u64,
    /// Whether the ranks have exited, and the task waits for the upload.
    pub is_last: bool,
}

impl SpoolFile {
    /// The files in a spool directory, in order.
    pub fn list(directory: &Path) -> io::Result<Vec<SpoolFile>> {
        let entries = std::fs::read_dir(directory)?.flatten();
        let mut files: Vec<_> =
            entries.filter_map(|entry| SpoolFile::parse(entry.file_name().to_str()?)).collect();
        files.sort_unstable();
        Ok(files)
    }

    /// Parses a file name; `None` if it is not that of a complete file.
    #[must_use]
    pub fn parse(name: &str) -> Option<SpoolFile> {
        let [job, task, attempt, rank, number, end @ ("last" | "more")] =
            name.split('.').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(SpoolFile {
            job: JobId(job.parse().ok()?),
            task: task.parse().ok()?,
            attempt: AttemptNumber(attempt.parse().ok()?),
            rank: rank.parse().ok()?,
            number: number.parse().ok()?,
            is_last: end == "last",
        })
    }
}

impl fmt::Display for SpoolFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SpoolFile { job, task, attempt, rank, number, is_last } = self;
        let end = if *is_last { "last" } else { "more" };
        write!(f, "{job}.{task}.{attempt}.{rank}.{number}.{end}")
    }
}
