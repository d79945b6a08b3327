//! Builds the manifest and the archive stream of a directory.

use super::ArchiveError;
use super::manifest::{Content, Entry, Kind, Manifest};
use crate::digest::Sha256;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The size of the copy buffer.
const BUFFER_BYTES: usize = 256 * 1024;

/// Scans a directory and returns its manifest. Symlinks are not followed, and special files are
/// skipped. `content_of` returns the hash and length of a file, so that the caller can cache them.
///
/// # Errors
/// If an entry cannot be read, or there are more than `entries_max` entries.
pub fn list(
    root: &Path,
    entries_max: usize,
    mut content_of: impl FnMut(&Path) -> io::Result<Content>,
) -> Result<Manifest, ArchiveError> {
    let mut entries = Vec::new();
    let mut pending_directories = vec![root.to_path_buf()];
    while let Some(directory) = pending_directories.pop() {
        let failed = |error| ArchiveError::File(directory.clone(), error);
        for entry in std::fs::read_dir(&directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let path = entry.path();
            let failed = |error| ArchiveError::File(path.clone(), error);
            let kind = entry.file_type().map_err(failed)?;
            let kind = if kind.is_dir() {
                pending_directories.push(path.clone());
                Kind::Directory
            } else if kind.is_symlink() {
                Kind::Link(std::fs::read_link(&path).map_err(failed)?.into_os_string().into_vec())
            } else if kind.is_file() {
                let executable = entry.metadata().map_err(failed)?.permissions().mode() & 0o111;
                Kind::File {
                    content: content_of(&path).map_err(failed)?,
                    executable: executable != 0,
                }
            } else {
                continue;
            };
            if entries.len() >= entries_max {
                let root = root.display();
                return Err(ArchiveError::TooMuch(format!(
                    "{root}: more than {entries_max} files"
                )));
            }
            let relative_path = path.strip_prefix(root).unwrap_or(&path);
            entries.push(Entry { path: relative_path.as_os_str().as_bytes().to_vec(), kind });
        }
    }
    Ok(Manifest::new(entries)?)
}

/// Returns the hash and length of a file.
///
/// # Errors
/// If the file cannot be read.
pub fn hash_file(path: &Path) -> io::Result<Content> {
    copy_hashed(&mut File::open(path)?, &mut io::sink())
}

/// Writes the file contents for which `wanted` is true, in stream order. Does not write the header
/// or the manifest.
///
/// # Errors
/// If a file cannot be read or has changed since it was listed, or writing to the stream fails.
pub fn write(
    root: &Path,
    manifest: &Manifest,
    wanted: impl Fn(&Content) -> bool,
    to: &mut dyn Write,
) -> Result<(), ArchiveError> {
    write_with(root, manifest, &BTreeMap::new(), wanted, to)
}

/// Like [`write()`], but files whose relative paths are in `in_memory` are taken from that map.
///
/// # Errors
/// As [`write()`].
pub fn write_with(
    root: &Path,
    manifest: &Manifest,
    in_memory: &BTreeMap<PathBuf, Vec<u8>>,
    wanted: impl Fn(&Content) -> bool,
    to: &mut dyn Write,
) -> Result<(), ArchiveError> {
    let mut paths_by_content: HashMap<Content, &Path> = HashMap::new();
    for (entry, content) in manifest.files() {
        paths_by_content
            .entry(content)
            .or_insert(Path::new(std::ffi::OsStr::from_bytes(&entry.path)));
    }
    for content in manifest.contents().into_iter().filter(wanted) {
        let Some(path) = paths_by_content.get(&content) else { continue };
        if let Some(bytes) = in_memory.get(*path) {
            to.write_all(bytes).map_err(ArchiveError::Stream)?;
            continue;
        }
        let path = root.join(path);
        let mut file =
            File::open(&path).map_err(|error| ArchiveError::File(path.clone(), error))?;
        // A file that has grown since it was listed must not shift the offsets of later contents.
        let mut file = (&mut file).take(content.len);
        if copy_hashed(&mut file, to).map_err(ArchiveError::Stream)? != content {
            return Err(ArchiveError::Changed(path));
        }
    }
    Ok(())
}

/// Copies until end of file, and returns the hash and length of the copied bytes.
pub(super) fn copy_hashed(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<Content> {
    let mut hash = Sha256::default();
    let mut len = 0;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read_len = match from.read(&mut buffer) {
            Ok(0) => return Ok(Content { sha256: hash.finish(), len }),
            Ok(read_len) => read_len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hash.update(&buffer[..read_len]);
        to.write_all(&buffer[..read_len])?;
        len += read_len as u64;
    }
}
