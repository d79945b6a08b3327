//! The `batch` field: batch scoring by long-lived workers.

use super::declare::record;
use super::json::Json;
use super::policy::check_not_zero;
use super::scalar::Count;
use super::text::{AbsPath, Word};
use super::time::DurationMs;
use super::tree::Node;
use super::walk::{JsonDetail, MapView, SpecValue, Walk};
use crate::limits::{BATCH_SIZE_MAX, BATCH_WORKERS_MAX};

// In `record!`, `check check_batch` names the function that validates the parsed struct.
record! {
    /// The items of a batch scoring job, its workers, and the directory for its results.
    pub struct Batch check check_batch {
        /// Directory, glob pattern, or manifest file with one item per line. A relative path
        /// starts at the working directory.
        items: Word,
        /// Directory for `results.jsonl` and `failed.jsonl`, which all workers must share. A
        /// relative path starts at the submission directory.
        output: AbsPath,
        /// Number of workers. Each is a task with the job's `resources`.
        workers: Count<1, BATCH_WORKERS_MAX> = Count::SMALLEST,
        /// Items per batch.
        size: Count<1, BATCH_SIZE_MAX> = Count::constant(100),
        /// Number of retries for an item that fails in a batch of its own, before it is listed as
        /// failed.
        retries: Count<0, 10> = Count::constant(2),
        /// Time limit for the command's reply to one batch, including the command's startup.
        timeout: DurationMs = DurationMs::minutes(30),
    }
}

fn check_batch(batch: &Batch, map: &MapView<'_>, walk: &mut Walk<'_>) {
    check_not_zero("timeout", Some(batch.timeout), map, walk);
}
