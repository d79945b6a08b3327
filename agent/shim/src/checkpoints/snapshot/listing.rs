//! Lists the preserved paths, and inspects their files.
//!
//! **Invariant.** Nothing here changes a file's access time, which shows whether the job has loaded
//! a restored file.

use super::super::integrity;
use super::super::layout::is_temporary;
use super::names;
use super::plan::{Plan, Root};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use yard_agent_data::outputs::CACHE_DIRECTORIES;
use yard_common::limits::EVACUATED_FILES_MAX;

/// How much is read at the start of a file, and at its end.
const EDGE_BYTES: u64 = 512;

/// The entries of all preserved paths, by name.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct Listing {
    #[n(0)]
    pub(super) entries: BTreeMap<String, Entry>,
    /// The files of the job's image that the job has deleted.
    #[n(1)]
    pub(super) whiteouts: BTreeSet<String>,
    /// When a temporary file, which is not listed, last changed.
    #[n(2)]
    pub(super) temporary_modified_ns: Option<i64>,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct Entry {
    #[n(0)]
    pub(super) kind: Kind,
    #[n(1)]
    pub(super) mode: u32,
    #[n(2)]
    pub(super) version: Version,
    /// The entry's path on the node, as [`names::to_text`] converts it.
    #[n(3)]
    pub(super) location: String,
    /// Whether the entry is no part of a save: it belongs to an output, or is next to a reported
    /// checkpoint.
    #[n(4)]
    pub(super) is_output: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Kind {
    #[n(0)]
    File,
    #[n(1)]
    Directory,
    /// A symlink, with its target.
    #[n(2)]
    Link(#[n(0)] String),
}

/// Identifies the content of a file. A rename or a new hard link does not change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(super) struct Version {
    #[n(0)]
    pub(super) inode: u64,
    #[n(1)]
    pub(super) len: u64,
    #[n(2)]
    pub(super) modified_ns: i64,
}

/// What the first and last bytes of a file show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Content {
    #[n(0)]
    pub(super) is_binary: bool,
    /// See [`integrity::is_written_whole`].
    #[n(1)]
    pub(super) is_written_whole: bool,
    /// A checksum of those bytes; `None` if they were not read.
    #[n(2)]
    pub(super) edges: Option<u32>,
}

impl Version {
    pub(super) fn of(metadata: &Metadata) -> Version {
        let modified_ns =
            metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
        Version { inode: metadata.ino(), len: metadata.len(), modified_ns }
    }
}

impl Entry {
    pub(super) fn path(&self) -> PathBuf {
        names::to_path(&self.location)
    }

    pub(super) fn read_content(&self) -> Content {
        let edges = self.read_edges(self.version.len);
        let Some((start, checksum)) = edges else { return Content::default() };
        // A character may be cut off at the end.
        let is_utf8 = str::from_utf8(&start).err().is_none_or(|error| error.error_len().is_none());
        Content {
            is_binary: start.contains(&0) || !is_utf8 || integrity::is_model_file(&self.path()),
            is_written_whole: integrity::is_written_whole(&self.path()),
            edges: Some(checksum),
        }
    }

    /// Whether the file is an earlier version of itself with more data at its end.
    pub(super) fn extends(&self, version: Version, content: Content) -> bool {
        version.inode == self.version.inode
            && (1..self.version.len).contains(&version.len)
            && !(content.is_written_whole && content.is_binary)
            && self.read_edges(version.len).is_some_and(|(_, edges)| Some(edges) == content.edges)
    }

    /// The start of the file's first `len` bytes, and a checksum of their start and end.
    fn read_edges(&self, len: u64) -> Option<(Vec<u8>, u32)> {
        if self.kind != Kind::File {
            return None;
        }
        let file = integrity::open_nonblocking(&self.path()).ok()?;
        let mut start = vec![0; len.min(EDGE_BYTES) as usize];
        let mut end = start.clone();
        file.read_exact_at(&mut start, 0).ok()?;
        file.read_exact_at(&mut end, len.saturating_sub(EDGE_BYTES)).ok()?;
        let checksum = crc32fast::hash(&[&start[..], &end].concat());
        Some((start, checksum))
    }
}

