//! The persistent state of an assignment's checkpoints, and the scan that advances it.
//!
//! Several processes use the state, one at a time, and any of them may be killed. So it is stored
//! in a file, which also outlives a restart of the agent.

use super::advice::cross_node_reads;
use super::files::layout::{self, Visibility};
use super::files::listing::{self, Entry, Kind, Listing};
use super::files::plan::{Directories, Plan};
use super::files::{integrity, names, writers};
use super::trigger::database::Commits;
use super::trigger::late_files::{self, LateFiles};
use super::trigger::report::ReportedSave;
use super::trigger::tracker::{Checks, Owner, QUIET_MS, Scan, ScannedFile, TrackedFile, Tracker};
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::{CAPTURE_STATE_DIR, RANKS_ENDING_FILE};
use yard_common::spec::policy::CheckpointFormat;

/// The directory of the state, in the assignment's checkpoint directory, unless the agent has
/// created a [`CAPTURE_STATE_DIR`].
pub(super) const STATE_DIR: &str = ".yard-state";
const STATE_FILE: &str = "state";
/// The directory with hard links to restored files. Their access times show whether the job has
/// read them, even after it has replaced them.
pub(super) const WITNESS_DIR: &str = "witnesses";
/// The access time of a restored file, in seconds since 1970. Being older than the modification
/// time, it is updated by the first read even with the mount option `relatime`.
pub(super) const UNREAD_SECONDS: i64 = 1;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct Tracking {
    #[n(0)]
    pub(super) tracker: Tracker,
    /// When the ranks started, in milliseconds since 1970.
    #[n(1)]
    pub(super) started_wall_ms: u64,
    /// The keys of the notes that the agent was given to print.
    #[n(2)]
    pub(super) printed_notes: BTreeSet<String>,
    /// The files as the ranks have left them; `None` while they run.
    #[n(3)]
    pub(super) final_listing: Option<Listing>,
    /// A checksum of the names and versions of the last captured or restored files.
    #[n(4)]
    pub(super) captured_checksum: u32,
    #[n(6)]
    #[cbor(default)]
    pub(super) late_files: LateFiles,
    /// The [`Tracker::sequence`] at the last capture.
    #[n(7)]
    #[cbor(default)]
    pub(super) captured_sequence: u64,
    /// The path and the step of the last reported checkpoint that was captured, and whether this
    /// node has reported it.
    #[n(8)]
    pub(super) captured_report: Option<(String, u64, bool)>,
    /// The keys of the files that are results of the job that `checkpoint.from` names.
    #[n(9)]
    #[cbor(default)]
    pub(super) inherited_keys: BTreeSet<u64>,
}

/// The state of the ranks at a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ranks {
    Running,
    /// They have exited with 0.
    Exited,
    /// They have failed, or a signal has ended them.
    Killed,
}

/// Where an assignment's state is stored.
pub(super) struct Store {
    pub(super) directory: PathBuf,
    pub(super) shim_dir: PathBuf,
}

impl Tracking {
    /// The state when the ranks start. `describe` tracks each file that exists then.
    pub(super) fn start(
        plan: &Plan,
        listing: &Listing,
        describe: impl Fn(&str, &Entry) -> Option<(Owner, bool)>,
    ) -> Tracking {
        let mut state =
            Tracking { started_wall_ms: yard_agent_sys::wall_ms(), ..Tracking::default() };
        let mut keys = BTreeSet::new();
        for (name, entry) in listing.files() {
            let Some((owner, is_binary)) = describe(name, entry) else { continue };
            let is_log = plan.is_reported || entry.is_companion || names::is_log(name);
            let mut file =
                TrackedFile { version: entry.version, owner, is_log, ..TrackedFile::default() };
            file.content.is_binary = is_binary;
            state.tracker.files.insert(name.clone(), file);
            keys.insert(late_files::key_of(name, entry));
        }
        state.late_files.record_capture(u64::MAX, keys);
        let examined_ns = state.tracker.files.values().map(|file| file.version.modified_ns).max();
        let commits = Commits { examined_ns: examined_ns.unwrap_or(0), last: None };
        state.tracker.commits = plan.saves_databases.then_some(commits);
        state.tracker.needs_number = plan.needs_step;
        state.tracker.record_save_directories(listing);
        state.captured_checksum = checksum(&state.tracker, listing);
        state
    }

