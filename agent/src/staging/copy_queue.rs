//! Retries the copies of outputs after their attempts have finished.
//!
//! The queue is a directory with one empty file per attempt, so it survives restarts. An attempt
//! leaves it when all copies exist, or when the node no longer has its outputs.

use super::outputs::{Outcome, copy_missing};
use super::{Context, StagedAssignment};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::time::{Instant, sleep};
use yard_agent_base::output_record::Record;
use yard_agent_base::paths::Paths;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_runtime::backoff::Backoff;
use yard_runtime::files;

/// How often the queue is read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first delay between retries for one attempt.
const FIRST_RETRY_DELAY_MS: u64 = 2_000;
const RETRY_DELAY_MS_MAX: u64 = 300_000;

/// An attempt with outputs on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) job: JobId,
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
}

impl Key {
    /// The attempt of an assignment's first task. An assignment of a job with outputs has only one
    /// task.
    pub(super) fn of(staged: &StagedAssignment) -> Option<Key> {
        let (task, attempt) = staged.orders.chain.tasks().next()?;
        Some(Key { job: staged.orders.assignment.job, task, attempt })
    }

    /// Parses the file name of a queue entry.
    fn parse(file_name: &str) -> Option<Key> {
        let (job, rest) = file_name.split_once('.')?;
        let (task, attempt) = rest.split_once('.')?;
        let job = JobId(job.parse().ok()?);
        let attempt = AttemptNumber(attempt.parse().ok()?);
        Some(Key { job, task: task.parse().ok()?, attempt })
    }

    /// The directory with the attempt's logs and output record.
    pub(super) fn directory(self, paths: &Paths) -> PathBuf {
        paths.attempt_logs(self.job, self.task, self.attempt)
    }

    fn entry(self, paths: &Paths) -> PathBuf {
        paths.copy_queue().join(format!("{}.{}.{}", self.job, self.task, self.attempt))
    }

    pub(super) fn enqueue(self, paths: &Paths) -> io::Result<()> {
        fs::create_dir_all(paths.copy_queue())?;
        fs::File::create(self.entry(paths))?;
        files::flush_folder(&paths.copy_queue()).map_err(io::Error::other)
    }

    pub(super) fn dequeue(self, paths: &Paths) {
        let _ = fs::remove_file(self.entry(paths));
    }
}

/// Queues an output whose copies the coordinators have lost. `fallback_record` is used if its
/// attempt has no stored record. Blocks.
pub(crate) fn copy_again(
    paths: &Paths,
    (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
    fallback_record: Record,
    output_name: &str,
) -> io::Result<()> {
    let key = Key { job, task, attempt };
    Record::update(&key.directory(paths), |stored| {
        let mut record = stored.unwrap_or(fallback_record);
        for output in record.outputs.iter_mut().filter(|output| output.name == output_name) {
            output.holders.clear();
        }
        record
    })?;
    key.enqueue(paths)
}

/// Works through the queue, one attempt at a time, until its Tokio task is aborted.
pub(super) async fn run(context: Arc<Context>) {
    let mut retries = std::collections::BTreeMap::<Key, (Instant, Backoff)>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let paths = context.paths.clone();
        let queued_keys =
            tokio::task::spawn_blocking(move || queued(&paths)).await.unwrap_or_default();
        retries.retain(|key, _| queued_keys.binary_search(key).is_ok());
        for key in queued_keys {
            let first_retry =
                || (Instant::now(), Backoff::new(FIRST_RETRY_DELAY_MS, RETRY_DELAY_MS_MAX));
            let (retry_at, backoff) = retries.entry(key).or_insert_with(first_retry);
            if *retry_at <= Instant::now() && retry(&context, key).await {
                *retry_at = Instant::now() + backoff.next(rand::random());
            }
        }
    }
}

/// Retries an attempt's missing copies. Returns false, without trying, if the attempt's assignment
/// still exists: its output stage makes the copies.
async fn retry(context: &Context, key: Key) -> bool {
    let Some(mut record) = Record::read(&key.directory(&context.paths)) else {
        key.dequeue(&context.paths);
        return true;
    };
    if context.paths.shim(record.assignment).exists() {
        return false;
    }
    if copy_missing(context, key, &mut record).await == Outcome::Done {
        tracing::info!(job = %key.job, task = key.task, "copied a job's outputs");
    }
    true
}

/// The attempts in the queue, sorted.
fn queued(paths: &Paths) -> Vec<Key> {
    let entries = fs::read_dir(paths.copy_queue()).into_iter().flatten().flatten();
    let keys = entries.filter_map(|entry| Key::parse(entry.file_name().to_str()?));
    let mut keys: Vec<Key> = keys.collect();
    keys.sort_unstable();
    keys
}
