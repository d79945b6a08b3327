//! The node's cache of code bundles. Each is downloaded once, however many assignments wait for it,
//! and kept for later jobs within a size limit. Other nodes can download from this cache, but only
//! by a bundle's *secret name*: a random value that this node chooses, and that the coordinators
//! give to the nodes that need the bundle.
//!
//! Bundles are not flushed, so that no job waits for the disk. After a reboot they may therefore be
//! damaged, and are removed.

pub(crate) mod partial;

use crate::limits::CODE_CACHE_BYTES_MAX;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;
use yard_agent_base::download::{DownloadProgress, SharedDownload};
use yard_agent_base::own_files::CODE_BUNDLES;
use yard_agent_base::paths::Paths;
use yard_agent_base::{disk, process};
use yard_runtime::digest::{Hash, hex};
use yard_runtime::files::{FileError, ensure_private_directory};
use yard_runtime::ownership::own_entries;

/// How long other nodes can still open a bundle after its download completes. It covers the few
/// seconds for which coordinators still redirect nodes here, plus the time to connect.
const SHARING_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long this node avoids downloading from other nodes after one of them was unreachable. With a
/// firewall between nodes, every job would otherwise wait for the connection timeout.
const PEER_AVOIDANCE_PERIOD: Duration = Duration::from_secs(600);

/// A bundle's secret name: a random value of the same size as a hash.
type SecretName = Hash;

/// The cache of code bundles.
#[derive(Debug)]
pub(crate) struct CodeCache {
    /// The cache directory of this boot; its parent holds those of all boots.
    directory: PathBuf,
    download_locks: parking_lot::Mutex<BTreeMap<Hash, Arc<Mutex<()>>>>,
    /// The extension of partial downloads. It is random, so that it differs between agent
    /// processes.
    partial_extension: String,
    /// The bundles that other nodes may read, by their secret names.
    shared_bundles: parking_lot::Mutex<BTreeMap<SecretName, SharedBundle>>,
    /// The time until which other nodes are not used as sources.
    avoid_peers_until: parking_lot::Mutex<Option<Instant>>,
}

/// A bundle that other nodes may read.
#[derive(Debug)]
enum SharedBundle {
    /// The download is in progress.
    Partial(SharedDownload),
    /// The download has completed. Holds the bundle's hash and the time of completion.
    Complete(Hash, Instant),
}

impl CodeCache {
    pub(crate) fn new(paths: &Paths) -> CodeCache {
        // The fallback is never used: an agent that cannot read the boot id does not start.
        let boot_id =
            process::boot_id().map_or_else(|_| "boot".into(), |boot_id| boot_id.to_string());
        let directory = paths.code_bundles().join(boot_id);
        CodeCache {
            directory,
            download_locks: Default::default(),
            partial_extension: format!("{:016x}.part", rand::random::<u64>()),
            shared_bundles: Default::default(),
            avoid_peers_until: Default::default(),
        }
    }