    /// The state of ranks that have run since `started_ns` without being tracked.
    fn adopt(plan: &Plan, listing: &Listing, started_ns: i64) -> Tracking {
        let written = listing.files().filter(|(_, entry)| entry.changed_ns >= started_ns);
        let models =
            written.filter(|(_, it)| !it.is_companion && integrity::is_model_file(&it.path()));
        let saved_ns = models.map(|(_, entry)| entry.version.modified_ns).max().unwrap_or(i64::MAX);
        Tracking::start(plan, listing, |_, entry| match entry.changed_ns >= started_ns {
            true if plan.is_reported => None,
            // The next scan finds the newest save.
            true if entry.version.modified_ns > saved_ns - QUIET_MS as i64 * 1_000_000 => None,
            true => Some((Owner::ThisNode, false)),
            false if !plan.is_reported => Some((Owner::Code, false)),
            false if plan.position == 0 => Some((Owner::ThisNode, false)),
            false => Some((Owner::OtherNode, false)),
        })
    }

    /// Whether the job has saved a model, or reported a checkpoint, in its preserved paths.
    pub(super) fn has_save(&self) -> bool {
        self.tracker.history.has_binary_save() || self.captured_report.is_some()
    }

    /// The files of this node that the last capture lacks.
    pub(super) fn late_entries<'a>(&self, listing: &'a Listing) -> Vec<(&'a String, &'a Entry)> {
        let is_late = |(name, entry): &(&String, &Entry)| {
            self.tracker.is_own(name, entry.version) && self.late_files.is_late(name, entry)
        };
        listing.files().filter(is_late).collect()
    }

    /// Adds a note if a new file shows that the job reads files which only other nodes have.
    fn note_cross_node_reads(&mut self, plan: &Plan, listing: &Listing) {
        const KEY: &str = "cross-node reads";
        if plan.position > 0 || plan.node_count < 2 || self.tracker.notes.contains_key(KEY) {
            return;
        }
        let outputs = || plan.roots.iter().filter(|root| root.is_output);
        let is_new = |(name, entry): &(&String, &Entry)| {
            self.late_files.is_late(name, entry)
                && outputs().all(|output| names::below(name, &output.name).is_none())
        };
        let new_entries: Vec<_> = listing.entries.iter().filter(is_new).collect();
        let message = cross_node_reads::find_message(&new_entries);
        self.tracker.notes.extend(message.map(|message| (KEY.into(), message)));
    }

    /// Makes a further copy of the newest save due, if its late files need one.
    fn check_late_files(
        &mut self,
        (plan, listing): (&Plan, &Listing),
        (now_ms, ranks): (u64, Ranks),
    ) -> io::Result<()> {
        let has_save = self.captured_report.is_some() || self.tracker.is_between_saves();
        let is_awaited = self.tracker.due.is_some_and(|(due, _)| due > self.captured_sequence);
        let mut late =
            if has_save && !is_awaited { self.late_entries(listing) } else { Vec::new() };
        late.retain(|(name, _)| !listing::is_in_temporary(name));
        let mut shards = BTreeSet::new();
        if let Some((path, step, is_reporter)) =
            self.captured_report.as_ref().filter(|_| !late.is_empty())
        {
            let files = (plan, listing, &self.tracker);
            let save =
                ReportedSave::find(files, Some((path, *step)), /* has_succeeded */ false)?;
            let own = late.iter().filter(|(name, entry)| save.is_own(name, entry));
            shards = own.map(|(name, _)| name.as_str()).collect();
            // Only a format leaves it open when the other ranks finish, and Lightning reuses names.
            let may_add_shards =
                plan.parse_format().is_some_and(|it| it != CheckpointFormat::Lightning);
            let is_replaced = !shards.is_empty() && (!may_add_shards || save.has_later_checkpoint)
                || save.own_entries().next().is_none()
                    && (*is_reporter || save.has_later_checkpoint);
            let needs_copy = |(name, entry): &(&String, &Entry)| {
                save.includes(name, entry) && (plan.is_output(name) || !save.has_later_checkpoint)
            };
            late.retain(|file| !is_replaced && needs_copy(file));
        }
        let is_urgent = |name: &str| shards.contains(name) && !names::is_log(name);
        if self.late_files.are_due(&late, is_urgent, (now_ms, ranks != Ranks::Running)) {
            self.tracker.request_snapshot(now_ms);
        }
        Ok(())
    }
}

impl Store {
    pub(super) fn of(shim_dir: &Path) -> Store {
        let separate = Some(shim_dir.join(CAPTURE_STATE_DIR)).filter(|path| path.is_dir());
        Store {
            directory: separate
                .unwrap_or_else(|| Directories::root_on_node(shim_dir).join(STATE_DIR)),
            shim_dir: shim_dir.into(),
        }
    }

    /// Whether the restore has finished, so that the ranks can start.
    fn exists(&self) -> bool {
        self.directory.join(STATE_FILE).exists()
    }

