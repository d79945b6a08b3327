//! Writes this node's part of a checkpoint to an archive, while the job keeps running.
//!
//! **Invariant.** An archive has the checkpoint's own files as they were at one moment, or the
//! capture fails. The largest files are opened before the copy starts, so the copy succeeds even if
//! the job deletes them meanwhile.
//!
//! In addition to the checkpoint's *own* files, a part has *companions*: other files in the
//! checkpoint directory, such as logs.

use super::names;
use super::select::{self, Selection, changed_at};
use super::{CaptureInput, CaptureOutcome, CapturedArchive, Scope, error_at, foreign};
use crate::checkpoints::integrity;
use crate::checkpoints::layout::{self, file_name};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_common::spec::policy::CheckpointFormat;
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest};
use yard_runtime::digest::{Hash, Sha256};

/// How many files are opened before the copy starts, the largest first. A process can usually have
/// at most 1,024 open files.
const OPEN_FILES_MAX: usize = 900;
/// The size of the buffer through which files are hashed.
const HASH_BUFFER_BYTES: usize = 256 * 1024;

/// A regular file of the part.
struct SourceFile<'a> {
    /// Relative to the checkpoint directory.
    path: &'a Path,
    /// The file's metadata when it was listed. Only that many bytes are read.
    metadata: &'a Metadata,
    /// Whether the file is one of the checkpoint's own, and not a companion such as a log.
    is_own: bool,
    /// The file, if it was opened before the copy started.
    open_file: Option<File>,
}

/// Captures a part into `archive`, which is an empty file.
pub(super) fn capture(input: &CaptureInput, archive: &File) -> io::Result<CaptureOutcome> {
    let scope = &input.scope;
    let mut selection = select::select(scope)?;
    if is_superseded(input, &selection) {
        return Ok(CaptureOutcome::Superseded);
    }
    let fingerprint = fingerprint_of(&selection);
    if input.known_fingerprint == Some(fingerprint) {
        return Ok(CaptureOutcome::Unchanged);
    }
    let files_keep_changing =
        || Ok(CaptureOutcome::NotReady("the checkpoint's files keep changing".into()));
    foreign::omit_foreign_files(scope, &mut selection)?;
    let files = open_files(scope, &selection);
    let required_rank_file_count = required_rank_file_count(input);
    if let Some(path) = find_truncated_file(scope, &selection) {
        return Ok(CaptureOutcome::NotReady(format!("{} is truncated", path.display())));
    }
    // List the files again, to detect any that were created or deleted during the first listing.
    if fingerprint_of(&select::select(scope)?) != fingerprint {
        return files_keep_changing();
    }
    check_free_space(scope, &files)?;
    let manifest_hash = match write_archive(scope, &selection, &files, archive) {
        Err(error) if [ErrorKind::NotFound, ErrorKind::UnexpectedEof].contains(&error.kind()) => {
            return files_keep_changing();
        }
        result => result?,
    };
    if files.iter().any(|file| file.was_overwritten(scope)) {
        return files_keep_changing();
    }
    delete_orphaned_shards(input);
    let own_names = selection.own_entries().map(|(path, _)| file_name(path));
    Ok(CaptureOutcome::Captured(CapturedArchive {
        manifest_hash,
        fingerprint,
        entry_count: selection.entries.len() as u32,
        rank_file_count: own_names.filter(|name| layout::is_rank_file(name)).count() as u32,
        required_rank_file_count,
    }))
}

/// Whether the job has deleted or overwritten files of the checkpoint. Some nodes never have any
/// of its files. So a node without them concludes that they were deleted only if it reported the
/// checkpoint, or has files of a later checkpoint.
fn is_superseded(input: &CaptureInput, selection: &Selection) -> bool {
    let Some((path, step)) = &input.scope.checkpoint else { return false };
    if selection.own_entries().next().is_none() {
        return input.is_reporter || selection.has_later_checkpoint;
    }
    // If a path has no step or epoch number, a later save can overwrite it. Its files then no
    // longer belong to the reported step. A Lightning file records its own step, so any version of
    // it can be captured.
    let is_name_reused = !path.ancestors().any(|path| names::has_counter(file_name(path), *step));
    let is_lightning_file = input.scope.parse_format() == Some(CheckpointFormat::Lightning)
        && !input.scope.directory.join(path).is_dir();
    let is_newer_than_report =
        |metadata: &Metadata| metadata.is_file() && changed_at(metadata) > input.reported_at;
    let is_overwritten = is_name_reused
        && !is_lightning_file
        && selection.own_entries().any(|(_, metadata)| is_newer_than_report(metadata));
    is_overwritten || selection.has_later_checkpoint && has_lost_entries(selection)
}

