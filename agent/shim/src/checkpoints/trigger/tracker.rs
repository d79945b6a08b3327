//! Decides from a sequence of scans when a program has finished a save. This module does no I/O.
//!
//! A file is either a *log*, which never triggers or delays a snapshot, or a *state file*. The
//! rules:
//!
//! 1. A burst of changes *settles* when its files are closed, intact and quiet.
//! 2. A burst that writes a slot of the newest save again begins the next save. Any other burst
//!    continues the newest save.
//! 3. A save is finished unless it lacks a slot that all recent saves had.

use super::burst::Burst;
use super::database::Commits;
use super::history::{Comparison, History, SavedFile};
use crate::checkpoints::files::listing::{self, Content, Listing, Version};
use crate::checkpoints::files::names;
use minicbor::{Decode, Encode};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::node_event::{EventKind, NodeEvent};
use yard_common::save_name::save_number;
use yard_core::checkpoints::{
    DELETED_DIRECTORIES_MAX, Evidence, NodeSave, PartSave, ResumeCheck, SAVE_PAUSE_MS_MAX,
};

/// How long the state files must be unchanged before a burst settles.
pub(crate) const QUIET_MS: u64 = 2_000;
/// The shortest time between two snapshots of a program whose files are never quiet.
const CONTINUOUS_INTERVAL_MS: u64 = 5_000;
/// A file that stays open for reading and writing for this long is a database.
const DATABASE_OPEN_MS_MIN: u64 = 10_000;

/// An attempt gets a warning if the training has made this many saves, and none matches its format.
const UNUSABLE_SAVES_MAX: u64 = 3;

const FORMAT_MISMATCH: &str = "it has no complete checkpoint in the job's checkpoint.format";

/// A text file that changes in this many scans, while no binary file does, is a log.
const LOG_REWRITES_MIN: u32 = 4;
/// A binary file that is appended to this many times is a log. For text, once is enough.
const LOG_APPENDS_MIN: u32 = 3;

/// Everything that a node knows about the preserved paths of one attempt.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Tracker {
    /// The files that existed when the ranks started, and the others unless named like logs.
    #[n(0)]
    pub(crate) files: BTreeMap<String, TrackedFile>,
    /// The deleted files of the code, and those of other nodes with their modification times.
    #[n(1)]
    pub(crate) deleted: BTreeMap<String, Option<i64>>,
    #[n(2)]
    pub(crate) history: History,
    #[n(3)]
    pub(crate) burst: Option<Burst>,
    #[n(4)]
    pub(crate) newest: NewestSave,
    /// See [`PartSave::sequence`].
    #[n(5)]
    pub(crate) sequence: u64,
    /// The last `sequence` that deserves a snapshot, and when it was reached.
    #[n(6)]
    pub(crate) due: Option<(u64, u64)>,
    /// For each slot of text, in how many scans it has changed since a binary file did.
    #[n(7)]
    text_rewrites: BTreeMap<String, u32>,
    /// Present until the first save of an attempt that has resumed.
    #[n(8)]
    pub(crate) restored: Option<RestoredSave>,
    #[n(9)]
    pub(crate) resume_check: Option<ResumeCheck>,
    #[n(10)]
    temporary_modified_ns: Option<i64>,
    /// Unused. After a rollback, 0.26.0 cannot decode the state without this field.
    #[n(11)]
    untyped_notes: BTreeMap<String, String>,
    /// See [`PartSave::deleted_directories`]. The oldest is first.
    #[n(12)]
    pub(crate) deleted_directories: Vec<Box<str>>,
    /// Messages for the user, by a key that prevents repetitions.
    #[n(13)]
    #[cbor(default)]
    pub(crate) notes: BTreeMap<String, NodeEvent>,
    /// `None` unless a commit to a database counts as a save.
    #[n(14)]
    pub(crate) commits: Option<Commits>,
    /// Whether the job resumes by the number in a save's name, which `latest.pt` lacks.
    #[n(15)]
    #[cbor(default)]
    pub(crate) needs_number: bool,
    /// The directories of numbered saves, even renamed ones, each with the version of a file.
    #[n(16)]
    #[cbor(default)]
    pub(crate) save_directories: BTreeMap<String, Version>,
}

