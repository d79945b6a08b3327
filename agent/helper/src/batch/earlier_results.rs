//! Reads the results of the earlier jobs that a batch scoring job continues, which its `batch.from`
//! names (docs/adr/experiments.md).
//!
//! **Invariant:** an earlier result is reused only if the earlier job had the same item at the same
//! position, and the file that it names, if any, has not changed. This job scores all other items,
//! so missing or changed data costs time, but gives no wrong result.

use super::agent_client::AgentClient;
use super::managed::{BATCH_FILE, RESULTS_OUTPUT, stored_batch_size};
use super::scorer::ItemOutcome;
use super::store::{BatchStore, batch_path, job_dir, parse_outcome};
use super::variables::PathVariables;
use super::{error_context, report_warning};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The job's `batch.from` and `batch.rescore_failed`.
#[derive(Default)]
pub(super) struct Continuation {
    /// The ids of the jobs that this job continues, newest first.
    pub(super) earlier_jobs: Vec<u64>,
    pub(super) rescores_failed_items: bool,
    /// When the oldest of those jobs was submitted.
    pub(super) oldest_wall_ms: u64,
    /// Whether any of those jobs had other code.
    pub(super) has_other_code: bool,
}

impl Continuation {
    /// Whether `item` names a file that may differ from the one that an earlier job has scored.
    fn has_file_changed(&self, item: &str, variables: &PathVariables) -> bool {
        let expanded_item = variables.expand_item(item);
        let path = expanded_item.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let Some(path) = path.and_then(|path| std::path::absolute(path).ok()) else { return false };
        let Some(file) = path.metadata().ok().filter(fs::Metadata::is_file) else { return false };
        if std::env::var_os("YARD_CODE_DIR").is_some_and(|code| path.starts_with(code)) {
            return self.has_other_code;
        }
        // An input may be a new copy, which keeps only the modification time.
        let is_input = expanded_item != item;
        let (seconds, nanoseconds) = if is_input {
            (file.mtime(), file.mtime_nsec())
        } else {
            (file.ctime(), file.ctime_nsec())
        };
        let changed_wall_ms = seconds.saturating_mul(1_000) + nanoseconds / 1_000_000;
        u64::try_from(changed_wall_ms).is_ok_and(|wall_ms| wall_ms > self.oldest_wall_ms)
    }
}

/// Where the earlier jobs have stored their results.
pub(super) enum Location {
    Coordinators(AgentClient),
    OutputDirectory,
}

/// The outcomes of all items of a batch.
pub(super) struct ScoredBatch {
    pub(super) outcomes: Vec<ItemOutcome>,
    /// Whether this job's program has scored any item. If not, all outcomes are from earlier jobs.
    pub(super) has_new_outcomes: bool,
}

/// Scores items with the job's program.
type ScoreItemsFn<'a> = dyn FnMut(&[String]) -> io::Result<Vec<ItemOutcome>> + 'a;

pub(super) struct EarlierResults<'a> {
    continuation: &'a Continuation,
    location: Location,
    variables: PathVariables,
    /// Newest first; `None` until the first batch.
    sources: Option<Vec<Source>>,
    /// The index of the source that had the last complete batch, and probably has the next one.
    likely_source: Option<usize>,
    has_warned_of_changed_items: bool,
}

/// The results of one earlier job.
enum Source {
    /// `results.jsonl`, into which the job has merged all of its batches.
    Merged(ResultsFile),
    /// A directory in `batch.output` with an *item list* (the job's snapshot of `batch.items`), and
    /// a result file for each batch.
    ItemListDirectory(PathBuf),
    /// Copies on the coordinators. Each is a *stored batch*: the results of one or more consecutive
    /// batches. `downloaded` has the number and the file of the one that was downloaded last.
    StoredBatches { job_id: u64, downloaded: Option<(u32, ResultsFile)> },
}

/// A file with the result lines of consecutive batches.
struct ResultsFile {
    reader: BufReader<File>,
    /// The offset of each batch that has been reached so far.
    batch_offsets: Vec<u64>,
}

