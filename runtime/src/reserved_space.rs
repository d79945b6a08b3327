//! Disk space that is reserved for small files while the disk is full.
//!
//! A few zero-filled spare files are created in the directory while there is free space. To replace
//! a file, a spare is overwritten and exchanged with it, and the old file becomes the next spare.
//! So the change needs neither new blocks nor a new inode. Unlike free space, the spares cannot be
//! used up by other processes.
//!
//! A spare is only as large as the file that it used to be. So each change takes the smallest spare
//! that fits; otherwise small files would use up the spares that large files need.

use crate::files::flush_folder;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use yard_common::limits::{SETUP_BYTES_MAX, SETUP_VARIABLE_BYTES_MAX, SETUP_VARIABLES_MAX};

/// The number of spares. Replacing an existing file returns a spare; creating a file uses one up.
const SPARE_COUNT: usize = 8;
/// The size of a regular spare: more than a certificate with its key, or a node's self-description.
const SPARE_BYTES: usize = 16 * 1024;
/// The number of spares for a pool's setup. The first change leaves a small spare behind, and the
/// second change needs a large one too.
const LARGE_SPARE_COUNT: usize = 2;
/// The size of a large spare.
const LARGE_SPARE_BYTES: usize = 64 * 1024;

const _: () = assert!(
    SETUP_BYTES_MAX + SETUP_VARIABLES_MAX * SETUP_VARIABLE_BYTES_MAX + 8 * 1024 < LARGE_SPARE_BYTES
);

/// Serializes access, so that a search for a spare finds all of them, and none that is being
/// written.
static SPARES_LOCK: Mutex<()> = Mutex::new(());

/// The path and intended size of each spare.
fn spares(directory: &Path) -> impl Iterator<Item = (PathBuf, usize)> {
    let bytes = |index| if index < LARGE_SPARE_COUNT { LARGE_SPARE_BYTES } else { SPARE_BYTES };
    (0..SPARE_COUNT).map(move |index| (directory.join(format!(".spare-{index}")), bytes(index)))
}

/// Renames the smallest spare that holds `len` bytes, or else the largest spare, to `temporary`.
/// Returns the spare's original path.
fn claim_spare(directory: &Path, len: u64, temporary: &Path) -> Option<PathBuf> {
    let candidates = spares(directory).filter_map(|(spare, _)| {
        let metadata = fs::metadata(&spare).ok()?;
        Some((metadata.len().max(metadata.blocks() * 512), spare))
    });
    let mut candidates: Vec<_> = candidates.collect();
    candidates.sort_by_key(|(capacity, _)| {
        if *capacity >= len { (0, *capacity) } else { (1, u64::MAX - *capacity) }
    });
    candidates
        .into_iter()
        .map(|(_, spare)| spare)
        .find(|spare| fs::rename(spare, temporary).is_ok())
}

/// Whether an error means that the disk or quota has no space for more bytes or files.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Creates or refills the spare files in a directory. Call this periodically.
///
/// # Errors
/// If a file operation fails. The spares that were already created remain.
pub fn keep(directory: &Path) -> io::Result<()> {
    let _guard = SPARES_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    for (spare, len) in spares(directory) {
        if fs::metadata(&spare).is_ok_and(|metadata| metadata.len() >= len as u64) {
            continue;
        }
        // Spares are claimed by name, so rename this one while it is being written.
        let new = spare.with_extension("new");
        match fs::rename(&spare, &new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        // This also erases the previous content of a replaced file, such as a key.
        let written = write_over(&new, &vec![0; len]).map(drop);
        fs::rename(&new, &spare)?;
        written?;
    }
    Ok(())
}

/// Overwrites the start of a file without truncating it, or creates the file.
///
/// # Errors
/// If a file operation fails. The content of the file is then unknown.
pub fn write_over(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Atomically exchanges `new` and `path`, and returns `true`. If `path` does not exist or the file
/// system cannot exchange files, renames `new` to `path` instead, and returns `false`.
///
/// # Errors
/// If the rename fails.
pub fn exchange(new: &Path, path: &Path) -> io::Result<bool> {
    match renameat_with(CWD, new, CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => Ok(true),
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(new, path).map(|()| false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Durably replaces the content of a file, using a spare in its directory.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let storage_full = || io::Error::from(io::ErrorKind::StorageFull);
    let (directory, name) = path.parent().zip(path.file_name()).ok_or_else(storage_full)?;
    let temporary = directory.join(format!(".{}.{:016x}", name.display(), rand::random::<u64>()));
    let _guard = SPARES_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let spare =
        claim_spare(directory, content.len() as u64, &temporary).ok_or_else(storage_full)?;
    // Set the mode before writing, since the content may be a key.
    let mode_set = fs::set_permissions(&temporary, Permissions::from_mode(mode));
    let written = mode_set.and_then(|()| write_over(&temporary, content));
    let replaced = written.and_then(|file| {
        file.set_len(content.len() as u64)?;
        file.sync_all()?;
        exchange(&temporary, path)
    });
    // The replaced file, or the spare itself after a failure, becomes a spare again.
    if !matches!(replaced, Ok(false)) {
        fs::rename(&temporary, &spare)?;
    }
    replaced?;
    flush_folder(directory).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{PRIVATE, PUBLIC};

    #[test]
    fn replacing_a_file_reuses_the_spares() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        assert!(is_full(&replace(&path("a"), b"x", PRIVATE).unwrap_err()), "nothing is kept yet");
        keep(directory.path()).unwrap();
        let count = || fs::read_dir(directory.path()).unwrap().count();
        assert_eq!(count(), SPARE_COUNT);
        let content = vec![b'x'; 3_000];
        for index in 0..3 * SPARE_COUNT {
            let mode = if index % 2 == 0 { PUBLIC } else { PRIVATE };
            replace(&path("a"), &content[index..], mode).unwrap();
            assert_eq!(fs::read(path("a")).unwrap(), content[index..]);
            assert_eq!(fs::metadata(path("a")).unwrap().permissions().mode() & 0o777, mode);
            assert_eq!(count(), SPARE_COUNT, "the one that was replaced is kept");
        }
        // Refilling the spares erases the replaced content.
        keep(directory.path()).unwrap();
        for (spare, len) in spares(directory.path()) {
            assert_eq!(fs::read(&spare).unwrap(), vec![0; len], "{spare:?}");
        }
        assert_eq!(count(), SPARE_COUNT + 1);
    }
}
