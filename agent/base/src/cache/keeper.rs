//! The agent's part of the cache: what was used longest ago goes, beyond a budget and where the
//! disk is needed for jobs.

use super::entry::WHOLE;
use super::order::in_use;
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

/// Between two looks at the free space.
const LOOK: Duration = Duration::from_secs(1);
/// Between two looks at what there is.
const COUNT: Duration = Duration::from_secs(30);

/// What the node keeps.
#[derive(Debug)]
pub struct Keeper {
    paths: Paths,
    /// The budget; none: a part of the disk.
    bytes_max: Option<u64>,
    state: Mutex<State>,
    /// What the leader is told of it.
    kept: watch::Sender<Vec<Kept>>,
}

#[derive(Debug, Default)]
struct State {
    /// Bytes of entries, by their path and what tells that they have changed.
    sizes: BTreeMap<PathBuf, ((u64, i64), u64)>,
    counted: Option<Instant>,
    /// When something was noted last.
    noted: Option<SystemTime>,
}

/// An entry that there is.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ScannedEntry {
    /// When it was used last, in seconds since 1970; 0: it is not whole.
    used_s: i64,
    path: PathBuf,
    bytes: u64,
}

/// Evicts entries until it is stopped. `spared` lists the entries that must stay, and may block.
pub async fn enforce_budget(
    keeper: Arc<Keeper>,
    spared: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
    stop: CancellationToken,
) {
    let mut looks = interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = looks.tick() => {}
        }
        let (keeper, spared, stop) = (keeper.clone(), spared.clone(), stop.clone());
        let tended = move || keeper.enforce_budget(&spared, &|| !stop.is_cancelled());
        if let Err(error) = tokio::task::spawn_blocking(tended).await {
            tracing::error!(target: LOG_TARGET, %error, "cannot enforce the cache size limit");
        }
    }
}

impl Keeper {
    /// The cache of an agent, with its budget in bytes; none: a share of the disk.
    pub fn new(paths: &Paths, bytes_max: Option<u64>) -> Keeper {
        let (state, kept) = (Mutex::default(), watch::Sender::default());
        Keeper { paths: paths.clone(), bytes_max, state, kept }
    }

    /// What the node keeps for jobs to come, as the leader is told it.
    pub fn kept(&self) -> watch::Receiver<Vec<Kept>> {
        self.kept.subscribe()
    }

    /// What an entry takes of the disk. Blocks.
    pub fn bytes_of(&self, path: &Path) -> u64 {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.scan_entry(path.into()).map_or(0, |found| found.bytes)
    }

    /// Removes what is too much and not `spared`, as long as `goes_on`. Blocks.
    fn enforce_budget(&self, spared: &dyn Fn() -> Vec<PathBuf>, goes_on: &dyn Fn() -> bool) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // It may be a disk of its own.
        let cache = self.paths.cache();
        let is_short = || disk::is_short_of(&cache, CACHE_SPARED_PERCENT);
        let noted_at =
            || fs::metadata(self.paths.locality()).and_then(|found| found.modified()).ok();
        let is_due =
            state.counted.is_none_or(|at| at.elapsed() >= COUNT) || state.noted != noted_at();
        if !(is_due || cache.exists() && is_short()) {
            return;
        }
        state.counted = Some(Instant::now());
        // Before the entries: what is noted later may be of one that was not seen.
        let noted = locality::noted(&self.paths);
        let found = state.list(&cache);
        self.publish_locality(noted, &found);
        state.noted = noted_at();
        if found.is_empty() {
            return;
        }
        let share = || disk::share(&cache, CACHE_DISK_PERCENT);
        let bytes_max = self.bytes_max.unwrap_or_else(share);
        let spared = spared();
        let (stay, found): (Vec<_>, _) =
            found.into_iter().partition(|it| spared.contains(&it.path));
        let bytes_max = bytes_max.saturating_sub(stay.iter().map(|one| one.bytes).sum());
        self.shrink(found, &|bytes| bytes > bytes_max || is_short(), goes_on);
    }

    /// Tells what there is, with the code of jobs.
    fn publish_locality(&self, noted: locality::Noted, found: &[ScannedEntry]) {
        let whole = found.iter().filter(|one| one.used_s > 0);
        let bytes = whole.map(|one| (&*one.path, one.bytes)).collect();
        let bounds = (LOCALITY_BYTES_MIN, LOCALITY_KEPT_MAX);
        let mut kept = locality::largest_entries(&self.paths, noted, &bytes, bounds);
        // Those of this boot lie in a directory of their own.
        let trees = list(&self.paths.trees()).into_iter().flat_map(|boot| list(&boot));
        let trees = trees.filter_map(|path| {
            let name = path.file_name()?.to_str()?;
            // Others are not whole.
            let digits = Some(name).filter(|name| name.len() == 64)?;
            Some(Kept { key: LocalityKey::of_code(digits)?, bytes: path.metadata().ok()?.len() })
        });
        let large = trees.filter(|tree| tree.bytes >= LOCALITY_BYTES_MIN);
        kept.extend(large.take(LOCALITY_KEPT_MAX - kept.len()));
        kept.sort_unstable_by_key(|kept| kept.key);
        self.kept.send_if_modified(|told| {
            let is_new = *told != kept;
            *told = kept;
            is_new
        });
    }

    /// Removes what was used longest ago and is not in use, while these bytes are too much.
    fn shrink(
        &self,
        mut found: Vec<ScannedEntry>,
        is_too_much: &dyn Fn(u64) -> bool,
        goes_on: &dyn Fn() -> bool,
    ) {
        found.sort();
        let mut bytes = found.iter().fold(0, |sum: u64, one| sum.saturating_add(one.bytes));
        for one in found {
            if !goes_on() || !is_too_much(bytes) {
                return;
            }
            match self.evict(&one.path, goes_on) {
                Ok(true) => {
                    bytes -= one.bytes;
                    tracing::info!(
                        target: LOG_TARGET,
                        path = %one.path.display(),
                        bytes = one.bytes,
                        "evicted a cache entry"
                    );
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET,
                        path = %one.path.display(),
                        %error,
                        "cannot evict a cache entry"
                    );
                }
            }
        }
    }

    /// Removes an entry, unless somebody uses it. Returns whether it did.
    pub fn evict(&self, path: &Path, goes_on: &dyn Fn() -> bool) -> io::Result<bool> {
        let entry = enter(path)?;
        if flock(&entry, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(false);
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if in_use(&self.paths)?.contains(&*name) {
            return Ok(false);
        }
        // Its place is free at once, and the agent after this one removes what is left.
        let unique = format!("{:016x}", rand::random::<u64>());
        let mut trash = self.paths.trash().join(&unique);
        if let Err(error) = fs::rename(path, &trash) {
            if error.kind() != io::ErrorKind::CrossesDevices {
                return Err(error);
            }
            // On a disk of its own, what is left there counts as an entry, and goes as one.
            let own = self.paths.cache().join("trash/0");
            fs::create_dir_all(&own)?;
            trash = own.join(unique);
            fs::rename(path, &trash)?;
        }
        drop(entry);
        remove(&trash, &mut || goes_on());
        Ok(true)
    }
}

