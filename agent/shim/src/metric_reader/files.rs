//! Reads a job's metric files as they grow: a JSON Lines file, and the event files below a
//! TensorBoard directory.

use super::event_writer::describe_other_writer;
use super::{MetricReaderConfig, READ_CHUNK_BYTES, ReportSink};
use crate::limits::METRIC_DIRECTORY_ENTRIES_MAX;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use yard_metrics::limits::SERIES_MAX;
use yard_metrics::report::{LineSplitter, Report};
use yard_metrics::tfevents::{EventReader, metric_name_prefix};

/// How many bytes before the read position are checksummed to detect a rewritten file.
const CHECKSUMMED_TAIL_BYTES: u64 = 256;
/// The warning for a metric whose steps appear in several event files.
const OVERLAPPING_STEPS_WARNING: &str = "several event files have the same steps of a metric, so \
    its series mixes them; give each job its own directory, and each run in it its own name";

/// How far a file was read.
#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub(crate) struct ReadPosition {
    #[n(0)]
    offset: u64,
    /// The CRC-32 of the bytes just before `offset`.
    #[n(1)]
    tail_checksum: u32,
    /// The modification time of a file in the baseline (see [`end_positions`]). `None` for other
    /// files, and once the job has written to the file.
    #[n(2)]
    baseline_modified_at_ns: Option<i64>,
}

/// Reads the metric files of one attempt as they grow.
pub(super) struct MetricFileFollower<'a> {
    config: &'a MetricReaderConfig,
    /// The read state of each file, by path.
    followed_files: BTreeMap<String, FollowedFile>,
    /// The fields of the job's `metrics` section (`file`, `tensorboard`) whose files have yielded a
    /// value.
    fields_with_values: BTreeSet<&'static str>,
    /// For each metric name, the path of the event file and the step of its last value.
    last_events: BTreeMap<String, (String, Option<u64>)>,
}

#[derive(Default)]
struct FollowedFile {
    position: ReadPosition,
    line_splitter: LineSplitter,
    event_reader: EventReader,
    /// A description of this event file's writer, if the writer is not this attempt. The file is
    /// then ignored.
    other_writer: Option<&'static str>,
}

/// A metric file, with its path as the ranks see it.
struct MetricFile {
    path: String,
    /// For an event file, the prefix of its metric names. `None` for a JSON Lines file.
    metric_name_prefix: Option<String>,
}

/// Returns the current end position of every metric file, by path. The positions from before the
/// ranks start are the *baseline*, from which the files are followed.
pub(super) fn end_positions(config: &MetricReaderConfig) -> BTreeMap<String, ReadPosition> {
    let end_position = |metric_file: MetricFile| {
        let file = open_metric_file(config, &metric_file).ok()?;
        let metadata = file.metadata().ok()?;
        let offset = metadata.len();
        let modified_at_ns = Some(modification_time_ns(&metadata));
        let tail_checksum = tail_checksum(&file, offset).ok()?;
        Some((
            metric_file.path,
            ReadPosition { offset, tail_checksum, baseline_modified_at_ns: modified_at_ns },
        ))
    };
    let mut ignored_problems = Vec::new();
    list_metric_files(config, &mut ignored_problems).into_iter().filter_map(end_position).collect()
}

