//! The files of a batch scoring job, below its output directory. `JOB` is the job's id, and `LIST`
//! the id of its item list:
//!
//! ```text
//! .yard-JOB/LIST/items      one item per line
//! .yard-JOB/LIST/index      the number of items, then the offset of each batch in `items`
//! .yard-JOB/LIST/K/BATCH    the results of a batch; K is BATCH / 1000
//! .yard-JOB/LIST/merging    created just before this job moves results.jsonl into place
//! .yard-results-job         the id of the job that wrote results.jsonl
//! results.jsonl, failed.jsonl
//! ```
//!
//! **Invariant:** the merge checks each batch, and scores it again if it is missing or incomplete.
//! So the result needs no locks, and is the same whether or not a lost node's writes reached the
//! storage.

use super::scorer::ItemOutcome;
use super::{error_context, io_error, items, json, log_to_stderr};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The maximum number of items in one job.
const ITEMS_MAX: u32 = 10_000_000;
/// The maximum number of batches in one job. Each batch costs a file, and an entry in the cluster's
/// Raft log.
const BATCHES_MAX: u32 = 1_000_000;
/// The size limit of one batch's items, as JSON text.
const BATCH_BYTES_MAX: u64 = 256 << 20;
/// The maximum size of the sample of items on which the scoring program is tested. The program
/// counts as broken only if it fails on the whole sample.
const SAMPLE_ITEMS_MAX: u32 = 8;
/// How long a file that another node wrote may take to appear. NFS caches directories for up to a
/// minute.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(90);
/// The start of a result line for a failed item.
const FAILED_LINE_PREFIX: &str = "{\"error\":";
/// The file that names the job that wrote `results.jsonl`.
const RESULTS_JOB_FILE: &str = ".yard-results-job";

pub(super) struct BatchStore {
    pub(super) job_id: u64,
    /// The jobs that this job continues, newest first. This job may replace their `results.jsonl`.
    pub(super) earlier_jobs: Vec<u64>,
    pub(super) results_path: PathBuf,
    /// The job's hidden directory, `.yard-JOB`.
    job_dir: PathBuf,
    /// The directory of the job's item list.
    pub(super) list_dir: PathBuf,
    pub(super) batch_size: u32,
    /// The deadline for files from other nodes to appear.
    pub(super) visibility_deadline: Instant,
}

impl BatchStore {
    pub(super) fn new(
        output_dir: &Path,
        job_id: u64,
        list_id: &str,
        batch_size: u32,
    ) -> BatchStore {
        let job_dir = job_dir(output_dir, job_id);
        let results_path = output_dir.join("results.jsonl");
        BatchStore {
            job_id,
            earlier_jobs: Vec::new(),
            results_path,
            list_dir: job_dir.join(list_id),
            job_dir,
            batch_size,
            visibility_deadline: Instant::now() + VISIBILITY_TIMEOUT,
        }
    }

    /// Reads the items of `source`, and writes the `items` and `index` files. Returns the number of
    /// items.
    pub(super) fn write_item_list(&self, source: &str) -> io::Result<u32> {
        self.ensure_no_conflicting_results()?;
        // A job of another cluster may have had the same job and list ids.
        let _ = fs::remove_dir_all(&self.list_dir);
        // The first entry of the index is a placeholder for the number of items.
        let mut index_entries = vec![0];
        let mut items_bytes = 0u64;
        let mut item_count = 0u32;
        self.write_atomically(&self.list_dir.join("items"), |file| {
            items::read_items(source, &self.output_dir(), &mut |item| {
                let starts_batch = item_count.is_multiple_of(self.batch_size);
                if starts_batch {
                    index_entries.push(items_bytes);
                }
                items_bytes += item.len() as u64 + 1;
                item_count += 1;
                let batch_offset = index_entries[index_entries.len() - 1];
                if item_count > ITEMS_MAX {
                    Err(io_error(format!("{source} has over {ITEMS_MAX} items; use several jobs")))
                } else if item_count.div_ceil(self.batch_size) > BATCHES_MAX {
                    Err(io_error(format!(
                        "{source} has over {BATCHES_MAX} batches; raise batch.size"
                    )))
                } else if items_bytes - batch_offset > BATCH_BYTES_MAX {
                    Err(io_error("a batch exceeds 256 MiB; lower batch.size"))
                } else {
                    writeln!(file, "{item}")
                }
            })
        })?;
        if item_count == 0 {
            let hint = if source.replace("${", "").contains('{') {
                "patterns cannot have braces"
            } else {
                "check the path"
            };
            return Err(io_error(format!("batch.items, {source}, has no items; {hint}")));
        }
        index_entries[0] = item_count.into();
        self.write_atomically(&self.list_dir.join("index"), |file| {
            index_entries.iter().try_for_each(|entry| file.write_all(&entry.to_le_bytes()))
        })?;
        Ok(item_count)
    }

