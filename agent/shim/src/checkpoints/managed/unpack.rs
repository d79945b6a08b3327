//! Restores a checkpoint: unpacks its parts, one after another, into one directory.
//!
//! Existing files are never overwritten. So if several parts have the same path, the first part's
//! file is kept, and unpacking a part again completes an interrupted restore.

use super::{PartOwner, Scope, UnpackOutcome, error_at, foreign};
use crate::checkpoints::layout::{self, LAST_CKPT};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_common::spec::policy::CheckpointFormat;
use yard_runtime::archive::{ArchiveError, ContentId, Entry, EntryKind, Manifest, StreamReader};
use yard_runtime::digest::Hash;

/// The name under which a file is written until its hash is verified.
const PARTIAL_FILE: &str = ".yard-partial";

/// Unpacks one part.
pub(in crate::checkpoints) fn unpack_part(
    stream: impl Read,
    manifest_hash: Hash,
    directory: &Path,
    owner: PartOwner,
) -> io::Result<UnpackOutcome> {
    let result = open(stream, manifest_hash).and_then(|reader| {
        let manifest = reader.manifest().clone();
        unpack_entries(&manifest, reader, directory, owner)
    });
    outcome_of(result, directory)
}

/// Creates the files of a part that have their contents in a shared archive. The stream has the
/// part's manifest, and then that archive.
pub(in crate::checkpoints) fn unpack_shared(
    mut stream: impl Read,
    [part_hash, shared_hash]: [Hash; 2],
    directory: &Path,
) -> io::Result<UnpackOutcome> {
    let part_manifest = open(&mut stream, part_hash).map(|reader| reader.manifest().clone());
    let result = part_manifest.and_then(|manifest| {
        unpack_entries(&manifest, open(stream, shared_hash)?, directory, PartOwner::OtherNode)
    });
    outcome_of(result, directory)
}

fn open<R: Read>(stream: R, manifest_hash: Hash) -> Result<StreamReader<R>, ArchiveError> {
    // A part is uploaded like an evacuated output, so the same limit applies to its manifest.
    let reader = StreamReader::open(stream, EVACUATED_LIST_BYTES_MAX)?;
    if reader.manifest_hash() != manifest_hash {
        return Err(ArchiveError::Damaged(manifest_hash));
    }
    Ok(reader)
}

fn outcome_of(
    result: Result<Option<PathBuf>, ArchiveError>,
    directory: &Path,
) -> io::Result<UnpackOutcome> {
    let _ = fs::remove_file(directory.join(PARTIAL_FILE));
    match result {
        Ok(conflict) => Ok(UnpackOutcome::Unpacked { conflict }),
        Err(ArchiveError::Stream(error)) if error.kind() == ErrorKind::UnexpectedEof => {
            Ok(UnpackOutcome::Interrupted)
        }
        Err(ArchiveError::Stream(error)) => Err(error),
        Err(ArchiveError::File(path, error)) => Err(error_at(&path)(error)),
        Err(_) => Ok(UnpackOutcome::Damaged),
    }
}

/// Returns the path to resume from. If a Lightning checkpoint was restored without a `last.ckpt`,
/// copies the checkpoint to that name, which training scripts load. `last.ckpt` is missing if the
/// job reported the checkpoint before Lightning had written `last.ckpt`.
pub(super) fn finish_restore(scope: &Scope) -> io::Result<PathBuf> {
    let path = scope.checkpoint.as_ref().map(|(path, _)| path.clone()).unwrap_or_default();
    let checkpoint = scope.directory.join(&path);
    let last_ckpt = checkpoint.with_file_name(LAST_CKPT);
    if scope.parse_format() != Some(CheckpointFormat::Lightning) || last_ckpt.exists() {
        let load_path = layout::path_to_load(&checkpoint);
        let is_prefix = load_path != checkpoint;
        return Ok(if is_prefix {
            path.with_file_name(layout::file_name(&load_path))
        } else {
            path
        });
    }
    // Copy rather than link: Lightning may overwrite `last.ckpt` in place.
    let copy = || {
        // Copy to a temporary name, since the next restore would keep a truncated `last.ckpt`.
        let partial_path = last_ckpt.with_file_name(PARTIAL_FILE);
        let _ = fs::remove_dir_all(&partial_path);
        copy_tree(&checkpoint, &partial_path)?;
        // `last.ckpt` may be a dangling symlink to a checkpoint that was not restored.
        let _ = fs::remove_file(&last_ckpt);
        fs::rename(&partial_path, &last_ckpt)
    };
    copy().map_err(error_at(&last_ckpt))?;
    Ok(path.with_file_name(LAST_CKPT))
}

