//! Disk space that is reserved for small files while the disk is full.
//!
//! A few zero-filled spare files ("spares", unrelated to spare nodes) are created in a directory
//! while there is free space. To replace a file, a spare is overwritten and exchanged with that
//! file, and the old file becomes a spare. So a replacement needs neither new blocks nor a new
//! inode. Unlike free space, the spares cannot be used up by other processes.
//!
//! A spare that comes from an exchange is only as large as the old file. So each replacement takes
//! the smallest spare that fits; otherwise small files would use up the spares that large files
//! need.

use crate::files::flush_directory;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use yard_common::limits::{SETUP_SCRIPT_BYTES_MAX, SETUP_VARIABLE_BYTES_MAX, SETUP_VARIABLES_MAX};

/// The number of spares, including the large ones. Replacing an existing file leaves this number
/// unchanged, since the old file becomes a spare. Creating a file uses one spare up.
const SPARE_COUNT: usize = 8;
/// The size of a regular spare: more than a certificate with its key, or a node's inventory.
const SPARE_BYTES: usize = 16 * 1024;
/// How many of the spares are large enough for a pool's setup script and its variables. Two are
/// needed: if a large file replaces a small one, the large spare is exchanged for a small one, and
/// the next replacement needs another large spare.
const LARGE_SPARE_COUNT: usize = 2;
/// The size of a large spare.
const LARGE_SPARE_BYTES: usize = 64 * 1024;

// A large spare holds the largest setup script with its variables, and 8 KiB of overhead.
const _: () = assert!(
    SETUP_SCRIPT_BYTES_MAX + SETUP_VARIABLES_MAX * SETUP_VARIABLE_BYTES_MAX + 8 * 1024
        < LARGE_SPARE_BYTES
);

/// Serializes access to the spares. A spare is renamed while it is being written, so a concurrent
/// thread would miss it.
static SPARES_LOCK: Mutex<()> = Mutex::new(());

/// The path and intended size of each spare.
fn spare_paths_and_lens(directory: &Path) -> impl Iterator<Item = (PathBuf, usize)> {
    let spare_len = |index| if index < LARGE_SPARE_COUNT { LARGE_SPARE_BYTES } else { SPARE_BYTES };
    (0..SPARE_COUNT).map(move |index| (directory.join(format!(".spare-{index}")), spare_len(index)))
}

/// Renames the smallest spare that holds `needed_len` bytes, or else the largest spare, to
/// `temporary_path`. Returns the spare's original path.
fn claim_spare(directory: &Path, needed_len: u64, temporary_path: &Path) -> Option<PathBuf> {
    let mut candidates: Vec<(u64, PathBuf)> = spare_paths_and_lens(directory)
        .filter_map(|(spare_path, _)| {
            let metadata = fs::metadata(&spare_path).ok()?;
            // `blocks()` counts units of 512 bytes.
            let capacity = metadata.len().max(metadata.blocks() * 512);
            Some((capacity, spare_path))
        })
        .collect();
    // First the spares that fit, from the smallest; then the others, from the largest.
    candidates.sort_by_key(|(capacity, _)| {
        if *capacity >= needed_len { (0, *capacity) } else { (1, u64::MAX - *capacity) }
    });
    candidates
        .into_iter()
        .map(|(_, spare_path)| spare_path)
        .find(|spare_path| fs::rename(spare_path, temporary_path).is_ok())
}