    /// The items of a batch.
    pub(super) fn batch_items(&self, batch: u32) -> io::Result<Vec<String>> {
        let mut file = self.open_list_file("items")?;
        let expected_count = self.batch_item_count(batch, self.read_item_count()?);
        // The index starts with the number of items, so the offset of a batch is one entry later.
        file.seek(SeekFrom::Start(self.read_index_entry(batch + 1)?))?;
        let items: Vec<_> =
            BufReader::new(file).lines().take(expected_count).collect::<io::Result<_>>()?;
        if items.len() != expected_count {
            return Err(io_error(format!("the list in {} is truncated", self.list_dir.display())));
        }
        Ok(items)
    }

    /// Up to `SAMPLE_ITEMS_MAX` items, spread evenly over the whole list.
    pub(super) fn sample_items(&self) -> io::Result<Vec<String>> {
        let item_count = self.read_item_count()?;
        let positions =
            (0..item_count).rev().step_by(item_count.div_ceil(SAMPLE_ITEMS_MAX) as usize);
        let item_at = |position: u32| -> io::Result<String> {
            let mut batch_items = self.batch_items(position / self.batch_size)?;
            Ok(batch_items.swap_remove((position % self.batch_size) as usize))
        };
        positions.map(item_at).collect()
    }

    /// Stores the outcomes of a batch. Returns the number of failed items.
    pub(super) fn save_batch(&self, batch: u32, outcomes: &[ItemOutcome]) -> io::Result<u32> {
        self.write_atomically(&self.batch_path(batch), |file| write_outcomes(file, outcomes))?;
        Ok(count_failures(outcomes))
    }

    /// Merges the batches into `results.jsonl` and `failed.jsonl`, and deletes the hidden
    /// directories of this job and the earlier ones. `score_batch` scores a batch again. Returns
    /// the number of failed items.
    pub(super) fn merge(
        &self,
        score_batch: &mut dyn FnMut(u32) -> io::Result<u32>,
    ) -> io::Result<u32> {
        let marker_path = self.list_dir.join("merging");
        let index_path = self.list_dir.join("index");
        // An earlier attempt may have finished the merge, and lost its node before it could report
        // that. In that case the marker exists, or the index is already deleted.
        // The marker is written just before `results.jsonl` is renamed into place. So a job that
        // replaces an earlier job's file cannot rely on the marker, and repeats the merge.
        let has_reliable_marker = marker_path.exists() && self.earlier_jobs.is_empty();
        let is_merged =
            self.may_have_own_results() && (has_reliable_marker || !index_path.exists());
        if !is_merged {
            let item_count = self.read_item_count()?;
            self.write_atomically(&self.results_path, |file| {
                for batch in 0..item_count.div_ceil(self.batch_size) {
                    file.write_all(&self.read_or_rescore_batch(batch, item_count, score_batch)?)?;
                }
                self.ensure_no_conflicting_results()?;
                let job_file = self.results_path.with_file_name(RESULTS_JOB_FILE);
                self.write_atomically(&job_file, |file| write!(file, "{}", self.job_id))?;
                fs::write(&marker_path, "")
            })?;
        }
        let mut failed_count = 0;
        self.write_atomically(&self.results_path.with_file_name("failed.jsonl"), |file| {
            failed_count = write_failed_items(&self.results_path, file)?;
            Ok(())
        })?;
        // Errors are ignored, since some FUSE file systems cannot flush a directory.
        let _ = File::open(self.output_dir()).and_then(|directory| directory.sync_all());
        let _ = fs::remove_file(index_path);
        let job_ids = self.earlier_jobs.iter().chain([&self.job_id]);
        let directories = job_ids.map(|job_id| job_dir(&self.output_dir(), *job_id));
        for directory in directories.filter(|directory| directory.exists()) {
            let _ = fs::remove_dir_all(&directory)
                .map_err(error_context("delete", &directory))
                .map_err(log_to_stderr);
        }
        Ok(failed_count)
    }

