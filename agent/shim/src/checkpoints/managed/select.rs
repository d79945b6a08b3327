//! Selects the files that this node contributes to a checkpoint.
//!
//! These files are the node's *part*. They come from the job's checkpoint directory, here just "the
//! directory". A part has the checkpoint's **own** files, and **companions**: all other files of
//! the directory. It omits only later checkpoints, which may be unfinished, and earlier ones beyond
//! `checkpoint.keep`.

use super::names::{self, Relation};
use super::pointers::{self, Pointer};
use super::{Scope, Survey, error_at};
use crate::checkpoints::integrity;
use crate::checkpoints::layout::{self, file_name, is_temporary};
use crate::checkpoints::pickle_prefix::PicklePrefix;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};
use yard_common::limits::EVACUATED_FILES_MAX;
use yard_common::spec::policy::CheckpointFormat;

/// How many bytes of `trainer_state.json` are searched for `best_model_checkpoint`, which is one of
/// its first keys.
const TRAINER_STATE_BYTES_MAX: u64 = 64 * 1024;

/// The files, directories and links of a part, by their paths relative to the directory.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) entries: BTreeMap<PathBuf, SelectedEntry>,
    /// Whether the directory has files of a later checkpoint.
    pub(super) has_later_checkpoint: bool,
    /// The entries of other checkpoints.
    pub(super) omitted_paths: BTreeSet<PathBuf>,
    pub(super) pointers: Vec<Pointer>,
}

#[derive(Debug)]
pub(super) struct SelectedEntry {
    pub(super) metadata: Metadata,
    /// Whether the entry is one of the checkpoint's own, and not a companion.
    pub(super) is_own: bool,
}

/// The topmost paths of the checkpoints in the directory. Each stands for everything below it too.
#[derive(Debug, Default)]
struct Roots {
    /// The paths of the checkpoint that is selected.
    own: BTreeSet<PathBuf>,
    /// The paths of other checkpoints, which are omitted.
    excluded: BTreeSet<PathBuf>,
    /// The paths of earlier checkpoints, each with a number that orders the checkpoints.
    earlier: BTreeMap<PathBuf, u64>,
    has_later_checkpoint: bool,
}

impl Scope {
    pub(super) fn parse_format(&self) -> Option<CheckpointFormat> {
        self.format.as_ref()?.parse().ok()
    }

    /// Makes the target of the symlink at `link` relative if it is inside the directory, so that
    /// the link also works in a download.
    pub(super) fn portable_link_target(&self, link: &Path, target: PathBuf) -> PathBuf {
        let Some(relative_target) = self.to_relative(&target) else { return target };
        let path_to_directory: PathBuf = link.components().skip(1).map(|_| "..").collect();
        Path::new(".").join(path_to_directory).join(relative_target)
    }

    /// Makes an absolute path relative to the directory; `None` if it is outside. The path may use
    /// the job's view of the directory, or the node's.
    fn to_relative(&self, path: &Path) -> Option<PathBuf> {
        let relative =
            path.strip_prefix(&self.job_directory).or(path.strip_prefix(&self.directory));
        relative.ok().map(Path::to_path_buf)
    }
}

impl Roots {
    /// Excludes an entry with a higher step. If the job has succeeded, an entry of a later
    /// checkpoint is kept instead: it is the job's result, such as a final model.
    fn add_higher_checkpoint(&mut self, scope: &Scope, path: PathBuf) {
        // A restored entry is never later, even if its number is higher: a job that starts from a
        // checkpoint may count its steps from 0 again.
        let metadata = scope.directory.join(&path).symlink_metadata();
        let is_restored = metadata.is_ok_and(|metadata| changed_at(&metadata) <= scope.restored_at);
        let is_later = !is_restored;
        if !(is_later && scope.has_succeeded) {
            self.has_later_checkpoint |= is_later;
            self.excluded.insert(path);
        }
    }

