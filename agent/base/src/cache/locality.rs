//! Maps locality keys ([`yard_core::locality`]) to cache entries. The keys are reported to the
//! leader, whose scheduler prefers nodes that already have a job's data.
//!
//! ```text
//! locality/<16 hex digits>   one key; contains the entry's path relative to the cache
//! ```
//!
//! A shim records a key once its job has created or found the entry. Before each report, the keys
//! are checked against the entries, and keys without an entry are deleted.

use crate::paths::Paths;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_core::locality::{Kept, LocalityKey};

/// The age at which a temporary file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// Locality keys, each with the path of its entry.
pub(super) type Noted = Vec<(LocalityKey, PathBuf)>;

/// Records the locality key of an entry. Without the record, the scheduler cannot prefer this node
/// for jobs that need the entry.
pub fn record_locality_key(paths: &Paths, key: LocalityKey, entry: &Path) -> io::Result<()> {
    let directory = paths.locality();
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let relative = entry.strip_prefix(paths.cache()).map_err(io::Error::other)?;
    let key_file = directory.join(format!("{:016x}", key.0));
    let text = relative.as_os_str().as_encoded_bytes();
    if fs::read(&key_file).is_ok_and(|stored| stored == text) {
        // Skip the write, since any change makes the agent scan the whole cache.
        return Ok(());
    }
    // The shims of two jobs may record the same key concurrently.
    let temporary = key_file.with_extension(format!("{:08x}", rand::random::<u32>()));
    fs::write(&temporary, text)?;
    fs::rename(temporary, key_file)
}

/// Reads all recorded keys, and deletes abandoned temporary files.
pub(super) fn noted(paths: &Paths) -> Noted {
    let files = fs::read_dir(paths.locality()).into_iter().flatten().flatten();
    let keys = files.filter_map(|file| {
        let Ok(key) = u64::from_str_radix(file.file_name().to_str()?, 16) else {
            // A temporary file, possibly left by a shim that was killed.
            let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
            let _ = (age > ABANDONED_AFTER).then(|| fs::remove_file(file.path()));
            return None;
        };
        let relative = fs::read_to_string(file.path()).ok()?;
        Some((LocalityKey(key), paths.cache().join(relative)))
    });
    keys.collect()
}

/// Selects the keys to report: those of the `kept_max` largest entries with at least `bytes_min`
/// bytes. Deletes all other keys. `bytes` has the sizes of the complete entries.
pub(super) fn largest_entries(
    paths: &Paths,
    noted: Noted,
    bytes: &BTreeMap<&Path, u64>,
    (bytes_min, kept_max): (u64, usize),
) -> Vec<Kept> {
    let entries = noted.into_iter().map(|(key, entry)| {
        let bytes = bytes.get(&*entry).copied().unwrap_or(0);
        Kept { key, bytes }
    });
    let mut entries: Vec<Kept> = entries.collect();
    entries.sort_unstable_by_key(|kept| (std::cmp::Reverse(kept.bytes), kept.key));
    let is_reported = |(index, kept): (usize, &Kept)| index < kept_max && kept.bytes >= bytes_min;
    let count = entries.iter().enumerate().take_while(|candidate| is_reported(*candidate)).count();
    for kept in entries.drain(count..) {
        let _ = fs::remove_file(paths.locality().join(format!("{:016x}", kept.key.0)));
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
        let entry = |name: &str| paths.cache().join("inputs/1000").join(name);
        for (key, name) in [(1, "a"), (2, "b"), (3, "gone"), (4, "small"), (0xfe, "a")] {
            record_locality_key(&paths, LocalityKey(key), &entry(name)).unwrap();
        }
        record_locality_key(&paths, LocalityKey(2), &entry("c")).unwrap();
        let existing = [entry("a"), entry("b"), entry("c"), entry("small")];
        let bytes = existing.iter().map(PathBuf::as_path).zip([300, 100, 200, 7]).collect();
        let reported = |limits| {
            let entries = largest_entries(&paths, noted(&paths), &bytes, limits).into_iter();
            entries.map(|kept| (kept.key.0, kept.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(reported((10, 9)), [(1, 300), (0xfe, 300), (2, 200)]);
        assert_eq!(fs::read_dir(paths.locality()).unwrap().count(), 3);
        assert_eq!(reported((10, 1)), [(1, 300)]);
        assert_eq!(reported((10, 9)), [(1, 300)]);
    }
}