impl State {
    /// All entries of all accounts.
    fn list(&mut self, cache: &Path) -> Vec<ScannedEntry> {
        let accounts = list(cache).into_iter().flat_map(|kind| list(&kind));
        let paths: Vec<PathBuf> = accounts.flat_map(|account| list(&account)).collect();
        self.sizes.retain(|path, _| paths.contains(path));
        paths.into_iter().filter_map(|path| self.scan_entry(path)).collect()
    }

    fn scan_entry(&mut self, path: PathBuf) -> Option<ScannedEntry> {
        let entry = enter(&path).ok()?;
        let whole = statx(&entry, WHOLE, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MTIME).ok();
        let used_s = whole.map_or(0, |whole| whole.stx_mtime.tv_sec);
        let inode = fstat(&entry).ok()?.st_ino;
        // One that is whole does not change, unless it grows with each use.
        let is_fixed = path.file_name().is_some_and(|name| is_key(&name.to_string_lossy()));
        let mark = (inode, if is_fixed { 0 } else { used_s });
        let known = self.sizes.get(&path).filter(|(of, _)| *of == mark && used_s > 0);
        let bytes = known.map_or_else(|| size(entry), |(_, bytes)| *bytes);
        if used_s > 0 {
            self.sizes.insert(path.clone(), (mark, bytes));
        }
        Some(ScannedEntry { used_s, path, bytes })
    }
}

