//! Reads the code, output copies and log replicas in another coordinator's data directory. Each of
//! these is an *item* of a backup, which an [`ItemReceiver`] verifies and stores.
//!
//! **Invariant.** The directory is only read, so it may be on a read-only disk or in use.

use super::item::{BundleHeader, ItemKey};
use super::receive::{HASH_MISMATCH_CAUSE, ItemReceiver};
use crate::bundles::{BundleSummary, CopyLabel, TreeId};
use crate::env::File;
use crate::limits::{BACKUP_MANIFEST_BYTES_MAX, BUNDLE_READ_BYTES_MAX};
use crate::log_replicas::{Replica, StreamId, read_replica};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_common::id::{JobId, PrincipalId};
use yard_runtime::archive::Segment;
use yard_runtime::archive::{ContentId, Manifest};
use yard_runtime::digest::Hash;

/// An index of the code, output copies and log replicas in a data directory.
#[derive(Default)]
pub struct ScannedDirectory {
    code_bundle_paths: Vec<PathBuf>,
    /// Where each code file is stored, by owner and hash.
    code_locations: BTreeMap<(PrincipalId, Hash), CodeLocation>,
    /// Each output copy, with the path and the summary of its bundle file.
    pub(super) copies: Vec<(CopyLabel, PathBuf, BundleSummary)>,
    /// The bundle file of each segment of those copies, and the offset of its data.
    segments: BTreeMap<(PrincipalId, Hash), (PathBuf, u64)>,
    /// Each checkpoint part in an agent's data directory, with the paths of its archives.
    pub(super) node_archives: Vec<(CopyLabel, Vec<PathBuf>)>,
    /// Each log replica, with the path of its file.
    pub(super) log_replicas: Vec<(StreamId, PathBuf)>,
    /// A description of each file or directory that cannot be read or identified, with the cause.
    pub read_errors: Vec<String>,
}

/// The range of a bundle file that stores one code file.
#[derive(Clone, Copy)]
struct CodeLocation {
    /// An index into `ScannedDirectory::code_bundle_paths`.
    path_index: usize,
    offset: u64,
    len: u64,
}

impl ScannedDirectory {
    /// Scans the subdirectories for code, outputs and logs. A subdirectory that does not exist
    /// counts as empty. Does blocking I/O.
    #[must_use]
    pub fn scan(code_dir: &Path, outputs_dir: &Path, logs_dir: &Path) -> ScannedDirectory {
        let mut scanned = ScannedDirectory::default();
        for (path, summary) in scanned.scan_bundles(code_dir) {
            let path_index = scanned.code_bundle_paths.len();
            for (content, offset) in &summary.content_offsets {
                let location = CodeLocation { path_index, offset: *offset, len: content.len };
                scanned.code_locations.insert((summary.owner, content.sha256), location);
            }
            scanned.code_bundle_paths.push(path);
        }
        for (path, summary) in scanned.scan_bundles(outputs_dir) {
            if let Some(label) = summary.label.clone() {
                scanned.copies.push((label, path, summary));
            } else if let Some((_, offset)) = summary.content_offsets.first() {
                let parts: Vec<_> = summary.content_offsets.iter().map(|(part, _)| *part).collect();
                scanned.segments.insert((summary.owner, Segment::id_of(&parts)), (path, *offset));
            }
        }
        // A restore may run out of space, so the most important copies come first: evacuated ones,
        // whose nodes are gone, and then those of the latest jobs. Only evacuated copies have a
        // `retention`.
        scanned.copies.sort_by_key(|(label, _, summary)| {
            (summary.retention.is_none(), std::cmp::Reverse(label.job.0))
        });
        for path in scanned.scan_files(logs_dir) {
            let stream = path.file_name().and_then(|name| name.to_str()?.parse().ok());
            scanned.log_replicas.extend(stream.map(|stream| (stream, path)));
        }
        scanned
    }

    /// The jobs that have output copies or logs here.
    #[must_use]
    pub fn jobs(&self) -> BTreeSet<JobId> {
        let jobs_with_logs = self.log_replicas.iter().map(|(stream, _)| stream.job);
        let jobs_with_archives = self.node_archives.iter().map(|(label, _)| label.job);
        let jobs_with_copies = self.copies.iter().map(|(label, ..)| label.job);
        jobs_with_copies.chain(jobs_with_logs).chain(jobs_with_archives).collect()
    }