impl<'a> EarlierResults<'a> {
    pub(super) fn new(continuation: &'a Continuation, location: Location) -> EarlierResults<'a> {
        EarlierResults {
            continuation,
            location,
            variables: PathVariables::from_environment(),
            sources: None,
            likely_source: None,
            has_warned_of_changed_items: false,
        }
    }

    /// The outcomes of a batch: the earlier ones, and those of `score_items` for all other items.
    pub(super) fn reuse_or_score_batch(
        &mut self,
        store: &BatchStore,
        batch: u32,
        score_items: &mut ScoreItemsFn<'_>,
    ) -> io::Result<ScoredBatch> {
        let items = store.batch_items(batch)?;
        let mut results = self.find_results(store, batch, &items)?;
        for (item, result) in items.iter().zip(&mut results) {
            result.take_if(|result| {
                result.is_err() && self.continuation.rescores_failed_items
                    || self.continuation.has_file_changed(item, &self.variables)
            });
        }
        let missing_pairs = items.iter().zip(&results).filter(|(_, result)| result.is_none());
        let missing_items: Vec<String> = missing_pairs.map(|(item, _)| item.clone()).collect();
        let has_new_outcomes = !missing_items.is_empty();
        let new_outcomes = if has_new_outcomes { score_items(&missing_items)? } else { Vec::new() };
        let mut new_outcomes = new_outcomes.into_iter();
        let outcomes = items.into_iter().zip(results).map(|(item, result)| match result {
            Some(result) => ItemOutcome { item, result },
            None => new_outcomes.next().expect("each scored item has an outcome"),
        });
        Ok(ScoredBatch { outcomes: outcomes.collect(), has_new_outcomes })
    }

    /// For each item of a batch, the newest earlier result or error.
    fn find_results(
        &mut self,
        store: &BatchStore,
        batch: u32,
        items: &[String],
    ) -> io::Result<Vec<Option<Result<String, String>>>> {
        if self.sources.is_none() {
            self.sources = Some(self.find_sources(store)?);
        }
        let sources = self.sources.as_deref_mut().unwrap_or_default();
        // Try the likely source first, to avoid a request to each newer job. If all items succeeded
        // there, its results are up to date: a newer job replaces only errors. The source at index
        // 0 needs no such shortcut, since the loop below starts with it.
        if let Some(index) = self.likely_source.take().filter(|index| *index > 0) {
            let lines = sources[index].read_batch(&self.location, store, batch)?;
            let pairs = lines.iter().zip(items);
            let results = Vec::from_iter(pairs.map(|(line, item)| parse_outcome(line, item)));
            let successes = results.iter().filter(|result| matches!(result, Some(Ok(_))));
            if successes.count() == items.len() {
                self.likely_source = Some(index);
                return Ok(results);
            }
        }
        let mut results = vec![None; items.len()];
        let mut has_changed_items = false;
        for (index, source) in sources.iter_mut().enumerate() {
            let lines = source.read_batch(&self.location, store, batch)?;
            for ((result, item), line) in results.iter_mut().zip(items).zip(&lines) {
                if result.is_none() {
                    *result = parse_outcome(line, item);
                    has_changed_items |= result.is_none();
                }
            }
            if results.iter().all(Option::is_some) {
                self.likely_source = Some(index);
                return Ok(results);
            }
        }
        if has_changed_items && !std::mem::replace(&mut self.has_warned_of_changed_items, true) {
            report_warning(
                "batch.items has changed since the earlier job, so the items that are new or have \
                 moved are scored",
            );
        }
        Ok(results)
    }

    /// Finds the results of each earlier job, newest first. Warns about each job that has none.
    fn find_sources(&self, store: &BatchStore) -> io::Result<Vec<Source>> {
        if matches!(self.location, Location::OutputDirectory) && store.has_results_to_continue() {
            let mut sources = Vec::new();
            // `results.jsonl` exists. A job deletes its directory once it has merged its batches
            // into that file, so any remaining batches are newer, and come first.
            for job_id in &self.continuation.earlier_jobs {
                sources.extend(item_list_sources(store, *job_id));
            }
            sources.push(Source::Merged(ResultsFile::open(&store.results_path)?));
            return Ok(sources);
        }
        let mut sources = Vec::new();
        for job_id in &self.continuation.earlier_jobs {
            let source_count = sources.len();
            match &self.location {
                Location::OutputDirectory => sources.extend(item_list_sources(store, *job_id)),
                Location::Coordinators(agent) => {
                    sources.extend(stored_source(agent, store, *job_id)?)
                }
            }
            if sources.len() == source_count {
                report_warning(&format!(
                    "batch.from: cannot find the results of job {job_id}, so its items are scored \
                     again"
                ));
            }
        }
        Ok(sources)
    }
}

impl Source {
    /// The complete result lines that this source has for a batch.
    fn read_batch(
        &mut self,
        location: &Location,
        store: &BatchStore,
        batch: u32,
    ) -> io::Result<Vec<String>> {
        let batch_size = store.batch_size;
        match (self, location) {
            (Source::Merged(file), _) => file.read_batch(batch, batch_size),
            (Source::ItemListDirectory(directory), _) => {
                match ResultsFile::open(&batch_path(directory, batch)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                    // The file contains only this batch, so its position there is 0.
                    file => file?.read_batch(0, batch_size),
                }
            }
            (Source::StoredBatches { job_id, downloaded }, Location::Coordinators(agent)) => {
                let items_per_stored_batch =
                    stored_batch_size(store.read_item_count()?, batch_size);
                let batches_per_stored_batch = items_per_stored_batch / batch_size;
                let stored_batch_number = batch / batches_per_stored_batch;
                if downloaded.as_ref().is_none_or(|(number, _)| *number != stored_batch_number) {
                    let path = download(agent, store, *job_id, stored_batch_number, BATCH_FILE)?;
                    *downloaded = Some((stored_batch_number, ResultsFile::open(&path)?));
                }
                let (_, file) = downloaded.as_mut().expect("the batch has just been downloaded");
                file.read_batch(batch % batches_per_stored_batch, batch_size)
            }
            (Source::StoredBatches { .. }, Location::OutputDirectory) => Ok(Vec::new()),
        }
    }
}

impl ResultsFile {
    fn open(path: &Path) -> io::Result<ResultsFile> {
        let file = File::open(path).map_err(error_context("read", path))?;
        Ok(ResultsFile { reader: BufReader::new(file), batch_offsets: vec![0] })
    }

