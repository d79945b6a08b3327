//! Selects the files of this node's part of a checkpoint.
//!
//! **Invariant.** The part has the state files as one scan found them, or the capture fails. Logs
//! and outputs may be newer.

use super::archive::metadata::{EntryMetadata, PartMetadata};
use super::archive::writer::{SourceFile, error_at};
use super::files::integrity;
use super::files::listing::{self, Entry, Kind, Listing, Version};
use super::files::names::{self, ancestors};
use super::files::plan::Plan;
use super::retention::{self, Candidate};
use super::state::Tracking;
use super::trigger::tracker::{QUIET_MS, Tracker};
use super::trigger::{database, late_files};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_common::node_event::EventKind;
use yard_runtime::archive::{self, EntryKind};

/// A file that was modified this recently may change again during the capture.
pub(super) const RECENT_MS: u64 = 60_000;
/// The size up to which a recent state file, such as a pointer file, is copied aside first.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// How often a small file of an output is copied, in the hope that it does not change meanwhile.
const COPY_TRIES_MAX: u32 = 5;

/// The files of a part, as one scan found them.
pub(super) struct Selection {
    entries: BTreeMap<String, Entry>,
    /// The names of the entries that are copied as they are, even if they change.
    log_names: BTreeSet<String>,
    /// The files whose writers are frozen. Their versions do not show all changes.
    pub(super) frozen_names: BTreeSet<String>,
    metadata: PartMetadata,
    /// The saves that rank 0 has deleted. The part has a symlink with the metadata prefix to each,
    /// so that a restore and a download omit the shards that other nodes still had.
    deleted_directories: Vec<Box<str>>,
    /// The keys of the listed files, except those that a later copy must include.
    pub(super) keys: BTreeSet<u64>,
}

impl Selection {
    /// `open_names` has the companions that are open for writing. Also adds a note to the tracker
    /// if older saves are omitted.
    pub(super) fn new(
        (plan, state): (&Plan, &mut Tracking),
        mut listing: Listing,
        open_names: &BTreeSet<String>,
    ) -> Selection {
        let tracker = &mut state.tracker;
        // A temporary file that is being written belongs to the next save.
        listing.entries.retain(|name, entry| {
            let is_written = open_names.contains(name) || entry.is_newer_than(QUIET_MS);
            let is_temporary = entry.is_companion && listing::is_in_temporary(name);
            !is_temporary || !is_written || state.final_listing.is_some()
        });
        let keys = listing.files().map(|(name, entry)| late_files::key_of(name, entry)).collect();
        let omitted = omitted_entries(plan, tracker, &listing);
        if let Some(name) = omitted.first().filter(|_| plan.position == 0) {
            tracker.notes.entry("omitted".into()).or_insert_with(|| {
                EventKind::Checkpoint.note(format!(
                    "the copies omit older numbered saves, such as {name}; to include more, raise \
                     checkpoint.keep"
                ))
            });
        }
        let is_omitted =
            |name: &str| ancestors(name).chain([name]).any(|name| omitted.contains(name));
        let parents: BTreeSet<&str> =
            listing.entries.keys().flat_map(|name| ancestors(name)).collect();
        // An empty numbered directory is the start of the next save.
        let is_kept_directory = |name: &str| {
            let directory = format!("{name}/");
            !parents.contains(name)
                && names::numbered_entry(&directory, false).is_none_or(|save| save.name != name)
        };
        let mut names = BTreeSet::new();
        for (name, entry) in listing.entries.iter().filter(|(name, _)| !is_omitted(name)) {
            let is_included = match entry.kind {
                Kind::Directory => is_kept_directory(name),
                Kind::File | Kind::Link(_) => tracker.is_own(name, entry.version),
            };
            if is_included {
                names.extend(ancestors(name).chain([name.as_str()]).map(String::from));
            }
        }
        let mut entries = listing.entries;
        entries.retain(|name, _| names.contains(name));
        let describe = |(name, entry): (&String, &Entry)| {
            let is_binary = tracker.files.get(name).is_some_and(|file| file.content.is_binary);
            let modified_ns = entry.version.modified_ns;
            let is_inherited = state.inherited_keys.contains(&late_files::key_of(name, entry));
            (name.clone(), EntryMetadata { mode: entry.mode, modified_ns, is_binary, is_inherited })
        };
        let whiteouts = listing.whiteouts.into_iter().map(|name| (name, None));
        let metadata = PartMetadata {
            entries: entries.iter().map(describe).collect(),
            deleted: whiteouts.chain(tracker.deleted.clone()).collect(),
            history: tracker.history.clone(),
            node_count: plan.node_count,
        };
        let database = tracker.saved_database();
        let is_saved =
            |name: &str| database == Some(names::database_of(name)) && !database::is_index(name);
        let is_log =
            |name: &str| open_names.contains(name) || !plan.is_reported && is_log(tracker, name);
        let log_names =
            entries.keys().filter(|name| is_log(name) && !is_saved(name)).cloned().collect();
        let (frozen_names, deleted_directories) =
            (BTreeSet::new(), tracker.deleted_directories.clone());
        Selection { entries, log_names, frozen_names, metadata, deleted_directories, keys }
    }