    /// Sends `receiver` those of `trees` that it lacks. A code *tree* is the files of one upload,
    /// identified by their owner and the hash of their manifest.
    pub async fn send_code(&self, receiver: &mut ItemReceiver, trees: &[TreeId]) {
        for (owner, manifest_hash) in trees.iter().copied() {
            let key = ItemKey::Code(owner, manifest_hash);
            if !receiver.outcomes.intact_items.contains(&key)
                && let Err(error) = self.send_tree(receiver, (owner, manifest_hash)).await
            {
                receiver.outcomes.failed_items.insert(key, error.to_string());
            }
        }
    }

    /// Sends all log replicas, and the output copies that the receiver lacks, of the jobs that
    /// `is_wanted` selects.
    pub async fn send_logs_and_output_copies(
        &self,
        receiver: &mut ItemReceiver,
        is_wanted: impl Fn(JobId) -> bool,
    ) {
        receiver.outcomes.unidentified_losses.extend_from_slice(&self.read_errors);
        for (label, path, summary) in self.copies.iter().filter(|(label, ..)| is_wanted(label.job))
        {
            let key = ItemKey::Copy(label.clone());
            // Skip a copy that the receiver has, unless this one is evacuated and the receiver's is
            // not.
            let is_new = !receiver.outcomes.intact_items.contains(&key);
            if !is_new && (summary.retention.is_none() || receiver.has_evacuated_copy(label)) {
                continue;
            }
            if let Err(error) = self.send_copy(receiver, path, summary).await {
                receiver.outcomes.failed_items.insert(key, error.to_string());
            }
        }
        for (stream, path) in self.log_replicas.iter().filter(|(stream, _)| is_wanted(stream.job)) {
            // Always send a log replica: the receiver's store merges it with the data that it
            // already has.
            match read_replica_file(path) {
                Ok(log_replica) => receiver.receive_log(*stream, log_replica).await,
                Err(error) => {
                    let key = ItemKey::Log(stream.job, stream.to_string());
                    receiver.outcomes.failed_items.insert(key, error.to_string());
                }
            }
        }
    }

    async fn send_copy(
        &self,
        receiver: &mut ItemReceiver,
        path: &Path,
        summary: &BundleSummary,
    ) -> io::Result<()> {
        let (list_id, list_offset) = summary.file_list()?;
        let manifest = Manifest::from_bytes(&read_manifest_bytes(path, list_offset, list_id)?);
        let contents = [vec![list_id], manifest.map_err(io::Error::other)?.contents()].concat();
        let ranges = [vec![(path, list_offset, list_id.len)], self.data_ranges(path, summary)?];
        let (label, retention) = (summary.label.clone(), summary.retention.clone());
        receiver.begin_bundle(BundleHeader { owner: summary.owner, contents, label, retention });
        send_ranges(receiver, ranges.concat()).await
    }

    /// The path, offset and length of each range that holds data of the copy in the file `path`.
    pub(super) fn data_ranges<'a>(
        &'a self,
        path: &'a Path,
        summary: &BundleSummary,
    ) -> io::Result<Vec<(&'a Path, u64, u64)>> {
        let Some(segments) = &summary.segments else {
            let (list_id, list_offset) = summary.file_list()?;
            let lens = summary.content_offsets[1..].iter().map(|(content, _)| content.len);
            return Ok(vec![(path, list_offset + list_id.len, lens.fold(0, u64::saturating_add))]);
        };
        let locate = |segment: &ContentId| {
            let (path, offset) = self.segments.get(&(summary.owner, segment.sha256))?;
            Some((&**path, *offset, segment.len))
        };
        let ranges: Option<_> = segments.iter().map(locate).collect();
        ranges.ok_or_else(|| io::Error::other("some of its data is not in the directory"))
    }

    /// Sends one code tree. Succeeds without sending anything if the directory lacks part of the
    /// tree.
    async fn send_tree(
        &self,
        receiver: &mut ItemReceiver,
        (owner, manifest_hash): TreeId,
    ) -> io::Result<()> {
        let locate = |hash: Hash| {
            let CodeLocation { path_index, offset, len } =
                *self.code_locations.get(&(owner, hash))?;
            Some((&*self.code_bundle_paths[path_index], offset, len))
        };
        let Some((path, offset, len)) = locate(manifest_hash) else { return Ok(()) };
        let manifest_bytes =
            read_manifest_bytes(path, offset, ContentId { sha256: manifest_hash, len })?;
        let mut contents =
            Manifest::from_bytes(&manifest_bytes).map_err(io::Error::other)?.contents();
        contents.retain(|content| !receiver.has_code_file(owner, content));
        contents.insert(0, ContentId { sha256: manifest_hash, len });
        let non_empty_contents = contents.iter().filter(|content| content.len > 0);
        let ranges: Option<Vec<_>> =
            non_empty_contents.map(|content| locate(content.sha256)).collect();
        let Some(ranges) = ranges else { return Ok(()) };
        receiver.begin_bundle(BundleHeader { owner, contents, label: None, retention: None });
        send_ranges(receiver, ranges).await
    }

    /// Reads the summary of each bundle file in a directory, and records the unreadable ones.
    fn scan_bundles(&mut self, directory: &Path) -> Vec<(PathBuf, BundleSummary)> {
        let mut bundles = Vec::new();
        for path in self.scan_files(directory) {
            if path.extension().is_none_or(|extension| extension != "pack") {
                continue;
            }
            match ReadOnlyFile::open(&path).and_then(|file| BundleSummary::read(&file)) {
                Ok(Some(summary)) => bundles.push((path, summary)),
                Ok(None) => self.read_errors.push(format!("{} is damaged", path.display())),
                Err(error) => self.read_errors.push(read_error_at(&path, &error).to_string()),
            }
        }
        bundles
    }

    /// Lists the regular files of a directory, without symlinks. If the directory is unreadable,
    /// records the error in `read_errors`.
    fn scan_files(&mut self, directory: &Path) -> Vec<PathBuf> {
        let list_files = || -> io::Result<Vec<PathBuf>> {
            let mut paths = Vec::new();
            for entry in fs::read_dir(directory)? {
                let entry = entry?;
                paths.extend(entry.file_type()?.is_file().then(|| entry.path()));
            }
            paths.sort_unstable();
            Ok(paths)
        };
        list_files().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                self.read_errors.push(read_error_at(directory, &error).to_string());
            }
            Vec::new()
        })
    }
}

