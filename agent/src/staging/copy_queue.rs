//! Retries copying an attempt's outputs to the coordinators, after the attempt has finished.
//!
//! The queue is a directory with one empty file per attempt, so it survives restarts. An attempt
//! leaves it when all copies exist, or when the node no longer has its outputs.

use super::outputs::{CopyOutcome, make_missing_copies};
use super::{StageContext, StagedAssignment};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::time::{Instant, sleep};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_shim::shim::record::RecordedState;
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
pub(super) struct AttemptKey {
    pub(super) job: JobId,
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
}

impl AttemptKey {
    /// The attempt whose files an assignment leaves. In a chain, that is the last one that has
    /// started, since no task starts after one that has left files.
    pub(super) fn for_assignment(staged: &StagedAssignment) -> Option<AttemptKey> {
        let chain = &staged.shim_input.chain;
        let started_count = if chain.len() > 1 {
            let record = RecordedState::read(&staged.shim_dir.join(RECORD_FILE));
            record.map_or(0, |record| record.started_or_starting_count)
        } else {
            1
        };
        let (task, attempt) = chain.tasks().take(started_count.max(1) as usize).last()?;
        Some(AttemptKey { job: staged.shim_input.assignment.job, task, attempt })
    }

    /// Parses the file name of a queue entry.
    fn parse(file_name: &str) -> Option<AttemptKey> {
        let (job, rest) = file_name.split_once('.')?;
        let (task, attempt) = rest.split_once('.')?;
        let job = JobId(job.parse().ok()?);
        let attempt = AttemptNumber(attempt.parse().ok()?);
        Some(AttemptKey { job, task: task.parse().ok()?, attempt })
    }

    /// The directory with the attempt's logs and output record.
    pub(super) fn directory(self, paths: &Paths) -> PathBuf {
        paths.attempt_logs(self.job, self.task, self.attempt)
    }

    fn queue_entry_path(self, paths: &Paths) -> PathBuf {
        paths.copy_queue().join(format!("{}.{}.{}", self.job, self.task, self.attempt))
    }

    pub(super) fn enqueue(self, paths: &Paths) -> io::Result<()> {
        fs::create_dir_all(paths.copy_queue())?;
        fs::File::create(self.queue_entry_path(paths))?;
        files::flush_directory(&paths.copy_queue()).map_err(io::Error::other)
    }

    pub(super) fn dequeue(self, paths: &Paths) {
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

/// Processes the queue, one attempt at a time, until its Tokio task is aborted.
pub(super) async fn run(context: Arc<StageContext>) {
    let mut retry_schedules = std::collections::BTreeMap::<AttemptKey, (Instant, Backoff)>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let paths = context.paths.clone();
        let queued_keys =
            tokio::task::spawn_blocking(move || read_queue(&paths)).await.unwrap_or_default();
        retry_schedules.retain(|key, _| queued_keys.binary_search(key).is_ok());
        for key in queued_keys {
            let initial_schedule =
                || (Instant::now(), Backoff::new(FIRST_RETRY_DELAY_MS, RETRY_DELAY_MS_MAX));
            let (retry_at, backoff) = retry_schedules.entry(key).or_insert_with(initial_schedule);
            if *retry_at <= Instant::now() && retry_if_assignment_is_gone(&context, key).await {
                *retry_at = Instant::now() + backoff.next_delay(rand::random());
            }
        }
    }
}

/// Retries the missing copies of an attempt, or dequeues the attempt if its output record is gone.
/// Returns whether it did either. It does neither while the attempt's assignment still exists,
/// since the assignment's `OutputCopyStage` then makes the copies.
async fn retry_if_assignment_is_gone(context: &StageContext, key: AttemptKey) -> bool {
    let Some(mut record) = OutputRecord::read(&key.directory(&context.paths)) else {
        key.dequeue(&context.paths);
        return true;
    };
    if context.paths.shim_dir(record.assignment).exists() {
        return false;
    }
    if make_missing_copies(context, key, &mut record).await == CopyOutcome::Done {
        tracing::info!(job = %key.job, task = key.task, "copied a job's outputs");
    }
    true
}

/// The attempts in the queue, sorted.
fn read_queue(paths: &Paths) -> Vec<AttemptKey> {
    let entries = fs::read_dir(paths.copy_queue()).into_iter().flatten().flatten();
    let keys = entries.filter_map(|entry| AttemptKey::parse(entry.file_name().to_str()?));
    let mut keys: Vec<AttemptKey> = keys.collect();
    keys.sort_unstable();
    keys
}
