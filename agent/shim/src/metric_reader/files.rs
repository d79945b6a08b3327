//! Follows a JSON Lines file, and the event files below a TensorBoard directory.

use super::event_writer::other_writer;
use super::{READ_BYTES, ReaderConfig, Sink};
use crate::limits::METRIC_DIRECTORY_ENTRIES_MAX;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use yard_metrics::limits::SERIES_MAX;
use yard_metrics::report::{Lines, Report};
use yard_metrics::tfevents::{EventReader, name_prefix};

/// How many bytes before the read position are checksummed to detect a rewritten file.
const TAIL_BYTES: u64 = 256;
/// The warning for a metric whose steps appear in several event files.
const OVERLAP: &str = "several event files have the same steps of a metric, so its series mixes \
                       them; give each job its own directory, and each run in it its own name";

/// How far a file was read.
#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub(crate) struct Position {
    #[n(0)]
    offset: u64,
    #[n(1)]
    tail_checksum: u32,
    /// For a file of the baseline, its modification time; `None` once the job has written to it.
    #[n(2)]
    modified_ns: Option<i64>,
}

pub(super) struct Files<'a> {
    order: &'a ReaderConfig,
    followed: BTreeMap<String, FollowedFile>,
    /// The job fields whose files had values.
    fields_with_values: BTreeSet<&'static str>,
    /// The event file and step of each metric's last value.
    last_events: BTreeMap<String, (String, Option<u64>)>,
}

#[derive(Default)]
struct FollowedFile {
    position: Position,
    lines: Lines,
    events: EventReader,
    /// Describes the writer of this event file, if that is not this attempt.
    other_writer: Option<&'static str>,
}

/// A metrics file, with its path as the ranks see it.
struct Source {
    path: String,
    /// The prefix of an event file's metrics; `None` for JSON Lines.
    event_prefix: Option<String>,
}

/// The current end position of every file.
pub(super) fn baseline(order: &ReaderConfig) -> BTreeMap<String, Position> {
    let end = |source: Source| {
        let file = open(order, &source).ok()?;
        let metadata = file.metadata().ok()?;
        let offset = metadata.len();
        let modified_ns = Some(modified_ns(&metadata));
        let tail_checksum = tail_checksum(&file, offset).ok()?;
        Some((source.path, Position { offset, tail_checksum, modified_ns }))
    };
    list(order, &mut Vec::new()).into_iter().filter_map(end).collect()
}

impl Files<'_> {
    pub(super) fn new(order: &ReaderConfig) -> Files<'_> {
        let resume = |(path, position): (&String, &Position)| {
            // A TensorBoard writer always starts a new file.
            let is_events = order.sources.file.as_ref() != Some(path);
            let other_writer = is_events.then_some("another job or an earlier attempt");
            (
                path.clone(),
                FollowedFile { position: *position, other_writer, ..FollowedFile::default() },
            )
        };
        Files {
            order,
            followed: order.baseline.iter().map(resume).collect(),
            fields_with_values: BTreeSet::new(),
            last_events: BTreeMap::new(),
        }
    }

    /// Reads all files to their current end. `is_last`: the ranks have exited.
    pub(super) fn read(&mut self, is_last: bool, sink: &mut Sink<'_>) -> io::Result<()> {
        let mut problems = Vec::new();
        for source in list(self.order, &mut problems) {
            let Source { path, event_prefix } = &source;
            let mut send = |mut report: Report| {
                for (name, _) in &mut report.values {
                    name.insert_str(0, event_prefix.as_deref().unwrap_or_default());
                    self.fields_with_values.insert(if event_prefix.is_some() {
                        "tensorboard"
                    } else {
                        "file"
                    });
                }
                report
                    .problems
                    .iter_mut()
                    .for_each(|problem| *problem = format!("{path}: {problem}"));
                if event_prefix.is_some() && overlaps(&mut self.last_events, path, &report) {
                    report.problems.push(OVERLAP.into());
                }
                sink(report)
            };
            let followed = self.followed.entry(path.clone()).or_insert_with(|| FollowedFile {
                other_writer: event_prefix.as_ref().and_then(|_| other_writer(path)),
                ..FollowedFile::default()
            });
            match open(self.order, &source)
                .and_then(|file| followed.read(&file, &source, &mut send))
            {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    problems.push(format!("cannot read {path}: {error}"))
                }
                Ok(()) | Err(_) => {}
            }
            if is_last {
                followed.lines.push(b"\n").iter().try_for_each(|line| send(Report::parse(line)))?;
            }
        }
        let sources = &self.order.sources;
        for (field, path) in [("file", &sources.file), ("tensorboard", &sources.tensorboard)] {
            let path =
                path.as_ref().filter(|_| is_last && !self.fields_with_values.contains(field));
            problems.extend(path.map(|path| {
                format!("the command wrote no values to {path}; check metrics.{field}")
            }));
        }
        sink(Report { problems, ..Report::default() })
    }
}