    /// Classifies a checkpoint of Lightning, whose name need not have a step, by its time.
    fn add_unnumbered_checkpoint(&mut self, scope: &Scope, path: PathBuf) {
        let modified_ns = |path: &Path| {
            let modified_at = scope.directory.join(path).metadata().ok()?.modified().ok()?;
            u64::try_from(modified_at.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_nanos()).ok()
        };
        let reported_ns = scope.checkpoint.as_ref().and_then(|(path, _)| modified_ns(path));
        match modified_ns(&path).filter(|ns| Some(*ns) <= reported_ns) {
            // Scripts would load an outdated `last.ckpt`. The restore replaces it.
            Some(ns) if file_name(&path) != layout::LAST_CKPT => {
                self.earlier.insert(path, ns);
            }
            None if scope.has_succeeded => {}
            Some(_) | None => _ = self.excluded.insert(path),
        }
    }

    /// Excludes the earlier checkpoints beyond `keep_count`, which includes the selected one.
    fn exclude_oldest(&mut self, keep_count: u32) {
        self.earlier.retain(|path, _| !self.own.contains(path));
        let numbers: BTreeSet<u64> = self.earlier.values().copied().collect();
        let newest_excluded = numbers.into_iter().nth_back(keep_count.saturating_sub(1) as usize);
        let oldest = self.earlier.iter().filter(|(_, number)| Some(**number) <= newest_excluded);
        self.excluded.extend(oldest.map(|(path, _)| path.clone()));
    }
}

impl Selection {
    /// The checkpoint's own entries.
    pub(super) fn own_entries(&self) -> impl Iterator<Item = (&PathBuf, &Metadata)> {
        let own_entries = self.entries.iter().filter(|(_, entry)| entry.is_own);
        own_entries.map(|(path, entry)| (path, &entry.metadata))
    }
}

/// Selects the entries of this node's part.
pub(super) fn select(scope: &Scope) -> io::Result<Selection> {
    let mut pointers = pointers::read_all(scope);
    let mut roots = find_roots(scope)?;
    pointers::resolve(scope, &mut pointers, &mut roots.excluded);
    // If a selected symlink points into an excluded checkpoint, include that checkpoint too. It may
    // contain further symlinks, so repeat until nothing is added.
    loop {
        let selection = walk(scope, &roots)?;
        let links = selection.entries.iter().filter(|(_, entry)| entry.metadata.is_symlink());
        let targets: Vec<PathBuf> =
            links.filter_map(|(path, _)| link_target(scope, path).ok().flatten()).collect();
        roots.excluded.retain(|root| !targets.iter().any(|target| target.starts_with(root)));
        if roots.excluded.len() == selection.omitted_paths.len() {
            return Ok(Selection { pointers, ..selection });
        }
    }
}

fn walk(scope: &Scope, roots: &Roots) -> io::Result<Selection> {
    let mut selection = Selection {
        entries: BTreeMap::new(),
        has_later_checkpoint: roots.has_later_checkpoint,
        omitted_paths: roots.excluded.clone(),
        pointers: Vec::new(),
    };
    let mut pending_directories = vec![(PathBuf::new(), roots.own.contains(Path::new("")))];
    while let Some((directory, is_directory_own)) = pending_directories.pop() {
        for name in list_names(&scope.directory.join(&directory))? {
            let path = directory.join(&name);
            let is_own = is_directory_own || roots.own.contains(&path);
            let leads_to_own = roots.own.iter().any(|own_root| own_root.starts_with(&path));
            let is_skipped = roots.excluded.contains(&path) || is_temporary(file_name(&path));
            if file_name(&path).starts_with(".yard-") || is_skipped && !is_own && !leads_to_own {
                continue;
            }
            let metadata = match scope.directory.join(&path).symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata.map_err(error_at(&path))?,
            };
            if metadata.is_dir() {
                pending_directories.push((path.clone(), is_own));
            } else if !metadata.is_file() && !metadata.is_symlink() {
                continue;
            }
            if selection.entries.len() >= EVACUATED_FILES_MAX {
                let message = format!("the directory has more than {EVACUATED_FILES_MAX} files");
                return Err(io::Error::other(message));
            }
            selection.entries.insert(path, SelectedEntry { metadata, is_own });
        }
    }
    Ok(selection)
}

