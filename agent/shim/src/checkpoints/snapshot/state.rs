//! The persistent state of an assignment's snapshots, and the scan that advances it.
//!
//! Several processes use the state, one at a time, and any of them may be killed. So it is stored
//! in a file, which also outlives a restart of the agent.

use super::super::integrity;
use super::super::layout::{self, Visibility};
use super::super::managed::Directories;
use super::late_outputs::LateOutputs;
use super::listing::{self, Entry, Kind, Listing};
use super::names;
use super::plan::Plan;
use super::tracker::{Checks, Owner, Scan, ScannedFile, Tracker};
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::{CAPTURE_STATE_DIR, RANKS_ENDING_FILE};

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
    #[n(5)]
    #[cbor(default)]
    pub(super) late_outputs: LateOutputs,
}

/// The state of the ranks at a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ranks {
    Running,
    Exited,
    Killed,
}

/// Where an assignment's state is stored.
pub(super) struct Store {
    pub(super) directory: PathBuf,
    ranks_ending_file: PathBuf,
}

impl Store {
    pub(super) fn of(shim_dir: &Path) -> Store {
        let separate = Some(shim_dir.join(CAPTURE_STATE_DIR)).filter(|path| path.is_dir());
        Store {
            directory: separate
                .unwrap_or_else(|| Directories::root_on_node(shim_dir).join(STATE_DIR)),
            ranks_ending_file: shim_dir.join(RANKS_ENDING_FILE),
        }
    }

    /// Whether the restore has finished, so that the ranks can start.
    pub(super) fn exists(&self) -> bool {
        self.directory.join(STATE_FILE).exists()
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
        tracker.record(compare(tracker, &listing), now_ms);
        if tracker.may_settle(now_ms, has_exited) {
            let was_restored = tracker.restored.is_some();
            // Until the last scan, it is unknown how the ranks that are ending have exited.
            let ranks =
                if !has_exited && self.ranks_ending_file.exists() { Ranks::Killed } else { ranks };
            let checks = self.run_checks(plan, tracker, &listing, ranks);
            tracker.settle(&checks, now_ms, has_exited);
            if was_restored && tracker.restored.is_none() {
                let _ = fs::remove_dir_all(self.directory.join(WITNESS_DIR));
            }
        }
        tracker.handle_timeouts(now_ms);
        if tracker.may_save_database(now_ms)
            && tracker.commits.as_mut().is_some_and(|commits| commits.update(&listing, now_ms))
        {
            tracker.history.save_count += 1;
            tracker.request_snapshot(now_ms);
        }
        state.late_outputs.update(tracker, (plan, &listing), (now_ms, has_exited));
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
    match ranks {
        Ranks::Running => false,
        // A signal handler may exit in the middle of a save, or may itself write new files.
        Ranks::Exited => was_open && saved.is_some_and(|it| it.version.inode == file.version.inode),
        Ranks::Killed => was_open || file.content.is_binary,
    }
}

/// Whether this node captures a file: the job wrote it here, or it was restored from this node's
/// part.
pub(super) fn is_own(tracker: &Tracker, name: &str, entry: &Entry) -> bool {
    let tracked = tracker.files.get(name);
    tracked.is_none_or(|file| file.owner == Owner::ThisNode || file.version != entry.version)
}

/// A checksum of the names and versions of this node's files.
pub(super) fn checksum(tracker: &Tracker, listing: &Listing) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for file in listing.files().filter(|(name, entry)| is_own(tracker, name, entry)) {
        let (name, Entry { version, .. }) = file;
        hasher.update(&minicbor::to_vec((name, version)).expect("writing to memory does not fail"));
    }
    hasher.finalize()
}

/// Inspects the files that may be state files, if they have changed or were open.
fn compare(tracker: &Tracker, listing: &Listing) -> Scan {
    let needs_inspection = |(name, entry): &(&String, &Entry)| {
        let tracked = tracker.files.get(*name);
        !entry.is_output
            && tracked.is_none_or(|old| old.version != entry.version || old.open_since_ms.is_some())
            && !names::is_log(name)
    };
    let mut files: Vec<_> = listing.files().filter(needs_inspection).collect();
    files.sort_by_key(|(_, entry)| entry.version.modified_ns);
    let open_names = listing::open_for_writing(&files);
    let inspect = |(name, entry): (&String, &Entry)| {
        let old = tracker.files.get(name);
        ScannedFile {
            name: name.clone(),
            version: entry.version,
            content: entry.read_content(),
            is_open: open_names.contains(name),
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
    for root in plan.roots.iter().filter(|root| !root.is_output) {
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
    Some(complete.into_iter().rev().map(|(_, name)| name).collect())
}
