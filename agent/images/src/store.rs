//! The on-disk store of layers and documents (indexes, manifests and configurations). Each layer or
//! document is an entry of `yard_agent_base::cache`, which evicts the least recently used entries.
//!
//! ```text
//! cache/images/0/<key>/   accessible only to root, since layers contain setuid programs
//!   blob                  the downloaded bytes, served to other nodes; resumed if partial
//!   part-<random>/        a layer that is being unpacked
//!   root/                 the unpacked layer, in the format of overlayfs
//!   gaps                  what the layer lacks and needs from lower layers; see `unpack::gaps`
//!   whole                 `COMPLETE_MARKER`, a file written last; its mtime is the last use
//! ```
//!
//! The cache has a directory for each uid. Images belong to root, so they are stored under `0`.
//!
//! No job waits for an entry to be flushed to disk. Until the flush, the entry's marker contains
//! the boot id, and is valid only during that boot.

use parking_lot::{Mutex, MutexGuard};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use yard_agent_base::cache::{COMPLETE_MARKER, CacheKind};
use yard_agent_base::paths::Paths;
use yard_agent_base::process;
use yard_agent_base::tree::{RemoveOutcome, remove};
use yard_common::image::Digest;
use yard_runtime::digest::{Sha256, hex};

/// The file with the downloaded bytes, within its entry.
const BLOB_FILE: &str = "blob";
/// The directory of the unpacked layer, within its entry.
pub(crate) const LAYER_ROOT_DIRECTORY: &str = "root";
/// The contents of the marker once the entry would survive a power loss.
const FLUSHED_MARKER_TEXT: &str = "flushed";

/// The node's store of layers and documents.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    directory: PathBuf,
    boot_id: String,
    /// Held while `flush` rewrites completion markers, to record that their entries are durable.
    marker_rewrite_lock: Arc<Mutex<()>>,
}

/// A locked entry, which no other thread or process can fill or remove.
#[derive(Debug)]
pub(crate) struct LockedEntry {
    path: PathBuf,
    boot_id: String,
    /// The entry's directory, on which the file lock is held.
    locked_directory: File,
}

/// The cache key of a blob. `scope` identifies the blob's source, such as its registry.
pub(crate) fn cache_key(scope: &str, digest: Digest) -> String {
    let mut hash = Sha256::default();
    hash.update(&digest.0);
    hash.update(scope.as_bytes());
    hex(&hash.finish())
}

/// The directory that contains all entries.
pub(crate) fn store_directory(paths: &Paths) -> PathBuf {
    paths.cache().join(CacheKind::Images.name()).join("0")
}

impl Store {
    pub(crate) fn new(paths: &Paths) -> Store {
        // The fallback is unused in practice: an agent that cannot read the boot id does not start.
        let boot_id =
            process::boot_id().map_or_else(|_| "boot".into(), |boot_id| boot_id.to_string());
        Store { directory: store_directory(paths), boot_id, marker_rewrite_lock: Arc::default() }
    }

    pub(crate) fn entry_path(&self, key: &str) -> PathBuf {
        self.directory.join(key)
    }

    /// Whether an entry is complete.
    pub(crate) fn is_complete(&self, key: &str) -> bool {
        open_valid_marker(&self.entry_path(key), &self.boot_id).is_some()
    }

    /// Returns whether an entry is complete, and if so updates its last-use time. If an assignment
    /// has claimed the entry (listed it as in use) before this call, the entry is then safe from
    /// eviction.
    pub(crate) fn touch_if_complete(&self, key: &str) -> bool {
        let path = self.entry_path(key);
        // Eviction locks the entry exclusively and then checks the claims. So once this call holds
        // a shared lock, either the entry is already gone, or a later eviction sees the claim.
        let Ok(entry_directory) = File::open(&path) else { return false };
        let marker = entry_directory
            .try_lock_shared()
            .ok()
            .and_then(|()| open_valid_marker(&path, &self.boot_id));
        marker.is_some_and(|marker| marker.set_modified(SystemTime::now()).is_ok())
    }

    /// When an entry was last used.
    pub(crate) fn last_used_at(&self, key: &str) -> Option<SystemTime> {
        self.entry_path(key).join(COMPLETE_MARKER).metadata().ok()?.modified().ok()
    }

    /// Opens the downloaded blob of a complete entry.
    pub(crate) fn open_blob(&self, key: &str) -> Option<File> {
        self.is_complete(key).then(|| File::open(self.entry_path(key).join(BLOB_FILE)).ok())?
    }

    /// Locks an entry, and creates it if necessary. Blocks while the entry is locked elsewhere.
    pub(crate) fn lock_entry(&self, key: &str) -> io::Result<LockedEntry> {
        let path = self.entry_path(key);
        let mut builder = DirBuilder::new();
        // Jobs' users must be able to traverse the cache to reach their own entries of other kinds.
        let parent = self.directory.parent().unwrap_or(&self.directory);
        builder.recursive(true).mode(0o711).create(parent)?;
        loop {
            builder.mode(0o700).create(&path)?;
            let locked_directory = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                locked_directory => locked_directory?,
            };
            locked_directory.lock()?;
            // The entry may have been evicted while this thread waited for the lock.
            let locked_inode = locked_directory.metadata()?.ino();
            if path.metadata().is_ok_and(|current| current.ino() == locked_inode) {
                return Ok(LockedEntry { path, boot_id: self.boot_id.clone(), locked_directory });
            }
        }
    }
}

/// Opens the completion marker of an entry, if it is valid in this boot.
fn open_valid_marker(entry_path: &Path, boot_id: &str) -> Option<File> {
    let mut file = File::open(entry_path.join(COMPLETE_MARKER)).ok()?;
    let mut text = String::new();
    file.read_to_string(&mut text).ok()?;
    (text == FLUSHED_MARKER_TEXT || text == boot_id).then_some(file)
}

