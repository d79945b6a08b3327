//! Restores a checkpoint: moves the contents that the agent has downloaded and verified to the
//! paths that its parts list.
//!
//! Existing files are never overwritten. So if several parts have the same path, the first part's
//! file is kept, and unpacking again completes an interrupted restore.

use super::{MANIFEST_SUFFIX, PartOwner, Scope, UnpackInput, error_at, foreign};
use crate::checkpoints::layout::{self, LAST_CKPT};
use rustix::fs::{CWD, Mode, OFlags, openat, renameat};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use yard_common::spec::policy::CheckpointFormat;
use yard_runtime::archive::{ContentId, EntryKind, Manifest};
use yard_runtime::digest::hex;

/// The name under which a file is written until it is complete.
const PARTIAL_FILE: &str = ".yard-partial";

struct Unpacker<'a> {
    input: &'a UnpackInput,
    downloads: &'a File,
    /// The path to which each content was moved.
    moved_contents: HashMap<ContentId, PathBuf>,
    /// A file that already exists with another size, or a directory that exists as another type.
    conflict: Option<PathBuf>,
}

/// Unpacks all parts from the directory `downloads`. Returns the path of the first conflict.
pub(super) fn unpack(input: &UnpackInput, downloads: &File) -> io::Result<Option<PathBuf>> {
    let directory = &input.directory;
    fs::create_dir_all(directory).map_err(error_at(directory))?;
    // An interrupted restore may have left a file or a directory there.
    let partial_path = directory.join(PARTIAL_FILE);
    let _ = fs::remove_file(&partial_path).or_else(|_| fs::remove_dir_all(&partial_path));
    let mut unpacker =
        Unpacker { input, downloads, moved_contents: HashMap::new(), conflict: None };
    for (hash, owner) in &input.parts {
        let mut bytes = Vec::new();
        unpacker.open_download(&(hex(hash) + MANIFEST_SUFFIX))?.read_to_end(&mut bytes)?;
        let manifest = Manifest::from_bytes(&bytes).map_err(io::Error::other)?;
        // A part's owner is the node that captures its files again in later checkpoints. Record the
        // paths in this node's parts, so that all other restored files can be marked as foreign.
        if *owner == PartOwner::ThisNode {
            foreign::record_owned_part(directory, &manifest).map_err(error_at(directory))?;
        }
        unpacker.create_entries(&manifest)?;
    }
    Ok(unpacker.conflict)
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

impl Unpacker<'_> {
    /// Creates the entries of a part that do not exist yet.
    fn create_entries(&mut self, manifest: &Manifest) -> io::Result<()> {
        // A directory is skipped, with its contents, if an earlier part has created a file or a
        // symlink at its path. A write through such a symlink could end up outside the directory.
        let mut skipped_directories: HashSet<PathBuf> = HashSet::new();
        for entry in manifest.entries() {
            let name = Path::new(OsStr::from_bytes(&entry.path));
            let path = self.input.directory.join(name);
            if path.ancestors().any(|ancestor| skipped_directories.contains(ancestor)) {
                continue;
            }
            match (&entry.kind, path.symlink_metadata()) {
                (EntryKind::Directory, Ok(existing)) if !existing.is_dir() => {
                    self.conflict.get_or_insert_with(|| name.into());
                    skipped_directories.insert(path);
                }
                (EntryKind::File { content, .. }, Ok(existing))
                    if existing.len() != content.len =>
                {
                    self.conflict.get_or_insert_with(|| name.into());
                }
                (_, Ok(_)) => {}
                (EntryKind::File { content, executable }, Err(_)) => {
                    self.create_file(*content, *executable, &path).map_err(error_at(&path))?;
                }
                (EntryKind::Directory, Err(_)) => fs::create_dir(&path).map_err(error_at(&path))?,
                (EntryKind::Link(target), Err(_)) => {
                    symlink(OsStr::from_bytes(target), &path).map_err(error_at(&path))?;
                }
            }
        }
        Ok(())
    }

    fn create_file(
        &mut self,
        content: ContentId,
        is_executable: bool,
        path: &Path,
    ) -> io::Result<()> {
        let permissions = Permissions::from_mode(if is_executable { 0o755 } else { 0o644 });
        let copy_from = |source: &mut dyn FnMut(&mut File) -> io::Result<u64>| {
            let partial_path = self.input.directory.join(PARTIAL_FILE);
            let mut copy = File::create(&partial_path)?;
            source(&mut copy)?;
            copy.set_permissions(permissions.clone())?;
            fs::rename(&partial_path, path)
        };
        if content.len == 0 {
            return copy_from(&mut |_| Ok(0));
        }
        // A copy, not a hard link: a change to one file must not affect the other.
        if let Some(first_path) = self.moved_contents.get(&content) {
            return copy_from(&mut |copy| io::copy(&mut File::open(first_path)?, copy));
        }
        let name = hex(&content.sha256);
        let mut download = match self.open_download(&name) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.input.may_omit_files => {
                return Ok(());
            }
            result => result?,
        };
        download.set_permissions(permissions.clone())?;
        match renameat(self.downloads, &name, CWD, path) {
            Err(Errno::XDEV) => copy_from(&mut |copy| io::copy(&mut download, copy))?,
            result => result?,
        }
        self.moved_contents.insert(content, path.into());
        Ok(())
    }

    fn open_download(&self, name: &str) -> io::Result<File> {
        Ok(openat(self.downloads, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?.into())
    }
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

/// Does the agent's share of a restore for one part, and unpacks it. The part's own archive is
/// first. Returns the conflict.
#[cfg(test)]
pub(in crate::checkpoints) fn unpack_archives(
    archives: &[&[u8]],
    directory: &Path,
    owner: PartOwner,
) -> Option<PathBuf> {
    let downloads = tempfile::tempdir().unwrap();
    let create = |name: String| File::create(downloads.path().join(name)).unwrap();
    let mut parts = Vec::new();
    for archive in archives {
        let mut reader = yard_runtime::archive::StreamReader::open(*archive, usize::MAX).unwrap();
        let (manifest, hash) = (reader.manifest().clone(), reader.manifest_hash());
        io::copy(&mut &manifest.to_bytes()[..], &mut create(hex(&hash) + MANIFEST_SUFFIX)).unwrap();
        parts.push((hash, owner));
        for content in manifest.contents() {
            reader.copy_next_content(&mut create(hex(&content.sha256))).unwrap();
        }
    }
    parts.truncate(1);
    let input = UnpackInput { directory: directory.into(), parts, may_omit_files: false };
    unpack(&input, &File::open(downloads.path()).unwrap()).unwrap()
}
