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

/// For each content, the path of every file that has it, and whether that file is executable.
type FilesByContent = HashMap<ContentId, Vec<(PathBuf, bool)>>;

/// Unpacks a stream into `directory`, which is created if necessary. Never overwrites a file. After
/// an error, the directory is incomplete and must be discarded.
///
/// # Errors
/// If the stream ends early or is corrupt, or a file cannot be created.
pub fn unpack(
    mut reader: impl Read,
    directory: &Path,
    manifest_bytes_max: usize,
) -> Result<Manifest, ArchiveError> {
    let mut stream = StreamReader::open(&mut reader, manifest_bytes_max)?;
    let manifest = stream.manifest().clone();
    let path_of = |entry: &Entry| directory.join(OsStr::from_bytes(&entry.path));
    DirBuilder::new().recursive(true).create(directory).map_err(file_error_at(directory))?;
    let mut files_by_content = FilesByContent::new();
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
    create_files(&mut stream, &mut files_by_content)?;
    while !files_by_content.is_empty() {
        let mut shared_stream = StreamReader::open(&mut reader, manifest_bytes_max)?;
        create_files(&mut shared_stream, &mut files_by_content)?;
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

/// Creates the files whose contents the stream has, and removes them from `files_by_content`.
fn create_files(
    stream: &mut StreamReader<impl Read>,
    files_by_content: &mut FilesByContent,
) -> Result<(), ArchiveError> {
    for content_id in stream.manifest().contents() {
        let files = files_by_content.remove(&content_id).unwrap_or_default();
        let [(first_path, is_executable), duplicates @ ..] = &files[..] else {
            stream.copy_next_content(&mut io::sink())?;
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
    Ok(())
}

fn file_error_at(path: &Path) -> impl FnOnce(io::Error) -> ArchiveError {
    move |error| ArchiveError::File(path.into(), error)
}

fn create_new_file(path: &Path, is_executable: bool) -> io::Result<File> {
    let mode = if is_executable { 0o777 } else { 0o666 };
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}
