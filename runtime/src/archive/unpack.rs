//! Unpacks an archive stream into a directory.
//!
//! This code runs as the user who will own the files, in a directory of that user. So a symlink
//! that points elsewhere gives access to nothing that the user could not already open.

use super::manifest::{Entry, EntryKind, Manifest};
use super::read::StreamReader;
use super::{ArchiveError, manifest::ContentId};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Unpacks a stream into `directory`, which is created if necessary. Never overwrites a file. After
/// an error, the directory is incomplete and must be discarded.
///
/// # Errors
/// If the stream ends early or is corrupt, or a file cannot be created.
pub fn unpack(
    reader: impl Read,
    directory: &Path,
    manifest_bytes_max: usize,
) -> Result<Manifest, ArchiveError> {
    let mut stream = StreamReader::open(reader, manifest_bytes_max)?;
    let manifest = stream.manifest().clone();
    let path_of = |entry: &Entry| directory.join(OsStr::from_bytes(&entry.path));
    let file_error_at = |path: &Path| {
        let path = path.to_path_buf();
        move |error| ArchiveError::File(path, error)
    };
    DirBuilder::new().recursive(true).create(directory).map_err(file_error_at(directory))?;
    // Identical files share one content in the archive. For each content id, this map has the path
    // of every such file, and whether that file is executable.
    let mut files_by_content: HashMap<ContentId, Vec<(PathBuf, bool)>> = HashMap::new();
    for entry in manifest.entries() {
        match entry.kind {
            EntryKind::Directory => {
                let path = path_of(entry);
                std::fs::create_dir(&path).map_err(file_error_at(&path))?;
            }
            EntryKind::File { content: content_id, executable } => {
                files_by_content.entry(content_id).or_default().push((path_of(entry), executable));
            }
            EntryKind::Link(_) => {}
        }
    }
    for content_id in manifest.contents() {
        let Some([(first_path, is_executable), duplicates @ ..]) =
            files_by_content.get(&content_id).map(Vec::as_slice)
        else {
            continue;
        };
        let mut file =
            create_new_file(first_path, *is_executable).map_err(file_error_at(first_path))?;
        stream.copy_next_content(&mut file)?;
        for (path, is_executable) in duplicates {
            // A copy, not a hard link: a change to one file must not affect the other.
            let copy_file = || {
                let mut duplicate = create_new_file(path, *is_executable)?;
                io::copy(&mut File::open(first_path)?, &mut duplicate)
            };
            copy_file().map_err(file_error_at(path))?;
        }
    }
    // Symlinks are created last, so that none of the writes above can follow one.
    for entry in manifest.entries() {
        if let EntryKind::Link(target) = &entry.kind {
            let path = path_of(entry);
            std::os::unix::fs::symlink(OsStr::from_bytes(target), &path)
                .map_err(file_error_at(&path))?;
        }
    }
    Ok(manifest)
}

fn create_new_file(path: &Path, is_executable: bool) -> io::Result<File> {
    let mode = if is_executable { 0o777 } else { 0o666 };
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}
