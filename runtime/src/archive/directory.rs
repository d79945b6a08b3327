//! A directory on the local disk as an archive, whose segments are read on demand.

use super::{ArchiveError, Attributes, ContentId, Entry, EntryKind, Manifest, Segment, hash_files};
use crate::digest::Hash;
use crate::links::make_target_relative;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use yard_common::limits::{EVACUATED_FILES_MAX, EVACUATED_LIST_BYTES_MAX, TRANSFER_DEPTH_MAX};

/// How a scan treats the entries that a download could not return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanMode {
    /// For a job's output: no symlink is followed, and special files are skipped.
    Output,
    /// For a user's upload: a symlink that leaves the directory is replaced by its target. A
    /// special file, a broken symlink, a name that is not UTF-8 or deep nesting is an error. The
    /// root may be a single file.
    Upload,
}

/// The files of a directory, as they were when it was scanned.
#[derive(Debug)]
pub struct DirectoryArchive {
    /// The directory that the paths of the manifest are relative to.
    base: PathBuf,
    manifest: Manifest,
    segments: Vec<Segment>,
    /// For each part of a segment, the index of its entry and its offset in that file.
    location_by_hash: HashMap<Hash, (usize, u64)>,
    prefix: Vec<u8>,
}

/// An entry whose content is not hashed yet.
struct ScannedEntry {
    path: PathBuf,
    metadata: Metadata,
    link_target: Option<PathBuf>,
}

impl DirectoryArchive {
    /// Lists and hashes the files below `root`. `on_progress` receives the hashed and the total
    /// bytes, from several threads.
    ///
    /// # Errors
    /// If an entry cannot be read or is refused by `mode`, or there are too many entries.
    pub fn scan(
        root: &Path,
        mode: ScanMode,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<DirectoryArchive, ArchiveError> {
        let (base, mut scanned) = list(root, mode)?;
        scanned.sort_unstable_by(|left, right| left.path.as_os_str().cmp(right.path.as_os_str()));
        let files: Vec<_> = scanned.iter().filter(|entry| entry.metadata.is_file()).collect();
        let lens: Vec<u64> = files.iter().map(|file| file.metadata.len()).collect();
        let (total_bytes, hashed_bytes) = (lens.iter().sum(), AtomicU64::new(0));
        let open = |index: usize| {
            let path = &files[index].path;
            let describe = |error| io::Error::other(format!("{}: {error}", path.display()));
            File::open(base.join(path)).map_err(describe)
        };
        let on_read =
            |len| on_progress(hashed_bytes.fetch_add(len, Ordering::Relaxed) + len, total_bytes);
        let hashes = hash_files(&lens, &open, &on_read, /* uses_chunks */ true);
        let mut hashes =
            hashes.map_err(|error| ArchiveError::File(base.clone(), error))?.into_iter();
        let mut chunk_hashes = HashMap::new();
        let (mut entries, mut attributes) = (Vec::new(), Vec::new());
        for ScannedEntry { path, metadata, link_target } in scanned {
            let kind = if let Some(target) = link_target {
                EntryKind::Link(target.into_os_string().into_vec())
            } else if metadata.is_dir() {
                EntryKind::Directory
            } else {
                let hash = hashes.next().expect("each file has a hash");
                if hash.content.is_chunked() {
                    chunk_hashes.insert(hash.content, hash.chunk_hashes);
                }
                EntryKind::File { content: hash.content, executable: metadata.mode() & 0o111 != 0 }
            };
            entries.push(Entry { path: path.into_os_string().into_vec(), kind });
            attributes.push(Attributes::of(&metadata));
        }
        let manifest = Manifest::new(entries)?.with_attributes(attributes);
        DirectoryArchive::new(base, manifest.with_chunk_hashes(&chunk_hashes))
    }

    fn new(base: PathBuf, manifest: Manifest) -> Result<DirectoryArchive, ArchiveError> {
        let manifest_bytes = manifest.to_bytes();
        if manifest_bytes.len() > EVACUATED_LIST_BYTES_MAX {
            let (base, limit_mib) = (base.display(), EVACUATED_LIST_BYTES_MAX >> 20);
            let message = format!("{base}: the list of its files exceeds {limit_mib} MiB");
            return Err(ArchiveError::LimitExceeded(message));
        }
        let mut index_by_content: HashMap<ContentId, usize> = HashMap::new();
        for (index, entry) in manifest.entries().iter().enumerate() {
            if let EntryKind::File { content, .. } = entry.kind {
                index_by_content.insert(content, index);
            }
        }
        let chunks = manifest.chunks().into_iter();
        let locations = chunks.map(|it| (it.hash, (index_by_content[&it.content], it.offset)));
        Ok(DirectoryArchive {
            base,
            segments: manifest.segments(),
            location_by_hash: locations.collect(),
            prefix: Manifest::stream_prefix(&manifest_bytes),
            manifest,
        })
    }

    /// The manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The header and the manifest, with which the archive's stream begins.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The segments, which follow the prefix.
    #[must_use]
    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// Reads the segment at a position. The receiver verifies it, and so notices a file that has
    /// changed since the scan.
    ///
    /// # Errors
    /// If there is no such segment, or a file cannot be read or has become shorter.
    pub fn read_segment(&self, position: usize) -> Result<Vec<u8>, ArchiveError> {
        let segment = self.segments.get(position).ok_or(ArchiveError::InvalidHeader)?;
        let mut data = vec![0; segment.len as usize];
        let mut unfilled = &mut data[..];
        for part in &segment.parts {
            let (index, offset) = self.location_by_hash[&part.sha256];
            let path = self.base.join(OsStr::from_bytes(&self.manifest.entries()[index].path));
            let buffer;
            (buffer, unfilled) = unfilled.split_at_mut(part.len as usize);
            match File::open(&path).and_then(|file| file.read_exact_at(buffer, offset)) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(ArchiveError::Changed(path));
                }
                Err(error) => return Err(ArchiveError::File(path, error)),
            }
        }
        Ok(data)
    }
}