    /// The plan, once the ranks may run. Creates the state of an assignment that was adopted.
    pub(super) fn plan(&self) -> io::Result<Option<Plan>> {
        let plan = match Plan::read(&self.shim_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            plan => plan?,
        };
        if let Some(started_at) = plan.adopted_start.filter(|_| !self.exists()) {
            fs::create_dir_all(&self.directory)?;
            let lock = File::open(&self.directory)?;
            lock.lock()?;
            if !self.exists() {
                let listing = Listing::read(&plan)?;
                self.write(&Tracking::adopt(&plan, &listing, listing::to_ns(started_at)))?;
            }
        }
        Ok(self.exists().then_some(plan))
    }

    pub(super) fn write(&self, state: &Tracking) -> io::Result<()> {
        self.write_bytes(&minicbor::to_vec(state).map_err(io::Error::other)?)
    }

    /// Calls `change` with the state, under a lock, and stores the changes.
    pub(super) fn update<T>(
        &self,
        change: impl FnOnce(&mut Tracking) -> io::Result<T>,
    ) -> io::Result<T> {
        let lock = File::open(&self.directory)?;
        lock.lock()?;
        let old_bytes = fs::read(self.directory.join(STATE_FILE))?;
        let mut state = minicbor::decode(&old_bytes).map_err(io::Error::other)?;
        let result = change(&mut state)?;
        let bytes = minicbor::to_vec(&state).map_err(io::Error::other)?;
        if bytes != old_bytes {
            self.write_bytes(&bytes)?;
        }
        Ok(result)
    }

    /// Lists the files, and advances the tracker. After the ranks have exited, only returns their
    /// last listing.
    pub(super) fn scan(
        &self,
        plan: &Plan,
        state: &mut Tracking,
        (now_ms, ranks): (u64, Ranks),
    ) -> io::Result<Listing> {
        if let Some(listing) = &state.final_listing {
            return Ok(listing.clone());
        }
        let tracker = &mut state.tracker;
        let listing = Listing::read(plan)?;
        let has_exited = ranks != Ranks::Running;
        if has_exited {
            tracker.keep_open_logs();
        }
        tracker.record(compare((plan, &listing), tracker, has_exited), now_ms);
        if plan.position == 0 && plan.node_count > 1 {
            tracker.record_save_directories(&listing);
        }
        if tracker.may_settle(now_ms, has_exited) {
            let was_restored = tracker.restored.is_some();
            // Until the last scan, it is unknown how the ranks that are ending have exited.
            let ranks = if !has_exited && self.shim_dir.join(RANKS_ENDING_FILE).exists() {
                Ranks::Killed
            } else {
                ranks
            };
            let checks = self.run_checks(plan, tracker, &listing, ranks);
            tracker.settle(&checks, now_ms, has_exited);
            if was_restored && tracker.restored.is_none() {
                let _ = fs::remove_dir_all(self.directory.join(WITNESS_DIR));
            }
        }
        tracker.handle_timeouts(now_ms);
        let may_save_database = tracker.may_save_database(now_ms, has_exited);
        let stays_open = |name: &str| tracker.files.get(name).is_some_and(|file| file.is_database);
        if let Some(commits) = tracker.commits.as_mut().filter(|_| may_save_database)
            && commits.update(&listing, stays_open, now_ms)
        {
            tracker.history.save_count += 1;
            tracker.request_snapshot(now_ms);
        }
        state.check_late_files((plan, &listing), (now_ms, ranks))?;
        state.note_cross_node_reads(plan, &listing);
        Ok(listing)
    }

    /// Whether the job has read a restored file; `None` if that is unknown, or it has saved since.
    pub(super) fn has_read_restored(&self) -> Option<bool> {
        let witnesses = fs::read_dir(self.directory.join(WITNESS_DIR)).into_iter().flatten();
        let access_times =
            witnesses.flatten().filter_map(|file| Some(file.metadata().ok()?.atime()));
        access_times.max().map(|seconds| seconds > UNREAD_SECONDS)
    }

    fn write_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        let new_path = self.directory.join("state.new");
        fs::write(&new_path, bytes)?;
        fs::rename(new_path, self.directory.join(STATE_FILE))
    }

    fn run_checks(
        &self,
        plan: &Plan,
        tracker: &Tracker,
        listing: &Listing,
        ranks: Ranks,
    ) -> Checks {
        let burst_names = || tracker.burst.iter().flat_map(|burst| &burst.files);
        let is_truncated = |name: &&String| {
            let file = listing.entries.get(*name).filter(|entry| entry.kind == Kind::File);
            // A file that has just been deleted shows as a change in the next scan.
            file.is_some_and(|file| {
                !integrity::is_complete(&file.path()).unwrap_or(true)
                    || may_be_interrupted(tracker, name, ranks)
                        && !integrity::shows_its_end(&file.path())
            })
        };
        let new_names: Vec<&String> = burst_names().chain(tracker.history.save.keys()).collect();
        Checks {
            truncated_name: burst_names().find(is_truncated).cloned(),
            declared_names: declared_names(plan, &new_names),
            is_gang: plan.node_count > 1,
            has_read_restored: self.has_read_restored(),
        }
    }
}

