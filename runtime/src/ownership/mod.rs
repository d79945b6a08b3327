//! Distinguishes the files that Trainyard has created from all others, in a directory that it may
//! share with other users and programs (docs/adr/deploy.md).
//!
//! A [`Layout`] lists the names that a program creates, down to those that it generates, such as
//! `trash/<16 hex digits>`. An entry that the layout does not describe is *foreign*.
//!
//! **Invariants.** Nothing foreign is removed. A directory is removed only when it is empty, unless
//! the layout describes it as a tree. Mount points, and symlinks to directories of the layout, are
//! kept.

mod pattern;
#[cfg(test)]
mod tests;

pub use pattern::matches;

use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The certificate and key of a user, a service or a daemon.
pub const IDENTITY_FILES: Entry = Entry::File("ca.pem|identity.pem");
/// The files whose presence shows that an agent has used a directory, or has begun to join in it.
#[doc(hidden)]
pub const AGENT_MARKER_FILES: [&str; 3] = ["identity/node", "identity/lock", "store.spare"];
/// The top level of the agent's layout, for `yard deploy`, which checks a host before it uploads
/// the program. The names are separated by spaces, and those of directories end with a slash.
#[doc(hidden)]
pub const AGENT_TOP_LEVEL_NAMES: &str = "shims/ jobs/ logs/ copy-queue/ unflushed-logs/ receipts/ \
    metrics/ bin/ trees/ checkpoints/ cache/ locality/ images/ setup/ volumes/ file-server/ trash/ \
    store store.new store.spare lease lock .holes clean-stop identity/";
/// The temporary files of [`crate::files::write_durably`], which any directory may contain.
const TEMPORARY_FILES: &str = ".*.<16>";
/// The directory that `mkfs` creates on a new disk.
const LOST_AND_FOUND: &str = "lost+found";

/// The entries that Trainyard creates in a directory, in the order of their removal.
pub type Layout = &'static [Entry];

/// A kind of entry, with a pattern for its name; see [`matches()`]. A directory is *private* if
/// other users cannot list it, which is how Trainyard creates its directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A file, a socket or a symlink.
    File(&'static str),
    /// A file with a common name, which counts only in a private directory.
    FileInPrivate(&'static str),
    /// A directory with all its contents. Its name must be one that only Trainyard generates.
    Tree(&'static str),
    /// Like `Tree`, for a name that may also be a date or a version. The directory counts only if
    /// it has an entry that matches the second pattern, or if it is private and empty.
    TreeWith(&'static str, &'static str),
    /// A directory that may also have foreign entries.
    Directory(&'static str, Layout),
}

/// How one of Trainyard's entries is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// It is not a directory.
    File,
    /// With all its contents.
    Tree,
    /// It is a directory whose entries have been removed.
    EmptyDirectory,
}

/// The contents of a directory. A path stands for everything below it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The paths that Trainyard has created.
    pub own: Vec<PathBuf>,
    /// The paths that a purge keeps.
    pub foreign: Vec<PathBuf>,
}

/// Why a directory cannot be used or purged.
#[derive(Debug, thiserror::Error)]
pub enum OwnershipError {
    /// A directory cannot be listed.
    #[error("cannot list {}", .0.display())]
    List(PathBuf, #[source] io::Error),
    /// An entry cannot be removed.
    #[error("cannot remove {}", .0.display())]
    Remove(PathBuf, #[source] io::Error),
    /// A directory has a foreign entry that Trainyard would have to change.
    #[error(
        "cannot use {directory}: it contains {entry}, which Trainyard did not create; move that \
         away, or configure a new directory, such as {directory}/yard"
    )]
    Foreign {
        /// The configured directory.
        directory: PathBuf,
        /// The foreign entry.
        entry: PathBuf,
    },
}

/// Removes an entry, or only records it.
pub type Remover<'a> = dyn FnMut(&Path, Removal) -> io::Result<()> + 'a;

/// The entries directly in `directory` that the layout describes; none if it cannot be listed.
pub fn own_entries(directory: &Path, layout: Layout) -> impl Iterator<Item = PathBuf> + use<> {
    let in_private = is_private_directory(directory);
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(move |entry| classify(entry, layout, in_private).is_some())
        .map(|entry| entry.path())
}

/// Whether `path` is a directory that other users cannot list.
#[must_use]
pub fn is_private_directory(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_dir() && metadata.mode() & 0o004 == 0)
}

