//! Writes the output copies and logs of a data directory as ordinary files, without a cluster.

use super::directory::{ScannedDirectory, read_manifest_bytes, read_replica_file};
use super::item::ItemKey;
use super::losses::{DataKind, Losses};
use crate::bundles::{BundleSummary, CopyLabel, EvacuatedCopy};
use crate::limits::BACKUP_MANIFEST_BYTES_MAX;
use crate::log_replicas::StreamId;
use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::{error::Error, fs};
use yard_common::id::JobId;
use yard_core::checkpoints::PartId;
use yard_runtime::archive::{Manifest, unpack};

/// The path and the summary of each copy's bundle file.
type CopiesByLabel<'a> = BTreeMap<&'a CopyLabel, (&'a Path, &'a BundleSummary)>;

/// The outcome of an extraction.
#[derive(Debug, Default)]
pub struct ExtractionReport {
    /// The jobs for which files were written.
    pub jobs: BTreeSet<JobId>,
    /// The copies that could not be written.
    pub losses: Losses,
}

impl ScannedDirectory {
    /// Writes the outputs and logs of the jobs that `is_wanted` selects into `target_dir`, which
    /// must be empty. Does blocking I/O.
    ///
    /// Below `JOB/TASK.ATTEMPT/`, the paths are `node-ID/outputs/NAME/`, `node-ID/logs/` for
    /// evacuated logs, `checkpoint-NUMBER/part-POSITION/` for managed checkpoints, and `RANK.out`
    /// and `RANK.err` for log replicas. Named data is in `data/OWNER-HASH/`.
    pub fn extract(
        &self,
        target_dir: &Path,
        is_wanted: impl Fn(JobId) -> bool,
    ) -> ExtractionReport {
        let mut report = ExtractionReport::default();
        let mut record_outcome =
            |job, kind: DataKind, outcome: Result<(), Box<dyn Error>>| match outcome {
                Ok(()) => {
                    report.jobs.insert(job);
                }
                Err(error) => {
                    let cause =
                        error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
                    report.losses.add(kind, &format!("{error}{cause}"), [job]);
                }
            };
        let mut written_paths = BTreeSet::new();
        let bundles = self.copies.iter().filter(|(label, ..)| label.shared_archive().is_none());
        let bundles = bundles.map(|(label, ..)| (label, None));
        let archives = self.node_archives.iter().map(|(label, paths)| (label, Some(paths)));
        let copies_by_label: CopiesByLabel<'_> =
            self.copies.iter().map(|(label, path, summary)| (label, (&**path, summary))).collect();
        for (label, paths) in bundles.chain(archives).filter(|(label, _)| is_wanted(label.job)) {
            let destination = target_dir.join(relative_path_of(label));
            if written_paths.contains(&destination) {
                continue;
            }
            let stream = match paths {
                Some(paths) => concatenate(paths.iter().map(|path| Ok(fs::File::open(path)?))),
                None => open_with_shared_archives(self, &copies_by_label, label),
            };
            let outcome = stream.and_then(|stream| {
                unpack(BufReader::new(stream), &destination, BACKUP_MANIFEST_BYTES_MAX)?;
                Ok(())
            });
            if outcome.is_ok() {
                written_paths.insert(destination);
            } else {
                // A partial copy must not be mistaken for the complete output.
                let _ = fs::remove_dir_all(&destination);
            }
            record_outcome(label.job, ItemKey::Copy(label.clone()).data_kind(), outcome);
        }
        for (stream, path) in self.log_replicas.iter().filter(|(stream, _)| is_wanted(stream.job)) {
            record_outcome(
                stream.job,
                DataKind::Logs,
                extract_log(path, *stream, target_dir).map_err(Into::into),
            );
        }
        report
    }
}

