//! Writes this node's part of a checkpoint to an archive, while the job keeps running.
//!
//! **Invariant.** An archive has the checkpoint's own files as they were at one moment, or the
//! capture fails. The largest files are opened before the copy starts, so the copy succeeds even if
//! the job deletes them meanwhile.
//!
//! In addition to the checkpoint's *own* files, a part has *companions*: other files in the
//! checkpoint directory, such as logs and earlier checkpoints. It also has the job's outputs.

use super::names;
use super::select::{self, Selection, changed_at};
use super::{CaptureInput, CaptureOutcome, CapturedArchive, Scope, error_at, foreign, recheck};
use crate::checkpoints::archive_writer::ArchiveWriter;
use crate::checkpoints::integrity;
use crate::checkpoints::layout::{self, file_name};
use crate::checkpoints::snapshot::{Destination, ReportedPart};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use yard_common::spec::policy::CheckpointFormat;
use yard_core::checkpoints::SAVE_PAUSE_MS_MAX;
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
    let required_rank_file_count = required_rank_file_count(input);
    if let Some(path) = find_truncated_file(scope, &selection) {
        return Ok(CaptureOutcome::NotReady(format!("{} is truncated", path.display())));
    }
    // The outputs of an attempt that has succeeded are stored as such, and nothing resumes them.
    let shim_dir = scope.shim_dir.as_deref();
    let mut part =
        ReportedPart::with_outputs(shim_dir.filter(|_| !scope.has_succeeded), scope.position)?;
    // List the files again, to detect any that were created or deleted during the first listing.
    if add_entries(&mut part, scope, &selection, &pinned).is_none()
        || fingerprint_of(&select::select(scope)?) != fingerprint
    {
        return files_keep_changing();
    }
    // Programs write their best model right after a checkpoint.
    let may_wait = SystemTime::now() < input.reported_at + Duration::from_millis(SAVE_PAUSE_MS_MAX);
    if let Some(name) = part.accept_open_files().filter(|_| may_wait) {
        return Ok(CaptureOutcome::NotReady(format!("{name} is being written")));
    }
    let writer =
        ArchiveWriter { directory, uses_chunks: input.uses_chunks, may_borrow: input.may_borrow };
    let destination = Destination { writer, reusable_hashes: &input.reusable_hashes };
    let Some(archive) = part.write(shim_dir, input.shared_count_max, destination)? else {
        return files_keep_changing();
    };
    delete_orphaned_shards(input);
    let own_names = selection.own_entries().map(|(path, _)| file_name(path));
    Ok(CaptureOutcome::Captured(CapturedArchive {
        manifest_hash: archive.hash.0,
        size_bytes: archive.size_bytes,
        shared: archive.shared().iter().map(|it| (it.hash.0, it.size_bytes)).collect(),
        fingerprint,
        entry_count: archive.entry_count,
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

/// Adds the selected entries to a part; `None` if the job has deleted a symlink meanwhile.
fn add_entries(
    part: &mut ReportedPart,
    scope: &Scope,
    selection: &Selection,
    pinned: &PinnedPointers,
) -> Option<()> {
    for (path, entry) in &selection.entries {
        let original = (scope.directory.join(path), entry.metadata.clone());
        let (location, metadata) = pinned.0.get(path).unwrap_or(&original);
        let target = metadata.is_symlink().then(|| fs::read_link(location)).transpose().ok()?;
        let target = target.map(|target| scope.portable_link_target(path, target));
        part.add((path, entry.is_own), (location, metadata), target);
    }
    Some(())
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
