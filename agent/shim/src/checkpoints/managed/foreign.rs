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
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_runtime::archive::Manifest;

/// The file that lists the paths in the parts that this node owns. Each path ends with a NUL byte.
const OWNED_LIST: &str = ".yard-owned";
/// The file that lists the foreign files, each as its [`versioned_path`] and a NUL byte.
const FOREIGN_LIST: &str = ".yard-foreign";

/// Records that this node owns a part that it restores into `directory`.
pub(super) fn record_owned_part(directory: &Path, manifest: &Manifest) -> io::Result<()> {
    let paths = manifest.entries().iter().map(|entry| [&entry.path[..], b"\0"].concat());
    let mut list = File::options().create(true).append(true).open(directory.join(OWNED_LIST))?;
    list.write_all(&paths.collect::<Vec<_>>().concat())
}

/// Records each restored file as foreign, unless it is in a part that this node owns.
pub(super) fn record_foreign_files(scope: &Scope) -> io::Result<()> {
    let owned_paths = read_list(&scope.directory.join(OWNED_LIST))?;
    let mut list = Vec::new();
    for (path, metadata) in select::list_all_files(&scope.directory)? {
        if !owned_paths.contains(path.as_os_str().as_bytes()) {
            list.extend(versioned_path(&path, &metadata));
            list.push(0);
        }
    }
    let list_path = scope.directory.join(FOREIGN_LIST);
    fs::write(&list_path, list).map_err(error_at(&list_path))
}

/// Removes from `selection` the foreign files that are unchanged since the restore.
pub(super) fn omit_foreign_files(scope: &Scope, selection: &mut Selection) -> io::Result<()> {
    let foreign_files = read_list(&scope.directory.join(FOREIGN_LIST))?;
    let entries = &mut selection.entries;
    entries.retain(|path, entry| !foreign_files.contains(&versioned_path(path, &entry.metadata)));
    Ok(())
}

/// A file's ctime, size and path, which together identify one version of the file.
fn versioned_path(path: &Path, metadata: &Metadata) -> Vec<u8> {
    let changed = changed_at(metadata).duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let version = format!("{} {} ", changed.as_nanos(), metadata.len());
    [version.as_bytes(), path.as_os_str().as_bytes()].concat()
}

/// Reads the NUL-terminated entries of a list file. A missing file counts as an empty list.
fn read_list(path: &Path) -> io::Result<HashSet<Vec<u8>>> {
    let file = match open_nonblocking(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(HashSet::new()),
        file => file.map_err(error_at(path))?,
    };
    let mut bytes = Vec::new();
    // The paths come from the manifests of parts, so use the size limit of a manifest. That limit
    // is the one for evacuated outputs, because parts are uploaded in the same way.
    file.take(EVACUATED_LIST_BYTES_MAX as u64).read_to_end(&mut bytes).map_err(error_at(path))?;
    Ok(bytes.split(|byte| *byte == 0).map(Vec::from).collect())
}