#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub(crate) struct TrackedFile {
    #[n(0)]
    pub(crate) version: Version,
    #[n(1)]
    pub(crate) owner: Owner,
    #[n(2)]
    pub(crate) content: Content,
    /// Since when the file has been open for writing.
    #[n(3)]
    pub(crate) open_since_ms: Option<u64>,
    #[n(4)]
    pub(crate) append_count: u32,
    #[n(5)]
    pub(crate) is_log: bool,
    /// See [`super::database`]. A database is a log too.
    #[n(6)]
    #[cbor(default)]
    pub(crate) is_database: bool,
}

/// Where the current version of a file comes from. A node captures only its own files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Owner {
    /// The job's code or its prepare steps, which each attempt gets again.
    #[n(0)]
    Code,
    #[n(1)]
    OtherNode,
    #[default]
    #[n(2)]
    ThisNode,
}

/// What is known about the save in [`History::save`].
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct NewestSave {
    /// When it finished. `None` while the files do not look like a save.
    #[n(0)]
    pub(crate) finished_at_ms: Option<u64>,
    #[n(1)]
    previous_finished_at_ms: Option<u64>,
    /// Why it is not finished, and since when.
    #[n(2)]
    defect: Option<(String, u64)>,
    /// Its entry that satisfies `checkpoint.format`.
    #[n(3)]
    declared_name: Option<String>,
    #[n(4)]
    has_truncated_file: bool,
    /// Whether a snapshot was taken in spite of `defect`.
    #[n(5)]
    is_overdue: bool,
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct RestoredSave {
    /// The name that the attempt resumes from, unless it is another job's.
    #[n(0)]
    pub(crate) name: Option<String>,
}

/// The differences between a listing and [`Tracker::files`].
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The files that have changed or were open, in the order of their modification.
    pub(crate) files: Vec<ScannedFile>,
    pub(crate) missing: Vec<String>,
    pub(crate) temporary_modified_ns: Option<i64>,
}

#[derive(Debug)]
pub(crate) struct ScannedFile {
    pub(crate) name: String,
    pub(crate) version: Version,
    pub(crate) content: Content,
    pub(crate) is_open: bool,
    pub(crate) is_appended: bool,
    /// Whether it is open for reading too, and is valid meanwhile.
    pub(crate) is_updated_in_place: bool,
}

/// The results of the checks that are too slow for every scan.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    /// A file of the burst that is truncated, or that the ranks were writing when they stopped.
    pub(crate) truncated_name: Option<String>,
    /// The complete entries of `checkpoint.format` that have files of the burst or of the newest
    /// save; `None` without a format.
    pub(crate) declared_names: Option<Vec<String>>,
    /// Whether another node may have the files that `checkpoint.format` requires.
    pub(crate) is_gang: bool,
    /// Whether the job has read a restored file; `None` if the file system does not show that.
    pub(crate) has_read_restored: Option<bool>,
}

impl Tracker {
    pub(crate) fn record(&mut self, mut scan: Scan, now_ms: u64) {
        for name in scan.missing {
            let Some(file) = self.files.remove(&name) else { continue };
            if !file.is_log {
                self.burst_at(now_ms).files.remove(&name);
            }
            match file.owner {
                Owner::Code => self.deleted.insert(name, None),
                Owner::OtherNode => self.deleted.insert(name, Some(file.version.modified_ns)),
                Owner::ThisNode => None,
            };
        }
        if scan.temporary_modified_ns > self.temporary_modified_ns {
            self.temporary_modified_ns = scan.temporary_modified_ns;
            // Only a save that has begun waits for a temporary file.
            self.burst.iter_mut().for_each(|burst| burst.changed_at_ms = now_ms);
        }
        if scan.files.is_empty() {
            return;
        }
        // An empty file in the place of a binary one is the start of a save, and not a marker.
        let binary_files = self.history.save.iter().filter(|(_, file)| file.is_binary);
        let binary_slots: BTreeSet<String> =
            binary_files.map(|(name, _)| names::slot(name)).collect();
        for file in scan.files.iter_mut().filter(|file| file.version.len == 0) {
            file.content.is_binary |= binary_slots.contains(&names::slot(&file.name));
        }
        self.detect_rewritten_text(&scan.files);
        let expected_slots = &self.history.usual_slots() | &self.history.save_slots();
        for scanned in scan.files {
            let is_expected = expected_slots.contains(&names::slot(&scanned.name));
            self.record_file(scanned, is_expected, now_ms);
        }
    }