/// Reports what [`purge`] would remove and keep. A missing directory has no contents.
///
/// # Errors
/// If a directory cannot be listed.
pub fn survey(directory: &Path, layout: Layout) -> Result<Survey, OwnershipError> {
    purge(directory, layout, &mut |_, _| Ok(()))
}

/// Calls `remove` for each of Trainyard's entries in `directory`, contents first, and for the
/// directory itself if it is private and then empty.
///
/// # Errors
/// At the first entry that cannot be listed or removed. A later call continues there.
pub fn purge(
    directory: &Path,
    layout: Layout,
    remove: &mut Remover<'_>,
) -> Result<Survey, OwnershipError> {
    // A trailing slash would make the kernel follow a symlink.
    let directory: PathBuf = directory.components().collect();
    if !directory.exists() {
        return Ok(Survey::default());
    }
    let is_private = is_private_directory(&directory);
    let contents = purge_contents(&directory, layout, remove)?;
    finish_directory(&directory, contents, is_private, remove)
}

/// The [`Remover`] for trees that no job has written to.
///
/// # Errors
/// If the entry cannot be removed.
pub fn remove_entry(path: &Path, removal: Removal) -> io::Result<()> {
    match removal {
        Removal::File => fs::remove_file(path),
        Removal::Tree => fs::remove_dir_all(path),
        Removal::EmptyDirectory => fs::remove_dir(path),
    }
}

/// Checks that a new installation would write to nothing foreign in `directory`. Entries with other
/// names than those of the layout are no obstacle.
///
/// # Errors
/// If one of the layout's names is taken by a file, or by a directory with foreign contents.
pub fn check_names_are_free(directory: &Path, layout: Layout) -> Result<(), OwnershipError> {
    for entry in list(directory)? {
        let name = entry.file_name();
        let has_name = |rule: &&Entry| matches(rule.pattern(), &name.to_string_lossy());
        let conflict = match layout.iter().find(has_name) {
            None => None,
            Some(Entry::Directory(_, layout)) if entry.path().is_dir() => {
                let contents = purge_contents(&entry.path(), layout, &mut |_, _| Ok(()))?;
                contents.foreign.into_iter().find(|path| !path.ends_with(LOST_AND_FOUND))
            }
            Some(_) => Some(entry.path()),
        };
        if let Some(entry) = conflict {
            return Err(OwnershipError::Foreign {
                directory: directory.components().collect(),
                entry,
            });
        }
    }
    Ok(())
}

/// Checks that `directory` has no foreign contents, before it is given to another account.
///
/// # Errors
/// If it has any.
pub fn check_nothing_foreign(directory: &Path, layout: Layout) -> Result<(), OwnershipError> {
    let contents = purge_contents(directory, layout, &mut |_, _| Ok(()))?;
    match contents.foreign.into_iter().find(|path| !path.ends_with(LOST_AND_FOUND)) {
        Some(entry) => {
            Err(OwnershipError::Foreign { directory: directory.components().collect(), entry })
        }
        None => Ok(()),
    }
}

impl Entry {
    fn pattern(&self) -> &'static str {
        match self {
            Entry::File(pattern)
            | Entry::FileInPrivate(pattern)
            | Entry::Tree(pattern)
            | Entry::TreeWith(pattern, _)
            | Entry::Directory(pattern, _) => pattern,
        }
    }
}

impl Survey {
    /// Adds the paths of another survey.
    pub fn extend(&mut self, other: Survey) {
        self.own.extend(other.own);
        self.foreign.extend(other.foreign);
    }
}