/// Returns the directory that the paths are relative to, and the entries in any order.
fn list(root: &Path, mode: ScanMode) -> Result<(PathBuf, Vec<ScannedEntry>), ArchiveError> {
    let root_error = |error| ArchiveError::File(root.into(), error);
    let metadata = fs::metadata(root).map_err(root_error)?;
    if mode == ScanMode::Upload
        && metadata.is_file()
        && let Some((parent, name)) = root.parent().zip(root.file_name())
    {
        check_downloadable(name.as_ref(), &metadata).map_err(root_error)?;
        let entry = ScannedEntry { path: name.into(), metadata, link_target: None };
        return Ok((parent.into(), vec![entry]));
    }
    let base = match mode {
        ScanMode::Output => root.to_path_buf(),
        ScanMode::Upload => root.canonicalize().map_err(root_error)?,
    };
    let mut entries = Vec::new();
    let mut pending_directories = vec![PathBuf::new()];
    while let Some(directory) = pending_directories.pop() {
        let directory_error = |error| ArchiveError::File(root.join(&directory), error);
        for child in fs::read_dir(base.join(&directory)).map_err(directory_error)? {
            let child = child.map_err(directory_error)?;
            let entry = scan_entry(&base, &directory, &child, mode);
            let entry = entry.map_err(|error| ArchiveError::File(child.path(), error))?;
            if entry.metadata.is_dir() {
                pending_directories.push(entry.path.clone());
            } else if !entry.metadata.is_file() && entry.link_target.is_none() {
                continue;
            }
            if entries.len() >= EVACUATED_FILES_MAX {
                let message = format!("{}: more than {EVACUATED_FILES_MAX} files", root.display());
                return Err(ArchiveError::LimitExceeded(message));
            }
            entries.push(entry);
        }
    }
    Ok((base, entries))
}

/// An absolute symlink that points into `base` becomes a relative one, which also works in a copy.
fn scan_entry(
    base: &Path,
    directory: &Path,
    child: &fs::DirEntry,
    mode: ScanMode,
) -> io::Result<ScannedEntry> {
    let path = directory.join(child.file_name());
    let mut metadata = child.metadata()?;
    let mut link_target = None;
    if metadata.is_symlink() && mode == ScanMode::Output {
        let target = fs::read_link(child.path())?;
        link_target = make_target_relative(base, directory, &target).or(Some(target));
    } else if metadata.is_symlink() {
        let broken = |error| io::Error::other(format!("cannot follow the symlink: {error}"));
        let target = child.path().canonicalize().map_err(broken)?;
        link_target = make_target_relative(base, directory, &target);
        if link_target.is_none() {
            metadata = target.metadata()?;
        }
    }
    if mode == ScanMode::Upload {
        check_downloadable(&path, &metadata)?;
    }
    Ok(ScannedEntry { path, metadata, link_target })
}

fn check_downloadable(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let problem = if path.to_str().is_none() {
        "its name is not valid UTF-8".into()
    } else if path.components().count() > TRANSFER_DEPTH_MAX {
        format!("it is nested more than {TRANSFER_DEPTH_MAX} levels deep")
    } else if metadata.is_file() || metadata.is_dir() || metadata.is_symlink() {
        return Ok(());
    } else {
        "it is a socket, a pipe or a device".into()
    };
    Err(io::Error::other(problem))
}