    /// Keeps the logs that the ranks had open from becoming state files when the ranks exit.
    pub(crate) fn keep_open_logs(&mut self) {
        let is_open_log = |file: &TrackedFile| {
            let has_stayed_open = file.content.is_binary || file.version.len > 0;
            file.is_log
                && file.open_since_ms.is_some()
                && has_stayed_open
                && !file.content.is_written_whole
        };
        let logs = self.files.iter().filter(|(_, file)| is_open_log(file));
        self.history.log_slots.extend(logs.map(|(name, _)| names::slot(name)));
    }

    /// Whether [`Tracker::settle`] has anything to decide.
    pub(crate) fn may_settle(&self, now_ms: u64, has_exited: bool) -> bool {
        let Some(burst) = &self.burst else { return false };
        let is_open = |name| self.files.get(name).is_some_and(|file| file.open_since_ms.is_some());
        let is_continuous = || {
            !burst.is_between_saves
                && now_ms >= burst.started_at_ms + CONTINUOUS_INTERVAL_MS
                && burst.cycle().is_some_and(|cycle| cycle.is_finished)
        };
        !burst.files.iter().any(is_open)
            && (has_exited || now_ms >= burst.changed_at_ms + QUIET_MS || is_continuous())
    }

    /// Adds the burst to the history, unless it must wait for a truncated file.
    pub(crate) fn settle(&mut self, checks: &Checks, now_ms: u64, has_exited: bool) {
        let Some(mut burst) = self.burst.take() else { return };
        let quiet_ms = now_ms.saturating_sub(burst.changed_at_ms);
        if checks.truncated_name.is_some() && quiet_ms < SAVE_PAUSE_MS_MAX && !has_exited {
            self.burst = Some(burst);
            return;
        }
        let is_quiet = has_exited || quiet_ms >= QUIET_MS;
        if burst.is_between_saves {
            self.due = Some((self.sequence, now_ms));
            return;
        }
        self.sequence += 1;
        let is_save = self.add_to_history(&burst, checks);
        if is_save {
            self.examine_save(checks, burst.changed_at_ms);
        }
        let is_too_soon =
            self.due.is_some_and(|(_, at_ms)| now_ms < at_ms + CONTINUOUS_INTERVAL_MS);
        let is_finished = self.newest.finished_at_ms.is_some() && self.newest.defect.is_none();
        if is_save && is_finished && (is_quiet || !is_too_soon) {
            self.due = Some((self.sequence, now_ms));
        }
        if !is_quiet {
            (burst.is_between_saves, burst.has_had_save) = (true, true);
            self.burst = Some(burst);
        }
    }

