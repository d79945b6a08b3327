//! Moves a checkpoint that the agent has unpacked to the paths at which the job saved it, and
//! starts tracking those paths. This runs in the job's sandbox, as the last step before the ranks.

use super::archive::metadata::{EntryMetadata, PartMetadata};
use super::archive::unpack::unpack_order;
use super::archive::writer::error_at;
use super::files::listing::Listing;
use super::files::plan::{Directories, HIDDEN_OUTPUTS_NAME, OUTPUTS_NAME, Plan, Root};
use super::files::{layout, names};
use super::state::{STATE_DIR, Store, Tracking, UNREAD_SECONDS, WITNESS_DIR};
use super::trigger::late_files;
use super::trigger::tracker::{Owner, RestoredSave};
use crate::file_clock::wait_for_tick;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use yard_agent_sys::EXTRA_FD;
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;

/// How many of the newest entries get change times in the order of their modification times.
const ORDERED_ENTRIES_MAX: usize = 32;
/// How many restored files are watched for a read.
const WITNESSES_MAX: usize = 256;

/// The metadata of each part with its position, in the order in which the parts were unpacked.
type Parts = Vec<(u32, PartMetadata)>;

/// A restored file, symlink or directory.
struct Restored {
    path: PathBuf,
    owner: Owner,
    /// `None` if no part has it under this name.
    metadata: Option<EntryMetadata>,
}

pub(super) fn restore(plan: &Plan, shim_dir: &Path, now_ms: u64) -> io::Result<()> {
    let directory = plan.locate("").filter(|_| plan.is_reported).map(|root| root.on_node);
    let unpacked = directory.unwrap_or_else(|| Directories::root_on_node(shim_dir));
    let store = Store::of(shim_dir);
    fs::create_dir_all(&store.directory)?;
    let (mut parts, mut restored) = (Vec::new(), BTreeMap::new());
    if plan.is_resumed {
        let deleted_directories;
        (parts, deleted_directories) = take_metadata(plan.position, &unpacked)?;
        restored = move_into_place(plan, &unpacked, &parts)?;
        let _ = fs::remove_dir_all(unpacked.join(HIDDEN_OUTPUTS_NAME));
        repeat_deletions(plan, (&parts, &deleted_directories), &mut restored);
        apply_metadata(&restored, &store.directory)?;
    }
    let listing = Listing::read(plan)?;
    let mut state = Tracking::start(plan, &listing, |name, _| match restored.get(name) {
        Some(file) => Some((file.owner, file.metadata.is_some_and(|file| file.is_binary))),
        None if plan.is_reported && !plan.is_output(name) => None,
        None => Some((Owner::Code, false)),
    });
    let inherited = listing.files().filter(|(name, _)| {
        let was_inherited = |file: &Restored| file.metadata.is_some_and(|file| file.is_inherited);
        let is_result = plan.has_new_outputs && plan.is_output(name);
        restored.get(*name).is_some_and(|file| is_result || was_inherited(file))
    });
    state.inherited_keys = inherited.map(|(name, entry)| late_files::key_of(name, entry)).collect();
    let tracker = &mut state.tracker;
    // Each attempt gets the code again, so later snapshots must record these deletions too.
    tracker.deleted = parts.iter().flat_map(|(_, part)| part.deleted.clone()).collect();
    tracker.deleted.retain(|name, ns| ns.is_none() && !listing.entries.contains_key(name));
    if plan.is_reported {
        return store.write(&state);
    }
    if let Some((_, part)) = parts.iter().find(|(position, _)| *position == plan.position) {
        tracker.history = part.history.clone();
        tracker.history.forget_startup_files();
        // The gang must not wait for a node whose files were no save, such as a configuration.
        // Nor does a job repeat the final files of one that has succeeded.
        if part.node_count != plan.node_count
            || part.history.save_count == 0
            || plan.has_new_outputs
        {
            tracker.history.shapes.clear();
            tracker.history.save.clear();
        }
        // The next save has nothing to do with files that only another job's snapshot has.
        tracker.history.save.retain(|name, _| tracker.files.contains_key(name));
    }
    if plan.is_resumed {
        tracker.restored = Some(RestoredSave { name: plan.own_resume_name.clone() });
        tracker.newest.finished_at_ms = Some(now_ms).filter(|_| !tracker.history.save.is_empty());
        let mut slots = tracker.history.save_slots();
        slots.extend(tracker.history.resume_file(|_| true).map(|(name, _)| names::slot(name)));
        link_witnesses(plan, &restored, &slots, &store);
    }
    store.write(&state)
}

