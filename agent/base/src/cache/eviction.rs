//! Cache eviction by the agent. The least recently used entries are removed when the cache exceeds
//! its budget, or when the disk is low on space for jobs.

use super::entry::COMPLETE_MARKER;
use super::request::in_use;
use super::{is_key, locality};
use crate::disk;
use crate::limits::{
    CACHE_DISK_PERCENT, CACHE_SPARED_PERCENT, DISK_DEPTH_MAX, DISK_ENTRY_BYTES, LOCALITY_BYTES_MIN,
    LOCALITY_KEPT_MAX,
};
use crate::paths::Paths;
use crate::tree::{Root, WalkEvent, remove, stat_at, walk};
use rustix::fs::{AtFlags, FlockOperation, StatxFlags, flock, fstat, statx};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use yard_core::locality::{Kept, LocalityKey};
use yard_runtime::shutdown::CancellationToken;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::cache::keeper";

/// How often the free disk space is checked.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the entries are scanned.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Tracks the node's cache, reports its contents, and evicts entries.
#[derive(Debug)]
pub struct CacheManager {
    paths: Paths,
    /// The budget in bytes; `None` means `CACHE_DISK_PERCENT` of the disk.
    bytes_max: Option<u64>,
    state: Mutex<State>,
    /// The cache contents that are reported to the leader.
    kept: watch::Sender<Vec<Kept>>,
}

#[derive(Debug, Default)]
struct State {
    /// Cached entry sizes by path, as `((inode, last use), bytes)`. A size is measured again when
    /// the inode or the time differs. The time is 0 for immutable entries.
    sizes: BTreeMap<PathBuf, ((u64, i64), u64)>,
    last_scan_at: Option<Instant>,
    /// The modification time of the locality directory at the last scan.
    last_locality_mtime: Option<SystemTime>,
}

/// A cache entry found by a scan. Entries sort in eviction order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ScannedEntry {
    /// The time of the last use, in seconds since 1970; 0 if the entry is incomplete.
    last_used_s: i64,
    path: PathBuf,
    bytes: u64,
}

/// Evicts entries until it is stopped. `spared` lists the entries that must stay, and may block.
pub async fn enforce_budget(
    manager: Arc<CacheManager>,
    spared: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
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
        let spared = spared.clone();
        let stop = stop.clone();
        let enforce = move || manager.enforce_budget(&spared, &|| !stop.is_cancelled());
        if let Err(error) = tokio::task::spawn_blocking(enforce).await {
            tracing::error!(target: LOG_TARGET, %error, "cannot enforce the cache size limit");
        }
    }
}

impl CacheManager {
    /// Creates the manager. Without `bytes_max`, the budget is a percentage of the disk.
    pub fn new(paths: &Paths, bytes_max: Option<u64>) -> CacheManager {
        let state = Mutex::default();
        let kept = watch::Sender::default();
        CacheManager { paths: paths.clone(), bytes_max, state, kept }
    }

    /// Subscribes to the cache contents that are reported to the leader.
    pub fn subscribe_contents(&self) -> watch::Receiver<Vec<Kept>> {
        self.kept.subscribe()
    }

    /// The disk usage of an entry, in bytes. Blocks.
    pub fn bytes_of(&self, path: &Path) -> u64 {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.scan_entry(path.into()).map_or(0, |entry| entry.bytes)
    }

