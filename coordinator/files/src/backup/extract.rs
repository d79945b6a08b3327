//! Writes the output copies and logs of a data directory as ordinary files, without a cluster.

use super::directory::{ScannedDirectory, read_manifest_bytes, read_replica_file};
use super::item::ItemKey;
use super::losses::{DataKind, Losses};
use crate::bundles::{BundleSummary, CopyLabel};
use crate::limits::BACKUP_MANIFEST_BYTES_MAX;
use crate::log_replicas::StreamId;
use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::{error::Error, fs};
use yard_common::id::JobId;
use yard_core::checkpoints::PartId;
use yard_runtime::archive::{Manifest, unpack};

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
    /// and `RANK.err` for log replicas.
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
        let bundles = self.copies.iter().map(|(label, path, summary)| (label, path, Some(summary)));
        let archives = self.node_archives.iter().map(|(label, path)| (label, path, None));
        for (label, path, summary) in
            bundles.chain(archives).filter(|(label, ..)| is_wanted(label.job))
        {
            let destination = target_dir.join(relative_path_of(label));
            if written_paths.contains(&destination) {
                continue;
            }
            let outcome = match summary {
                Some(summary) => extract_copy(path, summary, &destination),
                None => extract_archive(path, &destination),
            };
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

/// Unpacks a copy from its bundle file. That file has the copy's file list (an archive manifest),
/// followed by the files' data in archive order. So the archive stream can be rebuilt by putting a
/// header in front of them.
fn extract_copy(
    path: &Path,
    summary: &BundleSummary,
    destination: &Path,
) -> Result<(), Box<dyn Error>> {
    // The bundle's first entry is the file list.
    let (list_content_id, list_offset) =
        *summary.content_offsets.first().ok_or("the copy has no file list")?;
    let archive_header =
        Manifest::stream_prefix(&read_manifest_bytes(path, list_offset, list_content_id)?);
    let mut file = fs::File::open(path)?;
    let list_len = list_content_id.len;
    file.seek(SeekFrom::Start(list_offset + list_len))?;
    let file_entries = &summary.content_offsets[1..];
    let data_len =
        file_entries.iter().fold(0, |sum: u64, (content, _)| sum.saturating_add(content.len));
    unpack(
        archive_header.as_slice().chain(BufReader::new(file).take(data_len)),
        destination,
        BACKUP_MANIFEST_BYTES_MAX,
    )?;
    Ok(())
}

fn extract_archive(path: &Path, destination: &Path) -> Result<(), Box<dyn Error>> {
    unpack(BufReader::new(fs::File::open(path)?), destination, BACKUP_MANIFEST_BYTES_MAX)?;
    Ok(())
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
