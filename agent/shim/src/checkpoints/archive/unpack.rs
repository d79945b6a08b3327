//! Restores a checkpoint: moves the contents that the agent has downloaded and verified to the
//! paths that its parts list.
//!
//! Existing files are never overwritten. So if several parts have the same path, the first part's
//! file is kept, and unpacking again completes an interrupted restore.

use super::metadata::{EntryMetadata, PartMetadata};
use super::writer::error_at;
use crate::checkpoints::files::layout::{self, LAST_CKPT};
use crate::checkpoints::files::listing::Version;
use crate::checkpoints::files::names;
use rustix::fs::{CWD, Mode, OFlags, openat, renameat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_runtime::archive::{ContentId, EntryKind, Manifest};
use yard_runtime::digest::{Hash, hex};

/// The name under which a file is written until it is complete.
const PARTIAL_FILE: &str = ".yard-partial";

/// See [`UnpackInput`].
pub const MANIFEST_SUFFIX: &str = ".manifest";

/// The input of a restore. The program receives a directory with the manifest of each part, and the
/// contents that are not empty. Each is named after its hash, in hexadecimal; a manifest has
/// [`MANIFEST_SUFFIX`] in addition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UnpackInput {
    /// Where the files are created.
    pub directory: PathBuf,
    /// The hash of each part's manifest, and its position. The first part with a path provides it.
    pub parts: Vec<(Hash, u32)>,
    /// Whether files whose contents were not downloaded are omitted, instead of being an error.
    pub may_omit_files: bool,
    /// The checkpoint's path, relative to the directory.
    pub checkpoint: PathBuf,
    /// Whether the program expects Lightning's `last.ckpt` next to that path.
    pub needs_last_ckpt: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unpacked {
    /// The path to resume from, relative to the directory.
    pub resume_path: PathBuf,
    /// A path that several parts have with different sizes or types.
    pub conflict: Option<PathBuf>,
}

struct Unpacker<'a> {
    input: &'a UnpackInput,
    downloads: &'a File,
    /// The path to which each content was moved.
    moved_contents: HashMap<ContentId, PathBuf>,
    /// A file that already exists with another size, or a directory that exists as another type.
    conflict: Option<PathBuf>,
}

/// The key by which a node at `own_position` orders the parts of a checkpoint. If several have the
/// same path, the first wins: its own, and then that of the first node. The others follow from its
/// own position onwards.
#[must_use]
pub fn unpack_order(position: u32, own_position: u32) -> (bool, bool, u32) {
    (position != own_position, position != 0, position.wrapping_sub(own_position))
}

/// Unpacks all parts from the directory `downloads`.
pub(crate) fn unpack(input: &UnpackInput, downloads: &File) -> io::Result<Unpacked> {
    let directory = &input.directory;
    fs::create_dir_all(directory).map_err(error_at(directory))?;
    // An interrupted restore may have left a file or a directory there.
    let partial_path = directory.join(PARTIAL_FILE);
    let _ = fs::remove_file(&partial_path).or_else(|_| fs::remove_dir_all(&partial_path));
    let mut unpacker =
        Unpacker { input, downloads, moved_contents: HashMap::new(), conflict: None };
    for (hash, position) in &input.parts {
        let mut bytes = Vec::new();
        unpacker.open_download(&(hex(hash) + MANIFEST_SUFFIX))?.read_to_end(&mut bytes)?;
        let manifest = Manifest::from_bytes(&bytes).map_err(io::Error::other)?;
        unpacker.create_entries(&manifest)?;
        write_missing_metadata(directory, *position, &manifest)?;
    }
    Ok(Unpacked { resume_path: resume_path(input)?, conflict: unpacker.conflict })
}

/// Describes a part that was stored without metadata, so that its files have an owner.
fn write_missing_metadata(directory: &Path, position: u32, manifest: &Manifest) -> io::Result<()> {
    let path = directory.join(format!("{SNAPSHOT_METADATA_PREFIX}{position}"));
    if path.exists() {
        return Ok(());
    }
    let entries = manifest.entries().iter().filter_map(|entry| {
        let name = OsStr::from_bytes(&entry.path);
        let file = directory.join(name).symlink_metadata().ok()?;
        let (mode, modified_ns) =
            (file.permissions().mode() & 0o777, Version::of(&file).modified_ns);
        let metadata = EntryMetadata { mode, modified_ns, is_binary: false, is_inherited: false };
        Some((names::to_text(name), metadata))
    });
    let metadata = PartMetadata { entries: entries.collect(), ..PartMetadata::default() };
    let partial_path = directory.join(PARTIAL_FILE);
    fs::write(&partial_path, minicbor::to_vec(metadata).map_err(io::Error::other)?)?;
    fs::rename(partial_path, path)
}

/// Returns the path to resume from. If a Lightning checkpoint was restored without a `last.ckpt`,
/// copies the checkpoint to that name, which training scripts load. `last.ckpt` is missing if the
/// job reported the checkpoint before Lightning had written `last.ckpt`.
fn resume_path(input: &UnpackInput) -> io::Result<PathBuf> {
    let path = input.checkpoint.clone();
    let checkpoint = input.directory.join(&path);
    let last_ckpt = checkpoint.with_file_name(LAST_CKPT);
    if !input.needs_last_ckpt || last_ckpt.exists() {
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