/// Whether entries were deleted from a directory of the checkpoint. A deletion is the only reason
/// for a directory to have changed later than all its entries.
fn has_lost_entries(selection: &Selection) -> bool {
    let mut latest_change_by_directory = BTreeMap::new();
    for (path, metadata) in selection.own_entries() {
        let latest_change = latest_change_by_directory.entry(path.parent()).or_insert(None);
        *latest_change = Some(changed_at(metadata)).max(*latest_change);
    }
    let mut directories = selection.own_entries().filter(|(_, metadata)| metadata.is_dir());
    directories.any(|(path, metadata)| {
        match latest_change_by_directory.get(&Some(path.as_path())) {
            Some(latest_change) => metadata.modified().ok() > *latest_change,
            // An empty subdirectory may be intended, but an empty checkpoint is not.
            None => selection.own_entries().all(|(_, metadata)| metadata.is_dir()),
        }
    })
}

fn fingerprint_of(selection: &Selection) -> Hash {
    let mut hasher = Sha256::default();
    for (path, metadata) in selection.own_entries().filter(|(_, metadata)| !metadata.is_dir()) {
        hasher.update(path.as_os_str().as_bytes());
        hasher.update(format!("\0{} {:?}\0", metadata.len(), metadata.modified().ok()).as_bytes());
    }
    hasher.finish()
}

/// A file of the checkpoint that a rank on this node is still writing. Only a job that sets
/// `checkpoint.format` needs this check: any other job reports a checkpoint only after all ranks
/// have written it.
fn find_truncated_file<'a>(scope: &Scope, selection: &'a Selection) -> Option<&'a PathBuf> {
    scope.format.as_ref()?;
    let mut files = selection.own_entries().filter(|(_, metadata)| metadata.is_file());
    let (path, _) = files
        .find(|(path, _)| !integrity::is_complete(&scope.directory.join(path)).unwrap_or(false))?;
    Some(path)
}

/// How many *rank files* all parts must have together. In Hugging Face's Trainer, these are the
/// files that each rank writes last. Returns 0 for other formats, and on a node that did not report
/// the checkpoint.
fn required_rank_file_count(input: &CaptureInput) -> u32 {
    let scope = &input.scope;
    let is_hugging_face = scope.parse_format() == Some(CheckpointFormat::HuggingFace);
    let Some((path, _)) =
        scope.checkpoint.as_ref().filter(|_| is_hugging_face && input.is_reporter)
    else {
        return 0;
    };
    let count = layout::required_rank_file_count(&scope.directory.join(path), input.node_count);
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Returns the regular files of a selection, in the order of the archive. Opens the largest ones.
fn open_files<'a>(scope: &Scope, selection: &'a Selection) -> Vec<SourceFile<'a>> {
    let entries = selection.entries.iter().filter(|(_, entry)| entry.metadata.is_file());
    let mut files: Vec<SourceFile<'a>> = entries
        .map(|(path, entry)| SourceFile {
            path,
            metadata: &entry.metadata,
            is_own: entry.is_own,
            open_file: None,
        })
        .collect();
    files.sort_by_key(|file| Reverse(file.metadata.len()));
    for file in files.iter_mut().take(OPEN_FILES_MAX) {
        file.open_file = integrity::open_nonblocking(&scope.directory.join(file.path)).ok();
    }
    files.sort_by_key(|file| file.path.as_os_str().as_bytes());
    files
}