/// Deletes the files that the job had deleted, although its code or another node's part has them.
fn repeat_deletions(
    plan: &Plan,
    (parts, deleted_directories): (&Parts, &[String]),
    restored: &mut BTreeMap<String, Restored>,
) {
    for (name, modified_ns) in parts.iter().flat_map(|(_, part)| &part.deleted) {
        let restored_ns = restored.get(name).and_then(|file| Some(file.metadata?.modified_ns));
        let Some(root) = plan.locate(name).filter(|_| restored_ns == *modified_ns) else {
            continue;
        };
        let path = writable_path(&root);
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        // An empty directory could be taken for a save.
        let parents = path.ancestors().skip(1).take(name.matches('/').count());
        parents.filter(|_| modified_ns.is_some()).for_each(|parent| drop(fs::remove_dir(parent)));
    }
    // The other nodes had not deleted their shards yet. The newest save of each stays.
    for directory in deleted_directories {
        let mut saved_names = parts.iter().flat_map(|(_, part)| part.history.save.keys());
        if !saved_names.any(|name| names::below(name, directory).is_some())
            && let Some(file) = restored.get(directory)
        {
            let _ = fs::remove_dir_all(&file.path);
        }
    }
    restored.retain(|_, file| file.path.symlink_metadata().is_ok());
}

/// Reads and deletes the metadata files. Also returns the saves that rank 0 has deleted.
fn take_metadata(own_position: u32, unpacked: &Path) -> io::Result<(Parts, Vec<String>)> {
    let (mut parts, mut deleted_directories) = (Vec::new(), Vec::new());
    for entry in fs::read_dir(unpacked)?.collect::<io::Result<Vec<_>>>()? {
        let path = entry.path();
        let Some(suffix) = layout::file_name(&path).strip_prefix(SNAPSHOT_METADATA_PREFIX) else {
            continue;
        };
        if let Ok(position) = suffix.parse::<u32>() {
            parts.push((position, minicbor::decode(&fs::read(&path)?).map_err(io::Error::other)?));
        } else if let Ok(target) = fs::read_link(&path) {
            deleted_directories.push(names::to_text(target.as_os_str()));
        } else {
            continue;
        }
        fs::remove_file(path)?;
    }
    parts.sort_by_key(|(position, _)| unpack_order(*position, own_position));
    Ok((parts, deleted_directories))
}

fn move_into_place(
    plan: &Plan,
    unpacked: &Path,
    parts: &Parts,
) -> io::Result<BTreeMap<String, Restored>> {
    let mut restored = BTreeMap::new();
    let mut pending = vec![(String::new(), unpacked.to_path_buf())];
    while let Some((directory_name, directory)) = pending.pop() {
        for entry in fs::read_dir(&directory)?.collect::<io::Result<Vec<_>>>()? {
            let name = names::join(&directory_name, &names::to_text(&entry.file_name()));
            let is_internal = names::last_component(&name).starts_with(SNAPSHOT_METADATA_PREFIX);
            if name == STATE_DIR
                || is_internal && !(plan.is_reported && name == HIDDEN_OUTPUTS_NAME)
            {
                continue;
            }
            let is_directory = entry.file_type()?.is_dir();
            if is_directory {
                pending.push((name.clone(), entry.path()));
            }
            let part = parts.iter().find_map(|(at, part)| Some((*at, *part.entries.get(&name)?)));
            // If this gang is smaller than the one that saved, its first node owns the extra parts.
            let position = part.map(|(position, _)| position).filter(|at| *at < plan.node_count);
            let is_own = position.unwrap_or(0) == plan.position;
            let root = plan.locate(&name);
            let is_output = root.as_ref().is_some_and(|root| root.is_output);
            let is_other_output = !is_output
                && [OUTPUTS_NAME, HIDDEN_OUTPUTS_NAME]
                    .iter()
                    .any(|it| names::below(&name, it).is_some());
            // Each node stores its own files of an output. The parents of a root are in no part.
            if is_output && (!is_own || plan.has_new_outputs)
                || is_other_output
                || is_directory && part.is_none()
            {
                continue;
            }
            let root = root.ok_or_else(|| {
                io::Error::other(format!("{name} is outside checkpoint.path; add its directory"))
            })?;
            let path = writable_path(&root);
            place(&entry.path(), &path, is_directory).map_err(error_at(&root.in_job))?;
            // The `last.ckpt` that the restore has made has the shards of all nodes.
            let owner = if is_own && (part.is_some() || !plan.is_reported) {
                Owner::ThisNode
            } else {
                Owner::OtherNode
            };
            let metadata = part.map(|(_, metadata)| metadata);
            restored.insert(name, Restored { path, owner, metadata });
        }
    }
    Ok(restored)
}

/// A mounted image must be changed through its mount, and not in its writable layer.
fn writable_path(root: &Root) -> PathBuf {
    let image_root = PathBuf::from(format!("/proc/self/fd/{EXTRA_FD}"));
    root.in_image.as_ref().map_or(root.on_node.clone(), |path| image_root.join(path))
}