    /// Evicts entries other than the `spared` ones while the cache exceeds its budget or the disk
    /// is low on space. Stops early if `should_continue` returns false. Blocks.
    fn enforce_budget(
        &self,
        spared: &dyn Fn() -> Vec<PathBuf>,
        should_continue: &dyn Fn() -> bool,
    ) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // The cache may be on a separate disk.
        let cache = self.paths.cache();
        let is_low_on_space = || disk::is_short_of(&cache, CACHE_SPARED_PERCENT);
        let locality_mtime =
            || fs::metadata(self.paths.locality()).and_then(|metadata| metadata.modified()).ok();
        let is_due = state.last_scan_at.is_none_or(|time| time.elapsed() >= SCAN_INTERVAL)
            || state.last_locality_mtime != locality_mtime();
        if !(is_due || cache.exists() && is_low_on_space()) {
            return;
        }
        state.last_scan_at = Some(Instant::now());
        // Read the keys before the entries: a key recorded later may refer to an entry that the
        // scan missed, and would be discarded.
        let recorded_keys = locality::noted(&self.paths);
        let entries = state.list(&cache);
        self.publish_locality(recorded_keys, &entries);
        state.last_locality_mtime = locality_mtime();
        if entries.is_empty() {
            return;
        }
        let default_budget = || disk::percent_of_capacity(&cache, CACHE_DISK_PERCENT);
        let bytes_max = self.bytes_max.unwrap_or_else(default_budget);
        let spared = spared();
        let (spared_entries, entries): (Vec<_>, _) =
            entries.into_iter().partition(|entry| spared.contains(&entry.path));
        let bytes_max =
            bytes_max.saturating_sub(spared_entries.iter().map(|entry| entry.bytes).sum());
        self.shrink(entries, &|bytes| bytes > bytes_max || is_low_on_space(), should_continue);
    }

    /// Publishes the locality keys of the largest cache entries and code bundles.
    fn publish_locality(&self, recorded_keys: locality::Noted, entries: &[ScannedEntry]) {
        let complete = entries.iter().filter(|entry| entry.last_used_s > 0);
        let bytes = complete.map(|entry| (&*entry.path, entry.bytes)).collect();
        let limits = (LOCALITY_BYTES_MIN, LOCALITY_KEPT_MAX);
        let mut kept = locality::largest_entries(&self.paths, recorded_keys, &bytes, limits);
        // Code bundles are stored in one directory per boot.
        let trees = list(&self.paths.code_bundles()).into_iter().flat_map(|boot| list(&boot));
        let trees = trees.filter_map(|path| {
            let name = path.file_name()?.to_str()?;
            // A bundle with any other name is incomplete.
            let digits = Some(name).filter(|name| name.len() == 64)?;
            Some(Kept { key: LocalityKey::of_code(digits)?, bytes: path.metadata().ok()?.len() })
        });
        let large = trees.filter(|tree| tree.bytes >= LOCALITY_BYTES_MIN);
        kept.extend(large.take(LOCALITY_KEPT_MAX - kept.len()));
        kept.sort_unstable_by_key(|kept| kept.key);
        self.kept.send_if_modified(|published| {
            let changed = *published != kept;
            *published = kept;
            changed
        });
    }

    /// Evicts unused entries, least recently used first, while `must_evict` holds for the remaining
    /// bytes.
    fn shrink(
        &self,
        mut entries: Vec<ScannedEntry>,
        must_evict: &dyn Fn(u64) -> bool,
        should_continue: &dyn Fn() -> bool,
    ) {
        entries.sort();
        let mut bytes = entries.iter().fold(0, |sum: u64, entry| sum.saturating_add(entry.bytes));
        for entry in entries {
            if !should_continue() || !must_evict(bytes) {
                return;
            }
            match self.evict(&entry.path, should_continue) {
                Ok(true) => {
                    bytes -= entry.bytes;
                    tracing::info!(
                        target: LOG_TARGET,
                        path = %entry.path.display(),
                        bytes = entry.bytes,
                        "evicted a cache entry"
                    );
                }
                Ok(false) => {}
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
    pub fn evict(&self, path: &Path, should_continue: &dyn Fn() -> bool) -> io::Result<bool> {
        let entry = enter(path)?;
        if flock(&entry, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(false);
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if in_use(&self.paths)?.contains(&*name) {
            return Ok(false);
        }
        // Renaming frees the path immediately. If the removal is interrupted, the next agent
        // finishes it.
        let unique = format!("{:016x}", rand::random::<u64>());
        let mut trash = self.paths.trash().join(&unique);
        if let Err(error) = fs::rename(path, &trash) {
            if error.kind() != io::ErrorKind::CrossesDevices {
                return Err(error);
            }
            // The cache is on a separate disk. Leftovers in this trash directory are scanned and
            // evicted like entries.
            let cache_trash = self.paths.cache().join("trash/0");
            fs::create_dir_all(&cache_trash)?;
            trash = cache_trash.join(unique);
            fs::rename(path, &trash)?;
        }
        drop(entry);
        remove(&trash, &mut || should_continue());
        Ok(true)
    }
}

impl State {
    /// Scans the entries of all accounts.
    fn list(&mut self, cache: &Path) -> Vec<ScannedEntry> {
        let accounts = list(cache).into_iter().flat_map(|kind| list(&kind));
        let paths: Vec<PathBuf> = accounts.flat_map(|account| list(&account)).collect();
        self.sizes.retain(|path, _| paths.contains(path));
        paths.into_iter().filter_map(|path| self.scan_entry(path)).collect()
    }

    fn scan_entry(&mut self, path: PathBuf) -> Option<ScannedEntry> {
        let entry = enter(&path).ok()?;
        let marker =
            statx(&entry, COMPLETE_MARKER, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MTIME).ok();
        let last_used_s = marker.map_or(0, |marker| marker.stx_mtime.tv_sec);
        let inode = fstat(&entry).ok()?.st_ino;
        // A complete entry that is named by a key is immutable. Others may grow with each use.
        let is_immutable = path.file_name().is_some_and(|name| is_key(&name.to_string_lossy()));
        let version = (inode, if is_immutable { 0 } else { last_used_s });
        let cached = self
            .sizes
            .get(&path)
            .filter(|(cached_version, _)| *cached_version == version && last_used_s > 0);
        let bytes = cached.map_or_else(|| size(entry), |(_, bytes)| *bytes);
        if last_used_s > 0 {
            self.sizes.insert(path.clone(), (version, bytes));
        }
        Some(ScannedEntry { last_used_s, path, bytes })
    }
}

/// The paths in a directory; empty if it cannot be listed.
fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Opens an entry without following symlinks, since users can put anything in their account's
/// directory.
fn enter(path: &Path) -> io::Result<OwnedFd> {
    Ok(Root::of(path).and_then(|root| root.entry().enter())?)
}

/// The disk usage of an entry. A file's size is divided among its hard links, since virtual
/// environments may share most of their files.
fn size(entry: OwnedFd) -> u64 {
    let mut sum = 0u64;
    let fields = StatxFlags::BLOCKS | StatxFlags::NLINK;
    let _ = walk(entry, DISK_DEPTH_MAX, &mut |entry, event| {
        if matches!(event, WalkEvent::Directory | WalkEvent::Other)
            && let Ok(stat) = stat_at(entry.parent, entry.name, fields)
        {
            let link_count = if event == WalkEvent::Other { stat.stx_nlink.max(1) } else { 1 };
            let file_bytes = stat.stx_blocks.saturating_mul(512).max(DISK_ENTRY_BYTES);
            sum = sum.saturating_add(file_bytes / u64::from(link_count));
        }
        ControlFlow::Continue(())
    });
    sum
}

#[cfg(test)]
mod tests {
    use super::super::entry::Entry;
    use super::super::{Kind, key, write_request};
    use super::*;
    use std::io::{Seek, Write};
    use std::time::SystemTime;

    #[test]
    fn eviction_is_least_recently_used_first_and_skips_entries_in_use() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash(), &paths.shims().join("57-0")] {
            fs::create_dir_all(directory).unwrap();
        }
        let keys = ["a", "b", "c", "d"].map(|name| key([name.as_bytes()]));
        for (age, key) in keys.iter().enumerate() {
            let entry = Entry::lock(&account, key, || {}).unwrap();
            fs::write(entry.path().join("file"), vec![1; 100_000]).unwrap();
            entry.finish().unwrap();
            let last_used = SystemTime::now() - Duration::from_secs(100 - age as u64);
            let marker =
                fs::File::options().write(true).open(entry.path().join(COMPLETE_MARKER)).unwrap();
            marker.set_modified(last_used).unwrap();
        }
        // An assignment uses the first entry, and another process has locked the second.
        let mut response_file = write_request(&paths.shim(id(57)), Kind::Packages, &1u8).unwrap();
        response_file.rewind().unwrap();
        response_file.write_all(format!("{}\n", keys[0]).as_bytes()).unwrap();
        let second = Entry::lock(&account, &keys[1], || {}).unwrap();
        let existing = || keys.each_ref().map(|key| account.join(key).exists());
        let manager = CacheManager::new(&paths, None);
        let shrink = |bytes_max| {
            let entries = manager.state.lock().unwrap().list(&paths.cache());
            assert!(
                entries.iter().all(|entry| (100_000..110_000).contains(&entry.bytes)),
                "{entries:?}"
            );
            manager.shrink(entries, &|bytes| bytes > bytes_max, &|| true);
        };
        shrink(350_000);
        assert_eq!(existing(), [true, true, false, true]);
        shrink(0);
        assert_eq!(existing(), [true, true, false, false]);
        drop((second, fs::remove_dir_all(paths.shims())));
        shrink(0);
        assert_eq!(existing(), [false; 4]);
        assert_eq!(fs::read_dir(paths.trash()).unwrap().count(), 0);
    }

    #[test]
    fn an_entry_scanned_while_incomplete_is_measured_again_and_can_be_spared() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let entry = Entry::lock(&account, &key([&b"a"[..]]), || {}).unwrap();
        let path = entry.path().to_path_buf();
        let manager = CacheManager::new(&paths, Some(0));
        assert!(manager.bytes_of(&path) < 100_000);
        fs::write(path.join("file"), vec![1; 100_000]).unwrap();
        entry.finish().unwrap();
        drop(entry);
        assert!(manager.bytes_of(&path) >= 100_000);
        manager.enforce_budget(&|| vec![path.clone()], &|| true);
        assert!(path.exists());
        CacheManager::new(&paths, Some(0)).enforce_budget(&Vec::new, &|| true);
        assert!(!path.exists());
    }

    #[test]
    fn a_large_code_bundle_is_reported_even_if_the_cache_is_empty() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let boot = paths.code_bundles().join("boot");
        fs::create_dir_all(&boot).unwrap();
        for (name, bytes) in [("ab".repeat(32), LOCALITY_BYTES_MIN), ("cd".repeat(32), 7)] {
            fs::File::create(boot.join(name)).unwrap().set_len(bytes).unwrap();
        }
        let manager = CacheManager::new(&paths, None);
        manager.enforce_budget(&Vec::new, &|| true);
        let key = LocalityKey(0xabab_abab_abab_abab);
        assert_eq!(
            *manager.subscribe_contents().borrow(),
            [Kept { key, bytes: LOCALITY_BYTES_MIN }]
        );
    }

    #[test]
    fn nothing_is_evicted_if_the_entries_in_use_cannot_be_read() {
        let temp_dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(temp_dir.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = key([&b"a"[..]]);
        drop(Entry::lock(&account, &key, || {}).unwrap());
        let path = account.join(&key);
        let manager = CacheManager::new(&paths, None);
        // A directory can be opened, but reading it as a file fails.
        fs::create_dir_all(paths.shim(id(57)).join(Kind::Packages.name())).unwrap();
        assert!(manager.evict(&path, &|| true).is_err() && path.exists());
        fs::remove_dir_all(paths.shims()).unwrap();
        assert!(manager.evict(&path, &|| true).unwrap() && !path.exists());
    }

    #[test]
    fn eviction_works_for_a_cache_on_a_separate_disk() {
        let temp_dir = tempfile::tempdir().unwrap();
        let disk = tempfile::tempdir_in("/dev/shm");
        let paths = Paths::new(temp_dir.path());
        let disk = disk.unwrap();
        std::os::unix::fs::symlink(disk.path(), paths.cache()).unwrap();
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = key([&b"a"[..]]);
        drop(Entry::lock(&account, &key, || {}).unwrap());
        let path = account.join(&key);
        assert!(CacheManager::new(&paths, None).evict(&path, &|| true).unwrap() && !path.exists());
        assert_eq!(fs::read_dir(disk.path().join("trash/0")).unwrap().count(), 0);
    }

    fn id(allocation: u64) -> yard_core::agent::AssignmentId {
        let allocation = yard_common::id::AllocationId(allocation);
        yard_core::agent::AssignmentId { allocation, group: 0 }
    }
}
