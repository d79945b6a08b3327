//! The node's cache of code bundles (`tree` in names). Each is downloaded once, however many
//! assignments wait for it, and kept for later jobs within a size limit. Other nodes can download
//! from this cache.
//!
//! Bundles are not flushed, so that no job waits for the disk. After a reboot they may therefore be
//! damaged, and are removed.

pub(crate) mod part;

use crate::limits::TREES_BYTES_MAX;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;
use yard_agent_base::download::{Progress, SharedDownload};
use yard_agent_base::paths::Paths;
use yard_agent_base::{disk, process};
use yard_runtime::digest::{Hash, hex};
use yard_runtime::files::{FileError, private_folder};

/// How long other nodes can still open a bundle after its download completes. Coordinators redirect
/// nodes here for a few more seconds, and connecting takes some more.
const SHARE_AFTER_COMPLETE: Duration = Duration::from_secs(30);
/// How long peers are avoided after one was unreachable. With a firewall between nodes, every job
/// would otherwise wait for the timeout.
const AVOID_PEERS_FOR: Duration = Duration::from_secs(600);

/// The cache of code bundles.
#[derive(Debug)]
pub(crate) struct CodeCache {
    /// The cache directory of this boot; its parent holds those of all boots.
    directory: PathBuf,
    download_locks: std::sync::Mutex<BTreeMap<Hash, Arc<Mutex<()>>>>,
    /// The extension of partial downloads. It is random, so that it differs between agent
    /// processes.
    partial_extension: String,
    /// The bundles that other nodes may read, by their secret names.
    shared_bundles: std::sync::Mutex<BTreeMap<Hash, SharedBundle>>,
    /// The time until which peers are not used as sources.
    avoid_peers_until: std::sync::Mutex<Option<Instant>>,
}

/// A bundle that other nodes may read.
#[derive(Debug)]
enum SharedBundle {
    /// The download is in progress.
    Partial(SharedDownload),
    /// The download of the bundle with this hash completed at this time.
    Complete(Hash, Instant),
}