/// Refuses a capture that would fill the disk, since the job needs space for its next checkpoint.
fn check_free_space(scope: &Scope, files: &[SourceFile<'_>]) -> io::Result<()> {
    let needed_bytes: u64 = files.iter().map(|file| file.metadata.len()).sum();
    let free_bytes =
        yard_agent_base::disk::free_bytes_above_reserve(&scope.directory, DISK_RESERVE_PERCENT);
    if needed_bytes > free_bytes {
        let needed_mib = needed_bytes.div_ceil(1 << 20);
        let free_mib = free_bytes >> 20;
        return Err(io::Error::other(format!(
            "the disk is full: the archive needs {needed_mib} MiB, and {free_mib} MiB are free"
        )));
    }
    Ok(())
}

/// Writes the archive, and returns the hash of its manifest.
///
/// The manifest comes first in an archive, but holds the hashes of the files. Its length does not
/// depend on the hashes, so the files' offsets are known in advance. One thread can therefore copy
/// the files while another hashes them.
fn write_archive(
    scope: &Scope,
    selection: &Selection,
    files: &[SourceFile<'_>],
    archive: &File,
) -> io::Result<Hash> {
    let placeholder_hashes = (0..files.len()).map(|index| Manifest::hash_of(&index.to_le_bytes()));
    let other_entries = directories_and_links(scope, selection)?;
    let placeholder = build_manifest(&other_entries, files, placeholder_hashes)?;
    let data_offset = Manifest::stream_prefix(&placeholder.to_bytes()).len() as u64;
    let (copy_result, hashes) = std::thread::scope(|threads| {
        let hasher = threads.spawn(|| files.iter().map(|file| file.hash(scope)).collect());
        let copy_result = copy_files(scope, files.iter(), archive, data_offset);
        (copy_result, hasher.join().expect("hashing does not panic"))
    });
    copy_result?;
    let hashes: io::Result<Vec<Hash>> = hashes;
    let hashes = hashes?;

    // An archive stores identical files once, so the files after the first duplicate are copied
    // again, at lower offsets. Empty files take no space, and so do not count as duplicates.
    let mut seen_hashes = HashSet::new();
    let is_distinct: Vec<bool> = files
        .iter()
        .zip(&hashes)
        .map(|(file, hash)| seen_hashes.insert(hash) || file.metadata.len() == 0)
        .collect();
    if let Some(first_duplicate) = is_distinct.iter().position(|is_distinct| !is_distinct) {
        let kept_bytes: u64 = files[..first_duplicate].iter().map(|file| file.metadata.len()).sum();
        let later_files = files.iter().zip(&is_distinct).skip(first_duplicate);
        let moved_files =
            later_files.filter(|(_, is_distinct)| **is_distinct).map(|(file, _)| file);
        archive.set_len(data_offset + kept_bytes)?;
        copy_files(scope, moved_files, archive, data_offset + kept_bytes)?;
    }
    let manifest_bytes = build_manifest(&other_entries, files, hashes.iter().copied())?.to_bytes();
    archive.write_all_at(&Manifest::stream_prefix(&manifest_bytes), 0)?;
    Ok(Manifest::hash_of(&manifest_bytes))
}

fn directories_and_links(scope: &Scope, selection: &Selection) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for (path, entry) in selection.entries.iter().filter(|(_, entry)| !entry.metadata.is_file()) {
        let kind = if entry.metadata.is_dir() {
            EntryKind::Directory
        } else {
            let target = fs::read_link(scope.directory.join(path)).map_err(error_at(path))?;
            EntryKind::Link(scope.portable_link_target(path, target).into_os_string().into_vec())
        };
        entries.push(Entry { path: path.as_os_str().as_bytes().to_vec(), kind });
    }
    Ok(entries)
}

fn build_manifest(
    other_entries: &[Entry],
    files: &[SourceFile<'_>],
    hashes: impl Iterator<Item = Hash>,
) -> io::Result<Manifest> {
    let file_entries = files.iter().zip(hashes).map(|(file, sha256)| Entry {
        path: file.path.as_os_str().as_bytes().to_vec(),
        kind: EntryKind::File {
            content: ContentId { sha256, len: file.metadata.len() },
            executable: file.metadata.mode() & 0o111 != 0,
        },
    });
    Manifest::new(other_entries.iter().cloned().chain(file_entries).collect())
        .map_err(io::Error::other)
}

/// Copies files to the archive, starting at `offset`. The kernel copies the data.
fn copy_files<'a>(
    scope: &Scope,
    files: impl Iterator<Item = &'a SourceFile<'a>>,
    mut archive: &File,
    offset: u64,
) -> io::Result<()> {
    archive.seek(SeekFrom::Start(offset))?;
    for file in files {
        let mut source = file.open(scope)?;
        source.rewind()?;
        if io::copy(&mut source.take(file.metadata.len()), &mut archive)? < file.metadata.len() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Deletes this node's shards of earlier checkpoints. In Hugging Face's Trainer and in Lightning,
/// only rank 0 deletes old checkpoints, and it cannot reach the shards on the disks of other nodes.
fn delete_orphaned_shards(input: &CaptureInput) {
    let scope = &input.scope;
    let Some((format, (_, step))) = scope.parse_format().zip(scope.checkpoint.as_ref()) else {
        return;
    };
    if input.is_reporter {
        return;
    }
    for candidate in layout::list_candidates(&format, &scope.directory).unwrap_or_default() {
        let candidate_step = candidate.step.or_else(|| layout::step_in_name(&candidate.path));
        if candidate_step.is_some_and(|other_step| other_step < *step)
            && layout::has_only_shards(&format, &candidate.path)
        {
            let _ = fs::remove_dir_all(&candidate.path);
        }
    }
}

impl SourceFile<'_> {
    fn open(&self, scope: &Scope) -> io::Result<File> {
        match &self.open_file {
            Some(file) => file.try_clone(),
            None => integrity::open_nonblocking(&scope.directory.join(self.path)),
        }
        .map_err(error_at(self.path))
    }

    /// Hashes the file without moving its offset, which the copying thread uses.
    fn hash(&self, scope: &Scope) -> io::Result<Hash> {
        let file = self.open(scope)?;
        let len = self.metadata.len();
        let mut hasher = Sha256::default();
        let mut buffer = vec![0; len.min(HASH_BUFFER_BYTES as u64) as usize];
        for offset in (0..len).step_by(HASH_BUFFER_BYTES) {
            let chunk = &mut buffer[..(len - offset).min(HASH_BUFFER_BYTES as u64) as usize];
            file.read_exact_at(chunk, offset)?;
            hasher.update(chunk);
        }
        Ok(hasher.finish())
    }

    /// Whether the file has changed since it was listed, so that its copy may mix two versions.
    /// Appending to a companion, such as a log, does not count as a change.
    fn was_overwritten(&self, scope: &Scope) -> bool {
        self.open(scope).and_then(|file| file.metadata()).is_ok_and(|current| {
            let is_appended = !self.is_own
                && current.len() > self.metadata.len()
                && !integrity::is_written_whole(&scope.directory.join(self.path));
            let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
            current.ino() != self.metadata.ino()
                || version(&current) != version(self.metadata) && !is_appended
        })
    }
}
