//! Scans an assignment's files until the agent has something to report, and once more at the exit.

use super::advice;
use super::files::listing::{Kind, Listing};
use super::files::names;
use super::files::plan::Plan;
use super::pruning;
use super::state::{self, Ranks, Store, Tracking};
use super::trigger::late_files;
use super::trigger::tracker::Owner;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};
use yard_agent_sys::boot_clock_ms;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::checkpoints::{Evidence, PartSave, ResumeCheck};

/// The shortest pause between two scans, and the one while a save is in progress.
const SCAN_PAUSE: Duration = Duration::from_millis(500);
const BUSY_SCAN_PAUSE: Duration = Duration::from_millis(200);
/// The ratio of the pause after a slow scan to the duration of that scan.
const PAUSE_TO_SCAN_RATIO: u32 = 20;

/// What the agent must report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// The sequence of a save that has settled, or that has late files.
    pub sequence: Option<u64>,
    /// The step of that save if it was reported, and otherwise its number among the saves.
    pub step: u64,
    /// On the first node of a gang, the steps that it still has, for a format.
    pub kept_steps: Vec<u64>,
    /// Messages for the user.
    pub notes: Vec<NodeEvent>,
    /// Whether the ranks have exited.
    pub has_exited: bool,
    /// After the exit, whether any file has changed since the last capture.
    pub has_new_files: bool,
    /// After the exit, the last directories of numbered saves that the job has deleted.
    pub deleted_directories: Vec<Box<str>>,
}

/// Waits for news. The agent has reported `known_sequence` and `known_steps` already.
pub(super) fn watch(shim_dir: &Path, known_sequence: u64, known_steps: &[u64]) -> io::Result<News> {
    let store = Store::of(shim_dir);
    let agent_pid = nix::unistd::getppid();
    let mut pause = Duration::ZERO;
    // The parent changes if the agent is killed.
    while nix::unistd::getppid() == agent_pid && shim_dir.exists() {
        std::thread::sleep(pause);
        pause = SCAN_PAUSE;
        let Some(plan) = store.plan()? else { continue };
        let started_at = Instant::now();
        let news = store.update(|state| {
            store.scan(&plan, state, (boot_clock_ms(), Ranks::Running))?;
            if state.tracker.burst.is_some() {
                pause = BUSY_SCAN_PAUSE;
            }
            let mut news = take_news(&plan, state, known_sequence);
            if plan.is_reported && plan.position == 0 && plan.node_count > 1 {
                news.kept_steps = pruning::kept_steps(&plan, &state.tracker, news.step);
            }
            Ok(news)
        })?;
        let has_pruned = !news.kept_steps.is_empty() && news.kept_steps != known_steps;
        if news.sequence.is_some() || !news.notes.is_empty() || news.has_exited || has_pruned {
            return Ok(news);
        }
        pause = pause.max(started_at.elapsed() * PAUSE_TO_SCAN_RATIO);
    }
    Ok(News { has_exited: true, ..News::default() })
}

pub(super) fn take_news(plan: &Plan, state: &mut Tracking, known_sequence: u64) -> News {
    let tracker = &mut state.tracker;
    if tracker.resume_check == Some(ResumeCheck::StartedOver) && plan.position == 0 {
        let note = advice::start_over_warning(plan.has_resume_arguments);
        tracker.notes.insert("started over".into(), note);
    }
    let mut due_sequence = tracker.due.map(|(sequence, _)| sequence);
    // The cluster recognizes only a repeated snapshot.
    due_sequence.take_if(|sequence| plan.is_reported && *sequence <= state.captured_sequence);
    let step =
        state.captured_report.as_ref().map_or(tracker.history.save_count, |(_, step, _)| *step);
    let printed_notes = &mut state.printed_notes;
    let new_notes = tracker.notes.iter().filter(|(key, _)| printed_notes.insert((*key).clone()));
    News {
        sequence: due_sequence.filter(|sequence| *sequence > known_sequence),
        notes: new_notes.map(|(_, note)| note.clone()).collect(),
        has_exited: state.final_listing.is_some(),
        step,
        ..News::default()
    }
}

/// Scans once more after the ranks have exited, and keeps the files for a capture although the
/// outputs are moved away.
pub(super) fn finish(plan: &Plan, store: &Store, ranks: Ranks, now_ms: u64) -> io::Result<News> {
    store.update(|state| {
        let mut listing = store.scan(plan, state, (now_ms, ranks))?;
        if state.final_listing.is_none() {
            keep_final_files((plan, store), state, ranks, &mut listing)?;
            if plan.position == 0
                && ranks == Ranks::Exited
                && store.has_read_restored() == Some(false)
            {
                let note = "the ranks exited without reading the restored checkpoint. \
                    If the job has succeeded, it has not continued its training; check \
                    its logs";
                state.tracker.notes.insert("unread".into(), EventKind::Checkpoint.warning(note));
            }
        }
        // A job that has deleted all its files keeps its last snapshot.
        let has_files =
            listing.files().any(|(name, entry)| state.tracker.is_own(name, entry.version));
        // If the job has succeeded, a last snapshot replaces a partial one of the same files.
        let PartSave { save, deleted_directories, .. } =
            state.tracker.describe_as_is(plan.format.is_some(), now_ms);
        let has_new_files = if plan.is_reported {
            state.late_entries(&listing).iter().any(|(name, _)| !plan.is_output(name))
        } else {
            has_files
                && (state::checksum(&state.tracker, &listing) != state.captured_checksum
                    || save.is_some_and(|save| save.evidence == Evidence::Partial))
        };
        state.final_listing = Some(listing);
        Ok(News {
            has_new_files,
            deleted_directories,
            ..take_news(plan, state, /* known_sequence */ 0)
        })
    })
}

/// Links this node's files into the state's directory, and changes `listing` to match. Deletes the
/// restored files of other nodes, which would otherwise be collected as outdated duplicates.
/// Unless the job has succeeded, also deletes the results that it has inherited from another.
fn keep_final_files(
    (plan, store): (&Plan, &Store),
    state: &Tracking,
    ranks: Ranks,
    listing: &mut Listing,
) -> io::Result<()> {
    let directory = store.directory.join("final");
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir(&directory)?;
    // A link would let the user run a setuid program of the image.
    let is_users_file = |path: &Path| {
        let uid = nix::unistd::geteuid().as_raw();
        path.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == uid)
    };
    let is_moved = |name: &str| !plan.is_reported || plan.is_output(name);
    let entries = listing.entries.iter_mut();
    let files = entries.filter(|(name, entry)| entry.kind != Kind::Directory && is_moved(name));
    for (index, (name, entry)) in files.enumerate() {
        // The extension shows the file's format.
        let extension = Path::new(name).extension().unwrap_or_default();
        let link = directory.join(index.to_string()).with_extension(extension);
        if !state.tracker.is_own(name, entry.version) {
            if state.tracker.files[name].owner == Owner::OtherNode {
                let _ = fs::remove_file(entry.path());
            }
        } else if is_users_file(&entry.path()) && fs::hard_link(entry.path(), &link).is_ok() {
            if ranks == Ranks::Killed
                && state.inherited_keys.contains(&late_files::key_of(name, entry))
            {
                let _ = fs::remove_file(entry.path());
            }
            entry.location = names::to_text(link.as_os_str());
        }
    }
    Ok(())
}
