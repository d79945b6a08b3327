//! Cache entries that the agent fills with the segments of a *tree*: a job's code, or an input.
//!
//! Such an entry is never locked. The agent verifies what it reads there, and jobs get their own
//! copies, so the entry may be incomplete and may be evicted at any time.

use super::COMPLETE_MARKER;
use crate::paths::Paths;
use crate::process;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use yard_runtime::digest::{Hash, hex};

const DIRECTORY: &str = "trees/0";

/// The directory of all such entries.
#[must_use]
pub fn directory(paths: &Paths) -> PathBuf {
    paths.cache().join(DIRECTORY)
}

/// The entry of the tree whose manifest has this hash.
#[must_use]
pub fn entry_path(paths: &Paths, tree: &Hash) -> PathBuf {
    directory(paths).join(hex(tree))
}

/// Creates a tree's entry, or postpones its eviction. Returns its path.
///
/// # Errors
/// If the disk cannot be written.
pub fn open_entry(paths: &Paths, tree: &Hash) -> io::Result<PathBuf> {
    let path = entry_path(paths, tree);
    let marker = File::create(path.join(COMPLETE_MARKER)).or_else(|_| {
        // Jobs must reach the other kinds of entries. Only the agent may read these.
        DirBuilder::new().recursive(true).mode(0o711).create(paths.cache())?;
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        File::create(path.join(COMPLETE_MARKER))
    })?;
    marker.set_modified(SystemTime::now()).map(|()| path)
}

/// Where a tree that is a job's code is also cached as one archive.
#[must_use]
pub fn archive_path(paths: &Paths, tree: &Hash) -> Option<PathBuf> {
    Some(entry_path(paths, tree).join(archive_name()?))
}

pub(super) fn has_archive(entry: &Path) -> bool {
    archive_name().is_some_and(|name| entry.join(name).exists())
}

pub(super) fn is_tree_entry(path: &Path) -> bool {
    path.parent().is_some_and(|parent| parent.ends_with(DIRECTORY))
}

/// An archive is neither flushed nor verified again, so it is valid only until a reboot.
fn archive_name() -> Option<String> {
    process::boot_id().ok().map(|boot_id| format!("archive-{boot_id}"))
}
