//! By which names the leader knows what is kept here ([`yard_core::locality`]): it prefers nodes
//! that have what a job needs.
//!
//! ```text
//! locality/<16 digits>   a name; in it the path of an entry, below the cache
//! ```
//!
//! Shims note them, once their jobs have made or found an entry. Whatever is there is held against
//! the entries each time before it is told, and goes where it leads to none.

use crate::paths::Paths;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_core::locality::{Kept, LocalityKey};

/// What is half written for so long is left behind.
const LEFT: Duration = Duration::from_secs(60);

/// A name, and the entry that it stands for.
pub(super) type Noted = Vec<(LocalityKey, PathBuf)>;

/// Notes by which name an entry is known. Without it, jobs may be sent to nodes that lack it.
pub fn note(paths: &Paths, key: LocalityKey, entry: &Path) -> io::Result<()> {
    let place = paths.locality();
    DirBuilder::new().recursive(true).mode(0o700).create(&place)?;
    let below = entry.strip_prefix(paths.cache()).map_err(io::Error::other)?;
    let name = place.join(format!("{:016x}", key.0));
    let text = below.as_os_str().as_encoded_bytes();
    if fs::read(&name).is_ok_and(|noted| noted == text) {
        // The agent looks through all when something is new.
        return Ok(());
    }
    // Shims of two jobs may write the same at a time.
    let new = name.with_extension(format!("{:08x}", rand::random::<u32>()));
    fs::write(&new, text)?;
    fs::rename(new, name)
}

/// All that was noted.
pub(super) fn noted(paths: &Paths) -> Noted {
    let files = fs::read_dir(paths.locality()).into_iter().flatten().flatten();
    let read = files.filter_map(|file| {
        let Ok(key) = u64::from_str_radix(file.file_name().to_str()?, 16) else {
            // Of a shim that was killed.
            let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
            let _ = (age > LEFT).then(|| fs::remove_file(file.path()));
            return None;
        };
        let below = fs::read_to_string(file.path()).ok()?;
        Some((LocalityKey(key), paths.cache().join(below)))
    });
    read.collect()
}

/// What of that is told: the largest entries that there are. The rest is forgotten. `bytes`: of
/// entries that are whole.
pub(super) fn largest_entries(
    paths: &Paths,
    noted: Noted,
    bytes: &BTreeMap<&Path, u64>,
    (bytes_min, kept_max): (u64, usize),
) -> Vec<Kept> {
    let found = noted.into_iter().map(|(key, entry)| {
        let bytes = bytes.get(&*entry).copied().unwrap_or(0);
        Kept { key, bytes }
    });
    let mut found: Vec<Kept> = found.collect();
    found.sort_unstable_by_key(|kept| (std::cmp::Reverse(kept.bytes), kept.key));
    let is_told = |(at, kept): (usize, &Kept)| at < kept_max && kept.bytes >= bytes_min;
    let count = found.iter().enumerate().take_while(|one| is_told(*one)).count();
    for kept in found.drain(count..) {
        let _ = fs::remove_file(paths.locality().join(format!("{:016x}", kept.key.0)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_is_there_and_the_rest_is_forgotten() {
        let place = tempfile::tempdir().unwrap();
        let paths = Paths::new(place.path());
        let entry = |name: &str| paths.cache().join("inputs/1000").join(name);
        for (key, name) in [(1, "a"), (2, "b"), (3, "gone"), (4, "small"), (0xfe, "a")] {
            note(&paths, LocalityKey(key), &entry(name)).unwrap();
        }
        note(&paths, LocalityKey(2), &entry("c")).unwrap();
        let there = [entry("a"), entry("b"), entry("c"), entry("small")];
        let bytes = there.iter().map(PathBuf::as_path).zip([300, 100, 200, 7]).collect();
        let told = |bounds| {
            let found = largest_entries(&paths, noted(&paths), &bytes, bounds).into_iter();
            found.map(|kept| (kept.key.0, kept.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(told((10, 9)), [(1, 300), (0xfe, 300), (2, 200)]);
        assert_eq!(fs::read_dir(paths.locality()).unwrap().count(), 3);
        assert_eq!(told((10, 1)), [(1, 300)]);
        assert_eq!(told((10, 9)), [(1, 300)]);
    }
}