impl FollowedFile {
    fn read(&mut self, file: &File, source: &Source, sink: &mut Sink<'_>) -> io::Result<()> {
        let metadata = file.metadata()?;
        let previous = self.position;
        if let Some(writer) = self.other_writer {
            let problem = (metadata.len() != previous.offset)
                .then(|| format!("ignored, because {writer} writes it"));
            self.position.offset = metadata.len();
            return problem.map(Report::problem).map_or(Ok(()), sink);
        }
        // A job that runs again may rewrite the file with identical bytes.
        let is_rewritten = metadata.len() == previous.offset
            && previous.modified_ns.is_some_and(|ns| ns != modified_ns(&metadata));
        if is_rewritten || tail_checksum(file, previous.offset).ok() != Some(previous.tail_checksum)
        {
            *self = FollowedFile::default();
        }
        while self.position.offset < metadata.len() {
            let mut bytes =
                vec![0; (metadata.len() - self.position.offset).min(READ_BYTES as u64) as usize];
            file.read_exact_at(&mut bytes, self.position.offset)?;
            let offset = self.position.offset + bytes.len() as u64;
            self.position =
                Position { offset, tail_checksum: tail_checksum(file, offset)?, modified_ns: None };
            match source.event_prefix {
                Some(_) => self.events.push(&bytes).into_iter().try_for_each(&mut *sink)?,
                None => {
                    self.lines.push(&bytes).iter().try_for_each(|line| sink(Report::parse(line)))?
                }
            }
        }
        Ok(())
    }
}

/// Records the step of an event. Returns whether another file had reached it already.
fn overlaps(
    last_events: &mut BTreeMap<String, (String, Option<u64>)>,
    path: &str,
    event: &Report,
) -> bool {
    let mut has_overlap = false;
    for (name, _) in &event.values {
        if last_events.len() < SERIES_MAX || last_events.contains_key(name) {
            let previous = last_events.insert(name.clone(), (path.into(), event.step));
            has_overlap |=
                previous.is_some_and(|(other, step)| other != path && step >= event.step);
        }
    }
    has_overlap
}

/// Lists the files, sorted by path. The name of an event file starts with its creation time.
fn list(order: &ReaderConfig, problems: &mut Vec<String>) -> Vec<Source> {
    let file =
        order.sources.file.iter().map(|path| Source { path: path.clone(), event_prefix: None });
    let mut sources: Vec<Source> = file.collect();
    let Some(tensorboard_dir) = &order.sources.tensorboard else { return sources };
    let mut directories = VecDeque::from([String::new()]);
    let mut budget = METRIC_DIRECTORY_ENTRIES_MAX;
    while let Some(subdirectory) = directories.pop_front().filter(|_| budget > 0) {
        let entries = fs::read_dir(format!("{}{tensorboard_dir}{subdirectory}", order.root))
            .into_iter()
            .flatten();
        for entry in entries.flatten().take(budget) {
            budget -= 1;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push_back(format!("{subdirectory}/{name}"));
            } else if name.contains("tfevents") {
                sources.push(Source {
                    path: format!("{tensorboard_dir}{subdirectory}/{name}"),
                    event_prefix: Some(name_prefix(&subdirectory)),
                });
            }
        }
    }
    if budget == 0 {
        let max = METRIC_DIRECTORY_ENTRIES_MAX;
        problems.push(format!(
            "only {max} files of {tensorboard_dir} are searched; name a directory below it"
        ));
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    sources
}

fn open(order: &ReaderConfig, source: &Source) -> io::Result<File> {
    // Opening a named pipe would wait for a writer.
    File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(format!("{}{}", order.root, source.path))
}

fn modified_ns(metadata: &fs::Metadata) -> i64 {
    metadata.mtime().wrapping_mul(1_000_000_000).wrapping_add(metadata.mtime_nsec())
}

fn tail_checksum(file: &File, offset: u64) -> io::Result<u32> {
    let mut tail = vec![0; offset.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, offset.saturating_sub(TAIL_BYTES))?;
    Ok(crc32fast::hash(&tail))
}
