//! Cache eviction by the agent. The least recently used entries are removed when the cache exceeds
//! its budget, or when the disk is low on space for jobs.
//!
//! Each Unix account has a directory for each kind of entry, so an entry's path in the cache is
//! `KIND/UID/KEY`.

use super::entry::COMPLETE_MARKER;
use super::request::keys_in_use;
use super::{is_entry_key, libraries, locality, trees};
use crate::disk;
use crate::limits::{
    CACHE_DISK_PERCENT_DEFAULT, CACHE_FREE_DISK_PERCENT_MIN, CACHED_TREES_MAX, DIRECTORY_DEPTH_MAX,
    DISK_ENTRY_BYTES_MIN, LOCALITY_BYTES_MIN, LOCALITY_KEYS_MAX,
};
use crate::own_files::{self, CACHE, CACHE_ENTRIES, CACHE_KIND, CODE_BUNDLES};
use crate::paths::Paths;
use crate::tree::{WalkEvent, WalkRoot, remove, stat_at, walk};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FlockOperation, StatxFlags, flock, fstat, statx};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use yard_core::locality::{CacheEntry, LocalityKey};
use yard_runtime::ownership::own_entries;
use yard_runtime::shutdown::CancellationToken;

/// The target of this module's log lines. It keeps the module's former name, because log filters
/// select it by that name.
const LOG_TARGET: &str = "yard_agent::cache::keeper";

/// How often the free disk space is checked.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the entries are scanned.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// An entry of libraries that is in use is retired only if it has at least one in this many bytes
/// of the cache. Replacing a smaller one would free little.
const RETIRED_SHARE_DIVISOR: u64 = 4;

/// Tracks the node's cache, reports its contents, and evicts entries.
#[derive(Debug)]
pub struct CacheManager {
    paths: Paths,
    /// The size limit of the cache; `None` means `CACHE_DISK_PERCENT_DEFAULT` of the disk.
    budget_bytes: Option<u64>,
    scan_state: Mutex<ScanState>,
    /// The locality keys and sizes of the cached data, as reported to the leader.
    contents_tx: watch::Sender<Vec<CacheEntry>>,
}

/// The results of earlier scans, which let later scans skip work.
#[derive(Debug, Default)]
struct ScanState {
    /// The measured sizes of the complete entries, by path.
    sizes: BTreeMap<PathBuf, MeasuredSize>,
    last_scan_at: Option<Instant>,
    /// The modification time, at the last scan, of the directory that stores the entries' locality
    /// keys.
    last_locality_mtime: Option<SystemTime>,
}

/// The size of a complete cache entry, as of its last measurement.
#[derive(Debug)]
struct MeasuredSize {
    /// The entry's inode, and the time of its last use. The entry is measured again when either
    /// changes. For an immutable entry, the time is always 0.
    inode_and_last_use: (u64, i64),
    bytes: u64,
}

/// A cache entry found by a scan. Entries sort in eviction order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ScannedEntry {
    /// The time of the last use, in seconds since 1970; 0 if the entry is incomplete or retired.
    last_used_at_s: i64,
    path: PathBuf,
    bytes: u64,
}

/// Evicts entries periodically until `stop` is cancelled. `protected_paths` returns the entries
/// that must not be evicted, and may block.
pub async fn run_eviction_loop(
    manager: Arc<CacheManager>,
    protected_paths: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
    stop: CancellationToken,
) {
    let mut ticks = interval(SPACE_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let manager = manager.clone();
        let protected_paths = protected_paths.clone();
        let stop = stop.clone();
        let scan =
            move || manager.scan_and_evict_if_due(&protected_paths, &|| !stop.is_cancelled());
        if let Err(error) = tokio::task::spawn_blocking(scan).await {
            tracing::error!(target: LOG_TARGET, %error, "cannot enforce the cache size limit");
        }
    }
}

impl CacheManager {
    /// Creates the manager. Without `budget_bytes`, the budget is a percentage of the disk.
    pub fn new(paths: &Paths, budget_bytes: Option<u64>) -> CacheManager {
        CacheManager {
            paths: paths.clone(),
            budget_bytes,
            scan_state: Mutex::default(),
            contents_tx: watch::Sender::default(),
        }
    }

    /// Subscribes to the cache contents that are reported to the leader.
    pub fn subscribe_contents(&self) -> watch::Receiver<Vec<CacheEntry>> {
        self.contents_tx.subscribe()
    }

    /// The size limit of the cache.
    pub fn budget_bytes(&self) -> u64 {
        let default_budget =
            || disk::capacity_percent_to_bytes(&self.paths.cache(), CACHE_DISK_PERCENT_DEFAULT);
        self.budget_bytes.unwrap_or_else(default_budget)
    }