impl Listing {
    pub(super) fn read(plan: &Plan) -> io::Result<Listing> {
        let mut listing = Listing::default();
        // An output may contain a checkpoint path, which then takes precedence.
        for root in plan.roots.iter().rev() {
            listing.add_root(root)?;
        }
        Ok(listing)
    }

    /// The files and symlinks.
    pub(super) fn files(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries.iter().filter(|(_, entry)| entry.kind != Kind::Directory)
    }

    fn add_root(&mut self, root: &Root) -> io::Result<()> {
        let mut pending = vec![(root.name.clone(), root.on_node.clone(), false)];
        while let Some((name, path, is_in_temporary)) = pending.pop() {
            let at_path =
                |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
            let Some(metadata) = ignore_missing(path.symlink_metadata()).map_err(at_path)? else {
                continue;
            };
            let version = Version::of(&metadata);
            let file_name = names::last_component(&name);
            let is_root = name == root.name;
            let is_temporary = is_in_temporary || !is_root && is_temporary(file_name);
            let kind = if metadata.is_dir() {
                if !is_root && is_generated(file_name, &path) {
                    continue;
                }
                for child in
                    ignore_missing(fs::read_dir(&path)).map_err(at_path)?.into_iter().flatten()
                {
                    let child = child.map_err(at_path)?;
                    let child_name = names::join(&name, &names::to_text(&child.file_name()));
                    pending.push((child_name, child.path(), is_temporary));
                }
                Kind::Directory
            } else if metadata.is_file() {
                Kind::File
            } else if let Ok(target) = fs::read_link(&path) {
                Kind::Link(names::to_text(target.as_os_str()))
            } else {
                if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
                    self.whiteouts.insert(name);
                }
                continue;
            };
            if is_temporary {
                self.temporary_modified_ns =
                    self.temporary_modified_ns.max(Some(version.modified_ns));
            } else if self.entries.len() >= EVACUATED_FILES_MAX {
                return Err(io::Error::other(format!(
                    "checkpoint.path and the outputs have more than {EVACUATED_FILES_MAX} files"
                )));
            } else if !name.is_empty() {
                let location = names::to_text(path.as_os_str());
                let mode = metadata.mode() & 0o777;
                let is_output = root.is_output;
                self.entries.insert(name, Entry { kind, mode, version, location, is_output });
            }
        }
        Ok(())
    }
}

/// Whether a directory is a cache, a repository or a Python environment.
pub(super) fn is_generated(file_name: &str, path: &Path) -> bool {
    CACHE_DIRECTORIES.contains(&file_name)
        || file_name == ".git"
        || path.join("pyvenv.cfg").exists()
}

/// Those of `files` that a process of this user has open for writing.
pub(super) fn open_for_writing(files: &[(&String, &Entry)]) -> BTreeSet<String> {
    const WRITABLE: u32 = 0o200;
    let mut by_file_name: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, entry) in files {
        by_file_name
            .entry(names::last_component(&entry.location))
            .or_default()
            .push((name, *entry));
    }
    let list = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let uid = nix::unistd::geteuid().as_raw();
    let processes = list(Path::new("/proc"))
        .take_while(|_| !files.is_empty())
        .filter(|process| process.metadata().is_ok_and(|metadata| metadata.uid() == uid));
    let mut open_names = BTreeSet::new();
    for descriptor in processes.flat_map(|process| list(&process.path().join("fd"))) {
        let Ok(target) = fs::read_link(descriptor.path()) else { continue };
        let file_name = names::to_text(target.file_name().unwrap_or_default());
        // Compare the names first: `stat` can hang for a file on a volume.
        let Some(candidates) = by_file_name.get(&*file_name) else { continue };
        if descriptor.metadata().is_ok_and(|link| link.mode() & WRITABLE != 0)
            && let Ok(open) = fs::metadata(descriptor.path()).map(|open| Version::of(&open))
        {
            // An overlay file system may show the job another inode number. Elsewhere, a file of
            // the same size and time is another job's.
            let is_same = |listed: &Entry| {
                let is_in_image = !listed.location.starts_with('/');
                listed.version.inode == open.inode
                    || is_in_image && Version { inode: open.inode, ..listed.version } == open
            };
            let matches = candidates.iter().filter(|(_, entry)| is_same(entry));
            open_names.extend(matches.map(|(name, _)| name.to_string()));
        }
    }
    open_names
}

/// The job deletes and replaces files while they are listed.
fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
