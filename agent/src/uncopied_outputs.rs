//! The attempts whose outputs lack copies on the coordinators.
//!
//! The queue is a directory with one empty file per attempt, so it survives restarts. An attempt
//! leaves it when all copies exist, or when the node no longer has its outputs.

use std::path::PathBuf;
use std::{fs, io};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::own_files;
use yard_agent_base::paths::Paths;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};

/// An attempt with outputs on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AttemptKey {
    pub(crate) job: JobId,
    pub(crate) task: TaskIndex,
    pub(crate) attempt: AttemptNumber,
}

impl AttemptKey {
    /// Parses the file name of a queue entry.
    fn parse(file_name: &str) -> Option<AttemptKey> {
        let (job, rest) = file_name.split_once('.')?;
        let (task, attempt) = rest.split_once('.')?;
        let job = JobId(job.parse().ok()?);
        let attempt = AttemptNumber(attempt.parse().ok()?);
        Some(AttemptKey { job, task: task.parse().ok()?, attempt })
    }

    /// The directory with the attempt's logs and output record.
    pub(crate) fn directory(self, paths: &Paths) -> PathBuf {
        paths.attempt_logs(self.job, self.task, self.attempt)
    }

    fn queue_entry_path(self, paths: &Paths) -> PathBuf {
        paths.copy_queue().join(format!("{}.{}.{}", self.job, self.task, self.attempt))
    }

    /// Does not flush the queue. After a restart, a review of all attempts finds missing copies.
    pub(crate) fn enqueue(self, paths: &Paths) -> io::Result<()> {
        own_files::create_directory(&paths.copy_queue(), 0o700)?;
        fs::File::create(self.queue_entry_path(paths)).map(drop)
    }

    pub(crate) fn dequeue(self, paths: &Paths) {
        let _ = fs::remove_file(self.queue_entry_path(paths));
    }
}

/// Queues an output whose copies the coordinators have lost. `fallback_record` is used if its
/// attempt has no stored record. Performs blocking I/O.
pub(crate) fn requeue_output(
    paths: &Paths,
    (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
    fallback_record: OutputRecord,
    output_name: &str,
) -> io::Result<()> {
    let key = AttemptKey { job, task, attempt };
    OutputRecord::update(&key.directory(paths), |stored| {
        let mut record = stored.unwrap_or(fallback_record);
        for output in record.outputs.iter_mut().filter(|output| output.name == output_name) {
            output.coordinators_with_copy.clear();
        }
        record
    })?;
    key.enqueue(paths)
}

/// The attempts in the queue, sorted.
pub(crate) fn read_queue(paths: &Paths) -> Vec<AttemptKey> {
    let entries = fs::read_dir(paths.copy_queue()).into_iter().flatten().flatten();
    let keys = entries.filter_map(|entry| AttemptKey::parse(entry.file_name().to_str()?));
    let mut keys: Vec<AttemptKey> = keys.collect();
    keys.sort_unstable();
    keys
}
