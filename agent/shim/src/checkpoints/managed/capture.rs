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
use super::{
    CaptureInput, CaptureOutcome, CapturedArchive, Scope, error_at, foreign, recheck, shared_files,
};
use crate::checkpoints::archive_writer::{self, ArchiveWriter, SourceFile};
use crate::checkpoints::integrity;
use crate::checkpoints::layout::{self, file_name};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use yard_common::spec::policy::CheckpointFormat;
use yard_runtime::archive::{Entry, EntryKind};
use yard_runtime::digest::{Hash, Sha256};

/// Temporary files with the stored text of pointer files, by the paths of those pointers. They are
/// deleted when this is dropped.
struct PinnedPointers(BTreeMap<PathBuf, (PathBuf, Metadata)>);

/// Writes the archives of a part to `directory`.
pub(super) fn capture(input: &CaptureInput, directory: &File) -> io::Result<CaptureOutcome> {
    let scope = &input.scope;
    recheck::delete_pruned_checkpoints(scope, &input.kept_steps);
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
    let pinned = PinnedPointers::write(scope, &selection)?;
    let mut files = open_files(scope, &selection, &pinned);
    let required_rank_file_count = required_rank_file_count(input);
    if let Some(path) = find_truncated_file(scope, &selection) {
        return Ok(CaptureOutcome::NotReady(format!("{} is truncated", path.display())));
    }
    // List the files again, to detect any that were created or deleted during the first listing.
    if fingerprint_of(&select::select(scope)?) != fingerprint {
        return files_keep_changing();
    }
    let writer =
        ArchiveWriter { directory, uses_chunks: input.uses_chunks, may_borrow: input.may_borrow };
    writer.check_free_space(&scope.directory, &files)?;
    let written = directories_and_links(scope, &selection).and_then(|other_entries| {
        shared_files::write(&other_entries, &mut files, writer, input.shared_count_max)
    });
    let (own, shared) = match written {
        Err(error) if [ErrorKind::NotFound, ErrorKind::UnexpectedEof].contains(&error.kind()) => {
            return files_keep_changing();
        }
        result => result?,
    };
    if files.iter().any(|file| was_overwritten(file, &selection)) {
        return files_keep_changing();
    }
    delete_orphaned_shards(input);
    let own_names = selection.own_entries().map(|(path, _)| file_name(path));
    Ok(CaptureOutcome::Captured(CapturedArchive {
        manifest_hash: own.hash.0,
        size_bytes: own.size_bytes,
        shared,
        fingerprint,
        entry_count: selection.entries.len() as u32,
        rank_file_count: own_names.filter(|name| layout::is_rank_file(name)).count() as u32,
        required_rank_file_count,
    }))
}

impl PinnedPointers {
    fn write(scope: &Scope, selection: &Selection) -> io::Result<PinnedPointers> {
        let mut pinned = PinnedPointers(BTreeMap::new());
        let pointers = selection.pointers.iter().filter(|pointer| pointer.is_pinned);
        for (index, pointer) in pointers.enumerate() {
            let location = scope.directory.join(format!(".yard-pointer-{index}"));
            let metadata = fs::write(&location, &pointer.text).and_then(|()| location.metadata());
            let metadata = metadata.map_err(error_at(&location))?;
            pinned.0.insert(pointer.path.clone(), (location, metadata));
        }
        Ok(pinned)
    }
}

impl Drop for PinnedPointers {
    fn drop(&mut self) {
        self.0.values().for_each(|(location, _)| drop(fs::remove_file(location)));
    }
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
    // With a format, other ranks may still add files after the report.
    let has_changed_directory = input.scope.format.is_none()
        && selection
            .own_entries()
            .any(|(_, metadata)| metadata.is_dir() && changed_at(metadata) > input.reported_at);
    is_overwritten
        || (selection.has_later_checkpoint || has_changed_directory) && has_lost_entries(selection)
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

pub(super) fn fingerprint_of(selection: &Selection) -> Hash {
    let mut hasher = Sha256::default();
    for (path, metadata) in selection.own_entries().filter(|(_, metadata)| !metadata.is_dir()) {
        hasher.update(path.as_os_str().as_bytes());
        hasher.update(format!("\0{} {:?}\0", metadata.len(), metadata.modified().ok()).as_bytes());
    }
    for pointer in &selection.pointers {
        // A pinned pointer stays the same in a part, however often the job updates it.
        let text = if pointer.is_pinned { "" } else { &pointer.text };
        hasher.update(format!("{}\0{text}\0", pointer.path.display()).as_bytes());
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
fn open_files(scope: &Scope, selection: &Selection, pinned: &PinnedPointers) -> Vec<SourceFile> {
    let entries = selection.entries.iter().filter(|(_, entry)| entry.metadata.is_file());
    let mut files: Vec<SourceFile> = entries
        .map(|(path, entry)| {
            let original = || (scope.directory.join(path), entry.metadata.clone());
            let (location, metadata) = pinned.0.get(path).cloned().unwrap_or_else(original);
            SourceFile::new(path.clone(), location, metadata)
        })
        .collect();
    archive_writer::open_largest(&mut files);
    files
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

/// Whether a file has changed since it was listed, so that its copy may mix two versions.
/// Appending to a companion, such as a log, does not count as a change.
fn was_overwritten(file: &SourceFile, selection: &Selection) -> bool {
    file.open().and_then(|opened| opened.metadata()).is_ok_and(|current| {
        let is_appended = !selection.entries[&file.name].is_own
            && current.len() > file.metadata.len()
            && !integrity::is_written_whole(&file.location);
        let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
        current.ino() != file.metadata.ino()
            || version(&current) != version(&file.metadata) && !is_appended
    })
}
