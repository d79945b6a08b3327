//! Maps locality keys ([`yard_core::locality`]) to cache entries. The keys are reported to the
//! leader, whose scheduler prefers nodes that already have a job's data.
//!
//! ```text
//! locality/<16 hex digits>   one key; contains the entry's path relative to the cache
//! ```
//!
//! A shim records a locality key once its job has created or found the entry. The agent reports
//! only the keys of the largest existing entries, and deletes all other keys.

use crate::own_files::LOCALITY_KEYS;
use crate::paths::Paths;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_core::locality::{CacheEntry, LocalityKey};
use yard_runtime::ownership::own_entries;

/// The age at which a temporary file counts as abandoned.
const TEMPORARY_FILE_AGE_MAX: Duration = Duration::from_secs(60);

/// Locality keys, each with the path of its entry.
pub(super) type RecordedKeys = Vec<(LocalityKey, PathBuf)>;

/// Records the locality key of an entry. Without the record, the scheduler cannot prefer this node
/// for jobs that need the entry.
pub fn record_locality_key(paths: &Paths, key: LocalityKey, entry_path: &Path) -> io::Result<()> {
    let directory = paths.locality();
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let relative_path = entry_path.strip_prefix(paths.cache()).map_err(io::Error::other)?;
    let key_file = directory.join(format!("{:016x}", key.0));
    let content = relative_path.as_os_str().as_encoded_bytes();
    if fs::read(&key_file).is_ok_and(|stored| stored == content) {
        // Skip the write, since any change makes the agent scan the whole cache.
        return Ok(());
    }
    // The shims of two jobs may record the same key concurrently.
    let temporary = key_file.with_extension(format!("{:08x}", rand::random::<u32>()));
    fs::write(&temporary, content)?;
    fs::rename(temporary, key_file)
}

/// Reads all recorded keys, and deletes abandoned temporary files.
pub(super) fn read_recorded_keys(paths: &Paths) -> RecordedKeys {
    let keys = own_entries(&paths.locality(), LOCALITY_KEYS).filter_map(|file| {
        let Ok(key) = u64::from_str_radix(file.file_name()?.to_str()?, 16) else {
            // A temporary file, possibly left by a shim that was killed.
            let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
            if age > TEMPORARY_FILE_AGE_MAX {
                let _ = fs::remove_file(file);
            }
            return None;
        };
        let relative_path = fs::read_to_string(file).ok()?;
        Some((LocalityKey(key), paths.cache().join(relative_path)))
    });
    keys.collect()
}

/// Selects the cache entries to report, and deletes the locality keys of all others. It selects the
/// largest entries: at most `keys_max`, and none smaller than `bytes_min`. `bytes_by_path` has the
/// sizes of the complete entries.
pub(super) fn retain_keys_of_largest_entries(
    paths: &Paths,
    recorded_keys: RecordedKeys,
    bytes_by_path: &BTreeMap<&Path, u64>,
    bytes_min: u64,
    keys_max: usize,
) -> Vec<CacheEntry> {
    let entries = recorded_keys.into_iter().map(|(key, entry_path)| {
        let bytes = bytes_by_path.get(&*entry_path).copied().unwrap_or(0);
        CacheEntry { key, bytes }
    });
    let mut entries: Vec<CacheEntry> = entries.collect();
    entries.sort_unstable_by_key(|entry| (std::cmp::Reverse(entry.bytes), entry.key));
    let reported_count =
        entries.iter().take(keys_max).take_while(|entry| entry.bytes >= bytes_min).count();
    for unreported in entries.drain(reported_count..) {
        let _ = fs::remove_file(paths.locality().join(format!("{:016x}", unreported.key.0)));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_existing_entries_are_reported_and_other_keys_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let entry_path = |name: &str| paths.cache().join("inputs/1000").join(name);
        for (key, name) in [(1, "a"), (2, "b"), (3, "gone"), (4, "small"), (0xfe, "a")] {
            record_locality_key(&paths, LocalityKey(key), &entry_path(name)).unwrap();
        }
        record_locality_key(&paths, LocalityKey(2), &entry_path("c")).unwrap();
        let existing_paths =
            [entry_path("a"), entry_path("b"), entry_path("c"), entry_path("small")];
        let bytes_by_path =
            existing_paths.iter().map(PathBuf::as_path).zip([300, 100, 200, 7]).collect();
        let report_largest = |keys_max: usize| {
            let bytes_min = 10;
            let entries = retain_keys_of_largest_entries(
                &paths,
                read_recorded_keys(&paths),
                &bytes_by_path,
                bytes_min,
                keys_max,
            );
            entries.into_iter().map(|entry| (entry.key.0, entry.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(report_largest(9), [(1, 300), (0xfe, 300), (2, 200)]);
        assert_eq!(fs::read_dir(paths.locality()).unwrap().count(), 3);
        assert_eq!(report_largest(1), [(1, 300)]);
        assert_eq!(report_largest(9), [(1, 300)], "the other keys were deleted");
    }
}
