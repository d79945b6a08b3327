//! Snapshots of a job's `checkpoint.path`, as a node takes and restores them
//! (docs/adr/checkpoints.md).
//!
//! - `plan` says where the paths are, and `listing` reads them.
//! - `tracker` decides when a save is finished, with `burst`, `history` and `names`. `state` stores
//!   the tracker, and feeds it.
//! - `capture` selects a part, without the saves that `retention` omits. `restore` puts a snapshot
//!   back in place. `metadata` is what they exchange in addition to the files.
//! - `archives` writes a part, with the shared archives that `grouping` chooses.
//! - `database` finds commits to SQLite databases, and `late_outputs` outputs that follow a save.
//! - `reported` writes the parts of jobs without `checkpoint.path` in the same way.
//! - `unpreserved` finds models that are saved elsewhere.
//!
//! All of this runs as the job's user: `restore` as a prepare step, and the rest in
//! `yard checkpoint-archive`, which the agent starts.

mod archives;
mod burst;
mod capture;
mod database;
mod grouping;
mod history;
mod late_outputs;
mod listing;
mod metadata;
mod names;
mod plan;
mod reported;
mod restore;
mod retention;
mod state;
#[cfg(test)]
mod tests;
mod tracker;
mod unpreserved;

pub(super) use archives::Destination;
pub use late_outputs::output_quiet_ms;
pub(crate) use names::save_number;
pub(super) use plan::enter_writable_layer;
pub use plan::name_of;
pub(crate) use plan::{HIDDEN_OUTPUTS_NAME, OUTPUTS_NAME, Plan, Root};
pub(super) use reported::ReportedPart;
pub(super) use restore::restore_times;
pub(super) use retention::mentions;

use super::archive_writer::ArchiveWriter;
use super::cross_node_reads;
use capture::Selection;
use listing::{Kind, Listing};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use state::{Ranks, Store, Tracking};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use tracker::{Owner, Tracker};
use yard_agent_sys::boot_clock_ms;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::checkpoints::{Archive, Evidence, PartSave, ResumeCheck, SharedArchive};
use yard_runtime::digest::Hash;

/// The shortest pause between two scans, and the one while a save is in progress.
const SCAN_PAUSE: Duration = Duration::from_millis(500);
const BUSY_SCAN_PAUSE: Duration = Duration::from_millis(200);
/// The ratio of the pause after a slow scan to the duration of that scan.
const PAUSE_TO_SCAN_RATIO: u32 = 20;
/// How often the working directory is searched for models, until the job has a save. The warning
/// needs two searches in a row that find one, since the job may be about to move it.
const UNPRESERVED_INTERVAL_MS: u64 = 15_000;
/// How often one capture scans for a moment between two saves.
const CAPTURE_TRIES_MAX: u32 = 10;
const CAPTURE_RETRY_PAUSE: Duration = Duration::from_millis(30);

/// An operation on the snapshots of an assignment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Waits until there is [`News`].
    Watch {
        /// The sequence of the last save that the agent has reported; 0 if none.
        known_sequence: u64,
    },
    /// Writes the archives of a part. The response is a [`SnapshotCapture`], in CBOR.
    Capture {
        /// The sequence of an earlier capture of this part, which is not repeated.
        known_sequence: Option<u64>,
        /// Whether the attempt has succeeded, so that its files are taken as they are.
        has_succeeded: bool,
        /// The directories of old saves to delete first, since the job has on the first node.
        obsolete_directories: Vec<Box<str>>,
        /// The shared archives that the node has, and that need not be written again.
        reusable_hashes: Vec<Hash>,
        /// Whether large files are hashed in chunks.
        uses_chunks: bool,
        /// Whether large files may be [`super::borrowed`] instead of being copied.
        #[serde(default)]
        may_borrow: bool,
    },
    /// Scans once more after the ranks have exited, and keeps the files for a capture although the
    /// outputs are moved away. The response is [`News`].
    Finish,
    /// Like `Finish`, if a signal has ended the ranks.
    FinishAfterKill,
}

/// What the agent must report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// The sequence of a save that has settled.
    pub sequence: Option<u64>,
    /// Messages for the user.
    pub notes: Vec<NodeEvent>,
    /// Whether the ranks have exited.
    pub has_exited: bool,
    /// After the exit, whether any file has changed since the last capture.
    pub has_new_files: bool,
}

