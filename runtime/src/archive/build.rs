//! From a directory to its list and its stream.

use super::ArchiveError;
use super::manifest::{Content, Entry, Kind, Manifest};
use crate::digest::Sha256;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Read at once.
const PIECE_BYTES: usize = 256 * 1024;

/// Reads a directory to its list. Links are not followed; what is neither file, directory nor link
/// is left out. `file` makes the content of a file, for whoever knows it already.
///
/// # Errors
/// If something cannot be read, or there is more than `entries_max` in it.
pub fn list(
    root: &Path,
    entries_max: usize,
    mut file: impl FnMut(&Path) -> io::Result<Content>,
) -> Result<Manifest, ArchiveError> {
    let mut entries = Vec::new();
    let mut waiting = vec![root.to_path_buf()];
    while let Some(directory) = waiting.pop() {
        let failed = |error| ArchiveError::File(directory.clone(), error);
        for found in std::fs::read_dir(&directory).map_err(failed)? {
            let found = found.map_err(failed)?;
            let path = found.path();
            let failed = |error| ArchiveError::File(path.clone(), error);
            let kind = found.file_type().map_err(failed)?;
            let kind = if kind.is_dir() {
                waiting.push(path.clone());
                Kind::Directory
            } else if kind.is_symlink() {
                Kind::Link(std::fs::read_link(&path).map_err(failed)?.into_os_string().into_vec())
            } else if kind.is_file() {
                let executable = found.metadata().map_err(failed)?.permissions().mode() & 0o111;
                Kind::File { content: file(&path).map_err(failed)?, executable: executable != 0 }
            } else {
                continue;
            };
            if entries.len() >= entries_max {
                let root = root.display();
                return Err(ArchiveError::TooMuch(format!(
                    "{root}: more than {entries_max} files"
                )));
            }
            let below = path.strip_prefix(root).unwrap_or(&path);
            entries.push(Entry { path: below.as_os_str().as_bytes().to_vec(), kind });
        }
    }
    Ok(Manifest::new(entries)?)
}

/// The content of a file.
///
/// # Errors
/// If it cannot be read.
pub fn hash_file(path: &Path) -> io::Result<Content> {
    copy_hashed(&mut File::open(path)?, &mut io::sink())
}

/// Writes the stream of a directory, or of it those contents that are `wanted`, without a head.
///
/// # Errors
/// If a file cannot be read or has changed since it was listed, or nobody takes the stream.
pub fn write(
    root: &Path,
    manifest: &Manifest,
    wanted: impl Fn(&Content) -> bool,
    to: &mut dyn Write,
) -> Result<(), ArchiveError> {
    write_with(root, manifest, &BTreeMap::new(), wanted, to)
}

/// Like [`write()`], but takes the files at the relative paths of `in_memory` from there.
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
    let mut places: HashMap<Content, &Path> = HashMap::new();
    for (entry, content) in manifest.files() {
        places.entry(content).or_insert(Path::new(std::ffi::OsStr::from_bytes(&entry.path)));
    }
    for content in manifest.contents().into_iter().filter(wanted) {
        let Some(path) = places.get(&content) else { continue };
        if let Some(bytes) = in_memory.get(*path) {
            to.write_all(bytes).map_err(ArchiveError::Stream)?;
            continue;
        }
        let path = root.join(path);
        let mut file =
            File::open(&path).map_err(|error| ArchiveError::File(path.clone(), error))?;
        // One that grows meanwhile must not bring the rest out of its place.
        let mut file = (&mut file).take(content.len);
        if copy_hashed(&mut file, to).map_err(ArchiveError::Stream)? != content {
            return Err(ArchiveError::Changed(path));
        }
    }
    Ok(())
}

/// Copies to the end, and tells what it was.
pub(super) fn copy_hashed(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<Content> {
    let (mut hash, mut len) = (Sha256::default(), 0);
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let read = match from.read(&mut piece) {
            Ok(0) => return Ok(Content { sha256: hash.finish(), len }),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hash.update(&piece[..read]);
        to.write_all(&piece[..read])?;
        len += read as u64;
    }
}