    /// Evicts cached code and inputs, least recently used first, while `must_evict`. Blocks.
    pub fn evict_trees_while(&self, must_evict: &dyn Fn() -> bool) {
        if must_evict() {
            let mut entries = self.scan_state.lock().scan_entries(&self.paths.cache());
            entries.retain(|entry| trees::is_tree_entry(&entry.path));
            self.evict_while(entries, &|_| must_evict(), /* should_continue */ &|| true);
        }
    }

    /// The disk usage of an entry, in bytes. Blocks.
    pub fn entry_bytes(&self, path: &Path) -> u64 {
        let mut scan_state = self.scan_state.lock();
        scan_state.scan_entry(path.into()).map_or(0, |entry| entry.bytes)
    }

    /// Scans the cache, publishes its locality keys, and evicts entries other than
    /// `protected_paths` while the cache exceeds its budget or the disk is low on space. Does
    /// nothing unless `SCAN_INTERVAL` has passed, the locality keys have changed, or the disk is
    /// low on space. Stops early if `should_continue` returns false. Blocks.
    pub(super) fn scan_and_evict_if_due(
        &self,
        protected_paths: &dyn Fn() -> Vec<PathBuf>,
        should_continue: &dyn Fn() -> bool,
    ) {
        let mut scan_state = self.scan_state.lock();
        // The cache may be on a separate disk.
        let cache_dir = self.paths.cache();
        let is_low_on_space = || disk::has_less_free_than(&cache_dir, CACHE_FREE_DISK_PERCENT_MIN);
        let locality_mtime =
            || fs::metadata(self.paths.locality()).and_then(|metadata| metadata.modified()).ok();
        let is_scan_due =
            scan_state.last_scan_at.is_none_or(|scanned_at| scanned_at.elapsed() >= SCAN_INTERVAL)
                || scan_state.last_locality_mtime != locality_mtime();
        if !(is_scan_due || (cache_dir.exists() && is_low_on_space())) {
            return;
        }
        if scan_state.last_scan_at.replace(Instant::now()).is_none() {
            for path in own_entries(&self.paths.code_bundles(), CODE_BUNDLES) {
                remove(&path, &mut || should_continue());
            }
        }
        // Read the locality keys before scanning the entries. In the other order, a new key could
        // refer to an entry that the scan missed, and that key would be deleted as stale.
        let locality_keys = locality::read_recorded_keys(&self.paths);
        let mut entries = scan_state.scan_entries(&cache_dir);
        entries.sort_by(|left, right| right.cmp(left));
        let mut tree_count = 0;
        let excess_trees = entries.extract_if(.., |entry| {
            let is_tree = trees::is_tree_entry(&entry.path);
            tree_count += usize::from(is_tree);
            is_tree && tree_count > CACHED_TREES_MAX
        });
        self.evict_while(excess_trees.collect(), &|_| true, should_continue);
        self.publish_locality(locality_keys, &entries);
        scan_state.last_locality_mtime = locality_mtime();
        if entries.is_empty() {
            return;
        }
        let protected_paths = protected_paths();
        let (protected_entries, evictable_entries): (Vec<_>, _) =
            entries.into_iter().partition(|entry| protected_paths.contains(&entry.path));
        let protected_bytes: u64 = protected_entries.iter().map(|entry| entry.bytes).sum();
        let evictable_bytes_max = self.budget_bytes().saturating_sub(protected_bytes);
        let must_evict = |bytes: u64| bytes > evictable_bytes_max || is_low_on_space();
        self.evict_while(evictable_entries, &must_evict, should_continue);
    }

    /// Publishes the locality keys of the largest cache entries, and deletes the other recorded
    /// keys from the disk. If fewer than `LOCALITY_KEYS_MAX` remain, adds the keys of large code
    /// bundles, up to that limit.
    fn publish_locality(&self, locality_keys: locality::RecordedKeys, entries: &[ScannedEntry]) {
        let complete_entries = entries.iter().filter(|entry| entry.last_used_at_s > 0);
        let bytes_by_path = complete_entries.map(|entry| (&*entry.path, entry.bytes)).collect();
        let mut contents = locality::retain_keys_of_largest_entries(
            &self.paths,
            locality_keys,
            &bytes_by_path,
            LOCALITY_BYTES_MIN,
            LOCALITY_KEYS_MAX,
        );
        let large_trees = entries
            .iter()
            .filter(|entry| trees::is_tree_entry(&entry.path) && entry.bytes >= LOCALITY_BYTES_MIN);
        let code =
            large_trees.filter(|entry| trees::has_archive(&entry.path)).filter_map(|entry| {
                let key = LocalityKey::of_code(entry.path.file_name()?.to_str()?)?;
                Some(CacheEntry { key, bytes: entry.bytes })
            });
        contents.extend(code.take(LOCALITY_KEYS_MAX - contents.len()));
        contents.sort_unstable_by_key(|entry| entry.key);
        self.contents_tx.send_if_modified(|published| {
            let has_changed = *published != contents;
            *published = contents;
            has_changed
        });
    }