    /// Makes a snapshot due of a save that has stayed unfinished, and warns of long waits.
    pub(crate) fn handle_timeouts(&mut self, now_ms: u64) {
        // A job that saves often restarts the wait below each time.
        let is_unprotected = self.due.is_none() && self.history.save_count >= UNUSABLE_SAVES_MAX;
        if is_unprotected && self.newest.defect.iter().any(|(defect, _)| defect == FORMAT_MISMATCH)
        {
            let warning =
                format!("the job's newest save has no snapshot, because {FORMAT_MISMATCH}");
            self.notes.entry("partial".into()).or_insert(EventKind::Checkpoint.warning(warning));
        }
        let has_expired = |since_ms: u64| now_ms >= since_ms + SAVE_PAUSE_MS_MAX;
        if let Some(burst) = &self.burst {
            let stays_open =
                |name: &&String| self.files[*name].open_since_ms.is_some_and(has_expired);
            let warning = match burst.files.iter().find(stays_open) {
                Some(name) => format!("no snapshot is taken while {name} is open for writing"),
                None if has_expired(burst.started_at_ms)
                    && !burst.has_had_save
                    && burst.cycle().is_some() =>
                {
                    "no snapshot can be taken, because the job never pauses between its saves; \
                     save less often"
                        .into()
                }
                None => return,
            };
            self.notes.entry("blocked".into()).or_insert(EventKind::Checkpoint.warning(warning));
        } else if let Some((defect, since_ms)) = &self.newest.defect
            && has_expired(*since_ms)
            && !self.newest.is_overdue
        {
            let warning = format!("the job will not resume from its newest save, because {defect}");
            self.notes.entry("partial".into()).or_insert(EventKind::Checkpoint.warning(warning));
            self.newest.is_overdue = true;
            self.request_snapshot(now_ms);
        }
    }

    /// The database in which the job keeps its state, if it has made no other save.
    pub(crate) fn saved_database(&self) -> Option<&str> {
        let (name, _) = self.commits.as_ref()?.last.as_ref()?;
        self.newest.finished_at_ms.is_none().then_some(name)
    }

    /// Whether this node captures a file: the job wrote it here, or it was restored from this
    /// node's part.
    pub(crate) fn is_own(&self, name: &str, version: Version) -> bool {
        let tracked = self.files.get(name);
        tracked.is_none_or(|file| file.owner == Owner::ThisNode || file.version != version)
    }

    /// Whether a commit to a database would deserve a snapshot now.
    pub(crate) fn may_save_database(&self, now_ms: u64, has_exited: bool) -> bool {
        let is_due = |(_, at_ms)| has_exited || now_ms >= at_ms + CONTINUOUS_INTERVAL_MS;
        self.newest.finished_at_ms.is_none() && self.burst.is_none() && self.due.is_none_or(is_due)
    }

    /// Whether this attempt has finished a save, and has not begun the next.
    pub(crate) fn is_between_saves(&self) -> bool {
        self.newest.finished_at_ms.is_some()
            && self.newest.defect.is_none()
            && self.restored.is_none()
            && self.burst.is_none()
    }

    /// Makes a snapshot due of the files as they are now.
    pub(crate) fn request_snapshot(&mut self, now_ms: u64) {
        self.sequence += 1;
        self.due = Some((self.sequence, now_ms));
    }

    /// Describes the files as they are now; an error says why they cannot be captured yet.
    pub(crate) fn describe(&self, has_format: bool, now_ms: u64) -> Result<PartSave, String> {
        if self.burst.as_ref().is_some_and(|burst| !burst.is_between_saves) {
            return Err("the job is writing its files".into());
        }
        match &self.newest.defect {
            Some((defect, _)) if !self.newest.is_overdue => Err(defect.clone()),
            Some(_) | None => Ok(self.describe_as_is(has_format, now_ms)),
        }
    }