/// What is in a directory; nothing if it is none.
fn list(at: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(at).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Opens an entry by its name: in the directory of an account there may be anything.
fn enter(path: &Path) -> io::Result<OwnedFd> {
    Ok(Root::of(path).and_then(|root| root.entry().enter())?)
}

/// What a tree takes of the disk. A file with several names counts once for all of them: most of
/// an environment may be that of the next one too.
fn size(entry: OwnedFd) -> u64 {
    let mut sum = 0u64;
    let wanted = StatxFlags::BLOCKS | StatxFlags::NLINK;
    let _ = walk(entry, DISK_DEPTH_MAX, &mut |entry, met| {
        if matches!(met, WalkEvent::Directory | WalkEvent::Other)
            && let Ok(found) = stat_at(entry.above, entry.name, wanted)
        {
            let names = if met == WalkEvent::Other { found.stx_nlink.max(1) } else { 1 };
            let taken = found.stx_blocks.saturating_mul(512).max(DISK_ENTRY_BYTES);
            sum = sum.saturating_add(taken / u64::from(names));
        }
        ControlFlow::Continue(())
    });
    sum
}

#[cfg(test)]
mod tests {
    use super::super::entry::Entry;
    use super::super::{Kind, ask, key};
    use super::*;
    use std::io::{Seek, Write};
    use std::time::SystemTime;

    #[test]
    fn what_was_used_longest_ago_goes_first_and_nothing_that_is_in_use() {
        let place = tempfile::tempdir().unwrap();
        let paths = Paths::new(place.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash(), &paths.shims().join("57-0")] {
            fs::create_dir_all(directory).unwrap();
        }
        let keys = ["a", "b", "c", "d"].map(|name| key([name.as_bytes()]));
        for (age, key) in keys.iter().enumerate() {
            let entry = Entry::take(&account, key, || {}).unwrap();
            fs::write(entry.path().join("file"), vec![1; 100_000]).unwrap();
            entry.finish().unwrap();
            let used = SystemTime::now() - Duration::from_secs(100 - age as u64);
            let whole = fs::File::options().write(true).open(entry.path().join(WHOLE)).unwrap();
            whole.set_modified(used).unwrap();
        }
        // The first is an assignment's, and somebody begins to use the second.
        let mut used = ask(&paths.shim(id(57)), Kind::Packages, &1u8).unwrap();
        used.rewind().unwrap();
        used.write_all(format!("{}\n", keys[0]).as_bytes()).unwrap();
        let second = Entry::take(&account, &keys[1], || {}).unwrap();
        let is_there = || keys.each_ref().map(|key| account.join(key).exists());
        let keeper = Keeper::new(&paths, None);
        let shrink = |bytes_max| {
            let found = keeper.state.lock().unwrap().list(&paths.cache());
            assert!(found.iter().all(|one| (100_000..110_000).contains(&one.bytes)), "{found:?}");
            keeper.shrink(found, &|bytes| bytes > bytes_max, &|| true);
        };
        shrink(350_000);
        assert_eq!(is_there(), [true, true, false, true]);
        shrink(0);
        assert_eq!(is_there(), [true, true, false, false]);
        drop((second, fs::remove_dir_all(paths.shims())));
        shrink(0);
        assert_eq!(is_there(), [false; 4]);
        assert_eq!(fs::read_dir(paths.trash()).unwrap().count(), 0);
    }

    #[test]
    fn an_entry_that_was_seen_while_it_grew_counts_whole_and_stays_if_it_is_spared() {
        let place = tempfile::tempdir().unwrap();
        let paths = Paths::new(place.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let entry = Entry::take(&account, &key([&b"a"[..]]), || {}).unwrap();
        let (path, keeper) = (entry.path().to_path_buf(), Keeper::new(&paths, Some(0)));
        assert!(keeper.bytes_of(&path) < 100_000);
        fs::write(path.join("file"), vec![1; 100_000]).unwrap();
        entry.finish().unwrap();
        drop(entry);
        assert!(keeper.bytes_of(&path) >= 100_000);
        keeper.enforce_budget(&|| vec![path.clone()], &|| true);
        assert!(path.exists());
        Keeper::new(&paths, Some(0)).enforce_budget(&Vec::new, &|| true);
        assert!(!path.exists());
    }

    #[test]
    fn large_code_is_told_where_nothing_else_is_kept() {
        let place = tempfile::tempdir().unwrap();
        let paths = Paths::new(place.path());
        let boot = paths.trees().join("boot");
        fs::create_dir_all(&boot).unwrap();
        for (name, bytes) in [("ab".repeat(32), LOCALITY_BYTES_MIN), ("cd".repeat(32), 7)] {
            fs::File::create(boot.join(name)).unwrap().set_len(bytes).unwrap();
        }
        let keeper = Keeper::new(&paths, None);
        keeper.enforce_budget(&Vec::new, &|| true);
        let key = LocalityKey(0xabab_abab_abab_abab);
        assert_eq!(*keeper.kept().borrow(), [Kept { key, bytes: LOCALITY_BYTES_MIN }]);
    }

    #[test]
    fn nothing_goes_while_nobody_knows_what_is_in_use() {
        let place = tempfile::tempdir().unwrap();
        let paths = Paths::new(place.path());
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = key([&b"a"[..]]);
        drop(Entry::take(&account, &key, || {}).unwrap());
        let (at, keeper) = (account.join(&key), Keeper::new(&paths, None));
        // A directory opens, and cannot be read as a file.
        fs::create_dir_all(paths.shim(id(57)).join(Kind::Packages.name())).unwrap();
        assert!(keeper.evict(&at, &|| true).is_err() && at.exists());
        fs::remove_dir_all(paths.shims()).unwrap();
        assert!(keeper.evict(&at, &|| true).unwrap() && !at.exists());
    }

    #[test]
    fn a_disk_of_its_own_is_cleaned_too() {
        let (place, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm"));
        let (paths, disk) = (Paths::new(place.path()), disk.unwrap());
        std::os::unix::fs::symlink(disk.path(), paths.cache()).unwrap();
        let account = paths.cache().join("packages/1000");
        for directory in [&account, &paths.trash()] {
            fs::create_dir_all(directory).unwrap();
        }
        let key = key([&b"a"[..]]);
        drop(Entry::take(&account, &key, || {}).unwrap());
        let at = account.join(&key);
        assert!(Keeper::new(&paths, None).evict(&at, &|| true).unwrap() && !at.exists());
        assert_eq!(fs::read_dir(disk.path().join("trash/0")).unwrap().count(), 0);
    }

    fn id(allocation: u64) -> yard_core::agent::AssignmentId {
        let allocation = yard_common::id::AllocationId(allocation);
        yard_core::agent::AssignmentId { allocation, group: 0 }
    }
}
