//! Cache entries that the libraries of jobs fill themselves, such as downloaded models and compiled
//! kernels. Each user has one entry, with a private subdirectory for each library.
//!
//! All of a user's attempts use the entry, so it may never be idle. If it is in use when it must be
//! evicted, it is *retired*: later attempts get a new entry, the next *generation*.
//!
//! **Invariant.** The agent's account owns an entry and its parent, so the shim may write there.

use super::{COMPLETE_MARKER, CacheKind, LockedEntry, compute_key, read_response};
use crate::account::Account;
use crate::paths::Paths;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The marker file of a retired entry.
const RETIRED_MARKER: &str = "retired";
/// The most entries of one user. While all are retired, the user's attempts get none.
const GENERATIONS_MAX: u8 = 4;
const KIND: CacheKind = CacheKind::Libraries;

/// Opens the entry of `owner`, the user who submitted the job, and protects it from eviction for as
/// long as `shim_dir` exists. Creates the `subdirectories`, which only `account` can access.
pub fn open_entry(
    paths: &Paths,
    shim_dir: &Path,
    (owner, account): (&str, &Account),
    subdirectories: &[&str],
) -> io::Result<PathBuf> {
    let parent = paths.cache().join(KIND.name()).join(account.uid.to_string());
    DirBuilder::new().recursive(true).mode(KIND.directory_mode()).create(&parent)?;
    let keys =
        (0..GENERATIONS_MAX).map(|generation| compute_key([owner.as_bytes(), &[generation]]));
    let key = keys
        .filter(|key| !is_retired(&parent.join(key)))
        .min_by_key(|key| !parent.join(key).exists())
        .ok_or_else(|| io::Error::other("all entries of the user await their eviction"))?;
    let entry = LockedEntry::lock_shared(&parent, &key)?;
    fs::write(shim_dir.join(KIND.name()), format!("{key}\n{}\n", entry.path().display()))?;
    fs::set_permissions(entry.path(), Permissions::from_mode(KIND.directory_mode()))?;
    for name in subdirectories {
        let path = entry.path().join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        account.chown(&path).map_err(io::Error::other)?;
    }
    entry.mark_used_and_complete()?;
    Ok(entry.path().into())
}

/// Marks the entry of a finished assignment as used, so that the next scan measures its growth.
pub fn close_entry(shim_dir: &Path) {
    if let [_key, path] = &read_response(shim_dir, KIND)[..] {
        let marker = File::create(Path::new(path).join(COMPLETE_MARKER));
        let _ = marker.and_then(|marker| marker.set_modified(SystemTime::now()));
    }
}

/// Whether a cache entry, `KIND/UID/KEY`, is of this kind.
pub(super) fn is_library_entry(path: &Path) -> bool {
    path.ancestors().nth(2).is_some_and(|kind_directory| kind_directory.ends_with(KIND.name()))
}

pub(super) fn is_retired(entry: &Path) -> bool {
    entry.join(RETIRED_MARKER).exists()
}

/// Keeps later attempts from using the entry. If that fails, the next scan tries again.
pub(super) fn retire(entry: &Path) {
    let _ = File::create(entry.join(RETIRED_MARKER));
}

#[cfg(test)]
mod tests {
    use super::super::CacheManager;
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn an_entry_is_private_and_is_replaced_if_it_outgrows_the_cache_while_in_use() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (paths, account) = (Paths::new(temp_dir.path()), Account::nobody());
        fs::create_dir_all(paths.trash()).unwrap();
        let shim_dir = |name: &str| paths.shim_dirs_root().join(name);
        let open = |name: &str, owner: &str| {
            fs::create_dir_all(shim_dir(name)).unwrap();
            open_entry(&paths, &shim_dir(name), (owner, &account), &["hub"]).unwrap()
        };
        let entry = open("1-0", "ann");
        let metadata = entry.join("hub").metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.mode() & 0o777), (account.uid, 0o700));
        assert_eq!(open("2-0", "ann"), entry);
        let other_entry = open("3-0", "bob");
        assert_ne!(other_entry, entry);

        let manager = CacheManager::new(&paths, Some(500_000));
        let marker = File::create(entry.join(COMPLETE_MARKER)).unwrap();
        marker.set_modified(SystemTime::now() - std::time::Duration::from_secs(60)).unwrap();
        assert!(manager.entry_bytes(&entry) < 100_000);
        fs::write(entry.join("hub/model"), vec![1; 1_000_000]).unwrap();
        close_entry(&shim_dir("1-0"));
        manager.scan_and_evict_if_due(&Vec::new, &|| true);
        let next_entry = open("4-0", "ann");
        assert!(entry.join("hub/model").exists() && next_entry != entry);
        assert_eq!(open("3-0", "bob"), other_entry, "a small entry is not retired");

        ["1-0", "2-0"].iter().for_each(|name| fs::remove_dir_all(shim_dir(name)).unwrap());
        CacheManager::new(&paths, Some(500_000)).scan_and_evict_if_due(&Vec::new, &|| true);
        assert!(!entry.exists());
        assert_eq!(open("5-0", "ann"), next_entry);
    }
}
