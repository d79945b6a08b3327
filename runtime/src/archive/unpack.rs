//! Unpacks an archive stream into a directory.
//!
//! This code runs as the user who will own the files, in a directory of that user. So a symlink
//! that points elsewhere gives access to nothing that the user could not already open.

use super::manifest::{Entry, Kind, Manifest};
use super::read::StreamReader;
use super::{ArchiveError, manifest::Content};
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
    from: impl Read,
    directory: &Path,
    manifest_bytes_max: usize,
) -> Result<Manifest, ArchiveError> {
    let mut stream = StreamReader::open(from, manifest_bytes_max)?;
    let manifest = stream.manifest().clone();
    let path_of = |entry: &Entry| directory.join(OsStr::from_bytes(&entry.path));
    let failed = |path: &Path| {
        let path = path.to_path_buf();
        move |error| ArchiveError::File(path, error)
    };
    DirBuilder::new().recursive(true).create(directory).map_err(failed(directory))?;
    let mut paths_by_content: HashMap<Content, Vec<(PathBuf, bool)>> = HashMap::new();
    for entry in manifest.entries() {
        match entry.kind {
            Kind::Directory => {
                let path = path_of(entry);
                std::fs::create_dir(&path).map_err(failed(&path))?;
            }
            Kind::File { content, executable } => {
                paths_by_content.entry(content).or_default().push((path_of(entry), executable));
            }
            Kind::Link(_) => {}
        }
    }
    for content in manifest.contents() {
        let Some([(first, executable), duplicates @ ..]) =
            paths_by_content.get(&content).map(Vec::as_slice)
        else {
            continue;
        };
        let mut file = create(first, *executable).map_err(failed(first))?;
        stream.next(&mut file)?;
        for (path, executable) in duplicates {
            // A copy, not a hard link: a change to one file must not affect the other.
            let copy = || {
                let mut copy = create(path, *executable)?;
                io::copy(&mut File::open(first)?, &mut copy)
            };
            copy().map_err(failed(path))?;
        }
    }
    // Symlinks are created last, so that none of the writes above can follow one.
    for entry in manifest.entries() {
        if let Kind::Link(target) = &entry.kind {
            let path = path_of(entry);
            std::os::unix::fs::symlink(OsStr::from_bytes(target), &path).map_err(failed(&path))?;
        }
    }
    Ok(manifest)
}

fn create(path: &Path, executable: bool) -> io::Result<File> {
    let mode = if executable { 0o777 } else { 0o666 };
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}
