//! The data of a job without `batch.output`, which the coordinators store
//! (docs/adr/experiments.md).
//!
//! The worker keeps the item list on its node, in a local [`BatchStore`]. The unit of work is a
//! *stored batch*: the batches that are scored together, and then stored as one copy. That is one
//! batch, or several consecutive ones if the job has very many.
//!
//! **Invariant:** a unit of work is reported as complete only after its data is stored, by this job
//! or by an *earlier job*: one that this job continues, as a retry does.

use super::agent_client::AgentClient;
use super::earlier_results::ScoredBatch;
use super::store::{BatchStore, count_failures, write_failed_items, write_outcomes};
use super::{error_context, log_to_stderr};
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The most stored batches of one job. Each is a separate copy on the coordinators.
const STORED_BATCHES_MAX: u32 = 10_000;
/// The files of the item list, in download order. The download counts as complete if both exist.
const LIST_FILES: [&str; 2] = ["items", "index"];
/// The only file in the copy of a stored batch.
pub(super) const BATCH_FILE: &str = "results";
/// The name of the job's output that holds the merged results.
pub(super) const RESULTS_OUTPUT: &str = "results";

/// A function that scores the batch with the given number.
pub(super) type ScoreFn<'a> = dyn FnMut(u32) -> io::Result<ScoredBatch> + 'a;

/// The paths through which the worker exchanges data with the agent.
pub(super) struct ManagedPaths {
    pub(super) agent_socket: PathBuf,
    /// The directory whose files the agent stores as a copy.
    pub(super) outbox: PathBuf,
    /// The directory of the attempt's output `results`.
    pub(super) results_dir: PathBuf,
}

pub(super) struct ManagedStore<'a> {
    pub(super) agent: AgentClient,
    pub(super) paths: &'a ManagedPaths,
    pub(super) local_store: &'a BatchStore,
    /// The id of the allocation that writes the item list. It is part of the names of the copies.
    pub(super) list_id: &'a str,
}

/// A summary of the outcomes in one stored batch.
#[derive(Default)]
struct StoredBatchSummary {
    failed_count: u32,
    /// Whether the program has scored any item. If not, earlier jobs have all the results.
    has_new_outcomes: bool,
}

/// The number of items per stored batch, which is a multiple of `batch_size`.
pub(super) fn stored_batch_size(item_count: u32, batch_size: u32) -> u32 {
    item_count.div_ceil(batch_size).div_ceil(STORED_BATCHES_MAX) * batch_size
}

/// The batches that a stored batch consists of.
pub(super) fn batches_of(stored_batch: u32, item_count: u32, batch_size: u32) -> Range<u32> {
    let batches_per_stored_batch = stored_batch_size(item_count, batch_size) / batch_size;
    let first_batch = stored_batch * batches_per_stored_batch;
    first_batch..(first_batch + batches_per_stored_batch).min(item_count.div_ceil(batch_size))
}