/// Whether an error means that the disk or quota has no space for more bytes or files.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Creates or refills the spare files in a directory. Call this periodically.
///
/// # Errors
/// If a file operation fails. The spares that were already created remain.
pub fn refill_spare_files(directory: &Path) -> io::Result<()> {
    let _guard = SPARES_LOCK.lock();
    for (spare_path, len) in spare_paths_and_lens(directory) {
        if fs::metadata(&spare_path).is_ok_and(|metadata| metadata.len() >= len as u64) {
            continue;
        }
        // Give the spare another name while it is being written, so that `claim_spare` cannot take
        // it even in another process.
        let refill_path = spare_path.with_extension("new");
        match fs::rename(&spare_path, &refill_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        // This also erases the previous content of a replaced file, such as a key.
        let write_result = overwrite_in_place(&refill_path, &vec![0; len]).map(drop);
        fs::rename(&refill_path, &spare_path)?;
        write_result?;
    }
    Ok(())
}

/// Overwrites the start of a file without truncating it, or creates the file.
///
/// # Errors
/// If a file operation fails. The content of the file is then unknown.
pub fn overwrite_in_place(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Atomically exchanges `new_path` and `path`, and returns `true`. If `path` does not exist or the
/// file system cannot exchange files, renames `new_path` to `path` instead, and returns `false`.
///
/// # Errors
/// If the rename fails.
pub fn exchange_or_rename(new_path: &Path, path: &Path) -> io::Result<bool> {
    match renameat_with(CWD, new_path, CWD, path, RenameFlags::EXCHANGE) {
        Ok(()) => Ok(true),
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(new_path, path).map(|()| false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Durably replaces the content of a file, using a spare in its directory.
pub(crate) fn replace_using_spare(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let storage_full = || io::Error::from(io::ErrorKind::StorageFull);
    let (directory, name) = path.parent().zip(path.file_name()).ok_or_else(storage_full)?;
    let temporary_path =
        directory.join(format!(".{}.{:016x}", name.display(), rand::random::<u64>()));
    let _guard = SPARES_LOCK.lock();
    let spare_path =
        claim_spare(directory, content.len() as u64, &temporary_path).ok_or_else(storage_full)?;
    // Set the mode before writing, since the content may be a key.
    let chmod_result = fs::set_permissions(&temporary_path, Permissions::from_mode(mode));
    let write_result = chmod_result.and_then(|()| overwrite_in_place(&temporary_path, content));
    let exchange_result = write_result.and_then(|file| {
        file.set_len(content.len() as u64)?;
        file.sync_all()?;
        exchange_or_rename(&temporary_path, path)
    });
    // The temporary path now holds the old file, or the spare itself after a failure. Either
    // becomes a spare. After a plain rename (`Ok(false)`), the temporary path no longer exists.
    if !matches!(exchange_result, Ok(false)) {
        fs::rename(&temporary_path, &spare_path)?;
    }
    exchange_result?;
    flush_directory(directory).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{PRIVATE_MODE, PUBLIC_MODE};

    #[test]
    fn replacing_a_file_reuses_the_spares() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        assert!(
            is_disk_full(&replace_using_spare(&path("a"), b"x", PRIVATE_MODE).unwrap_err()),
            "there are no spares yet"
        );
        refill_spare_files(directory.path()).unwrap();
        let file_count = || fs::read_dir(directory.path()).unwrap().count();
        assert_eq!(file_count(), SPARE_COUNT);
        let content = vec![b'x'; 3_000];
        for index in 0..3 * SPARE_COUNT {
            let mode = if index % 2 == 0 { PUBLIC_MODE } else { PRIVATE_MODE };
            replace_using_spare(&path("a"), &content[index..], mode).unwrap();
            assert_eq!(fs::read(path("a")).unwrap(), content[index..]);
            assert_eq!(fs::metadata(path("a")).unwrap().permissions().mode() & 0o777, mode);
            assert_eq!(file_count(), SPARE_COUNT, "the old file becomes a spare");
        }
        // Refilling the spares erases the replaced content.
        refill_spare_files(directory.path()).unwrap();
        for (spare_path, len) in spare_paths_and_lens(directory.path()) {
            assert_eq!(fs::read(&spare_path).unwrap(), vec![0; len], "{spare_path:?}");
        }
        // The spares, and the file `a`.
        assert_eq!(file_count(), SPARE_COUNT + 1);
    }
}