    /// Reads the result lines of a batch. If they are missing or incomplete, scores the batch
    /// first.
    fn read_or_rescore_batch(
        &self,
        batch: u32,
        item_count: u32,
        score_batch: &mut dyn FnMut(u32) -> io::Result<u32>,
    ) -> io::Result<Vec<u8>> {
        let path = self.batch_path(batch);
        let is_complete = |bytes: &Vec<u8>| {
            let line_count = bytes.iter().filter(|byte| **byte == b'\n').count();
            // A lost write can leave zeros in the file.
            line_count == self.batch_item_count(batch, item_count) && !bytes.contains(&0)
        };
        if let Some(bytes) = self.retry_until_visible(|| fs::read(&path)).ok().filter(is_complete) {
            return Ok(bytes);
        }
        log_to_stderr(format_args!(
            "scoring batch {batch} again: its results are missing or incomplete"
        ));
        score_batch(batch)?;
        fs::read(&path).map_err(error_context("read", &path))
    }

    /// Fails if `results.jsonl` exists, unless this job continues those results, and so may replace
    /// the file.
    fn ensure_no_conflicting_results(&self) -> io::Result<()> {
        let hint = "move it away, or choose another batch.output";
        if self.results_path.exists() && !self.has_results_to_continue() {
            let writer =
                self.results_writer_job_id().map(|job_id| format!(" (written by job {job_id})"));
            let writer = writer.unwrap_or_default();
            return Err(io_error(format!(
                "{} already exists{writer}; {hint}",
                self.results_path.display()
            )));
        }
        Ok(())
    }

    /// Whether this job continues earlier jobs, and `results.jsonl` was written by one of those or
    /// by this job itself.
    pub(super) fn has_results_to_continue(&self) -> bool {
        let Some(oldest_job) = self.earlier_jobs.last() else { return false };
        self.results_path.exists()
            && match self.results_writer_job_id() {
                Some(job_id) => job_id == self.job_id || self.earlier_jobs.contains(&job_id),
                // Agents before 0.14.0 do not record the writer. A merge deletes the job's
                // directory, so if the oldest job's directory is gone, assume that it has merged.
                None => !job_dir(&self.output_dir(), *oldest_job).exists(),
            }
    }

    /// Whether `results.jsonl` exists, and is not that of an earlier job.
    fn may_have_own_results(&self) -> bool {
        self.results_path.exists()
            && (self.earlier_jobs.is_empty() || self.results_writer_job_id() == Some(self.job_id))
    }

    fn results_writer_job_id(&self) -> Option<u64> {
        fs::read_to_string(self.results_path.with_file_name(RESULTS_JOB_FILE)).ok()?.parse().ok()
    }

    pub(super) fn output_dir(&self) -> PathBuf {
        self.results_path.with_file_name("")
    }

    fn batch_path(&self, batch: u32) -> PathBuf {
        batch_path(&self.list_dir, batch)
    }

    /// The number of items in a batch, if the list has `item_count` items.
    fn batch_item_count(&self, batch: u32, item_count: u32) -> usize {
        self.batch_size.min(item_count.saturating_sub(batch * self.batch_size)) as usize
    }

    pub(super) fn read_item_count(&self) -> io::Result<u32> {
        self.read_index_entry(0).map(|count| count as u32)
    }