    /// Like [`Tracker::describe`], for files that will not change any more.
    pub(crate) fn describe_as_is(&self, has_format: bool, now_ms: u64) -> PartSave {
        let NewestSave { finished_at_ms, previous_finished_at_ms, declared_name, .. } =
            &self.newest;
        let exists = |name: &str| self.files.contains_key(name);
        let is_intact = self.history.save.keys().all(|name| exists(name) || names::is_best(name));
        let evidence = if self.newest.defect.is_some() || !is_intact {
            Evidence::Partial
        } else if declared_name.is_some() {
            Evidence::Declared
        } else if self.history.has_binary_save() && self.history.compare() == Comparison::Complete {
            Evidence::Repeated
        } else {
            Evidence::Unconfirmed
        };
        // A job that has deleted all files of its save may be about to write the next.
        let has_number =
            |name: &str| self.needs_number && exists(name) && save_number(name).is_some();
        let path = self.history.resume_path(has_number).or(self.history.resume_path(exists));
        // TensorFlow loads a prefix, although the format names its index file.
        let is_index = |name: &&str| path.is_some() && name.strip_suffix(".index") == path;
        let path = declared_name.as_deref().filter(|name| !is_index(name)).or(path);
        let path = path.or(self.history.resume_path(|_| true));
        let commit = self.commits.as_ref().and_then(|commits| commits.last.as_ref());
        let commit = commit.map(|(name, at_ms)| (name.as_str(), *at_ms));
        let save = path.zip(*finished_at_ms).or(commit).map(|(path, finished_at_ms)| NodeSave {
            path: path.into(),
            evidence,
            age_ms: now_ms.saturating_sub(finished_at_ms),
            interval_ms: previous_finished_at_ms
                .map(|previous_ms| finished_at_ms.saturating_sub(previous_ms))
                .filter(|interval_ms| *interval_ms >= QUIET_MS),
            needs_declaration: has_format,
            save_count: self.history.save_count,
            resume_check: self.resume_check,
        });
        let deleted_directories = self.deleted_directories.clone();
        PartSave { sequence: self.sequence, save, deleted_directories }
    }

    /// Finds the saves that the job has deleted. One that it has renamed still needs its shards.
    pub(crate) fn record_save_directories(&mut self, listing: &Listing) {
        let exists = |name: &str| listing.entries.contains_key(name);
        let versions: BTreeSet<Version> = listing.files().map(|(_, it)| it.version).collect();
        let is_gone = |name: &String, it: &mut Version| !exists(name) && !versions.contains(it);
        let deleted = &mut self.deleted_directories;
        deleted.extend(self.save_directories.extract_if(.., is_gone).map(|(name, _)| name.into()));
        deleted.retain(|name| !exists(name));
        deleted.drain(..deleted.len().saturating_sub(DELETED_DIRECTORIES_MAX));
        let saved = listing.files().filter(|(name, _)| !listing::is_in_temporary(name));
        self.save_directories.extend(saved.filter_map(|(name, entry)| {
            let save = names::numbered_entry(name, false).filter(|save| save.name != name)?;
            Some((save.name.into(), entry.version))
        }));
    }

    fn burst_at(&mut self, now_ms: u64) -> &mut Burst {
        let burst = self.burst.get_or_insert_with(|| Burst::starting_at(now_ms));
        burst.record_activity(now_ms);
        burst
    }

    /// Marks as logs the text files that keep changing between binary saves, such as a status file.
    fn detect_rewritten_text(&mut self, files: &[ScannedFile]) {
        let is_changed = |file: &&ScannedFile| {
            self.files.get(&file.name).is_none_or(|tracked| tracked.version != file.version)
        };
        let is_state =
            |file: &&ScannedFile| self.files.get(&file.name).is_none_or(|old| !old.is_log);
        let changed: Vec<&ScannedFile> = files.iter().filter(is_changed).filter(is_state).collect();
        if changed.iter().any(|file| file.content.is_binary) {
            return self.text_rewrites.clear();
        }
        let mut burst_files = self.burst.iter().flat_map(|burst| &burst.files);
        if !self.history.has_binary_save()
            && !burst_files.any(|name| self.files[name].content.is_binary)
        {
            return;
        }
        for slot in changed.iter().map(|file| names::slot(&file.name)).collect::<BTreeSet<_>>() {
            let count = self.text_rewrites.entry(slot.clone()).or_default();
            *count += 1;
            if *count >= LOG_REWRITES_MIN {
                self.history.log_slots.insert(slot);
            }
        }
    }