    /// Evicts unused entries, least recently used first, while `must_evict` returns true for the
    /// total size of the remaining entries.
    fn evict_while(
        &self,
        mut entries: Vec<ScannedEntry>,
        must_evict: &dyn Fn(u64) -> bool,
        should_continue: &dyn Fn() -> bool,
    ) {
        entries.sort();
        let mut remaining_bytes =
            entries.iter().fold(0, |sum: u64, entry| sum.saturating_add(entry.bytes));
        for entry in entries {
            if !should_continue() || !must_evict(remaining_bytes) {
                return;
            }
            match self.evict_if_unused(&entry.path, should_continue) {
                Ok(true) => {
                    remaining_bytes -= entry.bytes;
                    tracing::info!(
                        target: LOG_TARGET,
                        path = %entry.path.display(),
                        bytes = entry.bytes,
                        "evicted a cache entry"
                    );
                }
                Ok(false) => {
                    let is_large = entry.bytes >= remaining_bytes / RETIRED_SHARE_DIVISOR;
                    if is_large && libraries::is_library_entry(&entry.path) {
                        libraries::retire(&entry.path);
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET,
                        path = %entry.path.display(),
                        %error,
                        "cannot evict a cache entry"
                    );
                }
            }
        }
    }

    /// Removes an entry, unless it is locked or in use. Returns whether the entry was evicted.
    pub fn evict_if_unused(
        &self,
        path: &Path,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<bool> {
        let entry_fd = open_entry(path)?;
        if flock(&entry_fd, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(false);
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if keys_in_use(&self.paths)?.contains(&*name) {
            return Ok(false);
        }
        // Renaming frees the path immediately. If the removal is interrupted, the agent finishes it
        // after its restart.
        let trash_name = format!("{:016x}", rand::random::<u64>());
        let mut trash_path = self.paths.trash().join(&trash_name);
        if let Err(error) = fs::rename(path, &trash_path) {
            if error.kind() != io::ErrorKind::CrossesDevices {
                return Err(error);
            }
            // The cache is on a separate disk, so use a trash directory inside the cache. Its path
            // has the form of an account's directory, `KIND/UID`, so that leftovers in it are
            // scanned and evicted like entries.
            let cache_trash_dir = self.paths.cache().join("trash/0");
            own_files::create_directory(&cache_trash_dir, 0o700)?;
            trash_path = cache_trash_dir.join(trash_name);
            fs::rename(path, &trash_path)?;
        }
        drop(entry_fd);
        remove(&trash_path, &mut || should_continue());
        Ok(true)
    }
}

impl ScanState {
    /// Scans the entries of all accounts.
    fn scan_entries(&mut self, cache_dir: &Path) -> Vec<ScannedEntry> {
        let account_dirs =
            own_entries(cache_dir, CACHE).flat_map(|kind_dir| own_entries(&kind_dir, CACHE_KIND));
        let paths: BTreeSet<PathBuf> =
            account_dirs.flat_map(|account_dir| own_entries(&account_dir, CACHE_ENTRIES)).collect();
        self.sizes.retain(|path, _| paths.contains(path));
        paths.into_iter().filter_map(|path| self.scan_entry(path)).collect()
    }

    fn scan_entry(&mut self, path: PathBuf) -> Option<ScannedEntry> {
        let entry_fd = open_entry(&path).ok()?;
        let marker =
            statx(&entry_fd, COMPLETE_MARKER, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MTIME).ok();
        let last_used_at_s = marker.map_or(0, |marker| marker.stx_mtime.tv_sec);
        let inode = fstat(&entry_fd).ok()?.st_ino;
        // A complete entry whose name is a hash is immutable. Other entries, such as the Python
        // installers' download cache and those of libraries, may grow with each use.
        let is_library_entry = libraries::is_library_entry(&path);
        let is_immutable = !is_library_entry
            && path.file_name().is_some_and(|name| is_entry_key(&name.to_string_lossy()));
        let inode_and_last_use = (inode, if is_immutable { 0 } else { last_used_at_s });
        let is_complete = last_used_at_s > 0;
        let known_size = self
            .sizes
            .get(&path)
            .filter(|measured| measured.inode_and_last_use == inode_and_last_use && is_complete);
        let bytes = known_size.map_or_else(|| disk_usage(entry_fd), |measured| measured.bytes);
        // The share of a tree in its hard links changes with other trees.
        if is_complete && !trees::is_tree_entry(&path) {
            self.sizes.insert(path.clone(), MeasuredSize { inode_and_last_use, bytes });
        }
        let is_retired = is_library_entry && libraries::is_retired(&path);
        Some(ScannedEntry {
            last_used_at_s: if is_retired { 0 } else { last_used_at_s },
            path,
            bytes,
        })
    }
}

/// Opens an entry without following symlinks, since users can put anything in their account's
/// directory.
fn open_entry(path: &Path) -> io::Result<OwnedFd> {
    Ok(WalkRoot::open(path).and_then(|root| root.entry().open_directory())?)
}

/// The disk usage of an entry. A file's size is divided among its hard links, since virtual
/// environments may share most of their files.
fn disk_usage(entry_fd: OwnedFd) -> u64 {
    let mut total_bytes = 0u64;
    let fields = StatxFlags::BLOCKS | StatxFlags::NLINK;
    let _ = walk(entry_fd, DIRECTORY_DEPTH_MAX, &mut |entry, event| {
        if matches!(event, WalkEvent::Directory | WalkEvent::NonDirectory)
            && let Ok(stat) = stat_at(entry.parent, entry.name, fields)
        {
            let link_count =
                if event == WalkEvent::NonDirectory { stat.stx_nlink.max(1) } else { 1 };
            let file_bytes =
                stat.stx_blocks.saturating_mul(disk::STAT_BLOCK_BYTES).max(DISK_ENTRY_BYTES_MIN);
            total_bytes = total_bytes.saturating_add(file_bytes / u64::from(link_count));
        }
        ControlFlow::Continue(())
    });
    total_bytes
}

#[cfg(test)]
mod tests {
    use super::super::entry::LockedEntry;
    use super::super::{CacheKind, compute_key, write_request};
    use super::*;
    use std::io::{Seek, Write};
    use std::time::SystemTime;

    const ALWAYS_CONTINUE: &dyn Fn() -> bool = &|| true;

    #[test]
    fn eviction_is_least_recently_used_first_and_skips_entries_in_use() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account_dir = paths.cache().join("packages/1000");
        for directory in [&account_dir, &paths.trash(), &paths.shim_dirs_root().join("57-0")] {
            fs::create_dir_all(directory).unwrap();
        }
        let keys = ["a", "b", "c", "d"].map(|name| compute_key([name.as_bytes()]));
        for (index, key) in keys.iter().enumerate() {
            let entry = LockedEntry::lock(&account_dir, key, || {}).unwrap();
            fs::write(entry.path().join("file"), vec![1; 100_000]).unwrap();
            entry.mark_complete().unwrap();
            let last_used_at = SystemTime::now() - Duration::from_secs(100 - index as u64);
            let marker =
                fs::File::options().write(true).open(entry.path().join(COMPLETE_MARKER)).unwrap();
            marker.set_modified(last_used_at).unwrap();
        }
        // An assignment uses the first entry: the response to its cache request lists that entry's
        // key. Another process has locked the second entry.
        // A request and its response share one file, so overwrite the request with a response.
        let dummy_request = 1u8;
        let mut response_file =
            write_request(&paths.shim_dir(assignment_id(57)), CacheKind::Packages, &dummy_request)
                .unwrap();
        response_file.rewind().unwrap();
        response_file.write_all(format!("{}\n", keys[0]).as_bytes()).unwrap();
        let locked_entry = LockedEntry::lock(&account_dir, &keys[1], || {}).unwrap();
        let entries_exist = || keys.each_ref().map(|key| account_dir.join(key).exists());
        let manager = CacheManager::new(&paths, None);
        let shrink_to = |bytes_max| {
            let entries = manager.scan_state.lock().scan_entries(&paths.cache());
            assert!(
                entries.iter().all(|entry| (100_000..110_000).contains(&entry.bytes)),
                "{entries:?}"
            );
            manager.evict_while(entries, &|bytes| bytes > bytes_max, ALWAYS_CONTINUE);
        };
        shrink_to(350_000);
        assert_eq!(entries_exist(), [true, true, false, true]);
        shrink_to(0);
        assert_eq!(entries_exist(), [true, true, false, false]);
        let _ = fs::remove_dir_all(paths.shim_dirs_root());
        drop(locked_entry);
        shrink_to(0);
        assert_eq!(entries_exist(), [false; 4]);
        assert_eq!(fs::read_dir(paths.trash()).unwrap().count(), 0);
    }

    #[test]
    fn an_entry_scanned_while_incomplete_is_measured_again_and_can_be_protected() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account_dir = paths.cache().join("packages/1000");
        for directory in [&account_dir, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let entry = LockedEntry::lock(&account_dir, &compute_key([&b"a"[..]]), || {}).unwrap();
        let path = entry.path().to_path_buf();
        let manager = CacheManager::new(&paths, Some(0));
        assert!(manager.entry_bytes(&path) < 100_000);
        fs::write(path.join("file"), vec![1; 100_000]).unwrap();
        entry.mark_complete().unwrap();
        drop(entry);
        assert!(manager.entry_bytes(&path) >= 100_000);
        let foreign_paths = ["pip/http/a", "images/2026/01", "packages/1000/notes"];
        let foreign_paths = foreign_paths.map(|name| paths.cache().join(name));
        foreign_paths.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let protect_entry = || vec![path.clone()];
        manager.scan_and_evict_if_due(&protect_entry, ALWAYS_CONTINUE);
        assert!(path.exists());
        let protect_nothing = Vec::new;
        CacheManager::new(&paths, Some(0)).scan_and_evict_if_due(&protect_nothing, ALWAYS_CONTINUE);
        assert!(!path.exists());
        assert!(foreign_paths.iter().all(|path| path.exists()));
    }

    #[test]
    fn a_large_code_bundle_is_reported_even_if_the_cache_is_empty() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let old_bundle = paths.code_bundles().join("ab".repeat(32));
        fs::create_dir_all(paths.code_bundles()).unwrap();
        fs::write(&old_bundle, "").unwrap();
        let large = vec![1; LOCALITY_BYTES_MIN as usize];
        for (hash_byte, data) in [(0xab, &large[..]), (0xcd, b"small")] {
            trees::open_entry(&paths, &[hash_byte; 32]).unwrap();
            fs::write(trees::archive_path(&paths, &[hash_byte; 32]).unwrap(), data).unwrap();
        }
        let manager = CacheManager::new(&paths, None);
        let protect_nothing = Vec::new;
        manager.scan_and_evict_if_due(&protect_nothing, ALWAYS_CONTINUE);
        let key = LocalityKey(0xabab_abab_abab_abab);
        let contents = manager.subscribe_contents().borrow().clone();
        assert!(matches!(&contents[..], [entry] if entry.key == key), "{contents:?}");
        assert!(!old_bundle.exists());
    }

