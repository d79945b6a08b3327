//! Writes this node's part of a checkpoint to archives, while the job keeps running.
//!
//! **Invariant.** A part has the save's own files as they were at one moment, or the capture fails.
//! The processes that update a file in place are frozen while it is copied.

use super::archive::part;
use super::archive::writer::{ArchiveWriter, SourceFile};
use super::files::listing::{Entry, Listing};
use super::files::plan::Plan;
use super::files::writers::{self, Freeze, Writers};
use super::files::{integrity, layout, names};
use super::pruning;
use super::selection::{self, RECENT_MS, Selection};
use super::state::{self, Ranks, Store, Tracking};
use super::trigger::report::{Report, ReportedSave};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;
use yard_common::spec::policy::CheckpointFormat;
use yard_core::checkpoints::{Archive, PartSave, SAVE_PAUSE_MS_MAX};
use yard_runtime::digest::Hash;

/// How often one request scans for a moment between two saves.
const TRIES_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(30);

/// The input of a capture.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CaptureInput {
    /// The reported checkpoint; `None` for a snapshot, and for the last files of a job.
    pub report: Option<Report>,
    /// The [`PartSave::sequence`] of an earlier capture of this part, which is not repeated.
    pub known_sequence: Option<u64>,
    /// Whether the attempt has succeeded, so that its files are taken as they are.
    pub has_succeeded: bool,
    /// The directories of old saves to delete first, since the job has on the first node.
    pub obsolete_directories: Vec<Box<str>>,
    /// For a format, the steps that the first node still has, if this is another node.
    pub kept_steps: Vec<u64>,
    /// How many shared archives the part may have.
    pub shared_count_max: usize,
    /// The shared archives that the node has, and that need not be written again.
    pub reusable_hashes: Vec<Hash>,
    /// Whether large files may be [`super::borrowed`] instead of being copied.
    pub may_borrow: bool,
}