    /// `is_expected` is whether earlier saves had the file's slot.
    fn record_file(&mut self, scanned: ScannedFile, is_expected: bool, now_ms: u64) {
        let ScannedFile { name, version, content, is_open, is_appended, .. } = scanned;
        let old = self.files.get(&name).copied();
        let is_changed = old.is_none_or(|old| old.version != version);
        let old_open_since_ms = old.and_then(|old| old.open_since_ms);
        let open_since_ms = is_open.then(|| old_open_since_ms.unwrap_or(now_ms));
        // A file that grows while it is open may be a large save.
        let append_count = old.filter(|_| is_appended || !is_changed).map_or(0, |old| {
            old.append_count + u32::from(is_changed && old_open_since_ms.is_none())
        });
        let slot = names::slot(&name);
        let is_repetitive = if content.is_binary {
            append_count >= LOG_APPENDS_MIN
        } else {
            append_count > 0 || self.history.log_slots.contains(&slot)
        };
        let has_stayed_open =
            old_open_since_ms.is_some_and(|at_ms| now_ms >= at_ms + SAVE_PAUSE_MS_MAX);
        let is_open_log = is_open
            && !is_expected
            && (!content.is_binary || has_stayed_open && !content.is_written_whole);
        let is_database = scanned.is_updated_in_place
            && !is_expected
            && old_open_since_ms.is_some_and(|at_ms| now_ms >= at_ms + DATABASE_OPEN_MS_MIN);
        let is_log = is_repetitive || is_open_log || is_database;
        if is_open_log && !content.is_binary && version.len == 0 {
            // An empty file may still become the next file of the save.
            if old.is_none() && !is_repetitive {
                self.burst.iter_mut().for_each(|burst| burst.changed_at_ms = now_ms);
            }
        } else if is_open_log && has_stayed_open && !content.is_binary {
            self.history.log_slots.insert(slot.clone());
        } else if is_open_log && content.is_binary && !is_database {
            self.notes.entry("open".into()).or_insert_with(|| {
                EventKind::Checkpoint.note(format!(
                    "{name} stays open, so it triggers no snapshot, and is copied as it is"
                ))
            });
        }
        let owner = Owner::ThisNode;
        let file = TrackedFile {
            version,
            owner,
            content,
            open_since_ms,
            append_count,
            is_log,
            is_database,
        };
        self.files.insert(name.clone(), file);
        self.deleted.remove(&name);
        if is_log {
            self.burst.iter_mut().for_each(|burst| burst.forget(&name));
            if is_expected {
                self.history.forget(&slot);
            }
        } else if is_changed || !is_open {
            let burst = self.burst_at(now_ms);
            if !is_open && append_count == 0 {
                burst.record_write(&name, version.modified_ns);
            }
            burst.opened_files.extend(is_open.then(|| name.clone()));
            burst.files.insert(name);
        }
    }

    /// Applies rule 2. Returns whether the burst belongs to a save.
    fn add_to_history(&mut self, burst: &Burst, checks: &Checks) -> bool {
        let is_binary = |name: &String| self.files[name].content.is_binary;
        let has_binary = burst.files.iter().any(is_binary);
        let was_binary = self.history.has_binary_save();
        let is_deciding =
            |names: &BTreeSet<String>| names.iter().any(is_binary) || !has_binary && !was_binary;
        let cycle = burst.cycle().filter(|cycle| is_deciding(&cycle.files));
        let next_index = self.history.save.values().map(|file| file.burst_index + 1).max();
        let saved_file = |name: &String| {
            let TrackedFile { version, content, .. } = self.files[name];
            (name.clone(), SavedFile { version, is_binary: content.is_binary, burst_index: 0 })
        };
        let names = cycle.as_ref().map_or(&burst.files, |cycle| &cycle.files);
        let mut written: BTreeMap<String, SavedFile> = names.iter().map(saved_file).collect();
        let largest = |files: &BTreeMap<String, SavedFile>| {
            files.values().map(|file| file.version.len).max().unwrap_or(0)
        };
        let is_model = has_binary && largest(&written) >= largest(&self.history.save) / 2;
        let is_repeated = match cycle {
            Some(cycle) => {
                self.history.shapes = vec![cycle.slots];
                true
            }
            None => self.history.finish_save_if_repeated(&written),
        };
        let is_first_binary = has_binary && !was_binary;
        if is_first_binary && !is_repeated {
            self.history.shapes.clear();
        }
        if is_repeated || is_first_binary || self.restored.is_some() && is_model {
            self.begin_save(written, checks);
            self.newest.finished_at_ms = Some(burst.changed_at_ms);
            return true;
        }
        // Text that is written at the start of an attempt, or long after a save, is no part of it.
        let is_awaited = self.newest.defect.is_some()
            || self
                .newest
                .finished_at_ms
                .is_none_or(|at_ms| burst.started_at_ms < at_ms + SAVE_PAUSE_MS_MAX);
        if written.is_empty() || self.restored.is_some() || !has_binary && !is_awaited {
            return false;
        }
        let is_state = written.keys().any(|name| names::is_state(name));
        if has_binary || is_state && self.newest.finished_at_ms.is_none() {
            self.history.save.retain(|name, _| self.files.contains_key(name));
            self.history.save_count = self.history.save_count.max(1);
            self.newest.finished_at_ms = Some(burst.changed_at_ms);
        }
        written.values_mut().for_each(|file| file.burst_index = next_index.unwrap_or(0));
        self.history.save.append(&mut written);
        true
    }

