//! Writes the output copies and logs of a data directory as ordinary files, without a cluster.

use super::directory::{Directory, read_list, replica};
use super::item::Key;
use super::losses::{Data, Losses};
use crate::limits::EVACUATED_LIST_BYTES_MAX;
use crate::log_replicas::StreamId;
use crate::packs::{Label, PackTable};
use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::{error::Error, fs};
use yard_common::id::JobId;
use yard_runtime::archive::{Manifest, unpack};

/// The outcome of an extraction.
#[derive(Debug, Default)]
pub struct Extracted {
    /// The jobs of which files were written.
    pub jobs: BTreeSet<JobId>,
    /// The copies that could not be written.
    pub missing: Losses,
}

impl Directory {
    /// Writes the files of the wanted jobs into an empty directory. Blocks.
    ///
    /// Below `JOB/TASK.ATTEMPT/`, the paths are `node-ID/outputs/NAME/`, `node-ID/logs/` for
    /// evacuated logs, and `RANK.out` and `RANK.err` for log replicas.
    pub fn extract(&self, target: &Path, is_wanted: impl Fn(JobId) -> bool) -> Extracted {
        let mut all = Extracted::default();
        let mut record = |job, data: Data, outcome: Result<(), Box<dyn Error>>| match outcome {
            Ok(()) => drop(all.jobs.insert(job)),
            Err(error) => {
                let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
                all.missing.add(data, &format!("{error}{cause}"), [job]);
            }
        };
        let mut written = BTreeSet::new();
        for (label, path, pack) in self.copies.iter().filter(|(of, ..)| is_wanted(of.job)) {
            let to = target.join(path_of(label));
            if written.contains(&to) {
                continue;
            }
            let outcome = extract_copy(path, pack, &to);
            if outcome.is_ok() {
                written.insert(to);
            } else {
                // A partial copy must not be taken for the output.
                let _ = fs::remove_dir_all(&to);
            }
            record(label.job, Key::Copy(label.clone()).data(), outcome);
        }
        for (stream, path) in self.logs.iter().filter(|(stream, _)| is_wanted(stream.job)) {
            record(stream.job, Data::Logs, extract_log(path, *stream, target).map_err(Into::into));
        }
        all
    }
}

/// An agent chose the name, so it must not lead out of the directory.
fn path_of(Label { job, task, attempt, node, name }: &Label) -> PathBuf {
    let name = match name.as_str() {
        yard_proto::EVACUATED_LOGS => "logs".into(),
        "" | "." | ".." => format!("outputs/_{name}"),
        _ => format!("outputs/{}", name.replace('/', "_")),
    };
    format!("{}/{task}.{}/node-{}/{name}", job.0, attempt.0, node.0).into()
}

/// The contents of a copy follow its list in the order of an archive stream.
fn extract_copy(path: &Path, pack: &PackTable, to: &Path) -> Result<(), Box<dyn Error>> {
    let (content, at) = *pack.places.first().ok_or("the copy has no file list")?;
    let head = Manifest::head_of(&read_list(path, at, content)?);
    let mut file = fs::File::open(path)?;
    file.seek(SeekFrom::Start(at + content.len))?;
    let len = pack.places[1..].iter().fold(0, |sum: u64, (one, _)| sum.saturating_add(one.len));
    unpack(head.as_slice().chain(BufReader::new(file).take(len)), to, EVACUATED_LIST_BYTES_MAX)?;
    Ok(())
}

fn extract_log(path: &Path, stream: StreamId, target: &Path) -> io::Result<()> {
    let StreamId { job, task, attempt, rank, is_err } = stream;
    let pieces = replica(path)?.pieces;
    let directory = target.join(format!("{}/{task}.{}", job.0, attempt.0));
    fs::create_dir_all(&directory)?;
    let name = format!("{rank}.{}", if is_err { "err" } else { "out" });
    let mut file = fs::File::create_new(directory.join(name))?;
    let mut next = 0;
    for (at, data) in pieces {
        if at > next {
            write!(file, "\n[{} bytes are not in the replica]\n", at - next)?;
        }
        file.write_all(&data)?;
        next = at + data.len() as u64;
    }
    Ok(())
}