/// The index of the rule in `layout` that describes an entry; `None` if the entry is foreign.
fn classify(entry: &DirEntry, layout: Layout, in_private: bool) -> Option<usize> {
    let name = entry.file_name();
    let name = name.to_str()?;
    let file_type = entry.file_type().ok()?;
    let applies = |rule: &Entry| match rule {
        _ if !matches(rule.pattern(), name) => false,
        Entry::File(_) => !file_type.is_dir(),
        Entry::FileInPrivate(_) => !file_type.is_dir() && in_private,
        Entry::Tree(_) => file_type.is_dir(),
        Entry::TreeWith(_, evidence) => file_type.is_dir() && has_evidence(&entry.path(), evidence),
        Entry::Directory(..) => file_type.is_dir() || is_trusted_link_to_directory(entry),
    };
    layout.iter().position(applies)
}

fn has_evidence(directory: &Path, evidence: &str) -> bool {
    let Ok(entries) = fs::read_dir(directory) else { return false };
    let mut entries = entries.flatten().peekable();
    if entries.peek().is_none() {
        return is_private_directory(directory);
    }
    entries.any(|entry| matches(evidence, &entry.file_name().to_string_lossy()))
}

/// Whether an administrator has moved a directory to another disk, and left a symlink. The symlinks
/// of other accounts are not followed: root would delete files wherever they point.
fn is_trusted_link_to_directory(entry: &DirEntry) -> bool {
    let is_trusted = |link: Metadata| {
        link.is_symlink() && [0, rustix::process::geteuid().as_raw()].contains(&link.uid())
    };
    entry.metadata().is_ok_and(is_trusted) && entry.path().is_dir()
}

/// The entries of a directory; none if it does not exist.
fn list(directory: &Path) -> Result<Vec<DirEntry>, OwnershipError> {
    match fs::read_dir(directory).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.map_err(|error| OwnershipError::List(directory.into(), error)),
    }
}

fn purge_contents(
    directory: &Path,
    layout: Layout,
    remove: &mut Remover<'_>,
) -> Result<Survey, OwnershipError> {
    let in_private = is_private_directory(directory);
    let with_rule_index = |entry: DirEntry| (classify(&entry, layout, in_private), entry.path());
    let mut entries: Vec<_> = list(directory)?.into_iter().map(with_rule_index).collect();
    entries.sort();
    let is_temporary = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        in_private && matches(TEMPORARY_FILES, &name) && path.is_file()
    };
    let mut survey = Survey::default();
    for (rule_index, path) in entries {
        let removal = match rule_index.map(|index| layout[index]) {
            Some(Entry::File(_) | Entry::FileInPrivate(_)) => Removal::File,
            Some(Entry::Tree(_) | Entry::TreeWith(..)) => Removal::Tree,
            Some(Entry::Directory(pattern, layout)) => {
                let contents = purge_contents(&path, layout, remove)?;
                // An empty directory has no contents to prove its origin.
                let is_own = !contents.own.is_empty()
                    || is_private_directory(&path)
                    || (in_private && pattern::is_literal(pattern));
                survey.extend(finish_directory(&path, contents, is_own, remove)?);
                continue;
            }
            None if is_temporary(&path) => Removal::File,
            None => {
                survey.foreign.push(path);
                continue;
            }
        };
        match remove(&path, removal) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(OwnershipError::Remove(path, error));
            }
            _ => survey.own.push(path),
        }
    }
    Ok(survey)
}

/// Removes a directory whose contents have been purged, if it is empty and `is_own`. Returns the
/// survey of the directory with its contents.
fn finish_directory(
    directory: &Path,
    mut contents: Survey,
    is_own: bool,
    remove: &mut Remover<'_>,
) -> Result<Survey, OwnershipError> {
    if is_own && contents.foreign.is_empty() && !is_link_or_mount_point(directory) {
        match remove(directory, Removal::EmptyDirectory) {
            Ok(()) => return Ok(Survey { own: vec![directory.into()], foreign: Vec::new() }),
            // It is a bind mount, or another process has added an entry.
            Err(error)
                if [io::ErrorKind::ResourceBusy, io::ErrorKind::DirectoryNotEmpty]
                    .contains(&error.kind()) => {}
            Err(error) => return Err(OwnershipError::Remove(directory.into(), error)),
        }
    }
    if contents.foreign.is_empty() {
        contents.foreign.push(directory.into());
    }
    Ok(contents)
}

fn is_link_or_mount_point(directory: &Path) -> bool {
    let device_of = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    directory.is_symlink() || device_of(directory) != device_of(&directory.join(".."))
}