    /// Locks a bundle, so that one Tokio task downloads it while the others wait and then find it
    /// cached.
    pub(crate) async fn lock_download(&self, bundle_hash: Hash) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut download_locks = self.download_locks.lock();
            download_locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            Arc::clone(download_locks.entry(bundle_hash).or_default())
        };
        mutex.lock_owned().await
    }

    /// Creates the cache directory.
    pub(crate) fn create_directory(&self) -> Result<(), FileError> {
        // It holds the code of all users, so only the agent may read it.
        ensure_private_directory(&self.directory)
    }

    /// Removes the caches of earlier boots. Blocks.
    pub(crate) fn remove_caches_of_earlier_boots(&self) {
        let parent = self.directory.parent().into_iter();
        for path in parent.flat_map(|parent| own_entries(parent, CODE_BUNDLES)) {
            if path != self.directory && std::fs::remove_dir_all(&path).is_err() {
                // Older agents stored bundles directly in the parent directory.
                let _ = std::fs::remove_file(path);
            }
        }
    }

    /// The path of a bundle during its download.
    pub(crate) fn partial_path(&self, bundle_hash: Hash) -> PathBuf {
        self.bundle_path(bundle_hash).with_extension(&self.partial_extension)
    }

    /// The path of a complete bundle.
    pub(crate) fn bundle_path(&self, bundle_hash: Hash) -> PathBuf {
        self.directory.join(hex(&bundle_hash))
    }

    /// Shares a download in progress with the nodes that know its secret name.
    pub(crate) fn share_partial(&self, secret_name: SecretName, partial: SharedDownload) {
        let mut shared_bundles = self.shared_bundles.lock();
        shared_bundles.retain(|_, entry| match entry {
            SharedBundle::Partial(_) => true,
            SharedBundle::Complete(_, completed_at) => {
                completed_at.elapsed() <= SHARING_GRACE_PERIOD
            }
        });
        shared_bundles.insert(secret_name, SharedBundle::Partial(partial));
    }

    /// Keeps sharing a completed download for `SHARING_GRACE_PERIOD`.
    pub(crate) fn share_complete(&self, secret_name: SecretName, bundle_hash: Hash) {
        self.shared_bundles
            .lock()
            .insert(secret_name, SharedBundle::Complete(bundle_hash, Instant::now()));
    }

    /// Stops sharing a download, unless it has completed.
    pub(crate) fn unshare_partial(&self, secret_name: SecretName) {
        self.shared_bundles.lock().retain(|key, entry| {
            *key != secret_name || matches!(entry, SharedBundle::Complete(..))
        });
    }

    /// Opens a bundle for another node; `None` if nothing is shared under this name.
    pub(crate) fn open_for_peer(&self, secret_name: SecretName) -> Option<SharedDownload> {
        let bundle_hash = match self.shared_bundles.lock().get(&secret_name)? {
            SharedBundle::Partial(partial) => return Some(partial.clone()),
            SharedBundle::Complete(_, completed_at)
                if completed_at.elapsed() > SHARING_GRACE_PERIOD =>
            {
                return None;
            }
            SharedBundle::Complete(bundle_hash, _) => *bundle_hash,
        };
        let file = File::open(self.bundle_path(bundle_hash)).ok()?;
        let size_bytes = file.metadata().ok()?.len();
        let (_, progress) = watch::channel(DownloadProgress {
            downloaded_bytes: size_bytes,
            total_bytes: size_bytes,
        });
        Some(SharedDownload { file: Arc::new(file), progress })
    }

    /// Whether other nodes may be used as sources.
    pub(crate) fn may_use_peers(&self) -> bool {
        self.avoid_peers_until.lock().is_none_or(|until| Instant::now() >= until)
    }

    /// Stops using other nodes as sources for `PEER_AVOIDANCE_PERIOD`, after one was unreachable.
    pub(crate) fn avoid_peers(&self) {
        *self.avoid_peers_until.lock() = Some(Instant::now() + PEER_AVOIDANCE_PERIOD);
    }

    /// Hard-links a bundle to `destination`, so that eviction does not affect the assignment. Then
    /// evicts bundles over the size limit. Blocks.
    pub(crate) fn link_and_evict(&self, bundle_hash: Hash, destination: &Path) -> io::Result<()> {
        let path = self.bundle_path(bundle_hash);
        // An earlier agent may have created the link already.
        let _ = std::fs::remove_file(destination);
        std::fs::hard_link(&path, destination)?;
        // Mark the bundle as recently used. If that fails, the bundle is merely evicted sooner.
        let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        self.evict(CODE_CACHE_BYTES_MAX);
        Ok(())
    }

    /// Evicts the least recently used bundles until the rest fit into `bytes_max`, which counts as
    /// 0 if the disk is short of space. The most recently used bundle always stays. Also removes
    /// stale partial downloads.
    fn evict(&self, bytes_max: u64) {
        let bytes_max =
            if disk::detect_shortage(&self.directory).is_some() { 0 } else { bytes_max };
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let (complete_paths, partial_paths): (Vec<_>, Vec<_>) =
            entries.map(|entry| entry.path()).partition(|path| path.extension().is_none());
        let is_from_this_process = |path: &&PathBuf| {
            path.as_os_str().as_bytes().ends_with(self.partial_extension.as_bytes())
        };
        for stale_path in partial_paths.iter().filter(|path| !is_from_this_process(path)) {
            // Left by an agent that was killed during the download.
            let _ = std::fs::remove_file(stale_path);
        }
        let with_last_use = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), path))
        };
        let mut bundles: Vec<_> = complete_paths.into_iter().filter_map(with_last_use).collect();
        bundles.sort();
        let mut total_bytes =
            bundles.iter().fold(0, |sum: u64, (_, size_bytes, _)| sum.saturating_add(*size_bytes));
        // Keep the most recently used bundle, which was just linked.
        bundles.pop();
        for (_, size_bytes, path) in bundles {
            if total_bytes <= bytes_max {
                break;
            }
            total_bytes -= size_bytes;
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn eviction_removes_the_least_recently_used_bundles_and_keeps_hard_links() {
        let temp_dir = tempfile::tempdir().unwrap();
        let code_cache = CodeCache::new(&Paths::new(temp_dir.path()));
        let earlier_boot = Paths::new(temp_dir.path()).code_bundles().join("0123".repeat(8));
        std::fs::create_dir_all(&earlier_boot).unwrap();
        code_cache.create_directory().unwrap();
        code_cache.remove_caches_of_earlier_boots();
        assert!(!earlier_boot.exists(), "the cache of an earlier boot is removed");
        let stale_partial = code_cache.bundle_path([4; 32]).with_extension("1.part");
        let own_partial = code_cache.partial_path([5; 32]);
        std::fs::write(&stale_partial, [0; 100]).unwrap();
        std::fs::write(&own_partial, [0; 100]).unwrap();
        for hash_byte in [1, 2, 3] {
            let path = code_cache.bundle_path([hash_byte; 32]);
            std::fs::write(&path, [0; 100]).unwrap();
            let age = Duration::from_secs(100 - u64::from(hash_byte));
            let file = File::open(&path).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        }
        let link = temp_dir.path().join("code");
        code_cache.link_and_evict([1; 32], &link).unwrap();
        code_cache.evict(200);
        let is_cached = |hash_byte| code_cache.bundle_path([hash_byte; 32]).exists();
        assert!(is_cached(1) && !is_cached(2) && is_cached(3));
        assert!(
            !stale_partial.exists() && own_partial.exists(),
            "only the stale partial download is removed"
        );
        code_cache.evict(0);
        assert!(is_cached(1) && !is_cached(3), "the most recently used bundle stays");
        std::fs::remove_file(code_cache.bundle_path([1; 32])).unwrap();
        assert_eq!(link.metadata().unwrap().len(), 100);
    }
}