/// Moves a file or a symlink, or creates a directory. Replaces what the job's code has there.
fn place(source: &Path, destination: &Path, is_directory: bool) -> io::Result<()> {
    if source == destination {
        return Ok(());
    }
    destination.parent().map_or(Ok(()), fs::create_dir_all)?;
    match destination.symlink_metadata() {
        Ok(existing) if existing.is_dir() && is_directory => return Ok(()),
        Ok(existing) if existing.is_dir() => fs::remove_dir_all(destination)?,
        Ok(_) => fs::remove_file(destination)?,
        Err(_) => {}
    }
    if is_directory {
        return fs::create_dir(destination);
    }
    match fs::rename(source, destination) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            match fs::read_link(source) {
                Ok(target) => symlink(target, destination)?,
                Err(_) => drop(fs::copy(source, destination)?),
            }
            fs::remove_file(source)
        }
        result => result,
    }
}

/// Sets modes and times. Scripts find their newest checkpoint by its modification time, or by its
/// change time. The latter cannot be set, so the entries are changed from the oldest to the newest.
fn apply_metadata(restored: &BTreeMap<String, Restored>, clock: &Path) -> io::Result<()> {
    let clock = File::open(clock)?;
    let mut entries: Vec<&Restored> = restored.values().collect();
    entries.sort_by_key(|entry| entry.metadata.map(|metadata| metadata.modified_ns));
    for (index, Restored { path, metadata, .. }) in entries.iter().enumerate() {
        if index + ORDERED_ENTRIES_MAX >= entries.len() {
            wait_for_tick(clock.as_fd());
        }
        let current = path.symlink_metadata()?;
        let modified_ns = metadata.map_or(current.mtime() * 1_000_000_000, |old| old.modified_ns);
        let mode = metadata.map(|metadata| metadata.mode).filter(|_| !current.is_symlink());
        let result = mode
            .map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))
            .and_then(|()| set_times(path, modified_ns));
        // A directory of the image may belong to another user.
        if !current.is_dir() {
            result.map_err(error_at(path))?;
        }
    }
    Ok(())
}

/// Also marks the file as unread.
fn set_times(path: &Path, modified_ns: i64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: UNREAD_SECONDS, tv_nsec: 0 },
        last_modification: Timespec {
            tv_sec: modified_ns.div_euclid(1_000_000_000),
            tv_nsec: modified_ns.rem_euclid(1_000_000_000),
        },
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Links the newest restored state files into [`WITNESS_DIR`], if the file system records reads.
/// Only the best model and the files in `save_slots`, if that has any, count: a job that starts
/// over still reads other files, such as a cached vocabulary.
fn link_witnesses(
    plan: &Plan,
    restored: &BTreeMap<String, Restored>,
    save_slots: &BTreeSet<String>,
    store: &Store,
) {
    let probe = store.directory.join("probe");
    let records_reads = fs::write(&probe, "x").is_ok()
        && set_times(&probe, (UNREAD_SECONDS + 1) * 1_000_000_000).is_ok()
        && fs::read(&probe).is_ok()
        && probe.metadata().is_ok_and(|metadata| metadata.atime() > UNREAD_SECONDS);
    let directory = store.directory.join(WITNESS_DIR);
    if !records_reads || fs::create_dir(&directory).is_err() {
        return;
    }
    let is_binary = |file: &Restored| file.metadata.is_some_and(|metadata| metadata.is_binary);
    let has_binary = restored.values().any(is_binary);
    let mut files: Vec<(Option<i64>, PathBuf)> = restored
        .iter()
        .filter(|(name, file)| is_binary(file) == has_binary && !names::is_log(name))
        .filter(|(name, _)| {
            save_slots.is_empty() || names::is_best(name) || save_slots.contains(&names::slot(name))
        })
        .filter_map(|(name, file)| {
            let root = plan.locate(name).filter(|root| !root.is_output)?;
            let is_file = root.on_node.symlink_metadata().ok()?.is_file();
            is_file.then(|| (file.metadata.map(|metadata| metadata.modified_ns), root.on_node))
        })
        .collect();
    files.sort();
    // A link changes the change time, so keep the order of `apply_metadata`.
    let clock = File::open(&directory);
    for (index, (_, path)) in
        files.iter().enumerate().skip(files.len().saturating_sub(WITNESSES_MAX))
    {
        if let Ok(clock) = &clock
            && index + ORDERED_ENTRIES_MAX >= files.len()
        {
            wait_for_tick(clock.as_fd());
        }
        let _ = fs::hard_link(path, directory.join(index.to_string()));
    }
}