impl MetricFileFollower<'_> {
    pub(super) fn new(config: &MetricReaderConfig) -> MetricFileFollower<'_> {
        let follow_from_baseline = |(path, position): (&String, &ReadPosition)| {
            // A TensorBoard writer always starts a new file, so this attempt never appends to an
            // event file that existed before it.
            let is_event_file = config.sources.jsonl_file.as_ref() != Some(path);
            let other_writer = is_event_file.then_some("another job or an earlier attempt");
            (
                path.clone(),
                FollowedFile { position: *position, other_writer, ..FollowedFile::default() },
            )
        };
        MetricFileFollower {
            config,
            followed_files: config.baseline_positions.iter().map(follow_from_baseline).collect(),
            fields_with_values: BTreeSet::new(),
            last_events: BTreeMap::new(),
        }
    }

    /// Reads all files to their current end. `is_last_read` means that the ranks have exited.
    pub(super) fn read_to_end(
        &mut self,
        is_last_read: bool,
        sink: &mut ReportSink<'_>,
    ) -> io::Result<()> {
        let mut problems = Vec::new();
        for metric_file in list_metric_files(self.config, &mut problems) {
            let MetricFile { path, metric_name_prefix } = &metric_file;
            let is_event_file = metric_name_prefix.is_some();
            let field = if is_event_file { "tensorboard" } else { "file" };
            let mut send = |mut report: Report| {
                for (name, _) in &mut report.values {
                    name.insert_str(0, metric_name_prefix.as_deref().unwrap_or_default());
                    self.fields_with_values.insert(field);
                }
                for problem in &mut report.problems {
                    *problem = format!("{path}: {problem}");
                }
                if is_event_file
                    && record_step_and_detect_overlap(&mut self.last_events, path, &report)
                {
                    report.problems.push(OVERLAPPING_STEPS_WARNING.into());
                }
                sink(report)
            };
            let followed_file =
                self.followed_files.entry(path.clone()).or_insert_with(|| FollowedFile {
                    other_writer: metric_name_prefix
                        .as_ref()
                        .and_then(|_| describe_other_writer(path)),
                    ..FollowedFile::default()
                });
            let read_result = open_metric_file(self.config, &metric_file)
                .and_then(|file| followed_file.read_new_data(&file, &metric_file, &mut send));
            match read_result {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    problems.push(format!("cannot read {path}: {error}"))
                }
                Ok(()) | Err(_) => {}
            }
            if is_last_read {
                // The file's last line may lack a newline.
                let last_lines = followed_file.line_splitter.push(b"\n");
                last_lines.iter().try_for_each(|line| send(Report::parse(line)))?;
            }
        }
        let sources = &self.config.sources;
        for (field, path) in
            [("file", &sources.jsonl_file), ("tensorboard", &sources.tensorboard_dir)]
        {
            if let Some(path) = path
                && is_last_read
                && !self.fields_with_values.contains(field)
            {
                problems
                    .push(format!("the command wrote no values to {path}; check metrics.{field}"));
            }
        }
        sink(Report { problems, ..Report::default() })
    }
}

impl FollowedFile {
    /// Parses the bytes after the read position. A file that was rewritten is read from its start.
    fn read_new_data(
        &mut self,
        file: &File,
        metric_file: &MetricFile,
        sink: &mut ReportSink<'_>,
    ) -> io::Result<()> {
        let metadata = file.metadata()?;
        let previous_position = self.position;
        if let Some(other_writer) = self.other_writer {
            let problem = (metadata.len() != previous_position.offset)
                .then(|| format!("ignored, because {other_writer} writes it"));
            self.position.offset = metadata.len();
            return problem.map(Report::from_problem).map_or(Ok(()), sink);
        }
        // A job that runs again may rewrite the file with identical bytes. Only the modification
        // time reveals that.
        let is_rewritten_with_same_length = metadata.len() == previous_position.offset
            && previous_position
                .baseline_modified_at_ns
                .is_some_and(|baseline_ns| baseline_ns != modification_time_ns(&metadata));
        if is_rewritten_with_same_length
            || tail_checksum(file, previous_position.offset).ok()
                != Some(previous_position.tail_checksum)
        {
            *self = FollowedFile::default();
        }
        while self.position.offset < metadata.len() {
            let unread_bytes = metadata.len() - self.position.offset;
            let mut bytes = vec![0; unread_bytes.min(READ_CHUNK_BYTES as u64) as usize];
            file.read_exact_at(&mut bytes, self.position.offset)?;
            let offset = self.position.offset + bytes.len() as u64;
            self.position = ReadPosition {
                offset,
                tail_checksum: tail_checksum(file, offset)?,
                baseline_modified_at_ns: None,
            };
            match metric_file.metric_name_prefix {
                Some(_) => self.event_reader.push(&bytes).into_iter().try_for_each(&mut *sink)?,
                None => self
                    .line_splitter
                    .push(&bytes)
                    .iter()
                    .try_for_each(|line| sink(Report::parse(line)))?,
            }
        }
        Ok(())
    }
}

