//! Reads a job's metric files as they grow: a JSON or CSV file, and the event files below a
//! TensorBoard directory.

use super::event_writer::describe_other_writer;
use super::{MetricReaderConfig, READ_CHUNK_BYTES, ReportSink};
use crate::limits::METRIC_DIRECTORY_ENTRIES_MAX;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use yard_metrics::event_names::EventNamer;
use yard_metrics::file::FileReader;
use yard_metrics::limits::{FILE_RECORD_BYTES_MAX, REPORT_BYTES_MAX, SERIES_MAX};
use yard_metrics::report::Report;
use yard_metrics::tfevents::EventReader;

/// How many bytes before the read position are checksummed to detect a rewritten event file.
const EVENT_FILE_TAIL_BYTES: u64 = 256;
/// The same for a JSON or CSV file, whose end may stay the same.
const TEXT_FILE_TAIL_BYTES: u64 = 64 * 1024;
/// The warning for a metric whose steps appear in several event files.
const OVERLAPPING_STEPS_WARNING: &str = "several event files have the same steps of a metric, so \
    its series mixes them; give each writer its own directory, with a name besides the time";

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
    event_namer: EventNamer,
}

#[derive(Default)]
struct FollowedFile {
    position: ReadPosition,
    text_reader: FileReader,
    event_reader: EventReader,
    /// A description of this event file's writer, if the writer is not this attempt. The file is
    /// then ignored.
    other_writer: Option<&'static str>,
}

/// A metric file, with its path as the ranks see it.
struct MetricFile {
    path: String,
    /// For an event file, its directory below the TensorBoard directory. `None` for other files.
    subdirectory: Option<String>,
}

impl MetricFile {
    /// Where the checksummed bytes before `offset` start.
    fn tail_start(&self, offset: u64) -> u64 {
        let is_event_file = self.subdirectory.is_some();
        offset.saturating_sub(if is_event_file {
            EVENT_FILE_TAIL_BYTES
        } else {
            TEXT_FILE_TAIL_BYTES
        })
    }
}

/// Returns the current end position of every metric file, by path. The positions from before the
/// ranks start are the *baseline*, from which the files are followed.
pub(super) fn end_positions(config: &MetricReaderConfig) -> BTreeMap<String, ReadPosition> {
    let end_position = |metric_file: MetricFile| {
        let file = open_metric_file(config, &metric_file).ok()?;
        let metadata = file.metadata().ok()?;
        let offset = metadata.len();
        let modified_at_ns = Some(modification_time_ns(&metadata));
        let tail_checksum =
            crc32fast::hash(&read_range(&file, metric_file.tail_start(offset)..offset).ok()?);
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
        let host = nix::unistd::gethostname().unwrap_or_default();
        MetricFileFollower {
            config,
            followed_files: config.baseline_positions.iter().map(follow_from_baseline).collect(),
            fields_with_values: BTreeSet::new(),
            last_events: BTreeMap::new(),
            event_namer: EventNamer::new(
                &host.to_string_lossy(),
                config.parameter_values.as_deref().unwrap_or_default(),
                config.search_metric.as_deref(),
            ),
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
            let MetricFile { path, subdirectory } = &metric_file;
            let is_event_file = subdirectory.is_some();
            let field = if is_event_file { "tensorboard" } else { "file" };
            let mut send = |mut report: Report| {
                self.fields_with_values.extend(report.values.first().map(|_| field));
                for problem in &mut report.problems {
                    *problem = format!("{path}: {problem}");
                }
                if let Some(subdirectory) = subdirectory {
                    self.event_namer.name_values(subdirectory, &mut report);
                    if record_step_and_detect_overlap(&mut self.last_events, path, &report) {
                        report.problems.push(OVERLAPPING_STEPS_WARNING.into());
                    }
                }
                sink(report)
            };
            let followed_file =
                self.followed_files.entry(path.clone()).or_insert_with(|| FollowedFile {
                    other_writer: subdirectory.as_ref().and_then(|_| describe_other_writer(path)),
                    ..FollowedFile::default()
                });
            let read_result = open_metric_file(self.config, &metric_file).and_then(|file| {
                followed_file.read_new_data(&file, &metric_file, is_last_read, &mut send)
            });
            match read_result {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    problems.push(format!("cannot read {path}: {error}"))
                }
                Ok(()) | Err(_) => {}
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
        is_last_read: bool,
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
        if is_rewritten_with_same_length {
            self.rewind();
        }
        if self.position.baseline_modified_at_ns.is_some() && metadata.len() > self.position.offset
        {
            self.text_reader.rewind();
            self.text_reader.read_header(&read_range(file, 0..REPORT_BYTES_MAX as u64)?);
        }
        let is_event_file = metric_file.subdirectory.is_some();
        let chunk_len = if is_event_file { READ_CHUNK_BYTES } else { FILE_RECORD_BYTES_MAX } as u64;
        let mut was_rewound = false;
        loop {
            // One read returns the tail and the new bytes, so that both are of the same version.
            let offset = self.position.offset;
            let start = metric_file.tail_start(offset);
            let end = metadata.len().min(offset + chunk_len);
            let bytes = read_range(file, start..end)?;
            let tail_and_rest = bytes.split_at_checked((offset - start) as usize);
            let Some((_, new_bytes)) = tail_and_rest
                .filter(|(tail, _)| crc32fast::hash(tail) == self.position.tail_checksum)
            else {
                self.rewind();
                // Leave a file that changes again for the next scan.
                if std::mem::replace(&mut was_rewound, true) {
                    return Ok(());
                }
                continue;
            };
            let is_at_end = end == metadata.len();
            let read_len = if is_event_file {
                self.event_reader.push(new_bytes).into_iter().try_for_each(&mut *sink)?;
                new_bytes.len()
            } else {
                self.text_reader.read(new_bytes, is_last_read && is_at_end, &mut *sink)?
            };
            if read_len > 0 {
                let offset = offset + read_len as u64;
                let tail =
                    (metric_file.tail_start(offset) - start) as usize..(offset - start) as usize;
                let tail_checksum = crc32fast::hash(&bytes[tail]);
                self.position =
                    ReadPosition { offset, tail_checksum, baseline_modified_at_ns: None };
            }
            if read_len == 0 || is_at_end {
                return Ok(());
            }
        }
    }

    fn rewind(&mut self) {
        self.position = ReadPosition::default();
        self.text_reader.rewind();
        self.event_reader = EventReader::default();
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
    let text_file = config
        .sources
        .jsonl_file
        .iter()
        .map(|path| MetricFile { path: path.clone(), subdirectory: None });
    let mut metric_files: Vec<MetricFile> = text_file.collect();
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
                    subdirectory: Some(subdirectory.clone()),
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

/// Returns fewer bytes if the file ends within the range.
fn read_range(mut file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let len = range.end.saturating_sub(range.start);
    let mut bytes = Vec::with_capacity(len as usize);
    if len > 0 {
        file.seek(SeekFrom::Start(range.start))?;
        file.take(len).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}