    /// Copies the files that may change soon to the directory `copies`. Fails with `NotFound` if a
    /// state file is no longer as it was listed.
    pub(super) fn regular_files(&self, plan: &Plan, copies: &Path) -> io::Result<Vec<SourceFile>> {
        let mut part = Vec::new();
        let regular_files = self.entries.iter().filter(|(_, entry)| entry.kind == Kind::File);
        for (index, (name, entry)) in regular_files.enumerate() {
            let is_log = self.log_names.contains(name);
            let may_change = is_log || entry.is_companion;
            let is_frozen = self.frozen_names.contains(name);
            let is_small = entry.version.len <= SMALL_FILE_BYTES_MAX;
            let is_copied = is_frozen || entry.is_newer_than(RECENT_MS) && (is_log || is_small);
            let location = if is_copied { copies.join(index.to_string()) } else { entry.path() };
            let copy = is_copied.then(|| copy_aside(entry, &location, is_log)).transpose();
            let found = copy.and_then(|copy| Ok((copy, location.symlink_metadata()?)));
            let (copied_version, metadata) = match found {
                Err(error) if may_change && error.kind() == ErrorKind::NotFound => continue,
                result => result.map_err(error_at(Path::new(name)))?,
            };
            let is_as_listed = copied_version.unwrap_or(Version::of(&metadata)) == entry.version;
            let may_grow = may_change && (is_copied || !integrity::is_written_whole(&location));
            if !is_as_listed && !may_grow {
                return Err(ErrorKind::NotFound.into());
            }
            let is_shareable = is_as_listed && !is_frozen && !(is_log && is_copied);
            let mut file = SourceFile::new(names::to_path(name), location, metadata);
            file.may_grow = may_grow;
            file.version = is_shareable.then_some(entry.version);
            part.push(file);
        }
        if !self.entries.is_empty() || !self.metadata.deleted.is_empty() {
            let name = format!("{SNAPSHOT_METADATA_PREFIX}{}", plan.position);
            let location = copies.join(&name);
            fs::write(&location, minicbor::to_vec(&self.metadata).map_err(io::Error::other)?)?;
            part.push(SourceFile::new(name.into(), location.clone(), location.metadata()?));
        }
        Ok(part)
    }

    pub(super) fn directories_and_links(&self, plan: &Plan) -> Vec<archive::Entry> {
        let to_bytes = |path: PathBuf| path.into_os_string().into_vec();
        // The parents of a root are not listed.
        let mut kinds: BTreeMap<&str, EntryKind> = self
            .entries
            .keys()
            .flat_map(|name| ancestors(name))
            .map(|name| (name, EntryKind::Directory))
            .collect();
        for (name, entry) in &self.entries {
            match &entry.kind {
                Kind::File => {}
                Kind::Directory => drop(kinds.insert(name, EntryKind::Directory)),
                Kind::Link(target) => {
                    let target = portable_target(plan, name, names::to_path(target));
                    kinds.insert(name, EntryKind::Link(to_bytes(target)));
                }
            }
        }
        let to_entry = |(name, kind)| archive::Entry { path: to_bytes(names::to_path(name)), kind };
        let deletions = self.deleted_directories.iter().enumerate().map(|(index, name)| {
            let path = format!("{SNAPSHOT_METADATA_PREFIX}deleted-{index}").into();
            archive::Entry { path, kind: EntryKind::Link(to_bytes(names::to_path(name))) }
        });
        kinds.into_iter().map(to_entry).chain(deletions).collect()
    }
}

pub(super) fn is_log(tracker: &Tracker, name: &str) -> bool {
    names::is_log(name) || tracker.files.get(name).is_some_and(|file| file.is_log)
}

fn omitted_entries(plan: &Plan, tracker: &Tracker, listing: &Listing) -> BTreeSet<String> {
    let Some(keep_count) = plan.keep_count else { return BTreeSet::new() };

    let state_files = listing.files().filter(|(name, entry)| {
        !plan.is_output(name)
            && if plan.is_reported {
                !names::is_log(name)
            } else {
                !entry.is_companion && !is_log(tracker, name)
            }
            && tracker.is_own(name, entry.version)
    });
    let candidates: Vec<Candidate<'_>> = state_files
        .map(|(name, entry)| Candidate { name, entry, is_binary: entry.read_content().is_binary })
        .collect();
    let mut omitted = retention::omitted_entries(&candidates, keep_count);
    // One save may have several entries of a series, if `checkpoint.keep` applies to its shards.
    omitted.retain(|entry| {
        !listing.below(entry).any(|(name, entry)| {
            tracker.history.save.contains_key(name) || plan.is_reported && !entry.is_companion
        })
    });
    omitted
}

/// Copies a file that may change soon, and returns its version after the copy.
fn copy_aside(entry: &Entry, destination: &Path, is_log: bool) -> io::Result<Version> {
    let mut version = entry.version;
    for _ in 0..if entry.is_companion && !is_log { COPY_TRIES_MAX } else { 1 } {
        let source = integrity::open_nonblocking(&entry.path())?;
        let metadata = source.metadata()?;
        let _ = fs::remove_file(destination);
        let mut copy = File::create(destination)?;
        copy.set_permissions(metadata.permissions())?;
        io::copy(&mut (&source).take(metadata.len()), &mut copy)?;
        version = Version::of(&source.metadata()?);
        // A file that is overwritten is empty for a moment.
        if version == Version::of(&metadata) && (version.len > 0 || entry.version.len == 0) {
            break;
        }
    }
    Ok(version)
}

/// Makes an absolute target relative if it is in the same root as its symlink, so that the link
/// also works in a download.
fn portable_target(plan: &Plan, link_name: &str, target: PathBuf) -> PathBuf {
    let relative_target = plan.roots.iter().find_map(|root| {
        let depth = names::below(link_name, &root.name)?.matches('/').count();
        let rest = target.strip_prefix(&root.in_job).ok()?;
        Some(Path::new(&"../".repeat(depth)).join(rest)).filter(|path| path != Path::new(""))
    });
    relative_target.unwrap_or(target)
}