/// The path of a copy, relative to the target directory. An agent chose the label's name, so the
/// name is sanitized to keep the path inside that directory.
pub(crate) fn relative_path_of(label: &CopyLabel) -> PathBuf {
    let CopyLabel { job, task, attempt, node, name } = label;
    if label.data().is_some() {
        return format!("data/{task}-{name}").into();
    }
    if let Some(PartId { number, position, .. }) = label.checkpoint_part() {
        return format!("{job}/{task}.{attempt}/checkpoint-{number}/part-{position}").into();
    }
    let name = match name.as_str() {
        yard_proto::EVACUATED_LOGS_OUTPUT_NAME => "logs".into(),
        "" | "." | ".." => format!("outputs/_{name}"),
        _ => format!("outputs/{}", name.replace('/', "_")),
    };
    format!("{}/{task}.{}/node-{}/{name}", job.0, attempt.0, node.0).into()
}

/// The archive stream of a copy, followed by those of its shared archives.
fn open_with_shared_archives(
    scanned: &ScannedDirectory,
    copies: &CopiesByLabel<'_>,
    label: &CopyLabel,
) -> Result<Box<dyn Read>, Box<dyn Error>> {
    let (_, BundleSummary { owner, retention, .. }) = copies[label];
    let shared_labels = retention.clone().map_or_else(Vec::new, |retention| {
        EvacuatedCopy { label: label.clone(), owner: *owner, retention }.shared_labels()
    });
    concatenate(std::iter::once(label).chain(&shared_labels).map(|label| {
        let (path, summary) = copies.get(label).ok_or("some of its files are not stored here")?;
        open_copy(scanned, path, summary)
    }))
}

fn concatenate<R: Read + 'static>(
    mut streams: impl Iterator<Item = Result<R, Box<dyn Error>>>,
) -> Result<Box<dyn Read>, Box<dyn Error>> {
    streams.try_fold(Box::new(io::empty()) as Box<dyn Read>, |earlier, next| {
        Ok(Box::new(earlier.chain(next?)) as Box<dyn Read>)
    })
}

/// Rebuilds the archive stream of a copy from its bundle file and its segments.
fn open_copy(
    scanned: &ScannedDirectory,
    path: &Path,
    summary: &BundleSummary,
) -> Result<impl Read + use<>, Box<dyn Error>> {
    let (list_id, list_offset) = summary.file_list()?;
    let prefix = Manifest::stream_prefix(&read_manifest_bytes(path, list_offset, list_id)?);
    let ranges = scanned.data_ranges(path, summary)?.into_iter();
    let ranges = ranges.map(|(path, offset, len)| (path.to_path_buf(), offset, len)).collect();
    Ok(io::Cursor::new(prefix).chain(RangeReader { ranges, current: None }))
}

/// Reads ranges of files one after the other, with one file open at a time.
struct RangeReader {
    ranges: VecDeque<(PathBuf, u64, u64)>,
    current: Option<io::Take<fs::File>>,
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.as_ref().is_none_or(|file| file.limit() == 0) {
            let Some((path, offset, len)) = self.ranges.pop_front() else { return Ok(0) };
            let mut file = fs::File::open(path)?;
            file.seek(SeekFrom::Start(offset))?;
            self.current = Some(file.take(len));
        }
        self.current.as_mut().map_or(Ok(0), |file| file.read(buffer))
    }
}

fn extract_log(path: &Path, stream: StreamId, target_dir: &Path) -> io::Result<()> {
    let StreamId { job, task, attempt, rank, is_stderr } = stream;
    let pieces = read_replica_file(path)?.pieces;
    let directory = target_dir.join(format!("{}/{task}.{}", job.0, attempt.0));
    fs::create_dir_all(&directory)?;
    let name = format!("{rank}.{}", if is_stderr { "err" } else { "out" });
    let mut file = fs::File::create_new(directory.join(name))?;
    let mut expected_offset = 0;
    for (offset, data) in pieces {
        if offset > expected_offset {
            write!(file, "\n[{} bytes are not in the replica]\n", offset - expected_offset)?;
        }
        file.write_all(&data)?;
        expected_offset = offset + data.len() as u64;
    }
    Ok(())
}