/// The result of a capture. For a reported checkpoint, the sequence is a hash of its own files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CaptureOutcome {
    /// The archives are written.
    #[n(0)]
    Captured(#[n(0)] Archive, #[n(1)] PartSave),
    /// The files still have the known sequence.
    #[n(1)]
    Unchanged(#[n(0)] PartSave),
    /// The job is still writing its files. The text is the reason, for the user.
    #[n(2)]
    NotReady(#[n(0)] String),
    /// The job has deleted or overwritten the reported checkpoint.
    #[n(3)]
    Superseded,
}

/// A part whose files have been selected, and copied aside if they may change soon.
struct Staged {
    part_save: PartSave,
    selection: Selection,
    files: Vec<SourceFile>,
    checksum: u32,
    sequence: u64,
    has_exited: bool,
}

/// What the trigger says about a listing: the files of the part, or why none are written.
type Verdict = Result<(PartSave, Listing), CaptureOutcome>;

/// Writes the archives of a part to `directory`.
pub(super) fn capture(
    (plan, store): (&Plan, &Store),
    input: &CaptureInput,
    directory: &File,
    clock: impl Fn() -> u64,
) -> io::Result<CaptureOutcome> {
    pruning::delete_obsolete_saves(plan, store, &input.obsolete_directories)?;
    input.report.iter().for_each(|it| pruning::delete_pruned(plan, it.step, &input.kept_steps));
    // A node runs one capture of an assignment at a time. A killed one leaves its copies.
    let copies = store.directory.join("copies");
    let mut try_count = 0;
    loop {
        let _ = fs::remove_dir_all(&copies);
        fs::create_dir_all(&copies)?;
        let result = try_capture((plan, store), input, (directory, &copies), &clock);
        let _ = fs::remove_dir_all(&copies);
        let outcome = match result {
            Err(error)
                if [ErrorKind::NotFound, ErrorKind::UnexpectedEof].contains(&error.kind()) =>
            {
                CaptureOutcome::NotReady("the job keeps changing its files".into())
            }
            result => result?,
        };
        try_count += 1;
        if !matches!(outcome, CaptureOutcome::NotReady(_)) || try_count == TRIES_MAX {
            return Ok(outcome);
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Fails with `NotFound` if the job changes a file meanwhile.
fn try_capture(
    (plan, store): (&Plan, &Store),
    input: &CaptureInput,
    (directory, copies): (&File, &Path),
    clock: impl Fn() -> u64,
) -> io::Result<CaptureOutcome> {
    let scanned_at_ms = clock();
    let staged =
        store.update(|state| stage((plan, store), state, input, (copies, scanned_at_ms)))?;
    let Staged { mut part_save, selection, files, checksum, sequence, has_exited } = match staged {
        Ok(staged) => staged,
        Err(outcome) => return Ok(outcome),
    };
    let mut rank_file_count = 0;
    if let Some(report) = &input.report {
        let own = files.iter().filter(|file| file.name.starts_with(&report.path));
        rank_file_count =
            own.filter(|it| layout::is_rank_file(layout::file_name(&it.name))).count();
    }
    let required_rank_file_count = required_rank_file_count(plan, input.report.as_ref());
    let CaptureInput { may_borrow, shared_count_max, ref reusable_hashes, .. } = *input;
    let writer = ArchiveWriter { directory, may_borrow, shared_count_max, reusable_hashes };
    let entries = selection.directories_and_links(plan);
    let archive = part::write_part(&entries, files, &store.directory, writer)?;
    store.update(|state| {
        // The cluster accepts no announcement of late files during a capture, and the ranks' last
        // files cannot wait for another.
        let last_listing = state.final_listing.as_ref().filter(|_| plan.is_reported && !has_exited);
        if last_listing.is_some_and(|it| state::checksum(&state.tracker, it) != checksum) {
            return Err(ErrorKind::NotFound.into());
        }
        (state.captured_checksum, state.captured_sequence) = (checksum, sequence);
        state.captured_report =
            input.report.as_ref().map(|it| (it.path.clone(), it.step, it.is_reporter));
        let save = input.report.as_ref().map_or(state.tracker.history.save_count, |it| it.step);
        state.late_files.record_capture(save, selection.keys);
        Ok(())
    })?;
    if let Some(save) = &mut part_save.save {
        save.age_ms += clock().saturating_sub(scanned_at_ms);
    }
    let rank_file_count = rank_file_count as u32;
    let archive = Archive { rank_file_count, required_rank_file_count, ..archive };
    Ok(CaptureOutcome::Captured(archive, part_save))
}

fn stage(
    (plan, store): (&Plan, &Store),
    state: &mut Tracking,
    input: &CaptureInput,
    (copies, now_ms): (&Path, u64),
) -> io::Result<Result<Staged, CaptureOutcome>> {
    let scan = |state: &mut Tracking| {
        let listing = store.scan(plan, state, (now_ms, Ranks::Running))?;
        let checksum = state::checksum(&state.tracker, &listing);
        let verdict = if plan.is_reported {
            judge_report((plan, &listing), state, input, copies)?
        } else {
            judge_snapshot((plan, listing), state, input, now_ms)
        };
        io::Result::Ok(verdict.map(|(part_save, listing)| (part_save, listing, checksum)))
    };
    let (first_save, listing, _) = match scan(state)? {
        Ok(found) => found,
        Err(outcome) => return Ok(Err(outcome)),
    };
    let mut writers = writers_of_companions(plan, state, &listing);
    if let Some(name) = unfinished_model(input, &listing, &writers) {
        return Ok(Err(CaptureOutcome::NotReady(format!("{name} is being written"))));
    }
    let open_names: BTreeSet<String> = writers.keys().cloned().collect();
    writers.retain(|name, writers| {
        let entry = &listing.entries[name];
        writers.can_read && entry.version.len > 0 && entry.is_newer_than(RECENT_MS)
    });
    let pids: BTreeSet<u32> = writers.values().flat_map(|it| &it.pids).copied().collect();
    let freeze = (!pids.is_empty()).then(|| Freeze::start(&store.shim_dir, pids)).transpose()?;
    // The second listing also reveals files that were created or deleted during the first.
    let (part_save, listing, checksum) = match scan(state)? {
        Ok(found) if found.0.sequence == first_save.sequence || !plan.is_reported => found,
        Ok(_) => {
            return Ok(Err(CaptureOutcome::NotReady("the job keeps changing its files".into())));
        }
        Err(outcome) => return Ok(Err(outcome)),
    };
    let mut selection = Selection::new((plan, state), listing, &open_names);
    selection.frozen_names = writers.into_keys().collect();
    let files = selection.regular_files(plan, copies)?;
    if freeze.is_some_and(|freeze| !freeze.holds()) {
        return Err(ErrorKind::NotFound.into());
    }
    let has_exited = state.final_listing.is_some();
    Ok(Ok(Staged {
        has_exited,
        part_save,
        selection,
        files,
        checksum,
        sequence: state.tracker.sequence,
    }))
}

fn judge_snapshot(
    (plan, listing): (&Plan, Listing),
    Tracking { tracker, .. }: &Tracking,
    input: &CaptureInput,
    now_ms: u64,
) -> Verdict {
    let has_format = plan.format.is_some();
    let part_save = if input.has_succeeded {
        let mut part_save = tracker.describe_as_is(has_format, now_ms);
        // If the job has deleted its save, as Keras does at the end, only other files remain.
        let mut save_names = tracker.history.save.keys();
        part_save.save.take_if(|_| !save_names.any(|name| tracker.files.contains_key(name)));
        part_save
    } else {
        tracker.describe(has_format, now_ms).map_err(CaptureOutcome::NotReady)?
    };
    if Some(part_save.sequence) == input.known_sequence {
        return Err(CaptureOutcome::Unchanged(part_save));
    }
    Ok((part_save, listing))
}

fn judge_report(
    (plan, listing): (&Plan, &Listing),
    state: &Tracking,
    input: &CaptureInput,
    copies: &Path,
) -> io::Result<Verdict> {
    let checkpoint = input.report.as_ref().map(|report| (&*report.path, report.step));
    let save =
        ReportedSave::find((plan, listing, &state.tracker), checkpoint, input.has_succeeded)?;
    let part_save = PartSave { sequence: save.fingerprint(), ..PartSave::default() };
    Ok(if input.report.as_ref().is_some_and(|report| save.is_superseded(report)) {
        Err(CaptureOutcome::Superseded)
    } else if Some(part_save.sequence) == input.known_sequence {
        Err(CaptureOutcome::Unchanged(part_save))
    } else if let Some(name) = save.truncated_name() {
        Err(CaptureOutcome::NotReady(format!("{name} is truncated")))
    } else {
        Ok((part_save, save.to_listing(copies)?))
    })
}

/// The writers of the files that need not be closed for a save.
fn writers_of_companions(
    plan: &Plan,
    state: &Tracking,
    listing: &Listing,
) -> BTreeMap<String, Writers> {
    let may_be_open = |(name, entry): &(&String, &Entry)| {
        entry.is_companion || !plan.is_reported && selection::is_log(&state.tracker, name)
    };
    writers::find(&listing.files().filter(may_be_open).collect::<Vec<_>>())
}

/// A model that is being written. Programs write their best model right after a checkpoint.
fn unfinished_model<'a>(
    input: &CaptureInput,
    listing: &Listing,
    writers: &'a BTreeMap<String, Writers>,
) -> Option<&'a String> {
    let age = input.report.as_ref()?.reported_at.elapsed().unwrap_or_default();
    writers.keys().filter(|_| age < Duration::from_millis(SAVE_PAUSE_MS_MAX)).find(|name| {
        let path = listing.entries[*name].path();
        !layout::is_temporary(names::last_component(name))
            && integrity::is_model_file(&path)
            && !integrity::is_complete(&path).unwrap_or(true)
    })
}

/// How many *rank files* all parts must have together. In Hugging Face's Trainer, these are the
/// files that each rank writes last. Returns 0 for other formats, and on a node that did not report
/// the checkpoint.
fn required_rank_file_count(plan: &Plan, report: Option<&Report>) -> u32 {
    let is_hugging_face = plan.parse_format() == Some(CheckpointFormat::HuggingFace);
    let Some(report) = report.filter(|report| is_hugging_face && report.is_reporter) else {
        return 0;
    };
    let path = plan.roots[0].on_node.join(&report.path);
    let count = layout::required_rank_file_count(&path, plan.node_count as usize);
    u32::try_from(count).unwrap_or(u32::MAX)
}