/// Sends ranges of files, each given by its path, offset and length, as the data of the bundle that
/// the receiver has begun.
async fn send_ranges(
    receiver: &mut ItemReceiver,
    ranges: Vec<(&Path, u64, u64)>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    for (path, mut offset, len) in ranges {
        let to_read_error = |error| read_error_at(path, &error);
        let file = fs::File::open(path).map_err(to_read_error)?;
        let end_offset = offset.saturating_add(len);
        while offset < end_offset && receiver.is_receiving_bundle() {
            let batch_len = batch.len();
            let read_len = (end_offset - offset).min(BUNDLE_READ_BYTES_MAX as u64);
            batch.resize(batch_len + read_len as usize, 0);
            file.read_exact_at(&mut batch[batch_len..], offset).map_err(to_read_error)?;
            offset += read_len;
            if batch.len() >= BUNDLE_READ_BYTES_MAX {
                receiver.receive_bundle_data(std::mem::take(&mut batch).into()).await;
            }
        }
    }
    receiver.receive_bundle_data(batch.into()).await;
    Ok(())
}

/// Reads the encoded manifest at `offset` of a bundle file, and verifies its hash.
pub(super) fn read_manifest_bytes(
    path: &Path,
    offset: u64,
    content: ContentId,
) -> io::Result<Vec<u8>> {
    let len = usize::try_from(content.len).ok().filter(|len| *len <= BACKUP_MANIFEST_BYTES_MAX);
    let mut manifest_bytes = vec![0; len.ok_or_else(|| io::Error::other(HASH_MISMATCH_CAUSE))?];
    let read_result =
        fs::File::open(path).and_then(|file| file.read_exact_at(&mut manifest_bytes, offset));
    read_result.map_err(|error| read_error_at(path, &error))?;
    if Manifest::hash_of(&manifest_bytes) == content.sha256 {
        Ok(manifest_bytes)
    } else {
        Err(io::Error::other(HASH_MISMATCH_CAUSE))
    }
}

/// Reads the log replica in a file.
pub(super) fn read_replica_file(path: &Path) -> io::Result<Replica> {
    let read_result = ReadOnlyFile::open(path).and_then(|file| read_replica(&file));
    read_result
        .map_err(|error| read_error_at(path, &error))?
        .ok_or_else(|| io::Error::other("damaged"))
}

fn read_error_at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot read {}: {error}", path.display()))
}

/// A file that is opened only for reading. The files of [`crate::env`] are opened for writing too,
/// which fails on a read-only disk.
struct ReadOnlyFile(fs::File);

impl ReadOnlyFile {
    fn open(path: &Path) -> io::Result<ReadOnlyFile> {
        fs::File::open(path).map(ReadOnlyFile)
    }
}

impl File for ReadOnlyFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining_len =
            usize::try_from(self.size()?.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = remaining_len.min(buffer.len());
        self.0.read_exact_at(&mut buffer[..len], offset).map(|()| len)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