/// Records an event's step for each of its metrics. Returns whether the previous value of one of
/// those metrics came from another file, at the same or a later step.
fn record_step_and_detect_overlap(
    last_events: &mut BTreeMap<String, (String, Option<u64>)>,
    path: &str,
    event: &Report,
) -> bool {
    let mut has_overlap = false;
    for (name, _) in &event.values {
        if last_events.len() < SERIES_MAX || last_events.contains_key(name) {
            let previous_event = last_events.insert(name.clone(), (path.into(), event.step));
            has_overlap |= previous_event.is_some_and(|(previous_path, previous_step)| {
                previous_path != path && previous_step >= event.step
            });
        }
    }
    has_overlap
}

/// Lists the metric files, sorted by path. That sorts the event files of a directory by age, since
/// their names have the creation time right after a common prefix.
fn list_metric_files(config: &MetricReaderConfig, problems: &mut Vec<String>) -> Vec<MetricFile> {
    let json_lines_file = config
        .sources
        .jsonl_file
        .iter()
        .map(|path| MetricFile { path: path.clone(), metric_name_prefix: None });
    let mut metric_files: Vec<MetricFile> = json_lines_file.collect();
    let Some(tensorboard_dir) = &config.sources.tensorboard_dir else { return metric_files };
    let mut pending_subdirectories = VecDeque::from([String::new()]);
    let mut remaining_entry_count = METRIC_DIRECTORY_ENTRIES_MAX;
    while let Some(subdirectory) =
        pending_subdirectories.pop_front().filter(|_| remaining_entry_count > 0)
    {
        let directory = format!("{}{tensorboard_dir}{subdirectory}", config.rank_root_directory);
        let entries = fs::read_dir(directory).into_iter().flatten();
        for entry in entries.flatten().take(remaining_entry_count) {
            remaining_entry_count -= 1;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                pending_subdirectories.push_back(format!("{subdirectory}/{name}"));
            } else if name.contains("tfevents") {
                metric_files.push(MetricFile {
                    path: format!("{tensorboard_dir}{subdirectory}/{name}"),
                    metric_name_prefix: Some(metric_name_prefix(&subdirectory)),
                });
            }
        }
    }
    if remaining_entry_count == 0 {
        let entries_max = METRIC_DIRECTORY_ENTRIES_MAX;
        problems.push(format!(
            "only {entries_max} files of {tensorboard_dir} are searched; name a directory below it"
        ));
    }
    metric_files.sort_by(|a, b| a.path.cmp(&b.path));
    metric_files
}

fn open_metric_file(config: &MetricReaderConfig, metric_file: &MetricFile) -> io::Result<File> {
    // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
    File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(format!("{}{}", config.rank_root_directory, metric_file.path))
}

fn modification_time_ns(metadata: &fs::Metadata) -> i64 {
    metadata.mtime().wrapping_mul(1_000_000_000).wrapping_add(metadata.mtime_nsec())
}

/// Computes the CRC-32 of up to `CHECKSUMMED_TAIL_BYTES` bytes before `offset`.
fn tail_checksum(file: &File, offset: u64) -> io::Result<u32> {
    let mut tail = vec![0; offset.min(CHECKSUMMED_TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, offset.saturating_sub(CHECKSUMMED_TAIL_BYTES))?;
    Ok(crc32fast::hash(&tail))
}