impl ManagedStore<'_> {
    /// Lists the items of `source`, and stores the list. Returns the number of items.
    pub(super) fn write_item_list(&self, source: &str) -> io::Result<u32> {
        let item_count = self.local_store.write_item_list(source)?;
        let mut size_bytes = 0;
        for name in LIST_FILES {
            let path = self.paths.outbox.join(name);
            let copy_result = fs::copy(self.local_store.list_dir.join(name), &path);
            size_bytes += copy_result.map_err(error_context("write", &path))?;
        }
        self.agent.put(&self.copy_name("items"), size_bytes, "the list of items")?;
        LIST_FILES.iter().try_for_each(|name| fs::remove_file(self.paths.outbox.join(name)))?;
        Ok(item_count)
    }

    /// Scores one unit of work, and stores its results. Returns the number of failed items.
    pub(super) fn score(
        &self,
        stored_batch: u32,
        score_batch: &mut ScoreFn<'_>,
    ) -> io::Result<u32> {
        let item_count = self.fetch_item_list()?;
        let path = self.paths.outbox.join(BATCH_FILE);
        let summary = self.score_to_file(stored_batch, item_count, &path, score_batch)?;
        // A second copy of earlier results would count against the quota again with each retry.
        if summary.has_new_outcomes {
            let size_bytes = fs::metadata(&path)?.len();
            self.agent.put(&self.copy_name(stored_batch), size_bytes, "a finished batch")?;
        }
        Ok(summary.failed_count)
    }

    /// Merges the stored batches into the output `results`, and stores that. A batch that no
    /// coordinator has is scored again. Returns the number of failed items.
    pub(super) fn merge(&self, score_batch: &mut ScoreFn<'_>) -> io::Result<u32> {
        let item_count = self.fetch_item_list()?;
        let stored_batch_count =
            item_count.div_ceil(stored_batch_size(item_count, self.local_store.batch_size));
        let batch_path = self.local_store.list_dir.join(BATCH_FILE);
        // An interrupted merge must not leave a `results.jsonl` that lacks items.
        let partial_path = self.paths.results_dir.join("results.partial");
        let mut partial_file =
            File::create(&partial_path).map_err(error_context("write", &partial_path))?;
        for stored_batch in 0..stored_batch_count {
            if !self.fetch_batch(stored_batch, &batch_path)? {
                let summary =
                    self.score_to_file(stored_batch, item_count, &batch_path, score_batch)?;
                if summary.has_new_outcomes {
                    log_to_stderr(format_args!(
                        "scored batch {stored_batch} again: no coordinator has its results"
                    ));
                }
            }
            io::copy(&mut File::open(&batch_path)?, &mut partial_file)
                .map_err(error_context("write", &partial_path))?;
        }
        let failed_path = self.paths.results_dir.join("failed.jsonl");
        let failed_count =
            write_file(&failed_path, |file| write_failed_items(&partial_path, file))?;
        let size_bytes = partial_file.metadata()?.len() + fs::metadata(&failed_path)?.len();
        fs::rename(&partial_path, self.paths.results_dir.join("results.jsonl"))?;
        self.agent.put(RESULTS_OUTPUT, size_bytes, "the merged results")?;
        Ok(failed_count)
    }

    /// Downloads a batch that this job has stored. Returns whether a coordinator has it.
    fn fetch_batch(&self, stored_batch: u32, path: &Path) -> io::Result<bool> {
        if self.local_store.earlier_jobs.is_empty() {
            self.agent.get_batch_file(&self.copy_name(stored_batch), BATCH_FILE, path)
        } else {
            // A batch whose results all come from earlier jobs is not stored again, so many batches
            // may be missing. This request returns quickly for those.
            self.agent.get_optional_file(self.local_store.job_id, stored_batch, BATCH_FILE, path)
        }
    }

    /// Downloads the item list, unless this worker has it. Returns the number of items.
    fn fetch_item_list(&self) -> io::Result<u32> {
        let list_dir = &self.local_store.list_dir;
        if !LIST_FILES.iter().all(|name| list_dir.join(name).exists()) {
            fs::create_dir_all(list_dir).map_err(error_context("create", list_dir))?;
            for name in LIST_FILES {
                self.agent.get_list_file(&self.copy_name("items"), name, &list_dir.join(name))?;
            }
        }
        self.local_store.read_item_count()
    }

    /// Writes the result lines of a stored batch to `path`.
    fn score_to_file(
        &self,
        stored_batch: u32,
        item_count: u32,
        path: &Path,
        score_batch: &mut ScoreFn<'_>,
    ) -> io::Result<StoredBatchSummary> {
        write_file(path, |file| {
            let mut summary = StoredBatchSummary::default();
            for batch in batches_of(stored_batch, item_count, self.local_store.batch_size) {
                let ScoredBatch { outcomes, has_new_outcomes } = score_batch(batch)?;
                write_outcomes(file, &outcomes)?;
                summary.failed_count += count_failures(&outcomes);
                summary.has_new_outcomes |= has_new_outcomes;
            }
            Ok(summary)
        })
    }

    /// The name of a copy, as `yard_core::batch::BatchCopy` parses it.
    fn copy_name(&self, suffix: impl std::fmt::Display) -> String {
        format!(".batch-{}-{suffix}", self.list_id)
    }
}

fn write_file<T>(
    path: &Path,
    fill: impl FnOnce(&mut BufWriter<File>) -> io::Result<T>,
) -> io::Result<T> {
    let write = || -> io::Result<T> {
        let mut file = BufWriter::new(File::create(path)?);
        let value = fill(&mut file)?;
        file.into_inner()?;
        Ok(value)
    };
    // Errors from `fill` that are not OS errors already have a complete message.
    write().map_err(|cause| {
        if cause.raw_os_error().is_some() { error_context("write", path)(cause) } else { cause }
    })
}