/// Creates the entries of a part that do not exist yet, except the files whose contents `reader`
/// lacks. Returns the path of the first conflict, if any: a file that already exists with another
/// size, or a directory that exists as another type.
fn unpack_entries(
    manifest: &Manifest,
    mut reader: StreamReader<impl Read>,
    directory: &Path,
    owner: PartOwner,
) -> Result<Option<PathBuf>, ArchiveError> {
    let path_of = |entry: &Entry| directory.join(OsStr::from_bytes(&entry.path));
    let file_error = |path: &Path, error| ArchiveError::File(path.into(), error);
    fs::create_dir_all(directory).map_err(|error| file_error(directory, error))?;
    // A part's owner is the node that captures its files again in later checkpoints. Record the
    // paths in this node's parts, so that all other restored files can be marked as foreign.
    if owner == PartOwner::ThisNode {
        foreign::record_owned_part(directory, manifest)
            .map_err(|error| file_error(directory, error))?;
    }
    let mut conflict = None;
    // For each content, the files to create with it: their paths, and whether they are executable.
    let mut missing_files: HashMap<ContentId, Vec<(PathBuf, bool)>> = HashMap::new();
    // A directory is skipped, with its contents, if an earlier part has created a file or a symlink
    // at its path. A write through such a symlink could end up outside the checkpoint directory.
    let mut skipped_directories: HashSet<PathBuf> = HashSet::new();
    for entry in manifest.entries() {
        let path = path_of(entry);
        if path.ancestors().any(|ancestor| skipped_directories.contains(ancestor)) {
            continue;
        }
        match (&entry.kind, path.symlink_metadata()) {
            (EntryKind::Directory, Ok(existing)) if !existing.is_dir() => {
                conflict = conflict.or(Some(OsStr::from_bytes(&entry.path).into()));
                skipped_directories.insert(path);
            }
            (EntryKind::File { content, .. }, Ok(existing)) if existing.len() != content.len => {
                conflict = conflict.or(Some(OsStr::from_bytes(&entry.path).into()));
            }
            (_, Ok(_)) => {}
            (EntryKind::File { content, executable }, Err(_)) => {
                missing_files.entry(*content).or_default().push((path, *executable));
            }
            (EntryKind::Directory, Err(_)) => {
                fs::create_dir(&path).map_err(|error| file_error(&path, error))?;
            }
            (EntryKind::Link(target), Err(_)) => {
                symlink(OsStr::from_bytes(target), &path)
                    .map_err(|error| file_error(&path, error))?;
            }
        }
    }
    let partial_path = directory.join(PARTIAL_FILE);
    // An interrupted `finish_restore` may have left a directory there.
    let _ = fs::remove_dir_all(&partial_path);
    for content in reader.manifest().contents() {
        let paths = missing_files.remove(&content).unwrap_or_default();
        let Some((first_path, _)) = paths.first() else {
            reader.copy_next_content(&mut io::sink())?;
            continue;
        };
        let mut file =
            File::create(&partial_path).map_err(|error| file_error(first_path, error))?;
        reader.copy_next_content(&mut file)?;
        for (index, (path, is_executable)) in paths.iter().enumerate() {
            let publish = || {
                if index > 0 {
                    fs::copy(first_path, &partial_path)?;
                }
                let mode = if *is_executable { 0o755 } else { 0o644 };
                fs::set_permissions(&partial_path, fs::Permissions::from_mode(mode))?;
                fs::rename(&partial_path, path)
            };
            publish().map_err(|error| file_error(path, error))?;
        }
    }
    Ok(conflict)
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy_tree(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}