/// All files and links below a directory, by their relative paths.
pub(super) fn list_all_files(directory: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut files = Vec::new();
    let mut pending_directories = vec![PathBuf::new()];
    while let Some(parent) = pending_directories.pop() {
        for name in list_names(&directory.join(&parent))? {
            let path = parent.join(name);
            let metadata = directory.join(&path).symlink_metadata().map_err(error_at(&path))?;
            if metadata.is_dir() {
                pending_directories.push(path);
            } else {
                files.push((path, metadata));
            }
        }
    }
    Ok(files)
}

/// Summarizes the companions and the omitted entries. A companion counts as new if it was created
/// or changed after `since`.
pub(super) fn survey(scope: &Scope, since: SystemTime) -> io::Result<Survey> {
    let selection = select(scope)?;
    let is_new = |metadata: &Metadata| !metadata.is_dir() && changed_at(metadata) > since;
    let mut companions = selection.entries.values().filter(|entry| !entry.is_own);
    Ok(Survey {
        has_new_files: companions.any(|entry| is_new(&entry.metadata)),
        companion: selection
            .entries
            .iter()
            .find(|(_, entry)| !entry.is_own && !entry.metadata.is_dir())
            .map(|(path, _)| path.to_string_lossy().into()),
        omitted_path: selection.omitted_paths.last().map(|path| path.to_string_lossy().into()),
    })
}

/// When a file was last written, renamed or linked. This is the file's `ctime`, which a program
/// cannot set, unlike the `mtime`.
pub(super) fn changed_at(metadata: &Metadata) -> SystemTime {
    let seconds = u64::try_from(metadata.ctime()).unwrap_or(0);
    let nanoseconds = u32::try_from(metadata.ctime_nsec()).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds)
}

fn find_roots(scope: &Scope) -> io::Result<Roots> {
    let mut roots = Roots::default();
    let format = scope.parse_format();
    if let Some(format) = &format {
        let step = scope.checkpoint.as_ref().map(|(_, step)| *step);
        // This loop finds the reported checkpoint too, which is removed below.
        for candidate in layout::list_candidates(format, &scope.directory)? {
            let Some(path) = scope.to_relative(&candidate.path) else { continue };
            match candidate.step {
                None => roots.add_unnumbered_checkpoint(scope, path),
                Some(number) if Some(number) < step => _ = roots.earlier.insert(path, number),
                Some(number) if Some(number) == step => {}
                Some(_) => roots.add_higher_checkpoint(scope, path),
            }
        }
    }
    let Some((reported_path, step)) = &scope.checkpoint else { return Ok(roots) };
    let path = normalize(reported_path);
    roots.own.extend(link_target(scope, &path)?);
    add_numbered_entries(&mut roots, scope, &path, *step)?;
    roots.own.insert(path.clone());
    scope.keep_count.into_iter().for_each(|count| roots.exclude_oldest(count));
    if let Some(best_path) = format.and_then(|format| best_checkpoint(scope, &format, &path)) {
        roots.excluded.remove(&best_path);
    }
    roots.excluded.retain(|path| !roots.own.contains(path));
    Ok(roots)
}

