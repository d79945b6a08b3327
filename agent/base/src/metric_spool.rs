//! The metrics spool: the directory in which shims queue batches of metrics for the agent.
//!
//! A shim renames each file into place. The agent deletes a file once a coordinator has stored its
//! metrics, and keeps no other state. While the agent is down, a shim merges its batches into one
//! file.

use std::fmt;
use std::io;
use std::path::Path;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};

/// The parsed name of a file in the spool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpoolFile {
    /// The job.
    pub job: JobId,
    /// The task's position in its job, which may differ from its array index.
    pub task: TaskIndex,
    /// The attempt.
    pub attempt: AttemptNumber,
    /// The first rank of the assignment.
    pub first_rank: u32,
    /// The sequence number of the file within its shim.
    pub sequence: u64,
    /// Whether this is the shim's last file for the attempt: the ranks have exited. The shim
    /// normally waits for this file's upload before it reports the task's exit.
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

    /// Parses a file name; `None` for any other name, such as that of a file that is still being
    /// written.
    #[must_use]
    pub fn parse(name: &str) -> Option<SpoolFile> {
        let parts: Vec<&str> = name.split('.').collect();
        let [job, task, attempt, first_rank, sequence, suffix @ ("last" | "more")] = parts[..]
        else {
            return None;
        };
        Some(SpoolFile {
            job: JobId(job.parse().ok()?),
            task: task.parse().ok()?,
            attempt: AttemptNumber(attempt.parse().ok()?),
            first_rank: first_rank.parse().ok()?,
            sequence: sequence.parse().ok()?,
            is_last: suffix == "last",
        })
    }
}

impl fmt::Display for SpoolFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SpoolFile { job, task, attempt, first_rank, sequence, is_last } = self;
        let suffix = if *is_last { "last" } else { "more" };
        write!(f, "{job}.{task}.{attempt}.{first_rank}.{sequence}.{suffix}")
    }
}