    /// The lines of one batch, up to the first incomplete line. `position` counts the batches from
    /// the start of this file, not from the start of the job.
    fn read_batch(&mut self, position: u32, batch_size: u32) -> io::Result<Vec<String>> {
        let position = position as usize;
        let nearest_position = position.min(self.batch_offsets.len() - 1);
        let mut offset = self.reader.seek(SeekFrom::Start(self.batch_offsets[nearest_position]))?;
        for _ in nearest_position..position {
            for _ in 0..batch_size {
                offset += self.reader.skip_until(b'\n')? as u64;
            }
            self.batch_offsets.push(offset);
        }
        let mut lines = Vec::new();
        for _ in 0..batch_size {
            let mut bytes = Vec::new();
            self.reader.read_until(b'\n', &mut bytes)?;
            // A lost write can leave zeros in the file.
            let is_complete = bytes.pop() == Some(b'\n') && !bytes.contains(&0);
            let Some(line) = String::from_utf8(bytes).ok().filter(|_| is_complete) else { break };
            lines.push(line);
        }
        Ok(lines)
    }
}

/// The directories of a job's item lists in `batch.output`. Several attempts may each have written
/// a list, but only one list has batches.
fn item_list_sources(store: &BatchStore, job_id: u64) -> impl Iterator<Item = Source> {
    let entries = fs::read_dir(job_dir(&store.output_dir(), job_id)).into_iter().flatten();
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).map(Source::ItemListDirectory)
}

/// The merged results of a job on the coordinators, or else its batches; `None` if it has neither.
fn stored_source(
    agent: &AgentClient,
    store: &BatchStore,
    job_id: u64,
) -> io::Result<Option<Source>> {
    let results_path = download(agent, store, job_id, RESULTS_OUTPUT, "results.jsonl")?;
    if fs::metadata(&results_path)?.len() > 0 {
        return Ok(Some(Source::Merged(ResultsFile::open(&results_path)?)));
    }
    let index_path = download(agent, store, job_id, "items", "index")?;
    let has_list = fs::metadata(index_path)?.len() > 0;
    Ok(has_list.then_some(Source::StoredBatches { job_id, downloaded: None }))
}

/// Downloads a file of an earlier job's copy, replacing that job's previous download. Returns its
/// path. The file is empty or truncated if no coordinator has all of it.
///
/// `copy` is `RESULTS_OUTPUT` for the merged results, `"items"` for the item list, or the number of
/// a stored batch.
fn download(
    agent: &AgentClient,
    store: &BatchStore,
    job_id: u64,
    copy: impl std::fmt::Display,
    file: &str,
) -> io::Result<PathBuf> {
    let path = store.list_dir.join(format!("from-{job_id}"));
    agent.get_optional_file(job_id, copy, file, &path)?;
    Ok(path)
}