/// Writes the completion marker of an entry atomically.
fn write_marker(entry_path: &Path, text: &str) -> io::Result<()> {
    let temporary_path = entry_path.join(COMPLETE_MARKER).with_extension("new");
    fs::write(&temporary_path, text)?;
    fs::rename(temporary_path, entry_path.join(COMPLETE_MARKER))
}

impl LockedEntry {
    pub(crate) fn is_complete(&self) -> bool {
        open_valid_marker(&self.path, &self.boot_id).is_some()
    }

    /// Removes the contents of the entry, except for the downloaded blob if `should_keep_blob` is
    /// set.
    pub(crate) fn clear(&self, should_keep_blob: bool) -> io::Result<()> {
        // Remove the marker first, so that a partly cleared entry never looks complete.
        let _ = fs::remove_file(self.path.join(COMPLETE_MARKER));
        let mut should_continue = || true;
        for child in fs::read_dir(&self.path)? {
            let child = child?;
            if !(should_keep_blob && child.file_name() == BLOB_FILE)
                && let RemoveOutcome::Failed(message) = remove(&child.path(), &mut should_continue)
            {
                return Err(io::Error::other(message));
            }
        }
        Ok(())
    }

    /// Removes the entry with its directory.
    pub(crate) fn discard(&self) {
        // Any leftovers are removed by the cache's next eviction pass.
        let should_keep_blob = false;
        let _ = self.clear(should_keep_blob).and_then(|()| fs::remove_dir(&self.path));
    }

    /// Opens or creates the file for the downloaded blob.
    pub(crate) fn open_blob(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).mode(0o600).open(self.path.join(BLOB_FILE))
    }

    /// Creates a directory to unpack into. Its name is unique, because a child process of a killed
    /// agent may still be writing to an earlier one.
    pub(crate) fn create_unpack_directory(&self) -> io::Result<PathBuf> {
        let path = self.path.join(format!("part-{:016x}", rand::random::<u64>()));
        fs::create_dir(&path).map(|()| path)
    }

    /// Marks the entry complete and unlocks it. For a layer, `unpack_directory` holds its files.
    /// The downloaded blob is removed unless `should_keep_blob` is set.
    pub(crate) fn mark_complete(
        &self,
        unpack_directory: Option<&Path>,
        should_keep_blob: bool,
    ) -> io::Result<()> {
        if let Some(unpack_directory) = unpack_directory {
            fs::rename(unpack_directory, self.path.join(LAYER_ROOT_DIRECTORY))?;
        }
        if !should_keep_blob {
            let _ = fs::remove_file(self.path.join(BLOB_FILE));
        }
        write_marker(&self.path, &self.boot_id)?;
        self.locked_directory.unlock()
    }
}

impl Store {
    /// Keeps flushes from rewriting markers while the guard is held. Take it before removing
    /// entries: an entry whose marker is being rewritten appears to be in use, and would not be
    /// removed.
    pub(crate) fn lock_marker_rewrites(&self) -> MutexGuard<'_, ()> {
        self.marker_rewrite_lock.lock()
    }

    /// Flushes entries on a detached thread, which does not delay the agent's exit. If the flush
    /// fails, the entries are fetched again after a reboot.
    pub(crate) fn flush_in_background(&self, keys: Vec<String>) {
        let store = self.clone();
        let _ = std::thread::Builder::new().spawn(move || store.flush(&keys));
    }

    /// The keys of all entries.
    pub(crate) fn list_keys(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Makes entries durable. Blocks until the whole file system is synced.
    fn flush(&self, keys: &[String]) -> io::Result<()> {
        let is_unflushed = |key: &&String| {
            fs::read_to_string(self.entry_path(key).join(COMPLETE_MARKER))
                .is_ok_and(|text| text == self.boot_id)
        };
        let unflushed = keys
            .iter()
            .filter(is_unflushed)
            .map(|key| Ok((key, File::open(self.entry_path(key))?)));
        let unflushed: Vec<(&String, File)> = unflushed.collect::<io::Result<_>>()?;
        let Some((_, first_entry)) = unflushed.first() else { return Ok(()) };
        nix::unistd::syncfs(first_entry)?;
        let _rewrite_guard = self.lock_marker_rewrites();
        for (key, entry) in unflushed {
            // Skip an entry that is locked exclusively, or that was removed and re-created in the
            // meantime.
            let path = self.entry_path(key);
            let flushed_inode = entry.metadata()?.ino();
            if entry.try_lock_shared().is_ok()
                && path.metadata().is_ok_and(|metadata| metadata.ino() == flushed_inode)
            {
                write_marker(&path, FLUSHED_MARKER_TEXT)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unflushed_entry_is_valid_only_in_its_own_boot() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::new(&Paths::new(directory.path()));
        let next_boot_store = Store { boot_id: "another".into(), ..store.clone() };
        let keys = [cache_key("a", Digest([1; 32])), cache_key("b", Digest([1; 32]))];
        for key in &keys {
            let entry = store.lock_entry(key).unwrap();
            assert!(!entry.is_complete());
            let should_keep_blob = true;
            entry
                .mark_complete(Some(&entry.create_unpack_directory().unwrap()), should_keep_blob)
                .unwrap();
        }
        store.flush(&keys[..1]).unwrap();
        assert!(store.touch_if_complete(&keys[0]) && store.touch_if_complete(&keys[1]));
        assert!(
            next_boot_store.touch_if_complete(&keys[0])
                && !next_boot_store.touch_if_complete(&keys[1])
        );
        store.flush(&store.list_keys()).unwrap();
        assert!(next_boot_store.touch_if_complete(&keys[1]));
    }
}