    fn begin_save(&mut self, files: BTreeMap<String, SavedFile>, checks: &Checks) {
        self.history.begin_save(files);
        self.newest = NewestSave {
            previous_finished_at_ms: self.newest.finished_at_ms,
            ..Default::default()
        };
        if let Some(restored) = self.restored.take() {
            let name = self.history.resume_path(|_| true).unwrap_or_default();
            let order = restored.name.and_then(|restored| compare_counters(name, &restored));
            self.resume_check = match (order, checks.has_read_restored) {
                (Some(Ordering::Less), _) | (_, Some(false)) => Some(ResumeCheck::StartedOver),
                (Some(Ordering::Greater), _) | (_, Some(true)) => Some(ResumeCheck::Loaded),
                (Some(Ordering::Equal) | None, None) => None,
            };
            if self.resume_check == Some(ResumeCheck::StartedOver) {
                self.history.save_count = 0;
            }
        }
        self.history.save_count += 1;
    }

    /// Applies rule 3, and `checkpoint.format`.
    fn examine_save(&mut self, checks: &Checks, changed_at_ms: u64) {
        let has_files = |entry: &&String| {
            self.history.save.keys().any(|name| names::below(name, entry).is_some())
        };
        self.newest.declared_name = checks.declared_names.iter().flatten().find(has_files).cloned();
        if self.newest.declared_name.is_some() {
            self.newest.finished_at_ms.get_or_insert(changed_at_ms);
            self.history.save_count = self.history.save_count.max(1);
        }

        let defect = if let Some(name) = &checks.truncated_name {
            self.newest.has_truncated_file = true;
            Some(format!("{name} is truncated"))
        } else if self.newest.has_truncated_file {
            return;
        } else if self.newest.declared_name.is_some() {
            None
        } else if let Comparison::Lacks(slot) = self.history.compare() {
            Some(format!("it lacks {slot}, which earlier saves had"))
        } else {
            (checks.declared_names.is_some() && !checks.is_gang).then(|| FORMAT_MISMATCH.into())
        };
        let is_save = self.newest.finished_at_ms.is_some();
        self.newest.defect = defect.filter(|_| is_save).map(|defect| (defect, changed_at_ms));
        self.newest.is_overdue = false;
    }
}

/// Compares the numbers of two files or directories that a program resumes from. `None` unless they
/// are of one series: `fold1/epoch-0` follows `fold0/epoch-9`.
fn compare_counters(new_name: &str, old_name: &str) -> Option<Ordering> {
    let names = [new_name, old_name].map(|name| format!("{name}/"));
    let [new, old] = names.each_ref().map(|name| names::numbered_entry(name, false));
    let (new, old) = new.zip(old)?;
    (new.series == old.series).then(|| new.counters.cmp(&old.counters))
}