/// Whether the ranks may have stopped while they wrote a file of the burst. Their exit closes it.
fn may_be_interrupted(tracker: &Tracker, name: &str, ranks: Ranks) -> bool {
    let (Some(burst), Some(file)) = (&tracker.burst, tracker.files.get(name)) else { return false };
    let was_open = burst.opened_files.contains(name);
    let saved = tracker.history.save.get(name);
    let was_emptied = file.version.len == 0 && saved.is_some_and(|it| it.version.len > 0);
    match ranks {
        Ranks::Running => false,
        // A signal handler may exit in the middle of a save, or may itself write new files.
        Ranks::Exited => was_open && saved.is_some_and(|it| it.version.inode == file.version.inode),
        Ranks::Killed => was_open || file.content.is_binary || was_emptied,
    }
}

/// A checksum of the names and versions of this node's files.
pub(super) fn checksum(tracker: &Tracker, listing: &Listing) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for file in listing.files().filter(|(name, entry)| tracker.is_own(name, entry.version)) {
        let (name, Entry { version, .. }) = file;
        hasher.update(&minicbor::to_vec((name, version)).expect("writing to memory does not fail"));
    }
    hasher.finalize()
}

/// Inspects the files that may be state files, if they have changed or were open.
fn compare((plan, listing): (&Plan, &Listing), tracker: &Tracker, has_exited: bool) -> Scan {
    let needs_inspection = |(name, entry): &(&String, &Entry)| {
        let tracked = tracker.files.get(*name);
        // The exit closes a database, which does not make it a save.
        !(plan.is_reported
            || entry.is_companion
            || has_exited && tracked.is_some_and(|old| old.is_database))
            && tracked.is_none_or(|old| old.version != entry.version || old.open_since_ms.is_some())
            && !names::is_log(name)
    };
    let mut files: Vec<_> = listing.files().filter(needs_inspection).collect();
    files.sort_by_key(|(_, entry)| entry.version.modified_ns);
    let writers = writers::find(&files);
    let inspect = |(name, entry): (&String, &Entry)| {
        let old = tracker.files.get(name);
        ScannedFile {
            name: name.clone(),
            version: entry.version,
            content: entry.read_content(),
            is_open: writers.contains_key(name),
            is_updated_in_place: writers.get(name).is_some_and(|writers| writers.can_read)
                && entry.version.len > 0
                && integrity::may_be_updated_in_place(&entry.path()),
            is_appended: old.is_some_and(|old| entry.extends(old.version, old.content)),
        }
    };
    let is_file =
        |name| listing.entries.get(name).is_some_and(|entry| entry.kind != Kind::Directory);
    Scan {
        files: files.into_iter().map(inspect).collect(),
        missing: tracker.files.keys().filter(|name| !is_file(*name)).cloned().collect(),
        temporary_modified_ns: listing.temporary_modified_ns,
    }
}

/// The complete checkpoints in the job's format that have any of `new_names`, the best first.
fn declared_names(plan: &Plan, new_names: &[&String]) -> Option<Vec<String>> {
    let format = plan.parse_format()?;
    let visibility =
        if plan.node_count > 1 { Visibility::FilesOfThisNode } else { Visibility::FilesOfAllNodes };
    let mut complete = Vec::new();
    // A checkpoint may be in any directory above a new file.
    let parents = new_names.iter().flat_map(|name| names::ancestors(name).chain([""]));
    let parents = parents.collect::<BTreeSet<_>>().into_iter().filter_map(|name| plan.locate(name));
    for root in parents.filter(|root| !root.is_output) {
        for candidate in layout::list_candidates(&format, &root.on_node).unwrap_or_default() {
            let Ok(rest) = candidate.path.strip_prefix(&root.on_node) else { continue };
            let name = names::join(&root.name, &names::to_text(rest.as_os_str()));
            if new_names.iter().any(|new_name| names::below(new_name, &name).is_some())
                && let Ok(Some(checkpoint)) =
                    layout::examine_candidate(&format, &candidate, visibility)
            {
                complete.push((checkpoint.preference_key(), name));
            }
        }
    }
    complete.sort();
    complete.dedup();
    Some(complete.into_iter().rev().map(|(_, name)| name).collect())
}
