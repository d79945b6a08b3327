//! Builds the manifest and the archive stream of a directory.

use super::manifest::{ContentId, Entry, EntryKind, Manifest};
use super::{ArchiveError, ContentHasher};
use crate::digest::Hash;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The size of the copy buffer.
const BUFFER_BYTES: usize = 256 * 1024;

/// Scans a directory and returns its manifest. Symlinks are not followed, and special files are
/// skipped. `content_id_of` returns the hash and length of a file; the caller may cache these.
///
/// # Errors
/// If an entry cannot be read, or there are more than `entries_max` entries.
pub fn build_manifest(
    root: &Path,
    entries_max: usize,
    mut content_id_of: impl FnMut(&Path) -> io::Result<ContentId>,
) -> Result<Manifest, ArchiveError> {
    let mut entries = Vec::new();
    let mut pending_directories = vec![root.to_path_buf()];
    while let Some(directory) = pending_directories.pop() {
        let directory_error = |error| ArchiveError::File(directory.clone(), error);
        for entry in std::fs::read_dir(&directory).map_err(directory_error)? {
            let entry = entry.map_err(directory_error)?;
            let path = entry.path();
            let entry_error = |error| ArchiveError::File(path.clone(), error);
            let file_type = entry.file_type().map_err(entry_error)?;
            let kind = if file_type.is_dir() {
                pending_directories.push(path.clone());
                EntryKind::Directory
            } else if file_type.is_symlink() {
                EntryKind::Link(
                    std::fs::read_link(&path).map_err(entry_error)?.into_os_string().into_vec(),
                )
            } else if file_type.is_file() {
                let execute_bits =
                    entry.metadata().map_err(entry_error)?.permissions().mode() & 0o111;
                EntryKind::File {
                    content: content_id_of(&path).map_err(entry_error)?,
                    executable: execute_bits != 0,
                }
            } else {
                continue;
            };
            if entries.len() >= entries_max {
                let root = root.display();
                let message = format!("{root}: more than {entries_max} files");
                return Err(ArchiveError::LimitExceeded(message));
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
pub fn hash_file(path: &Path) -> io::Result<ContentId> {
    let sha256 = ContentHasher::kind_of_hash(/* is_chunked */ false);
    copy_hashed(&mut File::open(path)?, &mut io::sink(), &sha256)
}

/// Writes each distinct file content for which `should_write` is true to `writer`, in the order of
/// the manifest. Does not write the stream's header or the manifest.
///
/// # Errors
/// If a file cannot be read or has changed since the manifest was built, or a write fails. A file
/// that was hashed in chunks is not hashed again: only the receiver notices that it has changed.
pub fn write_contents(
    root: &Path,
    manifest: &Manifest,
    should_write: impl Fn(&ContentId) -> bool,
    writer: &mut dyn Write,
) -> Result<(), ArchiveError> {
    write_contents_with_overrides(root, manifest, &BTreeMap::new(), should_write, writer)
}

/// Like [`write_contents`], but takes a file's content from `overrides` if that map has the file's
/// relative path.
///
/// # Errors
/// As [`write_contents`].
pub fn write_contents_with_overrides(
    root: &Path,
    manifest: &Manifest,
    overrides: &BTreeMap<PathBuf, Vec<u8>>,
    should_write: impl Fn(&ContentId) -> bool,
    writer: &mut dyn Write,
) -> Result<(), ArchiveError> {
    let mut path_by_content_id: HashMap<ContentId, &Path> = HashMap::new();
    for (entry, content_id) in manifest.files() {
        path_by_content_id
            .entry(content_id)
            .or_insert(Path::new(std::ffi::OsStr::from_bytes(&entry.path)));
    }
    for content_id in manifest.contents().into_iter().filter(should_write) {
        let Some(relative_path) = path_by_content_id.get(&content_id) else { continue };
        if let Some(bytes) = overrides.get(*relative_path) {
            writer.write_all(bytes).map_err(ArchiveError::Stream)?;
            continue;
        }
        let path = root.join(relative_path);
        let mut file =
            File::open(&path).map_err(|error| ArchiveError::File(path.clone(), error))?;
        // A file that has grown since the manifest was built must not shift the offsets of later
        // contents.
        let mut limited_file = (&mut file).take(content_id.len);
        let copied = if content_id.is_chunked() {
            let mut reader = io::BufReader::with_capacity(BUFFER_BYTES, limited_file);
            io::copy(&mut reader, writer).map(|len| ContentId { len, ..content_id })
        } else {
            copy_hashed(&mut limited_file, writer, &content_id.sha256)
        };
        if copied.map_err(ArchiveError::Stream)? != content_id {
            return Err(ArchiveError::Changed(path));
        }
    }
    Ok(())
}

/// Copies until end of file, and returns the hash and length of the copied bytes. The hash is of
/// the same kind as `expected`.
pub(super) fn copy_hashed(
    reader: &mut dyn Read,
    writer: &mut dyn Write,
    expected: &Hash,
) -> io::Result<ContentId> {
    let mut hasher = ContentHasher::default();
    let mut copied_len = 0;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read_len = match reader.read(&mut buffer) {
            Ok(0) => return Ok(ContentId { sha256: hasher.finish(expected), len: copied_len }),
            Ok(read_len) => read_len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hasher.update(expected, &buffer[..read_len]);
        writer.write_all(&buffer[..read_len])?;
        copied_len += read_len as u64;
    }
}
