//! Prevents this node from capturing the restored files of other nodes in its later checkpoints.
//!
//! Every node restores all parts, but usually only one node rewrites a file such as `last.ckpt`. If
//! the other nodes captured their old copies of that file, the next restore would bring back an
//! outdated version. So each restored part has one **owner** among the nodes. On the other nodes
//! its files are **foreign**, and are captured only once the job changes them there.

use super::select::{self, Selection, changed_at};
use super::{Scope, error_at};
use crate::checkpoints::integrity::open_nonblocking;
use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use yard_runtime::archive::Manifest;

/// The file that lists the paths in the parts that this node owns. Each path ends with a NUL byte.
const OWNED_LIST: &str = ".yard-owned";
/// The file that lists the foreign files, each as its [`versioned_path`] and a NUL byte.
const FOREIGN_LIST: &str = ".yard-foreign";
/// The most bytes that are read as one entry of a list. This exceeds `PATH_MAX` plus a version.
const ENTRY_BYTES_MAX: u64 = 8 * 1024;

/// Records that this node owns a part that it restores into `directory`.
pub(super) fn record_owned_part(directory: &Path, manifest: &Manifest) -> io::Result<()> {
    let paths = manifest.entries().iter().map(|entry| [&entry.path[..], b"\0"].concat());
    let mut list = File::options().create(true).append(true).open(directory.join(OWNED_LIST))?;
    list.write_all(&paths.collect::<Vec<_>>().concat())
}

/// Records each restored file as foreign, unless it is in a part that this node owns.
pub(super) fn record_foreign_files(scope: &Scope) -> io::Result<()> {
    let files = select::list_all_files(&scope.directory)?;
    let paths = files.iter().map(|(path, _)| path.as_os_str().as_bytes().to_vec()).collect();
    let foreign_paths = without_listed(paths, &scope.directory.join(OWNED_LIST))?;
    let mut list = Vec::new();
    for (path, metadata) in files {
        if foreign_paths.contains(path.as_os_str().as_bytes()) {
            list.extend(versioned_path(&path, &metadata));
            list.push(0);
        }
    }
    let list_path = scope.directory.join(FOREIGN_LIST);
    fs::write(&list_path, list).map_err(error_at(&list_path))
}

/// Removes from `selection` the foreign files that are unchanged since the restore.
pub(super) fn omit_foreign_files(scope: &Scope, selection: &mut Selection) -> io::Result<()> {
    let entries = &mut selection.entries;
    let versions = entries.iter().map(|(path, entry)| versioned_path(path, &entry.metadata));
    let kept_versions = without_listed(versions.collect(), &scope.directory.join(FOREIGN_LIST))?;
    entries.retain(|path, entry| kept_versions.contains(&versioned_path(path, &entry.metadata)));
    Ok(())
}

/// A file's ctime, size and path, which together identify one version of the file.
fn versioned_path(path: &Path, metadata: &Metadata) -> Vec<u8> {
    let changed = changed_at(metadata).duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let version = format!("{} {} ", changed.as_nanos(), metadata.len());
    [version.as_bytes(), path.as_os_str().as_bytes()].concat()
}

/// Removes from `items` the NUL-terminated entries of a list file. A missing file counts as an
/// empty list.
///
/// A list covers any number of parts, and the job can replace it. So only one entry at a time is
/// kept in memory.
fn without_listed(mut items: HashSet<Vec<u8>>, path: &Path) -> io::Result<HashSet<Vec<u8>>> {
    let file = match open_nonblocking(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(items),
        file => file.map_err(error_at(path))?,
    };
    // Stop at the file's size, since a link to a device such as `/dev/zero` has no end.
    let list_bytes = file.metadata().map_err(error_at(path))?.len();
    let mut list = BufReader::new(file.take(list_bytes));
    let mut entry = Vec::new();
    loop {
        entry.clear();
        list.by_ref().take(ENTRY_BYTES_MAX).read_until(0, &mut entry).map_err(error_at(path))?;
        match entry.pop() {
            None => return Ok(items),
            Some(0) => {
                items.remove(&entry);
            }
            // The entry has no terminator, so `record_owned_part` or `record_foreign_files` did not
            // write it.
            Some(_) => {}
        }
    }
}