    #[test]
    fn nothing_is_evicted_if_the_entries_in_use_cannot_be_read() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account_dir = paths.cache().join("packages/1000");
        for directory in [&account_dir, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = compute_key([&b"a"[..]]);
        drop(LockedEntry::lock(&account_dir, &key, || {}).unwrap());
        let path = account_dir.join(&key);
        let manager = CacheManager::new(&paths, None);
        // The response to an assignment's cache request lists the entries that it uses. Put a
        // directory in place of that file, so that opening succeeds but reading fails.
        fs::create_dir_all(paths.shim_dir(assignment_id(57)).join(CacheKind::Packages.name()))
            .unwrap();
        assert!(manager.evict_if_unused(&path, ALWAYS_CONTINUE).is_err() && path.exists());
        fs::remove_dir_all(paths.shim_dirs_root()).unwrap();
        assert!(manager.evict_if_unused(&path, ALWAYS_CONTINUE).unwrap() && !path.exists());
    }

    #[test]
    fn eviction_works_for_a_cache_on_a_separate_disk() {
        let temp_dir = tempfile::tempdir().unwrap();
        let cache_disk = tempfile::tempdir_in("/dev/shm").unwrap();
        let paths = Paths::new(temp_dir.path());
        std::os::unix::fs::symlink(cache_disk.path(), paths.cache()).unwrap();
        let account_dir = paths.cache().join("packages/1000");
        for directory in [&account_dir, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = compute_key([&b"a"[..]]);
        drop(LockedEntry::lock(&account_dir, &key, || {}).unwrap());
        let path = account_dir.join(&key);
        assert!(
            CacheManager::new(&paths, None).evict_if_unused(&path, ALWAYS_CONTINUE).unwrap()
                && !path.exists()
        );
        assert_eq!(fs::read_dir(cache_disk.path().join("trash/0")).unwrap().count(), 0);
    }

    fn assignment_id(allocation: u64) -> yard_core::agent::AssignmentId {
        let allocation = yard_common::id::AllocationId(allocation);
        yard_core::agent::AssignmentId { allocation, group_index: 0 }
    }
}
