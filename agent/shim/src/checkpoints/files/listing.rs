//! Lists the preserved paths, and inspects their files.
//!
//! **Invariant.** Nothing here changes a file's access time, which shows whether the job has loaded
//! a restored file.

use super::layout::is_temporary;
use super::plan::{Plan, Root};
use super::{integrity, names};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use yard_agent_data::outputs::CACHE_DIRECTORIES;
use yard_common::limits::EVACUATED_FILES_MAX;

/// How much is read at the start of a file, and at its end.
const EDGE_BYTES: u64 = 512;

/// The entries of all preserved paths, by name.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Listing {
    #[n(0)]
    pub(crate) entries: BTreeMap<String, Entry>,
    /// The files of the job's image that the job has deleted.
    #[n(1)]
    pub(crate) whiteouts: BTreeSet<String>,
    /// When a temporary file last changed.
    #[n(2)]
    pub(crate) temporary_modified_ns: Option<i64>,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Entry {
    #[n(0)]
    pub(crate) kind: Kind,
    #[n(1)]
    pub(crate) mode: u32,
    #[n(2)]
    pub(crate) version: Version,
    /// The entry's path on the node, as [`names::to_text`] converts it.
    #[n(3)]
    pub(crate) location: String,
    /// Whether the entry is no part of a save, like an output, a cache or a temporary file.
    #[n(4)]
    pub(crate) is_companion: bool,
    /// When it was last written, renamed or linked. Unlike the modification time, a program cannot
    /// set this.
    #[n(5)]
    #[cbor(default)]
    pub(crate) changed_ns: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Kind {
    #[n(0)]
    File,
    #[n(1)]
    Directory,
    /// A symlink, with its target.
    #[n(2)]
    Link(#[n(0)] String),
}

/// Identifies the content of a file. A rename or a new hard link does not change it.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Version {
    #[n(0)]
    pub(crate) inode: u64,
    #[n(1)]
    pub(crate) len: u64,
    #[n(2)]
    pub(crate) modified_ns: i64,
}

/// What the first and last bytes of a file show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Content {
    #[n(0)]
    pub(crate) is_binary: bool,
    /// See [`integrity::is_written_whole`].
    #[n(1)]
    pub(crate) is_written_whole: bool,
    /// A checksum of those bytes; `None` if they were not read.
    #[n(2)]
    pub(crate) edges: Option<u32>,
}

impl Version {
    pub(crate) fn of(metadata: &Metadata) -> Version {
        let modified_ns =
            metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
        Version { inode: metadata.ino(), len: metadata.len(), modified_ns }
    }
}

impl Entry {
    pub(crate) fn path(&self) -> PathBuf {
        names::to_path(&self.location)
    }

    /// Whether the entry was modified within this time.
    pub(crate) fn is_newer_than(&self, age_ms: u64) -> bool {
        let modified_ms = u64::try_from(self.version.modified_ns / 1_000_000).unwrap_or(0);
        modified_ms + age_ms > yard_agent_sys::wall_ms()
    }

    pub(crate) fn read_content(&self) -> Content {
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
    pub(crate) fn extends(&self, version: Version, content: Content) -> bool {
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
    pub(crate) fn read(plan: &Plan) -> io::Result<Listing> {
        let mut listing = Listing::default();
        // An output may contain a checkpoint path, which then takes precedence.
        for root in plan.roots.iter().rev() {
            listing.add_root(root)?;
        }
        Ok(listing)
    }

    /// The files and symlinks.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries.iter().filter(|(_, entry)| entry.kind != Kind::Directory)
    }

    /// The entry with this name, and those below it.
    pub(crate) fn below<'a>(
        &'a self,
        directory: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Entry)> {
        let entries = self.entries.range(directory.to_string()..);
        let with_prefix = entries.take_while(move |(name, _)| name.starts_with(directory));
        with_prefix.filter(move |(name, _)| names::below(name, directory).is_some())
    }

    fn add_root(&mut self, root: &Root) -> io::Result<()> {
        let mut pending = vec![(root.name.clone(), root.on_node.clone(), root.is_output)];
        while let Some((name, path, is_in_companion)) = pending.pop() {
            let at_path =
                |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
            let Some(metadata) = ignore_missing(path.symlink_metadata()).map_err(at_path)? else {
                continue;
            };
            let version = Version::of(&metadata);
            let file_name = names::last_component(&name);
            let is_root = name == root.name;
            // Python compiles its cache again, and would not notice changed code of the same age.
            if !is_root && (file_name.starts_with(".yard-") || file_name == "__pycache__") {
                continue;
            }
            let is_temporary = is_in_temporary(names::below(&name, &root.name).unwrap_or_default());
            let is_companion = is_in_companion
                || is_temporary
                || !is_root && metadata.is_dir() && is_generated(file_name, &path);
            let kind = if metadata.is_dir() {
                for child in
                    ignore_missing(fs::read_dir(&path)).map_err(at_path)?.into_iter().flatten()
                {
                    let child = child.map_err(at_path)?;
                    let child_name = names::join(&name, &names::to_text(&child.file_name()));
                    pending.push((child_name, child.path(), is_companion));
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
            }
            if self.entries.len() >= EVACUATED_FILES_MAX {
                return Err(io::Error::other(format!(
                    "the checkpoints and the outputs have more than {EVACUATED_FILES_MAX} files"
                )));
            } else if !name.is_empty() {
                let location = names::to_text(path.as_os_str());
                let mode = metadata.mode() & 0o777;
                let changed_ns = metadata.ctime() * 1_000_000_000 + metadata.ctime_nsec();
                let entry = Entry { kind, mode, version, location, is_companion, changed_ns };
                self.entries.insert(name, entry);
            }
        }
        Ok(())
    }
}

/// Whether a file, or a directory above it, is named as if it will be renamed once it is written.
pub(crate) fn is_in_temporary(name: &str) -> bool {
    name.split('/').any(is_temporary)
}

/// A time in nanoseconds since 1970, as entries have it.
pub(crate) fn to_ns(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// Whether a directory is a cache, a repository or a Python environment.
pub(crate) fn is_generated(file_name: &str, path: &Path) -> bool {
    CACHE_DIRECTORIES.contains(&file_name)
        || file_name == ".git"
        || path.join("pyvenv.cfg").exists()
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
