//! Selects the files of this node's part of a snapshot, and has them written to archives.
//!
//! **Invariant.** The part has the state files as one scan found them, or the capture fails. Logs
//! and outputs may be newer.

use super::super::archive_writer::{self, SourceFile};
use super::super::integrity;
use super::archives::{self, Destination, PartFiles};
use super::database;
use super::listing::{Entry, Kind, Listing, Version};
use super::metadata::{EntryMetadata, PartMetadata};
use super::names;
use super::plan::Plan;
use super::retention::{self, Candidate};
use super::state::{self, Tracking};
use super::tracker::Tracker;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_common::node_event::EventKind;
use yard_core::checkpoints::Archive;
use yard_runtime::archive::{self, EntryKind};

/// A file that was modified this recently may change again during the capture.
const RECENT_MS: u64 = 60_000;
/// The size up to which a recent state file, such as a pointer file, is copied aside first.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// How often a small file of an output is copied, in the hope that it does not change meanwhile.
const COPY_TRIES_MAX: u32 = 5;

/// The files of a part, as one scan found them.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) entries: BTreeMap<String, Entry>,
    /// The names of the entries that are copied as they are, even if they change.
    pub(super) log_names: BTreeSet<String>,
    pub(super) metadata: PartMetadata,
    pub(super) checksum: u32,
}

impl Selection {
    /// Also adds a note to the tracker if older saves are omitted.
    pub(super) fn new(plan: &Plan, state: &mut Tracking, listing: Listing) -> Selection {
        let tracker = &mut state.tracker;
        let checksum = state::checksum(tracker, &listing);
        let omitted = omitted_entries(plan, tracker, &listing);
        if let Some(name) = omitted.first().filter(|_| plan.position == 0) {
            tracker.notes.entry("omitted".into()).or_insert_with(|| {
                EventKind::Checkpoint.note(format!(
                    "snapshots omit older numbered saves, such as {name}; to include more, raise \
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
            !parents.contains(name) && names::numbered_entry(&format!("{name}/"), false).is_none()
        };
        let mut names = BTreeSet::new();
        for (name, entry) in listing.entries.iter().filter(|(name, _)| !is_omitted(name)) {
            let is_included = match entry.kind {
                Kind::Directory => is_kept_directory(name),
                Kind::File | Kind::Link(_) => state::is_own(tracker, name, entry),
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
            (name.clone(), EntryMetadata { mode: entry.mode, modified_ns, is_binary })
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
            |name: &str| database == Some(database::main_file(name)) && !database::is_index(name);
        let logs = entries.keys().filter(|name| is_log(tracker, name) && !is_saved(name));
        Selection { log_names: logs.cloned().collect(), entries, metadata, checksum }
    }

    /// Writes the archives, of which at most `shared_count_max` are shared. Returns `None` if the
    /// job has changed a file meanwhile.
    pub(super) fn write(
        &self,
        plan: &Plan,
        (state_directory, shared_count_max): (&Path, usize),
        destination: Destination<'_>,
    ) -> io::Result<Option<Archive>> {
        // A node runs one capture of an assignment at a time. A killed one leaves its copies.
        let copies = state_directory.join("copies");
        let _ = fs::remove_dir_all(&copies);
        fs::create_dir_all(&copies)?;
        let result = self.regular_files(plan, &copies).and_then(|files| {
            let other_entries = self.directories_and_links(plan);
            let part = (&other_entries[..], files);
            archives::write_part(part, shared_count_max, state_directory, destination)
        });
        let _ = fs::remove_dir_all(&copies);
        match result {
            Err(error)
                if [ErrorKind::NotFound, ErrorKind::UnexpectedEof].contains(&error.kind()) =>
            {
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Fails with `NotFound` if a state file is no longer as it was listed.
    fn regular_files(&self, plan: &Plan, copies: &Path) -> io::Result<PartFiles<'_>> {
        let now_ms = yard_agent_sys::wall_ms();
        let is_recent = |entry: &Entry| {
            u64::try_from(entry.version.modified_ns / 1_000_000).unwrap_or(0) + RECENT_MS > now_ms
        };
        let mut part = PartFiles::default();
        let regular_files = self.entries.iter().filter(|(_, entry)| entry.kind == Kind::File);
        for (index, (name, entry)) in regular_files.enumerate() {
            let is_log = self.log_names.contains(name);
            let may_change = is_log || entry.is_output;
            let is_copied =
                is_recent(entry) && (is_log || entry.version.len <= SMALL_FILE_BYTES_MAX);
            let location = if is_copied { copies.join(index.to_string()) } else { entry.path() };
            let copy = is_copied.then(|| copy_aside(entry, &location, is_log)).transpose();
            let found = copy.and_then(|copy| Ok((copy, location.symlink_metadata()?)));
            let (copied_version, metadata) = match found {
                Err(error) if may_change && error.kind() == ErrorKind::NotFound => continue,
                result => result.map_err(archive_writer::error_at(Path::new(name)))?,
            };
            let is_as_listed = copied_version.unwrap_or(Version::of(&metadata)) == entry.version;
            let may_grow = may_change && (is_copied || !integrity::is_written_whole(&location));
            if !is_as_listed && !may_grow {
                return Err(ErrorKind::NotFound.into());
            }
            if is_as_listed && !(is_log && is_copied) {
                part.shareable.insert(part.files.len(), (entry.version, name));
            }
            let mut file = SourceFile::new(names::to_path(name), location, metadata);
            file.may_grow = may_grow;
            part.files.push(file);
        }
        if !self.entries.is_empty() || !self.metadata.deleted.is_empty() {
            let name = format!("{SNAPSHOT_METADATA_PREFIX}{}", plan.position);
            let location = copies.join(&name);
            fs::write(&location, minicbor::to_vec(&self.metadata).map_err(io::Error::other)?)?;
            part.files.push(SourceFile::new(name.into(), location.clone(), location.metadata()?));
        }
        Ok(part)
    }

    fn directories_and_links(&self, plan: &Plan) -> Vec<archive::Entry> {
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
        kinds.into_iter().map(to_entry).collect()
    }
}

fn is_log(tracker: &Tracker, name: &str) -> bool {
    names::is_log(name) || tracker.files.get(name).is_some_and(|file| file.is_log)
}

fn omitted_entries(plan: &Plan, tracker: &Tracker, listing: &Listing) -> BTreeSet<String> {
    let Some(keep_count) = plan.keep_count else { return BTreeSet::new() };

    let state_files = listing.files().filter(|(name, entry)| {
        !entry.is_output
            && !plan.is_output(name)
            && !is_log(tracker, name)
            && state::is_own(tracker, name, entry)
    });
    let candidates: Vec<Candidate<'_>> = state_files
        .map(|(name, entry)| {
            let is_binary = tracker.files.get(name).is_some_and(|file| file.content.is_binary);
            Candidate { name, entry, is_binary }
        })
        .collect();
    let mut omitted = retention::omitted_entries(&candidates, keep_count);
    // One save may have several entries of a series, if `checkpoint.keep` applies to its shards.
    omitted.retain(|entry| {
        !tracker.history.save.keys().any(|name| names::below(name, entry).is_some())
    });
    omitted
}

/// The directories that contain a name, outermost first.
fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(end, _)| &name[..end])
}

/// Copies a file that may change soon, and returns its version after the copy.
fn copy_aside(entry: &Entry, destination: &Path, is_log: bool) -> io::Result<Version> {
    let mut version = entry.version;
    for _ in 0..if entry.is_output && !is_log { COPY_TRIES_MAX } else { 1 } {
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