    fn read_index_entry(&self, position: u32) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.open_list_file("index")?.read_exact_at(&mut bytes, u64::from(position) * 8)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn open_list_file(&self, name: &str) -> io::Result<File> {
        let path = self.list_dir.join(name);
        if !path.exists() && self.may_have_own_results() {
            return Err(io_error(format!(
                "{} is complete, and this job's list of items is gone; if the cluster was restored \
                 from a backup, the job had already finished, and these are its results",
                self.results_path.display()
            )));
        }
        let hint = "batch.output must be on a volume or share that all nodes mount";
        let open_result =
            self.retry_until_visible(|| File::open(&path)).map_err(error_context("read", &path));
        open_result.map_err(|cause| io_error(format!("{cause}; {hint}")))
    }

    /// Retries `read` while its file does not exist, until the visibility deadline.
    fn retry_until_visible<T>(&self, read: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match read() {
                Err(cause)
                    if cause.kind() == io::ErrorKind::NotFound
                        && Instant::now() < self.visibility_deadline =>
                {
                    std::thread::sleep(Duration::from_millis(200));
                }
                outcome => return outcome,
            }
        }
    }

    /// Writes a file under a unique name and then renames it, since a superseded attempt may still
    /// be writing the same file.
    fn write_atomically(
        &self,
        path: &Path,
        fill: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
    ) -> io::Result<()> {
        let temporary = self.job_dir.join(format!("{:x}.tmp", RandomState::new().hash_one(path)));
        let write_and_rename = || {
            fs::create_dir_all(&self.job_dir)?;
            fs::create_dir_all(path.with_file_name(""))?;
            let mut file = BufWriter::with_capacity(1 << 16, File::create(&temporary)?);
            fill(&mut file)?;
            file.into_inner()?.sync_all()?;
            fs::rename(&temporary, path)
        };
        write_and_rename().map_err(|cause| {
            let _ = fs::remove_file(&temporary);
            // Errors from `fill` that are not OS errors already have a complete message.
            if cause.raw_os_error().is_some() { error_context("write", path)(cause) } else { cause }
        })
    }
}

/// The hidden directory of a job.
pub(super) fn job_dir(output_dir: &Path, job_id: u64) -> PathBuf {
    output_dir.join(format!(".yard-{job_id}"))
}

/// The file with the results of a batch.
pub(super) fn batch_path(list_dir: &Path, batch: u32) -> PathBuf {
    list_dir.join(format!("{}/{batch}", batch / 1_000))
}

/// The result or the error in a line of [`write_outcomes`]; `None` if it is not a line for `item`.
pub(super) fn parse_outcome(line: &str, item: &str) -> Option<Result<String, String>> {
    if let Some(rest) = line.strip_prefix(FAILED_LINE_PREFIX) {
        let reason = rest.strip_suffix('}')?.strip_suffix(item)?.strip_suffix(",\"item\":")?;
        return Some(Err(reason.into()));
    }
    let rest = line.strip_prefix("{\"item\":")?.strip_prefix(item)?;
    Some(Ok(rest.strip_prefix(",\"result\":")?.strip_suffix('}')?.into()))
}

/// Writes the result line of each item.
pub(super) fn write_outcomes(file: &mut impl Write, outcomes: &[ItemOutcome]) -> io::Result<()> {
    outcomes.iter().try_for_each(|ItemOutcome { item, result }| match result {
        Ok(result) => writeln!(file, "{{\"item\":{item},\"result\":{result}}}"),
        Err(reason) => writeln!(file, "{FAILED_LINE_PREFIX}{reason},\"item\":{item}}}"),
    })
}

pub(super) fn count_failures(outcomes: &[ItemOutcome]) -> u32 {
    outcomes.iter().filter(|outcome| outcome.result.is_err()).count() as u32
}

/// Writes the items that have failed according to a file of result lines. Returns their number.
pub(super) fn write_failed_items(results_path: &Path, file: &mut impl Write) -> io::Result<u32> {
    let mut failed_count = 0;
    for line in BufReader::new(File::open(results_path)?).lines() {
        let line = line?;
        if line.starts_with(FAILED_LINE_PREFIX)
            && let Some([_error, item]) = json::parse_top_level_parts(&line).as_deref()
        {
            writeln!(file, "{}", item.value)?;
            failed_count += 1;
        }
    }
    Ok(failed_count)
}