/// The result of [`SnapshotRequest::Capture`].
#[derive(Clone, Debug, Encode, Decode)]
pub enum SnapshotCapture {
    /// The archives are written.
    #[n(0)]
    Captured(#[n(0)] Archive, #[n(1)] PartSave),
    /// The files still have the known sequence.
    #[n(1)]
    Unchanged(#[n(0)] PartSave),
    /// The job is still writing its files. The text is the reason, for the user.
    #[n(2)]
    NotReady(#[n(0)] String),
}

/// The key by which a node at `own_position` orders the parts of a checkpoint. If several have the
/// same path, the first wins: its own, and then that of the first node. The others follow from its
/// own position onwards.
#[must_use]
pub fn unpack_order(position: u32, own_position: u32) -> (bool, bool, u32) {
    (position != own_position, position != 0, position.wrapping_sub(own_position))
}

/// A warning if a job without checkpoints has saved a model below its working directory, since
/// `started_wall_ms`.
pub(super) fn unpreserved_model_warning(workdir: &Path, started_wall_ms: u64) -> Option<String> {
    let model = unpreserved::find_model(workdir, &[], started_wall_ms)?;
    Some(format!(
        "the job has saved {}, but would start from the beginning after a node failure. \
         To resume, add to the job file: checkpoint: {{path: {}}}",
        model.display(),
        unpreserved::suggested_path(&model)
    ))
}

/// Restores the unpacked snapshot of the assignment with this shim directory.
pub(super) fn restore(shim_dir: &Path) -> io::Result<()> {
    restore::restore(&Plan::read(shim_dir)?, shim_dir, boot_clock_ms())
}

/// Performs a request, and returns its response. A capture creates its archives in `directory`.
pub(super) fn serve(
    shim_dir: &Path,
    request: &SnapshotRequest,
    directory: &File,
) -> io::Result<serde_json::Value> {
    let store = Store::of(shim_dir);
    Ok(match *request {
        SnapshotRequest::Watch { known_sequence } => {
            serde_json::to_value(watch(shim_dir, &store, known_sequence)?)?
        }
        // The ranks have never started.
        SnapshotRequest::Finish | SnapshotRequest::FinishAfterKill if !store.exists() => {
            serde_json::to_value(News::default())?
        }
        SnapshotRequest::Finish | SnapshotRequest::FinishAfterKill => {
            let were_killed = matches!(request, SnapshotRequest::FinishAfterKill);
            let ranks = if were_killed { Ranks::Killed } else { Ranks::Exited };
            serde_json::to_value(finish(&Plan::read(shim_dir)?, &store, ranks, boot_clock_ms())?)?
        }
        SnapshotRequest::Capture {
            known_sequence,
            has_succeeded,
            ref obsolete_directories,
            ref reusable_hashes,
            uses_chunks,
            may_borrow,
        } => {
            if store.exists() {
                delete_obsolete_saves(&Plan::read(shim_dir)?, &store, obsolete_directories)?;
            }
            let request = (known_sequence, has_succeeded);
            let writer = ArchiveWriter { directory, uses_chunks, may_borrow };
            let destination = Destination { writer, reusable_hashes };
            let mut capture = SnapshotCapture::NotReady("the ranks have not started".into());
            for _ in (0..CAPTURE_TRIES_MAX).take_while(|_| store.exists()) {
                let plan = Plan::read(shim_dir)?;
                capture = try_capture(&plan, &store, request, destination, boot_clock_ms)?;
                if !matches!(capture, SnapshotCapture::NotReady(_)) {
                    break;
                }
                std::thread::sleep(CAPTURE_RETRY_PAUSE);
            }
            serde_json::to_value(minicbor::to_vec(capture).map_err(io::Error::other)?)?
        }
    })
}

fn watch(shim_dir: &Path, store: &Store, known_sequence: u64) -> io::Result<News> {
    let agent_pid = nix::unistd::getppid();
    let mut next_search_at_ms = boot_clock_ms() + UNPRESERVED_INTERVAL_MS;
    let mut has_found_model = false;
    let mut pause = Duration::ZERO;
    // The parent changes if the agent is killed.
    while nix::unistd::getppid() == agent_pid && shim_dir.exists() {
        std::thread::sleep(pause);
        pause = SCAN_PAUSE;
        if !store.exists() {
            continue;
        }
        let plan = Plan::read(shim_dir)?;
        let started_at = Instant::now();
        let news = store.update(|state| {
            let now_ms = boot_clock_ms();
            store.scan(&plan, state, (now_ms, Ranks::Running))?;
            if now_ms >= next_search_at_ms {
                next_search_at_ms = now_ms + UNPRESERVED_INTERVAL_MS;
                // A program that waits for the files of other nodes may never finish a save.
                if state.tracker.due.is_none() {
                    note_cross_node_reads(&plan, &mut state.tracker);
                }
                let warning = misplaced_model_warning(&plan, state);
                let is_confirmed = std::mem::replace(&mut has_found_model, warning.is_some());
                if let Some(warning) = warning.filter(|_| is_confirmed) {
                    state
                        .tracker
                        .notes
                        .entry("unpreserved".into())
                        .or_insert(EventKind::Checkpoint.warning(warning));
                }
            }
            if state.tracker.burst.is_some() {
                pause = BUSY_SCAN_PAUSE;
            }
            Ok(take_news(&plan, state, known_sequence))
        })?;
        if news != News::default() {
            return Ok(news);
        }
        pause = pause.max(started_at.elapsed() * PAUSE_TO_SCAN_RATIO);
    }
    Ok(News { has_exited: true, ..News::default() })
}

/// A warning if the job has no save yet, but has saved a model outside its preserved paths.
fn misplaced_model_warning(plan: &Plan, state: &Tracking) -> Option<String> {
    let is_searched = plan.position == 0 && !state.tracker.history.has_binary_save();
    let workdir = plan.workdir.as_ref().filter(|_| is_searched)?;
    let preserved: Vec<&Path> = plan.roots.iter().map(|root| &*root.on_node).collect();
    let model = unpreserved::find_model(&workdir.on_node, &preserved, state.started_wall_ms)?;
    Some(format!(
        "the job has saved {}, which is outside checkpoint.path and would be lost with \
         the node. If it is a checkpoint, write checkpoint: {{path: {}}}",
        model.display(),
        unpreserved::suggested_path(&model)
    ))
}

/// Adds a note if the job appears to read files that only other nodes have.
fn note_cross_node_reads(plan: &Plan, tracker: &mut Tracker) {
    const KEY: &str = "cross-node reads";
    if plan.position > 0 || plan.node_count < 2 || tracker.notes.contains_key(KEY) {
        return;
    }
    let mut roots = plan.roots.iter().filter(|root| !root.is_output);
    let message = roots.find_map(|root| {
        let message = cross_node_reads::find_message(&root.on_node, SystemTime::UNIX_EPOCH)?;
        let (on_node, in_job) = (root.on_node.to_string_lossy(), root.in_job.to_string_lossy());
        Some(NodeEvent { text: message.text.replace(&*on_node, &in_job), ..message })
    });
    tracker.notes.extend(message.map(|message| (KEY.into(), message)));
}

fn take_news(plan: &Plan, state: &mut Tracking, known_sequence: u64) -> News {
    let tracker = &mut state.tracker;
    if tracker.resume_check == Some(ResumeCheck::StartedOver) && plan.position == 0 {
        let note = super::start_over_warning(plan.has_resume_arguments);
        tracker.notes.insert("started over".into(), note);
    }
    let due_sequence = tracker.due.map(|(sequence, _)| sequence);
    if due_sequence > Some(known_sequence) {
        note_cross_node_reads(plan, tracker);
    }
    let new_notes =
        tracker.notes.iter().filter(|(key, _)| state.printed_notes.insert((*key).clone()));
    News {
        sequence: due_sequence.filter(|sequence| *sequence > known_sequence),
        notes: new_notes.map(|(_, note)| note.clone()).collect(),
        has_exited: state.final_listing.is_some(),
        has_new_files: false,
    }
}

fn finish(plan: &Plan, store: &Store, ranks: Ranks, now_ms: u64) -> io::Result<News> {
    store.update(|state| {
        let mut listing = store.scan(plan, state, (now_ms, ranks))?;
        if state.final_listing.is_none() {
            keep_final_files(store, state, &mut listing)?;
            if plan.position == 0 && store.has_read_restored() == Some(false) {
                let note = "the ranks exited without reading the restored checkpoint. \
                    If the job has succeeded, it has not continued its training; check \
                    its logs";
                state.tracker.notes.insert("unread".into(), EventKind::Checkpoint.warning(note));
            }
        }
        // A job that has deleted all its files keeps its last snapshot.
        let has_files =
            listing.files().any(|(name, entry)| state::is_own(&state.tracker, name, entry));
        // If the job has succeeded, a last snapshot replaces a partial one of the same files.
        let save = state.tracker.describe_as_is(plan.format.is_some(), now_ms).save;
        let has_new_files = has_files
            && (state::checksum(&state.tracker, &listing) != state.captured_checksum
                || save.is_some_and(|save| save.evidence == Evidence::Partial));
        state.final_listing = Some(listing);
        Ok(News { has_new_files, ..take_news(plan, state, /* known_sequence */ 0) })
    })
}

/// Links this node's files into the state's directory, and changes `listing` to match. Deletes the
/// restored files of other nodes, which would otherwise be collected as outdated duplicates.
fn keep_final_files(store: &Store, state: &Tracking, listing: &mut Listing) -> io::Result<()> {
    let directory = store.directory.join("final");
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir(&directory)?;
    // A link would let the user run a setuid program of the image.
    let is_users_file = |path: &Path| {
        let uid = nix::unistd::geteuid().as_raw();
        path.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == uid)
    };
    let files = listing.entries.iter_mut().filter(|(_, entry)| entry.kind != Kind::Directory);
    for (index, (name, entry)) in files.enumerate() {
        // The extension shows the file's format.
        let extension = Path::new(name).extension().unwrap_or_default();
        let link = directory.join(index.to_string()).with_extension(extension);
        if !state::is_own(&state.tracker, name, entry) {
            if state.tracker.files[name].owner == Owner::OtherNode {
                let _ = fs::remove_file(entry.path());
            }
        } else if is_users_file(&entry.path()) && fs::hard_link(entry.path(), &link).is_ok() {
            entry.location = names::to_text(link.as_os_str());
        }
    }
    Ok(())
}

/// Deletes this node's shards of saves that the job has deleted on the first node, as it would have
/// on shared storage. The newest save always stays.
fn delete_obsolete_saves(plan: &Plan, store: &Store, directories: &[Box<str>]) -> io::Result<()> {
    store.update(|state| {
        let tracker = &mut state.tracker;
        for directory in directories.iter().filter(|_| state.final_listing.is_none()) {
            let is_below = |name: &String| names::below(name, directory).is_some();
            let mut new_names = tracker
                .history
                .save
                .keys()
                .chain(tracker.burst.iter().flat_map(|burst| &burst.files));
            // Only listed files prove that the name is in a preserved path.
            if !new_names.any(is_below)
                && tracker.files.keys().any(is_below)
                && let Some(root) = plan.locate(directory)
                && fs::remove_dir_all(root.on_node).is_ok()
            {
                tracker.files.retain(|name, _| !is_below(name));
            }
        }
        Ok(())
    })
}

fn try_capture(
    plan: &Plan,
    store: &Store,
    (known_sequence, has_succeeded): (Option<u64>, bool),
    destination: Destination<'_>,
    clock: impl Fn() -> u64,
) -> io::Result<SnapshotCapture> {
    let scanned_at_ms = clock();
    let has_format = plan.format.is_some();
    let selected = store.update(|state| {
        let listing = store.scan(plan, state, (scanned_at_ms, Ranks::Running))?;
        let part_save = if has_succeeded {
            let mut part_save = state.tracker.describe_as_is(has_format, scanned_at_ms);
            // If the job has deleted its save, as Keras does at the end, only other files remain.
            let mut save_names = state.tracker.history.save.keys();
            part_save
                .save
                .take_if(|_| !save_names.any(|name| state.tracker.files.contains_key(name)));
            Ok(part_save)
        } else {
            state.tracker.describe(has_format, scanned_at_ms)
        };
        Ok(part_save.map(|part_save| {
            let is_new = Some(part_save.sequence) != known_sequence;
            (is_new.then(|| Selection::new(plan, state, listing)), part_save)
        }))
    })?;
    let (archive, mut part_save): (_, PartSave) = match selected {
        Err(cause) => return Ok(SnapshotCapture::NotReady(cause)),
        Ok((None, part_save)) => (None, part_save),
        Ok((Some(selection), part_save)) => {
            let shared_count_max = SharedArchive::count_max(plan.node_count as usize);
            let archive =
                selection.write(plan, (&store.directory, shared_count_max), destination)?;
            if archive.is_none() {
                return Ok(SnapshotCapture::NotReady("the job keeps changing its files".into()));
            }
            store.update(|state| {
                state.captured_checksum = selection.checksum;
                Ok(())
            })?;
            (archive, part_save)
        }
    };
    if let Some(save) = &mut part_save.save {
        save.age_ms += clock().saturating_sub(scanned_at_ms);
    }
    Ok(match archive {
        Some(archive) => SnapshotCapture::Captured(archive, part_save),
        None => SnapshotCapture::Unchanged(part_save),
    })
}