fn lock<T>(mutex: &std::sync::Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl CodeCache {
    pub(crate) fn new(paths: &Paths) -> CodeCache {
        // The fallback is never used: an agent that cannot read the boot id does not start.
        let boot = process::boot_id().map_or_else(|_| "boot".into(), |boot| boot.to_string());
        let directory = paths.code_bundles().join(boot);
        CodeCache {
            directory,
            download_locks: Default::default(),
            partial_extension: format!("{:016x}.part", rand::random::<u64>()),
            shared_bundles: Default::default(),
            avoid_peers_until: Default::default(),
        }
    }

    /// Locks a bundle, so that one task downloads it while the others wait and then find it cached.
    pub(crate) async fn lock_download(&self, tree: Hash) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut download_locks = lock(&self.download_locks);
            download_locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            Arc::clone(download_locks.entry(tree).or_default())
        };
        mutex.lock_owned().await
    }

    /// Creates the cache directory.
    pub(crate) fn create_directory(&self) -> Result<(), FileError> {
        // It holds the code of all users, so only the agent may read it.
        private_folder(&self.directory)
    }

    /// Removes the caches of earlier boots. Blocks.
    pub(crate) fn remove_earlier_boots(&self) {
        let boots = self.directory.parent().and_then(|boots| std::fs::read_dir(boots).ok());
        for entry in boots.into_iter().flatten().flatten() {
            let path = entry.path();
            if path != self.directory && std::fs::remove_dir_all(&path).is_err() {
                // Older agents stored bundles directly in the parent directory.
                let _ = std::fs::remove_file(path);
            }
        }
    }

    /// The path of a bundle during its download.
    pub(crate) fn partial_path(&self, tree: Hash) -> PathBuf {
        self.path(tree).with_extension(&self.partial_extension)
    }

    /// The path of a complete bundle.
    pub(crate) fn path(&self, tree: Hash) -> PathBuf {
        self.directory.join(hex(&tree))
    }

    /// Shares a download in progress with the nodes that know its secret name.
    pub(crate) fn share_partial(&self, name: Hash, partial: SharedDownload) {
        let mut shared = lock(&self.shared_bundles);
        shared.retain(|_, entry| match entry {
            SharedBundle::Partial(_) => true,
            SharedBundle::Complete(_, since) => since.elapsed() <= SHARE_AFTER_COMPLETE,
        });
        shared.insert(name, SharedBundle::Partial(partial));
    }

    /// Keeps sharing a completed download for `SHARE_AFTER_COMPLETE`.
    pub(crate) fn share_complete(&self, name: Hash, tree: Hash) {
        lock(&self.shared_bundles).insert(name, SharedBundle::Complete(tree, Instant::now()));
    }

    /// Stops sharing a download, unless it has completed.
    pub(crate) fn unshare_partial(&self, name: Hash) {
        lock(&self.shared_bundles)
            .retain(|key, entry| *key != name || matches!(entry, SharedBundle::Complete(..)));
    }

    /// Opens a bundle for another node; `None` if nothing is shared under this name.
    pub(crate) fn open(&self, name: Hash) -> Option<SharedDownload> {
        let tree = match lock(&self.shared_bundles).get(&name)? {
            SharedBundle::Partial(partial) => return Some(partial.clone()),
            SharedBundle::Complete(_, since) if since.elapsed() > SHARE_AFTER_COMPLETE => {
                return None;
            }
            SharedBundle::Complete(tree, _) => *tree,
        };
        let file = File::open(self.path(tree)).ok()?;
        let size = file.metadata().ok()?.len();
        let (_, progress) = watch::channel(Progress { downloaded: size, size });
        Some(SharedDownload { file: Arc::new(file), progress })
    }

    /// Whether other nodes may be used as sources.
    pub(crate) fn may_use_peers(&self) -> bool {
        lock(&self.avoid_peers_until).is_none_or(|until| Instant::now() >= until)
    }

    /// Stops using other nodes as sources for a while, after one was unreachable.
    pub(crate) fn avoid_peers(&self) {
        *lock(&self.avoid_peers_until) = Some(Instant::now() + AVOID_PEERS_FOR);
    }

    /// Hard-links a bundle to `destination`, so that eviction does not affect the assignment. Then
    /// evicts bundles over the size limit. Blocks.
    pub(crate) fn link_to(&self, tree: Hash, destination: &Path) -> io::Result<()> {
        let path = self.path(tree);
        // An earlier agent may have created the link already.
        let _ = std::fs::remove_file(destination);
        std::fs::hard_link(&path, destination)?;
        // Mark it as recently used. If that fails, it is merely evicted sooner.
        let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        self.evict(TREES_BYTES_MAX);
        Ok(())
    }

    /// Evicts the least recently used bundles until the rest fit into `bytes_max`.
    fn evict(&self, bytes_max: u64) {
        let bytes_max = if disk::shortage(&self.directory).is_some() { 0 } else { bytes_max };
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let (complete, parts): (Vec<_>, Vec<_>) =
            entries.map(|entry| entry.path()).partition(|path| path.extension().is_none());
        let is_own = |path: &&PathBuf| {
            path.as_os_str().as_bytes().ends_with(self.partial_extension.as_bytes())
        };
        for stale in parts.iter().filter(|path| !is_own(path)) {
            // Left by an agent that was killed during the download.
            let _ = std::fs::remove_file(stale);
        }
        let with_age = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), path))
        };
        let mut entries: Vec<_> = complete.into_iter().filter_map(with_age).collect();
        entries.sort();
        let mut bytes = entries.iter().fold(0, |sum: u64, (_, len, _)| sum.saturating_add(*len));
        // Keep the most recently used bundle, which was just linked.
        entries.pop();
        for (_, len, path) in entries {
            if bytes <= bytes_max {
                break;
            }
            bytes -= len;
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn eviction_is_least_recently_used_and_spares_linked_copies() {
        let temp_dir = tempfile::tempdir().unwrap();
        let code_cache = CodeCache::new(&Paths::new(temp_dir.path()));
        let earlier_boot = temp_dir.path().join("trees/0123");
        std::fs::create_dir_all(&earlier_boot).unwrap();
        code_cache.create_directory().unwrap();
        code_cache.remove_earlier_boots();
        assert!(!earlier_boot.exists(), "the cache of an earlier boot is removed");
        let stale = code_cache.path([4; 32]).with_extension("1.part");
        let partial = code_cache.partial_path([5; 32]);
        std::fs::write(&stale, [0; 100]).unwrap();
        std::fs::write(&partial, [0; 100]).unwrap();
        for tree in [1, 2, 3] {
            let path = code_cache.path([tree; 32]);
            std::fs::write(&path, [0; 100]).unwrap();
            let age = Duration::from_secs(100 - u64::from(tree));
            let file = File::open(&path).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        }
        let link = temp_dir.path().join("code");
        code_cache.link_to([1; 32], &link).unwrap();
        code_cache.evict(200);
        let is_cached = |tree| code_cache.path([tree; 32]).exists();
        assert!(is_cached(1) && !is_cached(2) && is_cached(3));
        assert!(!stale.exists() && partial.exists(), "only the stale partial download is removed");
        code_cache.evict(0);
        assert!(is_cached(1) && !is_cached(3), "the most recently used bundle stays");
        std::fs::remove_file(code_cache.path([1; 32])).unwrap();
        assert_eq!(link.metadata().unwrap().len(), 100);
    }
}
