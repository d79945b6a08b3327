//! Follows a JSON Lines file, and the event files below a TensorBoard directory.

use super::event_writer::other_writer;
use super::{Order, READ_BYTES, Sink};
use crate::limits::METRIC_DIRECTORY_ENTRIES_MAX;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use yard_metrics::limits::SERIES_MAX;
use yard_metrics::report::{Lines, Report};
use yard_metrics::tfevents::{EventReader, name_prefix};

/// The bytes before a position by which a file that was rewritten is recognized.
const TAIL_BYTES: u64 = 256;
const OVERLAP: &str = "several event files have the same steps of a metric, so its series mixes \
                       them; give each job its own directory, and each run in it its own name";

/// How far a file was read.
#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub(crate) struct Position {
    #[n(0)]
    offset: u64,
    #[n(1)]
    tail_checksum: u32,
    /// Until the job writes to a file of the baseline: its modification time.
    #[n(2)]
    modified_ns: Option<i64>,
}

pub(super) struct Files<'a> {
    order: &'a Order,
    followed: BTreeMap<String, Followed>,
    /// The job fields whose files had values.
    productive: BTreeSet<&'static str>,
    /// The event file and step of each metric's last value.
    last_events: BTreeMap<String, (String, Option<u64>)>,
}

#[derive(Default)]
struct Followed {
    position: Position,
    lines: Lines,
    events: EventReader,
    /// Who writes this event file, if not the attempt.
    other_writer: Option<&'static str>,
}

/// A file as the ranks name it.
struct Source {
    path: String,
    /// The prefix of an event file's metrics; none for JSON Lines.
    event_prefix: Option<String>,
}

/// The present end of every file.
pub(super) fn baseline(order: &Order) -> BTreeMap<String, Position> {
    let end = |source: Source| {
        let file = open(order, &source).ok()?;
        let metadata = file.metadata().ok()?;
        let (offset, modified_ns) = (metadata.len(), Some(modified_ns(&metadata)));
        let tail_checksum = tail_checksum(&file, offset).ok()?;
        Some((source.path, Position { offset, tail_checksum, modified_ns }))
    };
    list(order, &mut Vec::new()).into_iter().filter_map(end).collect()
}

impl Files<'_> {
    pub(super) fn new(order: &Order) -> Files<'_> {
        let resume = |(path, at): (&String, &Position)| {
            // A TensorBoard writer always starts a new file.
            let is_events = order.sources.file.as_ref() != Some(path);
            let other_writer = is_events.then_some("another job or an earlier attempt");
            (path.clone(), Followed { position: *at, other_writer, ..Followed::default() })
        };
        Files {
            order,
            followed: order.baseline.iter().map(resume).collect(),
            productive: BTreeSet::new(),
            last_events: BTreeMap::new(),
        }
    }

    /// Reads all files to their present end.
    pub(super) fn read(&mut self, is_last: bool, sink: &mut Sink<'_>) -> io::Result<()> {
        let mut problems = Vec::new();
        for source in list(self.order, &mut problems) {
            let Source { path, event_prefix } = &source;
            let mut send = |mut report: Report| {
                for (name, _) in &mut report.values {
                    name.insert_str(0, event_prefix.as_deref().unwrap_or_default());
                    self.productive.insert(if event_prefix.is_some() {
                        "tensorboard"
                    } else {
                        "file"
                    });
                }
                report.problems.iter_mut().for_each(|it| *it = format!("{path}: {it}"));
                if event_prefix.is_some() && overlaps(&mut self.last_events, path, &report) {
                    report.problems.push(OVERLAP.into());
                }
                sink(report)
            };
            let followed = self.followed.entry(path.clone()).or_insert_with(|| Followed {
                other_writer: event_prefix.as_ref().and_then(|_| other_writer(path)),
                ..Followed::default()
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
            let path = path.as_ref().filter(|_| is_last && !self.productive.contains(field));
            problems.extend(path.map(|path| {
                format!("the command wrote no values to {path}; check metrics.{field}")
            }));
        }
        sink(Report { problems, ..Report::default() })
    }
}

impl Followed {
    fn read(&mut self, file: &File, source: &Source, sink: &mut Sink<'_>) -> io::Result<()> {
        let (metadata, at) = (file.metadata()?, self.position);
        if let Some(writer) = self.other_writer {
            let problem = (metadata.len() != at.offset)
                .then(|| format!("ignored, because {writer} writes it"));
            self.position.offset = metadata.len();
            return problem.map(Report::problem).map_or(Ok(()), sink);
        }
        // A job that runs again may write the very same bytes.
        let is_repeated = metadata.len() == at.offset
            && at.modified_ns.is_some_and(|ns| ns != modified_ns(&metadata));
        if is_repeated || tail_checksum(file, at.offset).ok() != Some(at.tail_checksum) {
            *self = Followed::default();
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
    last: &mut BTreeMap<String, (String, Option<u64>)>,
    path: &str,
    event: &Report,
) -> bool {
    let mut found = false;
    for (name, _) in &event.values {
        if last.len() < SERIES_MAX || last.contains_key(name) {
            let previous = last.insert(name.clone(), (path.into(), event.step));
            found |= previous.is_some_and(|(other, step)| other != path && step >= event.step);
        }
    }
    found
}

/// The files, in the order of their names. That of an event file starts with its creation time.
fn list(order: &Order, problems: &mut Vec<String>) -> Vec<Source> {
    let file =
        order.sources.file.iter().map(|path| Source { path: path.clone(), event_prefix: None });
    let mut found: Vec<Source> = file.collect();
    let Some(top) = &order.sources.tensorboard else { return found };
    let (mut directories, mut budget) =
        (VecDeque::from([String::new()]), METRIC_DIRECTORY_ENTRIES_MAX);
    while let Some(below) = directories.pop_front().filter(|_| budget > 0) {
        let entries = fs::read_dir(format!("{}{top}{below}", order.root)).into_iter().flatten();
        for entry in entries.flatten().take(budget) {
            budget -= 1;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push_back(format!("{below}/{name}"));
            } else if name.contains("tfevents") {
                found.push(Source {
                    path: format!("{top}{below}/{name}"),
                    event_prefix: Some(name_prefix(&below)),
                });
            }
        }
    }
    if budget == 0 {
        let max = METRIC_DIRECTORY_ENTRIES_MAX;
        problems.push(format!("only {max} files of {top} are searched; name a directory below it"));
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

fn open(order: &Order, source: &Source) -> io::Result<File> {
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