/// Classifies the entries next to the numbered component of `path` as own, or as belonging to other
/// checkpoints. The numbered component, such as `step-5` in `run/step-5/model.pt`, is the first
/// component with a step or epoch number, or else the last with any number.
///
/// This is needed even with a `checkpoint.format`, which finds the checkpoints but not the shards
/// that are stored next to them.
fn add_numbered_entries(
    roots: &mut Roots,
    scope: &Scope,
    path: &Path,
    step: u64,
) -> io::Result<()> {
    let has_number = |path: &&Path| file_name(path).contains(|c: char| c.is_ascii_digit());
    let has_counter = |path: &&Path| names::has_counter(file_name(path), step);
    let numbered_path = match scope.parse_format() {
        // Lightning numbers its directories by version rather than by step, and `find_roots` has
        // already classified all its checkpoints.
        Some(CheckpointFormat::Lightning) => None,
        Some(_) | None => {
            path.ancestors().filter(has_counter).last().or(path.ancestors().find(has_number))
        }
    };
    let Some(numbered_path) = numbered_path else { return Ok(()) };
    let parent = numbered_path.parent().unwrap_or(Path::new(""));
    let names = list_names(&scope.directory.join(parent))?;
    let names: Vec<&str> = names.iter().filter_map(|name| name.to_str()).collect();
    for (name, relation) in names.iter().zip(names::relate(&names, file_name(numbered_path), step))
    {
        match relation {
            Relation::Same if !is_temporary(name) => drop(roots.own.insert(parent.join(name))),
            Relation::Earlier(number) => _ = roots.earlier.insert(parent.join(name), number),
            Relation::Later => roots.add_higher_checkpoint(scope, parent.join(name)),
            Relation::Same | Relation::Unrelated => {}
        }
    }
    Ok(())
}

/// The target of a symlink, relative to the directory; `None` if `path` is not a symlink. Fails if
/// the target is outside the directory. A reported checkpoint may itself be a symlink, as
/// Lightning's `last.ckpt` is with `save_last="link"`.
fn link_target(scope: &Scope, path: &Path) -> io::Result<Option<PathBuf>> {
    let Ok(target) = fs::read_link(scope.directory.join(path)) else { return Ok(None) };
    let relative_target = if target.is_absolute() {
        scope.to_relative(&target)
    } else {
        Some(path.with_file_name(&target))
    };
    let outside_error = || {
        io::Error::other(format!(
            "{} is a symlink to {}; report the file itself, and save it in $YARD_CHECKPOINT_DIR",
            path.display(),
            target.display()
        ))
    };
    relative_target.and_then(|target| resolve_parents(&target)).map(Some).ok_or_else(outside_error)
}

/// Removes the `.` and `..` components of a relative path; `None` if it leaves the directory.
fn resolve_parents(path: &Path) -> Option<PathBuf> {
    let mut resolved_path = PathBuf::new();
    for component in normalize(path).components() {
        if component != Component::ParentDir {
            resolved_path.push(component);
        } else if !resolved_path.pop() {
            return None;
        }
    }
    Some(resolved_path)
}

/// The checkpoint with the best metric so far, as recorded in the checkpoint at `path`. Hugging
/// Face's Trainer and Lightning may load it when training ends.
fn best_checkpoint(scope: &Scope, format: &CheckpointFormat, path: &Path) -> Option<PathBuf> {
    let checkpoint = scope.directory.join(path);
    let best_path = match format {
        CheckpointFormat::HuggingFace => {
            let file = integrity::open_nonblocking(&checkpoint.join("trainer_state.json")).ok()?;
            let mut bytes = Vec::new();
            file.take(TRAINER_STATE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
            let text = String::from_utf8_lossy(&bytes);
            let (_, value) = text.split_once("\"best_model_checkpoint\": \"")?;
            value.split('"').next()?.to_string()
        }
        CheckpointFormat::Lightning => {
            let pickle_path =
                if checkpoint.is_dir() { checkpoint.join("meta.pt") } else { checkpoint };
            PicklePrefix::read(&pickle_path).ok()?.find_string("best_model_path")?
        }
        CheckpointFormat::Pattern(_) => return None,
    };
    // Use only the file name, since the recorded path may be from another node. Both frameworks
    // save the best checkpoint next to the others.
    Some(path.with_file_name(Path::new(&best_path).file_name()?))
}

/// Removes the `.` components of a relative path.
fn normalize(path: &Path) -> PathBuf {
    path.components().filter(|component| *component != Component::CurDir).collect()
}

/// The names in a directory. A directory that the job has deleted has none.
fn list_names(directory: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => {
            entries.map_err(error_at(directory))?.map(|entry| Ok(entry?.file_name())).collect()
        }
    }
}
